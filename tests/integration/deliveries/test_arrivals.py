"""What the durable inbox's reader makes of the messages that other programs send."""

import base64
import json
import tracemalloc
import zlib
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pika
import pytest
from django.test import override_settings

from django_outbox import enqueue
from django_outbox.brokers.celery.events.arrivals import arrival_of, outline_of
from django_outbox.brokers.celery.events.format import ARGS_REPR, to_celery
from django_outbox.brokers.celery.events.received_call import Properties, ReceivedCall
from django_outbox.brokers.rabbitmq.dead_letters import _letter, _taken, dead_letter_id
from django_outbox.brokers.rabbitmq.frames import parse_properties
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.event_types import event_type, upcasts
from django_outbox.exceptions import InvalidReceivedPayload, MalformedMessage
from django_outbox.messages.amqp import from_amqp
from django_outbox.models import Delivery, OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters import deliveries as dead_deliveries
from django_outbox.operations.dead_letters.inboxes import Inboxes
from django_outbox.operations.dead_letters.queues import DeadLetterQueue
from django_outbox.operations.dead_letters.reading import content, message_in
from django_outbox.operations.dead_letters.storing import keep
from django_outbox.operations.inbox_retention import Memory
from django_outbox.testing import Outbox
from django_outbox.transports import wire
from django_outbox.transports.sizes import OversizedMessage
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import QUEUE, STORING, foreign, receive
from tests.support.registries import forget_event_type, forget_upcaster

__all__ = ["shop"]

pytestmark = pytest.mark.slow

TOPIC = "order.placed"
ATTRIBUTES = {"specversion": "1.0", "id": "ada@example.com", "source": "/shop", "type": TOPIC}
WHOLE = {**ATTRIBUTES, "data": {"order": 7}}
MARKS = {"name": {"x-gdpr-sensitive": True}, "card": {"x-gdpr-forbidden": True}, "n": {}}
PAST = datetime(2020, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})
    yield
    forget_upcaster(TOPIC, 1)
    for version in (1, 2):
        forget_event_type(TOPIC, version)


def declare_type(**options):
    schema = {"type": "object", "properties": MARKS}
    event_type(TOPIC, **options)(type("Placed", (), {"schema": schema}))


def declare_task(shop, **options):
    handled = []
    shop.task(**options)(lambda message: handled.append(message))
    store_consumers()
    return handled


def delivery(body, encoding="utf-8", key=QUEUE, **properties):
    raw = parse_properties(b"".join(pika.BasicProperties(**properties).encode()))
    return AmqpDelivery(None, 1, QUEUE, "", key, False, raw, json.dumps(body).encode(encoding))


def binary(payload, **attributes):
    headers = {f"ce-{name}": value for name, value in (ATTRIBUTES | attributes).items()}
    return delivery(payload, headers=headers)


def structured(payload, **attributes):
    event = {**ATTRIBUTES, "data": payload, **attributes}
    return delivery(event, content_type="application/cloudevents+json")


def unlabelled(payload, **attributes):
    return delivery({**ATTRIBUTES, "data": payload, **attributes}, message_id=uuid4().hex)


def call(shop, argument, kwargs=None, **options):
    headers, _, body, _ = shop.app.amqp.as_task_v2("7", "ledger", [argument], kwargs, **options)
    return delivery(body, headers=headers, content_type="application/json")


def store(shop, *deliveries):
    assert DurableInbox("default").store([arrival_of(each, shop.app.tasks) for each in deliveries])
    shop.tick()


@pytest.mark.parametrize("form", [binary, structured, unlabelled])
@pytest.mark.parametrize("field", ["name", "card"])
def test_a_marked_field_in_plaintext_is_refused_and_masked(form, field):
    declare_type()
    amqp = form({field: "Lovelace", "n": 12345})
    with pytest.raises(InvalidReceivedPayload, match=f"/{field} .* did not encrypt it") as raised:
        arrival_of(amqp, {})
    shown = content(_letter(amqp))
    assert "12345" in shown
    assert "Lovelace" not in shown + str(raised.value)
    assert "enqueue a new event" in str(raised.value)


