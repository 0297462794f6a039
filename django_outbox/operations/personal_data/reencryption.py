"""Let ``outbox_keys`` and ``outbox_reencrypt`` count and re-encrypt the fields in payloads.

Every stored message is counted and re-encrypted, whatever its state, because a finished one can be
replayed or restored. A message that a relay has leased is skipped until the next pass.

The state only decides how serious a value is that cannot be decrypted. In a message that waits or is
dead, it fails the run. In a finished message it is skipped, and the inventory reports it.

Encrypted fields are found by scanning the payload, not by reading its schema. Re-encryption
therefore works even if the message's event type has been removed.

The fields of a received event stay as they have arrived, and are counted against the sender's keys. Only
those in plaintext get this project's key. Stored events can have such fields, for example if one is marked later.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

from django.db.models import Case, F, Model, OuterRef, Q, TextField, When

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.bounded import has_none
from django_outbox.databases.features import uses_sql
from django_outbox.encryption.conf import INDEX, keyring, keyring_if_configured
from django_outbox.encryption.exceptions import EncryptionError, PlaintextFound, SubjectErased
from django_outbox.encryption.jwe import (
    WRAPPER,
    MemberHeader,
    member_header,
    member_prefix,
    open_member,
    seal_member_as_receiver,
    wrap,
)
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.keyrings import Keyring
from django_outbox.encryption.rotation import Census, Source, Step, Task, UnchangedRow
from django_outbox.encryption.scanning.bulk_update import Change, in_statements, update_rows
from django_outbox.encryption.scanning.locations import databases_with
from django_outbox.event_types.call_arguments import (
    encrypted_argument,
    is_call,
    is_encrypted_argument,
)
from django_outbox.event_types.plaintext import (
    is_plaintext,
    plaintext_fields,
    plaintext_in_envelope,
)
from django_outbox.event_types.registry import all_event_types, find_event_type
from django_outbox.event_types.sealing import CONTENT, find_encrypted_fields, is_foreign, tag_of
from django_outbox.event_types.sensitive_fields import Mark, Member
from django_outbox.exceptions import MessageTooLarge
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.messages import canonical_id
from django_outbox.messages.batches import first_within
from django_outbox.messages.routing import MAIL, Kind
from django_outbox.models import Delivery, OutboxMessage, Status, TaskRun
from django_outbox.operations.personal_data.index_tags import has_stale_tag
from django_outbox.operations.personal_data.task_reencryption import (
    AfterResult,
    Contents,
    encrypted_content,
    may_be_encrypted,
    reencrypt_results,
    remaining_results,
    result_kids,
)
from django_outbox.operations.personal_data.tokens import (
    NeededKey,
    Secrets,
    can_decrypt,
    census_of,
    imported_key,
    may_need_keyring,
    renewed,
    secrets_in,
)
from django_outbox.parts import has_keyring

_PENDING_OR_DEAD = Q(status__in=(Status.PENDING, Status.DEAD))
_NO_KEY = NeededKey("")
#: The number of rows read per query in a full scan.
_CHUNK = 4000
#: The number of messages, and of fields with each key, that a test of the keys tries.
_SAMPLE = 200
#: The most bytes of payloads in one batch, unless one payload is larger. An e-mail can have many megabytes.
_BATCH_BYTES = 64 * 1024 * 1024


@dataclass(slots=True)  # A frozen class is three times slower to create.
class _Row:
    pk: int
    message_id: str
    kind: str
    topic: str
    schema_version: int
    #: None if the payload has no field that is encrypted or should be encrypted.
    payload: Any = field(repr=False)
    index_tag: str
    is_unfinished: bool
    #: Whether it is a call, a task or a mail from before its encryption was turned on.
    has_plaintext: bool
    #: Whether it is a call of a consumer task, whose whole payload the keyring should encrypt.
    is_call: bool
    #: It reads the persons' keys of the row's whole batch at once.
    secrets: Secrets = field(repr=False)


@dataclass(slots=True, repr=False)
class _Field:
    """An encrypted field of a message."""

    member: Member
    token: str
    header: MemberHeader
    foreign_topic: str
    """The topic of another service's event in which the field has arrived, or ""."""


