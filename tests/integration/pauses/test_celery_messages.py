"""No pause stops the events that Celery's own messages carry."""

import sys
from datetime import timedelta
from io import StringIO

import pytest
from celery import Celery
from django.core.management import CommandError, call_command
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.brokers.celery.task import ConsumerTask
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import ConsumerProcess, OutboxMessage, Pause, ProcessedMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.pauses import ignored_on_queue
from django_outbox.operations.messages.task_names import patterns_of_task
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.deliveries import send
from tests.support.status import deliver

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


def report_of_worker(consumer, **row):
    report = {"transport": "celery", "queue": "invoices", "consumer": consumer}
    ConsumerProcess.objects.create(name="host:1", reports=[report], **row)


@pytest.mark.parametrize(
    ("option", "name", "queue"),
    [
        ("--task", "ledger.book", "invoices"),
        ("--task", "books", "invoices"),
        ("--consumer", "books", "invoices"),
        ("--queue", "invoices", "invoices"),
        ("--task", "audit.record", "audit"),
    ],
)
def test_the_pause_is_refused_even_if_no_worker_runs(option, name, queue):
    with pytest.raises(CommandError, match=f"cancel_consumer {queue}"):
        pause(option, name)
    assert not Pause.objects.exists()


@pytest.mark.parametrize("evidence", ["inbox", "heartbeat"])
def test_a_task_with_topics_can_be_paused_until_it_has_handled_another_services_event(evidence):
    send(1)
    own = OutboxMessage.objects.get()
    ProcessedMessage.objects.create(consumer="ledger.remind", message_id=own.message_id)
    assert "'invoices'" in pause("--task", "ledger.remind")
    assert codes() == {"paused"}

    if evidence == "inbox":
        own.delete()
    else:
        report_of_worker("ledger.remind", seen_at=timezone.now() - timedelta(hours=1))
    assert codes() == {"pause_ignored"}
    with pytest.raises(CommandError, match="cancel_consumer invoices"):
        pause("--task", "ledger.remind")


def test_a_pause_that_holds_stored_events_is_not_said_to_have_no_effect():
    pause("--task", "ledger.remind")
    report_of_worker("ledger.remind")
    deliver("ledger.remind")
    [found] = [each for each in diagnose(collect_status()) if each.code == "pause_ignored"]
    assert "holds only the events that are already stored" in found.advice


def test_the_workers_of_a_received_queue_are_not_blamed_for_a_pause():
    assert "in the project that sends them" in ignored_on_queue("invoices").advice
    assert "Stop it" in ignored_on_queue("stock").advice


def test_the_pause_of_a_topic_warns_of_the_received_queues():
    assert "'invoices'" in pause("--topic", "order.*")
    [found] = [each for each in diagnose(collect_status()) if each.code == "paused"]
    assert "'invoices' are still handled" in found.advice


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
            report_of_worker("books")
        warning = "are still handled"
        assert warning not in pause("--topic", "refund.*")
        assert warning in pause("--topic", "order.placed")
        call_command("outbox_pause", stdout=(listed := StringIO()))
        assert listed.getvalue().count(warning) == 1
        page = browse("view_pause").get("/admin/django_outbox/pause/")
        assert page.text.count(warning) == 1
        found = diagnose(collect_status(with_brokers=False))
        assert [each.subject for each in found if warning in each.advice] == ["order.placed"]


def test_a_topic_that_only_arrives_from_another_service_cannot_be_paused():
    with pytest.raises(CommandError, match="in the project that sends it"):
        pause("--topic", "invoice.*")
    Pause.objects.create(kind="topic", name="invoice.*", topics="invoice.*", paused_by="ada")
    assert codes() == {"pause_ignored"}

    pause("--topic", "entry.*")  # This project sends it.
    with transaction.atomic():
        enqueue("invoice.drafted", {})
    pause("--topic", "invoice.*")
    assert codes() == {"paused"}


def test_a_stored_pause_is_reported_as_ignored_and_can_be_resumed():
    [pattern] = patterns_of_task("ledger.book")
    Pause.objects.create(kind="topic", name=pattern, topics=pattern, paused_by="ada", reason="x")
    assert codes() == {"pause_ignored"}
    call_command("outbox_pause", stdout=(output := StringIO()))
    assert "has no effect" in output.getvalue()
    call_command("outbox_resume", "--task", "ledger.book", "--by", "ada", stdout=StringIO())
    assert not codes()


def test_the_admin_offers_only_to_end_such_a_pause(browse):
    report_of_worker("books")
    client = browse("view", "operate_pause")
    page = client.get(f"{LIST}consumers/").text
    assert 'data-step="consumer books"' in page
    assert 'value="consumer:ledger.remind"' in page
    assert 'value="consumer:books"' not in page
    assert 'value="queue:invoices"' not in page

    url = f"{LIST}consumers/consumer/?name=books"
    assert "Pause…" not in client.get(url).text
    Pause.objects.create(kind="consumer", name="books", paused_by="ada", reason="x")
    page = client.get(url).text
    assert "Resume…" in page
    assert "was paused by" not in page
