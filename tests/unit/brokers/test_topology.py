"""What queues there should be, and what is wrong with the settings that ask for them."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from django_outbox.brokers.rabbitmq.topology import (
    Binding,
    Exchange,
    Queue,
    Topology,
    WorkQueue,
    read_topology,
)
from django_outbox.brokers.rabbitmq.topology import topology as configured_topology
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import all_consumers, isolated_registry
from django_outbox.messages.amqp import BUCKETS
from django_outbox.transports.queues import Wait

LEDGER = WorkQueue("ledger", ("invoice.*", "receipt.#"), retry_delays=(1, 10))


def items(*queues: WorkQueue) -> list[Any]:
    return list(Topology("events", "events.dead", queues).items())


def test_a_work_queue_has_wait_queues_and_a_dead_letter_queue_around_it() -> None:
    found = items(LEDGER)
    assert [item.name for item in found if isinstance(item, Queue)] == [
        "ledger.dead",
        "ledger",
        "ledger.retry.1s",
        "ledger.retry.10s",
    ]
    assert Binding("events", "ledger", "invoice.*") in found
    assert Binding("events", "ledger", "receipt.#") in found
    assert Binding("events.dead", "ledger.dead", "ledger") in found
    work = next(item for item in found if item == Queue("ledger", item_arguments(found, "ledger")))
    assert work.arguments == {
        "x-queue-type": "quorum",
        "x-delivery-limit": 20,
        "x-dead-letter-exchange": "events.dead",
        "x-dead-letter-routing-key": "ledger",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }


def item_arguments(found: list[Any], name: str) -> Any:
    return next(i.arguments for i in found if isinstance(i, Queue) and i.name == name)


def test_a_dead_letter_may_be_looked_at_and_put_back_as_often_as_anybody_likes() -> None:
    dead = item_arguments(items(LEDGER), "ledger.dead")
    assert dead == {"x-queue-type": "quorum", "x-delivery-limit": 2**31 - 1}


def test_a_message_goes_back_from_its_wait_queue_by_the_default_exchange() -> None:
    arguments = item_arguments(items(LEDGER), "ledger.retry.10s")
    assert arguments["x-message-ttl"] == 10_000
    assert arguments["x-dead-letter-exchange"] == ""
    assert arguments["x-dead-letter-routing-key"] == "ledger"
    assert arguments["x-dead-letter-strategy"] == "at-least-once"


def test_a_classic_queue_has_no_arguments_that_only_quorum_queues_know() -> None:
    found = items(WorkQueue("ledger", kind="classic", retry_delays=(1,)))
    for name in ("ledger", "ledger.dead", "ledger.retry.1s"):
        arguments = item_arguments(found, name)
        assert arguments["x-queue-type"] == "classic"
        assert not {"x-delivery-limit", "x-dead-letter-strategy"} & set(arguments)


def test_each_partition_has_its_share_of_the_buckets_and_one_active_consumer() -> None:
    found = items(WorkQueue("ledger", ("invoice.*",), partitions=3))
    assert Binding("events", "ledger.partitions", "invoice.*", to_exchange=True) in found
    assert Binding("ledger.partitions", "ledger.partitions.3", "1", to_exchange=True) in found
    shares = {
        item.destination: item.arguments.keys() & set(BUCKETS)
        for item in found
        if isinstance(item, Binding) and item.source == "ledger.partitions.3"
    }
    assert {name: len(share) for name, share in shares.items()} == {
        "ledger.0": 22,
        "ledger.1": 21,
        "ledger.2": 21,
    }
    assert set().union(*shares.values()) == set(BUCKETS)
    for name in shares:
        assert item_arguments(found, name)["x-single-active-consumer"] is True
    assert not [i for i in found if isinstance(i, Queue) and ".retry." in i.name]


def test_more_partitions_than_buckets_are_chosen_by_a_hash_of_the_aggregate() -> None:
    found = items(WorkQueue("ledger", ("invoice.*",), partitions=65))
    hashing = Exchange("ledger.partitions", "x-consistent-hash", {"hash-header": "ce-partitionkey"})
    assert hashing in found
    assert Binding("ledger.partitions", "ledger.64", "1") in found
    assert not [i for i in found if isinstance(i, Exchange) and i.kind == "headers"]


def test_a_queues_entrance_leads_nowhere_else() -> None:
    assert WorkQueue("ledger").entrance == ("", "ledger")
    exchange, _ = WorkQueue("ledger", partitions=2).entrance
    assert Exchange(exchange, "x-consistent-hash", {"hash-header": "ce-partitionkey"}) in items(
        WorkQueue("ledger", partitions=2)
    )


def test_everything_needs_only_what_came_before_it() -> None:
    there: set[str] = {""}
    for item in items(LEDGER, WorkQueue("parted", ("#",), partitions=3)):
        if isinstance(item, Binding):
            assert {item.source, item.destination} <= there
        else:
            there.add(item.name)


@pytest.mark.parametrize(
    ("seconds", "wait"),
    [
        (0, Wait("ledger.retry.1s", 1)),
        (0.25, Wait("ledger.retry.1s", 250)),
        (1, Wait("ledger.retry.1s", 1_000)),
        (1.001, Wait("ledger.retry.10s", 1_001)),
        (10, Wait("ledger.retry.10s", 10_000)),
        (3_600, Wait("ledger.retry.10s", 10_000, left=3_590_000)),
    ],
)
def test_the_shortest_wait_queue_that_lasts_long_enough_is_taken(
    seconds: float, wait: Wait
) -> None:
    assert LEDGER.wait_for(timedelta(seconds=seconds)) == wait


def test_a_queue_is_found_by_its_name_and_by_its_partitions() -> None:
    parted = WorkQueue("parted", partitions=2)
    topology = Topology(queues=(LEDGER, parted))
    assert topology.queue_of("ledger") is LEDGER
    assert topology.queue_of("parted") is topology.queue_of("parted.1") is parted
    assert topology.queue_of("parted.2") is None


def test_the_settings_are_read() -> None:
    topology, problems = read_topology(
        {
            "URL": "amqp://broker",
            "EXCHANGE": "events",
            "QUEUES": {"ledger": {"BINDINGS": ["invoice.*", "receipt.#"], "RETRY_DELAYS": [1, 10]}},
        }
    )
    assert problems == []
    assert topology == Topology("events", "events.dead", (LEDGER,))


def test_a_queue_that_names_its_consumers_is_bound_to_their_topics_and_read_by_no_other() -> None:
    with isolated_registry():
        for name, *patterns in (
            ("ledger", "invoice.issued", "invoice.paid"),
            ("reports", "invoice.issued", "product.#"),
            ("audit", "#"),
        ):
            consumer(*patterns, name=name)(lambda message: None)
        topology, problems = read_topology(
            {"QUEUES": {"ledger": {"CONSUMERS": ["ledger", "reports"]}, "tasks": {}}}
        )
        declared = tuple(all_consumers())
    assert problems == []
    ledger, tasks = topology.queues
    assert ledger.patterns == ("invoice.issued", "invoice.paid", "product.#")
    assert [each.name for each in ledger.readers(declared)] == ["ledger", "reports"]
    assert tasks.patterns == (), "without either it is bound to nothing"
    assert tasks.readers(declared) == declared


def test_a_queue_has_either_consumers_or_bindings() -> None:
    with isolated_registry():
        consumer("invoice.issued", name="ledger")(lambda message: None)
        options = {"CONSUMERS": ["ledger"], "BINDINGS": ["invoice.*"]}
        _, [(problem, hint)] = read_topology({"QUEUES": {"ledger": options}})
    assert problem.endswith("['ledger'] has both 'CONSUMERS' and 'BINDINGS'.")
    assert "BINDINGS" in hint


@pytest.mark.parametrize(
    ("publisher", "exchange"),
    [
        ({"EXCHANGE": "billing.events"}, "billing.events"),
        ({"EXCHANGE": "amq.topic"}, "domain.events"),
        ({}, "domain.events"),
    ],
)
def test_the_exchange_is_the_one_that_the_relay_publishes_to(
    publisher: dict[str, str], exchange: str, settings: Any
) -> None:
    settings.OUTBOX = {
        "PUBLISHERS": {"default": {"BACKEND": "any.Publisher", **publisher}},
        "TOPOLOGY": {"QUEUES": {"ledger": {}}},
    }
    declared = configured_topology()
    assert (declared.exchange, declared.dead_letter_exchange) == (exchange, f"{exchange}.dead")
    settings.OUTBOX = {**settings.OUTBOX, "TOPOLOGY": {"EXCHANGE": "elsewhere"}}
    assert configured_topology().exchange == "elsewhere"


@pytest.mark.parametrize(
    ("settings", "name", "term"),
    [
        ([], "TOPOLOGY", "dict"),
        ({"EXCHNGE": "x"}, "EXCHNGE", "'EXCHANGE'"),
        ({"EXCHANGE": ""}, "EXCHANGE", "non-empty"),
        ({"EXCHANGE": "amq.topic"}, "EXCHANGE", "'amq.'"),
        ({"QUEUES": ["ledger"]}, "QUEUES", "must"),
        ({"DEAD_LETTER_QUEUES": "dead"}, "DEAD_LETTER_QUEUES", "list"),
        ({"QUEUES": {"q": {}}, "DEAD_LETTER_QUEUES": ["q"]}, "DEAD_LETTER_QUEUES", "'q'"),
        ({"QUEUES": {"q": {"BINDING": []}}}, "BINDING", "'BINDINGS'"),
        ({"QUEUES": {"q": {"BINDINGS": "#"}}}, "BINDINGS", "list"),
        ({"QUEUES": {"q": {"BINDINGS": ["a..b"]}}}, "BINDINGS", "'a..b'"),
        ({"QUEUES": {"q": {"CONSUMERS": "ledger"}}}, "CONSUMERS", "list"),
        ({"QUEUES": {"q": {"CONSUMERS": ["nobody"]}}}, "CONSUMERS", "'nobody'"),
        ({"QUEUES": {"q": {"WITHOUT_CONSUMER": "drop"}}}, "WITHOUT_CONSUMER", "'acknowledge'"),
        ({"QUEUES": {"q": {"TYPE": "stream"}}}, "TYPE", "'quorum'"),
        ({"QUEUES": {"q": {"DELIVERY_LIMIT": 0}}}, "DELIVERY_LIMIT", "whole number"),
        ({"QUEUES": {"q": {"PARTITIONS": True}}}, "PARTITIONS", "whole number"),
        ({"QUEUES": {"q": {"RETRY_DELAYS": []}}}, "RETRY_DELAYS", "list"),
        ({"QUEUES": {"q": {"RETRY_DELAYS": [10, 1]}}}, "RETRY_DELAYS", "ascending"),
        ({"QUEUES": {"q": {"RETRY_DELAYS": [0.5]}}}, "RETRY_DELAYS", "whole seconds"),
        ({"QUEUES": {"q": {"ARGUMENTS": 1}}}, "ARGUMENTS", "dict"),
    ],
)
def test_what_is_wrong_is_said_with_its_place(settings: Any, name: str, term: str) -> None:
    _, [(problem, _)] = read_topology(settings)
    assert f"[{name!r}]" in problem
    assert term in problem
