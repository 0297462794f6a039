"""Cancelling and keys after ``set_autocommit(False)``, when the message already has deliveries."""

import pytest

from django_outbox import Replace, Unique, cancel, enqueue
from django_outbox.consumers import consumer
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.deliveries import book, booked, consume, send
from tests.support.transactions import managed_by_hand

pytestmark = [
    pytest.mark.usefixtures("transport"),
    on_every_database,
]


@pytest.mark.parametrize(
    ("key", "commits", "expected"),
    [
        (None, True, [2]),
        (None, False, [1, 2]),
        (Replace("k"), True, [2, 3]),
        (Unique("k"), True, [1, 2]),
    ],
    ids=["cancel", "rolled back", "replace", "unique"],
)
def test_cancel_and_message_keys_apply_to_a_waiting_delivery_with_autocommit_off(
    key, commits, expected
):
    consumer("order.#", name="ledger")(book)
    store_consumers()
    [first] = send(1, aggregate="a", key=Replace("k"))
    send(2, aggregate="a")
    Relay().drain()
    with managed_by_hand(commits=commits):
        if key is None:
            assert cancel(first.message_id)
        else:
            enqueue("order.placed", {"n": 3}, aggregate=("order", "a"), key=key)
    consume()
    assert booked() == expected
