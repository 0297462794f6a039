"""Storing Celery task calls in the outbox, and reading them back.

Celery builds each message as usual, with its routes, signals, serializer and compression. If the
call belongs in the outbox, Celery is given a producer that captures the message instead of sending
it.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final
from uuid import UUID, uuid7
from weakref import proxy

from celery.utils.time import maybe_iso8601, maybe_make_aware
from django.db import connections
from django.db.models import QuerySet
from kombu import Exchange, Producer, Queue
from kombu.common import Broadcast
from kombu.compression import decompress
from kombu.utils import json

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.outgoing import Entity, encoded, entities_to_text
from django_outbox.brokers.celery.state import calls_to_hold
from django_outbox.conf import outbox_settings
from django_outbox.context import current_context
from django_outbox.databases import Database, database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_moment
from django_outbox.databases.rows import NewMessage
from django_outbox.durable.calls.bypass import reason_to_bypass, report_bypass
from django_outbox.durable.calls.keys import KEY_OPTION, KeyedCall
from django_outbox.durable.calls.origin import note_origin
from django_outbox.durable.calls.writing import write_call
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, open_member, seal_member, wrap
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.exceptions import InvalidIdentifier, InvalidKey
from django_outbox.foundation.libraries.missing import require
from django_outbox.foundation.libraries.names import STORED_CALLS
from django_outbox.messages import JSON_CONTENT_TYPE, HeaderValue, Message, read_json
from django_outbox.messages.cloudevents import TRACE_HEADERS
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DURABLE_TASKS,
    Kind,
    fitting_topic,
)
from django_outbox.models import OutboxMessage
from django_outbox.observers import carried_headers
from django_outbox.parts import should_encrypt
from django_outbox.producer.draft import stored_aggregate_type
from django_outbox.producer.storing import insert
from django_outbox.producer.validation import byte_length, headers_of, identifier_of, json_text

#: Task calls with the same value in this header are sent in order. For example:
#: ``headers={"outbox-order-key": "invoice 7"}``.
ORDER_KEY: Final = "outbox-order-key"

_DEFAULT_EXCHANGE: Final = Exchange("")

# Writing a task call to the outbox.


def send_task_message(
    app: Any, send: Callable[..., Any], producer: Any, name: str, message: Any, **options: Any
) -> Any:
    """Store a task message in the outbox, or pass it to ``send`` if it bypasses the outbox.

    This function replaces ``app.amqp.send_task_message``, and ``send`` is Celery's original. It
    returns None for a stored message, and otherwise the result of ``send``. If no transaction is
    open and the database is down, the message is sent directly.
    """
    keyed: KeyedCall | None = options.pop(KEY_OPTION, None)
    reason = reason_to_bypass(app, name, has_key=keyed is not None)
    note_origin(name, message.headers, is_stored=reason is None)
    if reason:
        report_bypass(name, reason)
        return send(producer, name, message, **options)
    call = capture(send, producer, name, message, options)
    is_encrypted = should_encrypt(outbox_settings().celery.seal)
    new = call_for_broker(app, call, keyed, is_encrypted=is_encrypted)
    if reason := write_call(database_for(outbox_alias()), new):
        report_bypass(name, reason)
        return send(producer, name, message, **options)
    return None


@dataclass(slots=True)
class Captured:
    """A task message that Celery has built, and would have sent."""

    task: str
    details: Mapping[str, Any] = field(repr=False)
    message: dict[str, Any] = field(repr=False)
    """The fields of a ``StoredCall``, with the body in base64."""
    declared: list[Entity]
    source: tuple[Any, str | None] = field(repr=False)
    """The body with the caller's own objects, and the name of its serializer."""

    @property
    def due_at(self) -> datetime | None:
        """The end of the call's countdown, or None if it has none."""
        return _moment(self.details.get("eta"))

    @property
    def size(self) -> int:
        """The bytes of the body as Celery has serialized it."""
        body: str = self.message["body"]
        return len(body) // 4 * 3 - body[-2:].count("=")

    @property
    def text(self) -> str:
        """The call as it is stored."""
        return json.dumps({**self.message, "expires": self.details.get("expires")})

    def stored_like(self, row: OutboxMessage) -> Any:
        """Return a new value for the field ``call`` of the row's payload, encrypted if the old one is."""
        __traceback_hide__ = True
        if is_wrapper(row.payload["call"]):
            return encrypted_call(self.text, row.topic, row.message_id)
        return self.text


