"""An urgent event goes before a backlog: in the relay, at each consumer, and in another service."""

from dataclasses import replace
from datetime import UTC, datetime

import pika
import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.exceptions import InvalidPriority, RejectMessage, RetryMessage
from django_outbox.messages import PRIORITY_HEADER
from django_outbox.messages.amqp import from_amqp, to_amqp
from django_outbox.messages.routing import TopicSelection
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.monitoring import figures
from django_outbox.operations.monitoring.tallies import count_deliveries
from django_outbox.relay import overtaking
from django_outbox.relay.loop import Relay
from django_outbox.relay.overtaking import UrgentMessages
from django_outbox.testing import ScriptedPublisher, make_message
from tests.support.bulk_rows import fill
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.deliveries import book, booked, consume, running, send
from tests.support.plans import measuring_work
from tests.support.receiving import foreign, receive
from tests.support.rows import LIMITS
from tests.support.threads import wait_until

pytestmark = pytest.mark.usefixtures("transport")

#: The priorities of an import and of a live event. Either of them may be the default.
EITHER_WAY = pytest.mark.parametrize(("bulk", "live"), [(0, 10), (-10, 0)])


def import_events(count, priority=0):
    events = (
        Event("order.imported", {"n": 0}, aggregate=("order", n), priority=priority)
        for n in range(count)
    )
    with transaction.atomic():
        enqueue_many(events, returning="count")


def fan_out():
    store_consumers()
    Relay().drain()


@pytest.mark.thorough
@on_postgresql_and_mysql
def test_a_live_event_starts_within_a_few_handlers_behind_20000_others():
    consumer("order.#", name="ledger", max_concurrency=1)(book)
    import_events(20_000)
    fan_out()
    with running("--relay", "--concurrency", "2"):
        wait_until(booked, "the import has begun")
        send(1, aggregate="live", priority=10)
        published = OutboxMessage.objects.filter(topic="order.placed").published()
        wait_until(published.exists, "the live event is published")
        before = len(booked())
        wait_until(lambda: 1 in booked(), "the live event is handled")
    assert booked().index(1) <= before + 5


@on_every_database
@pytest.mark.parametrize("options", [{}, {"max_concurrency": 1}, {"mode": "seen"}], ids=str)
def test_a_consumer_takes_higher_priorities_first_and_equal_ones_in_order(options):
    consumer("order.#", name="ledger", **options)(book)
    for number, priority in [(6, -100), (4, 0), (2, 5), (5, 0), (3, 5), (1, 100)]:
        send(number, priority=priority)
    consume()
    assert booked() == [1, 2, 3, 4, 5, 6]


@on_every_database
def test_the_order_of_an_aggregate_wins():
    consumer("order.#", name="ledger")(book)
    send(2, aggregate="a", priority=-5)
    send(3, aggregate="a", priority=50)
    send(4, aggregate="a", priority=-50)
    send(1, aggregate="b")
    consume()
    assert booked() == [1, 2, 3, 4]


@pytest.mark.parametrize("error", [RetryMessage(delay=60), RejectMessage("test")], ids=repr)
def test_a_retry_and_a_requeue_keep_the_priority(error):
    errors = [error]

    @consumer("order.#", name="ledger")
    def fail_once(message):
        if errors:
            raise errors.pop()
        book(message)

    send(1, priority=1)
    consume()
    send(2, 3)
    fan_out()
    if Delivery.objects.dead().exists():
        call_command("outbox_requeue", "--consumer", "ledger", "--all", verbosity=0)
    Delivery.objects.filter(attempts=1).update(available_at=DatabaseNow())
    consume()
    assert booked() == [1, 2, 3]