class PayloadSource:
    """Lets the key management commands count, test and re-encrypt the encrypted fields of messages.

    It also covers the messages' blind index tags, and the results of Django's tasks.
    """

    name = "django_outbox.outboxmessage.payload"
    columns: Sequence[tuple[type[Model], str]] = (
        (OutboxMessage, "payload"),
        (TaskRun, "return_value"),
    )
    marker: str = WRAPPER
    reports_all_work = True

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
        keyring()  # A keyring that cannot be loaded is an error, and not a failed value.
        tried = Counter[str]()
        for position, row in enumerate(_rows(using, _unfinished(using))):
            if position >= _SAMPLE and all(tried[kid] for kid in kids):
                return
            for own in _own_fields(row):
                kid = own.header.kid  # Without one, the census counts the field as damaged.
                if kid and tried[kid] < _SAMPLE:
                    tried[kid] += 1
                    yield kid, can_decrypt(own.token)

    def census(self, using: str) -> Census:
        """Count the encrypted fields, task results and index tags that use each key."""
        return _census(_rows(using, Q()), result_kids(using))

    def census_of_unfinished(self, using: str) -> Census:
        """Count only the fields and index tags of the messages that wait or are dead."""
        return _census(_rows(using, _unfinished(using)), ())

    def remaining(self, task: Task) -> int:
        """Count the messages and task results that are in plaintext or under an old key.

        If ``task.index`` is set, messages with an outdated blind index tag are counted too.
        """
        rows = _rows(task.using, Q(), _unfinished(task.using))
        return sum(_is_outdated(row, task) for row in rows) + remaining_results(task.using)

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch of messages after the row id ``after``, and then of task results.

        Return a ``Step`` with the counts and the ``after`` for the next call, which is None after
        the last batch. With ``task.dry_run``, the messages are only counted.
        """
        if isinstance(after, AfterResult):
            return reencrypt_results(task, after)
        batch, last = _batch(task.using, Q(), after or 0, task.limit, _unfinished(task.using))
        outdated = {row.pk: row for row in batch if _is_outdated(row, task)}
        end = AfterResult() if last is None else last
        if task.dry_run or not outdated:
            return Step(end, len(outdated))
        changed, failures = self._reencrypt(outdated, task)
        return Step(end, changed, len(outdated) - changed - len(failures), tuple(failures))

    def _reencrypt(self, rows: dict[int, _Row], task: Task) -> tuple[int, list[UnchangedRow]]:
        verify_for_writing(keyring(), task.using)
        database = database_for(task.using)
        contents = Contents()
        # Skip rows that a relay has leased, and rows that another transaction has locked.
        locking = OutboxMessage.objects.using(task.using).filter(
            pk__in=list(rows), lease_token=None
        )
        if database.connection.features.has_select_for_update_skip_locked:
            locking = locking.select_for_update(skip_locked=True)
        fields = [OutboxMessage._meta.get_field(name) for name in ("payload", "index_tag", "size")]

        def seal() -> tuple[int, list[UnchangedRow]]:
            __traceback_hide__ = True
            changes, failures = list[Change](), list[UnchangedRow]()
            with database.transaction_between_claims():
                # An erasure may have changed a message, or destroyed a key, since the batch was read.
                locked = list(locking.values_list("pk", "payload", "index_tag", "size", "event_id"))
                secrets = secrets_in([payload for _, payload, *_ in locked], task.using)
                for pk, payload, tag, size, event_id in locked:
                    row = rows[pk]
                    row.payload = payload
                    row.index_tag = tag
                    row.secrets = secrets
                    try:
                        growth = _reencrypt_message(row, event_id, task, contents)
                    except (EncryptionError, MessageTooLarge) as error:
                        failures.append(UnchangedRow(pk, str(error)))
                    else:
                        changes.append(
                            Change(pk, (row.payload, row.index_tag, max(0, size + growth)))
                        )
                for batch in in_statements(changes, lambda change: change.new[-1]):
                    update_rows(fields, batch, task.using)
            return len(changes), failures

        return database.retrying(seal)


def _reencrypt_message(row: _Row, event_id: str | None, task: Task, contents: Contents) -> int:
    """Renew the row's payload and index tag in place, and return by how many bytes it has grown."""
    __traceback_hide__ = True
    # The checks of every migrate import this module, but write nothing.
    from django_outbox.producer.packed import refuse_unstorable
    from django_outbox.producer.validation import byte_length, write_json

    payload, topic = row.payload, row.topic
    is_own = row.kind != Kind.RECEIVED
    if is_own and row.is_unfinished and any(_unsealed(row)):
        raise PlaintextFound(
            "a field that must be encrypted is stored in plaintext. Discard the message."
        )
    growth = 0
    for own in _own_fields(row):
        try:
            token = renewed(own.token)
        except EncryptionError:
            if row.is_unfinished:
                raise
        else:
            own.member.replace(wrap(token))
            growth += len(token) - len(own.token)
    if not is_own or contents.plaintext_in(topic, payload):
        growth -= byte_length(write_json(payload))
        if not is_own:
            _encrypt_received(row, canonical_id(event_id or ""))
        if row.is_call and _is_plain_argument(payload):
            place = topic, canonical_id(event_id or "")
            payload = row.payload = encrypted_argument(write_json(payload), *place, task.using)
            refuse_unstorable(database_for(task.using), topic, write_json(payload))
        if name := contents.plaintext_in(topic, payload):
            payload[name] = encrypted_content(
                payload[name], name, topic, row.message_id, task.using
            )
        growth += byte_length(write_json(payload))
    if is_own and task.index and (row.is_unfinished or _is_indexed(row)):
        row.index_tag = _new_tag(row, task.using)
    return growth


