"""Declare schedules, and keep the list of those that this process knows.

This module imports no model. A mistake in a declaration does not raise, because that would stop
every command. It is kept for the system check, and the other schedules still run.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final
from zoneinfo import ZoneInfo

from django.apps import apps
from django.conf import settings

from django_outbox.context import fitted
from django_outbox.schedules.timing import Cron, Interval, Timing

if TYPE_CHECKING:
    from django_outbox.event_types.adapters import EventInstance
    from django_outbox.producer import Event

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredSchedule:
    """A schedule as the code declares it. ``repr()`` omits what may contain personal data."""

    name: str
    timing: Timing
    task: Any = field(repr=False)
    args: Sequence[Any] = field(repr=False)
    kwargs: Mapping[str, Any] = field(repr=False)
    event: Any = field(repr=False)
    skip_if_unfinished: bool
    per_tenant: bool
    is_late: bool
    """Whether it was declared after start-up, in a module that a relay may never import."""

    @property
    def timing_key(self) -> str:
        """The text under which the progress of this timing is stored."""
        return fitted(self.timing.text)

    @property
    def version(self) -> str:
        """The name and the timing, as a relay reports them in its heartbeat."""
        return f"{self.name} {self.timing_key}"


_declared: dict[str, DeclaredSchedule] = {}
_mistakes: list[tuple[str, str]] = []


def schedule(
    name: str,
    *,
    task: Any = None,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    event: Event | EventInstance | Callable[[datetime], Event | EventInstance] | None = None,
    cron: str | None = None,
    timezone: str | ZoneInfo | None = None,
    every: timedelta | int | None = None,
    skip_if_unfinished: bool = False,
    per_tenant: bool = True,
) -> None:
    """Declare a recurring Django task or event, which the relays then enqueue.

    Call this function in the module ``outbox_schedules.py`` of an installed app. Pass either
    ``task`` or ``event``, and either ``cron`` or ``every``. The system check ``E170`` reports
    invalid arguments.

    Neither ``PUBLISH_ON_COMMIT`` nor a test's ``outbox.drain()`` runs schedules.

    :param name: Identifies the schedule in the database and the admin. It has up to 100 letters,
        digits, dots, hyphens and underscores. Another name makes it a new schedule.
    :param task: A Django task. Use ``task.using(…)`` to choose its queue or priority.
    :param args: The task's positional arguments.
    :param kwargs: The task's keyword arguments.
    :param event: An ``Event``, an instance of an event type, or a function that takes the time of
        the occurrence and returns one of these.
    :param cron: A cron expression with five fields, such as ``"30 2 * * *"``, or a nickname such as
        ``"@daily"``.
    :param timezone: The time zone of the cron expression. The default is ``TIME_ZONE``.
    :param every: An interval of whole seconds, which is counted from the Unix epoch.
    :param skip_if_unfinished: Skip an occurrence while the previous one is waiting or running, and
        enqueue only the latest of those that were missed during downtime.
    :param per_tenant: If ``OUTBOX_TENANTS`` is set, whether each tenant gets its own occurrence.
        With False, there is one occurrence, and no tenant is active.
    """
    try:
        _check_name(name)
        _check_work(task, args, kwargs, event)
        _declared[name] = DeclaredSchedule(
            name=name,
            timing=_timing(cron, timezone, every),
            task=task,
            args=args,
            kwargs=kwargs or {},
            event=event,
            skip_if_unfinished=skip_if_unfinished,
            per_tenant=per_tenant,
            is_late=apps.ready,
        )
    except ValueError as error:
        _mistakes.append((name if isinstance(name, str) else "?", str(error)))


def _check_name(name: object) -> None:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(
            "The first argument must be a name of up to 100 letters, digits, dots, hyphens and"
            " underscores, such as 'nightly-report'."
        )
    if name in _declared:
        raise ValueError("Another schedule has the same name. Rename one of them.")


def _check_work(task: object, args: object, kwargs: object, event: object) -> None:
    if (task is None) == (event is None):
        raise ValueError("Pass either 'task' or 'event'.")
    if event is not None and (args or kwargs):
        raise ValueError("'args' and 'kwargs' are for a task. Put the values into the event.")
    if not isinstance(args, list | tuple):
        raise ValueError("'args' must be a list or a tuple.")
    if kwargs is not None and not isinstance(kwargs, Mapping):
        raise ValueError("'kwargs' must be a dictionary.")


def _timing(cron: object, timezone: object, every: object) -> Timing:
    if (cron is None) == (every is None):
        raise ValueError("Pass either 'cron' or 'every'.")
    if cron is not None:
        return Cron(cron, settings.TIME_ZONE if timezone is None else timezone)
    if timezone is not None:
        raise ValueError("An interval has no time zone. Remove 'timezone', or use 'cron'.")
    return Interval(every)


def all_schedules() -> list[DeclaredSchedule]:
    """Return the valid schedules of this process, ordered by name."""
    return [_declared[name] for name in sorted(_declared)]


def schedule_named(name: str) -> DeclaredSchedule:
    """Return the schedule with this name, or raise ``LookupError`` with the reason."""
    if name in _declared:
        return _declared[name]
    if problem := dict(_mistakes).get(name):
        raise LookupError(f"The schedule {name!r} is invalid. {problem}")
    known = ", ".join(sorted(_declared)) or "none"
    raise LookupError(
        f"No schedule is named {name!r}. Declare it in an app's outbox_schedules.py. Known"
        f" schedules: {known}."
    )


def mistakes() -> list[tuple[str, str]]:
    """Return the name and the problem of each declaration that was refused."""
    return list(_mistakes)
