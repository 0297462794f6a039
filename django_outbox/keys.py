"""``Replace`` and ``Unique``, the values for the ``key`` argument of ``enqueue``.

They decide what happens if a message with the same name is still waiting to be sent. The module
also defines the results of enqueuing with a key and of ``cancel``.

This module can be imported before the models are loaded.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from enum import StrEnum
from typing import NamedTuple

__all__ = ["Cancellation", "Key", "KeyOutcome", "KeyedResult", "Replace", "Unique"]

_LONGEST_WAIT = timedelta(days=36_525)


def check_key_name(name: object) -> None:
    """Raise ``TypeError`` or ``ValueError`` unless the name is a string that is not empty."""
    if not isinstance(name, str):
        raise TypeError(f"The name of a key must be a string, not {type(name).__name__}.")
    if not name:
        raise ValueError("The name of a key must not be empty.")


@dataclass(frozen=True, slots=True)
class _Key:
    name: str = field(repr=False)
    _: KW_ONLY
    max_wait: timedelta | float | None = None

    def __post_init__(self) -> None:
        check_key_name(self.name)
        wait = self.max_wait
        seconds = wait.total_seconds() if isinstance(wait, timedelta) else wait
        if seconds is None:
            return
        if isinstance(seconds, bool) or not isinstance(seconds, int | float):
            raise TypeError(
                f"max_wait must be a timedelta or a number of seconds, not {type(wait).__name__}."
            )
        if not 0 < seconds <= _LONGEST_WAIT.total_seconds():
            raise ValueError("max_wait must be more than zero and at most a hundred years.")


@dataclass(frozen=True, slots=True)
class Replace(_Key):
    """A ``key`` for ``enqueue`` that makes the new message replace a waiting one of the same name.

    A message is waiting until a relay first attempts to publish it. On the database transport, it
    is waiting until a consumer first starts to handle it.

    :param name: Any text. All topics and tasks share the names, and each tenant has its own. Only a
        keyed hash of the name is stored.
    :param max_wait: A ``timedelta`` or a number of seconds, counted from the time when the first
        message in a series of replacements was enqueued. When that time is up, the waiting message
        is due and can no longer be replaced. By default there is no limit.
    :raises TypeError: An argument has the wrong type.
    :raises ValueError: The name is empty, or ``max_wait`` is out of range.
    """


@dataclass(frozen=True, slots=True)
class Unique(_Key):
    """A ``key`` for ``enqueue`` that drops the new message if one of the same name is waiting.

    Only a message of the same topic or task counts.

    A message is waiting until a relay first attempts to publish it. On the database transport, it
    is waiting until a consumer first starts to handle it.

    :param name: Any text. All topics and tasks share the names, and each tenant has its own. Only a
        keyed hash of the name is stored.
    :param max_wait: A ``timedelta`` or a number of seconds, counted from the time when the waiting
        message was enqueued. When that time is up, the waiting message is due, and it no longer
        causes new messages to be dropped. By default there is no limit.
    :raises TypeError: An argument has the wrong type.
    :raises ValueError: The name is empty, or ``max_wait`` is out of range.
    """


type Key = Replace | Unique


class KeyOutcome(StrEnum):
    """What happened when a message was enqueued with a ``Replace`` or ``Unique`` key."""

    NEW = "new"
    """The message was written. The key is new, or its previous message was discarded unattempted
    or, with ``Unique``, has another topic.
    """
    REPLACED = "replaced"
    """The message was written, and the waiting message was cancelled."""
    DROPPED = "dropped"
    """The message was not written, because another is waiting under the same ``Unique`` key.

    The waiting message is returned instead.
    """
    TOO_LATE = "too_late"
    """The message was written. The previous message with this key was left alone, because it has
    been attempted, no longer exists, or has waited for ``max_wait``.
    """


class KeyedResult[T](NamedTuple):
    """The result of enqueueing a task with a ``Replace`` or ``Unique`` key."""

    result: T
    """The result object of the task that will run.

    If a ``Unique`` key dropped the new task, this is the result object of the task that was already
    waiting.
    """
    outcome: KeyOutcome
    """What the key did, for example whether the task replaced another task or was dropped."""


class Cancellation(StrEnum):
    """The result of ``cancel``. Only ``CANCELLED`` is true in an ``if`` statement."""

    CANCELLED = "cancelled"
    """The message was never attempted, and will not be sent if the transaction commits."""
    TOO_LATE = "too_late"
    """The message has been attempted, so it may have been sent. Nothing was changed."""
    NOT_FOUND = "not_found"
    """There is no such message or key. The message may have been sent and then pruned."""

    def __bool__(self) -> bool:
        return self is Cancellation.CANCELLED
