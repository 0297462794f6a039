"""A relay, a worker and the status on a real cluster whose nodes fail in every way.

This is one test, because the tests of a module may run in several processes, and each of those
would start a cluster.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from uuid import UUID

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.causes import Cause
from django_outbox.models import OutboxMessage
from django_outbox.operations.monitoring.backlog import close_monitors, read_brokers
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.rabbitmq import RabbitMQPublisher
from tests.support.publishing import make_messages, outcomes
from tests.support.rabbitmq_cluster import ClusterNode, cluster
from tests.support.threads import wait_until
from tests.support.workers import Workers, workers
from tests.testapp.models import Balance, LedgerEntry

__all__ = ["cluster", "workers"]

EXCHANGE = "events"
PATIENCE = 180
STALLS = (Cause.NACKED, Cause.UNCONFIRMED)


class Shop:
    """A project with a worker on the quorum queue ``ledger``, and two queues that nobody reads."""

    def __init__(self, nodes: list[ClusterNode], workers: Workers, settings) -> None:
        self.nodes, self.booked = nodes, list[UUID]()
        self.urls = [node.broker.url for node in nodes]
        queues = {
            "ledger": {"BINDINGS": ["invoice.#"], "RETRY_DELAYS": [1], "NEEDS_ORDER": False},
            "unread": {"BINDINGS": ["unread.#"], "RETRY_DELAYS": [1]},
            "classic": {"BINDINGS": ["classic.#"], "RETRY_DELAYS": [1], "TYPE": "classic"},
        }
        outbox = {
            "PUBLISHERS": {
                "default": {
                    "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
                    "URL": self.urls,
                    "EXCHANGE": EXCHANGE,
                }
            },
            "TOPOLOGY": {"QUEUES": queues},
            "MAX_ATTEMPTS": 1,  # Any attempt that is counted kills its message.
            "CONFIRM_TIMEOUT": 4,
            "BREAKER_CAP": 1,
        }
        # A classic queue lives on the node through which it is declared.
        settings.OUTBOX = {**outbox, "TOPOLOGY": {"URL": self.urls[0], "QUEUES": queues}}
        call_command("outbox_topology")
        settings.OUTBOX = outbox
        Balance.objects.create(account="sales")
        self.relay = workers.outbox_relay(outbox)
        self.worker = workers.outbox_consume(outbox, "--queue", "ledger")

    def send(self, topic: str, count: int = 5, **options) -> list[UUID]:
        with transaction.atomic():
            return [enqueue(topic, {"amount": 1}, **options).message_id for _ in range(count)]

    def book(self, count: int = 5) -> list[UUID]:
        ids = self.send("invoice.issued", count)
        self.booked += ids
        return ids

    def wait_until_booked(self) -> None:
        wait(lambda: LedgerEntry.objects.count() >= len(self.booked), "all events are handled")

    def wait_for_state(self, ids: list[UUID], **state) -> None:
        def have_state() -> bool:
            assert not OutboxMessage.objects.dead().exists()
            return OutboxMessage.objects.filter(message_id__in=ids, **state).count() == len(ids)

        wait(have_state, f"the messages have {state}")


def wait(condition, what: str) -> None:
    wait_until(condition, what, every=0.2, patience=PATIENCE)


def queues() -> dict:
    return {row.name: row for row in read_brokers().rows}


def backlog(name: str) -> int | None:
    count = queues()[name].backlog
    return count and count.number


@pytest.mark.full
@pytest.mark.timeout(900)
def test_events_take_effect_once_whatever_happens_to_the_nodes(
    database, cluster, workers, settings, monkeypatch
):
    monkeypatch.setattr("django_outbox.brokers.rabbitmq.monitor._PATIENCE", 3.0)
    shop = Shop(cluster, workers, settings)
    shop.book()
    shop.wait_until_booked()

    everything_leaves_a_node_that_is_cut_off(shop)
    only_its_messages_wait_for_the_node_of_a_classic_queue(shop)
    everything_leaves_a_frozen_node(shop)
    a_lost_majority_only_delays_the_quorum_queues(shop)

    shop.wait_for_state(shop.booked, status="published")
    effects = Counter(LedgerEntry.objects.values_list("reference", flat=True))
    assert effects == dict.fromkeys(map(str, shop.booked), 1)
    assert (shop.relay.stop(), shop.worker.stop()) == (0, 0)


def everything_leaves_a_node_that_is_cut_off(shop: Shop) -> None:
    first = shop.nodes[0]
    first.evaluate(
        'ok = rabbit_auth_backend_internal:add_user(<<"relay">>, <<"secret">>, <<"test">>),'
        ' ok = rabbit_auth_backend_internal:set_permissions(<<"relay">>, <<"/">>, <<"^$">>,'
        f' <<"^{EXCHANGE}$">>, <<"^$">>, <<"test">>).'
    )
    urls = [url.replace("guest:guest", "relay:secret") for url in shop.urls]
    options = {"URL": urls, "EXCHANGE": EXCHANGE, "CONFIRM_TIMEOUT": 2}
    wait(lambda: backlog("unread") == 0, "the status has a connection")
    with first.cut_off():
        shop.book()
        shop.wait_for_state(shop.send("unread.x"), status="published")
        shop.wait_until_booked()
        wait(lambda: (backlog("unread") or 0) >= 5, "the status has left the node")
        close_monitors()
        wait(lambda: (backlog("unread") or 0) >= 5, "a new status avoids the node")
        # This user may not check the node, so only the missing confirms show the problem.
        with closing(RabbitMQPublisher("restricted", options)) as publisher:
            messages = make_messages(1, topic="unread.y")
            wait(lambda: Outcome.CONFIRMED in outcomes(publisher.publish(messages)), "it moves on")


def only_its_messages_wait_for_the_node_of_a_classic_queue(shop: Shop) -> None:
    first, second, _ = shop.nodes
    first.kill()
    ordered = shop.send("classic.x", aggregate=("order", "1"))
    unordered = shop.send("classic.x")
    shop.wait_for_state([ordered[0], *unordered], status="pending", last_cause__in=STALLS)
    shop.book()
    shop.wait_until_booked()

    def is_only_that_queue_unknown() -> bool:
        rows = queues()
        assert not rows["classic"].is_missing
        return bool(rows["classic"].unknown and rows["unread"].backlog)

    wait(is_only_that_queue_unknown, "the status reports the other queues")
    first.start()
    first.wait_until_up()
    shop.wait_for_state(ordered + unordered, status="published")
    arrived = list(dict.fromkeys(second.broker.ids("classic")))
    assert [each for each in arrived if each in ordered] == ordered
    assert set(arrived) == {*ordered, *unordered}


def everything_leaves_a_frozen_node(shop: Shop) -> None:
    def workers_node() -> ClusterNode:
        address = shop.worker.text.rpartition("Connected to RabbitMQ at ")[2]
        return next(each for each in shop.nodes if address.startswith(f"127.0.0.1:{each.port}"))

    node, handled = workers_node(), LedgerEntry.objects.count()
    with node.frozen():
        wait(lambda: workers_node() is not node, "the worker has left the node")
        # The queue keeps delivering to the frozen node too, until the cluster gives that node up.
        wait(lambda: shop.book(1) and LedgerEntry.objects.count() > handled, "an event is handled")
        wait(lambda: backlog("unread"), "the status has an answer")
    shop.wait_until_booked()


def a_lost_majority_only_delays_the_quorum_queues(shop: Shop) -> None:
    _, *others = shop.nodes
    for node in others:
        node.kill()
    # These are enough to make RabbitMQ stop reading the relay's connection.
    flood = shop.send("unread.flood", 600)
    delayed = shop.book()
    shop.wait_for_state(flood + delayed, status="pending", last_cause__in=STALLS)
    shop.wait_for_state(shop.send("classic.x"), status="published")
    wait(lambda: "majority" in read_brokers().problems["default"], "the status says why")
    for node in others:
        node.start()
    for node in others:
        node.wait_until_up()
    shop.wait_for_state(flood, status="published")
    shop.wait_until_booked()
