"""Batches in flight: from the claim to the receipts of their publishers. No transaction is open.

While a publisher works in the relay's own thread, as the one does that calls consumers, nothing is settled. The
lease on all that is in flight is prolonged, so that no other relay repeats what only takes long, and what has to
wait is left to others.

Each publisher has its own part of a batch in flight, so a slow broker delays only its own messages. A part is
published in rounds, of which each begins when the one before has its receipts. A message is not sent if an
earlier one of its aggregate has failed (one of its topic, where that is unroutable), if half of the lease is
spent, if the broker is down, or if the relay stops.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import inf
from queue import Empty, SimpleQueue
from time import monotonic
from typing import TypeAlias

from django_outbox.batches import Batch, Claimed
from django_outbox.conf import OutboxSettings
from django_outbox.exceptions import is_interrupt
from django_outbox.observers import Publishing, publishing
from django_outbox.publishers.base import Outcome, Publisher, Receipt, unexpected_error
from django_outbox.relay.policy import is_exhausted, ordering_key, rounds
from django_outbox.relay.process import Stop
from django_outbox.routing import Ordering

NO_ROUTE = "no pattern of OUTBOX['ROUTES'] matches the topic"
#: Gives a batch the whole lease again, but for rows that wait, which it releases. Returns what is left of the
#: batch, and raises nothing.
ProlongLease: TypeAlias = Callable[[Batch, Set[int]], Batch]
#: Seconds between two heartbeats while a publisher works in the relay's own thread: a third of the silence by which
#: a relay is taken to be gone. On SQLite each may be in the way of what a consumer writes.
INLINE_HEARTBEAT_INTERVAL = 20.0
#: Batches in flight to one publisher: while two wait for their confirms, the third is with the database.
#: Twice as many give a classic queue some more to do and a quorum queue nothing, and a killed relay twice
#: as much to repeat.
DEPTH = 3
#: Messages in one call of a publisher that works in the relay's own thread: it may be slow, and the lease
#: and the stop are looked at between two calls.
INLINE_ROUND = 10


@dataclass(eq=False, slots=True)
class InFlightBatch:
    """One publisher's part of a claimed batch."""

    publisher: str | None
    """Its alias; None: no route matches the topics."""
    batch: Batch
    receipts: dict[int, Receipt] = field(default_factory=dict)
    """By row id; each round adds its own. A row without one was not sent."""
    waiting: set[int] = field(default_factory=set)
    """Where the publisher works in the relay's own thread: the rows whose turn has not come."""
    released: int = 0
    """How many of these were released already. They are no longer in the batch."""


