"""A misspelt field or topic does not get a personal value past the encryption."""

import json
from collections import deque
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypedDict
from uuid import uuid4

import msgspec
import pydantic
import pytest
from django.db import transaction
from pydantic.alias_generators import to_camel
from pydantic.json_schema import SkipJsonSchema

from django_outbox import Event, Message, enqueue, enqueue_many
from django_outbox.event_types import event_type
from django_outbox.event_types.reading import read_message
from django_outbox.event_types.registry import InvalidEventType
from django_outbox.exceptions import InvalidPayload, UnknownTopic
from django_outbox.models import OutboxMessage
from tests.support.registries import forget_event_type

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

TOPIC = "patient.registered"
SECRET = "Zyxwvut-Qrstu"
MARK = {"x-gdpr-sensitive": True}
PERSON = {"type": "object", "properties": {"plan": {}, "passport": MARK}}
TAGGED = {"properties": {"kind": {"const": "person"}, "passport": MARK}}
COMPANY = {"properties": {"kind": {"const": "company"}}}


@pytest.fixture
def register():
    topics = []

    def register(definition, topic=TOPIC):
        if isinstance(definition, dict):
            definition = type("Declared", (), {"schema": definition})
        topics.append(topic)
        event_type(topic)(definition)

    yield register
    for topic in topics:
        forget_event_type(topic, 1)


def stored(payload, topic=TOPIC):
    with transaction.atomic():
        return json.dumps(enqueue(topic, payload, schema_version=1).payload)


def refusal(error_class, payload, topic=TOPIC):
    with pytest.raises(error_class) as alone:
        stored(payload, topic)
    with pytest.raises(error_class), transaction.atomic():
        enqueue_many([Event(topic, payload, schema_version=1)])
    assert not OutboxMessage.objects.exists()
    assert SECRET not in str(alone.value)
    return str(alone.value)


class Camel(pydantic.BaseModel, alias_generator=to_camel):
    passport_no: str = pydantic.Field("", json_schema_extra=MARK)


class Open(pydantic.BaseModel, extra="allow"):
    passport: str = pydantic.Field(
        "",
        json_schema_extra=MARK,
        serialization_alias="written",
        validation_alias=pydantic.AliasChoices("read", pydantic.AliasPath("papers", 0)),
    )


class Papers(TypedDict, total=False):
    passport: Annotated[str, msgspec.Meta(extra_json_schema=MARK)]


@dataclass
class Traveller:
    papers: Papers


class Holder(pydantic.BaseModel):
    kind: Literal["person"] = "person"
    passport: pydantic.SecretStr


class HolderWithMore(Holder):
    more: str


@pytest.mark.parametrize(
    ("definition", "payload", "path"),
    [
        (PERSON, {"pasport": SECRET}, "/pasport"),
        (PERSON, {f"{SECRET}@example.org": 1}, "/*"),
        ({"properties": {"pin": {"x-gdpr-forbidden": True}}}, {"PIN": SECRET}, "/PIN"),
        ({"properties": {"who": PERSON}}, {"woh": {"passport": SECRET}}, "/woh"),
        ({"properties": {"who": TAGGED}}, {"who": [{"passport": SECRET}]}, "/who/0"),
        ({"items": {"$ref": "#/$defs/a"}, "$defs": {"a": PERSON}}, [{}, {"x": SECRET}], "/1/x"),
        ({"additionalProperties": PERSON}, {SECRET: {"x": SECRET}}, "/*/x"),
        ({"type": "array", "prefixItems": [MARK]}, ["", SECRET], "/1"),
        ({"allOf": [PERSON, {"properties": {"a": {}}}]}, {"a": 1, "x": SECRET}, "/x"),
        (
            {"oneOf": [TAGGED, {**COMPANY, "additionalProperties": True}]},
            {"kind": "person", "x": SECRET},
            "/x",
        ),
        (Camel, {"passport_no": SECRET}, "/passport_no"),
        (Open, {"passport": SECRET}, "/passport"),
        (Open, {"read": SECRET}, "/read"),
        (Open, {"papers": [SECRET]}, "/papers"),
        (Open, Open(passport=SECRET), "/passport"),
        (Traveller, Traveller({"pasport": SECRET}), "/papers/pasport"),
        (Holder, HolderWithMore(passport="", more=SECRET), "/more"),
    ],
)
def test_an_undeclared_field_beside_a_marked_one_is_refused(register, definition, payload, path):
    register(definition)
    assert f" {path} is not in the schema" in refusal(InvalidPayload, payload)


