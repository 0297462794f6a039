"""Erase and export one person's messages and stored dead letters.

Fields that are encrypted with the person's key need no change, because that key is destroyed. An
erasure clears the blind index tag of the person's messages, and overwrites their other personal
fields with a marker that means "erased".
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from copy import deepcopy
from typing import Any
from uuid import UUID

from django.db.models import Model, Q, QuerySet, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import Contains, IContains
from django.utils.translation import gettext

from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import forget_tracebacks
from django_outbox.databases import main_alias, outbox_alias
from django_outbox.encryption.conf import keyring, keyring_if_configured
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import may_be_of_other_tenant
from django_outbox.encryption.erasure.deleted_tenants import is_retired_name
from django_outbox.encryption.erasure.journal import in_tenant_if_known
from django_outbox.encryption.erasure.outbox.order import handled_announcement, is_after
from django_outbox.encryption.erasure.outbox.uncovered_events import (
    report_uncovered_events,
    subject_option,
    uncovered_received_topics,
)
from django_outbox.encryption.erasure.places import Erasure, Person, Place
from django_outbox.encryption.exceptions import (
    EncryptionError,
    KeyDestroyed,
    KeyDisabled,
    KeyringError,
    UnknownKey,
)
from django_outbox.encryption.jwe import (
    WRAPPER,
    erased_member,
    is_erased_member,
    is_wrapper,
    member_prefix,
    member_subject_key,
    wrap,
)
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.persons import active_tenant, in_chunks, key_rows
from django_outbox.encryption.rotation import Census, Source, Step, Task
from django_outbox.encryption.shards import in_shard, shard_aliases
from django_outbox.encryption.subjects import Subject, topic_subjects
from django_outbox.event_types.registry import all_event_types
from django_outbox.event_types.schemas import member_at
from django_outbox.event_types.sealing import (
    decrypt_fields,
    find_encrypted_fields,
    find_personal_fields,
    is_foreign,
    null_erased,
)
from django_outbox.event_types.sensitive_fields import Member
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.messages import read_json
from django_outbox.messages.routing import Kind
from django_outbox.models import DeadLetterStatus, OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters.events import StoredEvent, stored_events
from django_outbox.operations.messages.story import as_received
from django_outbox.producer.validation import byte_length, write_json
from django_outbox.tenants import TENANT_HEADER, is_of_predecessor

_LABEL = "django_outbox.OutboxMessage"
_DEAD_LETTERS = "django_outbox.StoredDeadLetter"
_CHUNK = 200


def places() -> dict[str, Place]:
    """Return the outbox's stores of personal data, for ``erase()`` and ``export_subject()``."""
    found: dict[str, Place] = {"outbox": Messages(), "dead letters": DeadLetters()}
    if outbox_settings().routes.of_kind(Kind.MAIL).routes:
        from django_outbox.encryption.erasure.outbox.mail import Mail

        found["mail"] = Mail(_personal_texts)
    return found


def sources() -> dict[str, Source]:
    """Return the objects through which ``outbox_reencrypt`` erases what an erasure has missed."""
    return {source.name: source for source in (LeftoverSource(), LeftoverDeadLetters())}


class Messages:
    """Erases and exports a person's messages in the outbox, whatever their status is.

    Deliveries need no change, because they refer to a message and hold no payload.
    """

    def erase(self, person: Person, report: Erasure) -> None:
        """Remove from the person's messages what would stay readable without their key.

        That is the blind index tag, each personal field that is not encrypted with that key, and
        the stored tracebacks. The number of messages is added to ``report``. With
        ``report.dry_run``, nothing is changed.
        """
        count = 0
        for message in _messages_of(person):
            count += _scrub(message, outbox_alias(), dry_run=report.dry_run) or report.had_key
            if not report.dry_run:
                forget_tracebacks(as_received(message))
        if count:
            report.erased[_LABEL] = count
        report_uncovered_events(report)

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return the person's decrypted messages, as ``{"django_outbox.OutboxMessage": [...]}``."""
        __traceback_hide__ = True
        return {_LABEL: list(map(_exported, _messages_of(person)))}

    def not_searched(self) -> list[str]:
        """Name the received events that an export leaves out, because they have no subject."""
        return [f"received events of the topic {topic}" for topic in uncovered_received_topics()]


