"""Look after the queues of ``OUTBOX["TOPOLOGY"]`` that a Celery worker reads.

The worker declares them whenever it connects, and keeps reading if that fails. It does not trust
RabbitMQ to keep a rejected message, because the queue may lack its dead-letter exchange or queue.
It publishes a confirmed copy instead. While RabbitMQ does not accept the copy of a dead letter or a
retry, the worker holds the original unacknowledged, so that it is neither deleted nor run again.

Held messages count against a quorum queue's prefetch limit, and each return of one counts against its
delivery limit. Without the write permission on ``amq.default``, the worker leaves dead letters to the
queue's dead-letter exchange, unless it has found that to be missing. If a retry queue has other
arguments for returning its messages, retries wait in the worker, as with Celery's ``countdown``. For
a partitioned queue whose partitions exist, the worker only reports what is missing.
"""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any, Final

from amqp.exceptions import AccessRefused
from celery import bootsteps
from celery.worker.consumer import Tasks

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.republishing import NO_WAIT_QUEUES, may_pass
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import is_on_rabbitmq
from django_outbox.brokers.rabbitmq.checks import DEAD_LETTER_ARGUMENT, valid_topology
from django_outbox.brokers.rabbitmq.topology import Topology, WorkQueue
from django_outbox.celery_workers.events.copies import DeadLetter, NextAttempt, Original
from django_outbox.celery_workers.events.declaring import Declared, declare_queue
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.pika import quiet_own_connections

#: The seconds after which a faulty queue is declared again, and held messages are tried again.
_INTERVAL: Final = 10.0
#: The seconds for which the worker recognises a held message that RabbitMQ has got back.
_MEMORY: Final = 3600.0


class Rejection:
    """Replaces ``reject()`` of a received message, through which Celery gives up on any message."""

    def __init__(self, keeper: KeepsQueues, message: Any, original: Original) -> None:
        self.reason = "the worker rejected the message"
        self.cause = ""
        self.next_attempt: tuple[int, float] | None = None
        """The retry that the task could not publish, as in ``NotRepublished``."""
        self.decision: DeadLetter | NextAttempt | None = None
        self.original = original
        self.message = message
        self.reject = message.reject
        self.received_at = monotonic()
        self._keeper = keeper

    def __call__(self, requeue: bool = False) -> None:
        if self.decision is not None:
            return
        # If the channel is closed, RabbitMQ has already taken the message back.
        is_open = self.message.channel.is_open and not self.message.acknowledged
        if not is_open or (requeue and self.next_attempt is None):
            self.reject(requeue=requeue)
        elif self.next_attempt:
            retries, seconds = self.next_attempt
            self._keeper.settle(self, NextAttempt(retries, monotonic() + seconds))
        else:
            self._keeper.settle(self, DeadLetter(self.reason, self.cause))


