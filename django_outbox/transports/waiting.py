"""The items that wait in a worker's memory: blocked ordering keys, and items that could not be settled."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Final, TypeAlias
from uuid import UUID

from django_outbox.conf import outbox_settings
from django_outbox.logs import messages_in_words
from django_outbox.policies import retry_delay
from django_outbox.transports.base import Incoming, Pausable, Source, SourceUnavailable
from django_outbox.transports.handling import Fetched, Received

#: How many interrupted retry delays are remembered.
_MAX_REMEMBERED: Final = 10_000

Action: TypeAlias = Callable[[], object]


@dataclass(slots=True)
class Blocked:
    """An ordering key whose first item is waiting."""

    first: Incoming
    until: float
    """The end of the wait, in monotonic seconds."""
    then: Action | None = None
    """What to do with the first item after the wait."""
    retrying: Received | None = None
    """The next attempt, if the first item is waiting for one."""
    is_postponed: bool = False
    """Whether the handler asked for the wait. It is then asked again if the item is redelivered."""
    is_settled: bool = False
    """Whether the first item is settled by now. Its source must then not be asked about it again."""
    behind: list[Fetched] = field(default_factory=list)


class Waiting:
    """Keeps the waiting items of one worker, and repeats settlements that failed."""

    def __init__(self, source: Source) -> None:
        self.blocked: dict[Hashable, Blocked] = {}
        self.held: deque[tuple[Incoming, Action]] = deque()
        """The items whose settlement failed, each with the call to repeat."""
        self.last_error = ""
        self._source = source
        self._pausable = source if isinstance(source, Pausable) else None
        self._held_until = 0.0
        self._failures = 0
        self._interrupted: dict[tuple[str, UUID], tuple[float, int]] = {}

    def block(self, blocked: Blocked) -> None:
        """Block the ordering key of an item."""
        self.blocked[blocked.first.ordering_key] = blocked
        if self._pausable:
            self._pausable.pause(blocked.first.ordering_key)

    def resume(self, key: Hashable) -> None:
        """Let the source fetch the key again, unless it is still blocked."""
        if self._pausable and key not in self.blocked:
            self._pausable.resume(key)

    def blocking(self, item: Incoming) -> Blocked | None:
        """Return what blocks the item's ordering key, if anything does."""
        return self.blocked.get(item.ordering_key) if self.blocked else None

    def due_keys(self) -> list[Hashable]:
        """Return the blocked keys whose wait has ended."""
        now = monotonic()
        return [key for key, blocked in self.blocked.items() if blocked.until <= now]

    def seconds_until_due(self) -> float:
        """Return the time until the next wait ends, which is infinite if nothing waits."""
        due = min((each.until for each in self.blocked.values()), default=inf)
        return max(min(due, self._held_until if self.held else inf) - monotonic(), 0.0)

    def forget_lost(self) -> None:
        """Unblock the keys whose items the source will deliver again."""
        for key, blocked in list(self.blocked.items()):
            if blocked.is_settled or not self._source.is_lost(blocked.first):
                continue
            del self.blocked[key]
            self.resume(key)
            if again := blocked.retrying:
                # RabbitMQ takes a message back after its consumer_timeout, which may be shorter than the delay.
                if len(self._interrupted) >= _MAX_REMEMBERED:
                    del self._interrupted[next(iter(self._interrupted))]
                until = 0.0 if blocked.is_postponed else blocked.until
                self._interrupted[again.identity] = until, again.message.attempt

    def was_interrupted(self, received: Received) -> bool:
        """Return whether the message was lost while it waited for a retry."""
        return bool(self._interrupted) and received.identity in self._interrupted

    def interrupted_wait(self, received: Received) -> tuple[float, int] | None:
        """Return the end of the delay and the next attempt, if the message was lost while it waited."""
        return self._interrupted.pop(received.identity, None) if self._interrupted else None

    def settle(self, item: Incoming, call: Action) -> None:
        """Make the call that settles the item. If it fails, hold the item and block its key."""
        if not self._try(item, call) and item.ordering_key is not None:
            self.block(Blocked(item, inf))

    def settle_held(self, *, now: bool = False) -> None:
        """Repeat the failed settlements if that is due, until one fails again: each may take a timeout."""
        if monotonic() < self._held_until and not now:
            return
        while self.held:
            item, call = self.held.popleft()
            if not self._source.is_lost(item) and not self._try(item, call):
                return
            if (blocked := self.blocking(item)) and blocked.first is item:
                blocked.until, blocked.is_settled = 0.0, True
        self._failures = 0

    def _try(self, item: Incoming, call: Action) -> bool:
        try:
            call()
        except SourceUnavailable as error:
            self.held.append((item, call))
            self._failures += 1
            self.last_error = str(error).rstrip(".")
            delay = retry_delay(self._failures, outbox_settings().outage).total_seconds()
            self._held_until = monotonic() + delay
            self._source.logger.error(
                "%s could not be settled and will stay unacknowledged: %s. Trying again in %.1f s.",
                messages_in_words(len(self.held)),
                self.last_error,
                delay,
                extra={
                    "event": "deliveries_held",
                    "count": len(self.held),
                    "reason": self.last_error,
                },
            )
            return False
        return True
