"""A relay says that it is there, and nothing depends on it."""

from __future__ import annotations

from datetime import timedelta

from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.databases.clock import DatabaseNow
from django_outbox.messages.routing import TopicSelection
from django_outbox.models import RelayProcess
from django_outbox.operations.prune import prune
from django_outbox.publishers.base import Outcome
from django_outbox.relay import health
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import ScriptedPublisher
from tests.support.databases import on_every_database
from tests.support.threads import Worker, wait_until


def relay_to(publisher, **options):
    return Relay(publisher_for=lambda alias: publisher, **options)


def send(count=1):
    with transaction.atomic():
        for number in range(count):
            enqueue("invoice.issued", {"n": number})


def the_row():
    return RelayProcess.objects.get()


@on_every_database
def test_a_relay_is_recorded_as_alive_from_its_start_until_it_stops(database):
    stop = StopFlag()
    publisher = ScriptedPublisher()
    working = Worker(relay_to(publisher, topics=TopicSelection.only(["invoice.*"])).run, stop)
    wait_until(RelayProcess.objects.alive().exists, "the relay has said that it lives")
    assert the_row().topics == "invoice.*"
    send()
    wait_until(lambda: publisher.received, "it has published")
    stop.set()
    working.result()
    row = the_row()
    assert not RelayProcess.objects.alive().exists()
    assert row.stopped_at is not None
    assert row.published == 1
    assert row.version


@on_every_database
def test_the_heartbeat_counts_the_outcomes_of_settled_messages(database, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    send(3)
    outcomes = iter([Outcome.CONFIRMED, Outcome.FAILED, Outcome.CONFIRMED])
    relay_to(ScriptedPublisher(lambda message: next(outcomes))).drain()
    row = the_row()
    assert (row.published, row.dead, row.failed, row.lost) == (2, 1, 0, 0)


def test_the_heartbeat_reports_at_once_when_a_circuit_breaker_opens_or_closes(database):
    publisher = ScriptedPublisher()
    publisher.is_down = True
    stop = StopFlag()
    working = Worker(relay_to(publisher).run, stop)
    wait_until(RelayProcess.objects.alive().exists, "the relay has said that it lives")
    send()
    wait_until(lambda: the_row().breakers, "it has said that the broker is down")
    [outage] = the_row().breakers.values()
    assert outage["reason"] == "scripted"
    assert outage["since"]
    publisher.is_down = False
    wait_until(lambda: not the_row().breakers, "it has said that the broker is back")
    stop.set()
    working.result()


@on_every_database
def test_a_new_relay_with_the_same_name_resets_the_heartbeat_row(database):
    relay_to(ScriptedPublisher()).drain()
    RelayProcess.objects.update(
        started_at=DatabaseNow() - timedelta(days=2), published=17, topics="other.#"
    )
    relay_to(ScriptedPublisher()).drain()
    row = the_row()
    assert (row.published, row.topics) == (0, "#")
    assert row.seen_at - row.started_at < timedelta(hours=1)


def test_the_heartbeat_is_not_written_in_every_loop_iteration(database, monkeypatch):
    monkeypatch.setattr(health, "HEARTBEAT_INTERVAL", 3600)
    relay = relay_to(ScriptedPublisher())
    statements = []

    def watch(execute, sql, params, many, context):
        statements.extend([sql.split()[0]] if "relayprocess" in sql else [])
        return execute(sql, params, many, context)

    with connection.execute_wrapper(watch):
        send(5)
        relay.drain()
    assert statements == ["SELECT", "UPDATE", "INSERT", "UPDATE"], (
        "an earlier process's row is looked for, and the row is made, and then written at the end"
    )


def test_a_relay_with_a_long_poll_interval_still_writes_its_heartbeat(
    database, outbox_settings, monkeypatch
):
    monkeypatch.setattr("django_outbox.relay.policy.SLOW_CLAIM", 3600)  # or its cursor wakes it
    monkeypatch.setattr(health, "HEARTBEAT_INTERVAL", 0.2)
    outbox_settings(POLL_INTERVAL=(3600, 3600))
    stop = StopFlag()
    working = Worker(relay_to(ScriptedPublisher()).run, stop)
    wait_until(RelayProcess.objects.alive().exists, "the relay has said that it lives")
    first = the_row().seen_at
    wait_until(lambda: the_row().seen_at > first, "it has said so again")
    stop.set()
    working.result()


@on_every_database
def test_a_relay_publishes_even_if_the_heartbeat_table_is_missing(database):
    """Before the migration that brings the table has run, for one."""
    table, aside = "django_outbox_relayprocess", "relayprocess_aside"
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO {aside}")
    try:
        send()
        publisher = ScriptedPublisher()
        assert relay_to(publisher).drain().published == 1
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"ALTER TABLE {aside} RENAME TO {table}")


def test_no_heartbeat_is_written_inside_the_transaction_of_a_test(database):
    with transaction.atomic():
        enqueue("invoice.issued", {})
        assert relay_to(ScriptedPublisher()).drain().published == 1
    assert not RelayProcess.objects.exists()


@on_every_database
def test_relays_that_were_not_seen_for_a_day_are_pruned(database):
    for name, hours in (("old:1", 25), ("new:1", 23)):
        made = RelayProcess.objects.create(name=name)
        RelayProcess.objects.filter(pk=made.pk).update(
            seen_at=DatabaseNow() - timedelta(hours=hours)
        )
    assert prune().relays == 1
    assert the_row().name == "new:1"