class KeepsQueues(bootsteps.StartStopStep):
    """A Celery bootstep that declares the worker's queues, and settles or holds their failed messages."""

    requires = (Tasks,)  # Celery resolves no import path in a step that only others require.

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        consumer.outbox_queues = self
        self.declared: dict[str, Declared] = {}
        """The latest result for each work queue."""
        self._consumer = consumer
        self._topology = (is_on_rabbitmq(consumer.app) and valid_topology()) or Topology()
        if self._topology.queues:
            quiet_own_connections()  # Other steps may connect before this one starts.
        self._watched = {
            queue.name: WatchedQueue(self._topology, queue) for queue in self._topology.queues
        }
        self._left_out: set[str] = set()
        self._held: dict[Rejection, DeadLetter | NextAttempt] = {}
        self._refusing: set[str] = set()
        """The queues that have refused a copy since the last check."""
        self._returned: dict[object, tuple[DeadLetter | NextAttempt, float]] = {}
        """The decisions about held messages that RabbitMQ has got back, and when to forget them."""
        self._connection: Any = None
        self._timer: Any = None
        self._lock = threading.RLock()  # With gevent, each task's greenlet rejects its own message.

    def start(self, consumer: Any) -> None:
        """Declare the queues. Celery calls this after each connect, before it reads from them."""
        if not self._topology.queues:
            return
        names = set(consumer.app.amqp.queues.consume_from)
        missing: set[str] = set()
        for queue in self._work_queues(names):
            missing.update(self._declare(queue.name).missing)
        # A worker exits if one of its queues is missing. That is right only if it has no other.
        has_others = bool(names - missing)
        self._left_out = names & missing if has_others else set()
        for name in sorted(self._left_out):
            compat.skip_queue(consumer, name)
            logger.error(
                "This worker does not read the queue %r, because it is missing and could not be"
                " created. Run manage.py outbox_topology.",
                name,
                extra={"event": "queue_left_out", "queue": name},
            )
        self._plan_check()

    def stop(self, consumer: Any) -> None:
        """Stop holding messages, because they return to their queue when the connection ends."""
        if self._timer is not None:
            self._timer.cancel()
        with self._lock:
            for rejection in list(self._held):
                self._remember(rejection)
            self._held.clear()
            self._refusing.clear()
            self._disconnect()

    def held(self) -> Counter[str]:
        """Return how many messages of each work queue are held. Any thread may call this."""
        return Counter(rejection.original.queue.name for rejection in self._held.copy())

    def receive(self, message: Any) -> bool:
        """Take over the rejection of a message. Return False if it was held, and must not run again."""
        if not self._topology.queues or isinstance(message.reject, Rejection):
            return True
        name = compat.queue_of_message(self._consumer, message)
        queue = self._topology.queue_of(name)
        if queue is None:
            return True
        if self.declared.get(queue.name, Declared()).drops_retries:
            queue = replace(queue, retry_delays=())
            message.headers[NO_WAIT_QUEUES] = 1
        original = Original(message, name, queue)
        message.reject = Rejection(self, message, original)
        if original.is_redelivered and (known := self._returned.pop(original.identity, None)):
            decision, _ = known
            self.settle(message.reject, decision)
            return False
        return True

    def settle(self, rejection: Rejection, decision: DeadLetter | NextAttempt) -> None:
        """Carry out the decision about a message, or hold the message until that is possible."""
        rejection.decision = decision
        original = rejection.original
        with self._lock:
            destination = original.copy_for(decision).queue
            if destination not in self._refusing:
                if self._try(rejection, decision, None):
                    return
                if self._try(rejection, decision, self._declare(original.queue.name)):
                    return
                self._refusing.add(destination)
            self._held[rejection] = decision
            self._consumer.qos.increment_eventually()  # It must not take the place of other tasks.
        logger.error(
            "Message %r stays unacknowledged, because RabbitMQ does not accept its copy for the queue"
            " %r. Run manage.py outbox_topology, and check the permissions of the broker's user.",
            original.id,
            destination,
            extra={"event": "deliveries_held", "queue": original.name, "count": 1},
        )

    def _plan_check(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        check = partial(self._consumer.call_soon, self._check)
        self._timer = self._consumer.timer.call_after(_INTERVAL, check)

    def _check(self) -> None:
        """Declare the faulty queues again, and go on with whatever has waited for them."""
        with self._lock, ExitStack() as stack:
            # The interval begins afterwards, so that slow checks cannot take all of the worker's time.
            stack.callback(self._plan_check)
            stack.callback(self._disconnect)
            faulty = {name for name, declared in self.declared.items() if declared.fault}
            for queue in self._work_queues({*faulty, *self.held()}):
                missing = self._declare(queue.name).missing
                for name in self._left_out.intersection(queue.names).difference(missing):
                    self._left_out.remove(name)
                    self._consumer.add_task_queue(name)
            self._retry_held()

    def _retry_held(self) -> None:
        # RabbitMQ closes the channel, which ends the worker, if a message is held for too long.
        timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        long_ago = monotonic() - timeout / 2
        self._returned = {
            identity: (decision, forget_at)
            for identity, (decision, forget_at) in self._returned.items()
            if forget_at > monotonic()
        }
        self._refusing.clear()
        for rejection, decision in list(self._held.items()):
            destination = rejection.original.copy_for(decision).queue
            if destination not in self._refusing:
                if self._try(rejection, decision, self.declared[rejection.original.queue.name]):
                    self._release(rejection)
                    continue
                self._refusing.add(destination)
                self._held[rejection] = self._held.pop(
                    rejection
                )  # Another message is tried next time.
            if rejection.received_at < long_ago:
                self._remember(rejection)
                self._release(rejection)
                rejection.reject(requeue=True)

    def _try(
        self, rejection: Rejection, decision: DeadLetter | NextAttempt, declared: Declared | None
    ) -> bool:
        """Replace the message with its copy, and return whether the message is settled.

        If no copy can ever be published, the message is left to its queue's dead-letter exchange,
        provided that ``declared`` is given and shows no sign that RabbitMQ would delete it.
        """
        original = rejection.original
        is_dead = isinstance(decision, DeadLetter)
        may_reject = declared is not None and not declared.drops_rejected
        if is_dead and original.queue.arguments.get(DEAD_LETTER_ARGUMENT):
            # The project has chosen another place for rejected messages.
            if declared is None:
                return False
            if may_reject:
                rejection.reject()
                return True
        self._connection = self._connection or self._consumer.app.connection_for_write()
        try:
            original.copy_for(decision).publish(self._connection)
        except Exception as error:  # Encoding the headers can raise anything.
            self._disconnect(is_broken=True)
            awaits_permission = isinstance(error, AccessRefused) and not is_dead
            if not may_reject or may_pass(error) or awaits_permission:
                return False
            logger.warning(
                "Message %r is rejected without its reason, because publishing a copy raised %s.",
                original.id,
                class_name(error),
                extra={"event": "delivery_rejected", "queue": original.name},
            )
            rejection.reject()
        else:
            rejection.message.ack()
        return True

    def _release(self, rejection: Rejection) -> None:
        del self._held[rejection]
        self._consumer.qos.decrement_eventually()

    def _remember(self, rejection: Rejection) -> None:
        self._returned[rejection.original.identity] = self._held[rejection], monotonic() + _MEMORY

    def _disconnect(self, *, is_broken: bool = False) -> None:
        connection = self._connection
        self._connection = None
        if connection is None:
            return
        if not is_broken:
            with suppress(Exception):
                connection.close()
        connection.collect()

    def _work_queues(self, names: set[str]) -> list[WorkQueue]:
        return [queue for queue in self._topology.queues if names & {queue.name, *queue.names}]

    def _declare(self, name: str) -> Declared:
        """Declare the queue, and log what has changed since the last time."""
        queue = self._topology.work_queue(name)
        before = self.declared.get(queue.name)
        found = declare_queue(self._consumer.app, self._watched[queue.name])
        self.declared[queue.name] = found
        if before and found.created:
            logger.warning(
                "These queues were missing, and have been created: %s. If they were deleted with"
                " messages in them, replay those in the service that publishes them.",
                ", ".join(found.created),
                extra={"event": "queues_created", "queue": queue.name},
            )
        is_known = before and (before.fault, before.refusal) == (found.fault, found.refusal)
        if (found.fault or found.refusal) and not is_known:
            logger.warning(
                "The queue %r could not be declared as the settings describe it. Run manage.py"
                " outbox_topology, which says what to do. %s",
                queue.name,
                "; ".join(filter(None, (found.fault, found.refusal))),
                extra={"event": "queue_not_declared", "queue": queue.name},
            )
        return found
