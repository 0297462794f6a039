"""Decide the outcome of a run from what has happened in it. Nothing here uses Celery or the database."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple, assert_never


class Ending(Enum):
    """How the task's function has ended."""

    NOT_BEGUN = auto()
    RETURNED = auto()
    EXCUSED = auto()
    """It has raised ``Ignore`` or an exception in ``throws``, or its retry is another call."""
    RETRIED = auto()
    """It has asked to run again, with ``self.retry()`` or ``Reject(requeue=True)``."""
    POSTPONED = auto()
    """It has raised an exception of ``outage_on``, or ``PostponeMessage``."""
    RAISED = auto()
    LOST = auto()
    """Its process has ended, or the database has ended the transaction of an atomic task."""


class Fault(Enum):
    """What has gone wrong in Celery's own work before or after the function."""

    NONE = auto()
    PASSING = auto()
    """The result backend or the broker is down."""
    LASTING = auto()
    """The error would happen again, such as a next step with the wrong arguments."""
    UNENCODABLE = auto()
    """The return value cannot be serialized."""


class RunOutcome(Enum):
    """What happens to the call."""

    SUCCEEDED = auto()
    RETRY = auto()
    """It runs again at the time that the task has asked for."""
    WAIT = auto()
    """It runs again later, and no attempt is counted."""
    FAILED = auto()
    """It never runs again, unless an operator requeues it."""
    CUT_SHORT = auto()
    """It runs again after a backoff. If the function has returned, only the next steps are repeated."""


class Facts(NamedTuple):
    """Everything that the outcome depends on."""

    ending: Ending
    fault: Fault = Fault.NONE
    owes_steps: bool = False
    """Whether a chain, a callback or a chord has yet to get the return value."""
    may_repeat: bool = False
    """Whether the task's options allow another run after this one was lost."""
    has_attempts: bool = True


def outcome_of(facts: Facts) -> RunOutcome:
    """Return the outcome of a run. Once the function has raised, no fault changes it."""
    match facts.ending:
        case Ending.NOT_BEGUN | Ending.RETURNED:
            return _after_fault(facts)
        case Ending.EXCUSED:
            return RunOutcome.SUCCEEDED
        case Ending.RETRIED:
            return RunOutcome.RETRY
        case Ending.POSTPONED:
            return RunOutcome.WAIT
        case Ending.RAISED:
            return RunOutcome.FAILED
        case Ending.LOST:
            repeats = facts.may_repeat and facts.has_attempts
            return RunOutcome.CUT_SHORT if repeats else RunOutcome.FAILED
        case _ as never:
            assert_never(never)


def _after_fault(facts: Facts) -> RunOutcome:
    is_passing = facts.fault is Fault.PASSING
    if facts.fault is Fault.NONE:  # Celery itself skips a function whose result it already has.
        return RunOutcome.SUCCEEDED
    if facts.ending is Ending.NOT_BEGUN:
        return RunOutcome.WAIT if is_passing else RunOutcome.FAILED
    if facts.owes_steps:
        return RunOutcome.CUT_SHORT if is_passing and facts.has_attempts else RunOutcome.FAILED
    # Only a hook or the stored result is missing, and a dead letter would invite a second run.
    return RunOutcome.FAILED if facts.fault is Fault.UNENCODABLE else RunOutcome.SUCCEEDED
