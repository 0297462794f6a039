"""Personal members from enqueue to handler: sealed where they rest and travel, open where they are used."""

import json
from dataclasses import make_dataclass, replace
from io import StringIO
from typing import Annotated
from uuid import uuid4

import msgspec
import pydantic
import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import Message, enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import database_for
from django_outbox.encryption.exceptions import EncryptionError, KeyDisabled, UnknownKey
from django_outbox.event_types import event_type, upcasts
from django_outbox.event_types.sealing import find_personal_fields
from django_outbox.exceptions import (
    InvalidPayload,
    InvalidReceivedPayload,
    InvalidSchemaVersion,
    MalformedMessage,
    UnknownSchemaVersion,
    UnknownTopic,
)
from django_outbox.models import OutboxMessage, ProcessedMessage
from django_outbox.testing import Outbox
from tests.integration.event_types.receiving import handled, stored_text, travelled
from tests.support.databases import on_every_database_and_mongodb
from tests.support.registries import forget_event_type, forget_upcaster

pytestmark = pytest.mark.slow


TOPIC = "customer.registered"
RARE = "Zyxwvut-Qrstu"
KEY = "ViH1cIZhaByRskHXdEwbcC/ihLuaMwu7j3wdF3W6uYs="
OTHER = "2026b:primary:o1dJz1bJ4bNq9RkXwzKD8l8Xrme4S8s0mAKK5s0q2Wc="

SCHEMA = {
    "type": "object",
    "properties": {
        "id": {"type": "integer"},
        "customer": {
            "type": "object",
            "properties": {
                "name": {"type": ["string", "null"], "x-gdpr-sensitive": True},
                "vip": {"type": "boolean", "x-gdpr-sensitive": True},
                "visits": {"type": "integer", "x-gdpr-sensitive": True},
                "country": {"type": "string"},
            },
            "required": ["name"],
        },
        "mails": {
            "type": "array",
            "items": {
                "type": "object",
                "properties": {"to": {"type": "string", "minLength": 3, "x-gdpr-sensitive": True}},
            },
        },
        "token": {"x-gdpr-forbidden": True},
    },
    "required": ["id", "customer"],
}
PAYLOAD = {
    "id": 1,
    "customer": {"name": RARE, "vip": False, "visits": 0, "country": "TR"},
    "mails": [{"to": f"{RARE}@example.com"}, {}, {"to": "other@example.com"}],
}


@pytest.fixture(autouse=True)
def registered(settings):
    keyrings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "default": f"2026a:primary:{KEY}"}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings}
    event_type(TOPIC, aggregate_id="/id")(type("CustomerRegistered", (), {"schema": SCHEMA}))
    yield
    for version in (1, 2, 3):
        forget_event_type(TOPIC, version)
        forget_upcaster(TOPIC, version)


def enqueued(payload=PAYLOAD):
    with database_for("default").atomic():
        return enqueue(TOPIC, payload, aggregate=("customer", 1))


@on_every_database_and_mongodb
def test_personal_fields_are_encrypted_in_the_table_and_decrypted_for_the_handler(database):
    row = enqueued()
    text = stored_text()
    assert RARE not in text
    assert RARE not in repr(row.payload)
    assert json.loads(text)["customer"]["country"] == "TR"
    assert handled(travelled(row)).payload == PAYLOAD
    assert row.size >= len(text) - 50


@pytest.mark.parametrize("name", [None, "", "0", "a" * 100_000, '{"$jwe": "a.b.c.d.e"}'])
def test_a_personal_field_is_encrypted_whatever_its_value_is(database, name):
    row = enqueued({"id": 1, "customer": {"name": name}})
    assert list(row.payload["customer"]["name"]) == ["$jwe"]
    assert handled(travelled(row)).payload["customer"] == {"name": name}


def test_an_absent_personal_field_stays_absent(database):
    row = enqueued({"id": 1, "customer": {"name": "x"}})
    assert "vip" not in row.payload["customer"]


def test_the_same_value_gets_a_different_ciphertext_each_time(database):
    first, second = enqueued(), enqueued()
    assert first.payload["customer"]["name"] != second.payload["customer"]["name"]


