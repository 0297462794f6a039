"""Declare the queues of ``OUTBOX["TOPOLOGY"]`` that Celery's own consumer reads.

The worker declares them whenever it connects, and keeps reading if that fails. For a partitioned queue
whose partitions exist, it only reports what is missing.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from celery import bootsteps
from celery.worker.consumer import Tasks

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import is_on_rabbitmq
from django_outbox.brokers.rabbitmq.checks import valid_topology
from django_outbox.brokers.rabbitmq.topology import Topology, WorkQueue
from django_outbox.celery_workers.events.declaring import Declared, declare_queue
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.foundation.logs.pika import quiet_own_connections

#: The seconds after which a faulty queue is declared again.
_INTERVAL: Final = 10.0


class KeepsQueues(bootsteps.StartStopStep):
    """A Celery bootstep that declares the worker's queues."""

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
        self._watched = {  # Retries are in the database, so the queues need no wait queues.
            queue.name: WatchedQueue(self._topology, replace(queue, retry_delays=()))
            for queue in self._topology.queues
        }
        self._left_out: set[str] = set()
        self._timer: Any = None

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
        if self._timer is not None:
            self._timer.cancel()

    def _plan_check(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        check = partial(self._consumer.call_soon, self._check)
        self._timer = self._consumer.timer.call_after(_INTERVAL, check)

    def _check(self) -> None:
        """Declare the faulty queues again, and go on with whatever has waited for them."""
        try:
            faulty = {name for name, declared in self.declared.items() if declared.fault}
            for queue in self._work_queues(faulty):
                missing = self._declare(queue.name).missing
                for name in self._left_out.intersection(queue.names).difference(missing):
                    self._left_out.remove(name)
                    self._consumer.add_task_queue(name)
        finally:
            # The interval begins afterwards, so that slow checks cannot take all of the worker's time.
            self._plan_check()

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
