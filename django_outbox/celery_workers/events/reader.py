"""The reader of the durable inbox, which moves the events of one queue into the database.

It runs in a worker's main process, as a job of the agenda. It commits first and acknowledges second. While
the database is down, it keeps what it has received, because a quorum queue counts each return. Every worker
has a reader, and all but one stand by. See docs/decisions/durable-inbox.md.

A short lease in the database keeps two readers from subscribing at the same moment. A reader that finds a
second consumer gives way, because that may be a worker without ``DURABLE_INBOX``, which waits for nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.brokers.rabbitmq.dead_letters import dead_letter_id
from django_outbox.brokers.rabbitmq.retries import Republisher
from django_outbox.brokers.rabbitmq.sole_subscription import SoleSubscription
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.rabbitmq.topology import configured_connection, topology
from django_outbox.causes import Cause
from django_outbox.celery_workers.events.arrivals import arrival_of
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.celery_workers.turns import take_turn
from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import RELAY_READER, ReaderState
from django_outbox.databases import main_alias
from django_outbox.databases.connection_cache import (
    in_background,
    shared_connection,
    tenants_connection,
)
from django_outbox.databases.errors import is_transient, is_unfit_value, is_unmigrated
from django_outbox.databases.outboxes import OutboxTable, all_outboxes, outbox_for_tenant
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
from django_outbox.models import ConsumerProcess
from django_outbox.observers import untraced
from django_outbox.tenants import in_served_outbox, tenant_of
from django_outbox.transports import SourceUnavailable
from django_outbox.transports.handling import log_dead_letter

#: The most messages that a reader holds, which limits both its memory and its transactions.
PREFETCH: Final = 200
#: For this long after a reader was allowed to start, no other one is.
LEASE: Final = timedelta(seconds=3)
#: The seconds after which a failed step is repeated.
_AGAIN: Final = 1.0
#: The seconds after which a dead letter that RabbitMQ has refused is published again.
_DEAD_LETTER_AGAIN: Final = 30.0
#: The seconds for which a worker that stops waits for the reader's transaction.
_LAST_STEP: Final = 5.0
#: The transports in the reports of a process that may claim deliveries.
_CLAIMING: Final = ("database", RELAY_READER)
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
        self._inboxes: dict[OutboxTable, DurableInbox] = {}
        self._unstored: list[_Unstored] = []
        """The received events that have yet to be committed, in the order of their arrival."""
        self._suspects = 0
        """How many events are stored one at a time, because the database has refused one of them."""
        self._refused: list[_Refused] = []
        """The messages that must become dead letters."""
        self._has_reported_unlabelled = False
        self._dead_letters_at = -inf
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
            self._subscription.close()
        self._republisher.close()
        self._set_state(ReaderState.STOPPED)

    def _run(self) -> float | None:
        if self._is_stopped:
            return None
        seconds = self._not_before - monotonic()
        if seconds > 0:
            return seconds
        self.step_since = monotonic()
        try:
            with untraced(), in_background():
                return self._step()
        except Exception as error:  # Whatever it is, the events stay unacknowledged.
            self._not_before = monotonic() + _AGAIN
            self._set_state(ReaderState.FAILING, _describe(error))
            return _AGAIN
        finally:
            self.step_since = None

    def _step(self) -> float | None:
        """Take one short step, and return the seconds until the next one, or None to wait for the broker."""
        subscription = self._subscription
        if subscription is None:
            self._connect()
        elif subscription.close_reason is not None:
            self._forget_subscription()
            raise SourceUnavailable(f"RabbitMQ: {subscription.close_reason.text}")
        elif subscription.was_receiving:
            return self._read(subscription)
        elif subscription.other_consumers:
            self._set_state(ReaderState.STANDING_BY)
        elif subscription.other_consumers == 0:
            self._ask_for_lease(subscription)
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

    def _ask_for_lease(self, subscription: SoleSubscription) -> None:
        """Begin to read, unless another reader is doing so. This also proves that the database is up."""
        with tenants_connection():
            outbox = min(all_outboxes(), key=_shared_first)
        deadline = monotonic() + LEASE.total_seconds()
        with shared_connection(outbox.database), outbox.served(), in_served_outbox():
            _refuse_older_workers(outbox.database)
            has_lease = take_turn(outbox.database, f"reader {self.queue}", LEASE)
        if has_lease:
            subscription.begin(deadline)

    # Reading.

    def _read(self, subscription: SoleSubscription) -> float | None:
        for amqp in subscription.take(PREFETCH, 0):
            self._decode(amqp)
        if self._unstored:
            self._store_first()
        if self._refused and monotonic() >= self._dead_letters_at:
            self._dead_letter_first()
        self._set_state(ReaderState.READING, self.problem if self._refused else "")
        has_dead_letters = self._refused and monotonic() >= self._dead_letters_at
        return 0.0 if self._unstored or has_dead_letters else None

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
            self._set_state(ReaderState.READING, f"it holds a dead letter, because {error}")
            self._declare()
            return
        del self._refused[0]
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
        if problem:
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


def _refuse_older_workers(alias: str) -> None:
    """Wait for the workers of earlier releases, which would pass a received event's ciphertext to its handler."""
    alive = ConsumerProcess.objects.using(alias).with_is_alive().filter(is_alive=True)
    for name, reports in alive.order_by("name").values_list("name", "reports"):
        # Only releases that know received events write the key "reader".
        if any(
            report.get("transport") in _CLAIMING and "reader" not in report for report in reports
        ):
            raise SourceUnavailable(
                f"it waits for the worker {name}, whose release would misread stored events. Upgrade"
                " or stop that worker"
            )


def _shared_first(outbox: OutboxTable) -> tuple[str, bool]:
    return outbox.tenant or "", outbox.database != main_alias()


def _cause_of(error: Exception) -> str:
    return class_name(error.__cause__ or error)


def _describe(error: Exception) -> str:
    """Say what has failed. The text of an error from a database or a library could quote a payload."""
    if isinstance(error, DatabaseError) and is_unmigrated(error):
        return "the database lacks a table or a column, so run migrate"
    if isinstance(error, DatabaseError) and is_transient(error):
        return f"the database is unavailable ({_cause_of(error)})"
    if isinstance(error, OutboxError):
        return str(error).rstrip(".")
    return f"it raised {_cause_of(error)} at {raised_at(error)}"