def capture(
    send: Callable[..., Any], producer: Any, name: str, message: Any, options: Mapping[str, Any]
) -> Captured:
    """Let Celery's ``send`` build the message and send its signals, and return the message unsent."""
    __traceback_hide__ = True
    require(STORED_CALLS)
    kept = _CapturingProducer(
        producer.connection, is_mandatory=not isinstance(options.get("queue"), Broadcast)
    )
    events = SimpleNamespace(publish=kept.keep_event)
    send(kept, name, message, **{**options, "retry": False, "event_dispatcher": events})
    return Captured(name, details_of(message), kept.message, kept.declared, kept.source)


def details_of(message: Any) -> Mapping[str, Any]:
    """Return a task message's metadata. Celery's protocol 1 has it in the body, and protocol 2 in the headers."""
    details: Mapping[str, Any] = message.headers if "id" in message.headers else message.body
    return details


def call_for_broker(
    app: Any, call: Captured, keyed: KeyedCall | None, *, is_encrypted: bool
) -> NewCall:
    """Build the outbox row of a call that a relay sends to the broker as Celery would have."""
    __traceback_hide__ = True
    fields = _destination(app, call.declared)
    return new_call(call, Kind.CELERY_TASK, fields, keyed, is_encrypted=is_encrypted)


def _destination(app: Any, declared: Sequence[Entity]) -> dict[str, str | None]:
    """Return the fields of the outbox row's payload that say which queue the relay must declare.

    A queue from the app's settings is stored by name. Any other queue or exchange is stored with
    its full definition.
    """
    match declared:
        case []:
            return {"queue": None}
        case [Queue() as queue] if app.amqp.queues.get(queue.name) is queue:
            return {"queue": queue.name}
    return {"queue": None, "declare": entities_to_text(declared)}


class _CapturingProducer(Producer):
    """A kombu producer and channel that captures messages instead of sending them."""

    def __init__(self, connection: Any, *, is_mandatory: bool) -> None:
        nothing: Any = None
        super().__init__(nothing, _DEFAULT_EXCHANGE, auto_declare=False)
        itself: Any = proxy(self)  # A reference cycle would keep the message in memory.
        # The connection is never opened. It only tells this class and Sentry the type of the
        # broker.
        compat.attach_connection(self, connection)
        self.channel = itself
        self.declared: list[Entity] = []
        self.message: dict[str, Any] = {"is_mandatory": is_mandatory}
        self.source: tuple[Any, str | None] = (None, None)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Remember the body before it is serialized."""
        __traceback_hide__ = True
        self.source = (body, options.get("serializer"))
        return super().publish(body, *args, **options)

    def maybe_declare(self, entity: Any, retry: bool = False, **policy: Any) -> bool:
        """Record the queue or exchange instead of declaring it, so that the relay declares it."""
        if isinstance(entity, Queue | Exchange):
            self.declared.append(entity)
        return False

    def prepare_message(
        self,
        body: bytes | str,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: Mapping[str, Any] | None = None,
        properties: Mapping[str, Any] | None = None,
    ) -> dict[str, Any]:
        """Build the message as a kombu channel does, with a base64 body so that it fits in JSON."""
        raw = body.encode(content_encoding or "utf-8") if isinstance(body, str) else body
        given = {
            "priority": priority,
            "content_type": content_type,
            "content_encoding": content_encoding,
        }
        return {
            "headers": headers or {},
            "properties": {**(properties or {}), **given},
            "body": base64.b64encode(raw).decode(),
        }

    def basic_publish(self, message: dict[str, Any], **options: Any) -> None:
        """Keep the message for the outbox instead of sending it.

        If the broker is RabbitMQ, raise ``UnsendableMessage`` for headers or properties that AMQP
        cannot encode.
        """
        broker: Any = self.connection
        if broker.transport.driver_type == "amqp":
            encoded(message["headers"], message["properties"])
        self.message |= {
            **message,
            "exchange": options["exchange"],
            "routing_key": options["routing_key"],
        }

    def keep_event(self, kind: str, fields: dict[str, Any], *args: Any, **options: Any) -> None:
        """Keep Celery's ``task-sent`` monitoring event, so that the relay can send it later."""
        self.message["sent_event"] = fields


