"""Write dead letters to the table.

A row keeps the broker's bytes, because many dead letters cannot be parsed. A dead letter that arrives again
finds its row by a fingerprint of the message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from operator import attrgetter
from typing import Final

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import F

from django_outbox.causes import CAUSE_LENGTH
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import as_parameter, read_clock
from django_outbox.databases.features import size_limit
from django_outbox.databases.rows import sized_chunks
from django_outbox.deliveries.gaps import edit_series, note_arrived
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.text import printable, storable_text
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import UnknownTenant, configured
from django_outbox.messages import original_id
from django_outbox.messages.counts import counts_in
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.models.encrypted_json import verify_key
from django_outbox.operations.dead_letters.content import content_of
from django_outbox.operations.dead_letters.queues import (
    OF_CELERY,
    DeadLetterQueue,
    celery_queue,
)
from django_outbox.operations.dead_letters.reading import has_plaintext, message_in, outline
from django_outbox.operations.inbox_retention import is_old, returnable_letters
from django_outbox.parts import has_keyring
from django_outbox.tenants import TENANT_HEADER, tenant_of
from django_outbox.transports.dead_letters import (
    DeadLetter,
    RawLetter,
    TakenLetter,
    dead_letter_queue_of,
)

#: The size in bytes of the largest message that is moved, and of the messages in one INSERT. Encoding
#: nearly doubles it, and MariaDB and MongoDB accept 16 MiB.
LARGEST: Final = 8_000_000
_REASON_LENGTH: Final = 1_000
_EXCEEDS_PACKET: Final = "too large for the database's max_allowed_packet"
_NEEDS_KEYRING: Final = (
    "a personal or forbidden field is in plaintext, and the table needs a keyring to encrypt it"
)


def keep_call(driver: str, queue: str, raw: RawLetter, identity: bytes = b"") -> str:
    """Do what ``keep_one()`` does for a message that a Celery worker has received from ``queue``.

    :param driver: The kind of the worker's broker, such as ``"redis"``.
    """
    __traceback_hide__ = True
    place = celery_queue(f"{OF_CELERY}{driver}:{dead_letter_queue_of(queue)}")
    try:
        return keep_one(place, raw, identity)
    finally:
        release_connections()


def keep_one(queue: DeadLetterQueue, raw: RawLetter, identity: bytes = b"") -> str:
    """Commit one dead letter, or return why that has failed.

    :param identity: Is given if the dead letter has an id. It then counts only once, whatever its status.
    """
    __traceback_hide__ = True
    taken = TakenLetter(
        queue.store.restore(raw),
        raw,
        identity=identity or b"\0".join(value or b"" for _, value in raw),
        may_recur=not identity,
    )
    try:
        if configured() is None:
            prepare(outbox_alias())
        [refusal] = keep(queue, [taken])
    except (DatabaseError, OutboxError, EncryptionError) as error:
        release_connections()
        return safe_text(error)
    return refusal


def prepare(alias: str) -> None:
    """Raise an error unless this database has the table, and any keyring has the right key."""
    if not has_table(StoredDeadLetter, alias):
        hint = "they name no known tenant, or " if configured() else ""
        raise DeadLettersUnavailable(
            f"{hint}the database {alias!r} has no table for dead letters. Run migrate."
        )
    if has_keyring():
        verify_key(alias)


def keep(queue: DeadLetterQueue, taken: Sequence[TakenLetter]) -> list[str]:
    """Store the dead letters in the database and commit them.

    Return one string for each, in order: empty if it was stored, or else the reason why it was not.
    """
    __traceback_hide__ = True
    refusals = [_refusal(queue, each) for each in taken]
    hook = configured()
    by_tenant: defaultdict[str | None, list[int]] = defaultdict(list)
    for position, each in enumerate(taken):
        if not refusals[position]:
            by_tenant[_tenant(each.letter) if hook else None].append(position)
    for tenant, positions in by_tenant.items():
        try:
            with _in_tenant(tenant):
                if hook:
                    prepare(outbox_alias())
                largest = _largest(outbox_alias())
                for position in positions:
                    if taken[position].size > largest:
                        refusals[position] = _EXCEEDS_PACKET
                fitting = [taken[each] for each in positions if not refusals[each]]
                for part in sized_chunks(fitting, attrgetter("size"), largest):
                    _store(outbox_alias(), queue, part)
        except (DatabaseError, OutboxError, EncryptionError) as error:
            if hook is None:
                raise
            for position in positions:  # One tenant's problem must not block the others.
                refusals[position] = safe_text(error)
    return refusals


def _refusal(queue: DeadLetterQueue, taken: TakenLetter) -> str:
    """Return why the dead letter must stay on the broker, or an empty string."""
    __traceback_hide__ = True
    if taken.size > LARGEST:
        return f"larger than {LARGEST:,} bytes"
    is_of_inbox = taken.letter.queue in outbox_settings().celery.receive_from
    is_of_inbox |= queue.alias.startswith(OF_CELERY)
    if is_of_inbox and not has_keyring() and has_plaintext(taken.letter):
        return _NEEDS_KEYRING
    return ""


@contextmanager
def _in_tenant(name: str | None) -> Iterator[None]:
    """Activate the tenant whose table gets a dead letter. If the letter names none, keep the caller's tenant."""
    hook = configured()
    with ExitStack() as stack:
        if hook is not None and name is not None:
            try:
                stack.enter_context(hook.activate(name or None))
            except UnknownTenant:
                # The caller's tenant must not see or requeue the message of another tenant.
                stack.enter_context(hook.activate(None))
        yield