def _is_plain_argument(payload: Any) -> bool:
    return payload is not None and not is_encrypted_argument(payload)


def _encrypt_received(row: _Row, event_id: str) -> None:
    """Encrypt the personal and forbidden fields that have arrived in plaintext."""
    __traceback_hide__ = True
    for member in _unsealed(row):
        place = member.binding(row.topic, event_id)
        token = seal_member_as_receiver(json.dumps(member.value), keyring=keyring(), **place)
        member.replace(wrap(token))


def _decrypted(row: _Row) -> Any:
    """Return a copy of the payload in which all fields but those of other services are decrypted."""
    __traceback_hide__ = True
    payload = deepcopy(row.payload)
    for member in list(find_encrypted_fields(payload)):
        token = member.value[WRAPPER]
        header = member_header(token)
        if not _foreign_topic(member, token, header, row):
            # A field that was copied from another event stays bound to that event's context.
            place = header.binding or member.binding(row.topic, row.message_id)
            clear = open_member(token, keyring=keyring(), subject_secrets=row.secrets, **place)
            member.replace(json.loads(clear))
    return payload


def _is_indexed(row: _Row) -> bool:
    """Return whether the message has a blind index tag, and it is known what that is the tag of."""
    event_type = find_event_type(row.topic, row.schema_version)
    has_rule = row.topic.startswith(f"{MAIL}.") or (event_type and event_type.index_by)
    return bool(row.index_tag and has_rule)


def _can_retag(row: _Row) -> bool:
    """Return whether the message has a blind index tag, and the value behind it can still be read."""
    if not _is_indexed(row):
        return False
    try:
        _decrypted(row)
    except EncryptionError as error:
        return isinstance(error, SubjectErased)
    return True


def _new_tag(message: _Row, using: str) -> str:
    """Return the message's blind index tag, computed with the index keyring's primary key.

    A finished message that cannot be decrypted keeps its tag. If the event type is missing or has no
    ``index_by``, return "" for a message without a tag, and raise ``EncryptionError`` for one with a tag.
    """
    __traceback_hide__ = True
    try:
        payload = _decrypted(message)
    except SubjectErased:
        return ""
    except EncryptionError:
        if message.is_unfinished:
            raise
        return message.index_tag
    if message.index_tag and message.topic.startswith(f"{MAIL}."):
        from django_outbox.mail.recipients import retag

        mail = OutboxMessage.objects.using(using).only("index_tag", "headers").get(pk=message.pk)
        return retag(mail, payload[CONTENT]["recipients"], using)
    event_type = find_event_type(message.topic, message.schema_version)
    if event_type is not None and event_type.index_by:
        return tag_of(event_type, payload, using)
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
    after: int | None = 0
    while after is not None:
        # Page by primary key, because a server-side cursor does not work through PgBouncer.
        chunk, after = _batch(using, which, after, _CHUNK, unfinished)
        yield from chunk