def _exported(message: OutboxMessage) -> dict[str, Any]:
    __traceback_hide__ = True
    payload, place = deepcopy(message.payload), (message.topic, _bound_id(message))
    own = [each for each in find_encrypted_fields(payload) if not is_foreign(each, *place)]
    names = ["message_id", "topic", "schema_version", "status", "created_at", "headers"]
    if message.kind == Kind.RECEIVED:
        names += ["source", "event_id"]
        for member in own:
            # Without the sender's key, this project has nothing but the ciphertext.
            with suppress(UnknownKey, KeyDisabled, KeyDestroyed):
                decrypt_fields([member], keyring_if_configured(), *place)
    else:
        decrypt_fields(own, keyring(), *place)
    null_erased(payload)
    return {**{name: getattr(message, name) for name in names}, "payload": payload}


def _personal_texts(person: Person) -> Iterator[str]:
    """Yield the readable personal fields of the person's messages that are texts."""
    __traceback_hide__ = True
    for message in _messages_of(person):
        place = message.topic, _bound_id(message)
        for member in find_personal_fields(message.topic, [message.payload]):
            try:
                if is_wrapper(member.value):
                    decrypt_fields([member], keyring_if_configured(), *place)
            except KeyringError:
                raise  # After the erasure, nothing could find the person's mail any more.
            except EncryptionError:
                continue
            yield from _texts_in(member.value)


def _texts_in(value: Any) -> Iterator[str]:
    __traceback_hide__ = True
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts_in(item)


def _bound_id(message: OutboxMessage) -> UUID | str:
    """Return the id for which the message's fields are encrypted."""
    if message.kind == Kind.RECEIVED:
        return as_received(message).canonical_event_id
    return message.message_id


def _messages_of(person: Person) -> Iterator[OutboxMessage]:
    """Yield the messages that use one of the person's keys, or whose payload has their id.

    If another service's erasure is being handled, its later events are from after the person's return.
    """
    using = outbox_alias()
    if subject_keys.database_problem(using) or not has_table(OutboxMessage, using):
        return  # Events with a subject are refused in such a database.
    text, condition = Cast("payload", TextField()), Q(pk__in=[])
    for key_id in person.key_ids:
        condition |= Q(Contains(text, member_prefix(key_id)))
    if person.is_current:
        topics = {t for (t, _), each in topic_subjects.items() if each.kind == person.subject.kind}
        # This only narrows the search. JSON may escape other characters, and a UUID may lack hyphens.
        start = person.subject.id[:8]
        has_id = Q(IContains(text, start)) if start.isascii() and start.isalnum() else Q()
        condition |= Q(topic__in=topics) & has_id
    is_shared = may_be_of_other_tenant(OutboxMessage)
    announcement = handled_announcement(person.subject)
    for message in _scan(OutboxMessage.objects.using(using), condition):
        if announcement and is_after(message, announcement):
            continue
        if _is_about(person, message, is_shared=is_shared):
            yield message


def _is_about(person: Person, message: OutboxMessage, *, is_shared: bool) -> bool:
    return bool(person.key_ids & _key_ids(message)) or (
        person.is_current
        and _subject_of(message) == person.subject
        and (not is_shared or _has_tenant_of(person, message))
    )


def _scan[Row: (OutboxMessage, StoredDeadLetter)](
    rows: QuerySet[Row], condition: Q
) -> Iterator[Row]:
    # One pass finds the ids, and the payloads are then read a few at a time.
    pks = list(rows.filter(condition).order_by("pk").values_list("pk", flat=True))
    for start in range(0, len(pks), _CHUNK):
        yield from rows.filter(pk__in=pks[start : start + _CHUNK]).order_by("pk")


