"""Make the ``Message`` that a consumer receives, to call one consumer in a test or in the shell."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid7

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.deliveries.loading import messages_of
from django_outbox.encryption.conf import topic_keys
from django_outbox.encryption.jwe import seal_member_as_sender, wrap
from django_outbox.event_types.adapters import EventInstance, plain_payload
from django_outbox.event_types.registry import EventType, find_event_type
from django_outbox.event_types.sealing import encrypt_fields, encrypt_payload
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.messages import Message
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.producer import validation
from django_outbox.producer.draft import stored_aggregate_type
from django_outbox.producer.event import NO_PAYLOAD, Event
from django_outbox.tenants import TENANT_HEADER, enqueuing_tenant


def make_message(
    topic: str | EventInstance | Event | OutboxMessage | Delivery,
    payload: Any = NO_PAYLOAD,
    *,
    attempt: int = 1,
    source: str = "",
    **options: Any,
) -> Message:
    """Return a ``Message`` that you can pass to a consumer task or to ``process_once()``.

    Nothing is enqueued, and the topic needs no route. As in production, personal fields are encrypted,
    and the payload is validated and decrypted when a consumer receives it. A stored message keeps its
    id, so a consumer that has already processed it skips it.

    :param topic: A topic, an instance of an event type, an ``Event``, or a stored ``OutboxMessage`` or
        ``Delivery``.
    :param payload: The payload, if the first argument is a topic.
    :param attempt: The number of the attempt that the handler sees.
    :param source: The ``SOURCE`` of another service that has sent the event. Its personal fields are
        then encrypted with the topic's key from ``TOPIC_KEYS``, or else with the keyring ``default``.
    :param options: The keyword arguments of ``Event``, such as ``aggregate`` and ``message_id``.
    :returns: The message.
    :raises TypeError: If the topic is missing, or if you pass a payload or options with an ``Event`` or
        a stored row, or a source with a stored row.
    :raises RefusedMessage: If the topic or an option is invalid, or the payload cannot be written as JSON.
    :raises LookupError: If the row's message is not in the outbox.
    """
    __traceback_hide__ = True
    given: Any = topic
    if isinstance(given, dict | list):
        raise TypeError('Pass the topic before the payload: make_message("invoice.issued", {…}).')
    if not isinstance(given, Event | OutboxMessage | Delivery):
        given = Event(given, payload, **options)
    elif options or payload is not NO_PAYLOAD:
        raise TypeError(
            f"make_message() takes no payload and no options with this {type(given).__name__}, because"
            " it has its own."
        )
    elif source and not isinstance(given, Event):
        raise TypeError("make_message() takes no source with a stored row, because it has its own.")
    message = _of_event(given, source) if isinstance(given, Event) else _of_row(given)
    return replace(message, attempt=attempt).identified()


def _of_row(row: OutboxMessage | Delivery) -> Message:
    rows = OutboxMessage.objects.using(row._state.db).filter(message_id=row.message_id)
    if found := messages_of(rows):
        return found[0]
    raise LookupError(
        f"The message {row.message_id} is not in the outbox. It may have been rolled back or pruned."
    )


def _of_event(event: Event, source: str) -> Message:
    __traceback_hide__ = True
    topic = validation.topic_of(event.topic)
    version = validation.schema_version_of(topic, event.schema_version)
    message_id = validation.message_id_of(topic, event.message_id or uuid7())
    aggregate_type, aggregate_id = validation.aggregate_of(topic, event.aggregate)
    given_headers = validation.with_priority(topic, event.headers, event.priority)
    headers, _ = validation.headers_of(topic, given_headers)
    if (tenant := enqueuing_tenant()) is not None:
        headers[TENANT_HEADER] = tenant
    return Message(
        id=message_id,
        topic=topic,
        body=_body(event, message_id, source),
        headers=headers,
        schema_version=version,
        aggregate_type=stored_aggregate_type(topic, aggregate_type) if aggregate_id else "",
        aggregate_id=aggregate_id,
        sequence=event.sequence,
        correlation_id=str(event.correlation_id),
        causation_id=str(event.causation_id),
        source=source or outbox_settings().source,
        created_at=datetime.now(UTC),
    )


def _body(event: Event, message_id: UUID, source: str) -> str:
    __traceback_hide__ = True
    declared = find_event_type(event.topic, event.schema_version)
    if declared is None:
        return validation.json_text(event.topic, event.payload)
    payload = plain_payload(event.payload, declared.sensitive_fields.protect)
    text = validation.json_text(event.topic, payload)
    if not declared.has_personal:
        return text
    tree, database = json.loads(text), database_for(outbox_alias())
    if source not in ("", outbox_settings().source):
        _encrypt_as_sender(declared, tree, message_id)
        return validation.write_json(tree)
    with database.atomic() if declared.subject else nullcontext():  # A person's key may be created.
        encrypt_payload(declared, tree, message_id, database.alias, fetches_key=True)
    return validation.write_json(tree)


def _encrypt_as_sender(declared: EventType, payload: Any, message_id: UUID) -> None:
    """Encrypt the payload in place, without the keys of this project's persons, which no sender has."""
    __traceback_hide__ = True
    imported = topic_keys(declared.topic)
    if not imported:
        encrypt_fields(declared, payload, message_id, outbox_alias())
        return
    for field in declared.sensitive_fields.members(payload, Mark.SENSITIVE):
        place = field.binding(declared.topic, message_id)
        token = seal_member_as_sender(json.dumps(field.value), topic_key=imported[-1], **place)
        field.replace(wrap(token))
