"""Settle the calls whose worker has died, without waiting for their queue.

The keeper that finds such a call ends it like one whose process its own pool has lost. It need not read
the call's queue for that. But it needs the task's options to decide on a repeat, and the call's key to
tell the result backend, the error callbacks and the chord.

A keeper ends an outbox's calls one at a time. If an error callback kills this worker too, the waiting calls
therefore lose no attempt, and Celery's main loop runs between two reports.

If the task is paused, its call may be settled only after the pause.
"""

from __future__ import annotations

from functools import partial
from typing import Any
from uuid import UUID

from django_outbox.brokers.celery.log import logger
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable import compat
from django_outbox.durable.consumer import task_named_in
from django_outbox.durable.envelopes import Envelope
from django_outbox.durable.worker.held import HeldCall
from django_outbox.durable.worker.reception import Reception
from django_outbox.durable.worker.request import CallMessage
from django_outbox.foundation.logs import class_name
from django_outbox.models import Delivery, OutboxMessage


class Orphans:
    """Only the keeper's thread for the outbox's database may use this object."""

    def __init__(self, reception: Reception, outbox: OutboxTable) -> None:
        self._reception = reception
        self._outbox = outbox
        self._unknown: set[UUID | None] = set()
        """The lease tokens of the calls that were logged because this worker lacks their task."""
        self._waiting: set[int] = set()
        """The deliveries that wait for their turn. Until then, another keeper can take them."""

    def settle(self, ended: EndedLeases) -> None:
        """Settle the calls whose leases were not renewed. Call this after their grace period."""
        endings = self._reception.keeper.endings(self._outbox)
        for delivery in ended.unrenewed():
            if delivery.lease_token not in self._unknown and delivery.pk not in self._waiting:
                self._waiting.add(delivery.pk)
                forget = partial(self._waiting.discard, delivery.pk)
                endings.add(partial(self._settle, ended, delivery), on_failure=forget)

    def _settle(self, ended: EndedLeases, delivery: Delivery) -> None:
        __traceback_hide__ = True
        self._waiting.discard(delivery.pk)
        row = self._message_of(delivery)
        envelope = _envelope_of(ended.lane, delivery, row)
        task = task_named_in(envelope.message)
        if row and task is None:  # The delivery stays as it is, so that other searches find it.
            self._unknown.add(delivery.lease_token)
            _log_unsettled(row, "lacks the task", "A worker that has the task")
            return
        if not store_for(self._outbox.database).take_over(ended.unrenewed().filter(pk=delivery.pk)):
            return
        held = HeldCall(self._reception, self._outbox, envelope, ack=lambda: None)
        if row:  # Otherwise the claim makes a dead letter of the delivery.
            try:
                held.task, held.request = task, self._request_for(task, envelope)
            except Exception as error:
                _log_unsettled(
                    row, f"cannot read it ({class_name(error)})", "A worker of its queue"
                )
                self._reception.recovery(self._outbox).follow([delivery.message_id])
                return
        held.on_worker_lost()

    def _message_of(self, delivery: Delivery) -> OutboxMessage | None:
        rows = OutboxMessage.objects.using(self._outbox.database)
        return next(iter(rows.filter(message_id=delivery.message_id)), None)

    def _request_for(self, task: Any, envelope: Envelope) -> Any:
        __traceback_hide__ = True
        message = CallMessage(task.app, envelope)
        consumer = self._reception.keeper.consumer
        return compat.request_for(task, message, eventer=consumer and consumer.event_dispatcher)


def _envelope_of(lane: Lane, delivery: Delivery, row: OutboxMessage | None) -> Envelope:
    return Envelope(
        id=delivery.message_id.hex,
        topic=delivery.topic,
        queue=lane.queue,
        niceness=lane.niceness,
        payload=row.payload if row else None,
        headers=row.headers if row else {},
        attempts=delivery.attempts,
        requeues=delivery.requeues or 0,
    )


def _log_unsettled(row: OutboxMessage, obstacle: str, successor: str) -> None:
    task = row.payload.get("task")
    logger.warning(
        "Task %s[%s] was interrupted, because its worker has died. This worker %s. %s will repeat"
        " the call or make it a dead letter, so check that one is running.",
        task,
        row.correlation_id,
        obstacle,
        successor,
        extra={"event": "call_interrupted", "task": task},
    )
