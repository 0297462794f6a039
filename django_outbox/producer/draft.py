"""The steps that turn an event into a row: convert, validate and encrypt.

They run in every transaction that enqueues, so they avoid function calls for arguments that were
not given. Encryption is imported only when an event needs it. Error pages show local variables, so
every function that holds a payload sets ``__traceback_hide__``.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, cast
from uuid import UUID, uuid7

from django.db.models import Model

from django_outbox.conf import outbox_settings
from django_outbox.context import current_context
from django_outbox.databases import database_for
from django_outbox.databases.row_locks import AggregateRow, row_of
from django_outbox.databases.rows import NewMessage
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.encryption.subjects import Subject
from django_outbox.encryption.wrapper import WRAPPER
from django_outbox.event_types.adapters import plain_payload
from django_outbox.event_types.registry import EventType
from django_outbox.exceptions import (
    InvalidIdentifier,
    InvalidMessageId,
    InvalidPayload,
    InvalidSchedule,
    MessageTooLarge,
    NoRoute,
)
from django_outbox.messages import HeaderValue, priority_in
from django_outbox.messages.routing import (
    DJANGO_TASKS,
    EVENT_KINDS,
    Kind,
    Ordering,
    Routes,
    niceness_of,
)
from django_outbox.models import OutboxMessage
from django_outbox.observers import carried_headers, is_observed
from django_outbox.producer.storing import Prepared, instance_of
from django_outbox.producer.validation import (
    AGGREGATE_TYPE_LENGTH,
    Aggregate,
    aggregate_of,
    byte_length,
    check_annotations,
    check_class,
    check_declared,
    check_encrypted_fields,
    check_marked_elsewhere,
    check_payload,
    check_untyped_payload,
    due_of,
    event_type_of,
    headers_of,
    identifier_of,
    json_text,
    message_id_of,
    refuse_oversized,
    schema_version_of,
    sequence_of,
    with_priority,
    write_json,
)
from django_outbox.tenants import (
    TENANT_HEADER,
    enqueuing_tenant,
    own_id,
    scoped_name,
    sharing_tenant,
)

#: The ``available_at`` and ``delay`` of an event that is due at once.
_AT_ONCE = (None, timedelta(0))
_EVENT = Kind.EVENT.value
_DEBEZIUM = Kind.DEBEZIUM.value
_TASKS = f"{DJANGO_TASKS}."
_NO_UUID_FOR_MARIADB = (
    "has bits that MariaDB's UUID type refuses, as about one in four ULIDs and digests do. Derive all"
    " such ids with uuid.uuid5(), as in uuid5(NAMESPACE_URL, str(your_id))."
)
_PUBLISHED_AT_ONCE = (
    "Debezium publishes this topic immediately, so it cannot be delayed. Remove this argument, or set"
    " 'published_by': 'relay' in the topic's route."
)

#: The JSON text of a payload contains this string if the payload has an encrypted field.
_ENCRYPTED_FIELD = f'"{WRAPPER}"'


class Draft:
    """An event on its way to the outbox.

    Call ``convert()``, ``validate()``, ``encrypt()`` and ``finish()``, in this order. The constructor
    and each of these steps raise a ``RefusedMessage`` for the first problem that they find.
    """

    def __init__(
        self,
        alias: str,
        topic: str,
        payload: Any,
        aggregate: Aggregate,
        sequence: int | None,
        message_id: UUID | str | None,
        headers: Mapping[str, HeaderValue] | None,
        correlation_id: str | UUID,
        causation_id: str | UUID,
        available_at: datetime | None,
        delay: timedelta | float | None,
        schema_version: int,
        priority: int,
    ) -> None:
        """Check the arguments of ``enqueue`` other than the payload. ``alias`` is the outbox's database."""
        __traceback_hide__ = True
        settings = outbox_settings()
        self.alias = alias
        self.topic = topic
        self.limit = settings.max_message_bytes
        self.given = payload
        """The payload as the caller has passed it."""
        self.payload = payload
        """The payload after the latest step."""

        route = settings.routes.route_for(topic)
        if route is None or route.kind not in EVENT_KINDS:
            raise _no_route(topic, settings.routes)
        self.kind = _DEBEZIUM if route.kind is Kind.DEBEZIUM else _EVENT
        self.routed_to = route.stored_publishers
        self.schema_version = schema_version_of(topic, schema_version)
        if type(payload) is not dict:
            check_class(topic, schema_version, type(payload))

        self.is_fresh = message_id is None
        self.message_id = uuid7() if message_id is None else message_id_of(topic, message_id)
        self.aggregate_type, self.aggregate_id = aggregate_of(topic, aggregate)
        self.aggregate_row: AggregateRow | None = None
        """The row that the INSERT locks first."""
        if isinstance(aggregate, Model) and route.ordering is not Ordering.NONE:
            self.aggregate_row = row_of(aggregate, alias)
        if priority != 0:
            headers = with_priority(topic, headers, priority)
        tenant = enqueuing_tenant()
        if tenant is not None:
            own_headers, _ = headers_of(topic, headers)
            headers = {**own_headers, TENANT_HEADER: tenant}
            if message_id is not None:
                # Tenants that share the outbox may choose the same id.
                self.message_id = own_id(self.message_id, sharing_tenant(OutboxMessage))
            if self.aggregate_id:
                self.aggregate_type = stored_aggregate_type(topic, self.aggregate_type)
        if not (self.is_fresh or database_for(alias).accepts_uuid(self.message_id)):
            raise InvalidMessageId(topic, "message_id", _NO_UUID_FOR_MARIADB)
        self.sequence = None if sequence is None else sequence_of(topic, sequence)

        self.due: tuple[datetime | None, timedelta] = _AT_ONCE
        if available_at is not None or delay is not None:
            if route.kind is Kind.DEBEZIUM:
                field = "delay" if available_at is None else "available_at"
                raise InvalidSchedule(topic, field, _PUBLISHED_AT_ONCE)
            self.due = due_of(topic, available_at, delay)

        if is_observed():
            headers = carried_headers(topic, self.message_id, headers)
        self.headers: dict[str, HeaderValue] = {}
        self.headers_text = "{}"
        if headers:
            self.headers, self.headers_text = headers_of(topic, headers)
        handling = current_context()
        self.correlation_id = handling.correlation_id
        self.causation_id = handling.causation_id
        if correlation_id:
            self.correlation_id = identifier_of(topic, "correlation_id", correlation_id)
        if causation_id:
            self.causation_id = identifier_of(topic, "causation_id", causation_id)

        self.event_type = event_type_of(topic, schema_version)
        self.text = ""
        self.encrypted_text = ""
        self.index_tag = ""
        self.tree: Any = None
        """A copy of the payload that is decoded from ``text``, which is in plaintext. Its dates are
        strings, and encrypting it leaves the caller's data alone.
        """
        self.subject: Subject | None = None
        """The person whose key the event needs."""

    @property
    def has_subject(self) -> bool:
        """Whether ``encrypt()`` may lock or create a person's key."""
        return self.event_type is not None and self.event_type.subject is not None

    def convert(self) -> None:
        """Convert an instance of an event type to plain values, and the payload to JSON text."""
        __traceback_hide__ = True
        if self.event_type is not None:
            if type(self.given) is not dict:
                refuse_oversized(self.topic, self.given)
            try:
                self.payload = plain_payload(self.given, self.event_type.sensitive_fields.protect)
            except ValueError as error:
                raise InvalidPayload(self.topic, "payload", str(error)) from None
        self.text = json_text(self.topic, self.payload, is_event=True, limit=self.limit)

    def validate(self) -> None:
        """Validate the payload against its event type, and refuse fields of erased persons.

        A field that another service has encrypted for a different event is refused too.
        """
        __traceback_hide__ = True
        event_type = self.event_type
        has_encrypted = _ENCRYPTED_FIELD in self.text
        if event_type is None:
            check_untyped_payload(self.topic, self.text)
            if not has_encrypted:
                return
        if event_type is not None and event_type.subject is not None:
            from django_outbox.event_types.sealing import find_erased_fields

            if any(find_erased_fields(self.payload)):
                reason = "the payload has an erased value. Pass None or leave the field out."
                raise SubjectErased(reason, place=self.topic)
        self.tree = json.loads(self.text)
        is_copy = self.payload is not self.given
        if has_encrypted:
            check_encrypted_fields(self.topic, self.message_id, self.tree, is_copy=is_copy)
        if event_type is not None:
            check_payload(event_type, self.tree, self.aggregate_id, self.sequence)
            if is_copy:
                check_annotations(event_type, self.given, self.tree)
            check_declared(event_type, self.given, self.tree)
            check_marked_elsewhere(event_type, self.text, self.tree)

    def encrypt(self, *, fetches_key: bool = True) -> None:
        """Compute the blind index tag, and encrypt the personal fields.

        If ``fetches_key`` is false and the event needs a person's key, a random key is used
        instead. That gives the row its final size. The caller must then call ``encrypt_again()``.
        """
        __traceback_hide__ = True
        event_type = self.event_type
        if event_type is None:
            return
        if not (event_type.has_personal or event_type.index_by or event_type.subject):
            return
        from django_outbox.event_types.sealing import encrypt_payload

        self.index_tag, self.subject = encrypt_payload(
            event_type, self.tree, self.message_id, self.alias, fetches_key=fetches_key
        )
        if event_type.has_personal:
            # The plaintext is already validated. Encryption adds one level, and MAX_DEPTH leaves room for it.
            self.payload = self.tree
            self.encrypted_text = write_json(self.tree)

    def finish(self) -> Prepared:
        """Check the final size, and return the row to insert and its ``OutboxMessage``."""
        __traceback_hide__ = True
        text = self.encrypted_text or self.text
        size = byte_length(text) + byte_length(self.headers_text)
        if size > self.limit:
            raise MessageTooLarge(self.topic, size, self.limit)
        niceness = None
        routed_to = self.routed_to
        if self.topic.startswith(_TASKS):
            niceness = niceness_of(self.payload)
            routed_to = ""  # A task runs in one place, whichever the relay's route names.
        elif self.headers:
            niceness = -priority_in(self.headers) or None
        row = NewMessage(
            self.message_id,
            self.topic,
            self.schema_version,
            self.aggregate_type,
            self.aggregate_id,
            self.sequence,
            text,
            self.headers_text,
            self.correlation_id,
            self.causation_id,
            size,
            self.index_tag,
            self.kind,
            niceness,
            routed_to,
            *self.due,
            self.is_fresh,
            self.aggregate_row,
        )
        return row, instance_of(row, self.payload, self.headers, self.alias)


