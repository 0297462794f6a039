"""The reader of the durable inbox, which moves the events of one queue into the database.

It runs in a worker's main process, as a job of the agenda. It commits first and acknowledges second. Every
worker has a reader, and all but one stand by. See docs/decisions/durable-inbox.md.

A reader that cannot store gives the queue up. It subscribes again only after it has written to the database,
because a quorum queue counts each return. A reader that finds a second consumer gives way, because that may be
a worker without ``DURABLE_INBOX``, which waits for nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.dead_letters import dead_letter_id
from django_outbox.brokers.rabbitmq.retries import Republisher
from django_outbox.brokers.rabbitmq.sole_subscription import (
    JOINED,
    WAS_NOT_LOST,
    QueueCount,
    SoleSubscription,
)
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.rabbitmq.topology import Queue, configured_connection, topology
from django_outbox.causes import Cause
from django_outbox.celery_workers.events.arrivals import arrival_of
from django_outbox.celery_workers.events.reader_lease import UNCLEAR, ReaderLease
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import ReaderState
from django_outbox.databases.connection_cache import (
    in_background,
    shared_connection,
    tenants_connection,
)
from django_outbox.databases.errors import (
    is_disconnect,
    is_transient,
    is_unfit_value,
    is_unmigrated,
)
from django_outbox.databases.outboxes import OutboxTable, outbox_for_tenant
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.exceptions import (
    InvalidPayload,
    InvalidReceivedPayload,
    MalformedMessage,
    MessageTooLarge,
    OutboxError,
)
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import class_name, raised_at
from django_outbox.messages.batches import first_within
from django_outbox.messages.received import NotStorableYet
from django_outbox.observers import untraced
from django_outbox.tenants import in_served_outbox, tenant_of
from django_outbox.transports import SourceUnavailable
from django_outbox.transports.handling import log_dead_letter

#: The most messages that a reader holds. A quorum queue reorders returned messages if readers differ in this.
PREFETCH: Final = 200
#: The most seconds for which a failing reader keeps the queue, and those for which it then lets others go first.
_PATIENCE: Final = 30.0
_HEAD_START: Final = 6.0
#: The seconds after which a failed step is repeated.
_AGAIN: Final = 1.0
#: The seconds after which a dead letter that RabbitMQ has refused is published again.
_DEAD_LETTER_AGAIN: Final = 30.0
#: The seconds for which a worker that stops waits for the reader's transaction.
_LAST_STEP: Final = 5.0
_NO_OUTBOX: Final = "its tenant is missing or unknown, and only tenants have an outbox"
_TOO_LARGE: Final = "it exceeds the database's max_allowed_packet. Raise that limit, and requeue it"


class _Unstored(NamedTuple):
    amqp: AmqpDelivery
    arrival: Arrival


class _Refused(NamedTuple):
    amqp: AmqpDelivery
    reason: str
    cause: str = Cause.MALFORMED


class QueueReader:
    """Stores the events of one queue, or stands by while somebody else reads it."""

    def __init__(
        self, queue: str, tasks: Mapping[str, Any], on_state: Callable[[], object]
    ) -> None:
        """``tasks`` are those of the worker's app. ``on_state()`` is called when ``state`` changes."""
        self.queue = queue
        self.state = ReaderState.STARTING
        self.problem = ""
        """Why the reader is failing, or why it holds a message that must become a dead letter."""
        self.state_since = monotonic()
        self.step_since: float | None = None
        """When the running step began, or None between two steps."""
        self.bindings: dict[str, bool] = {}
        """The topic patterns that the reader has tried to bind, and whether it could."""
        self._watched = WatchedQueue(topology(), topology().work_queue(queue))
        self._tasks = tasks
        self._on_state = on_state
        self._track = Track("reader", self)
        self._republisher = Republisher(configured_connection(), topology())
        self._subscription: SoleSubscription | None = None
        self._lease = ReaderLease(queue, self.plan)
        self._loss = ""
        """How this reader has lost the queue, while RabbitMQ may still count its consumer."""
        self._lost_at = -inf
        self._failing_since = inf
        self._outbox: OutboxTable | None = None
        """The outbox that the running step uses."""
        self._inboxes: dict[OutboxTable, DurableInbox] = {}
        self._unstored: list[_Unstored] = []
        """The received events that have yet to be committed, in the order of their arrival."""
        self._suspects = 0
        """How many events are stored one at a time, because the database has refused one of them."""
        self._refused: list[_Refused] = []
        """The messages that must become dead letters."""
        self._has_reported_unlabelled = False
        self._dead_letters_at = -inf
        self._dead_letter_problem = ""
        self._not_before = -inf
        self._is_stopped = False

    def plan(self) -> None:
        """Take the next step as soon as possible. Any thread may call this."""
        if not self._is_stopped:
            agenda.plan(self._run, 0.0, "step", self._track)

    def stop(self) -> None:
        """Finish the running step, and leave the queue to another worker."""
        if self._is_stopped:
            return
        self._is_stopped = True
        agenda.cancel(self._track)
        agenda.finish(self._track, _LAST_STEP)
        if self._subscription:
            self._leave(self._subscription)
        self._republisher.close()
        self._set_state(ReaderState.STOPPED)

    def _run(self) -> float | None:
        if self._is_stopped:
            return None
        seconds = self._not_before - monotonic()
        if seconds > 0:
            return seconds
        began = self.step_since = monotonic()
        self._outbox = None
        try:
            with untraced(), in_background():
                return self._step()
        except Exception as error:  # Whatever it is, the events stay unacknowledged.
            self._not_before = max(self._not_before, monotonic() + _AGAIN)
            self._note_failure(error, began)
            return _AGAIN
        finally:
            self.step_since = None

    def _step(self) -> float | None:
        """Take one short step, and return the seconds until the next one, or None to wait for the broker."""
        subscription = self._subscription
        if subscription is None:
            self._connect()
        elif subscription.close_reason is not None:
            self._note_end(subscription, subscription.close_reason)
            raise SourceUnavailable(f"RabbitMQ: {subscription.close_reason.text}")
        elif subscription.was_receiving and subscription.is_alone:
            return self._read(subscription)
        elif subscription.count is not None and not subscription.is_consuming:
            self._stand_by(subscription, subscription.count)
        return None

    # Getting the queue.

    def _connect(self) -> None:
        self._declare()
        subscription = SoleSubscription(
            configured_connection(), self.queue, prefetch=PREFETCH, on_change=self.plan
        )
        self._subscription = subscription
        if self._is_stopped:  # stop() has not waited for the broker.
            subscription.close(wait=False)

    def _declare(self) -> None:
        """Create what is missing. A refusal is ignored, because reading needs only the queue to exist."""
        planned = self._watched.topology
        queue = self._watched.queue
        if queue.is_ordered:
            return  # Declaring partitions could move aggregates. Only outbox_topology may do that.
        declared = [finding.item for finding in self._watched.declare() if not finding.is_bad]
        # A queue that differs from the settings may have another type.
        is_as_planned = Queue(self.queue, planned.arguments_of(queue)) in declared
        self._lease.may_be_quorum = queue.kind == "quorum" or not is_as_planned
        self.bindings = {
            binding.key: binding in declared for binding in planned.topic_bindings(queue)
        }

    def _forget_subscription(self) -> None:
        """Drop the messages of a closed subscription. RabbitMQ delivers them again."""
        self._subscription = None
        self._inboxes.clear()  # The next reader may leave events waiting.
        self._unstored.clear()
        self._refused.clear()
        self._suspects = 0
        self._failing_since = inf

    def _stand_by(self, subscription: SoleSubscription, count: QueueCount) -> None:
        """Begin to read, unless somebody else is doing so. This also proves that the database is up."""
        try:
            self._lease.ask(subscription, count)
        except DatabaseError:
            self._outbox = self._lease.outbox
            raise
        if not count.consumers:
            return
        # Only once the lease has lapsed is it clear that no other reader has taken over.
        is_unclear = self._lease.may_be_quorum and monotonic() < self._lost_at + UNCLEAR
        if self._lease.is_taking_over or is_unclear:
            self._set_state(ReaderState.TAKING_OVER, self._loss)
        else:
            self._loss = ""
            self._set_state(ReaderState.STANDING_BY)

    # Leaving the queue.

    def _leave(self, subscription: SoleSubscription) -> None:
        # If the node does not answer, the consumer may stay behind.
        if subscription.is_alone and subscription.flush():
            self._lease.release(subscription)
        subscription.close()

    def _note_end(self, subscription: SoleSubscription, reason: CloseReason) -> None:
        self._forget_subscription()
        if reason is WAS_NOT_LOST:
            # This happens if the row comes from a copy of another database, whose reader must go first.
            self._lease.release(subscription)
            self._not_before = monotonic() + 2 * _HEAD_START
        elif subscription.is_alone and reason is JOINED:
            self._lease.release(subscription)
        elif subscription.is_alone:
            self._loss = f"it held the queue, and has lost RabbitMQ: {reason.text}"
            self._lost_at = monotonic()

    def _note_failure(self, error: Exception, began: float) -> None:
        """Report a failed step, and give the queue up if another worker may do better."""
        problem = _describe(error, self._outbox)
        is_new = self.state is not ReaderState.FAILING
        self._set_state(ReaderState.FAILING, problem)
        if is_new and self._unstored and self._unstored[0].amqp.redelivered:
            # Another reader has probably failed too, and a handover must not reset the alert.
            self.state_since -= _patience()
        if is_transient(error) and not is_disconnect(error):
            self._failing_since = inf  # A lock or a full disk stops every worker.
        elif self._unstored:
            self._failing_since = min(self._failing_since, began)
            self._give_up_after(self._failing_since, problem)

    def _check_lease(self) -> None:
        """Give the queue up while the lease cannot be renewed, before another reader takes this one for lost."""
        failure = self._lease.failure
        outbox = self._lease.outbox
        # If the row is in a tenant's database, the other tenants need not wait for it.
        if failure and outbox and outbox.tenant is None:
            since, error = failure
            self._give_up_after(since, _describe(error, None))

    def _give_up_after(self, failing_since: float, problem: str) -> None:
        subscription = self._subscription
        if subscription is None or monotonic() < failing_since + _patience():
            return
        # If all workers fail, handing the messages around must not use up their delivery limit.
        if subscription.most_returns() >= self._watched.queue.delivery_limit / 4:
            return
        self._leave(subscription)
        self._forget_subscription()
        self._not_before = monotonic() + _HEAD_START
        self._set_state(ReaderState.FAILING, problem)
        logger.warning(
            "This worker leaves the queue %r to another one, because %s.",
            self.queue,
            problem,
            extra={"event": "reader_gave_up", "queue": self.queue, "reason": problem},
        )

    # Reading.

    def _read(self, subscription: SoleSubscription) -> float | None:
        self._lease.keep(subscription)
        self._loss = ""
        if not self._has_work():
            for amqp in subscription.chunk(PREFETCH, 0):
                self._decode(amqp)
        if self._unstored:
            self._store_first()
        if self._has_dead_letters():
            self._dead_letter_first()
        self._failing_since = inf
        self._set_state(ReaderState.READING, self._dead_letter_problem if self._refused else "")
        self._check_lease()
        return 0.0 if self._has_work() or subscription.has_waiting else None

    def _has_work(self) -> bool:
        return bool(self._unstored) or self._has_dead_letters()

    def _has_dead_letters(self) -> bool:
        return bool(self._refused) and monotonic() >= self._dead_letters_at

    def _decode(self, amqp: AmqpDelivery) -> None:
        __traceback_hide__ = True
        try:
            arrival = arrival_of(amqp, self._tasks)
        except InvalidReceivedPayload as error:
            self._refused.append(_Refused(amqp, str(error), Cause.INVALID))
        except NotStorableYet as error:  # The advice for a malformed message is to discard it.
            self._refused.append(_Refused(amqp, str(error), cause=""))
        except MalformedMessage as error:
            self._refused.append(_Refused(amqp, str(error)))
        except Exception as error:  # The message must not block its queue.
            self._refused.append(_Refused(amqp, f"reading it raised {class_name(error)}"))
        else:
            if arrival is None:
                amqp.ack()
            else:
                self._unstored.append(_Unstored(amqp, arrival))
                if arrival.former:
                    self._report_unlabelled(arrival.message.topic)

    def _store_first(self) -> None:
        """Commit and acknowledge the first events of one tenant."""
        __traceback_hide__ = True
        tenant = tenant_of(self._unstored[0].arrival.message)
        batch = self._batch_of(tenant)
        with tenants_connection():
            outbox = outbox_for_tenant(tenant)
        if outbox is None:
            self._refuse(batch, _NO_OUTBOX)
            return
        self._outbox = outbox
        try:
            with shared_connection(outbox.database), outbox.served(), in_served_outbox():
                is_stored = self._inbox_of(outbox).store([event.arrival for event in batch])
        except (DatabaseError, InvalidPayload, MessageTooLarge) as error:
            if isinstance(error, DatabaseError) and not is_unfit_value(error):
                raise
            if len(batch) > 1:
                self._suspects = len(self._unstored)
            elif isinstance(error, MessageTooLarge):
                self._refuse(batch, _TOO_LARGE, cause="")
            else:
                self._refuse(batch, f"the database cannot store it ({_cause_of(error)})")
            return
        if is_stored:
            self._remove(batch)
            for event in batch:
                event.amqp.ack()

    def _batch_of(self, tenant: str | None) -> list[_Unstored]:
        if self._suspects:
            return self._unstored[:1]
        own = [event for event in self._unstored if tenant_of(event.arrival.message) == tenant]
        sizes = enumerate(len(event.arrival.message.body) for event in own)
        return own[: len(first_within(sizes, outbox_settings().batch_bytes))]

    def _inbox_of(self, outbox: OutboxTable) -> DurableInbox:
        if outbox not in self._inboxes:
            waker = Waker(Job(Work.RELAY, *outbox))
            waker.store_consumers()
            self._inboxes[outbox] = DurableInbox(outbox.database, waker.wake_unpaused)
        return self._inboxes[outbox]

    def _remove(self, batch: Sequence[_Unstored]) -> None:
        tags = {event.amqp.tag for event in batch}
        self._unstored = [event for event in self._unstored if event.amqp.tag not in tags]
        self._suspects = max(self._suspects - len(batch), 0)

    def _refuse(
        self, batch: Sequence[_Unstored], reason: str, cause: str = Cause.MALFORMED
    ) -> None:
        self._remove(batch)
        self._refused += [_Refused(event.amqp, reason, cause) for event in batch]

    def _dead_letter_first(self) -> None:
        """Move one refused message to the dead-letter queue. If that fails, hold it and read on."""
        amqp, reason, cause = self._refused[0]
        try:
            self._republisher.dead_letter(amqp, reason, cause)
        except SourceUnavailable as error:
            self._dead_letters_at = monotonic() + _DEAD_LETTER_AGAIN
            self._dead_letter_problem = f"it holds a dead letter, because {error}"
            self._declare()
            return
        del self._refused[0]
        self._dead_letter_problem = ""
        log_dead_letter(dead_letter_id(amqp), self.queue, reason)

    # Reporting.

    def _report_unlabelled(self, topic: str) -> None:
        if self._has_reported_unlabelled:
            return
        self._has_reported_unlabelled = True
        logger.warning(
            "The queue %r has whole CloudEvents, such as %r, that are not labelled"
            " application/cloudevents+json. Their message.payload is the event's data, and no longer"
            " the envelope, so change any handler that unwraps them. Ask the sender to set that"
            " content type.",
            self.queue,
            topic,
            extra={"event": "events_unlabelled", "queue": self.queue, "topic": topic},
        )

    def _set_state(self, state: ReaderState, problem: str = "") -> None:
        if (state, problem) == (self.state, self.problem):
            return
        if state is not self.state:
            self.state_since = monotonic()
        self.state = state
        self.problem = problem
        self._on_state()
        if state is ReaderState.TAKING_OVER:
            logger.warning(
                "RabbitMQ may still count a lost reader of the queue %r. A worker takes over once"
                " that reader's messages must be back in the queue.",
                self.queue,
                extra={"event": "reader_taking_over", "queue": self.queue},
            )
        elif problem:
            logger.warning(
                "The reader of the queue %r has a problem, and will try again: %s.",
                self.queue,
                problem,
                extra={"event": "reader_failing", "queue": self.queue, "reason": problem},
            )
        elif state is ReaderState.READING:
            logger.info(
                "This worker stores the events of the queue %r.",
                self.queue,
                extra={"event": "reader_started", "queue": self.queue},
            )
        elif state is ReaderState.STANDING_BY:
            logger.info(
                "Another process reads the queue %r. This worker takes over when it stops.",
                self.queue,
                extra={"event": "reader_standing_by", "queue": self.queue},
            )


def _cause_of(error: Exception) -> str:
    return class_name(error.__cause__ or error)


def _patience() -> float:
    return min(outbox_settings().alert_lag.total_seconds(), _PATIENCE)


def _describe(error: Exception, outbox: OutboxTable | None) -> str:
    """Say what has failed. The text of an error from a database or a library could quote a payload."""
    database = "the database"
    if outbox and outbox.tenant:
        database += f" of the tenant {outbox.tenant!r}"
    if isinstance(error, DatabaseError) and is_unmigrated(error):
        return f"{database} lacks a table or a column, so run migrate"
    if isinstance(error, DatabaseError) and is_transient(error):
        return f"{database} is unavailable ({_cause_of(error)})"
    if isinstance(error, OutboxError):
        return str(error).rstrip(".")
    raiser = database if isinstance(error, DatabaseError) else "it"
    return f"{raiser} raised {_cause_of(error)} at {raised_at(error)}"
