"""Pass claimed batches to their publishers and collect the receipts, outside any transaction.

A batch is split by publisher, so a slow broker delays only its own messages. Each part is published
in sub-batches, and a sub-batch starts when the previous one has its receipts. A message is not sent
if half of the lease has passed, the broker is down, the relay is stopping, or an earlier message of
its aggregate has failed. An unroutable message blocks only later messages with the same topic, unless
it is a delivery that the relay forwards, or its queue, exchange or Kafka topic is missing.

The publisher of the database transport is simpler: it runs in the relay's own thread, and stores the
deliveries of its whole part in one transaction of its own.

Nothing can be settled while a publisher runs in the relay's thread, and the one that calls consumers
can take long. A background thread therefore extends the leases of the batches in flight, so that no
other relay repeats slow work, and releases waiting rows to other relays.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from math import inf
from queue import Empty, SimpleQueue
from time import monotonic
from uuid import UUID

from django.db import InterfaceError

from django_outbox.causes import Cause
from django_outbox.conf import OutboxSettings
from django_outbox.context import start_detached
from django_outbox.exceptions import is_interrupt
from django_outbox.messages.batches import Batch, Claimed
from django_outbox.messages.routing import Ordering
from django_outbox.observers import Publishing, publishing
from django_outbox.publishers.base import (
    Outcome,
    Publisher,
    Receipt,
    creates_deliveries,
    failed_destination,
    is_concurrent,
    own_retry_policies,
    unexpected_error,
)
from django_outbox.relay.numbering import Number, numbered_queue, with_number
from django_outbox.relay.policy import is_exhausted, ordering_key, rounds
from django_outbox.runtime.stop import StopFlag
from django_outbox.runtime.ticker import Ticker
from django_outbox.tenants import TenantRefused, refusals

NO_ROUTE = "no pattern of OUTBOX['ROUTES'] matches the topic"
#: A function that renews a batch's lease and releases the given waiting rows. It returns the rest
#: of the batch and must not raise.
type ProlongLease = Callable[[Batch, Set[int]], Batch]
#: Seconds between two heartbeats while a publisher runs in the relay's own thread. This is a third
#: of the time after which a silent relay counts as missing. It is not shorter because on SQLite a
#: heartbeat can block a consumer's write.
INLINE_HEARTBEAT_INTERVAL = 20.0
#: The maximum number of batches in flight per publisher. While two wait for confirmations, the
#: third is being claimed or settled. Twice as many would help classic queues a little and quorum
#: queues not at all, and would double the duplicates after a crash.
DEPTH = 3
#: The maximum number of messages per call of a publisher that runs in the relay's own thread. Such
#: a publisher may be slow, and the lease and stop requests are checked only between calls.
INLINE_ROUND = 10
#: An aggregate's type and id, and the topic of its messages that must wait for a failed one.
type _Blocked = tuple[tuple[str, str], str]
#: Stands for the topic if the whole aggregate must wait.
_ALL_TOPICS = ""


@dataclass(eq=False, slots=True)
class InFlightBatch:
    """The messages of a claimed batch that go to one publisher, and their receipts so far."""

    publisher: str | None
    """The publisher's alias, or None if no route matches the messages' topics."""
    batch: Batch
    receipts: dict[int, Receipt] = field(default_factory=dict)
    """The receipts so far, by row id. A row without one was not sent, or has no answer yet."""
    waiting: set[int] = field(default_factory=set)
    """The ids of rows that are still waiting for a publisher that runs in the relay's own thread.
    """
    session: object = None
    """The driver's connection on which the publisher has created the batch's deliveries, if it does that.
    """
    released: int = 0
    """How many of the batch's rows were given back to other relays because the publisher was slow.
    """
    is_forwarded: bool = False
    """Whether the rows are deliveries. An unfinished delivery always blocks its whole aggregate."""
    numbers: Mapping[UUID, Number] = field(default_factory=dict)
    """The numbers of the messages, if the publisher needs any, until their receipts are recorded."""


class InFlightBatches:
    """Manages the batches that are being published. Only the relay's own thread may use it.

    Worker threads are reused, because starting a thread for each batch would be slower. Unlike the
    threads of ``ThreadPoolExecutor``, they are daemon threads, so a publisher that hangs does not
    keep the process from exiting.
    """

    def __init__(
        self,
        settings: OutboxSettings,
        publishers: Mapping[str, Publisher],
        stop: StopFlag | None,
        prolong: ProlongLease = lambda batch, waiting: batch,
        beat: Callable[[], object] = lambda: None,
        session: Callable[[], object] = lambda: None,
        give_numbers: Callable[[str, InFlightBatch], bool] = lambda queue, part: True,
    ) -> None:
        self._routes = settings.routes
        self._retry = settings.retry
        self._queues = settings.celery.send_to
        self._publishers = publishers
        self._stop = stop
        self._prolong = prolong
        self._beat = beat
        self._session = session
        self._give_numbers = give_numbers
        self._longest_call = settings.consumers.consumer_timeout.total_seconds()
        self._call_ends = inf
        """The monotonic time by which the publisher that runs in this thread must return."""
        self._in_flight: list[InFlightBatch] = []
        self._inline: list[InFlightBatch] = []
        """The batches in flight that wait for ``publish_inline()``."""
        self._unsent: list[InFlightBatch] = []
        self._finished: SimpleQueue[InFlightBatch] = SimpleQueue()
        self._handed_over: SimpleQueue[InFlightBatch | None] = SimpleQueue()
        self._threads = 0

    def __len__(self) -> int:
        return len(self._in_flight)

    @property
    def publishers(self) -> Counter[str]:
        """Return the number of batches in flight for each publisher."""
        return Counter(part.publisher for part in self._in_flight if part.publisher is not None)

    @property
    def full_publishers(self) -> set[str]:
        """Return the publishers that have the maximum number of batches in flight."""
        return {alias for alias, count in self.publishers.items() if count >= DEPTH}

    @property
    def answered(self) -> list[InFlightBatch]:
        """Return the batches in flight that have all their receipts."""
        return [part for part in self._in_flight if len(part.receipts) == len(part.batch)]

    def is_exhausted(self, claimed: Claimed, publisher: str | None = None) -> bool:
        """Return whether the row has no attempts left with this publisher, by default its route's."""
        if claimed.charged <= 1:
            return False
        message = claimed.message
        if publisher is None and (route := self._routes.route_for(message.topic)):
            publisher = route.target
        own_policies = own_retry_policies(
            self._publishers.get(publisher or ""), [message], self._retry
        )
        return is_exhausted(claimed.charged, own_policies.get(message.id, self._retry))

    def send(self, batch: Batch, publisher: str | None = None) -> None:
        """Split the batch by publisher, and hand each part to a worker thread.

        If ``publisher`` is given, it gets the whole batch, whatever the routes say.

        A part is kept for ``publish_inline()`` instead if it has no route or its publisher does not
        support concurrent publishing.

        A message of a deleted tenant, or one in another tenant's outbox, is rejected here.
        """
        refused = refusals(row.message for row in batch.claimed)
        for alias, claimed in self._by_publisher(batch, publisher).items():
            own_batch = replace(batch, claimed=tuple(claimed))
            part = InFlightBatch(alias, own_batch, is_forwarded=publisher is not None)
            queue = numbered_queue(self._publishers.get(alias or ""))
            is_ready = not queue or self._give_numbers(queue, part)
            self._in_flight.append(part)
            if refused:
                _reject_refused(part, refused)
            if not is_ready:
                self._finished.put(part)
            elif alias is not None and is_concurrent(self._publishers[alias]):
                self._hand_over(part)
            else:
                self._keep_for_this_thread(part)

    def _by_publisher(self, batch: Batch, publisher: str | None) -> dict[str | None, list[Claimed]]:
        if publisher and batch.claimed:
            return {publisher: list(batch.claimed)}
        rows_by_alias: dict[str | None, list[Claimed]] = {}
        for row in batch.claimed:
            route = self._routes.route_for(row.message.topic)
            alias = row.target or (route.target if route else None)
            rows_by_alias.setdefault(alias, []).append(row)
        return rows_by_alias

    def _hand_over(self, part: InFlightBatch) -> None:
        self._handed_over.put(part)
        if self._threads < len(self._in_flight):
            self._threads += 1
            thread = threading.Thread(target=self._work, name="outbox publishing", daemon=True)
            start_detached(thread)

    def _keep_for_this_thread(self, part: InFlightBatch) -> None:
        for row in part.batch.claimed:
            # Releasing a suspect row could take back the only attempt that keeps it ahead of the
            # later rows of its aggregate.
            if row.is_suspect or self.is_exhausted(row, part.publisher):
                continue
            if row.row_id not in part.receipts:
                part.waiting.add(row.row_id)
        self._inline.append(part)

    @contextmanager
    def holding_unsent(self, batch: Batch) -> Iterator[InFlightBatch]:
        """Keep track of claimed rows that are not being published yet, while the ``with`` block runs.

        If a slow handler blocks the relay's thread for half of the lease, these rows are released
        to other relays. Yield an ``InFlightBatch`` whose ``batch`` has the rows that are still
        leased.
        """
        unsent = InFlightBatch(None, batch, waiting={row.row_id for row in batch.claimed})
        self._unsent.append(unsent)
        try:
            yield unsent
        finally:
            self._unsent.remove(unsent)

    @property
    def must_settle_first(self) -> bool:
        """Return whether the relay should settle the other batches before ``publish_inline()``.

        That method blocks the relay's thread, so the outcomes of the other batches could not be
        recorded in the meantime.
        """
        # Creating deliveries is quick, and must not wait for a broker that hangs.
        is_quick = all(
            creates_deliveries(self._publishers.get(part.publisher or "")) for part in self._inline
        )
        return not is_quick and len(self._inline) < len(self._in_flight)

    def publish_inline(self) -> None:
        """Publish, in this thread, the messages that ``send()`` did not hand to a worker thread.

        Their publisher must run in the relay's own thread. Messages without a route are not sent,
        and get a receipt that says that they are unroutable.
        """
        inline = self._inline
        self._inline = []
        with ExitStack() as stack:
            # Creating deliveries runs no handler. If it takes long, the relay hangs, and another
            # relay must be able to take over.
            if any(self._runs_handlers(part) for part in inline):
                stack.enter_context(self._prolonging_leases(inline[0].batch))
            for part in inline:
                self._publish(part)
                part.session = self._session()

    def _runs_handlers(self, part: InFlightBatch) -> bool:
        if part.publisher is None:
            return False
        return not creates_deliveries(self._publishers[part.publisher])

    def confirm_deliveries(self, part: InFlightBatch) -> None:
        """Create the batch's deliveries again if the relay has reconnected since it created them.

        After a failover, the new primary may have the batch's lease but not its deliveries. Marking
        the messages as published would then lose them. Deliveries that exist are left as they are.

        :raises InterfaceError: If they could not be created, so that the caller tries again.
        """
        publisher = self._publishers.get(part.publisher or "")
        is_same_session = part.session is not None and part.session is self._session()
        if is_same_session or publisher is None or not creates_deliveries(publisher):
            return
        confirmed = {
            row_id
            for row_id, receipt in part.receipts.items()
            if receipt.outcome is Outcome.CONFIRMED
        }
        messages = [row.message for row in part.batch.claimed if row.row_id in confirmed]
        if messages:
            receipts = publisher.publish(messages)
            if any(receipt.outcome is not Outcome.CONFIRMED for receipt in receipts):
                raise InterfaceError("The deliveries could not be created again.")
        part.session = self._session()

    def next_finished(self, wait: float) -> InFlightBatch | None:
        """Return the next batch that has its receipts, or None after ``wait`` seconds."""
        try:
            finished = self._finished.get(timeout=wait)
        except Empty:
            return None
        self._in_flight.remove(finished)
        return finished

    def abandon(self) -> list[InFlightBatch]:
        """Stop waiting, and return the batches in flight with the receipts that they have so far."""
        abandoned = self._in_flight
        self._in_flight = []
        return [replace(part, receipts=dict(part.receipts)) for part in abandoned]

    def close(self) -> None:
        """Tell each worker thread to end as soon as its publisher returns."""
        for _ in range(self._threads):
            self._handed_over.put(None)

    def _work(self) -> None:
        while (part := self._handed_over.get()) is not None:
            self._publish(part)

    def _publish(self, part: InFlightBatch) -> None:
        """Publish one part of a batch and store its receipts. Publisher exceptions become receipts."""
        claimed = [
            row
            for row in part.batch.claimed
            if row.row_id not in part.receipts and not self.is_exhausted(row, part.publisher)
        ]
        try:
            if part.publisher is None:
                for row in claimed:
                    part.receipts[row.row_id] = Receipt(
                        row.message.id,
                        Outcome.REJECTED,
                        NO_ROUTE,
                        Cause.NO_ROUTE,
                        is_unroutable=True,
                    )
            else:
                self._publish_in_rounds(part.publisher, part, claimed)
        # Publishers must not raise, so this is a bug in the publisher.
        except BaseException as error:
            if is_interrupt(error) and threading.current_thread() is threading.main_thread():
                raise
            rest = [row for row in claimed if row.row_id not in part.receipts]
            outages = unexpected_error(str(part.publisher), error, [row.message for row in rest])
            part.receipts.update(zip((row.row_id for row in rest), outages, strict=True))
        finally:
            self._finished.put(part)

    def _publish_in_rounds(
        self, alias: str, part: InFlightBatch, claimed: Sequence[Claimed]
    ) -> None:
        """Call the publisher for one sub-batch after another, for as long as sending is allowed."""
        publisher = self._publishers[alias]
        is_inline = not is_concurrent(publisher)
        half_time = part.batch.half_time
        blocked: set[_Blocked] = set()
        for sub_batch in self._sub_batches(publisher, claimed):
            if is_inline:
                # Do this before checking the time, because rows that are still waiting after half
                # of the lease are released.
                part.waiting.difference_update([row.row_id for row in sub_batch])
                if creates_deliveries(publisher):
                    self._call_ends = half_time
                else:
                    self._call_ends = monotonic() + self._longest_call * len(sub_batch)
            is_stopping = self._stop is not None and self._stop.is_set
            if is_stopping or monotonic() > half_time:
                return
            sendable = [row for row in sub_batch if not self._is_blocked(row, blocked)]
            if not sendable:
                continue
            receipts = self._publish_round(alias, sendable, part.numbers)
            part.receipts.update(receipts)
            if any(receipt.outcome is Outcome.BROKER_DOWN for receipt in receipts.values()):
                return
            for row in sendable:
                receipt = receipts[row.row_id]
                if receipt.outcome is Outcome.CONFIRMED:
                    continue
                aggregate = ordering_key(row, self._ordering_of)
                if aggregate is None:
                    continue
                topic = row.message.topic
                is_shared = alias in self._queues or failed_destination(
                    publisher, topic, receipt.cause
                )
                if receipt.is_unroutable and not (part.is_forwarded or is_shared):
                    blocked.add((aggregate, topic))
                else:
                    blocked.add((aggregate, _ALL_TOPICS))

    def _sub_batches(
        self, publisher: Publisher, claimed: Sequence[Claimed]
    ) -> Iterator[Sequence[Claimed]]:
        """Yield the rows for each call of the publisher."""
        if not claimed:
            return
        if creates_deliveries(publisher):
            yield claimed  # Such a publisher keeps the order itself.
            return
        size = len(claimed) if is_concurrent(publisher) else INLINE_ROUND
        for rows in rounds(claimed, self._ordering_of):
            for start in range(0, len(rows), size):
                yield rows[start : start + size]

    @contextmanager
    def _prolonging_leases(self, batch: Batch) -> Iterator[None]:
        """Keep leases from expiring while the ``with`` block publishes ``batch`` in this thread.

        Once half of ``batch``'s lease has passed, a background thread regularly extends the leases
        of all batches in flight, and releases the rows that are still waiting to be sent. It stops
        if a call to the publisher takes longer than ``CONSUMER_TIMEOUT`` per message, so that a
        message whose consumer hangs eventually runs out of attempts.
        """
        self._call_ends = inf
        due = batch.half_time + 0.01  # No sub-batch starts after this time.

        def until_due() -> float:
            return min(max(due - monotonic(), 0.001), INLINE_HEARTBEAT_INTERVAL)

        def prolong() -> float:
            nonlocal due
            if monotonic() >= due:
                due = monotonic() + batch.lease.total_seconds() / 3
                if monotonic() < self._call_ends:
                    self._prolong_all()
            return until_due()

        def beat() -> None:
            if monotonic() < self._call_ends:
                self._beat()

        beats = min(INLINE_HEARTBEAT_INTERVAL, batch.lease.total_seconds() / 3)
        with Ticker("outbox lease", prolong, until_due()), Ticker("outbox heartbeat", beat, beats):
            yield

    def _prolong_all(self) -> None:
        for part in (*self._in_flight, *self._unsent):
            kept = self._prolong(part.batch, set(part.waiting))
            part.released += len(part.batch) - len(kept)
            part.batch = kept

    def _is_blocked(self, claimed: Claimed, blocked: Set[_Blocked]) -> bool:
        if not blocked:
            return False
        aggregate = ordering_key(claimed, self._ordering_of)
        if aggregate is None:
            return False
        return (aggregate, _ALL_TOPICS) in blocked or (aggregate, claimed.message.topic) in blocked

    def _publish_round(
        self, alias: str, claimed: Sequence[Claimed], numbers: Mapping[UUID, Number]
    ) -> dict[int, Receipt]:
        """Call the publisher once, and return a receipt for each row by row id."""
        call = Publishing(alias, [row.message for row in claimed])
        with publishing(call):
            messages = call.messages
            if numbers:
                messages = [with_number(each, numbers[each.id]) for each in messages]
            call.receipts = self._publishers[alias].publish(messages)
        by_message_id = {receipt.message_id: receipt for receipt in call.receipts}
        by_row_id = {}
        for row in claimed:
            message_id = row.message.id
            receipt = by_message_id.get(message_id)
            if receipt is None:
                receipt = Receipt(message_id, Outcome.FAILED, "the publisher returned no receipt")
            by_row_id[row.row_id] = receipt
        return by_row_id

    def _ordering_of(self, topic: str) -> Ordering:
        route = self._routes.route_for(topic)
        return route.ordering if route else Ordering.STRICT


def _reject_refused(part: InFlightBatch, refused: Mapping[UUID, TenantRefused]) -> None:
    for row in part.batch.claimed:
        if refusal := refused.get(row.message.id):
            part.receipts[row.row_id] = Receipt(
                row.message.id, Outcome.REJECTED, str(refusal), refusal.cause, is_permanent=True
            )