def _no_route(topic: str, routes: Routes) -> NoRoute:
    patterns = [route.pattern for route in routes.of_kind(*EVENT_KINDS).routes]
    return NoRoute(
        topic,
        "topic",
        "no pattern of OUTBOX['ROUTES'] matches it, so no publisher would ever send it. Add a route,"
        f" or use a topic that matches one of {patterns}.",
    )


def encrypt_again(batch: list[Prepared], drafts: Mapping[int, Draft], alias: str) -> list[Prepared]:
    """Encrypt the events of a batch that have a random key with their real keys, and return the batch.

    ``drafts`` has these events by their position in the batch.
    """
    __traceback_hide__ = True
    if not drafts:
        return batch
    from django_outbox.event_types.sealing import encrypt_fields, keys_for, mark_as_erased

    wanted = [draft.subject for draft in drafts.values() if draft.subject is not None]
    for (position, draft), key in zip(drafts.items(), keys_for(wanted, alias), strict=True):
        row, message = batch[position]
        message.payload = json.loads(draft.text)
        event_type = cast("EventType", draft.event_type)
        if key is None:
            mark_as_erased(event_type, message.payload, row.message_id, alias)
            message.index_tag = ""
        else:
            encrypt_fields(event_type, message.payload, row.message_id, alias, key)
        text = write_json(message.payload)
        message.size = byte_length(text) + byte_length(draft.headers_text)
        encrypted_row = row._replace(payload=text, size=message.size, index_tag=message.index_tag)
        batch[position] = (encrypted_row, message)
    return batch


def stored_aggregate_type(topic: str, given: str) -> str:
    """Return the aggregate type as it is stored: ``given``, or ``given@tenant`` in a shared outbox.

    The tenant's name keeps one tenant's messages from blocking those of another tenant. Raise
    ``InvalidIdentifier`` if the result is too long. ``topic`` is used only in that error.
    """
    stored = scoped_name(given, sharing_tenant(OutboxMessage))
    if len(stored) > AGGREGATE_TYPE_LENGTH:
        max_length = AGGREGATE_TYPE_LENGTH - len(stored) + len(given)
        reason = f"may have at most {max_length} characters, because the tenant's name is appended."
        raise InvalidIdentifier(topic, "aggregate type", reason)
    return stored
