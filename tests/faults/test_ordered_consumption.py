"""Partitioned queues and two consumers: the messages of one aggregate are handled in their order.

On a RabbitMQ node of the session's own, which has the plugin for consistent hashing.
"""

from __future__ import annotations

import json
import signal
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pika
import pytest

from django_outbox import Message
from django_outbox.brokers.rabbitmq.subscription import Subscription
from django_outbox.consumers import Consumer
from django_outbox.consumers.crashes import PROCESS_ENDED
from django_outbox.databases import Database
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.models import ProcessedMessage
from tests.support.journeys import consume
from tests.support.messages import received
from tests.support.plants import Plant, reason_of
from tests.support.rabbitmq import Node
from tests.support.threads import PATIENCE, wait_until
from tests.support.workers import Process, Workers, workers
from tests.testapp.models import Balance, LedgerEntry

__all__ = ["workers"]

PARTITIONS = 3
AGGREGATES = 8


@pytest.fixture
def partitioned(rabbitmq_node: Node) -> Iterator[Plant]:
    made = Plant(rabbitmq_node.broker, PARTITIONS=PARTITIONS)
    assert not [finding for finding in made.findings if finding.is_bad]
    yield made
    made.remove()


def order(aggregate: int, number: int, **payload: Any) -> Message:
    body = json.dumps({"amount": number, **payload})
    return received(
        body=body, aggregate_type="shop.invoice", aggregate_id=str(aggregate), sequence=number
    )


def start(workers: Workers, plant: Plant, *arguments: str) -> Process:
    Balance.objects.get_or_create(account="sales")
    consumer = workers.outbox_consume(plant.outbox, "--queue", plant.queue, *arguments)
    consumer.wait_for_line("Connected to RabbitMQ")
    return consumer


def applied(messages: list[Message]) -> dict[str, list[int]]:
    """Aggregate -> the sequence numbers of its messages as their effects were written."""
    known = {str(message.id): message for message in messages}
    found: defaultdict[str, list[int]] = defaultdict(list)
    for reference in LedgerEntry.objects.order_by("pk").values_list("reference", flat=True):
        message = known[reference]
        found[message.aggregate_id].append(message.sequence or 0)
    return found