@pytest.mark.parametrize(
    ("definition", "payload"),
    [
        ({"properties": {"plan": {}}}, {"x": 1}),
        (PERSON, {"passport": {"x": SECRET}, "plan": {"x": 1}}),
        ({**PERSON, "additionalProperties": True}, {"passport": SECRET, "x": 1}),
        ({"allOf": [PERSON], "unevaluatedProperties": True}, {"x": 1}),
        ({**PERSON, "patternProperties": {"^x": True}, "required": ["y"]}, {"x1": 1, "y": 1}),
        ({"additionalProperties": MARK}, {"x": SECRET}),
        (
            {"allOf": [{"properties": {"who": each}} for each in (PERSON, COMPANY)]},
            {"who": {"passport": SECRET, "kind": "company"}},
        ),
        ({"oneOf": [TAGGED, COMPANY]}, {"kind": "company", "x": 1}),
        ({"anyOf": [PERSON, {"type": "array"}]}, [1]),
        ({"properties": {"passport": MARK, "next": {"$ref": "#"}}}, {"next": {"passport": SECRET}}),
        (Camel, Camel(passportNo=SECRET)),
        (Open, Open(read=SECRET, x=1)),
        (Traveller, Traveller({"passport": SECRET})),
    ],
)
def test_what_the_schema_declares_or_allows_is_accepted(register, definition, payload):
    register(definition)
    assert SECRET not in stored(payload)


def test_a_consumer_accepts_a_field_that_a_newer_producer_has_added(register):
    register(PERSON)
    message = Message(id=uuid4(), topic=TOPIC, body='{"added": 1}')
    assert read_message(message).payload == {"added": 1}


MARKS = {
    "properties": {
        "passport": MARK,
        "name": MARK,
        "id": MARK,
        "visas": {"items": MARK},
        "guardian": {"properties": {"title": MARK}},
    }
}


@pytest.mark.parametrize(
    ("topic", "payload"),
    [
        ("trip.booked", {"passport": SECRET}),
        ("trip.booked", {"seats": [{"passport": SECRET}]}),
        ("trip.booked", {"visas": [SECRET]}),
        ("trip.booked", {"guardian": {"title": SECRET}}),
        ("trip.booked", {"passport_no": SECRET}),
        ("patient.registerd", {"name": SECRET}),
        ("pateint.registered", {"name": SECRET}),
        ("Patients-Registered", {"id": 7}),
        ("patient.created", {"name": SECRET}),
    ],
)
def test_a_personal_field_is_refused_until_its_topic_has_an_event_type(register, topic, payload):
    register(MARKS)
    register(Camel, "guest.arrived")
    assert "@event_type" in refusal(UnknownTopic, payload, topic)
    register({}, topic)
    assert stored(payload, topic) == json.dumps(payload)


@pytest.mark.parametrize(
    ("topic", "payload"),
    [
        ("product.registered", {"id": 7, "name": "Lamp", "title": "New"}),
        ("patient.billed", {"lines": [{"id": 7, "name": "X-ray"}]}),
        ("patient.registerd", {"name": None, "passport": "", "visas": []}),
        ("trip.booked", {"needs": {"passport": True}, "changed": ["passport"]}),
        ("django-task.default.trips.book", {"arguments": {"kwargs": {"passport": "1"}}}),
    ],
)
def test_other_events_need_no_event_type(register, topic, payload):
    register(MARKS)
    assert stored(payload, topic) == json.dumps(payload)


def test_a_field_named_email_is_personal_only_with_an_address(register):
    register({"properties": {"email": MARK}})
    for value in ("weekly", 12, ["This field is required."], {"visibility": "required"}):
        assert "E-Mail" in stored({"settings": {"E-Mail": value}}, "form.sent")
        OutboxMessage.objects.all().delete()
    refusal(UnknownTopic, {"changes": {"email": {"new": f"{SECRET}@example.com"}}}, "form.sent")


PLAN = {"properties": {"plan": {}}}


@pytest.fixture
def second_version():
    event_type(TOPIC, version=2)(type("Second", (), {"schema": MARKS}))
    yield
    forget_event_type(TOPIC, 2)


@pytest.mark.parametrize(
    ("topic", "schema", "payload"),
    [
        (TOPIC, PLAN, {"name": SECRET}),
        (TOPIC, {**PLAN, "additionalProperties": True}, {"passport": SECRET}),
        ("trip.booked", PLAN, {"Pass_Port": SECRET}),
        ("trip.booked", PLAN, {"who": {"passport": SECRET}}),
        ("trip.booked", {"items": PLAN}, [{"passport": SECRET}]),
    ],
)
def test_an_undeclared_field_that_is_marked_elsewhere_is_refused(
    register, second_version, topic, schema, payload
):
    register(schema, topic)
    assert f"version 2 of {TOPIC!r} marks it" in refusal(InvalidPayload, payload, topic)


