"""A pause holds the project's own consumer tasks, but no queue of Celery and no other service's task."""

import sys
from io import StringIO

import pytest
from celery import Celery
from django.core.management import CommandError, call_command

from django_outbox.brokers.celery.task import ConsumerTask
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import ConsumerProcess, Pause
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.task_names import patterns_of_task
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse

__all__ = ["browse"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def ledger(database, settings, monkeypatch):
    app = Celery("ledger", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
    queues = {"RECEIVE_FROM": ["invoices"], "SEND_TO": {"audit": {"entry.*": "audit.record"}}}
    settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:app", **queues}}

    def handle(message):
        pass

    app.task(base=ConsumerTask, name="ledger.book", consumer_name="books", shared=False)(handle)
    app.task(base=ConsumerTask, name="ledger.remind", topics=["order.*"], shared=False)(handle)


def pause(*target):
    output = StringIO()
    call_command("outbox_pause", *target, "--reason", "wrong", stdout=output, stderr=output)
    return output.getvalue()


def codes():
    return {each.code for each in diagnose(collect_status()) if each.code.startswith("pause")}


def report_of_worker(consumer, transport="celery"):
    report = {"transport": transport, "queue": "invoices", "consumer": consumer}
    ConsumerProcess.objects.create(name="host:1", reports=[report])


@pytest.mark.parametrize(
    ("target", "advice"),
    [
        ("--queue=invoices", "only stores its events"),
        ("--task=audit.record", "cancel_consumer audit"),
    ],
)
def test_the_pause_of_a_queue_or_of_another_services_task_is_refused(target, advice):
    with pytest.raises(CommandError, match=advice):
        pause(target)
    assert not Pause.objects.exists()


def test_the_pause_of_an_ordinary_task_is_refused_with_the_queue_that_a_worker_reports():
    report_of_worker("shop.resize")
    with pytest.raises(CommandError, match="cancel_consumer invoices"):
        pause("--consumer", "shop.resize")


def test_the_pause_of_a_consumer_task_of_a_publishers_own_app_is_refused(settings, monkeypatch):
    shop = Celery("shop", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", shop, raising=False)
    publisher = {
        "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
        "APP": f"{__name__}:app",
        "QUEUE": "ledger",
        "TASKS": {"#": "ledger.book"},
    }
    settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:shop"}, "PUBLISHERS": {"default": publisher}}
    with pytest.raises(CommandError, match="cancel_consumer ledger"):
        pause("--consumer", "books")


@pytest.mark.parametrize(
    "target",
    [
        ("--task", "ledger.book"),
        ("--task", "books"),
        ("--consumer", "books"),
        ("--task", "ledger.remind"),
        ("--topic", "order.*"),
        ("--topic", "invoice.*"),
    ],
)
def test_whatever_gets_received_events_is_paused_without_a_warning(target):
    report_of_worker("books")
    assert "'invoices'" not in pause(*target)
    assert codes() == {"paused"}


@pytest.mark.parametrize("evidence", ["settings", "heartbeat"])
def test_the_pause_of_a_topic_warns_of_any_queue_that_its_consumers_read(
    settings, browse, evidence
):
    settings.OUTBOX = {}
    with isolated_registry():
        consumer("order.*", name="books")(lambda message: None)
        if evidence == "settings":
            queues = {"invoices": {"CONSUMERS": ["books"]}}
            settings.OUTBOX = {"TOPOLOGY": {"EXCHANGE": "events", "QUEUES": queues}}
        else:
            report_of_worker("books", "rabbitmq")
        warning = "are still handled"
        assert warning not in pause("--topic", "refund.*")
        assert warning in pause("--topic", "order.placed")
        call_command("outbox_pause", stdout=(listed := StringIO()))
        assert listed.getvalue().count(warning) == 1
        page = browse("view_pause").get("/admin/django_outbox/pause/")
        assert page.text.count(warning) == 1
        found = diagnose(collect_status(with_brokers=False))
        assert [each.subject for each in found if warning in each.advice] == ["order.placed"]


def test_a_stored_pause_is_reported_as_ignored_and_can_be_resumed():
    [pattern] = patterns_of_task("audit.record")
    Pause.objects.create(kind="topic", name=pattern, topics=pattern, paused_by="ada", reason="x")
    assert codes() == {"pause_ignored"}
    call_command("outbox_pause", stdout=(output := StringIO()))
    assert "has no effect" in output.getvalue()
    call_command("outbox_resume", "--task", "audit.record", "--by", "ada", stdout=StringIO())
    assert not codes()


def test_the_admin_offers_to_pause_each_task_but_not_their_queue(browse):
    report_of_worker("books")
    page = browse("view", "operate_pause").get(f"{LIST}consumers/").text
    assert 'value="consumer:ledger.remind"' in page
    assert 'value="consumer:books"' in page
    assert 'value="queue:invoices"' not in page