@on_every_database
@EITHER_WAY
def test_the_relay_publishes_a_live_event_after_one_batch_of_an_import(outbox_settings, bulk, live):
    outbox_settings(BATCH_SIZE=5)
    import_events(40, bulk)
    send(1, aggregate="new", priority=live)
    send(2, aggregate="39", priority=live)
    send(3, 3, aggregate="later", priority=bulk)
    publisher = ScriptedPublisher()
    Relay(publisher_for=lambda alias: publisher).drain()
    numbers = [each.payload["n"] for each in publisher.received]
    assert numbers == [0] * 5 + [1] + [0] * 35 + [2, 3, 3]


@on_every_database
@pytest.mark.parametrize("priority", [0, -10])
def test_the_searches_for_urgent_messages_read_a_backlog_only_once(database, monkeypatch, priority):
    monkeypatch.setattr(overtaking, "read_clock", lambda alias: datetime(2021, 1, 1, tzinfo=UTC))
    old = {"niceness": str(-priority or "NULL"), "available_at": "'2020-01-01 00:00:00'"}
    fill(2500, **old)
    [live] = send(1, priority=priority + 10)
    fill(2500, **old)
    urgent = UrgentMessages(database)
    assert urgent.above(priority, LIMITS) == [live.pk]
    with measuring_work() as work:
        urgent.above(priority, LIMITS)
    assert work[0] < 2500


@on_every_database
@pytest.mark.parametrize(
    "topics", [TopicSelection.only(["order.#"]), TopicSelection((("stock.#", False),))]
)
def test_the_urgent_messages_of_another_relay_do_not_hide_ours(database, topics):
    send(1, 2, topic="stock.moved", priority=50)
    [ours] = send(3, priority=10)
    limits = replace(LIMITS, rows=2, topics=topics)
    assert UrgentMessages(database).above(0, limits) == [ours.pk]


@on_every_database
def test_a_received_event_has_its_senders_priority(database):
    consumer("order.#", name="ledger")(book)
    store_consumers()
    woken = []
    sent = make_message("order.placed", {"n": 1}, priority=7, source="/billing")
    properties = pika.BasicProperties("application/json", headers=to_amqp(sent).headers)
    urgent = from_amqp(properties, sent.body.encode())
    receive(foreign({"n": 2}), urgent, inbox=DurableInbox(database.alias, woken.extend))
    assert sorted(lane.niceness for lane in woken) == [-7, 0]
    consume()
    assert booked() == [1, 2]


def test_an_event_that_has_waited_for_its_consumer_keeps_its_priority(database):
    receive(foreign({"n": 2}), foreign({"n": 1}, headers={PRIORITY_HEADER: "3"}))
    consumer("order.#", name="ledger")(book)
    store_consumers()
    woken = []
    DurableInbox(database.alias, woken.extend).release_waiting()
    assert sorted(lane.niceness for lane in woken) == [-3, 0]
    consume()
    assert booked() == [1, 2]


@pytest.mark.parametrize("value", ["high", None, True, 101, "1.5", "9" * 5000, ""])
def test_an_unusable_header_of_another_service_is_the_default_priority(value):
    assert foreign(headers={PRIORITY_HEADER: value}).priority == 0


@pytest.mark.parametrize("priority", [101, -101, 1.5, "5", None, True])
def test_an_invalid_priority_is_refused(priority):
    with transaction.atomic(), pytest.raises(InvalidPriority, match="from -100 to 100"):
        enqueue("order.placed", {}, priority=priority)
    assert not OutboxMessage.objects.exists()


def test_the_default_priority_stores_and_sends_nothing():
    send(1, priority=0)
    assert OutboxMessage.objects.values_list("headers", "niceness").get() == ({}, None)


@on_every_database
@pytest.mark.parametrize("priority", [-1, 1])
def test_the_status_sees_a_large_backlog_of_any_priority(monkeypatch, priority):
    monkeypatch.setattr(figures, "COUNTED", 3)
    consumer("order.#", name="ledger")(book)
    import_events(5, priority)
    fan_out()
    [tallies] = count_deliveries().values()
    assert sum(cohort.number for cohort in tallies.cohorts) == 3
