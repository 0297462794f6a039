"""Let ``outbox_keys`` and ``outbox_reencrypt`` count and re-encrypt the fields in payloads.

All stored messages and task results are counted, but only unfinished messages are re-encrypted:
those that are pending or dead, or have a delivery that is. Any other message keeps its old key until
it is pruned. A message that a relay has leased is skipped until the next pass.

Encrypted fields are found by scanning the payload, not by reading its schema. Re-encryption
therefore works even if the message's event type has been removed.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from django.db.models import Case, Exists, F, Model, OuterRef, Q, TextField, When
from django.db.models.functions import Cast
from django.db.models.lookups import Contains

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.features import uses_sql
from django_outbox.encryption.conf import INDEX, keyring
from django_outbox.encryption.exceptions import EncryptionError, PlaintextFound, SubjectErased
from django_outbox.encryption.jwe import (
    WRAPPER,
    erased_member,
    is_erased_member,
    is_wrapper,
    member_binding,
    member_kid,
    member_subject_key,
    open_member,
    seal_member,
    wrap,
)
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.rotation import Census, Step, Task, UnchangedRow
from django_outbox.encryption.scanning.bulk_update import Change, in_statements, update_rows
from django_outbox.encryption.scanning.locations import databases_with, has_table, is_configured
from django_outbox.encryption.subjects.keys import secret_reader
from django_outbox.event_types.registry import UNSEALED_SECRETS, all_event_types, find_event_type
from django_outbox.event_types.sealing import CONTENT, find_encrypted_fields, is_foreign, tag_of
from django_outbox.event_types.sensitive_fields import Mark, Member
from django_outbox.messages.batches import first_within
from django_outbox.messages.routing import MAIL
from django_outbox.models import Delivery, DeliveryStatus, OutboxMessage, Status, TaskRun
from django_outbox.operations.personal_data.index_tags import has_stale_tag
from django_outbox.producer.validation import byte_length, json_text

_PENDING_OR_DEAD = Q(status__in=(Status.PENDING, Status.DEAD))
#: The number of rows read per query in a full scan. It is small because payloads can be large.
_CHUNK = 200
#: The most bytes of payloads in one batch, unless one payload is larger. An e-mail can have many megabytes.
_BATCH_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class _Row:
    pk: int
    message_id: UUID
    topic: str
    schema_version: int
    #: None if the payload has no field that is encrypted or should be encrypted.
    payload: Any = field(repr=False)
    index_tag: str
    is_unfinished: bool


class PayloadSource:
    """Lets the key management commands count, test and re-encrypt the encrypted fields of messages.

    It also covers the messages' blind index tags.
    """

    name = "django_outbox.outboxmessage.payload"
    columns: Sequence[tuple[type[Model], str]] = (
        (OutboxMessage, "payload"),
        (TaskRun, "return_value"),
    )
    marker: str = WRAPPER

    def databases(self) -> Iterable[str]:
        """Return the aliases of the outbox's database and of any other that has messages or task
        results.
        """
        home = outbox_alias()
        first = [home] if is_configured(home) and has_table(OutboxMessage, home) else []
        return dict.fromkeys([*first, *databases_with(OutboxMessage), *databases_with(TaskRun)])

    def try_decrypting(self, using: str, kids: Collection[str] = ()) -> Iterator[tuple[str, bool]]:
        """Try to decrypt sample fields, and yield each key id with whether decryption succeeded.

        The sample starts with the oldest unfinished messages. It continues until every key in
        ``kids`` has been tried, or no unfinished message is left.
        """
        __traceback_hide__ = True
        ring, tried = keyring(), Counter[str]()
        for position, row in enumerate(_rows(using, _unfinished(using))):
            if position >= _CHUNK and all(tried[kid] for kid in kids):
                return
            for member in _own_members(row):
                token = member.value[WRAPPER]
                kid = _kid_of(member.value)  # Without one, the census counts the field as damaged.
                if kid and tried[kid] < _CHUNK:
                    tried[kid] += 1
                    try:
                        place = member_binding(token) or member.binding(row.topic, row.message_id)
                        open_member(token, keyring=ring, **place)
                    except SubjectErased:
                        yield kid, True
                    except EncryptionError:
                        yield kid, False
                    else:
                        yield kid, True

    def census(self, using: str) -> Census:
        """Count the encrypted fields and index tags that use each key, without decrypting them."""
        kids: Counter[str] = Counter()
        index_kids: Counter[str] = Counter()
        for row in _rows(using, Q()):
            kids.update(_member_kids(row))
            if row.index_tag:
                index_kids[_tag_kid(row)] += 1
        kids.update(_result_kids(using))
        keyless = kids.pop("", 0)
        return Census(dict(kids), dict(index_kids), keyless)

    def remaining(self, task: Task) -> int:
        """Count the messages that the re-encryption run still has to update.

        These are the messages that a relay or a consumer still has to read, and that have a
        personal field in plaintext or under an old key. If ``task.index`` is set, messages with an
        outdated blind index tag are counted too.
        """
        unfinished = _unfinished(task.using)
        rows = _rows(task.using, _candidates(task, unfinished), unfinished)
        return sum(not _is_current(row, task) for row in rows)

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch of messages, starting after the row id ``after``.

        Return a ``Step`` with the counts and the ``after`` for the next call, which is None after
        the last batch. With ``task.dry_run``, the messages are only counted.
        """
        unfinished = _unfinished(task.using)
        batch, has_more = _batch(
            task.using, _candidates(task, unfinished), after or 0, task.limit, unfinished
        )
        outdated = [row.pk for row in batch if not _is_current(row, task)]
        end = batch[-1].pk if batch and has_more else None
        if task.dry_run or not outdated:
            return Step(end, len(outdated))
        changed, failures = self._reencrypt(outdated, task)
        return Step(end, changed, len(outdated) - changed - len(failures), tuple(failures))

    def _reencrypt(self, pks: list[int], task: Task) -> tuple[int, list[UnchangedRow]]:
        verify_for_writing(keyring(), task.using)
        database = database_for(task.using)
        # Skip rows that a relay has leased, and rows that another transaction has locked.
        locking = OutboxMessage.objects.using(task.using).filter(pk__in=pks, lease_token=None)
        if database.connection.features.has_select_for_update_skip_locked:
            locking = locking.select_for_update(skip_locked=True)
        columns = ("message_id", "topic", "schema_version", "payload", "index_tag", "size")
        fields = [OutboxMessage._meta.get_field(name) for name in columns[3:]]

        def seal() -> tuple[int, list[UnchangedRow]]:
            sealed, failures = list[OutboxMessage](), list[UnchangedRow]()
            with database.transaction_between_claims():
                for message in locking.only(*columns).all():
                    try:
                        _reencrypt_message(message, task)
                    except EncryptionError as error:
                        failures.append(UnchangedRow(message.pk, str(error)))
                    else:
                        sealed.append(message)
                for batch in in_statements(sealed, lambda message: message.size):
                    changes = [Change(m.pk, (m.payload, m.index_tag, m.size)) for m in batch]
                    update_rows(fields, changes, task.using)
            return len(sealed), failures

        return database.retrying(seal)


