"""A payload far above the size limit is refused without being serialised.

Most payloads here would be terabytes of JSON, so the tests could not finish otherwise.
"""

import dataclasses
from collections import OrderedDict
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from django.db import transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.event_types import event_type
from django_outbox.exceptions import InvalidHeader, InvalidPayload, InvalidTopic, MessageTooLarge
from django_outbox.producer.validation import _topic_problem
from tests.support.registries import forget_event_type

pytestmark = pytest.mark.slow


TOPIC = "report.made"
LIMIT = 10_000
LONG = "x" * (10 * LIMIT)


@pytest.fixture(autouse=True)
def in_a_transaction(database, settings):
    settings.OUTBOX = {**settings.OUTBOX, "MAX_MESSAGE_BYTES": LIMIT}
    with transaction.atomic():
        yield
    forget_event_type(TOPIC, 1)


def shared(leaf, make=lambda inner: [inner] * 10):
    for _ in range(12):
        leaf = make(leaf)
    return leaf


HUGE = {
    "lists": lambda: shared([]),
    "tuples": lambda: shared(None, lambda inner: (inner,) * 10),
    "dicts": lambda: shared(1, lambda inner: OrderedDict.fromkeys("abcdefghij", inner)),
    "strings": lambda: [LONG] * 4_000,
    "keys": lambda: [{LONG: 1}] * 4_000,
    "numbers": lambda: [10**4_000] * 4_000,
    "decimals": lambda: [Decimal("1" * 50_000)] * 4_000,
    "a bad key at the end": lambda: {"a": shared(1), 2: 3},
}


class Model(pydantic.BaseModel):
    rows: Any


class Struct(msgspec.Struct):
    rows: Any


@dataclasses.dataclass
class Data:
    rows: Any


@pytest.mark.parametrize("name", HUGE)
@pytest.mark.parametrize("kind", [dict, Model, Struct, Data])
def test_a_huge_payload_is_refused_without_being_traversed_completely(name, kind):
    if kind is not dict:
        event_type(TOPIC)(kind)
    with pytest.raises(MessageTooLarge) as refused:
        enqueue(TOPIC, kind(rows=HUGE[name]()))
    assert refused.value.size > refused.value.limit == LIMIT


def test_a_payload_that_is_huge_because_it_repeats_shared_instances_is_refused():
    event_type(TOPIC)(Model)
    with pytest.raises(MessageTooLarge):
        enqueue_many([Event(shared(1, lambda inner: Model(rows=[Data(inner)] * 10)))])


@pytest.mark.parametrize("kind", [dict, Struct])
def test_a_payload_that_contains_itself_many_times_is_refused(kind):
    event_type(TOPIC)(Struct)
    rows = []
    rows += [rows, rows]
    with pytest.raises(InvalidPayload):
        enqueue(TOPIC, kind(rows=rows))


def test_data_that_a_pydantic_model_does_not_serialise_does_not_count_towards_the_size():
    class Base(pydantic.BaseModel):
        number: int = 1

    class More(Base):
        text: str = LONG

    @event_type(TOPIC)
    class Summary(pydantic.BaseModel):
        left_out: str = pydantic.Field(LONG, exclude=True)
        measured: Annotated[str, pydantic.PlainSerializer(len, return_type=int)] = LONG
        shortened: str = LONG
        base: Base = More()

        @pydantic.field_serializer("shortened")
        def shorten(self, text) -> str:
            return text[:3]

    assert enqueue(Summary()).size < 100


def test_huge_headers_and_topics_are_refused_and_not_kept_in_the_error_or_the_cache():
    for headers in ({str(n): None for n in range(200_000)}, {LONG: 1}, {"a": LONG}):
        with pytest.raises(InvalidHeader) as refused:
            enqueue(TOPIC, {}, headers=headers)
        assert len(str(refused.value)) < 1_000
    _topic_problem.cache_clear()
    with pytest.raises(InvalidTopic):
        enqueue(LONG, {})
    assert _topic_problem.cache_info().currsize == 0
