"""Events are stored in statements that fit into MariaDB's ``max_allowed_packet``."""

import json

import pytest
from django.db import connection, transaction

from django_outbox import Event, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import MessageTooLarge
from django_outbox.models import Delivery, OutboxMessage
from tests.support.costs import execute
from tests.support.databases import on_mysql
from tests.support.receiving import foreign, receive

pytestmark = [pytest.mark.slow, on_mysql, pytest.mark.usefixtures("transport")]


@pytest.fixture
def limit(database):
    [(limit,)] = execute("SELECT @@max_allowed_packet")
    if limit > 2**24:
        pytest.skip("the server's max_allowed_packet is above MariaDB's default")
    return limit


def largest_statement(work):
    sizes = []

    def measure(run, sql, params, many, context):
        sizes.append(len(context["cursor"].mogrify(sql, params).encode()))
        return run(sql, params, many, context)

    with connection.execute_wrapper(measure):
        work()
    return max(sizes)


def test_a_batch_and_its_deliveries_fit_into_a_small_packet():
    for number in range(20):
        consumer("#", name=f"ledger{number}")(print)
    store_consumers()
    events = [foreign("'" * 12_000, "o" * 255, aggregate=number) for number in range(200)]
    assert largest_statement(lambda: receive(*events)) < 2**20
    assert Delivery.objects.count() == 4000


def test_the_projects_own_events_fit_into_a_small_packet():
    events = [Event("order.placed", {"text": "'" * 24_000}) for _ in range(100)]
    with transaction.atomic():
        assert largest_statement(lambda: enqueue_many(events)) < 2**22


@pytest.mark.parametrize(
    "body_of",
    [
        lambda size: json.dumps("a" * size),
        lambda size: json.dumps("'" * (size // 2)),
        lambda size: json.dumps("🙂" * (size // 4), ensure_ascii=False),
        lambda size: "\n" * (size // 2) + "1",
    ],
    ids=["letters", "quotes", "emojis", "newlines"],
)
def test_only_an_event_that_cannot_fit_is_refused(limit, body_of):
    with pytest.raises(MessageTooLarge, match="max_allowed_packet"):
        receive(foreign(), foreign(body=body_of(limit - 200)))
    assert not OutboxMessage.objects.exists()
    receive(foreign(), foreign(body=body_of(limit - 2000)), foreign())
    assert OutboxMessage.objects.count() == 3