def _reencrypt_message(message: OutboxMessage, task: Task) -> None:
    __traceback_hide__ = True
    payload = message.payload
    before = byte_length(json_text(message.topic, payload))
    if any(_unsealed(message)):
        raise PlaintextFound(
            "a field that must be encrypted is stored in plaintext. Discard the message."
        )
    ring, secrets = keyring(), secret_reader(task.using)
    tokens, is_erased = [], False
    for member in list(find_encrypted_fields(payload)):
        if is_foreign(member, message.topic, message.message_id):
            continue
        token = member.value[WRAPPER]
        # A field that was copied from another event stays bound to that event's context.
        place = member_binding(token) or member.binding(message.topic, message.message_id)
        try:
            clear = open_member(token, keyring=ring, subject_secrets=secrets, **place)
        except SubjectErased:
            is_erased = True
            if is_erased_member(token):
                token = erased_member(keyring=ring, **place)
        else:
            if task.index:
                member.replace(json.loads(clear))
            if member_subject_key(token) is None:
                token = seal_member(clear, keyring=ring, **place)
        tokens.append((member, token))
    if task.index:
        message.index_tag = "" if is_erased else _new_tag(message, task)
    for member, token in tokens:
        member.replace(wrap(token))
    message.size += byte_length(json_text(message.topic, payload)) - before


def _new_tag(message: OutboxMessage, task: Task) -> str:
    """Return the message's blind index tag, computed with the index keyring's primary key.

    ``message.payload`` must already be decrypted. If the event type is missing or has no
    ``index_by``, return "" for a message without a tag, and raise ``EncryptionError`` for one with
    a tag.
    """
    if message.index_tag and message.topic.startswith(f"{MAIL}."):
        from django_outbox.mail.recipients import retag

        content = message.payload[CONTENT]  # It is JSON text if it was stored without a keyring.
        content = json.loads(content) if isinstance(content, str) else content
        return retag(message, content["recipients"], task.using)
    event_type = find_event_type(message.topic, message.schema_version)
    if event_type is not None and event_type.index_by:
        return tag_of(event_type, message.payload, task.using)
    if message.index_tag:
        raise EncryptionError(
            "the index tag cannot be recomputed without the message's event type. Register"
            f" {message.topic!r} version {message.schema_version} with index_by again, or"
            " wait until the message is published and pruned. To re-encrypt only its"
            " fields, run the command without --index."
        )
    return ""


# Reading.


def _rows(using: str, which: Q, unfinished: Q = _PENDING_OR_DEAD) -> Iterator[_Row]:
    after = 0
    while True:
        # Page by primary key, because a server-side cursor does not work through PgBouncer.
        chunk, has_more = _batch(using, which, after, _CHUNK, unfinished)
        yield from chunk
        if not chunk or not has_more:
            return
        after = chunk[-1].pk


