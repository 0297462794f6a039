"""What pydantic, msgspec and dataclasses say of a payload is what is stored, sealed and read back."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import datetime
import enum
import ipaddress
import json
import re
import uuid
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType

import attrs
import msgspec
import pydantic
import pytest
from django.utils.functional import lazystr
from django.utils.safestring import mark_safe
from pydantic.json_schema import SkipJsonSchema
from typing_extensions import TypedDict

from django_outbox.event_types import InvalidEventType, event_type
from django_outbox.event_types.adapters import plain_payload
from django_outbox.event_types.registry import find_event_type
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.producer.validation import json_text
from tests.support.registries import forget_event_type

TOPIC = "unit.adapted"
MARK = {"x-gdpr-sensitive": True}
BY_PYDANTIC = pydantic.Field(json_schema_extra=MARK)
BY_MSGSPEC = msgspec.Meta(extra_json_schema=MARK)


@pytest.fixture(autouse=True)
def clean_registry():
    yield
    forget_event_type(TOPIC, 1)


def registered(definition: Any) -> Any:
    event_type(TOPIC)(definition)
    return find_event_type(TOPIC, 1)


def sealed(definition: Any, payload: Any) -> list[str]:
    """Where members of the instance are sealed, once it has become a payload that fits its schema."""
    found = registered(definition)
    tree = json.loads(json_text(TOPIC, plain_payload(payload, found.sensitive_fields.protect)))
    assert found.clear.violations(tree) == []
    return [member.pointer for member in found.sensitive_fields.members(tree, Mark.SENSITIVE)]


# Marks.


@dataclasses.dataclass
class FieldInAnnotation:
    name: Annotated[str, BY_PYDANTIC]


@dataclasses.dataclass
class FieldAsDefault:
    name: str = pydantic.Field(default="", json_schema_extra=MARK)


@dataclasses.dataclass
class FieldInMetadata:
    name: str = dataclasses.field(default="", metadata={"json_schema_extra": MARK})


@pydantic.dataclasses.dataclass
class PydanticsDataclass:
    name: Annotated[str, BY_PYDANTIC]


@dataclasses.dataclass
class FieldByFunction:
    name: Annotated[str, pydantic.Field(json_schema_extra=lambda schema: schema.update(MARK))]


@dataclasses.dataclass
class MetaInAnnotation:
    name: Annotated[str, BY_MSGSPEC]


@dataclasses.dataclass
class Below:
    names: list[Annotated[str, BY_PYDANTIC]]


@pytest.mark.parametrize(
    "definition",
    [
        FieldInAnnotation,
        FieldAsDefault,
        FieldInMetadata,
        PydanticsDataclass,
        FieldByFunction,
        MetaInAnnotation,
    ],
)
def test_a_personal_annotation_on_a_dataclass_applies_whichever_library_it_is_written_for(
    definition,
):
    assert sealed(definition, definition(name="x")) == ["/name"]


def test_a_personal_annotation_on_the_items_of_a_dataclass_field_applies():
    assert sealed(Below, Below(["x", "y"])) == ["/names/0", "/names/1"]


class Point(TypedDict):
    name: Annotated[str, BY_MSGSPEC]


class Pair(NamedTuple):
    name: Annotated[str, BY_MSGSPEC]


class ModelWithMeta(pydantic.BaseModel):
    name: Annotated[str, BY_MSGSPEC]


class ModelWithMetaBelow(pydantic.BaseModel):
    pairs: dict[str, list[Pair]]


class ModelWithMetaInDict(pydantic.BaseModel):
    point: Point | None = None


class StructWithField(msgspec.Struct):
    name: Annotated[str, BY_PYDANTIC]


class StructWithExtra(msgspec.Struct):
    name: Annotated[str, msgspec.Meta(extra=MARK)]


class StructWithText(msgspec.Struct):
    name: Annotated[str, "x-gdpr-sensitive"]


@dataclasses.dataclass
class OwnMetadata:
    name: str = dataclasses.field(metadata=MARK)


@dataclasses.dataclass
class BothLibraries:
    name: Annotated[str, BY_PYDANTIC]
    mail: Annotated[str, BY_MSGSPEC]


@dataclasses.dataclass
class Itself:
    name: Annotated[str, {"x-gdpr-sensitve": True}]
    below: Itself | None = None


Name = Annotated[str, BY_PYDANTIC]
NewName = NewType("NewName", Name)


class StructWithNewType(msgspec.Struct):
    name: NewName


@attrs.define
class OfAttrs:
    name: str = attrs.field(metadata=MARK)


class StructWithAttrs(msgspec.Struct):
    person: OfAttrs


@dataclasses.dataclass
class MarkedByConfig:
    __pydantic_config__ = pydantic.ConfigDict(json_schema_extra=MARK)
    name: str


class StructWithConfig(msgspec.Struct):
    person: MarkedByConfig


class ModelWithComputedMeta(pydantic.BaseModel):
    @pydantic.computed_field
    def name(self) -> Annotated[str, BY_MSGSPEC]:
        return "x"


@pytest.mark.parametrize(
    ("definition", "member", "instead"),
    [
        (ModelWithMeta, "ModelWithMeta.name", "pydantic.Field"),
        (ModelWithMetaBelow, "Pair.name", "pydantic.Field"),
        (ModelWithMetaInDict, "Point.name", "pydantic.Field"),
        (StructWithField, "StructWithField.name", "msgspec.Meta"),
        (StructWithExtra, "StructWithExtra.name", "msgspec.Meta"),
        (StructWithText, "StructWithText.name", "msgspec.Meta"),
        (OwnMetadata, "OwnMetadata.name", "msgspec.Meta"),
        (BothLibraries, "BothLibraries.name", "msgspec.Meta"),
        (Itself, "Itself.name", "msgspec.Meta"),
        (StructWithNewType, "StructWithNewType.name", "msgspec.Meta"),
        (StructWithAttrs, "OfAttrs.name", "msgspec.Meta"),
        (StructWithConfig, "StructWithConfig.person", "msgspec.Meta"),
        (ModelWithComputedMeta, "ModelWithComputedMeta.name", "pydantic.Field"),
    ],
)
def test_a_personal_annotation_that_would_be_lost_stops_registration(definition, member, instead):
    with pytest.raises(InvalidEventType, match=f" {member} .*{instead}"):
        registered(definition)


class Person(pydantic.BaseModel):
    name: Name


class WrittenAsDict(Person):
    @pydantic.model_serializer
    def written(self) -> dict[str, Any]:
        return {"name": self.name}


class Renamed(TypedDict):
    called: Name


class WrittenRenamed(Person):
    @pydantic.model_serializer
    def written(self) -> Renamed:
        return {"called": self.name}


class Names(NamedTuple):
    first: Name


SORTED = pydantic.PlainSerializer(sorted, return_type=list[str])
AS_OBJECT = pydantic.WithJsonSchema({"type": "object"})
LENGTH = pydantic.PlainSerializer(len, return_type=int)
NOT_PERSONAL = pydantic.Field(json_schema_extra={"x-gdpr-sensitive": False})


def model_with(member: Any) -> Any:
    """A model with this member, beside one whose mark reaches the schema."""
    return pydantic.create_model("Event", mail=(Name, "x"), member=(member, ...))


@pytest.mark.parametrize(
    ("member", "named"),
    [
        (Annotated[list[Name], SORTED], "Event.member"),
        (Annotated[Person, AS_OBJECT], "Event.member"),
        (SkipJsonSchema[Name], "Event.member"),
        (Annotated[str, pydantic.WithJsonSchema(MARK, mode="validation")], "Event.member"),
        (list[WrittenAsDict], "Event.member"),
        (tuple[Name, WrittenAsDict], "WrittenAsDict.name"),
    ],
)
def test_a_personal_annotation_in_a_type_whose_schema_is_replaced_stops_registration(member, named):
    with pytest.raises(InvalidEventType, match=f" {named} .*WithJsonSchema.*json_schema_extra"):
        registered(model_with(member))


@pytest.mark.parametrize(
    ("member", "value", "pointers"),
    [
        (Annotated[list[Name], SORTED, BY_PYDANTIC], ["x"], ["/member"]),
        (Annotated[WrittenAsDict, BY_PYDANTIC], {"name": "x"}, ["/member"]),
        (Annotated[list[Name], LENGTH, NOT_PERSONAL], ["x"], []),
        (Annotated[Name, pydantic.Field(exclude=True)], "x", []),
        (Annotated[Name, pydantic.Field(serialization_alias="other")], "x", ["/other"]),
        (WrittenRenamed, {"name": "x"}, ["/member/called"]),
        (Names, ["x"], ["/member/0"]),
        (pydantic.RootModel[list[Name]], ["x"], ["/member/0"]),
        (pydantic.RootModel[Name], "x", ["/member"]),
    ],
)
def test_an_annotated_type_may_be_serialised_differently_if_nothing_is_left_in_plaintext(
    member, value, pointers
):
    definition = model_with(member)
    assert sealed(definition, definition(member=value)) == ["/mail", *pointers]


def test_a_personal_annotation_missing_from_an_explicit_schema_stops_registration():
    def with_schema(name: dict[str, Any]) -> Any:
        schema = {"properties": {"name": name}}
        return dataclasses.make_dataclass("Own", [("name", Name)], namespace={"schema": schema})

    with pytest.raises(InvalidEventType, match=r"Own.name .* 'schema'"):
        registered(with_schema({}))
    assert registered(with_schema(MARK)).has_personal


def test_a_type_alias_may_mention_itself():
    type Tree = list[Tree]
    definition = model_with(Tree)
    assert sealed(definition, definition(member=[[]])) == ["/mail"]


@pytest.mark.parametrize(
    "definition",
    [
        pydantic.create_model("Misspelt", name=(Annotated[str, pydantic.Field(json_schema_extra={"x-gdpr-sensitve": True})], ...)),
        msgspec.defstruct("Misspelt", [("name", Annotated[str, msgspec.Meta(extra_json_schema={"x-gdpr-sensitve": True})])]),
        type("Misspelt", (), {"schema": {"properties": {"name": {"x-gdpr-sensitve": True}}}}),
    ],
)  # fmt: skip
def test_a_misspelt_annotation_stops_registration_in_every_kind_of_class(definition):
    with pytest.raises(
        InvalidEventType, match=r"/properties/name.*'x-gdpr-sensitve'.*\"x-gdpr-sen"
    ):
        registered(definition)


# Secrets.


class Account(pydantic.BaseModel):
    pin: pydantic.SecretStr


class SecretAge(pydantic.Secret[int]):
    def _display(self) -> str:
        return "an age"


class Everywhere(pydantic.BaseModel):
    text: pydantic.SecretStr
    default: pydantic.SecretStr = pydantic.SecretStr("d")
    empty: pydantic.SecretStr
    raw: pydantic.SecretBytes
    number: pydantic.Secret[int]
    day: pydantic.Secret[datetime.date]
    age: SecretAge
    many: list[pydantic.SecretStr]
    by_name: dict[str, pydantic.SecretStr]
    maybe: pydantic.SecretStr | None
    either: pydantic.SecretStr | int
    below: Account
    whole: pydantic.Secret[Account]
    long: Annotated[pydantic.SecretStr, pydantic.Field(min_length=1, alias="long-one")]
    pair: tuple[int, pydantic.SecretStr]
    some: set[pydantic.SecretStr]

    @pydantic.computed_field
    def made(self) -> pydantic.SecretStr:
        return pydantic.SecretStr("c")


def test_a_pydantic_secret_is_a_personal_field_and_keeps_its_value_at_any_path():
    given = {
        "text": "x", "empty": "", "raw": "b", "number": 0, "day": "2026-01-02", "age": 7,
        "many": ["m", "n"], "by_name": {"a/b": "s"}, "maybe": "o", "either": 3,
        "below": {"pin": "p"}, "whole": {"pin": "w"}, "long-one": "l", "pair": [1, "t"],
        "some": ["e"],
    }  # fmt: skip
    payload = Everywhere(**given)
    assert sorted(sealed(Everywhere, payload)) == [
        "/age", "/below/pin", "/by_name/a~1b", "/day", "/default", "/either", "/empty", "/long-one",
        "/made", "/many/0", "/many/1", "/maybe", "/number", "/pair/1", "/raw", "/some/0", "/text",
        "/whole",
    ]  # fmt: skip
    plain = plain_payload(payload)
    assert plain == {**given, "default": "d", "made": "c"}
    assert Everywhere.model_validate(plain) == payload


@dataclasses.dataclass
class SecretInDataclass:
    pin: pydantic.SecretStr


def test_a_dataclass_with_a_pydantic_secret_is_read_by_pydantic():
    payload = SecretInDataclass(pydantic.SecretStr("4711"))
    assert sealed(SecretInDataclass, payload) == ["/pin"]
    assert plain_payload(payload) == {"pin": "4711"}


class Bytes(pydantic.BaseModel):
    model_config = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
    raw: pydantic.SecretBytes


def test_secret_bytes_are_written_as_the_model_writes_bytes():
    payload = Bytes(raw=b"\xff\x00")
    assert Bytes.model_validate_json(json.dumps(plain_payload(payload))) == payload


class Serialized(pydantic.BaseModel):
    card: pydantic.SecretStr

    @pydantic.field_serializer("card", when_used="json")
    def last_digits(self, card: pydantic.SecretStr) -> str:
        return card.get_secret_value()[-4:]


def test_a_custom_serializer_decides_how_a_secret_is_written():
    assert sealed(Serialized, Serialized(card="1234 5678")) == []
    assert plain_payload(Serialized(card="1234 5678")) == {"card": "5678"}


class Anything(pydantic.BaseModel):
    model_config = {"extra": "allow"}
    anything: Any = None


@pytest.mark.parametrize(
    "payload",
    [
        Anything(anything=pydantic.SecretStr("4711")),
        Anything(anything=[{"deep": pydantic.SecretStr("4711")}]),
        Anything(anything=Account(pin="4711")),
        Anything(anything={pydantic.SecretStr("4711"): 1}),
        Anything(extra=pydantic.SecretStr("4711")),
        Account(pin="4711"),
    ],
)
def test_a_pydantic_secret_in_a_field_that_is_not_personal_is_refused(payload):
    protect = registered(Anything).sensitive_fields.protect
    with pytest.raises(ValueError, match="pydantic secret") as caught:
        plain_payload(payload, protect)
    assert "4711" not in str(caught.value)


class Forbidden(pydantic.BaseModel):
    pin: pydantic.SecretStr = pydantic.Field(json_schema_extra={"x-gdpr-forbidden": True})


def test_a_pydantic_secret_annotated_as_forbidden_is_forbidden_and_not_personal():
    found = registered(Forbidden)
    assert not found.has_personal
    payload = plain_payload(Forbidden(pin="x"), found.sensitive_fields.protect)
    assert [each.pointer for each in found.sensitive_fields.members(payload, Mark.FORBIDDEN)] == [
        "/pin"
    ]


class Denied(pydantic.BaseModel):
    pin: pydantic.SecretStr = pydantic.Field(json_schema_extra={"x-gdpr-sensitive": False})


class NamedBySecrets(pydantic.BaseModel):
    pins: dict[pydantic.SecretStr, int]


class Bare(pydantic.RootModel[pydantic.SecretStr]):
    pass


@pytest.mark.parametrize(
    ("definition", "reason"),
    [
        (Denied, "/properties/pin.*marked as not personal"),
        (NamedBySecrets, "/properties/pins/propertyNames.*no effect"),
        (Bare, "whole payload"),
    ],
)
def test_a_secret_that_cannot_be_encrypted_stops_registration(definition, reason):
    with pytest.raises(InvalidEventType, match=reason):
        registered(definition)


# Values.


class Size(enum.Enum):
    SMALL = "s"


class Level(enum.IntEnum):
    HIGH = 3


@dataclasses.dataclass
class Values:
    time: datetime.time = datetime.time(10, 30, 1, 500)
    zoned: datetime.time = datetime.time(10, 30, tzinfo=datetime.UTC)
    moment: datetime.datetime = datetime.datetime(2026, 1, 2, 3, 4, 5, 123456, datetime.UTC)
    naive: datetime.datetime = datetime.datetime(2026, 1, 2, 3, 4, 5)  # noqa: DTZ001 - as people have them
    duration: datetime.timedelta = datetime.timedelta(days=-3, microseconds=1)
    size: Size = Size.SMALL
    names: frozenset[str] = frozenset({"a"})
    raw: bytes = b"a"
    amount: Decimal = Decimal("1.50")
    by_number: dict[int, Size] = dataclasses.field(default_factory=lambda: {1: Size.SMALL})
    by_level: dict[Level, int] = dataclasses.field(default_factory=lambda: {Level.HIGH: 1})


class ValuesModel(pydantic.BaseModel):
    values: Values


ValuesStruct = msgspec.defstruct("ValuesStruct", [("values", Values)])


@pytest.mark.parametrize(
    ("definition", "payload", "read"),
    [
        (Values, Values(), lambda plain: msgspec.convert(plain, Values, str_keys=True)),
        (ValuesModel, ValuesModel(values=Values()), ValuesModel.model_validate),
        (ValuesStruct, ValuesStruct(Values()), lambda plain: msgspec.convert(plain, ValuesStruct, str_keys=True)),
    ],
)  # fmt: skip
def test_a_serialised_instance_matches_its_schema_and_is_read_back_equal(definition, payload, read):
    assert sealed(definition, payload) == []
    assert read(json.loads(json_text(TOPIC, plain_payload(payload)))) == payload


class Day(enum.Enum):
    OPENING = datetime.date(2026, 1, 2)


class ReadableDay(enum.Enum):
    OPENING = datetime.date(2026, 1, 2)

    @classmethod
    def _missing_(cls, value: object) -> ReadableDay:
        return cls(datetime.date.fromisoformat(str(value)))


class Mixed(enum.Enum):
    NUMBER, TEXT, FRACTION, NOTHING = 1, "1", 1.5, None


class Access(enum.Flag):
    READ, WRITE = 1, 2


class Place(NamedTuple):
    x: int
    on: datetime.date


class Point2(TypedDict):
    on: datetime.date


@dataclasses.dataclass(frozen=True)
class Line:
    on: datetime.date
    below: tuple[Line, ...] = ()


@pydantic.dataclasses.dataclass(frozen=True)
class PydanticsLine:
    on: datetime.date


DAY = datetime.date(2026, 1, 2)
AT_NOON = datetime.datetime(2026, 1, 2, 12, tzinfo=datetime.timezone(datetime.timedelta(hours=5.5)))
UUID = uuid.UUID(int=5)
Positive = Annotated[int, pydantic.Field(gt=0)]
Price = Annotated[Decimal, pydantic.Field(ge=0, max_digits=5, decimal_places=2)]
IsoDay = Annotated[Day, pydantic.BeforeValidator(lambda day: day if isinstance(day, Day) else Day(datetime.date.fromisoformat(day)))]  # fmt: skip

#: Types of members, each with a value.
MEMBERS = [
    (datetime.timedelta, datetime.timedelta.min),
    (datetime.timedelta, datetime.timedelta(microseconds=-1)),
    (datetime.datetime, AT_NOON),
    (datetime.datetime, datetime.datetime(1, 1, 1)),  # noqa: DTZ001 - as people have them
    (Decimal, Decimal("-0.10")),
    (Decimal, Decimal("1E+30")),
    (Price, Decimal("1.50")),
    (int, 2**70),
    (uuid.UUID, UUID),
    (ReadableDay, ReadableDay.OPENING),
    (IsoDay, Day.OPENING),
    (Mixed, Mixed.NUMBER),
    (Mixed, Mixed.TEXT),
    (Mixed, Mixed.FRACTION),
    (Mixed, Mixed.NOTHING),
    (Access, Access.READ),
    (Access, Access.READ | Access.WRITE),
    (Access, Access(0)),
    (Literal["a", 1, None], 1),
    (Literal[Level.HIGH], Level.HIGH),
    (frozenset[datetime.date], frozenset({DAY})),
    (set[tuple[int, Size]], {(1, Size.SMALL)}),
    (set[Line], {Line(DAY, (Line(DAY),))}),
    (set[PydanticsLine], {PydanticsLine(DAY)}),
    (tuple[int, datetime.date], (1, DAY)),
    (Place, Place(1, DAY)),
    (Point2, {"on": DAY}),
    (collections.deque[int], collections.deque([1])),
    (collections.Counter[str], collections.Counter("aab")),
    (int | str, "1"),
    (float | Decimal | None, Decimal("1.50")),
    (list[Line | int], [Line(DAY), 1]),
    (ipaddress.IPv4Network, ipaddress.IPv4Network("10.0.0.0/8")),
    *[(dict[type(name), int], {name: 1}) for name in (1, 1.5, True, DAY, AT_NOON, UUID, Decimal("1.0"), b"a", Size.SMALL, Level.HIGH)],
    (dict[Positive, int], {1: 1}),
    (dict[Literal["a"], int], {"a": 1}),
    (dict[ReadableDay, int], {ReadableDay.OPENING: 1}),
]  # fmt: skip
#: Types of members of which JSON has a form that is not read back.
ONE_WAY = [
    *(Day, list[Day], Day | None, dict[str, tuple[Day, ...]], dict[Day, int], Literal[Size.SMALL]),
    *(Literal[b"a"], dict[tuple[int, int], int], dict[Place, int], dict[Line, int]),
]


def pydantics(kind: Any) -> Any:
    return pydantic.create_model("Event", member=(kind, ...))


def dataclass(kind: Any) -> Any:
    return dataclasses.make_dataclass("Event", [("member", kind)])


def pydantics_dataclass(kind: Any) -> Any:
    return pydantic.dataclasses.dataclass(dataclass(kind))


def struct(kind: Any) -> Any:
    return msgspec.defstruct("Event", [("member", kind)])


def by_msgspec(definition: Any, plain: Any) -> Any:
    return msgspec.convert(plain, definition, str_keys=True)


def by_pydantic(definition: Any, plain: Any) -> Any:
    return pydantic.TypeAdapter(definition).validate_python(plain)


def name(each: Any) -> str:
    """The same in every process, as pytest-xdist wants it: without the addresses of functions."""
    return re.sub(" at 0x[0-9a-f]+", "", str(each))


@pytest.mark.parametrize(("kind", "value"), MEMBERS, ids=name)
@pytest.mark.parametrize(
    ("make", "readers"),
    [
        (pydantics, [by_pydantic]),
        (pydantics_dataclass, [by_pydantic]),
        (dataclass, [by_msgspec, by_pydantic]),
        (struct, [by_msgspec]),
    ],
)
def test_a_value_of_each_supported_type_is_read_back_equal_into_its_class(
    make, readers, kind, value
):
    definition = make(kind)
    if make is struct:
        with contextlib.suppress(InvalidEventType):
            registered(definition)
        if find_event_type(TOPIC, 1) is None:
            return  # msgspec has fewer types, and says so.
    found = registered(definition)
    event = definition(member=value)
    plain = json.loads(json_text(TOPIC, plain_payload(event, found.sensitive_fields.protect)))
    assert found.clear.violations(plain) == []
    came_back = []
    for read in readers:
        with contextlib.suppress(ValueError, TypeError):
            came_back.append(read(definition, plain))
    assert event in came_back


@pytest.mark.parametrize("kind", ONE_WAY, ids=str)
@pytest.mark.parametrize("make", [pydantics, pydantics_dataclass, dataclass, struct])
def test_a_type_that_could_not_be_read_back_stops_registration_and_its_field_is_named(make, kind):
    with pytest.raises(InvalidEventType, match=rf"'{TOPIC}'.*Event\.member: "):
        registered(make(kind))


@pydantic.dataclasses.dataclass
class PydanticsBytes:
    raw: bytes


def test_bytes_in_a_pydantic_dataclass_are_read_back_by_pydantic():
    assert sealed(PydanticsBytes, PydanticsBytes(b"a")) == []
    plain = plain_payload(PydanticsBytes(b"a"))
    assert pydantic.TypeAdapter(PydanticsBytes).validate_python(plain) == PydanticsBytes(b"a")


@pytest.mark.parametrize("text", ["2026-02-30T03:04:05", "2026-01-02", "2026-01-02T25:04:05Z"])
def test_an_invalid_timestamp_violates_the_schema(text):
    found = registered(pydantic.create_model("Model", at=(datetime.datetime, ...)))
    assert [each.pointer for each in found.clear.violations({"at": text})] == ["/at"]


@dataclasses.dataclass
class Texts:
    text: str
    number: int = 1


def test_safe_and_lazy_strings_are_serialised_as_plain_strings():
    class Number(int):
        pass

    for text in (mark_safe("a"), lazystr("a")):
        assert plain_payload(Texts(text, Number(3))) == {"text": "a", "number": 3}


class Custom:
    pass


@dataclasses.dataclass
class CustomInDataclass:
    name: str
    custom: Custom


class CustomInModel(pydantic.BaseModel):
    model_config = {"arbitrary_types_allowed": True}
    name: str
    custom: Custom


CustomInStruct = msgspec.defstruct("CustomInStruct", [("name", str), ("custom", Custom)])


@pytest.mark.parametrize("definition", [CustomInDataclass, CustomInModel, CustomInStruct])
def test_an_unsupported_type_stops_registration_and_its_field_is_named(definition):
    with pytest.raises(
        InvalidEventType, match=rf"'{TOPIC}'.*{definition.__name__}\.custom: .*\(.*Custom.*\)"
    ):
        registered(definition)


@pytest.mark.parametrize(
    ("payload", "member"),
    [
        (Anything(anything=b"\xffpersonal"), "Anything.anything"),
        (Texts(Custom()), "Texts.text"),
        (ValuesStruct(Custom()), "ValuesStruct.values"),
    ],
)
def test_the_error_for_a_value_that_cannot_be_serialised_names_its_field_and_hides_it(
    payload, member
):
    with pytest.raises(ValueError, match=member) as caught:
        plain_payload(payload)
    assert "personal" not in str(caught.value)
    assert caught.value.__context__ is None
