"""Move dead letters from the brokers to the table, if ``DEAD_LETTERS_IN`` is ``"table"``.

Consumers do not write to the table themselves, because RabbitMQ and Celery also dead-letter
messages on their own, and the database may be down. A row keeps the broker's bytes, because many
dead letters cannot be parsed. The copy is stored before the original is removed, and a repeated
move finds its row by a fingerprint of the message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from operator import attrgetter
from time import monotonic
from typing import TYPE_CHECKING, Final

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import F

from django_outbox.brokers.celery.events.format import from_task_message
from django_outbox.causes import CAUSE_LENGTH, Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import as_parameter, read_clock
from django_outbox.databases.connecting import own_connection
from django_outbox.databases.features import size_limit
from django_outbox.databases.rows import sized_chunks
from django_outbox.deliveries.gaps import edit_series, note_arrived
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.event_types.plaintext import has_marked_fields, plaintext_fields
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.logs import class_name, message_count_text
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable, storable_text
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import UnknownTenant, configured
from django_outbox.messages import original_id
from django_outbox.messages.amqp import named_task
from django_outbox.messages.counts import counts_in
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.models.encrypted_json import verify_key
from django_outbox.operations.dead_letters.actions import event_in, outline
from django_outbox.operations.dead_letters.content import content_of
from django_outbox.operations.dead_letters.inboxes import message_in
from django_outbox.operations.dead_letters.own_transports import raw_letter
from django_outbox.operations.dead_letters.queues import (
    OF_CELERY,
    DeadLetterQueue,
    broker_queues,
    celery_queue,
    keeps_in_table,
    own_stores,
)
from django_outbox.operations.dead_letters.table import end_handled
from django_outbox.operations.inbox_retention import is_old, returnable_letters
from django_outbox.parts import has_keyring
from django_outbox.publishers.registry import all_brokers
from django_outbox.runtime.threads import start_thread
from django_outbox.tenants import TENANT_HEADER, tenant_of
from django_outbox.transports import Incoming, SourceMisconfigured, SourceUnavailable
from django_outbox.transports.dead_letters import (
    DeadLetter,
    MovableStore,
    RawLetter,
    TakenLetter,
    Visit,
    dead_letter_queue_of,
)
from django_outbox.transports.headers import dead_letter_headers
from django_outbox.transports.sizes import abridged

if TYPE_CHECKING:
    from django_outbox.publishers.broker import QueueMonitor
    from django_outbox.runtime.stop import StopFlag

__all__ = ["store_dead_letter"]

logger = get_logger("django_outbox.operations.dead_letters")

#: Seconds between two looks at the dead-letter queues.
INTERVAL: Final = 3.0
#: Seconds between two searches for stored dead letters that have been handled since.
_ENDING_INTERVAL: Final = 30.0
#: Seconds for which a queue is left alone after some of its dead letters could not be stored.
_AFTER_FAILURE: Final = 30.0
#: The size in bytes of the largest message that is moved, and of the messages in one INSERT. Encoding
#: nearly doubles it, and MariaDB and MongoDB accept 16 MiB.
LARGEST: Final = 8_000_000
_REASON_LENGTH: Final = 1_000
_EXCEEDS_PACKET: Final = "too large for the database's max_allowed_packet"
_NEEDS_KEYRING: Final = (
    "a personal or forbidden field is in plaintext, and the table needs a keyring to encrypt it"
)


def move_queue(queue: DeadLetterQueue, is_stopped: Callable[[], bool] = lambda: False) -> Visit:
    """Move dead letters from one queue of a broker to the database, until ``is_stopped()`` is true.

    Each leaves the broker only after its row has been committed.

    :returns: The counts. ``moved`` can be less than ``total``, because one call moves a limited number.
    :raises OutboxError: If the broker or the queue cannot be read.
    """
    if configured() is None:
        _prepare(outbox_alias())  # Receive nothing that cannot be stored.
    if not isinstance(queue.store, MovableStore):  # A user's transport writes to the table itself.
        return Visit(total=0)
    return queue.store.move(queue.name, partial(_keep, queue), is_stopped)


def store_dead_letter(publisher: str, item: Incoming, reason: str) -> None:
    """Store a message of your own transport in the table of dead letters, and commit.

    Call this in ``Source.dead_letter()``, and acknowledge the message afterwards.

    :param publisher: The alias of the transport's publisher, which must be ``Requeueable``.
    :param item: The message, with its ``headers``, its ``body`` and the name of its ``queue``.
    :param reason: The reason that ``dead_letter()`` has received.
    :raises SourceUnavailable: If the message could not be stored. The worker tries again.
    :raises SourceMisconfigured: If the publisher cannot requeue messages to this queue.
    """
    __traceback_hide__ = True
    store = own_stores().get(publisher)
    if store is None or item.queue not in store.publisher.queue_names:
        raise SourceMisconfigured(
            f"Cannot store a dead letter of the queue {item.queue!r}. The publisher {publisher!r}"
            " needs the method requeue(), and this queue in its queue_names."
        )
    queue = DeadLetterQueue(publisher, store, dead_letter_queue_of(item.queue))
    raw = raw_letter(item.headers, item.body, dead_letter_headers(reason, item.queue, item.cause))
    if refusal := _keep_one(
        queue, TakenLetter(store.restore(raw), raw, _bytes_of(raw), may_recur=True)
    ):
        raise SourceUnavailable(f"Could not store a dead letter in the database: {refusal}")


def keep_call(driver: str, queue: str, raw: RawLetter, identity: bytes = b"") -> str:
    """Commit the dead letter of a message that a Celery worker has received, or return why that has failed.

    :param driver: The kind of the worker's broker, such as ``"redis"``.
    :param identity: Is given if the dead letter has an id. It then counts only once, whatever its status.
    """
    __traceback_hide__ = True
    place = celery_queue(f"{OF_CELERY}{driver}:{dead_letter_queue_of(queue)}")
    letter = place.store.restore(raw)
    try:
        return _keep_one(place, TakenLetter(letter, raw, identity or _bytes_of(raw), not identity))
    finally:
        _release_connections()


def _bytes_of(raw: RawLetter) -> bytes:
    return b"\0".join(value or b"" for _, value in raw)


def _keep_one(queue: DeadLetterQueue, taken: TakenLetter) -> str:
    __traceback_hide__ = True
    try:
        if configured() is None:
            _prepare(outbox_alias())
        [refusal] = _keep(queue, [taken])
    except (DatabaseError, OutboxError, EncryptionError) as error:
        _release_connections()
        return _in_words(error)
    return refusal


def problem_of(visit: Visit) -> str:
    """Return why ``move_queue()`` left dead letters on the broker. ``visit`` is its result.

    Return an empty string if the move was not interrupted and stored every dead letter that it
    read.
    """
    refusals = (f"{message_count_text(n)} stayed there: {why}" for why, n in visit.refused.items())
    return "; ".join(filter(None, (visit.interruption, *refusals)))


class DeadLetterMover:
    """Watches the brokers' dead-letter queues, and moves their messages to the table of dead letters.

    Several processes may run one at the same time.
    """

    def __init__(self) -> None:
        self._queues = broker_queues()
        self._not_before: dict[str, float] = {}

    def run(self, stop: StopFlag) -> None:
        """Move dead letters until ``stop`` is set. Failures are logged and retried."""
        aliases = {each.alias for each in self._queues.values()}
        with ExitStack() as stack:
            with agenda.working():
                monitors = {
                    each.alias: stack.enter_context(closing(monitor))
                    for each in all_brokers()
                    if each.alias in aliases and (monitor := each.monitor(())) is not None
                }
            ended_at = monotonic()
            while not stop.is_set:
                with agenda.working():
                    if monotonic() > ended_at + _ENDING_INTERVAL:
                        # It must not stop the moving. A list raises it too.
                        with suppress(Exception):
                            end_handled(outbox_alias())
                        _release_connections()
                        ended_at = monotonic()
                    empty = {key for each in monitors.items() for key in self._empty(*each)}
                    moved = self._move(stop, skip=empty)
                # Even a busy mover pauses, so that other readers get the queue's lock.
                stop.wait(0.2 if moved else INTERVAL)

    def run_due(self, stop: StopFlag) -> int:
        """Move a limited number of dead letters from each queue to the database, and return the total.

        Failures are logged and not raised. A queue whose move has recently failed is skipped.
        """
        return self._move(stop, skip=set())

    def _empty(self, alias: str, monitor: QueueMonitor) -> set[str]:
        """Return the empty dead-letter queues of the broker ``alias``, each as ``alias:queue name``.

        If the broker cannot be asked, all of its dead-letter queues are returned, so that the
        caller skips them.
        """
        try:
            depths = monitor.read()
        except Exception:  # The consumers of this process report an outage.
            depths = monitor.queues
        return {f"{alias}:{each.dead_letter_queue}" for each in depths if not each.dead}

    def _move(self, stop: StopFlag, skip: set[str]) -> int:
        moved = 0
        for name, queue in self._queues.items():
            if stop.is_set or queue.key in skip or monotonic() < self._not_before.get(name, 0):
                continue
            try:
                visit = move_queue(queue, lambda: stop.is_set or agenda.fork_delay() > INTERVAL)
            except Exception as error:  # No failure here may stop the consumers of this process.
                visit = Visit(total=0, interruption=_in_words(error))
            finally:
                _release_connections()
            moved += visit.moved
            if visit.moved:
                logger.info(
                    "Moved from %r to the table: %s.",
                    name,
                    message_count_text(visit.moved),
                    extra={"event": "dead_letters_moved", "queue": name, "count": visit.moved},
                )
            if problem := problem_of(visit):
                self._not_before[name] = monotonic() + _AFTER_FAILURE
                logger.warning(
                    "Could not move every dead letter from %r to the table: %s",
                    name,
                    problem,
                    extra={"event": "dead_letters_not_moved", "queue": name, "reason": problem},
                )
        return moved


def movers() -> list[DeadLetterMover]:
    """Return a list with one ``DeadLetterMover`` if ``DEAD_LETTERS_IN`` is ``"table"``, or else an empty list."""
    return [DeadLetterMover()] if keeps_in_table() else []


@contextmanager
def moving_in_background(stop: StopFlag) -> Iterator[None]:
    """Move dead letters from the brokers to the database in a thread, while the ``with`` block runs.

    No thread starts unless ``DEAD_LETTERS_IN`` is ``"table"``. ``stop`` is set when the block ends.
    The thread does not use Django's connection pool, so the process may fork.
    """

    def run(mover: DeadLetterMover) -> None:
        for alias in connections if configured() else [outbox_alias()]:
            connections[alias] = own_connection(alias)
        mover.run(stop)

    threads = [
        start_thread(partial(run, each), "outbox dead letters", stop.wait) for each in movers()
    ]
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(5)


def _release_connections() -> None:
    """Close this thread's connections, because it is idle most of the time."""
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            with suppress(DatabaseError):
                connection.close()