def _tenant(letter: DeadLetter) -> str | None:
    try:
        name = tenant_of(outline(letter))
    except MalformedMessage:
        header = letter.headers.get(TENANT_HEADER)
        name = None if header is None else str(header)
    return name and printable(name)


def _largest(alias: str) -> int:
    """Return ``LARGEST``, or less if the server accepts only smaller statements."""
    measured = size_limit(connections[alias], "")
    if measured is None:
        return LARGEST
    _, limit, _ = measured
    return min(LARGEST, limit * LARGEST // 2**24)


def _store(alias: str, queue: DeadLetterQueue, taken: Sequence[TakenLetter]) -> None:
    __traceback_hide__ = True
    now = read_clock(alias)
    database = database_for(alias)
    prefix = f"{queue.key}\0".encode()
    by_print = {sha256(prefix + each.identity).hexdigest(): each for each in taken}
    rows = {key: _row(alias, queue, each, key, now) for key, each in by_print.items()}
    stored = StoredDeadLetter.objects.using(alias)
    if late := [row for row in rows.values() if not row.protects_inbox]:
        # If a requeued message fails again, its earlier row has protected the inbox until now.
        earlier = returnable_letters(alias).filter(message_id__in=[row.message_id for row in late])
        protected = set(earlier.filter(protects_inbox=True).values_list("message_id", flat=True))
        for row in late:
            row.protects_inbox = row.message_id in protected

    def write() -> None:
        with database.durable():
            found = stored.filter(fingerprint__in=list(rows)).values_list("fingerprint", flat=True)
            known = set(found)
            if new := [row for key, row in rows.items() if key not in known]:
                database.insert_missing(new, in_order=True)
            for key in sorted(key for key in known if by_print[key].may_recur):
                # A requeued message that fails again within a second has the same bytes, so this may be a
                # new dead letter. Showing a redelivery again is better than losing that one.
                again = stored.filter(fingerprint=key).exclude(status=DeadLetterStatus.DISCARDED)
                again.update(
                    status=DeadLetterStatus.DEAD,
                    content=rows[key].content,
                    task=rows[key].task,
                    arrivals=F("arrivals") + 1,
                    changed_at=rows[key].changed_at,
                )

    database.retrying(write)
    # The broker has made these letters by itself, so no reader has seen their numbers.
    for each in taken:
        if each.letter.queue in outbox_settings().celery.receive_from:
            for count in counts_in([each.letter.headers]):
                arrived = partial(note_arrived, numbers=count.numbers)
                edit_series(alias, each.letter.queue, count.series, arrived)


def _row(
    alias: str, queue: DeadLetterQueue, taken: TakenLetter, fingerprint: str, now: datetime
) -> StoredDeadLetter:
    __traceback_hide__ = True
    letter = taken.letter
    connection = connections[alias]
    # The time comes from a header, which can hold a year that no database accepts.
    at = letter.given_up_at
    is_plausible = at is not None and datetime(1971, 1, 1, tzinfo=UTC) < at
    message = message_in(letter)
    original = original_id(message, outbox_settings().source)
    return StoredDeadLetter(
        fingerprint=fingerprint,
        queue=queue.key,
        original_queue=storable_text(letter.queue, 255),
        message_id=letter.id,
        topic=storable_text(letter.topic, 255),
        task=storable_text(letter.task, 255),
        reason=storable_text(letter.reason, _REASON_LENGTH),
        cause=printable(letter.cause).encode("ascii", "replace").decode()[:CAUSE_LENGTH],
        content=content_of(taken.raw, fingerprint),
        dead_at=as_parameter(min(at, now) if at and is_plausible else now, connection),
        changed_at=as_parameter(now, connection),
        original_id=None if original == letter.id else original,
        protects_inbox=message.id == letter.id and not is_old(message, now),
    )


def release_connections() -> None:
    """Close this thread's connections, because it is idle most of the time."""
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            with suppress(DatabaseError):
                connection.close()


def safe_text(error: Exception) -> str:
    """Return the text of one of this package's errors, or only the class name of any other error.

    The text of other errors could contain personal data from a dead letter.
    """
    return str(error) if isinstance(error, OutboxError | EncryptionError) else class_name(error)