@pytest.mark.parametrize(
    ("topic", "schema", "payload"),
    [
        (TOPIC, {"properties": {"passport": {}}}, {"passport": "1"}),
        (TOPIC, PLAN, {"plan": {"passport": "1"}, "other": 1}),
        ("trip.booked", {**PLAN, "additionalProperties": True}, {"passport": "1"}),
        ("trip.booked", PLAN, {"name": "Rome"}),
    ],
)
def test_a_schema_can_accept_what_is_marked_elsewhere(
    register, second_version, topic, schema, payload
):
    register(schema, topic)
    assert stored(payload, topic) == json.dumps(payload)


def test_a_field_of_another_branch_is_refused(register):
    register({"oneOf": [TAGGED, {"properties": {"kind": {"const": "company"}, "vat": {}}}]})
    assert "/vat is not in" in refusal(InvalidPayload, {"kind": "person", "vat": SECRET})
    assert stored({"kind": "company", "vat": "1"})


def test_a_text_cannot_take_the_place_of_a_marked_array(register):
    either = {"items": MARK, "type": ["array", "integer"]}
    register({"properties": {"visas": {"items": MARK}, "stamps": either}})
    assert "/visas is not the array" in refusal(InvalidPayload, {"visas": SECRET})
    assert stored({"visas": None, "stamps": 0})


class Serialised(pydantic.BaseModel):
    passport: str = pydantic.Field("", json_schema_extra=MARK)
    mode: SkipJsonSchema[str] = "add"
    anything: Any = None

    @pydantic.model_serializer(mode="wrap")
    def write(self, handler):
        fields = handler(self)
        if self.mode == "rename":
            fields["document"] = fields.pop("passport")
        return {**fields, "extra": f"No. {self.passport.upper()}" if self.mode == "copy" else 1}


def test_the_event_types_own_model_may_add_fields_but_no_marked_values(register):
    register(Serialised)
    for mode in ("copy", "rename"):
        assert "not in the schema" in refusal(
            InvalidPayload, Serialised(passport=SECRET, mode=mode)
        )
    nested = Serialised(anything={"guests": [Camel(passportNo=SECRET)]})
    assert "Camel marks /passportNo" in refusal(InvalidPayload, nested)
    for holder in (frozendict(guest=Camel(passportNo=SECRET)), deque([Camel(passportNo=SECRET)])):
        assert "Camel marks" in refusal(InvalidPayload, Serialised(anything=holder))
    assert SECRET not in stored(Serialised(passport=SECRET))


@pytest.mark.parametrize("when_used", ["json", "always"])
def test_a_serializer_cannot_write_a_whole_secret_in_plaintext(register, when_used):
    class Login(pydantic.BaseModel):
        token: pydantic.SecretStr | None = None
        marked: pydantic.SecretStr | None = pydantic.Field(None, json_schema_extra=MARK)
        card: pydantic.SecretStr | None = None

        @pydantic.field_serializer("token", "marked", when_used=when_used)
        def whole(self, value) -> str | None:
            return value and value.get_secret_value()

        @pydantic.field_serializer("card", when_used=when_used)
        def last_letters(self, value) -> str | None:
            return value and value.get_secret_value()[-4:]

    register(Login)
    assert "writes the secret /token" in refusal(InvalidPayload, Login(token=SECRET))
    assert SECRET not in stored(Login(marked=SECRET, card=SECRET))


class Traveller(pydantic.BaseModel):
    passport: str = pydantic.Field(json_schema_extra=MARK)


class ShortTraveller(Traveller):
    passport: str = pydantic.Field(max_length=50)


class Journey(pydantic.BaseModel):
    travellers: list[ShortTraveller]


class Member(msgspec.Struct):
    passport: Annotated[str, msgspec.Meta(extra_json_schema=MARK)]


class OptionalMember(Member):
    passport: str | None = None


@pytest.mark.parametrize("definition", [ShortTraveller, Journey, OptionalMember])
def test_a_subclass_cannot_lose_a_mark_by_redeclaring_the_field(register, definition):
    with pytest.raises(InvalidEventType, match=r"\.passport lacks the x-gdpr annotation"):
        register(definition)


def test_a_redeclared_field_is_accepted_if_it_or_its_parent_says_what_it_is(register):
    class Public(Traveller):
        passport: str = pydantic.Field(json_schema_extra={"x-gdpr-sensitive": False})

    class Trip(pydantic.BaseModel):
        guide: Public
        traveller: ShortTraveller = pydantic.Field(json_schema_extra=MARK)

    register(Trip)
    with transaction.atomic():
        enqueue(Trip(guide=Public(passport="none"), traveller=ShortTraveller(passport=SECRET)))
    assert SECRET not in json.dumps(OutboxMessage.objects.get().payload)


@pytest.mark.parametrize(
    "slip",
    [{"type": "array", "properties": {"passport": MARK}}, {"type": "object", "items": PERSON}],
)
def test_a_mark_under_the_keyword_of_another_type_is_refused(register, slip):
    with pytest.raises(InvalidEventType, match="have no effect"):
        register({"properties": {"travellers": slip}})
