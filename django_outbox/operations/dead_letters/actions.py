"""The interface for listing, requeueing and discarding dead letters, and what its implementations share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from time import monotonic
from typing import Any, Final, Protocol

from django.db import connections
from django.db.models import Count, Max, QuerySet

from django_outbox.databases.clock import as_moment
from django_outbox.deliveries.recovery.rules import RULES, Rule, Verb
from django_outbox.deliveries.recovery.stages import Stage
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.operations.inbox_retention import Memory
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.transports.dead_letters import (
    DeadLetter,
    Decision,
    Visit,
)

logger = get_logger("django_outbox.operations.dead_letters")

#: The number of dead letters on one page, for dead letters that are stored in the database.
PAGE: Final = 100
#: The maximum number of (topic, reason) groups that are listed for a queue that is stored in the
#: database.
GROUPS: Final = 50
#: The stage of a dead letter in the table of rules, by what the inboxes of its consumers say.
_STAGES: Final = {
    Memory.HANDLED: Stage.DONE,
    Memory.UNHANDLED: Stage.DEAD,
    Memory.FORGOTTEN: Stage.DEAD,
}


@dataclass(frozen=True, slots=True)
class Group:
    """The matching dead letters of one queue that have the same topic, reason and task."""

    topic: str
    reason: str
    task: str
    """The Celery task that a broker's messages were sent to, or an empty string."""
    number: int
    latest: datetime | None
    """When the group's most recent message was dead-lettered."""


@dataclass(frozen=True, slots=True)
class FoundLetters:
    """The dead letters in one queue that match a selection."""

    queue: str
    letters: tuple[DeadLetter, ...]
    """The first matching dead letters. Their bodies are empty unless ``with_bodies`` was set."""
    visit: Visit
    groups: tuple[Group, ...]
    """The largest groups of matching dead letters, largest first."""
    matching: int
    """The number of matching dead letters among those that were inspected."""
    next_after: int = 0
    """If there is another page, the value of ``Selection.after`` that selects it."""
    causes: tuple[tuple[str, int], ...] = ()
    """The number of matching dead letters for each stored ``Cause``, if the store counts them."""
    moved_until: datetime | None = None
    """For the table, the value of ``Selection.moved_until`` that excludes dead letters that arrive after the count."""

    @property
    def is_cut(self) -> bool:
        """Return whether the queue has more dead letters than were inspected."""
        return self.visit.seen < self.visit.total

    @property
    def is_paged(self) -> bool:
        """Return whether more dead letters match than ``letters`` holds."""
        return self.matching > len(self.letters)


class SearchableStore(Protocol):
    """The interface for listing, requeueing and discarding dead letters, in a table or on a broker."""

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of all dead-letter queues in this store, or only of those that ``names`` selects.

        A name can be that of a dead-letter queue, or of the queue or consumer whose failures it
        holds.
        """

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue, or None if it is unknown."""

    def find(
        self,
        queue: str,
        selection: Selection,
        *,
        with_bodies: bool = False,
        asks_inboxes: bool = False,
    ) -> FoundLetters:
        """Return the first dead letters in the queue that match the selection.

        The result also says how many dead letters were inspected and how many of those match. The
        bodies are empty unless ``with_bodies`` is set. With ``asks_inboxes``, the result's ``visit``
        counts the matches that a requeue would not send, as ``forgotten`` and ``handled``.
        """

    def change(
        self,
        queue: str,
        selection: Selection,
        decision: Decision,
        *,
        reason: str = "",
        progress: Callable[[int], object] = ...,
        seconds: float | None = None,
        include: Include | None = None,
    ) -> Visit:
        """Requeue or discard the matching dead letters, as ``decision`` says, and return the
        counts.

        ``reason`` is logged, so it must not contain personal data. ``progress`` is called with the
        number of dead letters inspected so far. ``seconds`` is a time limit, which some stores
        ignore. If it ends the work early, the result's ``seen`` is less than its ``total``.

        A requeue skips the dead letters that an inbox may have forgotten, unless ``include``
        covers them. By default, it does if the selection names message ids.
        """


