"""Instances of event types, from ``enqueue`` to the handler: the class decides the topic and the version."""

import dataclasses
import json
from datetime import date
from decimal import Decimal
from uuid import uuid4

import msgspec
import pydantic
import pytest
from django.db import transaction

from django_outbox import Event, Message, TypedMessage, enqueue, enqueue_many
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.registry import isolated_registry
from django_outbox.encryption.exceptions import UnknownKey
from django_outbox.encryption.jwe import seal_member, wrap
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.event_types import event_type, typed_message, upcasts
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    InvalidPayload,
    InvalidReceivedPayload,
    InvalidSchemaVersion,
    InvalidTopic,
    NotInTransaction,
    UnknownSchemaVersion,
    UnknownTopic,
)
from django_outbox.models import OutboxMessage
from django_outbox.testing import Outbox
from tests.support.registries import forget_event_type, forget_upcaster

TOPIC, OTHER = "bill.issued", "bill.paid"
RARE = "Zyxwvut"
FIVE = Decimal("5.00")
PERSONAL = {"x-gdpr-sensitive": True}


def model(name, fields):
    return pydantic.create_model(name, **{field: (kind, ...) for field, kind in fields})


@pytest.fixture(autouse=True)
def registries(database):
    with isolated_registry():
        yield
    for version in (1, 2, 3):
        for topic in (TOPIC, OTHER):
            forget_event_type(topic, version)
            forget_upcaster(topic, version)


@pytest.fixture(params=[model, msgspec.defstruct, dataclasses.make_dataclass])
def versions(request):
    first = request.param("Issued", [("amount", Decimal)])
    second = request.param("IssuedV2", [("amount", Decimal), ("currency", str)])
    event_type(TOPIC)(first)
    event_type(TOPIC, version=2)(second)
    upcasts(TOPIC, 1)(lambda payload: second(amount=Decimal(payload["amount"]), currency="EUR"))
    return first, second


def received(payload, **attributes):
    return Message(id=uuid4(), topic=TOPIC, body=json.dumps(payload), **attributes)


def listening(*classes, **options):
    calls = []
    consumer(*classes, name="typed", **options)(calls.append)
    return calls


def test_the_class_decides_topic_and_version_however_the_instance_is_passed(versions):
    first, second = versions
    event = second(amount=FIVE, currency="USD")
    subclass = type(second)("Special", (second,), {"__module__": __name__})
    with transaction.atomic():
        enqueue(event)
        enqueue(TOPIC, event)
        enqueue(TOPIC, event, schema_version=2)
        enqueue(subclass(amount=FIVE, currency="USD"))
        enqueue_many([event, Event(event, delay=0), Event(TOPIC, event)])
        enqueue(first(amount=FIVE))
    assert [(row.topic, row.schema_version) for row in Outbox().messages] == [(TOPIC, 2)] * 7 + [
        (TOPIC, 1)
    ]
    calls = listening(second)
    Outbox().drain()
    assert [each.event for each in calls] == [event] * 7 + [second(amount=FIVE, currency="EUR")]
    assert all(isinstance(each, TypedMessage) and each.schema_version == 2 for each in calls)


def test_a_dict_with_a_field_of_a_later_version_must_name_its_version(versions):
    payload = {"amount": "5.00", "currency": "USD"}
    with transaction.atomic():
        with pytest.raises(InvalidSchemaVersion, match=r"/currency.*schema_version=2"):
            enqueue(TOPIC, payload)
        with pytest.raises(InvalidSchemaVersion):
            Event(TOPIC, payload)
        enqueue(TOPIC, payload, schema_version=2)
        enqueue(TOPIC, payload, schema_version=1)
        enqueue(TOPIC, {"amount": "5.00", "note": "in no version"})
    calls = listening(versions[1])
    Outbox().drain()
    assert [each.event.currency for each in calls] == ["USD", "EUR", "EUR"]


def test_a_later_versions_field_is_also_found_in_a_list():
    for version, line in enumerate([{"net": {}}, {"net": {}, "tax": {}}], start=1):
        schema = {"properties": {"lines": {"items": {"properties": line}}}}
        event_type(TOPIC, version=version)(type(f"V{version}", (), {"schema": schema}))
    with transaction.atomic():
        assert enqueue(TOPIC, {"lines": [{"net": 1}]}).schema_version == 1
        with pytest.raises(InvalidSchemaVersion, match="/lines/1/tax"):
            enqueue(TOPIC, {"lines": [{"net": 1}, {"net": 1, "tax": 1}]})