def _batch(
    using: str, which: Q, after: int, limit: int, unfinished: Q = _PENDING_OR_DEAD
) -> tuple[Iterable[_Row], int | None]:
    """Return up to ``limit`` messages that match ``which``, after the id ``after``, and the next
    ``after``, or None at the end.

    The condition ``unfinished`` filters nothing. It determines each row's ``is_unfinished``.
    """
    __traceback_hide__ = True
    if not after and not has_table(OutboxMessage, using):
        return [], None  # This database has only the task results.
    contents = Contents()
    marked = {
        each.topic
        for each in all_event_types()
        if each.index_by or any(map(each.sensitive_fields.any, Mark))
    }
    # The condition is in the SELECT list instead of the WHERE clause, so that each batch is a
    # contiguous range of the primary key index.
    is_wanted = Q(topic__in=marked) | contents.messages
    encrypts_calls = has_keyring()
    if encrypts_calls:
        is_wanted |= Q(named_consumer__isnull=False, source="")
    if marked:
        is_wanted |= Q(kind=Kind.RECEIVED)  # Its payload can be an event of another topic.
    is_wanted |= may_be_encrypted(
        "payload"
    )  # It comes last, because it converts the payload to text.
    # It is read as text, so that only one payload at a time is parsed and kept in memory.
    payload = Case(When(is_wanted, then=F("payload")), output_field=TextField())
    rows = OutboxMessage.objects.using(using).filter(which, pk__gt=after).order_by("pk")
    listed = list(rows.values_list("pk", "size", "kind")[:limit])
    if not listed:
        return [], None
    sizes = [(pk, size) for pk, size, _ in listed]
    fitting = len(first_within(sizes, _BATCH_BYTES))
    if unfinished is _PENDING_OR_DEAD and any(kind == Kind.RECEIVED for _, _, kind in listed):
        unfinished = _unfinished(using)  # Only its deliveries show whether such an event waits.
    is_unfinished = Case(When(unfinished, then=True), default=False)
    found = rows.filter(pk__gte=listed[0][0]).values_list(
        "pk",
        "message_id",
        "kind",
        "topic",
        "schema_version",
        payload,
        "index_tag",
        is_unfinished,
        "source",
        "named_consumer",
    )
    read = list(found[:fitting])
    secrets = secrets_in((json.loads(text) for _, _, _, _, _, text, *_ in read if text), using)

    def parsed() -> Iterator[_Row]:
        __traceback_hide__ = True
        for pk, message_id, kind, topic, version, text, tag, waits, source, consumer in read:
            stored = None if text is None else json.loads(text)
            has_plaintext = bool(contents.plaintext_in(topic, stored))
            is_encrypted_call = encrypts_calls and is_call(topic, source, consumer)
            if is_encrypted_call:
                has_plaintext = _is_plain_argument(stored)
            yield _Row(
                pk,
                str(message_id),
                kind,
                topic,
                version,
                stored,
                tag,
                waits,
                has_plaintext,
                is_encrypted_call,
                secrets,
            )

    has_more = fitting < len(sizes) or fitting == limit
    return parsed(), read[-1][0] if read and has_more else None


def _unfinished(using: str) -> Q:
    """Return the condition for the messages that a relay or a consumer still has to read."""
    if not (uses_sql(database_for(using).connection) and has_table(Delivery, using)):
        return _PENDING_OR_DEAD
    statuses = (Status.PENDING, Status.BLOCKED, Status.DEAD)
    deliveries = Delivery.objects.filter(message_id=OuterRef("message_id"), status__in=statuses)
    return _PENDING_OR_DEAD | ~has_none(deliveries)


def _is_outdated(row: _Row, task: Task) -> bool:
    if row.has_plaintext or (task.index and _has_outdated_tag(row)):
        return True
    if row.payload is None:
        return False
    ring = keyring_if_configured()
    if row.is_unfinished and row.kind != Kind.RECEIVED:
        return any(_with_old_key(row, ring)) or any(_unsealed(row))
    if ring is None:
        return False
    has_plaintext = row.kind == Kind.RECEIVED and any(_unsealed(row))
    return has_plaintext or any(can_decrypt(each.token) for each in _with_old_key(row, ring))


def _with_old_key(row: _Row, ring: Keyring | None) -> Iterator[_Field]:
    """Yield this project's fields that do not have the primary key. Most others show that by their prefix."""
    current = (member_prefix(ring.primary.kid),) if ring else ()
    # In a received event, only what this project has written is its own.
    own = tuple(map(member_prefix, ring.keys)) if ring and row.kind == Kind.RECEIVED else ""
    for member in find_encrypted_fields(row.payload):
        token = member.value[WRAPPER]
        if token.startswith(own) and not token.startswith(current):
            found = _field(member, row)
            if found and not found.foreign_topic and found.header.kid != keyring().primary.kid:
                yield found


