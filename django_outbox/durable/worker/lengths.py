"""Ask the broker whether messages wait in a queue."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import connected
from django_outbox.brokers.celery.project import project_app

_TIMEOUT: Final = 4.0


def length_of(queue: str) -> int | None:
    """Return the number of messages in the queue, or None if the broker does not say."""
    return _ask_broker(compat.queue_length, queue)


def is_drained(queue: str) -> bool:
    """Return whether no message can be waiting in the queue, or in the socket of a busy worker."""
    return bool(_ask_broker(_is_drained, queue))


def _is_drained(connection: Any, queue: str) -> bool:
    return not (
        compat.queue_length(connection, queue) or compat.pushes_to_workers(connection, queue)
    )


def _ask_broker[T](question: Callable[[Any, str], T], queue: str) -> T | None:
    """Return the answer to a question about the broker's queue, or None if there is none."""
    try:
        with connected(project_app(), _TIMEOUT) as connection:
            return question(connection, queue)
    except Exception:  # The broker is down, the queue is missing, or the user lacks the permission.
        return None
