"""An envelope arrives, and the database does not have its call."""

from datetime import timedelta

import pytest
from django.db.models import F

from django_outbox import Replace, Unique
from django_outbox.brokers.celery.wakeups import sender
from django_outbox.contrib.celery import cancel_task, send_with_key
from django_outbox.durable.envelopes import LARGEST_COPY
from django_outbox.models import Delivery, HistoryInterval, OutboxMessage, ProcessedMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.prune import prune
from tests.support.databases import on_every_database
from tests.support.durable_shop import booked
from tests.support.durable_steps import ORDERED, paying, requeue
from tests.support.stored_calls import run

pytestmark = pytest.mark.slow


def lose_calls():
    for model in (Delivery, OutboxMessage, ProcessedMessage):
        model.objects.all().delete()


def logged(caplog):
    records = [each for each in caplog.records if getattr(each, "event", "") == "call_missing"]
    return [each.getMessage().split()[1] for each in records]


def reported():
    return [each.details for each in diagnose(collect_status()) if each.code == "calls_missing"]


@pytest.mark.parametrize("kind", ["plain", "large", "expired", "unknown", "limited", "ordered"])
def test_a_missing_call_does_not_run_and_is_named(durable, caplog, monkeypatch, kind):
    monkeypatch.setattr(sender, "_CALLS_PER_WAKE_UP", 1)
    pay = paying(durable, max_concurrency=1 if kind == "limited" else None)
    options = {"expired": {"expires": -1}, "ordered": {"headers": ORDERED}}.get(kind, {})
    note = "a secret" + "x" * (LARGEST_COPY if kind == "large" else 0)
    ids = [pay.apply_async([1, note], **options).id for _ in range(2)]
    if kind == "unknown":
        durable.app.tasks.unregister(pay.name)
    lose_calls()
    durable.work()
    assert booked() == []
    assert logged(caplog) == [f"shop.pay[{each}]" for each in ids]
    assert reported() == ["Tasks: shop.pay (2)."]
    assert "a secret" not in caplog.text


@on_every_database
def test_the_status_reports_a_missing_call_for_a_day(durable):
    paying(durable).delay()
    lose_calls()
    durable.work()
    HistoryInterval.objects.update(start=F("start") - 23 * 60)
    assert "shop.pay (1)" in run("outbox_stats")
    HistoryInterval.objects.update(start=F("start") - 2 * 60)
    assert reported() == []


def test_the_call_of_another_sender_is_named(durable, worker, caplog):
    result = paying(durable).delay()
    [kwargs] = [each.decode()[1] for each in durable.shop.take()]
    kwargs["database"] = "theirs"
    lose_calls()
    durable.worker.main.receive(kwargs, lambda: None, ())
    durable.worker.run_jobs()
    assert logged(caplog) == [f"shop.pay[{result.id}]"]


def test_a_lost_requeue_is_named(durable, caplog):
    result = paying(durable, ValueError).delay()
    durable.work()
    dead = Delivery.objects.values().get()
    requeue()
    durable.worker.search()
    Delivery.objects.update(**dead)
    durable.work()
    assert (booked(), logged(caplog)) == ([1], [f"shop.pay[{result.id}]"])


def test_a_short_retention_of_messages_hides_no_loss(durable, settings):
    retention = {"published": 0, "dead_tasks": {"other.*": timedelta(microseconds=1)}}
    settings.OUTBOX = {**settings.OUTBOX, "RETENTION": retention}
    paying(durable).delay()
    lose_calls()
    durable.work()
    assert reported()


@pytest.mark.parametrize(
    ("error", "retention"),
    [
        (None, {"published": 0}),
        (ValueError, {"published": 0, "dead_tasks": {"shop.*": timedelta(microseconds=1)}}),
    ],
)
def test_the_duplicate_of_a_pruned_call_is_quiet(durable, settings, caplog, error, retention):
    settings.OUTBOX = {**settings.OUTBOX, "RETENTION": retention}
    paying(durable, error).delay()
    [envelope] = durable.shop.take()
    durable.worker.receive(envelope)
    prune()
    assert not OutboxMessage.objects.exists()
    durable.worker.receive(envelope)
    assert (booked(), logged(caplog), reported()) == ([1], [], [])


def test_a_discarded_call_is_quiet(durable, worker, caplog):
    paying(durable).delay()
    run("outbox_discard", "--status", "pending", "--task", "shop.pay", "--reason", "a mistake")
    durable.work()
    assert (booked(), logged(caplog), reported()) == ([], [], [])


@pytest.mark.parametrize("key", [Replace("pay"), Unique("pay")])
def test_replaced_dropped_and_cancelled_calls_are_quiet(durable, caplog, key):
    pay = paying(durable)
    for amount in (1, 2):
        result, _ = send_with_key(pay.s(amount), key)
    cancel_task(result.id)
    durable.work()
    assert (booked(), logged(caplog), reported()) == ([], [], [])