class InFlightBatches:
    """The batches that are with their publishers. Used by the relay's own thread only.

    Its worker threads stay, since starting one for each batch costs more than handing the batch over. They
    are daemons, which those of ``ThreadPoolExecutor`` are not: a publisher that hangs keeps no process alive.
    """

    def __init__(
        self,
        settings: OutboxSettings,
        publishers: Mapping[str, Publisher],
        stop: Stop | None,
        prolong: ProlongLease = lambda batch, waiting: batch,
        beat: Callable[[], object] = lambda: None,
    ) -> None:
        self._routes, self._retry = settings.routes, settings.retry
        self._publishers = publishers
        self._stop = stop
        self._prolong, self._beat = prolong, beat
        self._longest_call = settings.consumers.consumer_timeout.total_seconds()
        self._call_ends = inf
        """Until when the publisher that works in this thread may take."""
        self._in_flight: list[InFlightBatch] = []
        self._inline: list[InFlightBatch] = []
        self._held: list[InFlightBatch] = []
        self._finished: SimpleQueue[InFlightBatch] = SimpleQueue()
        self._handed_over: SimpleQueue[InFlightBatch | None] = SimpleQueue()
        self._threads = 0

    def __len__(self) -> int:
        return len(self._in_flight)

    @property
    def publishers(self) -> Counter[str]:
        """How many batches each publisher has in flight."""
        return Counter(each.publisher for each in self._in_flight if each.publisher is not None)

    @property
    def full_publishers(self) -> set[str]:
        """The publishers that have as many batches in flight as they may."""
        return {alias for alias, count in self.publishers.items() if count >= DEPTH}

    def send(self, batch: Batch) -> None:
        """Split the batch by publisher and hand the parts to worker threads, or to ``publish_inline``."""
        parts: dict[str | None, list[Claimed]] = {}
        for each in batch.claimed:
            route = self._routes.route_for(each.message.topic)
            parts.setdefault(route.publisher if route else None, []).append(each)
        for alias, claimed in parts.items():
            part = InFlightBatch(alias, replace(batch, claimed=tuple(claimed)))
            self._in_flight.append(part)
            if alias is None or not self._publishers[alias].supports_concurrent_publish:
                part.waiting.update(
                    each.row_id for each in claimed if not is_exhausted(each.charged, self._retry)
                )
                self._inline.append(part)
                continue
            self._handed_over.put(part)
            if self._threads < len(self._in_flight):
                self._threads += 1
                threading.Thread(target=self._work, name="outbox publishing", daemon=True).start()

    @contextmanager
    def holding(self, batch: Batch) -> Iterator[InFlightBatch]:
        """Keep rows that are not sent yet. Like other waiting rows, they are released if a handler takes long."""
        held = InFlightBatch(None, batch, waiting={each.row_id for each in batch.claimed})
        self._held.append(held)
        try:
            yield held
        finally:
            self._held.remove(held)

    @property
    def must_settle_first(self) -> bool:
        """Whether ``publish_inline`` would keep others in flight from being settled."""
        return 0 < len(self._inline) < len(self._in_flight)

    def publish_inline(self) -> None:
        """Publish, in this thread, the parts that cannot go to a worker thread."""
        inline, self._inline = self._inline, []
        if inline:
            with self._prolonging_leases(inline[0].batch):
                for part in inline:
                    self._publish(part)

    def next_finished(self, wait: float) -> InFlightBatch | None:
        """The next batch that has its receipts; waits so many seconds for one."""
        try:
            finished = self._finished.get(timeout=wait)
        except Empty:
            return None
        self._in_flight.remove(finished)
        return finished

    def abandon(self) -> list[InFlightBatch]:
        """Give up waiting. Returns what is in flight, with the receipts that are there."""
        abandoned, self._in_flight = self._in_flight, []
        return [replace(each, receipts=dict(each.receipts)) for each in abandoned]

    def close(self) -> None:
        """Let the worker threads end, each as soon as its publisher returns."""
        for _ in range(self._threads):
            self._handed_over.put(None)

    def _work(self) -> None:
        while (part := self._handed_over.get()) is not None:
            self._publish(part)

    def _publish(self, part: InFlightBatch) -> None:
        """Publish the batch and write its receipts down. Raises nothing that a publisher raises."""
        claimed = [
            each for each in part.batch.claimed if not is_exhausted(each.charged, self._retry)
        ]
        try:
            if part.publisher is None:
                for each in claimed:
                    part.receipts[each.row_id] = Receipt(
                        each.message.id, Outcome.REJECTED, NO_ROUTE, is_unroutable=True
                    )
            else:
                self._publish_in_rounds(part.publisher, part, claimed)
        except BaseException as error:  # it is the contract of publishers to raise nothing
            if is_interrupt(error) and threading.current_thread() is threading.main_thread():
                raise
            rest = [each for each in claimed if each.row_id not in part.receipts]
            outages = unexpected_error(str(part.publisher), error, [each.message for each in rest])
            part.receipts.update(zip((each.row_id for each in rest), outages, strict=True))
        finally:
            self._finished.put(part)

    def _publish_in_rounds(
        self, alias: str, part: InFlightBatch, claimed: Sequence[Claimed]
    ) -> None:
        publisher = self._publishers[alias]
        is_inline = not publisher.supports_concurrent_publish
        size = INLINE_ROUND if is_inline else len(claimed)
        half_time = part.batch.half_time
        blocked: set[tuple[tuple[str, str], str]] = set()
        """Blocked (aggregate, topic) pairs; an empty topic blocks the whole aggregate."""
        for whole in rounds(claimed, self._ordering_of):
            for start in range(0, len(whole), size):
                turn = whole[start : start + size]
                if is_inline:
                    # Before the look at the clock: after half-time what waits is released.
                    part.waiting.difference_update([each.row_id for each in turn])
                    self._call_ends = monotonic() + self._longest_call * len(turn)
                is_stopping = self._stop is not None and self._stop.is_set
                if is_stopping or monotonic() > half_time:
                    return
                sendable = [each for each in turn if not self._is_blocked(each, blocked)]
                receipts = self._publish_round(alias, sendable) if sendable else {}
                part.receipts.update(receipts)
                if any(each.outcome is Outcome.BROKER_DOWN for each in receipts.values()):
                    return
                for each in sendable:
                    receipt = receipts[each.row_id]
                    if receipt.outcome is Outcome.CONFIRMED:
                        continue
                    if key := ordering_key(each, self._ordering_of):
                        blocked.add((key, each.message.topic if receipt.is_unroutable else ""))

    @contextmanager
    def _prolonging_leases(self, batch: Batch) -> Iterator[None]:
        """Prolong the in-flight leases from a background thread, once half of this batch's lease is spent.

        Not for ever: a consumer that hangs is to run out of attempts.
        """
        is_over = threading.Event()
        self._call_ends = inf

        def prolong() -> None:
            due = batch.half_time + 0.01  # after it no round begins
            while (
                not is_over.wait(min(max(due - monotonic(), 0), INLINE_HEARTBEAT_INTERVAL))
                and monotonic() < self._call_ends
            ):
                self._beat()
                if monotonic() < due:
                    continue
                for part in (*self._in_flight, *self._held):
                    kept = self._prolong(part.batch, set(part.waiting))
                    part.released += len(part.batch) - len(kept)
                    part.batch = kept
                due = monotonic() + batch.lease.total_seconds() / 3

        thread = threading.Thread(target=prolong, name="outbox lease", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def _is_blocked(self, claimed: Claimed, blocked: Set[tuple[tuple[str, str], str]]) -> bool:
        key = ordering_key(claimed, self._ordering_of) if blocked else None
        return key is not None and ((key, "") in blocked or (key, claimed.message.topic) in blocked)

    def _publish_round(self, alias: str, claimed: Sequence[Claimed]) -> dict[int, Receipt]:
        """One call of the publisher; a receipt for each row."""
        round_ = Publishing(alias, [each.message for each in claimed])
        with publishing(round_):
            round_.receipts = self._publishers[alias].publish(round_.messages)
        by_message = {receipt.message_id: receipt for receipt in round_.receipts}
        return {
            each.row_id: by_message.get(each.message.id)
            or Receipt(each.message.id, Outcome.FAILED, "the publisher gave no receipt")
            for each in claimed
        }

    def _ordering_of(self, topic: str) -> Ordering:
        route = self._routes.route_for(topic)
        return route.ordering if route else Ordering.STRICT
