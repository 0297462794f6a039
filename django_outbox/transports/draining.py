"""Make sure that a worker which runs until no message is due, a *drain*, comes to an end."""

from __future__ import annotations

from uuid import UUID

from django_outbox.consumers.policy import Disposition, Postpone, RetryLater
from django_outbox.transports.handling import Decoded


class Drain:
    """Remembers the messages that must not be handled if they are fetched again in this drain.

    A handler can postpone a message any number of times. And a message that waits for its retry in
    one worker's memory looks new to the worker that receives it next. Such messages are left
    unacknowledged for the next drain. The workers of a process can share one object.
    """

    def __init__(self) -> None:
        self._left: set[tuple[str, UUID]] = set()

    @property
    def has_left_messages(self) -> bool:
        """Return whether any message has been left for the next drain."""
        return bool(self._left)

    def leave(self, received: Decoded) -> None:
        """Leave the message for the next drain."""
        self._left.add(received.identity)

    def record(self, received: Decoded, disposition: Disposition) -> None:
        """Record the outcome of an attempt, which decides whether the message is left."""
        waits_in_memory = isinstance(disposition, RetryLater) and received.retries_in_place
        if waits_in_memory or isinstance(disposition, Postpone):
            self.leave(received)
        elif self._left:
            self._left.discard(received.identity)

    def is_left(self, received: Decoded) -> bool:
        """Return whether the message has been left for the next drain."""
        return bool(self._left) and received.identity in self._left
