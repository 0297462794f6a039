"""Store the events that Celery's own consumer receives for consumer tasks, on any broker.

The worker's main process stores them in the order of their arrival, and acknowledges them after the commit. They never
reach the pool, so the task's hooks, limits and result backend apply only to its deliveries.

If the task stored its own message, the pool's processes would race each other, and a burst could not
share a transaction. The cost is that Celery's signals and Flower do not see the call.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import Any, Final
from uuid import UUID

from celery import bootsteps
from celery.worker import state
from celery.worker.consumer import Tasks

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.options import time_in
from django_outbox.brokers.celery.events.queues import queue_of_delivery
from django_outbox.brokers.celery.events.received_call import ReceivedCall
from django_outbox.brokers.celery.log import logger
from django_outbox.celery_workers.events.intake import Intake, describe
from django_outbox.celery_workers.events.redis_lists import move_lists
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.conf import outbox_settings
from django_outbox.databases import main_alias
from django_outbox.deliveries.receiving import Arrival
from django_outbox.exceptions import MalformedMessage
from django_outbox.operations.dead_letters.storing import keep_call
from django_outbox.tenants import tenant_of
from django_outbox.transports.dead_letters import RawLetter
from django_outbox.transports.headers import dead_letter_headers

#: In a burst, so many messages are fetched beyond the prefetch limit, for so many seconds, and stored together.
_BATCH: Final = 200
_LINGER: Final = 0.05
#: While messages cannot be stored, so many with so many bytes are held beyond that limit, so that other work goes on.
_MOST_HELD: Final = 10_000
_MOST_BYTES: Final = 64 * 1024 * 1024
#: The seconds after which a failed step is repeated.
_AGAIN: Final = 1.0
#: The seconds between two looks at the messages that are still unacknowledged.
_REVIEW: Final = 10.0
#: The seconds for which a worker that stops waits for the running transaction.
_LAST_STEP: Final = 2.0


def storing_strategy(task: Any, app: Any, consumer: Any, **options: Any) -> Callable[..., None]:
    """Return the function that receives the messages of a consumer task."""

    def receive(message: Any, body: Any, *args: Any, **kwargs: Any) -> None:
        consumer.outbox_calls.receive(message, body)

    return receive


@dataclass(eq=False, slots=True)
class _Held:
    """A message that the worker has not acknowledged yet."""

    call: ReceivedCall
    message: Any = field(repr=False)
    step: StoresCalls
    received_at: float = field(default_factory=monotonic)
    has_room: bool = False
    """Whether the prefetch limit has been raised for it."""

    @property
    def headers(self) -> Mapping[str, Any]:
        return self.call.headers

    def ack(self) -> None:
        self.step.keeper.in_main_loop(partial(self.step.settle, self, self.message.ack))


class _CallIntake(Intake[_Held]):
    """The messages of one of the worker's queues. Those that it refuses go straight to the table."""

    def __init__(self, queue: str, app: Any, driver: str) -> None:
        super().__init__(queue)
        self._app = app
        self._driver = driver

    def work(self) -> None:
        """If a tenant's events cannot be stored, let those of the other tenants go first."""
        __traceback_hide__ = True
        first = [tenant_of(each.arrival.message) for each in self._unstored[:1]]
        try:
            super().work()
        except Exception:
            self._unstored.sort(key=lambda each: tenant_of(each.arrival.message) in first)
            raise

    def _arrival_of(self, received: _Held) -> Arrival | None:
        return received.call.arrival(self._app)

    def _outline_of(self, received: _Held) -> Arrival | None:
        return received.call.outline(self._app)

    def _outline_of_letter(self, raw: RawLetter) -> Arrival | None:
        return ReceivedCall.restored(raw).outline(self._app)

    def _letter_id(self, received: _Held) -> UUID:
        return received.call.letter().id

    def _dead_letter(self, received: _Held, reason: str, cause: str) -> str:
        __traceback_hide__ = True
        raw = received.call.raw(dead_letter_headers(reason, self.queue, cause))
        refusal = keep_call(self._driver, self.queue, raw)
        if not refusal:
            received.ack()
            return ""
        received.step.keeper.in_main_loop(partial(received.step.make_room, received))
        return f"it holds a message that cannot be kept as a dead letter: {refusal}"


