"""The reader of the durable inbox, which moves the events of one queue into the database.

It runs in a worker's main process, as a job of the agenda. Every worker has a reader, and all but one stand by.
This module decides when a reader has the queue, and intake.py stores. See docs/decisions/durable-inbox.md.

A reader that cannot store gives the queue up. It subscribes again only after it has stored an event, because a
quorum queue counts each return. A reader that finds a second consumer gives way, because that may be another
program, which waits for nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from time import monotonic
from typing import Any, Final

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.sole_subscription import (
    JOINED,
    WAS_NOT_LOST,
    QueueCount,
    SoleSubscription,
)
from django_outbox.brokers.rabbitmq.topology import (
    Queue,
    configured_connection,
    topology,
    without_unused_wait_queues,
)
from django_outbox.celery_workers.events.intake import describe
from django_outbox.celery_workers.events.missing import GapWatch
from django_outbox.celery_workers.events.reader_intake import ReaderIntake
from django_outbox.celery_workers.events.reader_lease import UNCLEAR, ReaderLease
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import ReaderState
from django_outbox.databases.connection_cache import (
    in_background,
)
from django_outbox.databases.errors import (
    is_disconnect,
    is_transient,
)
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.observers import untraced
from django_outbox.transports import SourceUnavailable

#: The most messages that a reader holds. A quorum queue reorders returned messages if readers differ in this.
PREFETCH: Final = 200
#: The most seconds for which a failing reader keeps the queue.
_PATIENCE: Final = 30.0
#: The seconds for which a reader that has driven out a running one lets that one go first.
_HEAD_START: Final = 12.0
#: The seconds after which a failed step is repeated.
_AGAIN: Final = 1.0
#: The seconds for which a worker that stops waits for the reader's transaction.
_LAST_STEP: Final = 5.0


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
        planned = without_unused_wait_queues(topology())
        self._watched = WatchedQueue(planned, planned.work_queue(queue))
        self._on_state = on_state
        self._track = Track("reader", self)
        self._intake = ReaderIntake(queue, tasks, self._declare)
        self._subscription: SoleSubscription | None = None
        self._lease = ReaderLease(queue, self.plan)
        self._loss = ""
        """How this reader has lost the queue, while RabbitMQ may still count its consumer."""
        self._lost_at = -inf
        self._failing_since = inf
        self._outbox: OutboxTable | None = None
        """The outbox in which the running step has failed."""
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
        self._intake.close()
        self._set_state(ReaderState.STOPPED)

    def _run(self) -> float | None:
        if self._is_stopped:
            return None
        seconds = self._not_before - monotonic()
        if seconds > 0:
            return seconds
        began = monotonic()
        self.step_since = began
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
        classic = Queue(self.queue, planned.arguments_of(replace(queue, kind="classic")))
        self._lease.may_be_quorum = classic not in declared
        self.bindings = {
            binding.key: binding in declared for binding in planned.topic_bindings(queue)
        }

    def _forget_subscription(self) -> None:
        self._subscription = None
        self._intake.forget()
        self._failing_since = inf

    def _stand_by(self, subscription: SoleSubscription, count: QueueCount) -> None:
        """Begin to read, unless somebody else is doing so. This also proves that the database is up."""
        with self._naming_outbox_of(self._intake):
            # If the queue is empty, somebody has stored or removed the event.
            self._intake.prove_health(is_needed=count.is_certain)
        with self._naming_outbox_of(self._lease):
            self._lease.ask(subscription, count)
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
            self._not_before = monotonic() + _HEAD_START
        elif subscription.is_alone and reason is JOINED:
            self._lease.release(subscription)
        elif subscription.is_alone:
            self._loss = f"it held the queue, and has lost RabbitMQ: {reason.text}"
            self._lost_at = monotonic()

    def _note_failure(self, error: Exception, began: float) -> None:
        """Report a failed step, and give the queue up if another worker may do better."""
        problem = describe(error, self._outbox)
        self._set_state(ReaderState.FAILING, problem)
        if is_transient(error) and not is_disconnect(error):
            self._failing_since = inf  # A lock or a full disk stops every worker.
        elif self._intake.has_work:
            self._failing_since = min(self._failing_since, began)
            self._give_up_after(self._failing_since, problem)

    def _check_lease(self) -> None:
        """Give the queue up while the lease cannot be renewed, before another reader takes this one for lost."""
        failure = self._lease.failure
        outbox = self._lease.outbox
        # If the row is in a tenant's database, the other tenants need not wait for it.
        if failure and outbox and outbox.tenant is None:
            since, error = failure
            self._give_up_after(since, describe(error, None))

    def _give_up_after(self, failing_since: float, problem: str) -> None:
        subscription = self._subscription
        if subscription is None or monotonic() < failing_since + _patience():
            return
        # If all workers fail, handing the messages around must not use up their delivery limit.
        if subscription.most_returns() >= self._watched.queue.delivery_limit / 4:
            return
        self._leave(subscription)
        self._forget_subscription()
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
        if not self._intake.has_work:
            for amqp in subscription.chunk(PREFETCH, 0):
                self._intake.add(amqp)
        if self._intake.watch is None and self._lease.outbox:
            main = self._lease.outbox
            self._intake.watch = GapWatch(self.queue, main, subscription, self._is_reading)
        with self._naming_outbox_of(self._intake):
            self._intake.work()
        self._failing_since = inf
        self._set_state(ReaderState.READING, self._intake.dead_letter_problem)
        self._check_lease()
        return 0.0 if self._intake.has_work or subscription.has_waiting else None

    def _is_reading(self) -> bool:
        """Return whether the reader is neither failing nor stuck. Any thread may call this."""
        step_seconds = monotonic() - (self.step_since or inf)
        return self.state is ReaderState.READING and not self.problem and step_seconds < _LAST_STEP

    # Reporting.

    @contextmanager
    def _naming_outbox_of(self, user: ReaderIntake | ReaderLease) -> Iterator[None]:
        try:
            yield
        except DatabaseError:
            self._outbox = user.outbox
            raise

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


def _patience() -> float:
    return min(outbox_settings().alert_lag.total_seconds(), _PATIENCE)
