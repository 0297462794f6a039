"""What tells events, consumers and aggregates apart.

Names are compared byte for byte, whatever the database's collation; events by their source and id.
"""

from __future__ import annotations

import json
from typing import Any
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.core.cache import cache
from pika import BasicProperties

from django_outbox import Message, current_context, enqueue
from django_outbox.brokers.celery.events.format import from_celery, to_celery
from django_outbox.brokers.kafka.records import to_kafka
from django_outbox.brokers.rabbitmq.frames import encoded_properties, parse_properties
from django_outbox.consumers import (
    Consumer,
    Found,
    Mode,
    Processed,
    consumer,
    once_outside,
    process_once,
)
from django_outbox.consumers.batches import process_batch
from django_outbox.consumers.registry import isolated_registry
from django_outbox.context import context
from django_outbox.exceptions import AmbiguousCall
from django_outbox.messages.amqp import from_amqp
from django_outbox.messages.cloudevents import (
    header_value,
    message_from,
    parse_structured,
    split_headers,
    structured_text,
)
from django_outbox.models import (
    AggregateCursor,
    CallState,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
)
from django_outbox.operations.sequences import merge_source
from django_outbox.publishers.local import LocalPublisher
from tests.support.databases import on_every_database
from tests.support.messages import received

pytestmark = [pytest.mark.slow, on_every_database]

#: Equal to many a collation: by case, by accent, by trailing space, by normal form, by emoji.
ALIKE = [
    "ledger",
    "Ledger",
    "lédger",
    "le\u0301dger",
    "ledger ",
    "straße",
    "strasse",
    "\U0001f600",
    "\U0001f601",
]


#: As two services make it of one order's number.
SHARED = uuid5(NAMESPACE_URL, "https://shop.example/orders/1")


def event(source: str, event_id: str = str(SHARED), **attributes: Any) -> Message:
    """An event as a producer of any kind sends it."""
    named = {"id": event_id, "source": source, "type": "invoice.issued", **attributes}
    return message_from(named, '{"n": 1}')


def by_list(message: Message) -> Processed:
    """What happens to it in a batch."""
    declared = Consumer(name="ledger", batch=10, handler=lambda messages: None)
    (happened,) = process_batch(declared, [message], lambda *failure: None)
    assert isinstance(happened, Processed)
    return happened


def one_by_one(message: Message) -> Processed:
    return process_once("ledger", message, lambda m: None)


def after_the_fact(message: Message) -> Processed:
    return process_once(Consumer(name="ledger", mode=Mode.SEEN, handler=lambda m: None), message)


def in_the_cache(message: Message) -> Processed:
    return after_the_fact(message)


@pytest.fixture(params=[one_by_one, by_list, after_the_fact, in_the_cache])
def process(request, outbox_settings):
    if request.param is in_the_cache:
        outbox_settings(CONSUMERS={"SEEN_IN": "cache"})
    yield request.param
    cache.clear()


@pytest.mark.parametrize("event_id", [str(SHARED), "order-1", "заказ " * 100])
def test_events_with_the_same_id_from_two_sources_are_not_duplicates(database, process, event_id):
    for source in ("/shop", "/warehouse"):
        assert process(event(source, event_id)) is Processed.HANDLED
        assert process(event(source, event_id)) is Processed.DUPLICATE


def test_events_with_the_same_random_uuid_are_duplicates_whatever_their_source(database, process):
    event_id = str(uuid4())
    assert process(event("/shop", event_id)) is Processed.HANDLED
    assert process(event("/replay", event_id.upper())) is Processed.DUPLICATE


def test_a_batch_handles_events_with_the_same_id_from_two_sources(database):
    handled: list[Message] = []
    declared = Consumer(name="ledger", batch=10, handler=handled.extend)
    messages = [event("/shop"), event("/warehouse"), event("/shop")]
    happened = process_batch(declared, messages, lambda *failure: None)
    assert happened == [Processed.HANDLED, Processed.HANDLED, Processed.DUPLICATE]
    assert [each.source for each in handled] == ["/shop", "/warehouse"]


