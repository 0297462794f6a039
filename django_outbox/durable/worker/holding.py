"""The list of the calls that one worker holds. A retry or a requeue can give a call several entries."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from uuid import UUID

from django_outbox.durable import compat
from django_outbox.durable.worker.held import HeldCall


class HeldCalls:
    """Any thread may use it."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        """Hold it to change the list together with the line."""
        self._by_id: dict[UUID, list[HeldCall]] = {}

    def __contains__(self, held: HeldCall) -> bool:
        with self.lock:
            return held in self._entries_for(held)

    def __iter__(self) -> Iterator[HeldCall]:
        with self.lock:
            return iter([each for same in self._by_id.values() for each in same])

    def add(self, held: HeldCall) -> None:
        """Add the call, unless it is already there."""
        with self.lock:
            if held not in self:
                self._by_id.setdefault(held.offer.message_id, []).append(held)

    def add_unless_duplicate(self, held: HeldCall) -> bool:
        """Add the call and return True, unless another entry is for the same offer."""
        with self.lock:
            if any(each.covers(held.envelope) for each in self._entries_for(held)):
                return False
            self.add(held)
            return True

    def remove(self, held: HeldCall) -> None:
        """Remove the call, if it is there."""
        with self.lock:
            others = [each for each in self._entries_for(held) if each is not held]
            if others:
                self._by_id[held.offer.message_id] = others
                self._keep_reachable(others)
            else:
                self._by_id.pop(held.offer.message_id, None)

    def clear(self) -> None:
        """Remove all calls."""
        with self.lock:
            self._by_id.clear()

    def note_request(self, held: HeldCall) -> None:
        """Note that Celery has made the call's request, which may hide another one with the same id."""
        with self.lock:
            entries = self._entries_for(held)
            if len(entries) > 1:
                self._keep_reachable(entries)

    def _entries_for(self, held: HeldCall) -> list[HeldCall]:
        return self._by_id.get(held.offer.message_id, [])

    def _keep_reachable(self, entries: list[HeldCall]) -> None:
        compat.keep_reachable(filter(None, [each.request for each in entries]))
