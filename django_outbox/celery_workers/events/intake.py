"""Hold the messages that a worker has received from one queue, and turn each into a stored event or a dead letter.

A message is acknowledged only after its event is committed, or its dead letter is safe. The reader
(reader_intake.py) and Celery's own consumer (calls.py) each have a subclass.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import takewhile
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol
from uuid import UUID

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.events.dead_letters import NEEDS_SQL
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.causes import Cause
from django_outbox.celery_workers.events.earlier_letters import earlier_letters, outlines_of
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import is_registered
from django_outbox.databases.connection_cache import shared_connection, tenants_connection
from django_outbox.databases.errors import (
    describe_error,
    is_lock_timeout,
    is_transient,
    is_unfit_value,
    is_unmigrated,
)
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import OutboxTable, outbox_for_tenant
from django_outbox.deliveries.duplicates import ClashingEvent
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.exceptions import (
    InvalidPayload,
    InvalidReceivedPayload,
    MalformedMessage,
    MessageTooLarge,
    OutboxError,
)
from django_outbox.foundation.logs import class_name, raised_at
from django_outbox.messages.batches import first_within
from django_outbox.messages.received import NotStorableYet
from django_outbox.tenants import in_served_outbox, tenant_of
from django_outbox.transports.dead_letters import RawLetter
from django_outbox.transports.handling import log_dead_letter
from django_outbox.transports.sizes import OversizedMessage

#: The seconds after which a dead letter that could not be kept is tried again.
_DEAD_LETTER_AGAIN: Final = 30.0
_NO_OUTBOX: Final = "its tenant is missing or unknown, and only tenants have an outbox"
_TOO_LARGE: Final = "it exceeds the database's max_allowed_packet. Raise that limit, and requeue it"


class Unacknowledged(Protocol):
    """A message that its broker delivers again unless it is acknowledged."""

    @property
    def headers(self) -> Mapping[str, Any]: ...

    def ack(self) -> None: ...


class _Refused(NamedTuple):
    received: Any
    reason: str
    cause: str = Cause.MALFORMED


class _Unstored(NamedTuple):
    received: Any
    arrival: Arrival
    refusal: _Refused | None = None
    """If it is set, only the event's place in its aggregate is stored, and it then becomes a dead letter."""


class Unstorable(Exception):
    """One of the events can never be stored as things are."""

    def __init__(self, reason: str, cause: str = Cause.MALFORMED) -> None:
        self.reason = reason
        self.cause = cause