def test_an_event_is_a_duplicate_whichever_transport_delivers_it_again(database):
    """Its own service may handle it without a broker, and get it back from one."""
    sent = Message(id=SHARED, topic="invoice.issued", body='{"n": 1}', source="/shop")
    handled: list[Message] = []
    with isolated_registry():
        consumer("invoice.issued", name="ledger")(handled.append)
        LocalPublisher("default", {}).publish([sent])
    task = to_celery(sent, "book")
    record = to_kafka(sent)
    attributes, _ = split_headers({name: value.decode() for name, value in record.headers})
    arrived = {
        "RabbitMQ": from_amqp(parse_properties(encoded_properties(sent)), sent.body.encode()),
        "Celery": from_celery(
            json.loads(task.body)[0][0],
            headers=task.headers,
            task_id=task.headers["id"],
            task="book",
        ),
        "Kafka": message_from(attributes, record.value.decode()),
        "structured": parse_structured(structured_text(sent)),
        "by hand": sent,
    }
    assert {way: one_by_one(each) for way, each in arrived.items()} == dict.fromkeys(
        arrived, Processed.DUPLICATE
    )
    assert [(each.id, each.event_id) for each in handled] == [(event("/shop").id, str(SHARED))]
    assert ProcessedMessage.objects.get().message_id == handled[0].id


def test_an_inbox_row_without_a_source_deduplicates_its_topic_until_it_is_pruned(database, process):
    if process is in_the_cache:
        pytest.skip("a cache knows no topic")
    ProcessedMessage.objects.create(consumer="ledger", message_id=SHARED, topic="invoice.issued")
    assert process(event("/shop")) is Processed.DUPLICATE
    assert process(event("/warehouse")) is Processed.DUPLICATE
    assert process(event("/warehouse", type="invoice.paid")) is Processed.HANDLED
    ProcessedMessage.objects.filter(message_id=SHARED).delete()
    assert process(event("/shop")) is Processed.HANDLED


def test_events_with_the_same_id_from_two_sources_each_get_an_external_call(database):
    keys: list[str] = []
    for source in ("/shop", "/warehouse", "/shop"):
        once_outside(event(source), keys.append)
    assert len(set(keys)) == len(keys) == 2


@pytest.mark.parametrize("name", ["", "charge"])
def test_an_external_call_stored_without_a_source_keeps_its_row_and_its_idempotency_key(
    database, name
):
    noted = {"consumer": "", "message_id": SHARED, "name": name}
    call = ExternalCall.objects.create(**noted, state=CallState.UNKNOWN)
    keys: list[str] = []
    answer = once_outside(
        event("/shop"),
        keys.append,
        name=name,
        look_up=lambda key: keys.append(key) or Found("paid"),
    )
    assert answer == once_outside(event("/shop"), keys.append, name=name) == "paid"
    assert keys == [str(uuid5(SHARED, name) if name else SHARED)]
    assert ExternalCall.objects.get().pk == call.pk
    ProcessedMessage.objects.create(consumer="", message_id=SHARED, topic="invoice.issued")
    once_outside(event("/warehouse", type="invoice.paid"), keys.append, name=name)
    assert len(keys) == 2


def test_aggregates_with_the_same_id_from_two_sources_have_separate_cursors(database):
    view = Consumer(name="view", drop_stale=True, handler=lambda m: None)

    def happens(source: str, sequence: int) -> Processed:
        return process_once(view, event(source, str(uuid4()), subject="7", sequence=sequence))

    assert happens("/shop", 5) is Processed.HANDLED
    assert happens("/warehouse", 3) is Processed.HANDLED
    assert happens("/shop", 4) is Processed.STALE
    AggregateCursor.objects.all().delete()
    AggregateCursor.objects.create(
        consumer="view", aggregate_type="", aggregate_id="7", sequence=5, source=None
    )
    assert happens("/warehouse", 3) is Processed.HANDLED
    merge_source("(unknown)", "/shop")
    assert happens("/shop", 5) is Processed.STALE
    assert happens("/shop", 6) is Processed.HANDLED


def test_the_causation_id_is_the_event_id_that_the_producer_sent(database):
    caused: list[Any] = []
    for event_id in (str(SHARED), "order-1"):
        process_once("ledger", event("/shop", event_id), lambda m: caused.append(current_context()))
    assert [each.causation_id for each in caused] == [str(SHARED), "order-1"]


UNFIT = {
    "a line feed": "request 7\n",
    "more bytes than AMQP carries": "ö" * 200,
    "more characters than a column": "x" * 10_000,
    "a NUL character": "request\0",
    "half an emoji": "request \ud83d",
    "raw bytes": b"\x00\xff\x17",
}


