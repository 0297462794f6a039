"""Hold the messages that a reader has received, and turn each into a stored event or a dead letter.

A message is acknowledged only after its event is committed, or its dead letter is confirmed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import takewhile
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.brokers.rabbitmq.dead_letters import dead_letter_id
from django_outbox.brokers.rabbitmq.retries import Republisher
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.rabbitmq.topology import configured_connection, topology
from django_outbox.causes import Cause
from django_outbox.celery_workers.events.arrivals import arrival_of, outline_of
from django_outbox.celery_workers.events.earlier_letters import earlier_letters, outlines_of
from django_outbox.celery_workers.events.missing import GapWatch
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.conf import outbox_settings
from django_outbox.databases.connection_cache import shared_connection, tenants_connection
from django_outbox.databases.errors import is_unfit_value
from django_outbox.databases.outboxes import OutboxTable, outbox_for_tenant
from django_outbox.deliveries.duplicates import ClashingEvent
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.exceptions import (
    InvalidPayload,
    InvalidReceivedPayload,
    MalformedMessage,
    MessageTooLarge,
)
from django_outbox.foundation.logs import class_name
from django_outbox.messages.batches import first_within
from django_outbox.messages.counts import COUNT_HEADER
from django_outbox.messages.received import NotStorableYet
from django_outbox.tenants import in_served_outbox, tenant_of
from django_outbox.transports import SourceUnavailable
from django_outbox.transports.handling import log_dead_letter
from django_outbox.transports.wire import OversizedMessage

#: The seconds after which a dead letter that RabbitMQ has refused is published again.
_DEAD_LETTER_AGAIN: Final = 30.0
_NO_OUTBOX: Final = "its tenant is missing or unknown, and only tenants have an outbox"
_TOO_LARGE: Final = "it exceeds the database's max_allowed_packet. Raise that limit, and requeue it"


class _Refused(NamedTuple):
    amqp: AmqpDelivery
    reason: str
    cause: str = Cause.MALFORMED


class _Unstored(NamedTuple):
    amqp: AmqpDelivery
    arrival: Arrival
    refusal: _Refused | None = None
    """If it is set, only the event's place in its aggregate is stored, and it then becomes a dead letter."""


class _Unstorable(Exception):
    """One of the events can never be stored as things are."""

    def __init__(self, reason: str, cause: str = Cause.MALFORMED) -> None:
        self.reason = reason
        self.cause = cause


