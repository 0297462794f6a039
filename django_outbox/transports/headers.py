"""The headers that a consumer adds when it republishes a message to retry or dead-letter it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django_outbox.messages.amqp import OWN_PREFIX

#: The header with the number of failed attempts so far. It is set on messages that wait for a
#: retry.
ATTEMPTS: Final = f"{OWN_PREFIX}attempts"
#: The header that marks a message that may have crashed a worker. Its later attempts are recorded
#: in the database.
POISON: Final = f"{OWN_PREFIX}suspect"
#: The header with the remaining retry delay in milliseconds, if the delay is longer than any wait
#: queue allows.
STILL_TO_WAIT: Final = f"{OWN_PREFIX}still-to-wait"
#: The headers with the routing key and the exchange with which the message was originally
#: published.
ROUTING_KEY: Final = f"{OWN_PREFIX}routing-key"
EXCHANGE: Final = f"{OWN_PREFIX}exchange"
#: The headers that say why, from which queue and when the message was dead-lettered.
REASON: Final = f"{OWN_PREFIX}reason"
QUEUE: Final = f"{OWN_PREFIX}queue"
DEAD_AT: Final = f"{OWN_PREFIX}dead-at"
#: The header with the ``Cause`` code of the failure that made the message a dead letter.
CAUSE: Final = f"{OWN_PREFIX}cause"

_NO_WAIT: Final = timedelta(0)


def dead_letter_headers(reason: str, queue: str, cause: str = "") -> dict[str, str]:
    """Return the headers to add to a message that is being dead-lettered."""
    now = datetime.now(UTC).isoformat(timespec="seconds")
    headers = {REASON: reason, QUEUE: queue, DEAD_AT: now}
    if cause:
        headers[CAUSE] = str(cause)
    return headers


def failed_attempts(headers: Mapping[str, Any]) -> int:
    """Return the number of failed attempts in the message's headers, or 0 if there is no valid one."""
    attempts = headers.get(ATTEMPTS)
    if isinstance(attempts, int) and 0 <= attempts < 2**31:
        return attempts
    return 0


def has_poison_mark(headers: Mapping[str, Any]) -> bool:
    """Return whether the message is marked as one that may have crashed a worker."""
    return bool(headers.get(POISON))


def still_to_wait(headers: Mapping[str, Any]) -> timedelta:
    """Return the part of the retry delay that remains according to the message's headers, or zero.

    A part remains if the delay was longer than the message could wait in the broker's wait queue.
    """
    left = headers.get(STILL_TO_WAIT)
    if isinstance(left, int) and 0 < left < 2**53:
        return timedelta(milliseconds=left)
    return _NO_WAIT


def first_routing_key(received: Any) -> str:
    """Return the routing key with which a message from RabbitMQ was originally published."""
    key = received.headers.get(ROUTING_KEY)
    return key if isinstance(key, str) and key else str(received.routing_key)
