"""Count a call that is taken from its row against the prefetch limit, if the worker must not prefetch.

The broker knows nothing of such a call, so it would send one message too many. That message would wait
behind the call, although another worker may be idle, and could exceed the broker's timeout for its
acknowledgement. So the call needs a *share* of the limit:

- Redis sends a message only when the worker asks for it. So the call reserves a slot, and the worker
  does not ask.
- Other brokers send one after each acknowledgement. So the call takes over an unacknowledged wake-up, or
  the envelope of a call that has just ended. Only the rows matter for those, so a late acknowledgement is
  safe. After any other task, the call can reserve a slot only if subscription.py allows that.

A call that gets no share waits for a wake-up, and so for its queue again.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from django_outbox.celery_workers.keeper import Keeper
from django_outbox.durable import compat
from django_outbox.durable.worker.line import Line
from django_outbox.durable.worker.subscription import Subscription


class Share(NamedTuple):
    """The room for one message under the worker's prefetch limit."""

    free: Callable[[], object]
    """Lets the broker send another message."""
    since: float
    """The monotonic time from which it has been in use."""


class Prefetch:
    """The prefetch limit of one worker. Any thread may use it."""

    def __init__(self, keeper: Keeper, line: Line) -> None:
        self._keeper = keeper
        self._line = line
        self._is_disabled = False
        self._is_minimal = False
        self._can_pull = False
        """Whether the worker can stop asking for messages."""
        self._subscription: Subscription | None = None
        self._reserved: set[object] = set()
        self._lock = threading.Lock()

    def connect(self, consumer: Any, driver: str) -> None:
        """Read the settings of a worker that has connected to this kind of broker."""
        is_redis = driver == "redis"
        self._is_disabled = is_redis and bool(consumer.app.conf.get("worker_disable_prefetch"))
        self._is_minimal = consumer.prefetch_multiplier == 1
        self._can_pull = is_redis and (self._is_disabled or self._is_minimal)
        self._reserved.clear()
        if self._can_pull:
            compat.ask_for_messages_only_if(consumer, self._has_room)
        elif driver == "amqp" and self._is_minimal and consumer.hub:
            self._subscription = Subscription(consumer, self._line.slots, self._count_reserved)

    def disconnect(self) -> None:
        """Note that the worker has lost its broker."""
        self._subscription = None

    def needs_share(self, task: Any) -> bool:
        """Return whether Celery would let no message wait behind a call of this task."""
        return self._is_disabled or (self._is_minimal and getattr(task, "acks_late", False))

    def share_of_wake_up(self, ack: Callable[[], object]) -> Share:
        """Return the share of a wake-up that has just arrived."""
        if not self._can_pull:
            return Share(ack, monotonic())
        share = self._reserve()
        ack()
        return share

    def share_after_task(self, take_over: Callable[[], Share | None]) -> Share | None:
        """Return a share for the slot of a task that has ended, or None if there is none.

        Call this before the task's acknowledgement.
        ``take_over`` returns the task's own share, or None if its acknowledgement must not be delayed.
        """
        if self._can_pull:
            return self._reserve()
        if share := take_over():
            return share
        subscription = self._subscription
        with self._lock:
            if subscription and subscription.can_reserve():
                return self._reserve()
        return None

    def _reserve(self) -> Share:
        key = object()
        self._reserved.add(key)
        return Share(partial(self._free, key), monotonic())

    def _free(self, key: object) -> None:
        self._reserved.discard(key)
        self._keeper.in_main_loop(self._ask_for_messages)

    def _ask_for_messages(self) -> None:
        """Update the subscription. On Redis, it is enough that the event loop has woken up."""
        if self._subscription:
            self._subscription.update()

    def _count_reserved(self) -> int:
        """Return the number of shares that have no message."""
        return len(self._reserved)

    def _has_room(self) -> bool:
        return not self._reserved or self._line.has_spare_slot()