def _key_ids(message: OutboxMessage) -> set[str]:
    tokens = (member.value[WRAPPER] for member in find_encrypted_fields(message.payload))
    return set(filter(None, map(member_subject_key, tokens)))


def _has_tenant_of(person: Person, message: OutboxMessage) -> bool:
    """Return whether the message is of the person's tenant, and not of another with that name."""
    name = _tenant_of(message)
    if is_retired_name(person.tenant, name):
        return is_of_predecessor(name, message.created_at)
    if name != person.tenant:
        return False
    return name != active_tenant() or not is_of_predecessor(name, message.created_at)


def _tenant_of(message: OutboxMessage) -> str:
    headers = message.headers
    return str(headers.get(TENANT_HEADER, "")) if isinstance(headers, dict) else ""


def _subject_of(message: OutboxMessage) -> Subject | None:
    """Return the person whom a message is about, or None if it has no valid id of a person.

    If the message's schema version has no ``subject`` option, that of another version is used.
    """
    declared = subject_option(message.topic, message.schema_version)
    if declared is None:
        return None
    return declared.named(member_at(message.payload, declared.pointer))


def _scrub(message: OutboxMessage, using: str, *, dry_run: bool) -> bool:
    """Erase a message's index tag and the personal fields that a per-person key does not protect.

    Return whether there was anything to erase. With ``dry_run``, nothing is written.
    """
    __traceback_hide__ = True
    rows = OutboxMessage.objects.using(using).filter(pk=message.pk)
    payload = message.payload
    readable = _readable(message)
    if dry_run or not (readable or message.index_tag):
        return bool(readable or message.index_tag)
    changes: dict[str, Any] = {"index_tag": ""}
    if readable:
        before = byte_length(write_json(payload))
        _mark_erased(message, readable, using)
        size = max(0, message.size + byte_length(write_json(payload)) - before)
        changes |= {"payload": payload, "size": size}
    rows.update(**changes)
    return True


def _readable(message: OutboxMessage) -> list[Member]:
    """Return the personal fields that stay readable after the person's key is destroyed."""
    __traceback_hide__ = True
    members = find_personal_fields(message.topic, [message.payload])
    return [each for each in members if each.pointer and not _is_unreadable(each.value)]


def _mark_erased(message: OutboxMessage, members: list[Member], using: str) -> None:
    __traceback_hide__ = True
    ring = keyring()
    verify_for_writing(ring, using)
    for member in members:
        place = member.binding(message.topic, _bound_id(message))
        member.replace(wrap(erased_member(keyring=ring, **place)))


def _is_unreadable(value: Any) -> bool:
    token = value.get(WRAPPER) if isinstance(value, dict) else None
    return isinstance(token, str) and bool(member_subject_key(token) or is_erased_member(token))


class LeftoverSource:
    """Lets ``outbox_reencrypt`` erase the personal data of erased persons that is left in the outbox.

    An erasure misses messages that were being written while it ran.
    """

    name = "django_outbox.outboxmessage.erased"
    model: type[Model] = OutboxMessage
    reports_all_work = True

    def databases(self) -> Iterable[str]:
        """Return the aliases of the outbox's database and of the shards, if they have the table."""
        shards = shard_aliases() if self.model is OutboxMessage else []
        aliases = dict.fromkeys([outbox_alias(), *shards])
        return [each for each in aliases if is_configured(each) and has_table(self.model, each)]

    def census(self, using: str) -> Census:
        """Return an empty ``Census``, because the keys that these rows use are counted elsewhere."""
        return Census()

    def remaining(self, task: Task) -> int:
        """Count the messages about erased persons that still have a blind index tag or a readable
        personal field.
        """
        left, after = 0, None
        dry_run = Task(using=task.using, dry_run=True)
        while True:
            step = self.step(dry_run, after)
            left, after = left + step.changed, step.after
            if after is None:
                return left

    def step(self, task: Task, after: Any) -> Step:
        """Erase the remaining data of erased persons in the batch of messages after the row id ``after``.

        Return a ``Step`` with the count and the ``after`` for the next call, which is None at the
        end.
        """
        rows = OutboxMessage.objects.using(task.using).filter(pk__gt=after or 0).order_by("pk")
        rows = rows.filter(topic__in={topic for topic, _ in topic_subjects})
        # The other columns are needed only for the rare message that has to be changed.
        batch = list(
            rows.only("topic", "schema_version", "headers", "payload", "index_tag", "size")[
                : task.limit
            ]
        )
        with in_shard(task.using):
            changed = sum(_scrub(it, task.using, dry_run=task.dry_run) for it in _leftovers(batch))
        return Step(batch[-1].pk if len(batch) == task.limit else None, changed)