def test_without_a_keyring_a_dead_letter_with_plaintext_stays_on_the_broker(shop):
    declare_type()
    deliveries = [
        binary({"name": "Ada"}),
        unlabelled({"card": "4000"}),
        call(shop, WHOLE | {"data": {"name": "Ada"}}),
        binary({"n": 1}),
    ]
    queue = DeadLetterQueue("", None, f"{QUEUE}.dead")
    taken = [replace(it, letter=replace(it.letter, queue=QUEUE)) for it in map(_taken, deliveries)]
    with override_settings(OUTBOX_ENCRYPTION={}):
        assert ["keyring" in each for each in keep(queue, taken)] == [True, True, True, False]
    assert StoredDeadLetter.objects.count() == 1
    assert not any(keep(queue, taken))


LIMIT = 20_000
ORDERED = {**ATTRIBUTES, "subject": "7", "aggregatetype": "order"}
#: Its text has 2 MB, and its parsed form 40 MB.
HUGE = [{}] * 500_000


@pytest.fixture
def small_limit(outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING}, MAX_MESSAGE_BYTES=LIMIT)


@contextmanager
def nothing_huge_is_parsed():
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 15_000_000


def compressed(amqp):
    headers = {**amqp.headers, "compression": "application/x-gzip"}
    with_header = delivery(None, headers=headers, content_type="application/json")
    return with_header._replace(body=zlib.compress(amqp.body))


def published_call(payload):
    message = from_amqp(binary(None, **ORDERED).properties, json.dumps(payload).encode())
    sent = to_celery(message, "ledger")
    amqp = delivery(None, headers=dict(sent.headers), content_type="application/json")
    return amqp._replace(body=sent.body.encode())


def as_celery_receives(amqp):
    return ReceivedCall(QUEUE, Properties(amqp.headers, "application/json", "utf-8"), amqp.body)


FORMS = {
    "binary": lambda data: binary(data, **ORDERED),
    "data last": lambda data: structured(data, **ORDERED)._replace(
        body=json.dumps({**ORDERED, "data": data}, indent=0).encode()
    ),
    "data first": lambda data: delivery({"data": data, **ORDERED}),
    "data between": lambda data: structured(data, **ORDERED),
    "UTF-16": lambda data: delivery({**WHOLE, "data": data, **ORDERED}, "utf-16"),
    "call": published_call,
    "compressed call": lambda data: compressed(published_call(data)),
}


@pytest.mark.parametrize("form", FORMS)
def test_an_oversized_event_is_not_parsed_but_keeps_its_id_and_aggregate(small_limit, form):
    event = arrival_of(FORMS[form](None), {}).message
    amqp = FORMS[form]([*HUGE, {"id": "not the event's", "subject": 'nor this,"id":"1"}'}])
    with nothing_huge_is_parsed():
        with pytest.raises(OversizedMessage, match="MAX_MESSAGE_BYTES"):
            arrival_of(amqp, {})
        outline, letter = outline_of(amqp, {}).message, _letter(amqp)
        assert "MAX_MESSAGE_BYTES" in content(letter)
        assert (letter.id, message_in(letter).id, outline.id) == (event.id,) * 3
    assert (letter.topic, outline.aggregate_type, outline.aggregate_id) == (TOPIC, "order", "7")


def test_celerys_consumer_does_not_parse_an_oversized_call(shop, small_limit):
    small, huge = (
        as_celery_receives(call(shop, {**WHOLE, "data": data, **ORDERED})) for data in (1, HUGE)
    )
    with nothing_huge_is_parsed():
        with pytest.raises(OversizedMessage):
            huge.arrival(shop.app)
        assert huge.outline(shop.app).message.aggregate_id == "7"
        assert huge.letter().id == small.arrival(shop.app).message.id