@dataclass(frozen=True, slots=True)
class NewCall:
    """The outbox row of a task call, ready to be inserted."""

    row: NewMessage = field(repr=False)
    payload: dict[str, Any] = field(repr=False)
    headers: dict[str, HeaderValue] = field(repr=False)
    expires: datetime | None
    keyed: KeyedCall | None
    call: Captured = field(repr=False)
    is_revoked: bool = False
    """Whether it is a step that was revoked before it had a row."""

    def write(self, database: Database) -> None:
        """Insert the row in the open transaction, and apply its key."""
        __traceback_hide__ = True
        row, keyed = self.row, self.keyed
        if is_wrapper(self.payload["call"]):
            verify_for_writing(keyring(), database.alias)
        key, expires_first = keyed.key if keyed else None, partial(_expires_before, self.expires)
        stored = insert(database, row, self.payload, self.headers, key, expires_first)
        if (to_hold := calls_to_hold.get()) is not None and stored.message_id == row.message_id:
            to_hold.append((stored, self.call))
        if self.is_revoked:
            own = OutboxMessage.objects.using(database.alias).filter(message_id=row.message_id)
            own.update(revoked_at=DatabaseNow())
        if keyed is not None and stored.key_outcome is not None:
            keyed.outcome, keyed.task_id = stored.key_outcome, stored.correlation_id


def new_call(
    call: Captured,
    kind: Kind,
    fields: Mapping[str, Any],
    keyed: KeyedCall | None,
    *,
    is_encrypted: bool,
) -> NewCall:
    """Build the outbox row of a call, without using the database. ``fields`` are added to its payload."""
    __traceback_hide__ = True
    topic, message_id = topic_of_task(call.task, kind), uuid7()
    task_headers, due = call.message["headers"], call.due_at
    if due is not None and keyed is not None and getattr(keyed.key, "max_wait", None):
        if "id" not in task_headers:
            reason = "max_wait cannot shorten a countdown in Celery's protocol 1. Use protocol 2."
            raise InvalidKey(topic, "key", reason)
        # The relay waits for the due time. A worker would wait for the ETA, even beyond max_wait.
        call.message["headers"] = {**task_headers, "eta": None}
    stored = encrypted_call(call.text, topic, message_id) if is_encrypted else call.text
    payload: dict[str, Any] = {**fields, "call": stored}
    payload_text = json_text(topic, payload)
    given = {name: task_headers[name] for name in TRACE_HEADERS if name in task_headers}
    headers, headers_text = headers_of(topic, carried_headers(topic, message_id, given))
    order_key = task_headers.get(ORDER_KEY)
    row = NewMessage(
        message_id,
        topic,
        schema_version=1,
        aggregate_type="" if order_key is None else stored_aggregate_type(topic, CELERY_TASKS),
        aggregate_id="" if order_key is None else identifier_of(topic, ORDER_KEY, order_key),
        sequence=None,
        payload=payload_text,
        headers=headers_text,
        correlation_id=_searchable(topic, call.details["id"]),
        causation_id=current_context().causation_id,
        size=byte_length(payload_text) + byte_length(headers_text),
        kind=kind.value,
        available_at=due,
        is_fresh=True,
    )
    return NewCall(row, payload, headers, _moment(call.details.get("expires")), keyed, call)


def encrypted_call(text: str, topic: str, message_id: UUID) -> Any:
    """Return the payload's field ``call`` with this text, encrypted for one outbox message."""
    __traceback_hide__ = True
    place = _place_of_call(topic, message_id)
    return wrap(seal_member(json.dumps(text), keyring=keyring(), **place))


def remove_expiry(rows: QuerySet[OutboxMessage]) -> None:
    """Remove ``expires`` from calls that are being replayed, or they might be dropped instead of sent."""
    __traceback_hide__ = True
    for pk in rows.values_list("pk", flat=True):
        own = rows.model.objects.using(rows.db).filter(pk=pk)
        for row in own.select_for_update():
            # The relay reports a call that cannot be read.
            with suppress(EncryptionError, KeyError):
                stored = row.payload["call"]
                call = json.loads(call_text(stored, row.topic, row.message_id))
                if call["expires"] is not None:
                    call["expires"] = call["headers"]["expires"] = None
                    call["properties"].pop("expiration", None)
                    changed = json.dumps(call)
                    if is_wrapper(stored):
                        changed = encrypted_call(changed, row.topic, row.message_id)
                    own.update(payload={**row.payload, "call": changed})


def _expires_before(limit: datetime | None, waiting: OutboxMessage) -> bool:
    """Return whether a stored task call expires before it is due, or before ``limit``.

    ``limit`` is None for never.
    """
    __traceback_hide__ = True
    try:
        expires = call_in(waiting).expires
    except EncryptionError:  # It may never be sent either.
        return True
    if expires is None:
        return False
    due = as_moment(waiting.available_at, connections[waiting._state.db or outbox_alias()])
    return limit is None or expires < limit or expires <= due


