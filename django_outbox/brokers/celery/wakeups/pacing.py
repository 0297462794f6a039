"""The one rule that bounds wake-ups and ticks: slow down while nobody reads the queue, but never stop.

A sender holds a message back only right after it has seen a queue that is not empty. An idle worker
empties its queue, so the rule cannot keep work from it, whatever has happened to earlier messages.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

#: While the queue is being read, its length is measured once for this many messages.
_MEASURE_EVERY: Final = 5
#: The longest pause between two messages, in seconds.
LONGEST_PAUSE: Final = 120.0


class Pacing:
    """Decides when one process may send its next message to one queue."""

    def __init__(self) -> None:
        self._length = inf
        self._sent = 0
        """The number of messages that were sent since ``_length`` was measured."""
        self._sent_at = -inf
        self._read_at = -inf
        """The last time at which the queue was seen to be empty, or to have lost a message."""
        self._is_stalled = False

    def allows(self, now: float, measure: Callable[[], int]) -> bool:
        """Return whether to send a message now. ``measure`` returns the queue's length.

        The pause after a message is half of the time for which nobody has read the queue.
        """
        if self._is_stalled or self._sent >= _MEASURE_EVERY:
            length = measure()
            self._is_stalled = length > 0 and length >= self._length + self._sent
            self._length = length
            self._sent = 0
            if not self._is_stalled:
                self._read_at = now
        pause = min((now - self._read_at) / 2, LONGEST_PAUSE)
        if self._is_stalled and now < self._sent_at + pause:
            return False
        self._sent = self._sent + 1
        self._sent_at = now
        return True
