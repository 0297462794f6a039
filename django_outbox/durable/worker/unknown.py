"""Leave the calls of a task that this worker lacks to the workers that have it.

If the heartbeats show such a worker in the call's queue, the call is offered again in a moment. Otherwise
the task is *held* in that queue: its calls are postponed, and get no envelopes. A hold is like a lease.
The keepers that know of it renew it, and end it when a worker with the task appears. Without them, it runs out.

If only some workers of a queue have a task, each call can cost several messages, and calls without an
order header can change their order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import Final, NamedTuple
from uuid import UUID

from django.db.models import Min, QuerySet

from django_outbox import tenants
from django_outbox.brokers.celery.log import logger
from django_outbox.celery_workers.heartbeats.job_reports import checksum_of
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.celery_workers.turns import take_turn
from django_outbox.databases.clock import as_moment, read_clock
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.lifecycle import WAITS_FOR_CODE
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.envelopes import Envelope
from django_outbox.durable.worker import claiming
from django_outbox.durable.worker.answers import Refusal
from django_outbox.durable.worker.claiming import BRIEFLY, Offer
from django_outbox.durable.worker.missing import MissingCalls
from django_outbox.durable.worker.readers import readers_of
from django_outbox.durable.worker.recovery import Recovery
from django_outbox.foundation.background.agenda import AgendaJob
from django_outbox.messages.routing import DURABLE_CONSUMER, DURABLE_TASKS
from django_outbox.models import Delivery, SharedJob

#: For how long a hold lasts unless it is renewed.
_HOLD: Final = timedelta(minutes=2)
#: How often one of the keepers looks for a worker that has a held task.
_LOOK_EVERY: Final = timedelta(seconds=2)
#: A call that another worker may know waits for a quarter of the time since its first refusal, within these bounds.
_SHORTEST_WAIT: Final = timedelta(seconds=0.1)
_LONGEST_WAIT: Final = timedelta(seconds=5)
#: The most calls that one job postpones, so that the keeper's other jobs get their turn.
_BATCH: Final = 50
#: The seconds for which the calls of a held task are collected, because a batch costs little more than one call.
_COLLECT_FOR: Final = 0.5


class _QueuedTask(NamedTuple):
    queue: str
    topic: str

    @property
    def name(self) -> str:
        return self.topic.removeprefix(f"{DURABLE_TASKS}.")


class UnknownTasks:
    """Only the keeper's thread for the outbox's database may use this object."""

    def __init__(
        self, keeper: Keeper, outbox: OutboxTable, recovery: Recovery, missing: MissingCalls
    ) -> None:
        self._alias = outbox.database
        self._store = store_for(outbox.database)
        self._recovery = recovery
        self._missing = missing
        self._keeper = keeper
        self._outbox = outbox
        self._rows = Delivery.objects.using(self._alias).filter(destination__name=DURABLE_CONSUMER)
        self._received = defaultdict[_QueuedTask, dict[UUID, tuple[Offer, Envelope]]](dict)
        self._held: set[_QueuedTask] = set()

    def _later(self, job: AgendaJob, after: float, key: Hashable = None) -> None:
        def in_own_tables() -> float | None:
            with tenants.in_served_outbox():
                return job()

        self._keeper.run_in_outbox(self._outbox, in_own_tables, after, key)

    # Calls that arrive.

    def add(self, offer: Offer, envelope: Envelope) -> None:
        """Postpone the call, together with the others of its task that have just arrived."""
        task = _QueuedTask(envelope.queue, envelope.topic)
        self._received[task][offer.message_id] = offer, envelope
        after = _COLLECT_FOR if task in self._held else 0.0
        self._later(partial(self._postpone_batch, task), after, ("unknown", task))

    def _postpone_batch(self, task: _QueuedTask) -> float | None:
        received = self._received[task]
        ids = list(islice(received, _BATCH))
        rows = self._rows.filter(message_id__in=ids, queue=task.queue)
        published = set(rows.values_list("message_id", flat=True))
        for key in ids:
            if key not in published:
                self._publish(*received[key])
        is_held = task in self._held or not self._may_be_known(task)
        delay = _HOLD if is_held else self._pause_for(rows)
        reason = f"UnknownTask: the task {task.name!r} is not in this worker's code"
        if self._store.wait_for_code(rows, delay, reason) and is_held:
            self._hold(task)
        for key in rows.exclude(offered_at=None).values_list("message_id", flat=True):
            claiming.withdraw(received[key][0])  # It is not due yet.
        self._recovery.follow(ids)
        for key in ids:
            del received[key]
        if len(received) >= _BATCH:
            return 0.0
        return _COLLECT_FOR if received else None

    def _publish(self, offer: Offer, envelope: Envelope) -> None:
        """Give the call its delivery, which a claim does."""
        claimed = claiming.claim(offer)
        if claimed is Refusal.NOT_YET:
            self._later(partial(self.add, offer, envelope), BRIEFLY.total_seconds())
        elif claimed is Refusal.ROW_MISSING:
            self._missing.report(envelope)
        elif not isinstance(claimed, Refusal):
            claiming.release(offer, claimed.lease.delivery)

    def _pause_for(self, rows: QuerySet[Delivery]) -> timedelta:
        """Return a pause that grows, because the workers that have the task may be busy for long."""
        since = rows.aggregate(first=Min("unroutable_since"))["first"]
        if since is None:
            return _SHORTEST_WAIT
        waited = read_clock(self._alias) - as_moment(since, self._store.database.connection)
        return min(max(waited / 4, _SHORTEST_WAIT), _LONGEST_WAIT)

    # Holds.

    def adopt_holds(self) -> None:
        """Look after the holds that exist, because the workers that began them may have stopped."""
        waiting = self._rows.filter(WAITS_FOR_CODE).order_by()
        for queue, topic in waiting.values_list("queue", "topic").distinct():
            task = _QueuedTask(queue, topic)
            self._later(partial(self._review, task), 0, ("hold", task))

    def _hold(self, task: _QueuedTask) -> None:
        if task in self._held:
            return
        self._held.add(task)
        self._later(partial(self._review, task), _LOOK_EVERY.total_seconds(), ("hold", task))
        logger.warning(
            "No running worker of the queue %r has the task %s. Its calls wait in the database"
            " until you start one that does.",
            task.queue,
            task.name,
            extra={"event": "task_held", "task": task.name, "queue": task.queue},
        )

    def _review(self, task: _QueuedTask) -> float | None:
        """End or renew the hold. Return the seconds until the next review, if one is needed."""
        name = task.topic.removeprefix(f"{DURABLE_TASKS}.")
        has_turn = partial(take_turn, self._alias, queue=task.queue, task=name)
        again = _LOOK_EVERY.total_seconds()
        if not has_turn(SharedJob.CHECK_UNKNOWN_TASK, _LOOK_EVERY * 0.9):
            return again
        waiting = self._rows.filter(WAITS_FOR_CODE, queue=task.queue, topic=task.topic)
        if self._may_be_known(task):
            self._held.discard(task)
            self._release(waiting)
        elif has_turn(SharedJob.POSTPONE_UNKNOWN_TASK, _HOLD / 2):
            self._store.extend_wait_for_code(waiting, _HOLD)
        else:
            return again
        if waiting.exists():
            return again
        self._held.discard(task)
        return None

    def _release(self, waiting: QuerySet[Delivery]) -> None:
        for ids in chunks(self._store.end_wait_for_code(waiting)):
            released = self._rows.filter(id__in=ids).values_list("message_id", flat=True)
            self._recovery.follow(list(released))

    def _may_be_known(self, task: _QueuedTask) -> bool:
        """Return whether a live worker of the queue has the task."""
        return any(
            checksum_of(task.topic) in (each.celery_tasks or ())
            for each in readers_of(self._alias, task.queue)
        )