def _leftovers(batch: Iterable[OutboxMessage]) -> Iterator[OutboxMessage]:
    """Yield the messages that are about an erased person of their tenant."""
    by_tenant: dict[str, list[OutboxMessage]] = defaultdict(list)
    for message in batch:
        by_tenant[_tenant_of(message)].append(message)
    for tenant, messages in by_tenant.items():
        with in_tenant_if_known(tenant) if tenant else nullcontext():
            leftovers = list(_of_erased(messages))
        yield from leftovers


def _of_erased(messages: list[OutboxMessage]) -> Iterator[OutboxMessage]:
    named = [(message, _subject_of(message), _key_ids(message)) for message in messages]
    subjects = {subject for _, subject, _ in named if subject is not None}
    tenant = active_tenant()
    by_digest = {subject.digest(tenant): subject for subject in subjects}
    once_erased = [by_digest[digest] for digest in _erased("digest", by_digest)]
    rows = subject_keys.current_rows(once_erased, subject_keys.keys_alias())
    erased_keys = _erased("pk", {key for _, _, keys in named for key in keys})
    for message, subject, keys in named:
        if keys & erased_keys or (subject in rows and not rows[subject].wrapped):
            yield message


def _erased(column: str, values: Iterable[str]) -> set[str]:
    """Return those of the values that an erased key has in this column."""
    erased = key_rows().filter(wrapped="").values_list(column, flat=True)
    return {it for part in in_chunks(values) for it in erased.filter(**{f"{column}__in": part})}


# Dead letters that were moved from a broker to the database.


class DeadLetters:
    """Erases and exports a person's events in the table of dead letters.

    Their content is encrypted as a whole, so each row that may name a person has to be decrypted.
    """

    def erase(self, person: Person, report: Erasure) -> None:
        """In the person's dead letters, erase the personal fields that the person's key does not protect.

        Stored tracebacks are deleted too. ``report`` gets the numbers of dead letters that were
        erased and that could not be read or rewritten. With ``report.dry_run``, nothing is changed.
        """
        __traceback_hide__ = True
        count, missed = 0, list[int]()
        for event, message in _dead_letters_of(person, missed):
            is_changed = _scrub_dead_letter(event, message, missed, dry_run=report.dry_run)
            count += is_changed or (report.had_key and not _readable(message))
            if not report.dry_run:
                forget_tracebacks(event.message)
        if count:
            report.erased[_DEAD_LETTERS] = count
        if missed:
            report.not_reached[_DEAD_LETTERS] = gettext(
                "%(count)s dead letters could not be read or rewritten. Restore their key or their"
                " queue's settings and repeat the erasure, or discard them."
            ) % {"count": f"{len(missed):,}"}

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return the person's decrypted dead letters, as ``{"django_outbox.StoredDeadLetter": [...]}``."""
        __traceback_hide__ = True
        records = [
            {
                **_exported(message),
                "status": event.row.status,
                "queue": event.row.original_queue,
                "created_at": event.message.created_at,
            }
            for event, message in _dead_letters_of(person, [])
        ]
        return {_DEAD_LETTERS: records}


