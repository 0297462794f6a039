"""The hook through which the core asks about Django's tasks and Celery's calls, without importing them.

The core knows how their rows are stored, which routing.py defines. It asks a ``TaskKind`` for whatever
needs the task's framework or the project's code. See docs/decisions/optional-features.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django_outbox.messages import Message

if TYPE_CHECKING:
    from django.db.models import Q, QuerySet

    from django_outbox.consumers.options import AttemptOptions
    from django_outbox.models import Delivery, OutboxMessage


class TaskKind:
    """The base class for the answers about one kind of task. Each default means that there is nothing to add."""

    # The tasks in the project's code and settings.

    def declared_names(self) -> set[str]:
        """Return the names of the tasks that this process has loaded, as they appear in topics."""
        return set()

    def store_names(self, using: str) -> None:
        """Store the names of the tasks in this outbox, for processes that do not load the tasks."""

    def timeout_of(self, name: str) -> timedelta | None:
        """Return the time limit of the task with this name, or None if it has none of its own."""
        return None

    def longest_timeout(self) -> float:
        """Return the longest time limit of any task in seconds, or 0 if none has a limit of its own."""
        return 0.0

    def topics_with(self, option: Callable[[AttemptOptions], object]) -> dict[str, str]:
        """Return the topic of each loaded task that has this option, by the task's name."""
        return {}

    def encrypting_backends(self) -> list[str]:
        """Return the aliases of the configured backends that encrypt the arguments of their tasks."""
        return []

    # A stored call.

    def is_atomic(self, message: Message) -> bool:
        """Return whether the call is known to run in a transaction."""
        return False

    def arguments_of(self, message: Message) -> Any:
        """Return the call's decrypted ``args`` and ``kwargs``, if only the framework can read them."""
        return None

    def expiry_of(self, message: Message) -> datetime | None:
        """Return when the call expires, if only the framework can read that."""
        return None

    # Running calls again.

    def requeue_warnings(self, rows: QuerySet[Delivery], max_chunks: int | None) -> Iterable[str]:
        """Return what an operator should know before these deliveries are requeued or restored."""
        return ()

    def prepare_replay(self, rows: QuerySet[OutboxMessage]) -> None:
        """Change the stored calls that a relay is about to send again. A transaction is open."""

    def narrow_forced_replay(self, search: Callable[[Q], Any], selected: Q) -> tuple[Q, list[str]]:
        """Return ``selected`` without the calls that a forced replay must leave out, and the warnings.

        ``search`` is the ``search()`` method of the operator's ``Selection``.
        """
        return selected, []


_kinds: dict[str, Callable[[], TaskKind]] = {}


def add_task_kind(consumer: str, create: Callable[[], TaskKind]) -> None:
    """Register the kind of task that this built-in consumer runs. Call this in ``ready()``."""
    _kinds[consumer] = create


def task_kind(consumer: str) -> TaskKind:
    """Return the kind of task that this built-in consumer runs. The first call imports its package.

    :raises ImportError: The kind is Django's tasks, and no tasks framework is installed.
    """
    return _kinds[consumer]()