@pytest.mark.parametrize("character", ["x", "\x7f", "é", "😀"])
def test_only_the_payload_counts_towards_the_limit_however_it_is_encoded(
    shop, small_limit, character
):
    def readings(payload):
        text = json.dumps(payload, ensure_ascii=False).encode()
        amqp = structured(None, data_base64=base64.b64encode(text).decode())
        headers = {"content-type": amqp.properties.content_type}
        yield lambda: arrival_of(amqp, {}).message
        yield lambda: wire.decode(headers, amqp.body)
        yield lambda: arrival_of(compressed(call(shop, payload)), {}).message
        yield lambda: as_celery_receives(call(shop, payload)).arrival(shop.app).message

    largest = character * ((LIMIT - 2) // len(character.encode()))
    assert all(read().payload == largest for read in readings(largest))
    for read in readings(largest + character):
        with pytest.raises(OversizedMessage):
            read()


def test_a_dead_delivery_is_shown_whatever_its_size(small_limit):
    message = foreign({"note": "x" * 200_000})
    letter = dead_deliveries._letter(Delivery(message_id=message.id, topic=TOPIC), message)
    assert json.loads(content(letter)) == message.payload


@pytest.mark.parametrize("is_marked", [True, False])
def test_without_a_keyring_an_oversized_letter_stays_if_it_may_be_personal(small_limit, is_marked):
    if is_marked:
        declare_type()
    taken = _taken(structured({"name": "Ada", "n": HUGE[:100_000]}))
    taken = replace(taken, letter=replace(taken.letter, queue=QUEUE))
    with override_settings(OUTBOX_ENCRYPTION={}):
        [refusal] = keep(DeadLetterQueue("", None, f"{QUEUE}.dead"), [taken])
    assert ("keyring" in refusal) is is_marked


@pytest.mark.parametrize(("topic", "memory"), [(TOPIC, "HANDLED"), ("order.paid", "UNHANDLED")])
def test_a_dead_letter_is_not_handled_because_another_topic_has_had_its_id(
    shop, outbox_settings, topic, memory
):
    outbox_settings(TOPOLOGY={"QUEUES": {QUEUE: {"BINDINGS": ["#"]}}})
    handled = declare_task(shop, topics=["#"])
    message = foreign(topic=topic)
    receive(message)
    shop.tick()
    assert len(handled) == 1
    letter = _letter(delivery({}, message_id=str(message.id), type=TOPIC))
    inboxes = Inboxes(f"{QUEUE}.dead", datetime.now(UTC))
    assert inboxes.recall([letter]) == [Memory[memory]]


def test_a_version_has_the_marks_of_the_others_until_it_can_be_read():
    declare_type(version=2)
    for version in (1, 3):
        with pytest.raises(InvalidReceivedPayload):
            arrival_of(binary({"name": "Ada"}, schemaversion=version), {})
    upcasts(TOPIC, 1)(lambda payload: payload)
    assert arrival_of(binary({"name": "Ada"}), {}).message.payload == {"name": "Ada"}


def test_the_test_helper_refuses_a_forbidden_field_too():
    declare_type()
    with pytest.raises(InvalidReceivedPayload, match="/card"):
        Outbox().receive(TOPIC, {"card": "4000"})
    assert not OutboxMessage.objects.exists()


def test_a_call_is_refused_if_it_would_lose_an_option(shop):
    step = {"task": "next"}
    for name, options in [
        ("link", {"callbacks": [step]}),
        ("link_error", {"errbacks": [step]}),
        ("chain", {"chain": [step]}),
        ("chord", {"chord": step}),
        ("countdown", {"countdown": 3600}),
        ("eta", {"eta": datetime.now(UTC).replace(tzinfo=None) + timedelta(hours=1)}),
        ("eta", {"eta": "tomorrow"}),
        ("expires", {"expires": PAST}),
        ("expires", {"expires": PAST, "retries": 1}),
        ("keyword", {"kwargs": {"force": True}}),
    ]:
        with pytest.raises(MalformedMessage, match=rf"\b{name} "):
            arrival_of(call(shop, {}, **options), {})


def test_a_call_that_is_due_or_a_retry_is_stored(shop):
    for options in [
        {"eta": PAST, "expires": 3600, "chain": [], "callbacks": []},
        {"countdown": 0.5},
        {"countdown": 3600, "retries": 1},
        {"countdown": 3600, "argsrepr": ARGS_REPR},
    ]:
        assert arrival_of(call(shop, {"order": 7}, **options), {}).message.payload == {"order": 7}


def test_a_whole_cloudevent_is_one_event_however_it_is_labelled(shop):
    handled = declare_task(shop, topics=["#"])
    encoded = {**ATTRIBUTES, "data_base64": base64.b64encode(b'{"order": 7}').decode()}
    deliveries = [
        delivery(WHOLE),
        delivery(WHOLE, content_type="application/json", message_id=uuid4().hex),
        delivery(WHOLE, "utf-8-sig", content_type="Application/JSON; charset=utf-8"),
        delivery(WHOLE, "utf-16", message_id="8"),
        delivery(encoded, message_id="9"),
        structured({"order": 7}),
    ]
    assert {arrival_of(each, {}).message.body for each in deliveries} == {'{"order": 7}'}
    store(shop, *deliveries)
    assert [(each.topic, each.event_id) for each in handled] == [(TOPIC, "ada@example.com")]


def test_a_message_with_its_own_type_or_half_an_envelope_keeps_its_payload():
    for body, properties in [
        (WHOLE, {"type": "audit.seen"}),
        (WHOLE, {"headers": {"Ce-Type": "audit.seen"}}),
        (WHOLE, {"headers": {"cloudEvents:type": "audit.seen"}}),
        (WHOLE, {"content_type": "application/vnd.audit+json"}),
        (WHOLE | {"source": None}, {}),
    ]:
        assert arrival_of(delivery(body, message_id="1", **properties), {}).message.payload == body


@on_every_database
@pytest.mark.parametrize("message_id", [str(uuid4()), "7"], ids=["uuid", "text"])
def test_an_event_that_was_recorded_as_an_envelope_stays_a_duplicate(shop, message_id):
    handled = declare_task(shop, topics=["#"])
    amqp = delivery(WHOLE | {"id": message_id}, message_id=message_id)
    receive(from_amqp(amqp.properties, amqp.body, routing_key=QUEUE))  # As 0.9.0 has read it.
    store(shop, amqp)
    assert OutboxMessage.objects.count() == len(handled) == 1

    store(shop, delivery(WHOLE | {"id": "another"}, message_id=message_id))
    assert handled.pop().event_id == "another"

    Delivery.objects.all().delete()
    OutboxMessage.objects.all().delete()
    store(shop, amqp)
    assert not OutboxMessage.objects.exists()


def test_a_consumer_of_the_routing_key_does_not_miss_a_whole_cloudevent_silently(shop):
    declare_task(shop, topics=[QUEUE])
    with pytest.raises(MalformedMessage, match="'ledger' handles only its routing key"):
        arrival_of(unlabelled({}), {})


def test_a_handler_gets_the_data_of_an_unlabelled_event_and_can_pass_it_on(shop):
    @shop.task(topics=[TOPIC])
    def ledger(message):
        enqueue("copy.made", message.payload, headers=message.headers)

    store_consumers()
    store(shop, unlabelled({"n": 1}))
    shop.work()
    assert OutboxMessage.objects.get(topic="copy.made").payload == {"n": 1}


def test_an_optional_attribute_that_cannot_be_used_is_left_out(shop):
    declare_task(shop)
    odd = {
        "sequence": "1796119200123-0",
        "schemaversion": "1.0.0",
        "time": "2026-12-01T10:00:00",
        "dataschema": {"a": 1},
        "subject": "7",
    }
    forms = [form({}, **odd) for form in (binary, structured, unlabelled)]
    for amqp in (*forms, call(shop, WHOLE | odd)):
        message = arrival_of(amqp, shop.app.tasks).message
        assert (message.sequence, message.schema_version, message.created_at) == (None, 1, None)
        assert message.aggregate_id == "7"
    with pytest.raises(MalformedMessage, match="subject"):
        arrival_of(structured({}, subject={"order": 7}), {})


def test_a_version_that_cannot_be_used_keeps_its_major_number():
    for text, version in [("2.0.0", 2), ("v3", 3), ("0.1", 1), ("beta", 1)]:
        assert arrival_of(binary({}, schemaversion=text), {}).message.schema_version == version


@pytest.mark.parametrize("topics", [[TOPIC], []])
def test_drop_stale_needs_the_sequence_of_an_aggregate(shop, topics):
    declare_task(shop, topics=topics, drop_stale=True)
    event = WHOLE | {"sequence": "a"}

    def read(event):
        return arrival_of(delivery(event) if topics else call(shop, event), shop.app.tasks)

    assert read(event).message.sequence is None
    with pytest.raises(MalformedMessage, match=r"sequence .* 'ledger'"):
        read(event | {"subject": "7"})


@pytest.mark.parametrize("name", ["sequence", "schemaversion"])
def test_an_event_type_needs_its_version_and_its_sequence(name):
    declare_type(sequence="/n")
    with pytest.raises(MalformedMessage, match=f"{name} .* event type"):
        arrival_of(binary({}, **{name: "1.0.0"}), {})


def test_the_id_for_the_log_is_never_the_senders_text():
    for amqp in (binary({}), delivery({}, content_type="text/xml", message_id="ada@example.com")):
        assert dead_letter_id(amqp) == str(_letter(amqp).id)
        assert "ada@" not in dead_letter_id(amqp)