def _batch(
    using: str, which: Q, after: int, limit: int, unfinished: Q = _PENDING_OR_DEAD
) -> tuple[list[_Row], bool]:
    """Return up to ``limit`` messages that match ``which``, after the id ``after``, and whether
    more may follow.

    The condition ``unfinished`` filters nothing. It determines each row's ``is_unfinished``.
    """
    if not after and not has_table(OutboxMessage, using):
        return [], False  # This database has only the task results.
    marked = {each.topic for each in all_event_types() if each.has_personal or each.index_by}
    # The condition is in the SELECT list instead of the WHERE clause, so that each batch is a
    # contiguous range of the primary key index.
    payload = Case(When(_may_be_sealed("payload") | Q(topic__in=marked), then=F("payload")))
    rows = OutboxMessage.objects.using(using).filter(which, pk__gt=after).order_by("pk")
    sizes = list(rows.values_list("pk", "size")[:limit])
    fitting = len(first_within(sizes, _BATCH_BYTES))
    is_unfinished = Case(When(unfinished, then=True), default=False)
    found = rows.values_list(
        "pk", "message_id", "topic", "schema_version", payload, "index_tag", is_unfinished
    )
    return [_Row(*values) for values in found[:fitting]], fitting < len(sizes) or fitting == limit


def _unfinished(using: str) -> Q:
    """Return the condition for the messages that a relay or a consumer still has to read."""
    if not (uses_sql(database_for(using).connection) and has_table(Delivery, using)):
        return _PENDING_OR_DEAD
    statuses = (DeliveryStatus.PENDING, DeliveryStatus.BLOCKED, DeliveryStatus.DEAD)
    deliveries = Delivery.objects.filter(message_id=OuterRef("message_id"), status__in=statuses)
    return _PENDING_OR_DEAD | Q(Exists(deliveries))


def _may_be_sealed(column: str) -> Q:
    """Return the condition that a JSON column's text contains the marker of an encrypted field."""
    # Omit the leading "$", because MongoDB would interpret the word as a field name.
    return Q(Contains(Cast(column, TextField()), WRAPPER[1:]))


def _candidates(task: Task, unfinished: Q) -> Q:
    """Return the condition for the messages that a re-encryption run inspects.

    These are the unfinished messages. If ``task.index`` is set, every message with a blind
    index tag is included too, because searches also find published messages.
    """
    return unfinished | ~Q(index_tag="") if task.index else unfinished


def _is_current(row: _Row, task: Task) -> bool:
    if task.index and has_stale_tag(row.topic, row.schema_version, row.payload, row.index_tag):
        return False
    if not row.is_unfinished:
        return True
    primary = keyring().primary.kid
    if any(kid != primary for kid in _member_kids(row)):
        return False
    return not task.index or not row.index_tag or _tag_kid(row) == keyring(INDEX).primary.kid


def _member_kids(row: _Row) -> Iterator[str]:
    """Yield the key id of each encrypted field, or "" if it is corrupt or in plaintext."""
    yield from (_kid_of(member.value) for member in _own_members(row))
    yield from ("" for _ in _unsealed(row))


def _kid_of(wrapper: Any) -> str:
    """Return the key id of an encrypted JSON value, or "" if the value is corrupt."""
    try:
        return member_kid(wrapper[WRAPPER])
    except EncryptionError:
        return ""


def _own_members(row: _Row | OutboxMessage) -> Iterator[Member]:
    """Yield the encrypted fields, except those that need a person's key or another service's key."""
    for member in find_encrypted_fields(row.payload):
        is_of_subject = member_subject_key(member.value[WRAPPER]) is not None
        if not is_of_subject and not is_foreign(member, row.topic, row.message_id):
            yield member


def _result_kids(using: str) -> Iterator[str]:
    """Yield the key id of each encrypted task result.

    Results are not re-encrypted. They are pruned on the same schedule as published messages.
    """
    if not has_table(TaskRun, using):
        return
    after = 0
    runs = TaskRun.objects.using(using).filter(_may_be_sealed("return_value")).order_by("pk")
    values = runs.values_list("pk", "return_value")
    while chunk := list[tuple[int, Any]](values.filter(pk__gt=after)[:_CHUNK]):
        yield from (_kid_of(value) for _, value in chunk if is_wrapper(value))
        after = chunk[-1][0]


def _tag_kid(row: _Row) -> str:
    return row.index_tag.partition(":")[0]


def _unsealed(message: _Row | OutboxMessage) -> Iterator[Any]:
    """Yield the fields that the schema marks as personal but that are stored in plaintext."""
    event_type = find_event_type(message.topic, message.schema_version)
    if event_type is not None and message.payload is not None:
        for member in event_type.sensitive_fields.members(message.payload, Mark.SENSITIVE):
            is_masked_secret = member.is_secret and member.value in UNSEALED_SECRETS
            if not is_wrapper(member.value) and not is_masked_secret:
                yield member
