"""What every database promises about order within an aggregate: one body for all of them."""

from __future__ import annotations

import random
import threading
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from functools import partial
from uuid import UUID

import pytest
from django.db import OperationalError

from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.errors import is_transient
from django_outbox.messages.batches import (
    Batch,
    Dead,
    Limits,
    Published,
    Released,
    Retry,
    Settlement,
)
from django_outbox.messages.routing import EVERY_TOPIC, NO_TOPIC, TopicSelection
from django_outbox.models import OutboxMessage, Status
from tests.support.databases import on_every_database_and_mongodb
from tests.support.isolation import isolation  # noqa: F401 - a fixture
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere

pytestmark = on_every_database_and_mongodb

LONG = 60.0
AT_ONCE = timedelta(0)


def limits(
    topics: TopicSelection = EVERY_TOPIC,
    unordered: TopicSelection = NO_TOPIC,
    blocking: TopicSelection = NO_TOPIC,
    rows: int = 500,
) -> Limits:
    return Limits(
        rows=rows,
        bytes=1 << 30,
        lease=timedelta(seconds=600),
        topics=topics,
        unordered=unordered,
        blocking=blocking,
    )


def put(database: Database, *names: str, topic: str = "invoice.issued") -> None:
    """Write one message for each name: the letter is its aggregate, none for '-'."""
    write(
        database,
        *(
            new_message(
                topic, f'"{name}"', aggregate=("", "") if name[0] == "-" else ("t", name[0])
            )
            for name in names
        ),
    )


def names(batch: Batch | None) -> str:
    """The names of what was claimed, in its order."""
    return " ".join(claimed.message.payload for claimed in batch.claimed) if batch else ""


def take(database: Database, wanted: Limits = LIMITS) -> str:
    return names(database.claim(wanted, "host:1"))


def settle(database: Database, batch: Batch | None, **settlements: Settlement) -> None:
    """Settle by name; what is not named stays in flight."""
    assert batch is not None
    rows = {claimed.message.payload: claimed.row_id for claimed in batch.claimed}
    database.settle(
        batch.token, {rows[name]: settlement for name, settlement in settlements.items()}
    )


def test_messages_of_one_aggregate_are_claimed_together_in_order(database: Database) -> None:
    put(database, "a1", "b1", "a2", "-1", "a3", "b2")
    assert take(database) == "a1 b1 a2 -1 a3 b2"


def test_a_message_in_flight_blocks_the_later_messages_of_its_aggregate(database: Database) -> None:
    put(database, "a1", "b1", "-1")
    assert take(database, limits(rows=1)) == "a1"
    put(database, "a2", "b2", "-2")
    assert take(database) == "b1 -1 b2 -2"


def test_a_claim_with_due_since_does_not_overtake_messages_that_were_due_earlier(
    database: Database,
) -> None:
    """That may have been committed late, or requeued, after the claim before had ended."""
    put(database, "a1", "-1")
    OutboxMessage.objects.update(available_at=DatabaseNow() - timedelta(hours=1))
    put(database, "a2", "b1", "-2", "b2")
    resumed = replace(LIMITS, due_since=read_clock(database.alias) - timedelta(minutes=30))
    assert take(database, resumed) == "a1 -1 a2 b1 -2 b2"


def test_a_claim_with_due_since_finds_a_retry_whose_blocked_successor_was_due_earlier(
    database: Database,
) -> None:
    put(database, "a1", "a2")
    OutboxMessage.objects.update(available_at=DatabaseNow() - timedelta(hours=1))
    settle(database, database.claim(LIMITS, "host:1"), a1=Retry(AT_ONCE, "x"), a2=Released())
    resumed = replace(LIMITS, due_since=read_clock(database.alias) - timedelta(minutes=30))
    assert take(database, resumed) == "a1"


def test_a_message_in_backoff_blocks_only_its_own_aggregate(database: Database) -> None:
    put(database, "a1", "a2", "b1")
    batch = database.claim(LIMITS, "host:1")
    settle(
        database,
        batch,
        a1=Retry(timedelta(hours=1), "x"),
        a2=Released(),
        b1=Retry(timedelta(hours=1), "x"),
    )
    put(database, "a3", "b2", "c1", "-1")
    assert take(database) == "c1 -1"
    OutboxMessage.objects.filter(payload="a1").update(available_at=DatabaseNow())
    assert take(database) == "a1"


def test_with_unroutable_apart_an_unroutable_message_blocks_only_its_own_topic(
    database: Database,
) -> None:
    put(database, "a1")
    put(database, "a2", topic="invoice.paid")
    batch = database.claim(LIMITS, "host:1")
    nowhere = Retry(timedelta(hours=1), "x", is_charged=False)
    settle(database, batch, a1=nowhere, a2=Released())
    put(database, "a3", "b1")
    apart = replace(LIMITS, unroutable_apart=True)
    assert [each.payload for each in OutboxMessage.objects.blocked()] == ["a3"]
    assert database.seconds_until_due(apart) == 0
    batch = database.claim(apart, "host:1")
    assert names(batch) == "a2 b1"
    put(database, "a4", topic="invoice.paid")
    assert take(database, apart) == "", "a2 is in flight"
    OutboxMessage.objects.filter(payload="a1").update(available_at=DatabaseNow())
    assert take(database, apart) == "a1"
    settle(database, batch, a2=Published())
    assert take(database, apart) == "a4"