class StoresCalls(bootsteps.StartStopStep):
    """A Celery bootstep that stores the messages of consumer tasks."""

    requires = (Tasks,)  # Celery resolves no import path in a step that only others require.

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        consumer.outbox_calls = self
        self.keeper = Keeper()
        self.problems: dict[str, str] = {}
        """Why the messages of each queue cannot be stored at present."""
        self._consumer = consumer
        self._driver = consumer.app.connection_for_read().transport.driver_type
        self._held: set[_Held] = set()
        self._bytes = 0
        """The size of the bodies in ``_held``."""
        self._delayed: dict[_Held, Any] = {}
        """The messages whose ``eta`` has not come, with their timers."""
        self._new = deque[_Held | None]()
        """What the intakes have yet to be given. None stands for the end of a connection."""
        self._intakes: dict[str, _CallIntake] = {}

    def start(self, consumer: Any) -> None:
        """Celery calls this after each connect, before it reads from its queues."""
        self.keeper.connect(consumer)
        if self._driver == "redis":
            self._run(partial(move_lists, consumer.app), "lists")
        self.keeper.set_timer(_REVIEW, self._plan_review, "review")

    def stop(self, consumer: Any) -> None:
        """Forget the messages, because they return to their queues when the connection ends."""
        self.keeper.consumer = None
        for timer in self._delayed.values():
            timer.cancel()
        self._delayed.clear()
        self._held.clear()
        self._bytes = 0
        self._new.append(None)

    def shutdown(self, consumer: Any) -> None:
        self.keeper.stop(_LAST_STEP)

    def held(self) -> Counter[str]:
        """Return how many messages of each queue are overdue for storing. Any thread may call this."""
        long_ago = monotonic() - outbox_settings().alert_lag.total_seconds()
        late = (each for each in self._held.copy() if each.received_at < long_ago)
        return Counter(each.call.queue for each in late)

    # In the main loop.

    def receive(self, message: Any, old_body: Mapping[str, Any] | None = None) -> None:
        """Take over a message of kombu. ``old_body`` is its body if it has Celery's protocol 1."""
        __traceback_hide__ = True
        if self._driver == "amqp":
            queue = compat.queue_of_message(self._consumer, message)
        else:
            queue = queue_of_delivery(self._consumer.app, message.delivery_info)
        held = _Held(ReceivedCall.of(message, queue, old_body), message, self)
        seconds = _seconds_until(held, "eta")
        if seconds is not None and seconds > 0:  # It waits in memory, as any Celery task does.
            self._delayed[held] = self._consumer.timer.call_after(seconds, self._take, (held,))
            self.make_room(held)
        else:
            self._take(held)

    def _take(self, held: _Held) -> None:
        if self._delayed.pop(held, None):
            self._return_room(held)
            held.received_at = monotonic()
        self._held.add(held)
        self._bytes += len(held.call.body)
        task_id = str(held.headers.get("id"))
        seconds_left = _seconds_until(held, "expires")
        if task_id in state.revoked or (seconds_left is not None and seconds_left < 0):
            logger.info(
                "Discarding the call %r, because it has expired or was revoked.",
                task_id,
                extra={"event": "call_dropped", "queue": held.call.queue},
            )
            self.settle(held, held.message.ack)
        else:
            is_burst = len(self._held) > 1
            most = _MOST_HELD if any(self.problems.values()) else _BATCH
            if is_burst and self._holds_less(most):
                self.make_room(held)
            self._new.append(held)
            self._run(self._store, "store", _LINGER if is_burst else 0.0)

    def _holds_less(self, most: int) -> bool:
        return len(self._held) < most and self._bytes < _MOST_BYTES

    def _let_others_pass(self) -> None:
        if self._holds_less(_MOST_HELD):
            for held in self._held:
                self.make_room(held)

    def make_room(self, held: _Held) -> None:
        """Raise the prefetch limit while this message is held, so that it takes no other message's place."""
        if not held.has_room and (held in self._held or held in self._delayed):
            before = self._consumer.qos.value
            # Celery's worker_eta_task_limit can keep the limit from rising.
            held.has_room = self._consumer.qos.increment_eventually() > before

    def _return_room(self, held: _Held) -> None:
        if held.has_room:
            held.has_room = False
            self._consumer.qos.decrement_eventually()

    def settle(self, held: _Held, answer: Callable[[], object]) -> None:
        """Acknowledge or requeue the message, unless the broker has already taken it back."""
        if held in self._held:
            self._held.remove(held)
            self._bytes -= len(held.call.body)
            self._return_room(held)
            with suppress(*compat.connection_errors(self._consumer)):  # Celery notices it too.
                answer()

    def _review(self) -> None:
        """Requeue what has been held for too long, before RabbitMQ closes the channel and ends the worker."""
        long_ago = monotonic() - outbox_settings().consumers.consumer_timeout.total_seconds() / 2
        if self._driver == "amqp":
            for held in sorted(self._held, key=lambda each: each.received_at):
                if held.received_at < long_ago:
                    self.settle(held, held.message.requeue)
        self._run(self._store, "store")  # A held dead letter is tried again.

    # In the background.

    def _plan_review(self) -> float:
        if self._held:
            self.keeper.in_main_loop(self._review)
        return _REVIEW

    def _run(self, job: Callable[[], float | None], name: str, after: float = 0.0) -> None:
        self.keeper.run_on_track(f"calls {name}", main_alias(), job, after, name)

    def _store(self) -> float | None:
        """Store one batch of each queue, and return the seconds until the next call, if one is needed."""
        __traceback_hide__ = True
        while self._new:
            self._add(self._new.popleft())
        waits = [self._work(intake) for intake in self._intakes.values() if intake.has_work]
        return min((seconds for seconds in waits if seconds is not None), default=None)

    def _add(self, held: _Held | None) -> None:
        __traceback_hide__ = True
        if held is None:
            self._intakes.clear()
            return
        queue = held.call.queue
        if queue not in self._intakes:
            self._intakes[queue] = _CallIntake(queue, self._consumer.app, self._driver)
        self._intakes[queue].add(held)

    def _work(self, intake: _CallIntake) -> float | None:
        try:
            intake.work()
        except Exception as error:  # Whatever it is, the messages stay unacknowledged.
            self._report(intake.queue, describe(error, intake.outbox))
            self.keeper.in_main_loop(self._let_others_pass)
            return _AGAIN
        if intake.has_work:  # It may be that of a tenant whose problem lasts.
            return 0.0
        self._report(intake.queue, intake.dead_letter_problem)
        return None

    def _report(self, queue: str, problem: str) -> None:
        if problem and problem != self.problems.get(queue):
            logger.warning(
                "This worker cannot store a message of the queue %r, and will try again: %s.",
                queue,
                problem,
                extra={"event": "deliveries_held", "queue": queue, "reason": problem},
            )
        self.problems[queue] = problem


def _seconds_until(held: _Held, header: str) -> float | None:
    try:
        time = time_in(held.headers, header)
    except MalformedMessage:  # The intake refuses the message.
        return None
    return None if time is None else (time - datetime.now(UTC)).total_seconds()