def test_order_is_kept_within_an_aggregate_through_failures_and_the_death_of_a_consumer(
    database: Database, partitioned: Plant, workers: Workers
) -> None:
    messages = [
        # One of each aggregate fails at first: what is behind it has to wait.
        order(aggregate, number, **({"do": "raise", "until": 3} if number == 4 else {}))
        for number in range(1, 11)
        for aggregate in range(AGGREGATES)
    ]
    consumers = [start(workers, partitioned) for _ in range(2)]
    for message in messages[: len(messages) // 2]:
        partitioned.publish(message)
    workers.diary.wait_for("handled", times=10)
    at_work = {entry["pid"] for entry in workers.diary.entries()}
    next(each for each in consumers if each.pid in at_work).kill()
    for message in messages[len(messages) // 2 :]:
        partitioned.publish(message)
    wait_until(
        lambda: ProcessedMessage.objects.count() == len(messages), "all are processed", every=0.05
    )
    expected = {str(aggregate): list(range(1, 11)) for aggregate in range(AGGREGATES)}
    assert applied(messages) == expected


@pytest.mark.full
def test_the_partitions_are_shared_out_and_a_message_without_an_aggregate_has_one_too(
    database: Database, partitioned: Plant, workers: Workers
) -> None:
    for aggregate in range(30):
        partitioned.publish(order(aggregate, 1))
    partitioned.publish(received())
    counts: list[int] = []

    def all_there() -> bool:
        work = partitioned.topology.queues[0]
        counts[:] = [partitioned.broker.count(name) for name in work.names]
        return sum(counts) == 31

    wait_until(all_there, "every message has its partition")
    assert all(counts)


def test_what_is_given_up_lets_those_behind_it_pass(
    database: Database, partitioned: Plant, workers: Workers
) -> None:
    bad, good = order(1, 1, do="raise"), order(1, 2)
    partitioned.publish(bad)
    partitioned.publish(good)
    start(workers, partitioned)
    workers.diary.wait_for("handled", good.id)
    [(properties, _)] = partitioned.dead_letters(at_least=1)
    assert properties.message_id == str(bad.id)
    assert reason_of(properties) == "ValueError, attempt 3 of 3"
    handled = [(entry["what"], entry["id"]) for entry in workers.diary.entries()]
    assert handled == [
        *[("handling", str(bad.id))] * 3,
        ("handling", str(good.id)),
        ("handled", str(good.id)),
    ]


@pytest.mark.full
def test_what_waits_holds_back_its_own_partition_alone(
    database: Database, partitioned: Plant, workers: Workers
) -> None:
    waiting = order(1, 1, do="postpone", seconds=3600)
    partitioned.publish(waiting)
    start(workers, partitioned)
    workers.diary.wait_for("handling", waiting.id)
    others = [order(aggregate, 1) for aggregate in range(2, 30)]
    for message in others:
        partitioned.publish(message)
    workers.diary.wait_for("handled", times=10)


def test_batches_keep_the_order_of_a_partition(
    database: Database, partitioned: Plant, workers: Workers
) -> None:
    messages = [
        replace(order(1, n, **({"do": "raise", "until": 3} if n == 7 else {})), topic="bulk.one")
        for n in range(1, 21)
    ]
    for message in messages:
        partitioned.publish(message)
    start(workers, partitioned)
    wait_until(lambda: LedgerEntry.objects.count() == 20, "all are booked", every=0.05)
    assert applied(messages) == {"1": list(range(1, 21))}


@pytest.mark.full
def test_batches_keep_the_order_between_topics_of_different_consumers(
    database: Database, partitioned: Plant
) -> None:
    """Each topic often has a consumer of its own."""
    for number, topic in enumerate(["invoice.issued", "invoice.paid"] * 2):
        partitioned.publish(replace(order(1, number), topic=topic))
    handled: list[int | None] = []

    def handle(messages: list[Message]) -> None:
        handled.extend(message.sequence for message in messages)

    issued = Consumer(name="issued", patterns=("invoice.issued",), handler=handle, batch=10)
    paid = Consumer(name="paid", patterns=("invoice.paid",), handler=handle, batch=10)
    consume(partitioned, paid, issued, calls=2)
    assert handled == [0, 1]


@pytest.mark.full
def test_a_consumer_that_gives_up_is_asked_again_before_it_gets_the_next_message(
    database: Database, partitioned: Plant
) -> None:
    """While another consumer wants to have the same message again."""
    for number in (1, 2):
        partitioned.publish(order(1, number))
    calls: list[tuple[str, int | None]] = []

    def reject_first(messages: list[Message]) -> None:
        calls.extend(("rejects", message.sequence) for message in messages)
        if any((each.sequence, each.attempt) == (1, 1) for each in messages):
            raise RejectMessage("no such account")

    def fail_first(messages: list[Message]) -> None:
        calls.extend(("fails", message.sequence) for message in messages)
        if any((each.sequence, each.attempt) == (1, 1) for each in messages):
            raise ValueError

    rejects = Consumer(name="rejects", patterns=("#",), handler=reject_first, batch=10)
    fails = Consumer(name="fails", patterns=("#",), handler=fail_first, batch=10)
    consume(partitioned, rejects, fails, calls=5)
    assert calls[:5] == [("rejects", 1), ("fails", 1)] * 2 + [("rejects", 2)]


@pytest.mark.full
def test_when_told_to_stop_it_begins_with_no_other_partition_whose_message_has_waited(
    database: Database, partitioned: Plant
) -> None:
    for name in partitioned.topology.queues[0].names:
        properties = pika.BasicProperties(message_id=str(uuid4()), content_type="application/json")
        partitioned.send_to_queue(b"{}", properties, name)
    calls: list[Message] = []

    def postpone(message: Message) -> None:
        calls.append(message)
        raise PostponeMessage(timedelta(microseconds=1), "too early")

    consume(partitioned, Consumer(name="x", patterns=("#",), handler=postpone), calls=4)
    assert len(calls) == 4


@pytest.mark.full
def test_a_consumer_that_waits_with_its_message_lives_and_notices_a_lost_connection(
    database: Database, partitioned: Plant, rabbitmq_node: Node, workers: Workers, tmp_path: Path
) -> None:
    """Else it is restarted for standing still, or goes on for a message that somebody else has by now."""
    waiting, alive = order(1, 1, do="postpone", seconds=3600), tmp_path / "alive"
    start(workers, partitioned, "--liveness-file", str(alive))
    partitioned.publish(waiting)
    workers.diary.wait_for("handling", waiting.id)
    alive.unlink()
    wait_until(alive.exists, "it says that it is alive")
    rabbitmq_node.control("close_all_connections", "for a test")
    workers.diary.wait_for("handling", waiting.id, times=2)


@pytest.mark.full_except("9-quorum")
@pytest.mark.parametrize("kind", ["quorum", "classic"])
@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL])
def test_a_consumer_that_ends_amid_a_backlog_hands_over_in_order(
    database: Database,
    rabbitmq_node: Node,
    workers: Workers,
    tmp_path: Path,
    end: signal.Signals,
    kind: str,
) -> None:
    """What it was given in advance is back in its place before the next consumer gets anything."""
    partition = Plant(rabbitmq_node.broker, PARTITIONS=1, TYPE=kind)
    gate = tmp_path / "gate"
    at_work = order(1, 6, do="wait", file=str(gate))
    messages = [*(order(1, n) for n in range(1, 6)), at_work, *(order(1, n) for n in range(7, 100))]
    for message in messages:
        partition.publish(message)
    active = start(workers, partition, "--consumers", "ledger", "--prefetch", "20")
    workers.diary.wait_for("handling", at_work.id)
    following = Subscription(partition.connection, partition.topology.queues[0].names, prefetch=500)
    wait_until(lambda: following.was_receiving, "the next one waits for its turn")
    active.signal(end)
    gate.touch()
    sent = [str(message.id) for message in messages]
    handed_over: list[str] = []
    while sent[-1] not in handed_over:
        taken = following.take(500, timeout=PATIENCE)
        assert taken, "the rest of the backlog does not come"
        handed_over += [str(delivery.properties.message_id) for delivery in taken]
    following.close()
    partition.remove()
    first = sent.index(handed_over[0])
    assert handed_over == sent[first:]
    # A kill may come before the acks of what was handled: that is repeated, in its order.
    assert first == 6 if end == signal.SIGTERM else first <= 5


