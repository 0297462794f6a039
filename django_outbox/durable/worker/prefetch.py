"""Count a call that is taken from its row against the prefetch limit, if the worker must not prefetch.

The broker knows nothing of such a call, so it would send one message too many. That message would wait
behind the call, although another worker may be idle. So the call needs a *share* of the limit:

- Redis sends a message only when the worker asks for it, so the worker does not ask.
- Other brokers send one after each acknowledgement. So the call takes over an unacknowledged wake-up, or
  the envelope of a call that has just ended. Only the rows matter for those, so a late acknowledgement is safe.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from django_outbox.celery_workers.keeper import Keeper
from django_outbox.durable import compat
from django_outbox.durable.worker.line import Line
from django_outbox.foundation.libraries.guards import skip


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
        self._can_reserve = False
        self._reserved: set[object] = set()

    def connect(self, consumer: Any, driver: str) -> None:
        """Read the settings of a worker that has connected to this kind of broker."""
        is_redis = driver == "redis"
        self._is_disabled = is_redis and bool(consumer.app.conf.get("worker_disable_prefetch"))
        self._is_minimal = consumer.prefetch_multiplier == 1
        self._can_reserve = is_redis and (self._is_disabled or self._is_minimal)
        self._reserved.clear()
        if self._can_reserve:
            compat.ask_for_messages_only_if(consumer, self._has_room)

    def needs_share(self, task: Any) -> bool:
        """Return whether Celery would let no message wait behind a call of this task."""
        return self._is_disabled or (self._is_minimal and getattr(task, "acks_late", False))

    def reserve(self) -> Share | None:
        """Return a share that needs no message, or None if the broker does not allow that."""
        if not self._can_reserve:
            return None
        key = object()
        self._reserved.add(key)
        return Share(partial(self._free, key), monotonic())

    def _free(self, key: object) -> None:
        self._reserved.discard(key)
        self._keeper.in_main_loop(skip)  # The loop then asks for a message.

    def _has_room(self) -> bool:
        return not self._reserved or self._line.has_spare_slot()
