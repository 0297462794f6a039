"""Extend the deadlines of fetched messages from a background thread, while handlers run."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from time import monotonic

from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs import class_name
from django_outbox.runtime.ticker import Ticker
from django_outbox.transports.base import Extendable, Incoming, Source, SourceUnavailable


class Extender:
    """Tracks a worker's unsettled messages, and regularly passes them to ``Extendable.extend()``.

    It does nothing for a source that lacks that interface.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._extendable = source if isinstance(source, Extendable) else None
        self._longest_call = outbox_settings().consumers.consumer_timeout.total_seconds()
        self._items: dict[Incoming, None] = {}
        self._lock = threading.Lock()
        """It is held during ``extend()``, which would otherwise overwrite the delay of a retry."""
        self.progressed_at = monotonic()
        """The monotonic time at which the worker was last seen outside a handler."""

    def add(self, items: Sequence[Incoming]) -> None:
        """Start extending these messages, and stop extending those that the source has lost."""
        if self._extendable:
            with self._lock:
                kept = [item for item in self._items if not self._source.is_lost(item)]
                self._items = dict.fromkeys([*kept, *items])
            self.progressed_at = monotonic()

    def remove(self, item: Incoming) -> None:
        """Stop extending a message that is about to be settled."""
        if self._extendable:
            with self._lock:
                self._items.pop(item, None)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the background thread during the block."""
        if self._extendable is None:
            yield
            return
        try:
            with Ticker("outbox deadlines", self._extend, self._extendable.extend_every):
                yield
        finally:
            self._items.clear()

    def _extend(self) -> None:
        # After a handler has hung for this long, the transport may give its message to another worker.
        if monotonic() > self.progressed_at + self._longest_call:
            return
        try:
            with self._lock:
                if self._items and self._extendable:
                    self._extendable.extend(list(self._items))
        except SourceUnavailable as error:  # It may be over before the next fetch could report it.
            self._source.logger.warning(
                "The deadlines of fetched messages were not extended, so they may be redelivered: %s."
                " Check the connection to the broker.",
                str(error),
                extra={"event": "lease_not_renewed", "reason": str(error)},
            )
        except Exception as error:
            self._source.logger.error(
                "%s.extend() raised %s, so messages may be redelivered while they are handled. Fix"
                " that method of the transport.",
                type(self._source).__name__,
                class_name(error),
                extra={"event": "extend_failed", "error": class_name(error)},
            )