@pytest.mark.parametrize(
    ("payload", "place"),
    [
        ({**PAYLOAD, "customer": {"name": 17}}, "/customer/name breaks 'type'"),
        ({**PAYLOAD, "mails": [{"to": "x"}]}, "/mails/0/to breaks 'minLength'"),
        ({**PAYLOAD, "token": RARE}, "/token must not"),
        ({"id": 1}, "/customer is required"),
    ],
)
def test_a_payload_that_breaks_its_schema_is_refused_without_its_values(database, payload, place):
    with transaction.atomic():
        with pytest.raises(InvalidPayload) as refused:
            enqueue(TOPIC, payload)
        assert not OutboxMessage.objects.exists(), "and the transaction is intact"
    assert place in str(refused.value)
    assert RARE not in str(refused.value)


@pytest.mark.parametrize("given", [{}, {"schema_version": 3}])
def test_an_unregistered_schema_version_is_refused_and_not_stored_in_plaintext(database, given):
    forget_event_type(TOPIC, 1)
    event_type(TOPIC, version=2)(type("CustomerRegistered", (), {"schema": SCHEMA}))
    with transaction.atomic(), pytest.raises(InvalidSchemaVersion, match=r"schema_version=2\)"):
        enqueue(TOPIC, PAYLOAD, **given)
    assert not OutboxMessage.objects.exists()


def test_without_its_event_type_an_own_field_is_not_taken_for_a_value(database):
    enqueued()
    forget_event_type(TOPIC, 1)
    seen = []
    with isolated_registry():
        consumer(TOPIC, name="reader")(lambda message: seen.append(message.payload["customer"]))
        Outbox().drain()
    assert seen[0]["country"] == "TR"
    with pytest.raises(UnknownKey, match="register its event type again"):
        str(seen[0]["name"])


def test_an_unregistered_topic_is_refused_if_event_types_are_required(database, outbox_settings):
    outbox_settings(REQUIRE_EVENT_TYPES=True)
    enqueued()
    with transaction.atomic(), pytest.raises(UnknownTopic, match=r"version 1.*events\.py"):
        enqueue("nobody.registered.this", {})


def move(payload, source, target):
    moved = json.loads(json.dumps(payload))
    moved["mails"][target]["to"] = moved["mails"][source]["to"]
    return json.dumps(moved)


def damage(payload):
    damaged = json.loads(json.dumps(payload))
    token = damaged["customer"]["name"]["$jwe"]
    last = "A" if token[-1] != "A" else "Q"
    damaged["customer"]["name"]["$jwe"] = token[:-1] + last
    return json.dumps(damaged)


def clear(payload):
    return json.dumps({**payload, "customer": {**payload["customer"], "name": RARE}})


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda row: {"id": uuid4()}, "another message"),
        (lambda row: {"body": move(row.payload, 0, 2)}, "another place"),
        (lambda row: {"body": damage(row.payload)}, "damaged"),
        (lambda row: {"body": clear(row.payload)}, "/customer/name breaks"),
        (
            lambda row: {"body": json.dumps({**row.payload, "token": RARE})},
            "/token must not",
        ),
        (lambda row: {"body": "{"}, "not JSON"),
    ],
)
def test_a_personal_field_that_was_moved_damaged_or_left_in_plaintext_is_malformed(
    database, change, reason
):
    row = enqueued()
    with pytest.raises(MalformedMessage) as refused:
        handled(travelled(row, **change(row)))
    assert reason in str(refused.value)
    assert RARE not in str(refused.value)
    assert not ProcessedMessage.objects.exists()


def test_a_personal_field_moved_to_another_topic_cannot_be_decrypted(database):
    row = enqueued()
    event_type("customer.deleted")(type("CustomerDeleted", (), {"schema": SCHEMA}))
    try:
        with pytest.raises(InvalidReceivedPayload):
            handled(travelled(row, topic="customer.deleted"))
    finally:
        forget_event_type("customer.deleted", 1)


def test_a_consumer_can_leave_personal_fields_encrypted(database):
    row = enqueued()
    assert handled(travelled(row), open=False).payload == row.payload


def test_a_consumer_without_a_keyring_gets_the_personal_fields_encrypted(database, settings):
    row = enqueued()
    message = travelled(row)
    settings.OUTBOX_ENCRYPTION = {}
    assert handled(message).payload == row.payload


