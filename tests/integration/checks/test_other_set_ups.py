"""``check --deploy`` names a set-up that we no longer recommend, but only if its replacement works."""

import sys
from io import StringIO

import pytest
from celery import Celery
from django.core.management import call_command

from django_outbox.conf import DATABASE_PUBLISHER
from django_outbox.consumers.registry import isolated_registry, register_declared
from tests.support.databases import on_mongodb
from tests.support.stored_deliveries import consumer

pytestmark = pytest.mark.slow

LOCAL = "django_outbox.I001"
APP = f"{__name__}:shop"


@pytest.fixture(autouse=True)
def app(monkeypatch):
    """The project's Celery app. The project has only the consumers and tasks of the test."""
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
    app = Celery("shop", broker="amqp://127.0.0.1:1/shop", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    with isolated_registry():
        yield app


@pytest.fixture
def named(settings, ids):
    """Set ``OUTBOX``, and return the ids of the set-ups that ``check --deploy`` names."""

    def named(**outbox):
        settings.OUTBOX = {"SOURCE": "/shop", **outbox}
        assert not [each for each in ids() if ".I" in each]
        return [each for each in ids(deploy=True) if ".I" in each]

    return named


def test_the_local_publisher_is_named_once_it_has_a_consumer(named):
    assert named() == []
    register_declared(consumer("ledger"))
    assert named() == [LOCAL]
    assert named(PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}}) == []
    assert named(CELERY={"APP": APP}) == []


@on_mongodb
def test_mongodb_has_no_replacement(database, named):
    register_declared(consumer("ledger"))
    assert named() == []


def test_a_deployment_that_fails_at_warnings_still_passes(settings):
    settings.OUTBOX = {"SOURCE": "/shop"}
    register_declared(consumer("ledger"))
    output = StringIO()
    call_command("check", "--deploy", "--fail-level=WARNING", "--tag=django_outbox", stderr=output)
    assert LOCAL in output.getvalue()
