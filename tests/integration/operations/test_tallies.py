"""The deliveries of each consumer and task, counted and listed by their state."""

from datetime import timedelta
from uuid import uuid4

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox.models import Delivery, Destination
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring import figures
from django_outbox.operations.monitoring import tallies as counting
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.monitoring.tallies import STATES, count_deliveries, deliveries_of
from django_outbox.operations.pauses import pause
from tests.support.databases import on_every_database

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("database"),
    on_every_database,
]
HOUR = timedelta(hours=1)


def deliver(name="ledger", number=1, topic="a.b", **fields):
    destination, _ = Destination.objects.get_or_create(name=name, defaults={"patterns": ["#"]})
    rows = [
        Delivery(destination=destination, message_id=uuid4(), topic=topic, **fields)
        for _ in range(number)
    ]
    Delivery.objects.bulk_create(rows)
    return Delivery.objects.filter(message_id__in=[each.message_id for each in rows])


def test_each_state_has_a_count_an_age_and_a_list():
    now = timezone.now()
    later, leased = now + HOUR, {"lease_token": uuid4(), "lease_expires_at": now + HOUR}
    deliver(available_at=now - HOUR)
    deliver(available_at=now - HOUR / 2, **leased)
    deliver(is_running=True, last_attempted_at=now - 2 * HOUR, **leased)
    deliver(number=3, status="blocked", ordering_key=1, available_at=now - 3 * HOUR)
    deliver(number=4, attempts=1, available_at=later, started_at=now - 4 * HOUR)
    deliver(number=5, available_at=later, started_at=now - 5 * HOUR)
    deliver(number=6, created_at=now - 6 * HOUR, is_paused=True)
    deliver(number=7, status="dead", finished_at=now - 7 * HOUR)
    deliver(status="done")
    deliver("other")

    tallies = count_deliveries()["consumer", "ledger"]

    assert [tally.count.number for _, tally in tallies.items()] == [2, 1, 3, 4, 5, 6, 7]
    assert [round(tally.oldest / HOUR) for _, tally in tallies.items()] == [1, 2, 3, 4, 5, 6, 7]
    for state, tally in tallies.items():
        listed = deliveries_of("consumer", "ledger", state)
        assert listed.count() == tally.count.number


def test_an_empty_state_has_no_age():
    deliver(status="done")
    tallies = count_deliveries()["consumer", "ledger"]
    assert {(tally.count, tally.oldest) for _, tally in tallies.items()} == {(Count(0), None)}
    assert not any(deliveries_of("consumer", "nobody", state) for state in STATES)


def test_due_deliveries_of_a_paused_consumer_are_paused():
    deliver(number=2)
    pause(consumer="ledger", reason="maintenance", by="operator")
    tallies = count_deliveries()["consumer", "ledger"]
    for state, number in [("due", 0), ("paused", 2)]:
        assert tallies[state].count.number == number
        assert deliveries_of("consumer", "ledger", state).count() == number


def test_tasks_are_counted_under_their_names_and_under_their_consumer():
    deliver("django-tasks", 2, "django-task.default.shop.tasks.send", queue="default")
    deliver("django-tasks", 1, "django-task.mail.eu.shop.tasks.send", queue="mail.eu")
    deliver("django-tasks", 4, "django-task.default.tasks.send", queue="default")
    deliver("django-tasks", 5, "django-task.odd.queue.tasks.other", queue="odd queue")

    found = {key: each["due"].count.number for key, each in count_deliveries().items()}

    assert found == {
        ("consumer", "django-tasks"): 12,
        ("task", "django-task.odd.queue.tasks.other"): 5,
        ("task", "shop.tasks.send"): 3,
        ("task", "tasks.send"): 4,
    }
    assert found == {key: deliveries_of(*key, "due").count() for key in found}


def test_a_large_backlog_is_capped_and_hides_no_other_consumer(monkeypatch):
    monkeypatch.setattr(figures, "COUNTED", 3)
    deliver("large", 5)
    deliver("large", 2, status="dead")
    deliver("small", 3)
    deliver("small", 4, status="dead")
    found = {
        key[1]: (each["due"].count, each["dead"].count) for key, each in count_deliveries().items()
    }
    assert found == {"large": (Count(3, True), Count(2)), "small": (Count(3), Count(3, True))}


def test_a_backlog_hides_no_retries(monkeypatch):
    monkeypatch.setattr(figures, "COUNTED", 3)
    deliver(number=5)
    deliver(attempts=1, available_at=timezone.now() + HOUR)
    assert count_deliveries()["consumer", "ledger"]["retrying"].count.number == 1


@pytest.mark.parametrize(("status", "state"), [("pending", "due"), ("dead", "dead")])
def test_one_task_hides_no_other(monkeypatch, status, state):
    monkeypatch.setattr(figures, "COUNTED", 3)
    for task, queue, number in [("flood", "a", 5), ("next", "a", 2), ("other", "b", 1)]:
        deliver("celery-tasks", number, f"durable-task.{task}", queue=queue, status=status)
    found = {name: str(each[state].count) for (_, name), each in count_deliveries().items()}
    assert found == {"celery-tasks": "8", "flood": "5", "next": "2", "other": "1"}


def test_blocked_deliveries_hide_no_other_blocked_consumer(monkeypatch):
    monkeypatch.setattr(counting, "_BLOCKED", 1)
    past = timezone.now() - HOUR
    for name in ("first", "second"):
        deliver(name, status="dead", ordering_key=1, blocks_when_dead=True, started_at=past)
        deliver(name, status="blocked", ordering_key=1, available_at=past)
    found = diagnose(collect_status(with_brokers=False))
    assert {it.subject for it in found if it.code == "consumer_blocked"} == {"first", "second"}


def test_the_status_of_a_thousand_consumers_takes_no_more_queries_than_that_of_one():
    deliver(status="done")
    collect_status()
    with CaptureQueriesContext(connection) as of_one:
        collect_status()
    Destination.objects.bulk_create(Destination(name=f"c{n}") for n in range(1000))
    Delivery.objects.bulk_create(
        Delivery(destination=each, message_id=uuid4(), topic="a.b", status=status)
        for each in Destination.objects.all()
        for status in ("pending", "dead")
    )
    with CaptureQueriesContext(connection) as of_many:
        stats = collect_status()
    assert len(of_many) == len(of_one)
    assert [(row.backlog, row.dead) for row in stats.flow] == [(Count(1), Count(1))] * 1001