@pytest.mark.full
def test_what_ends_its_consumer_comes_to_an_end_in_a_partition_too(
    database: Database, partitioned: Plant, workers: Workers
) -> None:
    poison, good = order(1, 1, do="die"), order(1, 2)
    partitioned.publish(poison)
    partitioned.publish(good)
    consumer = start(workers, partitioned)
    consumer.restart_until(
        lambda: workers.diary.entries("handled", good.id), "the one behind it is handled"
    )
    [(properties, _)] = partitioned.dead_letters(at_least=1)
    assert properties.message_id == str(poison.id)
    assert reason_of(properties) == f"{PROCESS_ENDED.reason}, attempt 3 of 3"


@pytest.mark.full
def test_a_message_that_nobody_began_is_handled_however_often_it_came_back(
    database: Database, rabbitmq_node: Node, workers: Workers
) -> None:
    partition = Plant(rabbitmq_node.broker, PARTITIONS=1)
    [queue] = partition.topology.queues[0].names
    message = order(1, 1)
    partition.publish(message)
    for _ in range(
        4
    ):  # consumers that were stopped before they came to it; its consumer's limit is 3
        subscription = Subscription(partition.connection, [queue], prefetch=10)
        assert subscription.take(1, timeout=PATIENCE)
        subscription.close()
    start(workers, partition)
    workers.diary.wait_for("handled", message.id)
    assert partition.broker.count(partition.dead_letter_queue) == 0
    partition.remove()
