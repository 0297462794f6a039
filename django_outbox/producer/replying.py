"""``reply()``, which sends an event in answer to a message unless its receivers already have it.

Two things keep a reply from being repeated. Its ``Reply`` row lets a later run of the handler skip it. If a
restore has lost that row, the reply gets the same id again, and the receiver's inbox skips it. That works
with any receiver that skips duplicates.

The id is derived from the sender, the message, the content without its personal fields, and a revision. The
revision counts the earlier replies with that content, so a correction always has a new id. The derivation
must never change.

With a number for each reply, the first correction after a restore would get the id of the first
reply. With the previous reply's id in it, a restore would repeat the latest correction. Personal
fields in the id would let anybody test a guess, and a key for them would change the id when it is
rotated. A receiver that compares replies would need this package and the keys.

The consumer's name is part of the id, so that two consumers can give equal replies. A renamed
consumer therefore replies again if it is forced to run again.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from typing import Any, Final, TypedDict, Unpack, overload
from uuid import UUID

from django.conf import settings
from django.db import NotSupportedError
from django.db.models import F, Max
from django.utils import timezone
from django.utils.crypto import salted_hmac

from django_outbox.conf import outbox_settings
from django_outbox.consumers.effect import caused_by
from django_outbox.consumers.replies import Run, current_run, short_hash
from django_outbox.context import current_context, fitted
from django_outbox.databases import Database, compat
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.loading import messages_of
from django_outbox.encryption.wrapper import WRAPPER
from django_outbox.event_types.adapters import EventInstance, plain_payload
from django_outbox.exceptions import DuplicateMessageId, InvalidPayload
from django_outbox.messages import HeaderValue, Message
from django_outbox.models import OutboxMessage, Reply
from django_outbox.producer.enqueuing import enqueue
from django_outbox.producer.event import NO_PAYLOAD, named_by_class, version_of
from django_outbox.producer.placement import database_for_event
from django_outbox.producer.validation import (
    Aggregate,
    aggregate_of,
    event_type_of,
    headers_of,
    json_text,
    refuse_oversized,
    schema_version_of,
    sequence_of,
    topic_of,
)
from django_outbox.tenants import (
    TENANT_HEADER,
    current_tenant,
    in_tenant_of,
    tenant_of,
    unscoped,
)

#: The sender of a reply outside any handler or task.
_OUTSIDE: Final = "(outside)"
#: The aggregate type of a reply to a message that has none.
_MESSAGE: Final = "message"
_SALT: Final = "django_outbox.reply"
_NOT_ON_MONGODB: Final = (
    "reply() needs an SQL database. On MongoDB, call enqueue() with on_conflict='ignore' and a"
    " message_id that you derive from the message's id, the topic and a revision number."
)


class ReplyOptions(TypedDict, total=False):
    """The types of the keyword arguments that both signatures of ``reply`` share."""

    aggregate: Aggregate
    sequence: int | None
    headers: Mapping[str, HeaderValue] | None
    schema_version: int | None
    priority: int | None


@overload
def reply(
    message: Message | OutboxMessage, topic: str, payload: Any, **options: Unpack[ReplyOptions]
) -> OutboxMessage | None: ...


@overload
def reply(
    message: Message | OutboxMessage, topic: EventInstance, **options: Unpack[ReplyOptions]
) -> OutboxMessage | None: ...


def reply(
    message: Message | OutboxMessage,
    topic: str | EventInstance,
    payload: Any = NO_PAYLOAD,
    *,
    aggregate: Aggregate = None,
    sequence: int | None = None,
    headers: Mapping[str, HeaderValue] | None = None,
    schema_version: int | None = None,
    priority: int | None = None,
) -> OutboxMessage | None:
    """Enqueue an event in reply to a message, in the current transaction or else in a new one.

    The reply has the message's aggregate, correlation id, tenant and priority, and the message as its
    cause. If the handler runs again, an equal reply has no second effect, and a different one arrives
    after the first.

    One run can send several replies, even equal ones. Each consumer, with its ``on_give_up``, has its own replies. Outside a
    handler or task, each call corrects the previous call from outside.

    :param message: The message that the handler got, or its row in the outbox.
    :param topic: The reply's topic, or an instance of an event type.
    :param payload: As for ``enqueue()``.
    :param aggregate: Replaces the message's aggregate. If there is neither, the message itself is the
        aggregate, so that its replies keep their order.
    :param sequence: As for ``enqueue()``. The message's sequence is not copied, because ``drop_stale``
        would drop a correction.
    :param headers: As for ``enqueue()``. Other headers alone do not make a reply a correction.
    :param schema_version: As for ``enqueue()``.
    :param priority: Replaces the message's priority.
    :returns: The saved ``OutboxMessage``, or None if this reply has already been enqueued.
    :raises RefusedMessage: An argument is invalid. No event was written, and the transaction can continue.
    :raises django.db.NotSupportedError: The outbox is on MongoDB.
    """
    __traceback_hide__ = True
    message = _as_handled(message)
    if payload is NO_PAYLOAD:
        topic, payload = named_by_class(topic)
    topic = topic_of(topic)
    if schema_version is None:
        schema_version = version_of(topic, payload)
    if aggregate is None:
        aggregate = _aggregate_for(message)
    if TENANT_HEADER in message.headers:  # Only a project with tenants adds this header itself.
        own_headers, _ = headers_of(topic, headers)
        headers = {**own_headers, TENANT_HEADER: message.headers[TENANT_HEADER]}
    send = partial(
        enqueue,
        topic,
        payload,
        aggregate=aggregate,
        sequence=sequence,
        headers=headers,
        schema_version=schema_version,
        priority=message.priority if priority is None else priority,
    )
    run = current_run() or Run(current_context().consumer or _OUTSIDE)
    is_in_tenant = tenant_of(message) in (None, current_tenant())
    with nullcontext() if is_in_tenant else in_tenant_of(message), caused_by(run.sender, message):
        database = database_for_event()
        if not uses_sql(database.connection):
            raise NotSupportedError(_NOT_ON_MONGODB)
        content = _Content(topic, payload, schema_version, aggregate, sequence)
        # A savepoint is not needed, because enqueue() refuses an event before it writes.
        is_open = compat.blocks_outside_tests(database.connection) > 0
        with nullcontext() if is_open else database.atomic():
            replies = _Replies(database, run, message)
            with suppress(DuplicateMessageId):
                return replies.send_if_new(content, send)
            # Another worker has just replied, and its row can be read now.
            return replies.send_if_new(content, send)


def _as_handled(message: object) -> Message:
    """Return the message with the ids and the aggregate that a handler sees."""
    __traceback_hide__ = True
    if isinstance(message, OutboxMessage):
        rows = OutboxMessage.objects.using(message._state.db).filter(pk=message.pk)
        found = messages_of(rows)
        if not found:
            raise OutboxMessage.DoesNotExist(f"The message {message.message_id} is not stored.")
        [message] = found
    if not isinstance(message, Message):
        raise TypeError(
            "The first argument of reply() must be the Message or OutboxMessage to reply to, not"
            f" {type(message).__name__}."
        )
    return unscoped(message.identified())


def _aggregate_for(message: Message) -> tuple[str, str]:
    if message.is_ordered:
        return message.aggregate_type, message.aggregate_id
    return _MESSAGE, str(message.id)


class _Content:
    """The parts of a reply in which a correction differs."""

    def __init__(
        self, topic: str, payload: Any, version: int, aggregate: Aggregate, sequence: int | None
    ) -> None:
        __traceback_hide__ = True
        version = schema_version_of(topic, version)
        event_type = event_type_of(topic, version)
        if event_type is not None:
            if type(payload) is not dict:
                refuse_oversized(topic, payload)
            try:
                payload = plain_payload(payload, event_type.sensitive_fields.protect)
            except ValueError as error:
                raise InvalidPayload(topic, "payload", str(error)) from None
        text = json_text(topic, payload, is_event=True, limit=outbox_settings().max_message_bytes)
        self._payload = json.loads(text)
        masked = self._payload
        if (event_type and event_type.has_personal) or f'"{WRAPPER}"' in text:
            from django_outbox.event_types.sealing import masked_payload  # It loads cryptography.

            masked = masked_payload(topic, self._payload)
        self._has_personal = masked != self._payload
        self._event_type = event_type
        if sequence is not None:
            sequence = sequence_of(topic, sequence)
        parts = [topic, version, aggregate_of(topic, aggregate), sequence, masked]
        self.public = json.dumps(parts, sort_keys=True)
        """The content without the values of its personal fields."""

    def fingerprints(self, alias: str, salt: str) -> list[str]:
        """Return the values that ``Reply.fingerprint`` may have. The first is the one to store."""
        __traceback_hide__ = True
        secrets = self._secrets(alias) if self._has_personal else []
        if not secrets:
            return [""]
        text = salt + json.dumps(self._payload, sort_keys=True)
        return [f"{_keyed(salt, secret)[:8]}:{_keyed(text, secret)[:32]}" for secret in secrets]

    def _secrets(self, alias: str) -> list[str | bytes]:
        """Return the keys of the fingerprint. With a person's key, an erasure also ends its use."""
        __traceback_hide__ = True
        from django_outbox.event_types.sealing import keys_for, subject_in

        subject = subject_in(self._event_type, self._payload) if self._event_type else None
        if subject is None:
            return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
        return [key.secret for key in keys_for([subject], alias) if key]

    def may_equal_stored(self, alias: str, message_id: UUID) -> bool:
        """Return False if the outbox has this message, and its decrypted payload differs."""
        __traceback_hide__ = True
        from django_outbox.deliveries.duplicates import are_equal  # It loads cryptography.

        stored = OutboxMessage.objects.using(alias).filter(message_id=message_id)
        return all(are_equal(self._payload, each.payload) for each in stored.only("payload"))