def test_enqueue_without_a_keyring_writes_nothing(database, settings):
    settings.OUTBOX_ENCRYPTION = {}
    with transaction.atomic():
        with pytest.raises(EncryptionError, match="KEYRINGS"):
            enqueue(TOPIC, PAYLOAD, aggregate=("customer", 1))
        assert not OutboxMessage.objects.exists()


@pytest.mark.parametrize(
    ("ring", "error"),
    [
        (OTHER, UnknownKey),
        (
            f"{OTHER} 2026a:disabled:{KEY}",
            KeyDisabled,
        ),
    ],
)
def test_a_message_that_fails_on_a_missing_or_disabled_key_succeeds_once_the_key_is_back(
    database, settings, ring, error
):
    row = enqueued()
    message = travelled(row)
    before = settings.OUTBOX_ENCRYPTION
    settings.OUTBOX_ENCRYPTION = {**before, "KEYRINGS": {**before["KEYRINGS"], "default": ring}}
    with pytest.raises(error):
        handled(message)
    settings.OUTBOX_ENCRYPTION = before
    assert handled(message).payload == PAYLOAD


def test_a_payload_of_an_older_version_is_decrypted_and_upcast(database):
    row = enqueued()
    event_type(TOPIC, version=2)(
        type(
            "Second",
            (),
            {"schema": {**SCHEMA, "required": ["id", "customer", "source"]}},
        )
    )
    upcasts(TOPIC, 1)(lambda payload: {**payload, "source": payload["customer"]["country"]})
    message = handled(travelled(row))
    assert message.schema_version == 2
    assert message.payload == {**PAYLOAD, "source": "TR"}


@pytest.mark.parametrize("is_open", [True, False])
def test_an_upcaster_can_add_personal_fields_even_if_the_others_stay_encrypted(database, is_open):
    row = enqueued()
    phone = {"type": "string", "x-gdpr-sensitive": True}
    schema = {**SCHEMA, "properties": {**SCHEMA["properties"], "phone": phone}}
    event_type(TOPIC, version=2)(type("Second", (), {"schema": {**schema, "required": ["phone"]}}))
    upcasts(TOPIC, 1)(lambda payload: {**payload, "phone": ""})
    before = PAYLOAD if is_open else row.payload
    assert handled(travelled(row), open=is_open).payload == {**before, "phone": ""}


def test_an_invalid_payload_from_an_upcaster_is_refused(database):
    row = enqueued()
    event_type(TOPIC, version=2)(type("Second", (), {"schema": {**SCHEMA, "required": ["source"]}}))
    upcasts(TOPIC, 1)(lambda payload: payload)
    with pytest.raises(InvalidReceivedPayload, match=r"version 2: .*required"):
        handled(travelled(row))


def test_a_version_newer_than_any_registered_one_raises_unknown_schema_version(database):
    row = enqueued()
    with pytest.raises(UnknownSchemaVersion, match=r"version 7 of 'customer.registered'.* 1\b"):
        handled(travelled(row, schema_version=7))


class Account(pydantic.BaseModel):
    id: int
    pin: pydantic.SecretStr
    old_pin: pydantic.SecretStr | None = None


@pytest.fixture
def account():
    forget_event_type(TOPIC, 1)
    event_type(TOPIC)(Account)
    return Account(id=1, pin=RARE)


def test_a_pydantic_secret_is_stored_encrypted_and_reaches_the_handler_with_its_value(
    database, account
):
    row = enqueued(account)
    assert RARE not in stored_text()
    assert "***" not in stored_text()
    payload = handled(travelled(row)).payload
    assert Account.model_validate(payload) == account


def test_a_pydantic_secret_that_the_schema_does_not_declare_is_refused_with_the_fix(
    database, account
):
    forget_event_type(TOPIC, 1)
    event_type(TOPIC)(type("ByHand", (), {"schema": {"properties": {"id": {"type": "integer"}}}}))
    with pytest.raises(InvalidPayload, match="get_secret_value"):
        enqueued(account)
    with pytest.raises(InvalidPayload, match=r"at /pin: .*SecretStr.*get_secret_value"):
        enqueued({"id": 1, "pin": account.pin})


class Contact(pydantic.BaseModel):
    id: int
    name: str = pydantic.Field(json_schema_extra={"x-gdpr-sensitive": True})


