"""The events that tell other services about ``erase()`` and ``begin_anew()``."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.conf import settings

from django_outbox.conf import outbox_settings, settings_problems
from django_outbox.databases import database_for, outbox_alias
from django_outbox.encryption.subjects import Subject
from django_outbox.event_types.registry import event_type, latest_version
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.producer import enqueue

#: Receivers recognise the events by this aggregate type, whatever their topics are.
AGGREGATE_TYPE = "erasure"
_SCHEMA = {
    "type": "object",
    "properties": {"kind": {"type": "string"}, "id": {"type": "string"}},
    "required": ["kind", "id"],
}


class SubjectErasedEvent:
    """A person was erased. Erase what you hold about them."""

    schema = _SCHEMA


class SubjectBeganAnewEvent:
    """An erased person has come back. You may store new data about them."""

    schema = _SCHEMA


def declare_event_types() -> None:
    """Register the event types of the topics that the settings name."""
    if not settings_problems():
        _declare(outbox_settings().erasure_topic, SubjectErasedEvent)
        _declare(outbox_settings().begin_anew_topic, SubjectBeganAnewEvent)


def _declare(topic: str, cls: type) -> None:
    if topic and latest_version(topic) is None:
        event_type(topic)(cls)


def send_erasure_event(subject: Subject, key_id: str, **kwargs: Any) -> None:
    """Enqueue an event on ``OUTBOX["ERASURE_TOPIC"]``, if it is set (``subject_erased`` receiver)."""
    if topic := outbox_settings().erasure_topic:
        # Derive the message id from the key id, so that consumers skip the event as a duplicate if
        # the erasure is repeated after a restore.
        _send(topic, SubjectErasedEvent, subject, UUID(key_id, version=4))


def send_begin_anew_event(subject: Subject, **kwargs: Any) -> None:
    """Enqueue an event on ``OUTBOX["BEGIN_ANEW_TOPIC"]`` (``subject_began_anew`` receiver)."""
    if topic := outbox_settings().begin_anew_topic:
        _send(topic, SubjectBeganAnewEvent, subject, None)
    elif outbox_settings().erasure_topic and "BEGIN_ANEW_TOPIC" not in settings.OUTBOX:
        raise ImproperlyConfiguredOutbox(
            f"The erased {subject.kind} got no new key, because other services would still treat them"
            " as erased. Set OUTBOX['BEGIN_ANEW_TOPIC'], and send that topic to the same services as"
            " ERASURE_TOPIC. If they need not know, set it to ''."
        )


def _send(topic: str, cls: type, subject: Subject, message_id: UUID | None) -> None:
    _declare(topic, cls)
    # An erasure that overtook the person's return, or the other way round, would reverse the result.
    is_ordered = bool(outbox_settings().begin_anew_topic)
    with database_for(outbox_alias()).atomic():
        enqueue(
            topic,
            {"kind": subject.kind, "id": subject.id},
            aggregate=(AGGREGATE_TYPE, subject.digest(None)) if is_ordered else None,
            message_id=message_id,
            on_conflict="ignore",
        )
