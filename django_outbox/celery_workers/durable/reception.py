"""Receive envelopes in a worker's main process, and give their calls to Celery.

Nothing here waits for the database. Whatever needs it is a job of the keeper.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from functools import cached_property, partial
from time import monotonic, time
from typing import Any
from uuid import UUID

from django.db.models import Q

from django_outbox.brokers.celery.compat import connection_errors
from django_outbox.brokers.celery.durable import compat
from django_outbox.brokers.celery.durable.consumer import task_named_in
from django_outbox.brokers.celery.durable.envelopes import Envelope
from django_outbox.brokers.celery.project import project_app
from django_outbox.celery_workers.durable.answers import Refusal, answer
from django_outbox.celery_workers.durable.held import HeldCall
from django_outbox.celery_workers.durable.missing import MissingCalls
from django_outbox.celery_workers.durable.recovery import Recovery
from django_outbox.celery_workers.durable.request import CallMessage
from django_outbox.celery_workers.durable.unknown import UnknownTasks
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.conf import outbox_settings
from django_outbox.databases.base import chunks
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import UnknownTask
from django_outbox.models import Delivery


class Reception:
    """The calls that one worker holds, from the arrival of their envelopes until their end."""

    def __init__(self, keeper: Keeper) -> None:
        self.keeper = keeper
        self._lock = threading.RLock()
        self._held: dict[UUID, list[HeldCall]] = {}
        self._strategies: dict[str, Callable[..., Any]] = {}
        self._recoveries: dict[OutboxTable, Recovery] = {}
        self._missing: dict[OutboxTable, MissingCalls] = {}
        self._unknown: dict[OutboxTable, UnknownTasks] = {}

    def recovery(self, outbox: OutboxTable) -> Recovery:
        """Return the outbox's ``Recovery``. Call this only in a job of the keeper."""
        if outbox not in self._recoveries:
            self._recoveries[outbox] = Recovery(self.keeper, outbox)
        return self._recoveries[outbox]

    def missing(self, outbox: OutboxTable) -> MissingCalls:
        """Return the outbox's ``MissingCalls``. Call this only in a job of the keeper."""
        if outbox not in self._missing:
            self._missing[outbox] = MissingCalls(self.keeper, outbox)
        return self._missing[outbox]

    def unknown(self, outbox: OutboxTable) -> UnknownTasks:
        """Return the outbox's ``UnknownTasks``. Call this only in a job of the keeper."""
        if outbox not in self._unknown:
            recovery, missing = self.recovery(outbox), self.missing(outbox)
            self._unknown[outbox] = UnknownTasks(self.keeper, outbox, recovery, missing)
        return self._unknown[outbox]

    def receive(
        self, outbox: OutboxTable, envelope: Envelope, ack: Callable[[], Any], callbacks: Any
    ) -> None:
        """Give the call to Celery, unless this worker already holds the same offer."""
        held = HeldCall(self, outbox, envelope, ack)
        with self._lock:
            others = self._held.setdefault(held.offer.message_id, [])
            if is_new := not any(each.covers(envelope) for each in others):
                others.append(held)
        if not is_new:
            ack()
            return
        self.keeper.tend(outbox, partial(self._vouch, outbox), _vouching_interval(), "vouch")
        try:
            message = self._open(held) if envelope.payload else None
        except UnknownTask as error:
            held.refuse(error)
            return
        except Exception:  # The row may have been re-encrypted since.
            message = None
        if message is None:
            self.keeper.do(outbox, partial(self._load, held, callbacks))
        else:
            self._hand_over(held, message, callbacks)

    def _open(self, held: HeldCall) -> CallMessage:
        __traceback_hide__ = True
        envelope = held.envelope
        held.task = task_named_in(stored := envelope.message)
        if held.task is None:
            raise UnknownTask("the task is not in this worker's code")
        message = CallMessage(
            held.task.app, stored, envelope.attempts, envelope.requeues, self._accepted_content
        )
        message.held = held
        return message

    @cached_property
    def _accepted_content(self) -> list[str]:
        return list(project_app().conf.accept_content or ())

    def _load(self, held: HeldCall, callbacks: Any) -> None:
        """Read the call from its row, because its envelope has no usable copy."""
        __traceback_hide__ = True
        offer = held.offer
        if not (found := list(offer.messages.values_list("payload", "headers"))):
            self.keeper.in_main_loop(partial(answer, Refusal.ROW_MISSING, held))
            return
        payload, headers = found[0]
        attempts, requeues = next(
            iter(offer.deliveries.values_list("attempts", "requeues")), (0, 0)
        )
        held.renew(payload=payload, headers=headers, attempts=attempts, requeues=requeues or 0)
        try:
            message = self._open(held)
        except Exception as error:
            self.keeper.in_main_loop(partial(held.refuse, error))
        else:
            self.keeper.in_main_loop(partial(self._hand_over, held, message, callbacks))

    def _hand_over(self, held: HeldCall, message: CallMessage, callbacks: Any) -> None:
        __traceback_hide__ = True
        consumer, task = self.keeper.consumer, held.task
        if consumer is None or held not in self._held.get(held.offer.message_id, ()):
            return  # The connection was lost, so the broker delivers the envelope again.
        try:
            if task.name not in self._strategies:
                self._strategies[task.name] = compat.strategy_for(
                    task, consumer, _Pool(consumer.pool)
                )
            if message.sent_event and consumer.event_dispatcher:
                consumer.event_dispatcher.send("task-sent", **message.sent_event)
            # A rejected envelope is acknowledged too, because only the row decides on another run.
            self._strategies[task.name](
                message, None, held.acknowledge, held.acknowledge, callbacks
            )
        except Exception as error:
            if held.is_in_pool or isinstance(error, connection_errors(consumer)):
                raise
            held.request = None
            held.refuse(error)
        if len(self._held.get(held.offer.message_id, ())) > 1:
            self._keep_reachable(held)

    def add(self, held: HeldCall) -> None:
        """Hold a call again that has started although the broker's connection was lost."""
        with self._lock:
            others = self._held.setdefault(held.offer.message_id, [])
            others += [] if held in others else [held]

    def remove(self, held: HeldCall) -> None:
        """Forget a call that has ended."""
        with self._lock:
            key = held.offer.message_id
            if others := [each for each in self._held.pop(key, ()) if each is not held]:
                self._held[key] = others
                self._keep_reachable(held)

    def _keep_reachable(self, held: HeldCall) -> None:
        with self._lock:
            others = self._held.get(held.offer.message_id, ())
            compat.keep_reachable(filter(None, [each.request for each in others]))

    def disconnect(self) -> None:
        """Forget the calls that have not started, as Celery does when it loses its broker."""
        self._strategies.clear()
        with self._lock:
            running, self._held = [each for each in self._all() if each.is_accepted], {}
            for each in running:
                self.add(each)

    def close(self) -> None:
        """Settle the calls that a cold shutdown has ended. Call this once the pool has stopped."""
        for each in self._all():
            if each.is_accepted:
                each.on_shutdown()

    def _all(self) -> list[HeldCall]:
        with self._lock:
            return [each for same in self._held.values() for each in same]

    def _vouch(self, outbox: OutboxTable) -> float | None:
        """Store that this worker has the envelopes which wait for its pool, so that nobody sends others."""
        now, interval = monotonic(), _vouching_interval()
        own = [each for each in self._all() if each.offer.outbox == outbox and not each.is_accepted]
        due = [each for each in own if each.envelope.eta < time() and each.vouched_until < now]
        for some in chunks(due):
            # If this worker dies, its envelopes are not missed until then.
            waited = now - max(each.due_since for each in some)
            ahead = min(timedelta(seconds=max(waited, 0) / 4), outbox_settings().lease)
            rows = Delivery.objects.using(outbox.database)
            rows = rows.filter(message_id__in=[each.offer.message_id for each in some])
            is_offered = Q(offered_at__isnull=False)
            stored = store_for(outbox.database).update_unlocked(
                rows, is_offered, offered_at=DatabaseNow() + ahead
            )
            for each in some if len(stored) == len(some) else ():
                each.vouched_until = now + ahead.total_seconds()
        return interval if own else None


def _vouching_interval() -> float:
    return outbox_settings().celery.tick.total_seconds() / 3


class _Pool:
    """The worker's pool, as Celery's requests for stored calls see it."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool

    def apply_async(self, trace: Any, args: Any, **options: Any) -> Any:
        __traceback_hide__ = True
        return options["callback"].__self__.message.held.apply(self._pool, args, options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)
