"""An in-memory message queue that a ``Worker`` can read, for use in tests."""

from __future__ import annotations

import threading
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import count, islice
from time import monotonic
from typing import Any

from django_outbox.messages import Message
from django_outbox.transports.base import Incoming, Source
from django_outbox.transports.wire import encode


class InMemorySource(Source):
    """An in-memory message queue for tests.

    Any thread may send messages to it, and one worker at a time receives them.

    Like a broker, it redelivers unacknowledged messages after ``close()``.
    """

    fetch_size = 100

    def __init__(self, name: str = "memory", *, ordered: bool = False) -> None:
        """Create an empty queue. With ``ordered``, the messages of an aggregate keep their order."""
        self.name = name
        self.dead_letters: list[tuple[Incoming, str]] = []
        """The dead letters with their reasons, oldest first."""
        self._is_ordered = ordered
        self._changed = threading.Condition()
        self._numbers = count()
        self._stored: dict[int, tuple[float, Incoming]] = {}
        """The messages that are still in the queue, in order, each with the time at which it is
        due.
        """
        self._fetched: dict[int, Incoming] = {}
        self._paused: set[Hashable] = set()

    def __len__(self) -> int:
        """Return the number of messages that are neither acknowledged nor dead."""
        return len(self._stored)

    def __bool__(self) -> bool:
        return True

    def send(self, message: Message) -> None:
        """Add a message to the queue."""
        key = None
        if self._is_ordered and message.is_ordered:
            key = (message.aggregate_type, message.aggregate_id)
        headers, body = encode(message)
        self.send_raw(headers, body, ordering_key=key)

    def send_raw(
        self, headers: Mapping[str, Any], body: bytes, *, ordering_key: Hashable | None = None
    ) -> None:
        """Add headers and a body to the queue, as another producer might have written them."""
        self._store(Incoming(headers=headers, body=body, ordering_key=ordering_key), 0.0)

    def _store(self, item: Incoming, due: float) -> None:
        with self._changed:
            number = next(self._numbers)
            self._stored[number] = due, replace(item, handle=number, queue=self.name)
            self._changed.notify_all()

    def fetch(self, limit: int, timeout: float) -> Sequence[Incoming]:
        """Return up to ``limit`` due messages, oldest first, waiting up to ``timeout`` seconds for
        one.
        """
        until = monotonic() + timeout
        with self._changed:
            while True:
                now = monotonic()
                due = (
                    replace(item)
                    for number, (due_at, item) in self._stored.items()
                    if due_at <= now
                    and number not in self._fetched
                    and item.ordering_key not in self._paused
                )
                items = list(islice(due, limit))
                if items or now >= until:
                    self._fetched |= {item.handle: item for item in items}
                    return items
                later = [due_at for due_at, _ in self._stored.values() if due_at > now]
                self._changed.wait(min([until, *later]) - now)

    def ack(self, item: Incoming) -> None:
        """Remove the processed message from the queue."""
        self._remove(item)

    def retry(self, item: Incoming, delay: timedelta, *, failures: int) -> None:
        """Move the message to the end of the queue, due after the delay."""
        with self._changed:
            if self._remove(item):
                self._store(replace(item, failures=failures), monotonic() + delay.total_seconds())

    def dead_letter(self, item: Incoming, reason: str) -> None:
        """Move the message to ``dead_letters``."""
        with self._changed:
            if self._remove(item):
                self.dead_letters.append((item, reason))

    def _remove(self, item: Incoming) -> bool:
        with self._changed:
            if self.is_lost(item):
                return False
            del self._fetched[item.handle]
            del self._stored[item.handle]
            return True

    def is_lost(self, item: Incoming) -> bool:
        """Return whether the message can no longer be acknowledged.

        That is the case if it was already acknowledged, retried or dead-lettered, or if the source
        was closed after it was fetched.
        """
        return self._fetched.get(item.handle) is not item

    def pause(self, key: Hashable) -> None:
        """Stop fetching the group of ordered messages whose ``Incoming.ordering_key`` is ``key``,
        until ``resume()``.
        """
        self._paused.add(key)

    def resume(self, key: Hashable) -> None:
        """Undo ``pause()``, and fetch the group of ordered messages whose ``Incoming.ordering_key``
        is ``key`` again.
        """
        self._paused.discard(key)

    def close(self) -> None:
        """Return the unacknowledged messages to the queue for redelivery. The source can be used
        again.
        """
        with self._changed:
            for number in self._fetched:
                _, item = self._stored[number]
                item.redelivered = True
            self._fetched.clear()
            self._paused.clear()