def test_the_next_message_of_an_aggregate_is_claimed_after_the_first_is_published(
    database: Database,
) -> None:
    put(database, "a1", "a2")
    batch = database.claim(limits(rows=1), "host:1")
    assert take(database) == ""
    settle(database, batch, a1=Published())
    assert take(database) == "a2"


def test_after_a_lease_expires_only_the_first_message_of_the_aggregate_is_claimed(
    database: Database,
) -> None:
    put(database, "a1", "a2", "a3", "b1")
    assert take(database, limits(rows=2)) == "a1 a2"
    OutboxMessage.objects.exclude(lease_token=None).update(lease_expires_at=DatabaseNow())
    assert take(database) == "a1 b1"
    assert take(database) == ""


def test_a_dead_message_does_not_block_its_aggregate_by_default(database: Database) -> None:
    put(database, "a1", "a2")
    batch = database.claim(limits(rows=1), "host:1")
    settle(database, batch, a1=Dead("x"))
    assert take(database) == "a2"


def test_a_dead_message_of_a_blocking_topic_blocks_its_aggregate_until_it_is_discarded(
    database: Database,
) -> None:
    blocking = limits(blocking=TopicSelection.only(["invoice.*"]))
    put(database, "a1", "b1")
    put(database, "c1", topic="mail.sent")
    batch = database.claim(blocking, "host:1")
    settle(database, batch, a1=Dead("x"), b1=Published(), c1=Dead("x"))
    put(database, "a2", "b2", "c2", "-1")
    assert take(database, blocking) == "b2 c2 -1"
    OutboxMessage.objects.filter(payload="a1").update(status=Status.DISCARDED)
    assert take(database, blocking) == "a2"


def test_a_dead_message_of_a_blocking_topic_blocks_all_topics_even_if_it_was_unroutable(
    database: Database,
) -> None:
    apart = replace(limits(blocking=TopicSelection.only(["invoice.*"])), unroutable_apart=True)
    nowhere = Retry(AT_ONCE, "x", is_charged=False)
    put(database, "a1", "b1")
    put(database, "a2", topic="invoice.paid")
    for _ in range(2):  # a2 passes a1, and has nowhere to go either
        batch = database.claim(apart, "host:1")
        found = names(batch).split()
        settle(database, batch, **dict.fromkeys(found, nowhere))
    put(database, "a3", "b2", topic="invoice.paid")
    OutboxMessage.objects.filter(payload="a1").update(status=Status.DEAD)
    assert take(database, apart) == "b1 b2", "until a person decides about a1"
    OutboxMessage.objects.filter(payload="a1").update(status=Status.DISCARDED)
    assert take(database, apart) == "a2"


def test_a_retrying_message_of_an_unordered_topic_does_not_block_its_aggregate(
    database: Database,
) -> None:
    loose = limits(unordered=TopicSelection.only(["mail.#"]))
    put(database, "a1", "a2", topic="mail.sent")
    put(database, "b1", "b2", topic="invoice.issued")
    batch = database.claim(loose, "host:1")
    settle(
        database,
        batch,
        a1=Retry(timedelta(hours=1), "x"),
        a2=Retry(AT_ONCE, "x"),
        b1=Retry(timedelta(hours=1), "x"),
        b2=Retry(AT_ONCE, "x"),
    )
    put(database, "a3", "b3", topic="mail.sent")
    put(database, "a4", "b4", topic="invoice.issued")
    assert take(database, loose) == "a2 a3 b3 a4"


def test_if_every_topic_is_unordered_all_due_messages_are_claimed(database: Database) -> None:
    loose = limits(unordered=EVERY_TOPIC)
    put(database, "a1", "a2")
    batch = database.claim(loose, "host:1")
    settle(database, batch, a1=Retry(timedelta(hours=1), "x"), a2=Retry(AT_ONCE, "x"))
    put(database, "a3")
    assert take(database, loose) == "a2 a3"


def test_a_delayed_message_does_not_block_its_aggregate(database: Database) -> None:
    write(
        database, new_message(payload='"a1"', aggregate=("t", "a"), delay=timedelta(seconds=3600))
    )
    put(database, "a2")
    assert take(database) == "a2"


def test_aggregates_with_the_same_id_and_different_types_do_not_block_each_other(
    database: Database,
) -> None:
    write(
        database,
        new_message(payload='"x1"', aggregate=("x", "1")),
        new_message(payload='"y1"', aggregate=("y", "1")),
    )
    batch = database.claim(LIMITS, "host:1")
    settle(database, batch, x1=Retry(timedelta(hours=1), "x"), y1=Published())
    write(
        database,
        new_message(payload='"x2"', aggregate=("x", "1")),
        new_message(payload='"y2"', aggregate=("y", "1")),
        new_message(payload='"x3"', aggregate=("", "1")),
    )
    assert take(database) == "y2 x3"


