"""The arguments with which a caller describes an event to ``enqueue`` or ``enqueue_many``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, TypedDict
from uuid import UUID

from django_outbox.event_types.adapters import EventInstance
from django_outbox.event_types.registry import latest_version
from django_outbox.keys import Key
from django_outbox.messages import HeaderValue
from django_outbox.producer.validation import Aggregate, default_version, topic_of_class
lazy from django_outbox.event_types.versions import refuse_later_fields


class _NoPayload:
    def __repr__(self) -> str:
        return "<the first argument>"


NO_PAYLOAD: Any = _NoPayload()


def named_by_class(instance: object) -> tuple[str, Any]:
    """Return the topic and the payload of an event that was given as one argument."""
    __traceback_hide__ = True
    if isinstance(instance, str):
        raise TypeError(
            "The payload is missing. Pass a topic and a payload, or an instance of an event type."
        )
    return topic_of_class(type(instance)), instance


@dataclass(frozen=True, slots=True, init=False)
class Event:
    """One event for ``enqueue_many``: ``Event(topic, payload, …)`` or ``Event(instance, …)``.

    It takes the same arguments as ``enqueue``, except ``key`` and ``on_conflict``. ``repr()`` omits
    the payload, the headers and the ids that may contain personal data.
    """

    topic: str
    payload: Any = field(repr=False)
    aggregate: Aggregate = field(default=None, repr=False, kw_only=True)
    sequence: int | None = field(default=None, kw_only=True)
    message_id: UUID | str | None = field(default=None, kw_only=True)
    headers: Mapping[str, HeaderValue] | None = field(default=None, repr=False, kw_only=True)
    correlation_id: str | UUID = field(default="", repr=False, kw_only=True)
    causation_id: str | UUID = field(default="", repr=False, kw_only=True)
    available_at: datetime | None = field(default=None, kw_only=True)
    delay: timedelta | float | None = field(default=None, kw_only=True)
    schema_version: int = field(default=1, kw_only=True)
    priority: int = field(default=0, kw_only=True)

    def __init__(
        self,
        topic: str | EventInstance,
        payload: Any = NO_PAYLOAD,
        *,
        aggregate: Aggregate = None,
        sequence: int | None = None,
        message_id: UUID | str | None = None,
        headers: Mapping[str, HeaderValue] | None = None,
        correlation_id: str | UUID = "",
        causation_id: str | UUID = "",
        available_at: datetime | None = None,
        delay: timedelta | float | None = None,
        schema_version: int | None = None,
        priority: int = 0,
    ) -> None:
        __traceback_hide__ = True
        if payload is NO_PAYLOAD:
            topic, payload = named_by_class(topic)
        if schema_version is None:
            schema_version = version_of(topic, payload)
        assign = object.__setattr__
        assign(self, "topic", topic)
        assign(self, "payload", payload)
        assign(self, "aggregate", aggregate)
        assign(self, "sequence", sequence)
        assign(self, "message_id", message_id)
        assign(self, "headers", headers)
        assign(self, "correlation_id", correlation_id)
        assign(self, "causation_id", causation_id)
        assign(self, "available_at", available_at)
        assign(self, "delay", delay)
        assign(self, "schema_version", schema_version)
        assign(self, "priority", priority)


def version_of(topic: Any, payload: Any) -> int:
    """Return the schema version of an event for which the caller gave none."""
    __traceback_hide__ = True
    if type(payload) is not dict:
        return default_version(topic, type(payload))
    if isinstance(topic, str) and latest_version(topic) not in (None, 1):
        refuse_later_fields(topic, payload)
    return 1


class EventOptions(TypedDict, total=False):
    """The types of the keyword arguments that all signatures of ``enqueue`` share."""

    aggregate: Aggregate
    sequence: int | None
    message_id: UUID | str | None
    headers: Mapping[str, HeaderValue] | None
    correlation_id: str | UUID
    causation_id: str | UUID
    available_at: datetime | None
    delay: timedelta | float | None
    schema_version: int | None
    priority: int
    key: Key | None