def unsent_of(selection: Selection, include: Include | None) -> list[Memory]:
    """Return the answers of the inboxes for which a requeue does not send a dead letter."""
    if include is None:
        include = Include.UNSEEN if selection.message_ids else Include.NONE
    if include is Include.UNSEEN:  # The operator has named it, and its consumers deduplicate.
        return []
    unsent = [it for it, stage in _STAGES.items() if RULES[stage, Verb.REQUEUE] is Rule.NO]
    if include is Include.NONE:
        unsent.append(Memory.FORGOTTEN)
    return unsent


# What the two kinds of dead letter in the database have in common.


def page_of(matching: QuerySet[Any], selection: Selection) -> tuple[list[Any], int]:
    """Return the rows of the selected page, and the id after which the next page starts, or 0."""
    rest = matching.filter(id__gt=selection.after).order_by("id")
    if selection.message_ids:
        return list(rest), 0
    rows = list(rest[: PAGE + 1])
    return rows[:PAGE], rows[PAGE - 1].id if len(rows) > PAGE else 0


def groups_of(
    matching: QuerySet[Any], *, error: str, dead_at: str, task: str = ""
) -> tuple[Group, ...]:
    """Return the largest groups of rows with the same topic, error and task. The keywords name columns."""
    columns = ["topic", error, task] if task else ["topic", error]
    grouped = matching.values(*columns).annotate(number=Count("id"), latest=Max(dead_at))
    return tuple(
        Group(
            topic=row["topic"],
            reason=row[error],
            task=row.get(task, ""),
            number=row["number"],
            latest=row["latest"] and as_moment(row["latest"], connections[matching.db]),
        )
        for row in grouped.order_by("-number", "topic")[:GROUPS]
    )


def chunks_of(
    matching: QuerySet[Any], size: int, visit: Visit, seconds: float | None
) -> Iterator[list[int]]:
    """Yield the ids after ``visit.last`` in chunks, and count them in ``visit``.

    No further chunk is yielded after ``seconds``, or once the caller has set ``visit.interruption``.
    """
    ordered = matching.order_by("id").values_list("id", flat=True)
    began = monotonic()
    while ids := list(ordered.filter(id__gt=visit.last)[:size]):
        is_late = visit.seen and seconds is not None and monotonic() - began > seconds
        if is_late or visit.interruption:
            visit.total += matching.filter(id__gt=visit.last).count()
            return
        visit.total += len(ids)
        visit.seen += len(ids)
        yield ids
        if not visit.interruption:
            visit.last = ids[-1]


# The results of a change.


def log_change(queue: str, visit: Visit, reason: str) -> None:
    """Log how many of the queue's dead letters were requeued or discarded, as ``visit`` counts them.

    Each total is one log record. Discards are logged only if there is a ``reason``.
    """
    if visit.requeued:
        logger.info(
            "Requeued from %r: %s.",
            queue,
            message_count_text(visit.requeued),
            extra={
                "event": "dead_letters_requeued",
                "queue": queue,
                "count": visit.requeued,
                "reason": reason,
            },
        )
    if visit.discarded and reason:
        # Use the warning level, so that the line appears even if logging is not configured.
        logger.warning(
            "Discarded from the dead-letter queue %r: %s. Reason: %s",
            queue,
            message_count_text(visit.discarded),
            reason,
            extra={
                "event": "dead_letters_discarded",
                "queue": queue,
                "count": visit.discarded,
                "reason": reason,
            },
        )


def shortfall(queue: str, visit: Visit) -> str:
    """Return an error message if work on a dead-letter queue was incomplete, or else an empty string.

    It was incomplete if ``visit`` records an interruption, or dead letters that could not be
    requeued.
    """
    if visit.interruption:
        return (
            f"Processing the queue {queue!r} was interrupted: {visit.interruption}. No"
            " message was lost, but the last ones that were processed may still be in this"
            " queue. Run the action again."
        )
    return " ".join(
        f"{message_count_text(number)} could not be requeued and remained in {queue!r}: {reason}."
        for reason, number in visit.refused.items()
    )
