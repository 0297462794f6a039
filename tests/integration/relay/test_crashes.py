"""After a crash, rows are published one at a time, and only the message that causes crashes uses up attempts."""

from __future__ import annotations

import threading
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from django.db import OperationalError

from django_outbox import enqueue
from django_outbox.conf import outbox_settings as current_settings
from django_outbox.models import OutboxMessage, Status
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.local import LocalPublisher
from django_outbox.relay.loop import Relay
from django_outbox.relay.publish import InFlightBatches
from django_outbox.relay.settle import begin_alone, prolong_lease
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.databases import on_every_database_and_mongodb, on_postgresql
from tests.support.rows import LIMITS, enqueue_numbered
from tests.support.threads import PATIENCE


def crash():
    """End the relay without a settle, as the death of its process does."""
    raise KeyboardInterrupt


def expire_leases():
    leased = OutboxMessage.objects.exclude(lease_token=None)
    leased.update(lease_expires_at=datetime(2000, 1, 1, tzinfo=UTC))


def run(publisher):
    with suppress(KeyboardInterrupt):
        Relay(publisher_for=lambda alias: publisher).drain()
    expire_leases()


def abandon(database):
    """Claim what is due, as a relay does that dies before it publishes."""
    database.claim(LIMITS, "a relay that died")
    expire_leases()


def states():
    return list(OutboxMessage.objects.order_by("id").values_list("status", "attempts"))


def numbers(publisher):
    return [message.payload["n"] for message in publisher.received]


@on_every_database_and_mongodb
@pytest.mark.parametrize("max_attempts", [1, 3])
def test_only_the_messages_that_kill_the_relay_use_up_attempts(
    database, outbox_settings, max_attempts
):
    outbox_settings(MAX_ATTEMPTS=max_attempts)
    enqueue_numbered(database, 5)
    crashes = []

    def script(message):
        if message.payload["n"] in (0, 3):
            crashes.append(message.payload["n"])
            crash()
        return Outcome.CONFIRMED

    for _ in range(2 * max_attempts + 2):
        run(ScriptedPublisher(script))
    dead, published = (Status.DEAD, max_attempts + 1), (Status.PUBLISHED, 1)
    assert states() == [dead, published, published, dead, published]
    # The first crash, in the whole batch, counts against nobody.
    assert (crashes.count(0), crashes.count(3)) == (max_attempts + 1, max_attempts)


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_messages_of_a_crashed_relay_are_published_one_by_one_after_the_others(
    database, is_concurrent
):
    rounds = []

    class Recording(ScriptedPublisher):
        supports_concurrent_publish = is_concurrent

        def publish(self, messages):
            rounds.append([each.payload["n"] for each in messages])
            return super().publish(messages)

    enqueue_numbered(database, 3)
    abandon(database)
    enqueue_numbered(database, 2, start=3)
    run(Recording())
    assert rounds == [[3, 4], [0], [1], [2]]
    assert states() == [(Status.PUBLISHED, 1)] * 5


@on_every_database_and_mongodb
def test_a_relay_crash_before_a_message_is_published_counts_no_attempt_for_it(
    database, outbox_settings
):
    outbox_settings(MAX_ATTEMPTS=2)
    enqueue_numbered(database, 1)
    for _ in range(3):
        abandon(database)
    failing = ScriptedPublisher(lambda message: Outcome.FAILED)
    for _ in range(3):
        run(failing)
        Outbox().make_due()
    assert [message.attempt for message in failing.received] == [1, 2]
    assert states() == [(Status.DEAD, 2)]


@on_every_database_and_mongodb
def test_an_outage_after_a_crash_keeps_the_order_and_counts_no_attempt(database, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    enqueue_numbered(database, 3, aggregate=("account", "7"))
    abandon(database)
    for _ in range(2):
        run(ScriptedPublisher(lambda message: Outcome.BROKER_DOWN))
    publisher = ScriptedPublisher()
    run(publisher)
    assert numbers(publisher) == [0, 1, 2]
    assert states() == [(Status.PUBLISHED, 1)] * 3


def test_a_message_retried_after_a_crash_still_blocks_its_aggregate_after_a_lease_extension(
    database,
):
    with database.atomic():
        first, _second = [enqueue("invoice.issued", {}, aggregate=("invoice", "7")) for _ in "ab"]
    abandon(database)
    batch = database.claim(LIMITS, "a slow relay")
    in_flight = InFlightBatches(
        current_settings(), {"default": LocalPublisher("default", {})}, None
    )
    in_flight.send(begin_alone(database, batch, batch.claimed[0]))
    (part,) = in_flight.abandon()
    prolong_lease(database, part.batch, part.waiting)
    expire_leases()
    assert [each.row_id for each in database.claim(LIMITS, "another relay").claimed] == [first.pk]


@on_postgresql
def test_a_batch_in_flight_is_settled_before_an_outage_ends_the_drain(database, monkeypatch):
    class InAThread(ScriptedPublisher):
        supports_concurrent_publish = True

    has_failed = threading.Event()
    publisher = InAThread(lambda message: has_failed.wait(PATIENCE) and Outcome.CONFIRMED)
    relay = Relay(publisher_for=lambda alias: publisher)

    def lose_the_database(**kwargs):
        has_failed.set()
        with database.connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    monkeypatch.setattr(relay._reporter, "report_condition", lose_the_database)
    enqueue_numbered(database, 1)
    with pytest.raises(OperationalError):
        relay.drain()
    assert OutboxMessage.objects.get().status == Status.PUBLISHED