class LeftoverDeadLetters(LeftoverSource):
    """Lets ``outbox_reencrypt`` erase a person's data in dead letters that were stored after the erasure."""

    name = "django_outbox.storeddeadletter.erased"
    model = StoredDeadLetter

    def step(self, task: Task, after: Any) -> Step:
        """Erase the remaining data of erased persons in the batch of dead letters after the row id ``after``.

        Return a ``Step`` with the count and the ``after`` for the next call, which is None at the
        end.
        """
        __traceback_hide__ = True
        limit = min(task.limit, _CHUNK)
        rows = StoredDeadLetter.objects.using(task.using).filter(pk__gt=after or 0)
        batch = list(rows.filter(_may_name_a_person()).order_by("pk")[:limit])
        events = {event.row.pk: event for event in stored_events(batch, [])}
        changed = sum(
            _scrub_dead_letter(events[message.pk], message, [], dry_run=task.dry_run)
            for message in _leftovers(map(_as_outbox_message, events.values()))
        )
        return Step(batch[-1].pk if len(batch) == limit else None, changed)


def _may_name_a_person() -> Q:
    """Return the condition for the stored dead letters that may be about a person.

    It matches every dead letter except those whose topic is registered and has no subject.
    Matching only the topics that have a subject would miss some dead letters, because the column
    ``topic`` can hold the name of a Celery task instead of the event's topic.
    """
    others = {each.topic for each in all_event_types()} - {topic for topic, _ in topic_subjects}
    return Q(status=DeadLetterStatus.DEAD) & ~Q(topic__in=others)


def _dead_letters_alias() -> str:
    """Return the database that stores the brokers' dead letters, which a tenant may have for itself."""
    return outbox_alias() if active_tenant() else main_alias()


def _dead_letters_of(
    person: Person, unread: list[int]
) -> Iterator[tuple[StoredEvent, OutboxMessage]]:
    __traceback_hide__ = True
    using = _dead_letters_alias()
    has_events = any(each.kind == person.subject.kind for each in topic_subjects.values())
    if not has_events or not has_table(StoredDeadLetter, using):
        return
    is_shared = may_be_of_other_tenant(StoredDeadLetter)
    rows = StoredDeadLetter.objects.using(using).filter(status=DeadLetterStatus.DEAD)
    for event in stored_events(_scan(rows, _may_name_a_person()), unread):
        message = _as_outbox_message(event)
        if _is_about(person, message, is_shared=is_shared):
            yield event, message


def _as_outbox_message(event: StoredEvent) -> OutboxMessage:
    """Present a dead letter as an unsaved message, so that the same rules apply to both."""
    __traceback_hide__ = True
    received = event.message
    return OutboxMessage(
        pk=event.row.pk,
        message_id=received.canonical_event_id,  # The fields are bound to the sender's id.
        topic=received.topic,
        schema_version=received.schema_version,
        headers=dict(received.headers),
        payload=read_json(received.body),
        created_at=received.created_at or event.row.dead_at,
    )


def _scrub_dead_letter(
    event: StoredEvent, message: OutboxMessage, missed: list[int], *, dry_run: bool
) -> bool:
    """Erase a dead letter's personal fields that a per-person key does not protect.

    ``event`` is the dead letter, and ``message`` is its content as an unsaved outbox message.
    Return whether anything was erased or, with ``dry_run``, would be. If the dead letter cannot be
    rewritten, append its row id to ``missed`` and return False.
    """
    __traceback_hide__ = True
    readable = _readable(message)
    if not readable:
        return False
    if event.with_payload(message.payload) is None:
        missed.append(event.row.pk)
        return False
    if not dry_run:
        _mark_erased(message, readable, outbox_alias())
        event.save(message.payload, _dead_letters_alias())
    return True