class Intake:
    """The unacknowledged messages of one reader."""

    def __init__(self, queue: str, tasks: Mapping[str, Any], declare: Callable[[], object]) -> None:
        """``tasks`` are those of the worker's app. ``declare()`` creates a missing dead-letter queue."""
        self.queue = queue
        self.outbox: OutboxTable | None = None
        """The outbox in which events were last to be stored."""
        self.dead_letter_problem = ""
        """Why it holds a message that must become a dead letter."""
        self.watch: GapWatch | None = None
        """What records the senders' numbers, for as long as the subscription lasts."""
        self._tasks = tasks
        self._declare = declare
        self._republisher = Republisher(configured_connection(), topology())
        self._inboxes: dict[OutboxTable, DurableInbox] = {}
        self._letter_ids: set[UUID] = set()
        """The ids of the queue's dead letters. Their events may arrive again."""
        self._unstored: list[_Unstored] = []
        """The received events that have yet to be committed, in the order of their arrival."""
        self._suspects = 0
        """How many events are stored one at a time, because the database has refused one of them."""
        self._refused: list[_Refused] = []
        """The messages that must become dead letters."""
        self._left_behind: Arrival | None = None
        """The first event that was not stored when its subscription ended."""
        self._has_had_new = False
        """Whether a message has arrived for the first time since the last one that was returned."""
        self._dead_letters_at = -inf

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
        """Drop the messages of a closed subscription. RabbitMQ delivers them again."""
        if self._unstored and not self._unstored[0].refusal:
            self._left_behind = self._unstored[0].arrival
        self._inboxes.clear()  # The next reader may leave events waiting.
        self._unstored.clear()
        self._refused.clear()
        self.watch = None
        self._suspects = 0
        self._has_had_new = False
        self.dead_letter_problem = ""

    def prove_health(self, *, is_needed: bool) -> None:
        """Store the first event that a subscription has left behind, or raise the error that prevents it.

        A reader that subscribed without this proof would return the same messages again and again.
        The event overtakes nothing, and its redelivery is a duplicate.
        """
        __traceback_hide__ = True
        if self._left_behind is not None and is_needed:
            with suppress(_Unstorable):
                self._store([self._left_behind], [])
            self._inboxes.clear()
        self._left_behind = None

    def close(self) -> None:
        self._republisher.close()

    def _has_dead_letters(self) -> bool:
        return bool(self._refused) and monotonic() >= self._dead_letters_at

    def add(self, amqp: AmqpDelivery) -> None:
        """Decode a message, and hold it until ``work()`` has dealt with it."""
        __traceback_hide__ = True
        if amqp.redelivered and self._has_had_new:
            self._report_overtaken()
        self._has_had_new = not amqp.redelivered
        try:
            arrival = arrival_of(amqp, self._tasks)
        except InvalidReceivedPayload as error:
            self._add_refused(_Refused(amqp, str(error), Cause.INVALID))
        except NotStorableYet as error:  # The advice for a malformed message is to discard it.
            self._add_refused(_Refused(amqp, str(error), cause=""))
        except OversizedMessage as error:
            self._add_refused(_Refused(amqp, str(error), Cause.TOO_LARGE))
        except MalformedMessage as error:
            self._add_refused(_Refused(amqp, str(error)))
        except Exception as error:  # The message must not block its queue.
            self._add_refused(_Refused(amqp, f"reading it raised {class_name(error)}"))
        else:
            if arrival is None:
                amqp.ack()
            else:
                self._unstored.append(_Unstored(amqp, arrival))

    def _add_refused(self, refusal: _Refused) -> None:
        if outline := outline_of(refusal.amqp, self._tasks):
            self._unstored.append(_Unstored(refusal.amqp, outline, refusal))
        else:
            self._refused.append(refusal)

    def _keep_place(self, arrival: Arrival, refusal: _Refused) -> None:
        """Block the aggregate of the first event, which was refused, before any later one is stored."""
        __traceback_hide__ = True
        with suppress(_Unstorable), self._writing_for(tenant_of(arrival.message)) as outbox:
            self._inbox_of(outbox).keep_place(arrival, UUID(dead_letter_id(refusal.amqp)))
        self._remove(self._unstored[:1])
        self._refused.append(refusal)

    def _store_first(self) -> None:
        """Commit and acknowledge the first events of one tenant."""
        __traceback_hide__ = True
        batch = self._batch_of(tenant_of(self._unstored[0].arrival.message))
        try:
            is_stored = self._store([it.arrival for it in batch], [it.amqp for it in batch])
        except _Unstorable as error:
            if len(batch) > 1 and error.reason is not _NO_OUTBOX:
                self._suspects = len(self._unstored)
            else:
                self._refuse(batch, error.reason, error.cause)
            return
        if is_stored:
            self._remove(batch)
            for event in batch:
                event.amqp.ack()

    def _store(self, arrivals: Sequence[Arrival], messages: Sequence[AmqpDelivery]) -> bool:
        """Store events and the numbers of messages of one tenant, or return False if that must be repeated."""
        __traceback_hide__ = True
        tenant = tenant_of(arrivals[0].message if arrivals else messages[0])
        with self._writing_for(tenant) as outbox:
            is_stored = not arrivals or self._inbox_of(outbox).store(arrivals)
            if is_stored and self.watch:
                self.watch.record(outbox, tenant, messages)
            return is_stored

    @contextmanager
    def _writing_for(self, tenant: str | None) -> Iterator[OutboxTable]:
        """Serve the tenant's outbox, and raise ``_Unstorable`` for an error that would happen again."""
        __traceback_hide__ = True
        self.outbox = None
        with tenants_connection():
            outbox = outbox_for_tenant(tenant)
        self.outbox = outbox
        if outbox is None:
            raise _Unstorable(_NO_OUTBOX)
        try:
            with shared_connection(outbox.database), outbox.served(), in_served_outbox():
                yield outbox
        except ClashingEvent as error:
            raise _Unstorable(str(error), Cause.ID_CLASH) from None
        except MessageTooLarge:
            raise _Unstorable(_TOO_LARGE, Cause.TOO_LARGE) from None
        except (DatabaseError, InvalidPayload) as error:
            if isinstance(error, DatabaseError) and not is_unfit_value(error):
                raise
            raise _Unstorable(f"the database cannot store it ({cause_of(error)})") from None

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
        for outline, letter_id in outlines_of(lacking, alias, self._tasks):
            try:
                inbox.keep_place(outline, letter_id, is_new=False)
            except DatabaseError as error:  # The event that is being stored must not get the blame.
                if not is_unfit_value(error):
                    raise

    def _remove(self, batch: Sequence[_Unstored]) -> None:
        tags = {event.amqp.tag for event in batch}
        self._unstored = [event for event in self._unstored if event.amqp.tag not in tags]
        self._suspects = max(self._suspects - len(batch), 0)

    def _refuse(self, batch: Sequence[_Unstored], reason: str, cause: str) -> None:
        first = batch[0]
        if len(batch) == 1 and first.arrival.message.is_ordered:
            self._unstored[0] = first._replace(refusal=_Refused(first.amqp, reason, cause))
            return
        self._remove(batch)
        self._refused += [_Refused(event.amqp, reason, cause) for event in batch]

    def _dead_letter_first(self) -> None:
        """Move one refused message to the dead-letter queue. If that fails, hold it and read on."""
        amqp, reason, cause = self._refused[0]
        self._letter_ids.add(UUID(dead_letter_id(amqp)))
        if COUNT_HEADER in amqp.headers:
            with suppress(_Unstorable):
                self._store([], [amqp])
        try:
            self._republisher.dead_letter(amqp, reason, cause)
        except SourceUnavailable as error:
            self._dead_letters_at = monotonic() + _DEAD_LETTER_AGAIN
            self.dead_letter_problem = f"it holds a dead letter, because {error}"
            self._declare()
            return
        del self._refused[0]
        self.dead_letter_problem = ""
        log_dead_letter(dead_letter_id(amqp), self.queue, reason)

    def _report_overtaken(self) -> None:
        logger.error(
            "RabbitMQ has returned a lost consumer's messages to the queue %r after later ones were"
            " stored. Those events are handled too, but may be out of order.",
            self.queue,
            extra={"event": "events_overtaken", "queue": self.queue},
        )


def cause_of(error: Exception) -> str:
    """Return the class of the driver's error behind this one, or of this one."""
    return class_name(error.__cause__ or error)