def test_a_topic_or_version_that_contradicts_the_class_is_refused(versions):
    first, second = versions
    event = second(amount=FIVE, currency="USD")
    event_type(OTHER)(type("Anything", (), {"schema": {"type": "object"}}))
    with transaction.atomic():
        with pytest.raises(InvalidSchemaVersion):
            enqueue(event, schema_version=1)
        with pytest.raises(InvalidSchemaVersion):
            enqueue(TOPIC, first(amount=FIVE), schema_version=2)
        with pytest.raises(InvalidTopic):
            enqueue(OTHER, event)
        with pytest.raises(InvalidSchemaVersion) as refused:
            enqueue_many([event, Event(TOPIC, event, schema_version=1)])
    assert refused.value.position == 1
    assert not OutboxMessage.objects.exists()


def test_one_argument_must_be_an_instance_of_a_class_with_one_topic():
    kind = model("Named", [("name", str)])
    with transaction.atomic():
        with pytest.raises(UnknownTopic, match="Named") as refused:
            enqueue_many([Event(TOPIC, {}), kind(name=RARE)])
        assert refused.value.position == 1
        assert RARE not in str(refused.value)
        with pytest.raises(TypeError):
            enqueue(TOPIC)
        event_type(TOPIC)(kind)
        with pytest.raises(InvalidTopic):
            enqueue(kind)
        event_type(OTHER, version=2)(kind)
        with pytest.raises(InvalidTopic, match=OTHER):
            enqueue(kind(name=RARE))
        assert enqueue(OTHER, kind(name=RARE)).schema_version == 2


def test_the_error_outside_a_transaction_names_the_topic_and_no_value():
    kind = event_type(TOPIC)(model("Named", [("name", str)]))
    with pytest.raises(NotInTransaction, match=TOPIC) as refused:
        enqueue(kind(name=RARE))
    assert RARE not in str(refused.value)


def test_a_batch_consumer_gets_typed_messages(versions):
    first, second = versions
    calls = listening(second, batch=10)
    with transaction.atomic():
        enqueue_many([first(amount=FIVE), second(amount=FIVE, currency="USD")])
    Outbox().drain()
    assert [each.event.currency for batch in calls for each in batch] == ["EUR", "USD"]


@pytest.mark.parametrize("batch", [None, 10])
def test_a_payload_that_the_class_refuses_fails_alone_and_shows_no_value(batch):
    @event_type(TOPIC)
    class Named(pydantic.BaseModel):
        name: str

        @pydantic.field_validator("name")
        @classmethod
        def common(cls, name):
            if name == RARE:
                raise ValueError(name)
            return name

    calls = listening(Named, batch=batch)
    with transaction.atomic():
        enqueue_many(Event(TOPIC, {"name": name}) for name in ("a", RARE, "b"))
    assert len(Outbox().drain(allow_failures=True)) == 2
    assert [each.event.name for call in calls for each in (call if batch else [call])] == ["a", "b"]
    with pytest.raises(InvalidReceivedPayload, match="/name") as refused:
        typed_message(received({"name": RARE}), Named)
    assert RARE not in str(refused.value)
    assert refused.value.__context__ is None


def test_personal_fields_arrive_decrypted_in_a_strict_model():
    @event_type(TOPIC)
    class Born(pydantic.BaseModel, strict=True):
        name: pydantic.SecretStr
        born_on: date = pydantic.Field(alias="bornOn", json_schema_extra=PERSONAL)

    calls = listening(Born)
    event = Born(name=pydantic.SecretStr(RARE), bornOn=date(1990, 1, 2))
    with transaction.atomic():
        enqueue(event)
    Outbox().drain()
    assert calls[0].event == event
    assert not any(born in repr(calls[0]) for born in ("1990-01-02", "1990, 1, 2"))


def test_a_field_whose_key_is_missing_is_retried_and_not_dead_lettered():
    @event_type(TOPIC)
    class Named(pydantic.BaseModel):
        name: str = pydantic.Field(json_schema_extra=PERSONAL)

    listening(Named)
    theirs, message_id = Keyring.of("default", [Key.of("theirs", bytes(range(32)))]), uuid4()
    token = seal_member('"x"', keyring=theirs, topic=TOPIC, message_id=message_id, pointer="/name")
    message = dataclasses.replace(received({"name": wrap(token)}, source="/other"), id=message_id)
    with pytest.raises(UnknownKey):
        process_once("typed", message)


