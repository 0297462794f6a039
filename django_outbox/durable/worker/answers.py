"""Why a worker cannot start an offered call, and what it does for each reason."""

from __future__ import annotations

from enum import Enum, auto
from typing import Protocol, assert_never


class Refusal(Enum):
    """The reason why a call has not started."""

    DUPLICATE = auto()
    """The call is running or has ended, or it was replaced or postponed after the envelope was sent."""
    ROW_MISSING = auto()
    """The database does not have the call, or its requeue."""
    UNKNOWN_TASK = auto()
    """The task is not in this worker's code."""
    NOT_YET = auto()
    """The row is locked or almost due, so another claim may soon succeed."""
    DATABASE_DOWN = auto()
    """The claim has failed or taken too long. It may have committed nevertheless."""
    ERROR = auto()
    """The claim has failed for a reason that waiting does not fix."""
    LIMITED = auto()
    """The call waits for its task's limit."""
    PAUSED = auto()
    """The call waits for the end of a pause or an outage."""


class RefusedCall(Protocol):
    """What a worker's main process can do with an envelope. No method waits for the database."""

    def drop(self) -> None:
        """Forget the envelope. If the call is still waiting, a keeper offers it when it may start."""

    def keep_place(self) -> None:
        """Undo a claim that may have committed, and try again before the calls that have arrived later."""

    def give_back(self) -> None:
        """Undo a claim that may have committed, and let a keeper offer the call again."""

    def report_missing(self) -> None:
        """Forget the envelope, and name the call in the log and the status unless it was pruned."""

    def leave_to_others(self) -> None:
        """Pass the call on to a worker of its queue that has the task, or hold it until there is one."""


def answer(refusal: Refusal, call: RefusedCall) -> None:
    """Deal with a call that has not started. Call this in the worker's main process."""
    match refusal:
        case Refusal.DUPLICATE | Refusal.LIMITED | Refusal.PAUSED:
            call.drop()
        case Refusal.ROW_MISSING:
            call.report_missing()
        case Refusal.UNKNOWN_TASK:
            call.leave_to_others()
        case Refusal.NOT_YET | Refusal.DATABASE_DOWN:
            call.keep_place()
        case Refusal.ERROR:
            call.give_back()
        case _:
            assert_never(refusal)