@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        (TopicSelection.only(["invoice.*"]), "invoice.issued invoice.paid"),
        (TopicSelection.only(["#.eu", "mail"]), "invoice.issued.eu mail"),
        (TopicSelection.only(["invoice.#"]), "invoice.issued invoice.paid invoice.issued.eu"),
        (
            TopicSelection((("invoice.paid", False), ("invoice.*", True)), default=False),
            "invoice.issued",
        ),
        (
            TopicSelection((("invoice.#", False),), default=True),
            "Invoice.issued invoiceXissued mail order-line.added_2",
        ),
        (TopicSelection.only(["order-line.added_2"]), "order-line.added_2"),
        (NO_TOPIC, ""),
    ],
)
def test_only_the_selected_topics_are_claimed(
    database: Database, selection: TopicSelection, expected: str
) -> None:
    topics = (
        "invoice.issued",
        "invoice.paid",
        "invoice.issued.eu",
        "Invoice.issued",
        "invoiceXissued",
        "mail",
        "order-line.added_2",
    )
    for topic in topics:
        put(database, "-1", topic=topic)
    batch = database.claim(limits(selection), "host:1")
    claimed = [c.message.topic for c in batch.claimed] if batch else []
    assert " ".join(claimed) == expected
    assert claimed == [topic for topic in topics if topic in selection]


def test_seconds_until_due_ignores_blocked_messages_and_unselected_topics(
    database: Database,
) -> None:
    put(database, "a1")
    batch = database.claim(LIMITS, "host:1")
    put(database, "a2")
    assert database.seconds_until_due(LIMITS) is None
    settle(database, batch, a1=Retry(timedelta(seconds=1000), "x"))
    wait = database.seconds_until_due(LIMITS)
    assert wait is not None
    assert 1000 - LONG < wait <= 1000
    put(database, "b1", topic="mail.sent")
    others = limits(TopicSelection((("mail.*", False),), default=True))
    assert database.seconds_until_due(LIMITS) == 0
    assert database.seconds_until_due(others) != 0
    assert database.seconds_until_due(limits(NO_TOPIC)) != 0


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"], indirect=True)
def test_concurrent_relays_keep_the_order_of_every_aggregate(
    database: Database,
    isolation: str,  # noqa: F811
) -> None:
    """Four relays, a tenth of the publishes fails; each aggregate is with one relay at a time."""
    aggregates, each = 12, 12
    put(
        database,
        *(f"{chr(97 + n % aggregates)}{n // aggregates}" for n in range(aggregates * each)),
    )
    order = Ledger()

    def relay(number: int) -> None:
        chance = random.Random(number)
        while order.published < aggregates * each:
            try:
                batch = database.claim(limits(rows=9), f"host:{number}")
            except OperationalError as error:
                # MongoDB has no queue for the claim's lock, so the others can win until the timeout.
                if database.connection.vendor != "mongodb" or not is_transient(error):
                    raise
                continue
            if batch is None:
                order.changed.wait(0.01)
                continue
            order.claimed(batch)
            settlements: dict[int, Settlement] = {}
            failed: set[str] = set()
            for claimed in batch.claimed:
                aggregate = claimed.message.aggregate_id
                if aggregate in failed:
                    settlements[claimed.row_id] = Released()
                elif chance.random() < 0.1:
                    failed.add(aggregate)
                    settlements[claimed.row_id] = Retry(AT_ONCE, "Nacked")
                else:
                    settlements[claimed.row_id] = Published()
            order.settling(batch, settlements)
            assert not database.settle(batch.token, settlements)

    relays = [elsewhere(partial(relay, number)) for number in range(4)]
    for running in relays:
        running.result(LONG)
    assert order.problems == []
    assert order.published == aggregates * each
    assert set(OutboxMessage.objects.values_list("status", flat=True)) == {Status.PUBLISHED}


class Ledger:
    """Watches relays: who has which aggregate, and what has gone out last."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.published = 0
        self.changed = threading.Event()
        self._lock = threading.Lock()
        self._holder: dict[str, UUID] = {}
        self._last: dict[str, int] = defaultdict(int)

    def claimed(self, batch: Batch) -> None:
        with self._lock:
            for claimed in batch.claimed:
                aggregate = claimed.message.aggregate_id
                if self._holder.setdefault(aggregate, batch.token) != batch.token:
                    self.problems.append(f"{aggregate} is with two relays")

    def settling(self, batch: Batch, settlements: dict[int, Settlement]) -> None:
        with self._lock:
            for claimed in batch.claimed:
                aggregate = claimed.message.aggregate_id
                self._holder.pop(aggregate, None)
                if isinstance(settlements[claimed.row_id], Published):
                    self.published += 1
                    if claimed.row_id <= self._last[aggregate]:
                        self.problems.append(f"{claimed.message.payload} came late or twice")
                    self._last[aggregate] = claimed.row_id