def test_a_version_without_an_upcaster_needs_its_own_class(versions):
    first, second = versions
    forget_upcaster(TOPIC, 1)
    with pytest.raises(UnknownSchemaVersion, match="IssuedV2"):
        typed_message(received({"amount": "5.00"}), second)
    calls = listening(first, second)
    process_once("typed", received({"amount": "5.00"}))
    assert calls[0].event == first(amount=FIVE)


def test_the_class_of_an_upcasters_result_decides_its_version(versions):
    first, _ = versions
    third = event_type(TOPIC, version=3)(model("IssuedV3", [("cents", int)]))
    upcasts(TOPIC, 2)(lambda payload: {"cents": int(Decimal(payload["amount"]) * 100)})
    calls = listening(third)
    process_once("typed", received({"amount": "5.00"}))
    forget_upcaster(TOPIC, 1)
    upcasts(TOPIC, 1)(lambda payload: third(cents=7))
    process_once("typed", received({"amount": "5.00"}))
    assert [each.event.cents for each in calls] == [500, 7]
    for wrong in (first(amount=FIVE), {"amount": object()}):
        forget_upcaster(TOPIC, 1)
        upcasts(TOPIC, 1)(lambda payload, wrong=wrong: wrong)
        with pytest.raises(InvalidReceivedPayload, match="<lambda>"):
            process_once("typed", received({"amount": "5.00"}))


def test_a_consumer_that_could_not_get_its_instances_is_refused_at_its_declaration():
    class Renamed(pydantic.BaseModel):
        total: int = pydantic.Field(0, serialization_alias="sum")

    class Secret(pydantic.BaseModel):
        name: pydantic.SecretStr

    with pytest.raises(ImproperlyConfiguredOutbox, match="@event_type"):
        listening(Secret)
    event_type(TOPIC)(Secret)
    with pytest.raises(ImproperlyConfiguredOutbox, match="open=False"):
        listening(Secret, open=False)
    with pytest.raises(ImproperlyConfiguredOutbox):
        listening(Secret, OTHER)
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"Renamed\.total"):
        listening(event_type(OTHER)(model("Outer", [("inner", list[Renamed])])))
    with pytest.raises(ImproperlyConfiguredOutbox, match="Plain"):
        listening(event_type(OTHER, version=2)(type("Plain", (), {"schema": {}})))


def test_the_test_assertions_accept_event_classes_and_instances(versions):
    first, second = versions
    outbox, event = Outbox(), second(amount=FIVE, currency="USD")
    outbox.assert_nothing_enqueued(second)
    with transaction.atomic():
        row = enqueue(event)
    for arguments in [(event,), (TOPIC, event), (second,), (second, {"currency": "USD"})]:
        assert outbox.assert_enqueued(*arguments, count=1) == row
    for other in (first, first(amount=FIVE), second(amount=FIVE, currency="EUR")):
        with pytest.raises(AssertionError):
            outbox.assert_enqueued(other)
    outbox.assert_nothing_enqueued(second(amount=FIVE, currency="EUR"))
    for named in (second, event):
        with pytest.raises(AssertionError):
            outbox.assert_nothing_enqueued(named)


def test_an_instance_that_its_class_accepts_is_enqueued_and_handled():
    @event_type(TOPIC)
    class Registered(pydantic.BaseModel):
        email: str = pydantic.Field(json_schema_extra={"format": "email"})
        url: pydantic.HttpUrl
        name: str = pydantic.Field(pattern=r"^[^\W\d_][\w .-]+$", json_schema_extra=PERSONAL)

    url = "https://shop.example/list?filter[size]=m|l&q=100%"
    event = Registered(email="jörg@müller.example", url=url, name="Özil Müller")
    with transaction.atomic():
        enqueue(event)
        for wrong in ({"email": "nobody"}, {"url": "shop"}, {"name": "a!"}, {"name": "1a"}):
            with pytest.raises(InvalidPayload):
                enqueue(TOPIC, event.model_dump(mode="json") | wrong)
    calls = listening(Registered)
    Outbox().drain()
    assert [each.event for each in calls] == [event]