def _keyed(text: str, secret: str | bytes) -> str:
    __traceback_hide__ = True
    return salted_hmac(_SALT, text, secret, algorithm="sha256").hexdigest()


class _Replies:
    """The replies of one sender to one message, as one run sees them in a transaction."""

    def __init__(self, database: Database, run: Run, message: Message) -> None:
        self._database = database
        self._sender = run.sender
        self._handled_id = message.id
        tenant = message.headers.get(TENANT_HEADER, current_tenant())
        # The topic tells two messages with the same id apart, as in the durable inbox.
        self._name = json.dumps([tenant, run.sender, str(message.id), message.topic])
        self._prefix = short_hash(self._name)
        self._table = Reply.objects.using(database.alias)
        self._rows = self._table.beginning_with(self._prefix).filter(handled_id=message.id)
        if not database.connection.features.has_select_for_update:
            # SQLite waits for its write lock only if the transaction has not read yet.
            self._table.filter(pk="").update(sender=F("sender"))
        place = database.alias, self._prefix
        if place not in run.times:
            run.times[place] = self._begin()
        self._time = run.times[place]

    def _begin(self) -> datetime:
        """Give the run a later time than all earlier runs, even if this machine's clock is behind."""
        time = timezone.now()
        latest = self._rows.aggregate(latest=Max("last_run_at"))["latest"]
        if latest is not None:
            time = max(time, latest + timedelta(microseconds=1))
        return time

    def send_if_new(
        self, content: _Content, send: Callable[..., OutboxMessage]
    ) -> OutboxMessage | None:
        """Call ``send`` with the reply's id, unless an equal reply still stands."""
        __traceback_hide__ = True
        beginning = self._prefix + short_hash(content.public)
        fingerprints = content.fingerprints(self._database.alias, beginning)
        similar = list(self._rows.beginning_with(beginning).order_by("-digest"))
        equal = [row for row in similar if self._is_equal(row, content, fingerprints)]
        time = self._time
        if standing := self._standing(equal):
            row = self._table.filter(pk=standing.pk)
            row.update(last_run_at=time, fingerprint=fingerprints[0])
            return None
        revision = int(similar[0].digest.removeprefix(beginning), 16) + 1 if similar else 0
        sent = send(message_id=self._id_of(content, revision))
        new = Reply(
            digest=f"{beginning}{revision:08x}",
            sender=fitted(self._sender),
            handled_id=self._handled_id,
            message_id=sent.message_id,
            fingerprint=fingerprints[0],
            first_run_at=time,
            last_run_at=time,
        )
        self._database.insert_missing([new])
        return sent

    def _is_equal(self, row: Reply, content: _Content, fingerprints: list[str]) -> bool:
        """Return whether the personal fields of a reply with the same public content are equal too."""
        __traceback_hide__ = True
        key, _, _ = row.fingerprint.partition(":")
        if any(each.startswith(key) for each in fingerprints):
            return row.fingerprint in fingerprints
        # The key has changed or was erased since.
        return content.may_equal_stored(self._database.alias, row.message_id)

    def _standing(self, equal: list[Reply]) -> Reply | None:
        """Return the one of these equal replies that need not be sent again. They come newest first."""
        time = self._time
        # A run that gives one reply twice needs two rows for it.
        own = next((row for row in equal if row.last_run_at != time), None)
        if own is None:
            return None
        # A newer reply has replaced this one if a later run gave it instead, unless this run gives both.
        newer = self._rows.filter(first_run_at__gt=own.first_run_at)
        replacing = newer.filter(last_run_at__gt=own.last_run_at).exclude(last_run_at=time)
        return None if replacing.exists() else own

    def _id_of(self, content: _Content, revision: int) -> UUID:
        parts = [outbox_settings().source, self._name, content.public, revision]
        # Consumers keep an id of version 4, so the reply has the same id in both services.
        return UUID(bytes=sha256(json.dumps(parts).encode()).digest()[:16], version=4)