@pytest.mark.parametrize("what", UNFIT)
def test_a_handler_can_enqueue_events_even_if_its_message_has_unstorable_ids(database, what):
    names = ("correlationid", "causationid", "subject", "aggregatetype")
    attributes = dict.fromkeys(names, UNFIT[what])

    def pass_on(message: Message) -> None:
        aggregate = (message.aggregate_type, message.aggregate_id)
        enqueue("order.shipped", {}, aggregate=aggregate, headers=message.headers)
        enqueue("order.billed", {}, causation_id=message.causation_id)

    for _ in range(2):
        message = message_from(
            {"id": UNFIT[what] if what.startswith("more") else "1", "source": str(uuid4())}
            | {"type": "order.placed", "traceparent": "\0", **attributes},
            "{}",
            {"tenant": header_value(UNFIT[what] if what != "raw bytes" else "acme")},
        )
        assert process_once("ledger", message, pass_on) is Processed.HANDLED
    rows = OutboxMessage.objects.all()
    assert len(rows) == 4
    assert len({row.correlation_id for row in rows}) == 1
    assert len({row.aggregate_id for row in rows if row.aggregate_id}) == 1


@pytest.mark.parametrize(
    ("attributes", "body", "headers", "payload"),
    [
        ({"sequence": "-0000000000000000005"}, "{}", {}, {}),
        ({"subject": "42"}, "{}", {}, {}),
        ({}, r'{"a\u0000": ["\u0000\u0000", "\\u0000"]}', {}, {"a�": ["��", "\\u0000"]}),
        ({}, r'["\ud83d", "\ud83d\ude00"]', {}, ["�", "😀"]),
        ({}, "{}", {"tenant": "acme", "baggage": "x" * 70_000}, {}),
        ({}, "{}", {"tenant": "acme"} | {f"n{i}": "x" * 20_000 for i in range(5)}, {}),
    ],
    ids=["sequence", "subject", "NUL", "surrogate", "one large header", "many large headers"],
)
def test_a_handler_can_enqueue_the_payload_and_attributes_of_a_received_message(
    database, attributes, body, headers, payload
):
    message = from_amqp(
        BasicProperties(
            message_id="1",
            type="order.placed",
            headers={f"ce-{name}": value for name, value in attributes.items()} | headers,
        ),
        body.encode(),
    )

    def pass_on(message: Message) -> None:
        enqueue(
            "order.shipped",
            message.payload,
            aggregate=(message.aggregate_type, message.aggregate_id),
            sequence=message.sequence,
            headers=message.headers,
            schema_version=message.schema_version,
        )

    assert process_once("ledger", message, pass_on) is Processed.HANDLED
    row = OutboxMessage.objects.get()
    assert row.payload == payload
    assert (row.sequence, row.aggregate_id) == (message.sequence, message.aggregate_id)
    assert row.headers.get("tenant") == headers.get("tenant")


def test_consumers_with_similar_names_have_inboxes_of_their_own(database):
    message = received()
    for name in ALIKE:
        assert process_once(name, message, lambda m: None) is Processed.HANDLED
        assert process_once(name, message, lambda m: None) is Processed.DUPLICATE


@pytest.mark.parametrize("part", ["aggregate_type", "aggregate_id"])
def test_similar_aggregates_have_cursors_of_their_own(database, part):
    view = Consumer(name="view", drop_stale=True, handler=lambda m: None)
    for sequence, name in enumerate(reversed(ALIKE)):
        aggregate = {"aggregate_type": "shop.invoice", "aggregate_id": "7", part: name}
        message = received(**aggregate, sequence=100 - sequence)
        assert process_once(view, message) is Processed.HANDLED
    assert AggregateCursor.objects.count() == len(ALIKE)


def test_external_calls_with_similar_names_are_not_duplicates(database):
    calls: list[str] = []
    message = received()
    with context(consumer=ALIKE[0]):
        for name in ALIKE[:3]:
            once_outside(message, calls.append, name=name)
    assert len(set(calls)) == 3
    for caller in ALIKE[1:3]:
        with context(consumer=caller), pytest.raises(AmbiguousCall):
            once_outside(message, calls.append, name=ALIKE[0])
