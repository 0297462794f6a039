"""Track the messages that a worker has to keep in memory.

These are failed messages that wait for a retry, the later messages that must stay in order with
them, and messages that could not be acknowledged, retried or dead-lettered because the transport
was down. Messages must stay in order if they have the same *ordering key*,
``Incoming.ordering_key``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Final
from uuid import UUID

from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs import message_count_text
from django_outbox.messages.policies import retry_delay
from django_outbox.transports.base import Incoming, Pausable, Source, SourceUnavailable
from django_outbox.transports.handling import Decoded, Fetched

#: The maximum number of messages whose remaining retry delay is remembered after the source took
#: them back.
_MAX_REMEMBERED: Final = 10_000

type Action = Callable[[], object]


@dataclass(slots=True)
class Blocked:
    """A message that waits in the worker's memory, and the later messages that it blocks.

    ``first`` is the waiting message. ``behind`` has the later messages that must stay in order with
    it, because they have the same ``Incoming.ordering_key``.
    """

    first: Incoming
    until: float
    """The value of ``time.monotonic()`` at which the wait ends."""
    then: Action | None = None
    """The function to call when the wait ends, for example to retry the waiting message."""
    retrying: Decoded | None = None
    """The waiting message with its next attempt number, if it is waiting for a retry."""
    is_postponed: bool = False
    """Whether the message was postponed rather than failed.

    If the source redelivers it during the wait, it is then handled at once.
    """
    is_settled: bool = False
    """Whether the waiting message has now been acknowledged, retried or dead-lettered at the
    source.

    ``Source.is_lost()`` must then not be called for it.
    """
    behind: list[Fetched] = field(default_factory=list)


class Waiting:
    """Keeps the messages that wait in one worker's memory.

    It also repeats calls of ``Source.ack()``, ``retry()`` and ``dead_letter()`` that failed because
    the source was down.
    """

    def __init__(self, source: Source) -> None:
        self.blocked: dict[Hashable, Blocked] = {}
        self.failed_calls: deque[tuple[Incoming, Action]] = deque()
        """The messages that could not be acknowledged, retried or dead-lettered, with the call to
        repeat.
        """
        self.last_error = ""
        self._source = source
        self._pausable = source if isinstance(source, Pausable) else None
        self._repeat_at = 0.0
        self._failures = 0
        self._interrupted: dict[tuple[str, UUID], tuple[float, int]] = {}

    def block(self, blocked: Blocked) -> None:
        """Keep the message ``blocked.first`` in memory, and make the later messages that must stay
        in order with it wait.

        If the ``Source`` is ``Pausable``, it also stops fetching those messages.
        """
        self.blocked[blocked.first.ordering_key] = blocked
        if self._pausable:
            self._pausable.pause(blocked.first.ordering_key)

    def resume(self, key: Hashable) -> None:
        """Undo the pause that ``block()`` set, so that the worker fetches messages with this
        ``Incoming.ordering_key`` again.

        Do nothing if a message with this key still waits in ``self.blocked``, or if the message
        source cannot pause.
        """
        if self._pausable and key not in self.blocked:
            self._pausable.resume(key)

    def blocking(self, item: Incoming) -> Blocked | None:
        """Return the entry of the waiting message that blocks ``item``, or None if ``item`` can be
        handled.

        A message blocks the later ones of its ordered group, which have the same
        ``Incoming.ordering_key``.
        """
        return self.blocked.get(item.ordering_key) if self.blocked else None

    def due_keys(self) -> list[Hashable]:
        """Return the keys in ``self.blocked`` whose message has reached the end of its wait, such
        as a retry delay.

        Each key identifies a group of messages that must be handled in order.
        """
        now = monotonic()
        return [key for key, blocked in self.blocked.items() if blocked.until <= now]

    def seconds_until_due(self) -> float:
        """Return the seconds until the next message in memory is due, or a failed acknowledgement
        should be repeated.

        Return 0 if that time has passed, and infinity if nothing is waiting.
        """
        due = min((blocked.until for blocked in self.blocked.values()), default=inf)
        if self.failed_calls:
            due = min(due, self._repeat_at)
        return max(due - monotonic(), 0.0)

    def forget_lost(self) -> None:
        """Drop the waiting messages that can no longer be acknowledged, for example after a
        disconnect, and the later messages that they block.

        The transport redelivers them. If a dropped message was waiting for a retry, its due time
        and attempt number are remembered for its redelivery.
        """
        for key, blocked in list(self.blocked.items()):
            if blocked.is_settled or not self._source.is_lost(blocked.first):
                continue
            del self.blocked[key]
            self.resume(key)
            again = blocked.retrying
            if again:
                # RabbitMQ takes a message back after its consumer_timeout, which may be shorter than the delay.
                if len(self._interrupted) >= _MAX_REMEMBERED:
                    oldest = next(iter(self._interrupted))
                    del self._interrupted[oldest]
                until = 0.0 if blocked.is_postponed else blocked.until
                self._interrupted[again.identity] = until, again.message.attempt

    def was_interrupted(self, received: Decoded) -> bool:
        """Return whether this message was redelivered while an earlier copy of it was waiting in
        memory for a retry.
        """
        return bool(self._interrupted) and received.identity in self._interrupted

    def interrupted_wait(self, received: Decoded) -> tuple[float, int] | None:
        """Return and forget the remembered retry state of a redelivered message, or return None.

        The state is the monotonic time at which its retry delay ends, and its next attempt number.
        It exists if the source took the message back while it was waiting for a retry.
        """
        if not self._interrupted:  # This avoids computing the identity of every message.
            return None
        return self._interrupted.pop(received.identity, None)

    def settle(self, item: Incoming, call: Action) -> None:
        """Run ``call``, which acknowledges, retries or dead-letters the message at its ``Source``.

        If it raises ``SourceUnavailable``, keep the call for ``repeat_failed_calls()`` to repeat, and block
        the later messages that must stay in order with this one.
        """
        is_settled = self._try(item, call)
        if not is_settled and item.ordering_key is not None:
            self.block(Blocked(item, inf))

    def repeat_failed_calls(self, *, now: bool = False) -> None:
        """Repeat the acknowledge, retry and dead-letter calls that failed because the source was
        down.

        Nothing happens before the backoff has passed, unless ``now`` is true. The method stops at
        the first call that fails again, because each failure may take as long as a timeout.
        """
        if monotonic() < self._repeat_at and not now:
            return
        while self.failed_calls:
            item, call = self.failed_calls.popleft()
            if not self._source.is_lost(item) and not self._try(item, call):
                return
            blocked = self.blocking(item)
            if blocked and blocked.first is item:
                blocked.until = 0.0
                blocked.is_settled = True
        self._failures = 0

    def _try(self, item: Incoming, call: Action) -> bool:
        try:
            call()
        except SourceUnavailable as error:
            self.failed_calls.append((item, call))
            self._failures += 1
            self.last_error = str(error).rstrip(".")
            delay = retry_delay(self._failures, outbox_settings().outage).total_seconds()
            self._repeat_at = monotonic() + delay
            self._source.logger.error(
                "%s could not be settled and will stay unacknowledged: %s. Trying again in %.1f s.",
                message_count_text(len(self.failed_calls)),
                self.last_error,
                delay,
                extra={
                    "event": "deliveries_held",
                    "count": len(self.failed_calls),
                    "reason": self.last_error,
                },
            )
            return False
        return True
