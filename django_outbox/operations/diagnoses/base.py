"""The classes that describe a detected problem: its urgency, its texts and its admin link."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum, auto
from typing import Any
from uuid import UUID

from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.stats import Stats


class Level(StrEnum):
    """How urgent a diagnosis is, most urgent first."""

    ERROR = auto()
    """Messages are not delivered until somebody acts."""
    WARNING = auto()
    """Somebody should investigate, but the problem may go away by itself."""
    INFO = auto()
    """Nothing is wrong, but an operator should know, for example that work is paused."""


@dataclass(frozen=True, slots=True)
class Button:
    """A link from a problem on the dashboard to the admin page on which an operator can fix it."""

    label: str
    model: str = "django_outbox.outboxmessage"
    """The model whose admin has the page. Only users who may view that model see the button."""
    view: str = "changelist"
    """The end of the page's URL name, as in ``admin:django_outbox_outboxmessage_changelist``."""
    args: tuple[Any, ...] = ()
    query: Mapping[str, str] = field(default_factory=dict)
    selection: Selection | None = None
    """If this is set, the button opens the list of these messages, and ``query`` is ignored."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """One detected problem, such as a broker that is down, with advice on how to fix it."""

    code: str
    """A stable code for the kind of problem, such as ``no_relay``. Programs and alert rules rely on
    it.
    """
    level: Level
    subject: str
    """The publisher, queue or consumer that has the problem, or an empty string for the whole outbox."""
    summary: str
    """One or two sentences that describe the problem.

    The health view can show them, so they must not name a host, a message or an error.
    """
    advice: str = ""
    button: Button | None = None
    details: str = ""
    """Further information that is not public, such as host names and error texts."""
    consumer: str = field(default="", kw_only=True)
    """The consumer whose deliveries have the problem, or an empty string."""
    task: str = field(default="", kw_only=True)
    """The task whose deliveries have the problem. The consumer is then the one that runs it."""
    state: str = field(default="", kw_only=True)
    """The state of those deliveries, which is one of ``tallies.STATES``, or an empty string."""
    message: UUID | None = field(default=None, kw_only=True)
    """The id of the message to look at first. It is not public."""
    affected_tasks: tuple[str, ...] = field(default=(), kw_only=True)
    """The tasks that share the problem, such as those whose calls wait in one queue."""
    queues: tuple[str, ...] = field(default=(), kw_only=True)
    """The Celery queues whose workers are missing or slow."""
    dead_letter_queue: str = field(default="", kw_only=True)
    """The broker's queue whose dead letters come from this problem, or an empty string."""
    is_recent: bool = field(default=False, kw_only=True)
    """Whether the work has waited for new code so briefly that a deployment may still be under way."""
    since: str = field(default="", kw_only=True)
    """A short sentence that says how long a process has been missing. People see it after the summary."""
    cause: Diagnosis | None = field(default=None, kw_only=True)
    """The problem that explains this one and others, under which people see them."""
    database: str = field(default="", kw_only=True)
    """The alias of the problem's outbox, if it is shown on the dashboard of another one."""

    def as_json(self) -> dict[str, str]:
        """Return the diagnosis, without its button, as a JSON-serialisable dictionary."""
        names = ("code", "level", "subject", "summary", "details", "advice")
        places = ("consumer", "task", "state", "message")
        return {name: str(getattr(self, name) or "") for name in (*names, *places)}


@dataclass(frozen=True, slots=True)
class Limits:
    """The thresholds above which a waiting time or a number of dead messages is reported as a
    problem.
    """

    age: timedelta
    """How long a due message, a consumer's backlog or an unknown outcome may wait before that is an error."""
    lag: timedelta
    """How long a message may wait for its consumer before that is worth a warning.

    If no process is running, it is an error.
    """
    dead: int | None
    """The number of dead messages to tolerate, or None to tolerate any number."""


type Condition = Callable[[Stats, Limits], Iterable[Diagnosis]]
"""A function that detects one kind of problem."""
