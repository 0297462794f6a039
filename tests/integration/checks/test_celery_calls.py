from __future__ import annotations

import pytest
from celery import Celery

from django_outbox.contrib.celery import send_through_outbox
from tests.support.celery_apps import no_app_stays

__all__ = ["no_app_stays"]

pytestmark = pytest.mark.usefixtures("no_app_stays")


def app(**conf):
    made = Celery("calls", broker="amqp://127.0.0.1:1/", set_as_current=False)
    made.conf.update(conf)
    send_through_outbox(made)


def test_an_app_as_it_should_be_gets_no_message(ids, outbox_settings):
    app(result_backend="redis://127.0.0.1:1/")
    outbox_settings(CELERY={"EXCLUDE": ["reports.*"]})
    assert ids() == []


def test_settings_for_calls_without_an_app_are_reported(ids, outbox_settings):
    outbox_settings(CELERY={"EXCLUDE": ["reports.*"]})  # It also applies to the calls of handlers.
    assert ids() == []
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "error"})
    assert ids() == ["django_outbox.W040"]


@pytest.mark.parametrize("given", [{"TICK": 60}, {"KEEP_CONNECTIONS": False}])
def test_settings_for_the_workers_need_no_app_for_calls(ids, outbox_settings, given):
    outbox_settings(CELERY=given)
    assert "django_outbox.W040" not in ids()


def test_an_app_that_needs_its_broker_at_the_call_is_reported(ids):
    app(result_backend="rpc://")
    assert ids() == ["django_outbox.W041"]


def test_an_app_that_ignores_results_needs_no_broker_at_the_call(ids):
    app(result_backend="rpc://", task_ignore_result=True)
    assert ids() == []


def test_arguments_cannot_be_sealed_without_a_key(ids, outbox_settings, settings):
    app()
    settings.OUTBOX_ENCRYPTION = {}
    outbox_settings(CELERY={"SEAL": True})
    assert "django_outbox.E009" in ids()


@pytest.mark.parametrize(
    ("wrong", "advice"),
    [
        ({"EXCLUDE": "reports.*"}, "list"),
        ({"EXCLUDE": ["reports..*"]}, "dots"),
        ({"OUTSIDE_TRANSACTION": "ignore"}, "'send', 'enqueue', 'error'"),
        ({"SEALED": True}, "Did you mean 'SEAL'?"),
    ],
)
def test_a_wrong_setting_is_told_what_would_be_right(wrong, advice, run_checks, outbox_settings):
    app()
    outbox_settings(CELERY=wrong)
    (message,) = run_checks()
    assert message.id == "django_outbox.E001"
    assert advice in message.msg