def _in_words(error: Exception) -> str:
    """Return the text of one of this package's errors, or only the class name of any other error.

    The text of other errors could contain personal data from a dead letter.
    """
    return str(error) if isinstance(error, OutboxError | EncryptionError) else class_name(error)


# Writing the rows.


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


def _prepare(alias: str) -> None:
    if not has_table(StoredDeadLetter, alias):
        hint = "they name no known tenant, or " if configured() else ""
        raise DeadLettersUnavailable(
            f"{hint}the database {alias!r} has no table for dead letters. Run migrate."
        )
    if has_keyring():
        verify_key(alias)


def _keep(queue: DeadLetterQueue, taken: Sequence[TakenLetter]) -> list[str]:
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
                    _prepare(outbox_alias())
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
                refusals[position] = _in_words(error)
    return refusals


def _refusal(queue: DeadLetterQueue, taken: TakenLetter) -> str:
    """Return why the dead letter must stay on the broker, or an empty string."""
    __traceback_hide__ = True
    if taken.size > LARGEST:
        return f"larger than {LARGEST:,} bytes"
    is_of_inbox = taken.letter.queue in outbox_settings().celery.receive_from
    is_of_inbox |= queue.alias.startswith(OF_CELERY)
    if is_of_inbox and not has_keyring() and _has_plaintext(taken.letter):
        return _NEEDS_KEYRING
    return ""


def _has_plaintext(letter: DeadLetter) -> bool:
    __traceback_hide__ = True
    if letter.cause == Cause.INVALID:  # The reader gives this cause only for such a field.
        return True
    headers = letter.headers
    body = abridged(headers, letter.body)
    try:
        if named_task(headers) and "id" in headers:  # Another program's call has no header ce-id.
            message = from_task_message(headers, body, letter.topic, str(headers["id"]))
        else:
            message = event_in(letter, body)
        if body != letter.body:  # The payload is too large to be searched.
            return has_marked_fields(message.topic, message.schema_version)
        return any(plaintext_fields(message.topic, message.schema_version, message.payload))
    except MalformedMessage, ValueError, RecursionError:
        return False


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
    now, database = read_clock(alias), database_for(alias)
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
    letter, connection = taken.letter, connections[alias]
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