@lru_cache(maxsize=1024)
def topic_of_task(task: str, kind: Kind = Kind.CELERY_TASK) -> str:
    """Return the outbox topic for calls of the named task.

    The topic is the prefix for this kind of call followed by the task's name, adjusted to be valid.
    """
    return fitting_topic(DURABLE_TASKS if kind is Kind.DURABLE_TASK else CELERY_TASKS, task)


def _searchable(topic: str, task_id: Any) -> str:
    """Return the task id for the ``correlation_id`` column, or "" if the id does not fit there."""
    try:
        return identifier_of(topic, "correlation_id", task_id)
    except InvalidIdentifier:
        return ""


def _moment(written: Any) -> datetime | None:
    """Parse a timestamp in a task message in the same way as a Celery worker."""
    moment = maybe_iso8601(written)
    return None if moment is None else maybe_make_aware(moment)


# Reading a task call from the outbox.


@dataclass(frozen=True, slots=True)
class StoredCall:
    """A Celery task message that was read from the outbox."""

    exchange: str
    routing_key: str
    queue: str | None
    """The name of the queue that Celery would have declared before sending, if the app's settings
    define that queue. Otherwise None.
    """
    is_mandatory: bool
    """Whether the message must reach a queue. It is false for a broadcast, which may reach none."""
    expires: datetime | None
    headers: dict[str, Any] = field(repr=False)
    properties: dict[str, Any] = field(repr=False)
    body: bytes = field(repr=False)
    sent_event: dict[str, Any] | None = field(default=None, repr=False)
    """The fields of Celery's ``task-sent`` event, if ``task_send_sent_event`` is on."""
    declare: str = ""
    """The definitions, as JSON text, of queues and exchanges that the caller passed to
    ``apply_async`` and that are not in the app's settings. The relay declares them.
    """
    returned: list[str] | None = field(default=None, repr=False)
    """The return value of a durable task that has committed, until its next steps are stored.

    It is given as its content type, its encoding and its bytes in base64.
    """
    is_delayed_by_broker: bool = False
    """Whether the call is sent before its countdown ends, instead of waiting in the outbox."""

    def arguments(self) -> dict[str, Any]:
        """Return the ``args`` and ``kwargs``, to show them to an operator.

        Only JSON is decoded, because unpickling could run code. For any other serializer, return
        the texts that Celery has made for its logs.
        """
        __traceback_hide__ = True
        if (body := self.json_body()) is None:
            return {name: self.headers[f"{name}repr"] for name in ("args", "kwargs")}
        args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
        return {"args": args, "kwargs": kwargs}

    def json_body(self) -> Any:
        """Return the decoded body, or None if its serializer is not JSON."""
        __traceback_hide__ = True
        if self.properties.get("content_type") != JSON_CONTENT_TYPE:
            return None
        method = self.headers.get("compression")
        return read_json((decompress(self.body, method) if method else self.body).decode())


def stored_call(message: Message) -> StoredCall:
    """Read the Celery task message from an outbox message, decrypting it if necessary.

    Raise ``EncryptionError`` if the call is encrypted and cannot be decrypted.
    """
    __traceback_hide__ = True
    return read_call(read_json(message.body), message.headers, message.topic, message.id)


def read_call(
    payload: Mapping[str, Any], headers: Mapping[str, Any], topic: str, message_id: UUID
) -> StoredCall:
    """Do the same as ``stored_call()`` for a payload that is already parsed."""
    __traceback_hide__ = True
    call = json.loads(call_text(payload["call"], topic, message_id))
    call["expires"], call["body"] = _moment(call["expires"]), base64.b64decode(call["body"])
    call["headers"] = {**headers, **call["headers"]}
    return StoredCall(**call, queue=payload.get("queue"), declare=payload.get("declare", ""))


def call_in(row: OutboxMessage) -> StoredCall:
    """Do the same as ``stored_call()`` for a row of the outbox."""
    __traceback_hide__ = True
    return read_call(row.payload, {}, row.topic, row.message_id)


def as_stored(value: Any) -> Any:
    """Return the value as ``StoredCall.arguments()`` would, for example with Celery's form of a date."""
    return read_json(json.dumps(value))


def call_text(stored: Any, topic: str, message_id: UUID) -> str:
    """Return the text in the payload's field ``call``, decrypting it if necessary."""
    __traceback_hide__ = True
    if is_wrapper(stored):
        place = _place_of_call(topic, message_id)
        stored = read_json(open_member(stored[WRAPPER], keyring=keyring(), **place))
    return str(stored)


def _place_of_call(topic: str, message_id: UUID) -> dict[str, Any]:
    """Return the arguments that bind an encrypted task message to its outbox message."""
    return {"topic": topic, "message_id": message_id, "pointer": "/call"}