def _has_outdated_tag(row: _Row) -> bool:
    if not row.index_tag:
        return False
    is_old = _tag_kid(row) != keyring(INDEX).primary.kid or has_stale_tag(
        row.topic, row.schema_version, row.payload, row.index_tag, row.secrets
    )
    return is_old and (row.is_unfinished or _can_retag(row))


def _census(rows: Iterable[_Row], other_kids: Iterable[str]) -> Census:
    needed = Counter(map(NeededKey, other_kids))
    index_kids = Counter[str]()
    for_replays = defaultdict[str, Counter[str]](Counter)
    for row in rows:
        for each in _keyring_fields(row):
            key = _needed_key(each, row)
            needed[key] += 1
            if key.topic and row.kind == Kind.RECEIVED:
                for_replays[key.topic][key.kid] += not row.is_unfinished
        needed[_NO_KEY] += row.has_plaintext + len(list(_unsealed(row)))
        if row.index_tag:
            index_kids[_tag_kid(row)] += 1
    replay_only = {topic: dict(kids) for topic, kids in for_replays.items()}
    return replace(census_of(needed, index_kids), replay_only=replay_only)


def _needed_key(encrypted: _Field, row: _Row) -> NeededKey:
    token, header, topic = encrypted.token, encrypted.header, encrypted.foreign_topic
    if row.kind == Kind.RECEIVED and (not header.kid or _waits_for_shared_key(token, row)):
        return NeededKey(header.kid)
    if topic and row.is_unfinished:
        return imported_key(token, topic)
    return NeededKey(header.kid, topic)


def _waits_for_shared_key(token: str, row: _Row) -> bool:
    """Return whether a consumer needs this project's key, because the sender has the same secret."""
    return row.is_unfinished and may_need_keyring(token) and not can_decrypt(token, imported=True)


def _keyring_fields(row: _Row) -> list[_Field]:
    """Return the encrypted fields, except those that need a person's key."""
    members = find_encrypted_fields(row.payload)
    return [found for member in members if (found := _field(member, row))]


def _field(member: Member, row: _Row) -> _Field | None:
    token = member.value[WRAPPER]
    header = member_header(token)
    if header.needs_subject_key:
        return None
    return _Field(member, token, header, _foreign_topic(member, token, header, row))


def _own_fields(row: _Row) -> list[_Field]:
    """Return the encrypted fields, except those that need a person's key or another service's key."""
    return [each for each in _keyring_fields(row) if not each.foreign_topic]


def _foreign_topic(member: Member, token: str, header: MemberHeader, row: _Row) -> str:
    """Return the topic of another service's event in which the field has arrived, or ""."""
    if row.kind == Kind.RECEIVED:
        if (header.is_erased or header.is_receivers) and may_need_keyring(token):
            return ""  # An erasure or a re-encryption in this project has written it.
        return header.topic if header.is_complete else row.topic
    place = header.topic, header.message_id, header.pointer
    is_in_place = place == (row.topic, row.message_id, member.pointer)
    if is_in_place or not header.is_complete or can_decrypt(token):
        return ""
    is_theirs = can_decrypt(token, imported=True) or is_foreign(member, row.topic, row.message_id)
    return header.topic if is_theirs else ""


def _tag_kid(row: _Row) -> str:
    return row.index_tag.partition(":")[0]


def _unsealed(message: _Row) -> Iterator[Member]:
    """Yield the personal fields that are stored in plaintext, and a received event's forbidden ones."""
    if message.kind == Kind.RECEIVED:
        for _, member in plaintext_fields(message.topic, message.schema_version, message.payload):
            yield member
        yield from plaintext_in_envelope(message.payload)
    elif event_type := find_event_type(message.topic, message.schema_version):
        personal = event_type.sensitive_fields.members(message.payload, Mark.SENSITIVE)
        yield from filter(is_plaintext, personal)


def sources() -> dict[str, Source]:
    """Return the object through which a key rotation reaches the payloads, by name."""
    return {PayloadSource.name: PayloadSource()}
