"""Headers that consumers add to a message that they publish again: for its next attempt, or as a dead letter."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django_outbox.amqp import OWN_PREFIX

#: Failed attempts so far; on messages that wait for the next one.
ATTEMPTS: Final = f"{OWN_PREFIX}attempts"
#: On copies of what may be a poison message: its attempts are recorded from then on.
POISON: Final = f"{OWN_PREFIX}suspect"
#: Milliseconds that are still to be waited; on messages that wait for longer than any queue does.
STILL_TO_WAIT: Final = f"{OWN_PREFIX}still-to-wait"
#: Where the message was first published to.
ROUTING_KEY: Final = f"{OWN_PREFIX}routing-key"
EXCHANGE: Final = f"{OWN_PREFIX}exchange"
#: Why, where and when it was given up; on dead letters.
REASON: Final = f"{OWN_PREFIX}reason"
QUEUE: Final = f"{OWN_PREFIX}queue"
DEAD_AT: Final = f"{OWN_PREFIX}dead-at"

_NO_WAIT: Final = timedelta(0)


def dead_letter_headers(reason: str, queue: str) -> dict[str, str]:
    """The headers of a message that is given up now."""
    return {REASON: reason, QUEUE: queue, DEAD_AT: datetime.now(UTC).isoformat(timespec="seconds")}


def failed_attempts(headers: Mapping[str, Any]) -> int:
    """How many attempts a received message has behind it, by our own count."""
    attempts = headers.get(ATTEMPTS)
    return attempts if isinstance(attempts, int) and 0 <= attempts < 2**31 else 0


def has_poison_mark(headers: Mapping[str, Any]) -> bool:
    """Whether the message is the copy of one that may have ended its consumer's process."""
    return bool(headers.get(POISON))


def still_to_wait(headers: Mapping[str, Any]) -> timedelta:
    """How long a message that comes out of a wait queue has to wait on."""
    left = headers.get(STILL_TO_WAIT)
    return timedelta(milliseconds=left) if isinstance(left, int) and 0 < left < 2**53 else _NO_WAIT