class WithMail(Contact):
    mail: str = pydantic.Field(alias="eMail", json_schema_extra={"x-gdpr-sensitive": True})


class WithCard(Contact):
    card: str = pydantic.Field(json_schema_extra={"x-gdpr-forbidden": True})


class WithPartner(Contact):
    partner: Contact


class WithGreeting(Contact):
    def greeting(self):
        return f"Dear {self.name}"


@pytest.mark.parametrize(
    ("definition", "more", "member"),
    [
        (WithMail, {"eMail": RARE}, "/eMail"),
        (WithCard, {"card": RARE}, "/card"),
        (WithPartner, {"partner": {"id": 2, "name": RARE}}, "/partner/name"),
    ],
)
def test_an_unregistered_subclass_that_annotates_more_personal_fields_is_refused(
    database, definition, more, member
):
    forget_event_type(TOPIC, 1)
    event_type(TOPIC)(Contact)
    with pytest.raises(InvalidPayload, match=f"{definition.__name__} marks {member} ") as caught:
        enqueued(definition(id=1, name=RARE, **more))
    assert RARE not in str(caught.value)
    assert not OutboxMessage.objects.exists()
    enqueued(WithGreeting(id=1, name=RARE))
    assert RARE not in stored_text()


PERSONAL = Annotated[str, msgspec.Meta(extra_json_schema={"x-gdpr-sensitive": True})]


def struct(name, fields, bases=(msgspec.Struct,)):
    return msgspec.defstruct(name, fields, bases=bases, rename="camel")


@pytest.mark.parametrize("make", [struct, make_dataclass])
def test_a_nested_subclass_that_annotates_more_personal_fields_is_refused(database, make):
    buyer = make("Buyer", [("id", int)])
    person = make("Person", [("name", PERSONAL)], bases=(buyer,))
    order = make("Order", [("all_buyers", list[buyer]), ("payer", person)])
    forget_event_type(TOPIC, 1)
    event_type(TOPIC)(order)
    with pytest.raises(InvalidPayload, match="with the type Person"):
        enqueued(order([person(1, RARE)], person(1, RARE)))
    enqueued(order([buyer(1)], person(1, RARE)))
    assert RARE not in stored_text()


def test_a_secret_that_an_earlier_version_stored_as_a_mask_reaches_the_handler_as_the_mask(
    database, account
):
    masked = {"id": 1, "pin": "**********", "old_pin": None}
    message = Message(id=uuid4(), topic=TOPIC, body=json.dumps(masked))
    assert handled(message).payload == masked
    with pytest.raises(InvalidReceivedPayload):
        handled(replace(message, id=uuid4(), body=json.dumps({**masked, "pin": RARE})))


def test_a_secret_that_an_earlier_version_stored_as_a_mask_does_not_block_a_key_rotation(
    database, account
):
    enqueued(account)
    OutboxMessage.objects.update(payload={"id": 1, "pin": "**********", "old_pin": None})
    out = StringIO()
    call_command("outbox_reencrypt", "django_outbox", stdout=out, verbosity=2)
    assert "payload (default): 0 re-encrypted, 0 left" in out.getvalue()


def test_a_plaintext_null_in_a_personal_field_that_is_not_a_pydantic_secret_is_refused(database):
    schema = {"properties": {"pin": {"x-gdpr-sensitive": True, "writeOnly": True}}}
    forget_event_type(TOPIC, 1)
    event_type(TOPIC)(type("ByHand", (), {"schema": schema}))
    with pytest.raises(InvalidReceivedPayload):
        handled(Message(id=uuid4(), topic=TOPIC, body='{"pin": null}'))


def test_a_field_nested_in_a_personal_field_is_not_listed_separately():
    personal = {"x-gdpr-sensitive": True}
    inner = {"type": "object", "properties": {"x": personal}}
    for version, fields in ((2, {"a": inner, "a-b": personal}), (3, {"a": personal})):
        schema = {"type": "object", "properties": fields}
        event_type(TOPIC, version=version)(type("Registered", (), {"schema": schema}))
    found = find_personal_fields(TOPIC, [{"a": {"x": 1}, "a-b": 2}])
    assert [each.pointer for each in found] == ["/a", "/a-b"]