class Intake[M: Unacknowledged](ABC):
    """The unacknowledged messages of one queue."""

    def __init__(self, queue: str) -> None:
        self.queue = queue
        self.outbox: OutboxTable | None = None
        """The outbox in which events were last to be stored."""
        self.dead_letter_problem = ""
        """Why it holds a message that must become a dead letter."""
        self._inboxes: dict[OutboxTable, DurableInbox] = {}
        self._letter_ids: set[UUID] = set()
        """The ids of the queue's dead letters. Their events may arrive again."""
        self._unstored: list[_Unstored] = []
        """The received events that have yet to be committed, in the order of their arrival."""
        self._suspects = 0
        """How many events are stored one at a time, because the database has refused one of them."""
        self._refused: list[_Refused] = []
        """The messages that must become dead letters."""
        self._dead_letters_at = -inf
        self._unknown_tasks: set[str] = set()

    @property
    def has_work(self) -> bool:
        return bool(self._unstored) or self._has_dead_letters()

    def work(self) -> None:
        """Store one batch, and make one dead letter."""
        if self._unstored and self._unstored[0].refusal:
            self._keep_place(self._unstored[0].arrival, self._unstored[0].refusal)
        elif self._unstored:
            self._store_first()
        if self._has_dead_letters():
            self._dead_letter_first()

    def forget(self) -> None:
        """Drop the messages of a closed connection. The broker delivers them again."""
        self._inboxes.clear()  # The next reader may leave events waiting.
        self._unstored.clear()
        self._refused.clear()
        self._suspects = 0
        self.dead_letter_problem = ""

    def _has_dead_letters(self) -> bool:
        return bool(self._refused) and monotonic() >= self._dead_letters_at

    def add(self, received: M) -> None:
        """Decode a message, and hold it until ``work()`` has dealt with it."""
        __traceback_hide__ = True
        try:
            arrival = self._arrival_of(received)
        except InvalidReceivedPayload as error:
            self._add_refused(_Refused(received, str(error), Cause.INVALID))
        except NotStorableYet as error:  # The advice for a malformed message is to discard it.
            self._add_refused(_Refused(received, str(error), cause=""))
        except OversizedMessage as error:
            self._add_refused(_Refused(received, str(error), Cause.TOO_LARGE))
        except MalformedMessage as error:
            self._add_refused(_Refused(received, str(error)))
        except Exception as error:  # The message must not block its queue.
            self._add_refused(_Refused(received, f"reading it raised {class_name(error)}"))
        else:
            if arrival is None:
                received.ack()
            else:
                self._unstored.append(_Unstored(received, arrival))
                self._report_unknown(arrival.consumer)

    def _report_unknown(self, task: str) -> None:
        """Warn once of a task that the code lacks, before somebody replays its events under a new name."""
        if task and task not in self._unknown_tasks and not is_registered(task):
            self._unknown_tasks.add(task)
            logger.warning(
                "Events of the queue %r wait for the task %r, which this worker does not know. Deploy it."
                " If it was renamed, give it its old name as consumer_name, or a replay would repeat its effects.",
                self.queue,
                task,
                extra={"event": "task_awaited", "queue": self.queue, "consumer": task},
            )

    def _add_refused(self, refusal: _Refused) -> None:
        if outline := self._outline_of(refusal.received):
            self._unstored.append(_Unstored(refusal.received, outline, refusal))
        else:
            self._refused.append(refusal)

    def _keep_place(self, arrival: Arrival, refusal: _Refused) -> None:
        """Block the aggregate of the first event, which was refused, before any later one is stored."""
        __traceback_hide__ = True
        with suppress(Unstorable), self._writing_for(tenant_of(arrival.message)) as outbox:
            self._inbox_of(outbox).keep_place(arrival, self._letter_id(refusal.received))
        self._remove(self._unstored[:1])
        self._refused.append(refusal)

    def _store_first(self) -> None:
        """Commit and acknowledge the first events of one tenant."""
        __traceback_hide__ = True
        batch = self._batch_of(tenant_of(self._unstored[0].arrival.message))
        try:
            is_stored = self._store([it.arrival for it in batch], [it.received for it in batch])
        except Unstorable as error:
            if len(batch) > 1 and error.reason is not _NO_OUTBOX:
                self._suspects = len(self._unstored)
            else:
                self._refuse(batch, error.reason, error.cause)
            return
        if is_stored:
            self._remove(batch)
            for event in batch:
                event.received.ack()

    def _store(self, arrivals: Sequence[Arrival], messages: Sequence[M]) -> bool:
        """Store events and the numbers of messages of one tenant, or return False if that must be repeated."""
        __traceback_hide__ = True
        tenant = tenant_of(arrivals[0].message if arrivals else messages[0])
        with self._writing_for(tenant) as outbox:
            is_stored = not arrivals or self._inbox_of(outbox).store(arrivals)
            if is_stored:
                self._note_stored(outbox, messages)
            return is_stored

    @contextmanager
    def _writing_for(self, tenant: str | None) -> Iterator[OutboxTable]:
        """Serve the tenant's outbox, and raise ``Unstorable`` for an error that would happen again."""
        __traceback_hide__ = True
        self.outbox = None
        with tenants_connection():
            outbox = outbox_for_tenant(tenant)
        self.outbox = outbox
        if outbox is None:
            raise Unstorable(_NO_OUTBOX)
        if not uses_sql(connections[outbox.database]):
            raise Unstorable(NEEDS_SQL, cause="")
        try:
            with shared_connection(outbox.database), outbox.served(), in_served_outbox():
                yield outbox
        except ClashingEvent as error:
            raise Unstorable(str(error), Cause.ID_CLASH) from None
        except MessageTooLarge:
            raise Unstorable(_TOO_LARGE, Cause.TOO_LARGE) from None
        except (DatabaseError, InvalidPayload) as error:
            if isinstance(error, DatabaseError) and not is_unfit_value(error):
                raise
            raise Unstorable(f"the database cannot store it ({describe_error(error)})") from None

    def _batch_of(self, tenant: str | None) -> list[_Unstored]:
        if self._suspects:
            return self._unstored[:1]
        own = [event for event in self._unstored if tenant_of(event.arrival.message) == tenant]
        own = list(takewhile(lambda event: event.refusal is None, own))
        sizes = enumerate(len(event.arrival.message.body) for event in own)
        return own[: len(first_within(sizes, outbox_settings().batch_bytes))]

    def _inbox_of(self, outbox: OutboxTable) -> DurableInbox:
        if outbox not in self._inboxes:
            waker = Waker(Job(Work.RELAY, *outbox))
            waker.store_consumers()
            inbox = DurableInbox(outbox.database, waker.wake_unpaused, self._letter_ids)
            self._keep_earlier_places(inbox, outbox.database)
            self._inboxes[outbox] = inbox
        return self._inboxes[outbox]

    def _keep_earlier_places(self, inbox: DurableInbox, alias: str) -> None:
        """Block the aggregates of the dead letters that the queue has already."""
        __traceback_hide__ = True
        letters = earlier_letters(alias, self.queue)
        self._letter_ids.update(letters.values())
        lacking = {pk: each for pk, each in letters.items() if not inbox.has_place(each)}
        for outline, letter_id in outlines_of(lacking, alias, self._outline_of_letter):
            try:
                inbox.keep_place(outline, letter_id, is_new=False)
            except DatabaseError as error:  # The event that is being stored must not get the blame.
                if not is_unfit_value(error):
                    raise

    def _remove(self, batch: Sequence[_Unstored]) -> None:
        removed = set(map(id, batch))
        self._unstored = [event for event in self._unstored if id(event) not in removed]
        self._suspects = max(self._suspects - len(batch), 0)

    def _refuse(self, batch: Sequence[_Unstored], reason: str, cause: str) -> None:
        first = batch[0]
        if len(batch) == 1 and first.arrival.message.is_ordered:
            self._unstored[0] = first._replace(refusal=_Refused(first.received, reason, cause))
            return
        self._remove(batch)
        self._refused += [_Refused(event.received, reason, cause) for event in batch]

    def _dead_letter_first(self) -> None:
        """Make one refused message a dead letter. If that fails, hold it and read on."""
        refused = self._refused[0]
        letter_id = self._letter_id(refused.received)
        self._letter_ids.add(letter_id)
        self.dead_letter_problem = self._dead_letter(*refused)
        del self._refused[0]
        if self.dead_letter_problem:
            self._refused.append(refused)
            self._dead_letters_at = monotonic() + _DEAD_LETTER_AGAIN
        else:
            log_dead_letter(str(letter_id), self.queue, refused.reason)

    # What differs between the ways in.

    @abstractmethod
    def _arrival_of(self, received: M) -> Arrival | None:
        """Return the message's event, or None if it has none and is not needed."""

    @abstractmethod
    def _outline_of(self, received: M) -> Arrival | None:
        """Return a refused message as far as it can be read, or None if that shows no aggregate."""

    @abstractmethod
    def _outline_of_letter(self, raw: RawLetter) -> Arrival | None:
        """Do the same for the content of a dead letter."""

    @abstractmethod
    def _letter_id(self, received: M) -> UUID:
        """Return the id under which the message would be listed as a dead letter."""

    @abstractmethod
    def _dead_letter(self, received: M, reason: str, cause: str) -> str:
        """Keep the message as a dead letter and acknowledge it, or return why that is not possible."""

    def _note_stored(self, outbox: OutboxTable, messages: Sequence[M]) -> None:  # noqa: B027 - optional
        """Do what else must precede the acknowledgement of these messages."""


def describe(error: Exception, outbox: OutboxTable | None) -> str:
    """Say what has failed. The text of an error from a database or a library could quote a payload."""
    database = "the database"
    if outbox and outbox.tenant:
        database += f" of the tenant {outbox.tenant!r}"
    if isinstance(error, DatabaseError) and is_unmigrated(error):
        return f"{database} lacks a table or a column, so run migrate"
    if is_lock_timeout(error):
        return f"a table or a row in {database} is locked"
    if isinstance(error, DatabaseError) and is_transient(error):
        return f"{database} is unavailable ({describe_error(error)})"
    if isinstance(error, OutboxError):
        return str(error).rstrip(".")
    raiser = database if isinstance(error, DatabaseError) else "it"
    return f"{raiser} raised {describe_error(error)} at {raised_at(error)}"
