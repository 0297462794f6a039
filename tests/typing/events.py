"""Typed events as a type checker sees them: checked by mypy, never executed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import assert_type
from uuid import UUID

import msgspec
import pydantic

from django_outbox import Event, Message, TypedMessage, enqueue, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.event_types import event_type, typed_message, upcasts
from django_outbox.models import OutboxMessage


@event_type("a.model")
class Model(pydantic.BaseModel):
    amount: int


@event_type("a.struct")
class Struct(msgspec.Struct):
    amount: int


@event_type("a.dataclass")
@dataclass(frozen=True)
class Data:
    amount: int


def the_producer() -> None:
    assert_type(enqueue(Model(amount=1)), OutboxMessage)
    assert_type(enqueue(Struct(amount=1), aggregate=("a", 1), delay=5), OutboxMessage)
    assert_type(enqueue(Data(amount=1), on_conflict="ignore"), OutboxMessage | None)
    assert_type(enqueue_many([Model(amount=1), Event(Data(1), sequence=2)]), list[OutboxMessage])
    enqueue({"amount": 1})  # type: ignore[call-overload]
    enqueue(Model(amount=1), {"amount": 1})  # type: ignore[call-overload]
    enqueue_many([{"amount": 1}])  # type: ignore[list-item]


@consumer(Model, name="model")
def handle_model(message: TypedMessage[Model]) -> None:
    assert_type(message.event.amount, int)
    assert_type(message.id, UUID)


@consumer(Struct, name="struct", batch=10)
def handle_structs(messages: list[TypedMessage[Struct]]) -> None:
    assert_type(messages[0].event, Struct)


@consumer(Data, Model, name="several")
def handle_several(message: TypedMessage[Data | Model]) -> None:
    assert_type(message.event, Data | Model)


@consumer(Data, name="wrong class")  # type: ignore[arg-type]
def handle_another_class(message: TypedMessage[Model]) -> None: ...


@consumer(Data, name="wrong class in a batch", batch=10)  # type: ignore[arg-type]
def handle_other_classes(messages: list[TypedMessage[Model]]) -> None: ...


@consumer(Data, name="no list", batch=10)  # type: ignore[arg-type]
def handle_one_of_a_batch(message: TypedMessage[Data]) -> None: ...


def in_a_consumer_of_patterns(message: Message) -> None:
    assert_type(typed_message(message, Data).event, Data)
    handle_model(message)  # type: ignore[arg-type]


@upcasts("a.model", 1)
def upcast(payload: dict[str, int]) -> Model:
    return Model(amount=payload["amount"])
