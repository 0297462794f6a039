"""Run the relay, consumers and the senders of optional apps in one process.

An app adds its own runner by calling ``register_runner`` in its ``AppConfig.ready()``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from django_outbox.runtime.stop import StopFlag
from django_outbox.runtime.threads import in_parallel

__all__ = ["Runner", "register_runner"]


class Runner(Protocol):
    """The interface of a loop that shares a process with others, such as a relay or a set of
    workers.
    """

    def run(self, stop: StopFlag) -> object:
        """Do the runner's work until ``stop`` is set, and keep trying during outages.

        If this method raises an exception, the whole process stops.
        """

    def run_due(self, stop: StopFlag) -> int:
        """Do the work that is due now, and return the number of messages that were attempted."""


#: A function that takes the alias of the outbox's database and returns a ``Runner``, or None if
#: there is nothing to run.
type RunnerFactory = Callable[[str], Runner | None]
_factories: dict[str, RunnerFactory] = {}
#: For each runner, a function that says whether the settings give it anything to do, and one that
#: says whether work is due in the database with the given alias.
_conditions: dict[str, tuple[Callable[[], object], Callable[[str], bool]]] = {}


def register_runner(name: str, factory: RunnerFactory) -> None:
    """Add a loop that runs next to the relay, such as the one that sends webhooks.

    It is run by ``outbox_consume --relay``, and after a commit if ``OUTBOX["PUBLISH_ON_COMMIT"]``
    is on. With ``OUTBOX["CELERY"]["APP"]``, Celery's workers call its ``run_due()`` every 30 seconds.

    :param name: Identifies the runner. A second call with the same name replaces the first.
    :param factory: Takes the alias of the outbox's database. It returns a ``Runner``, or None if
        the settings give it nothing to do. The runner may be used in another thread, with the same
        tenant active.
    """
    _factories[name] = factory


def describe_runner(
    name: str, is_needed: Callable[[], object], is_due: Callable[[str], bool]
) -> None:
    """Say when Celery's workers must be woken for a runner.

    :param is_needed: Returns whether the settings give the runner anything to do.
    :param is_due: Returns whether work is due in the database with the given alias.
    """
    _conditions[name] = (is_needed, is_due)


def needed_runners() -> dict[str, Callable[[str], bool]]:
    """Return the names of the runners that may have work, each with a function that says if any is due."""
    needed: dict[str, Callable[[str], bool]] = {}
    for name in list(_factories):
        if name not in _conditions:
            needed[name] = lambda alias: False
            continue
        is_needed, is_due = _conditions[name]
        if is_needed():
            needed[name] = is_due
    return needed


def runner_named(name: str, alias: str) -> Runner | None:
    """Return a new ``Runner`` of this name for the database, or None if there is none."""
    return _factories[name](alias) if name in _factories else None


def registered_runners(alias: str) -> list[Runner]:
    """Return a new ``Runner`` for this database from each factory passed to ``register_runner``.

    Factories that return None are skipped.
    """
    runners = [factory(alias) for factory in _factories.values()]
    return [runner for runner in runners if runner is not None]


def drain_together(runners: Sequence[Runner], stop: StopFlag) -> list[int]:
    """Call each runner's ``run_due()`` in rotation, until none finds work or ``stop`` is set.

    All calls are made in this thread. Return how many messages each runner has attempted.
    """
    counts = [0] * len(runners)
    idle = 0  # The number of runners in a row that have found no work.
    turn = 0
    while idle < len(runners) and not stop.is_set:
        count = runners[turn].run_due(stop)
        counts[turn] += count
        idle = 0 if count else idle + 1
        turn = (turn + 1) % len(runners)
    return counts


def run_together(runners: Sequence[Runner], stop: StopFlag) -> None:
    """Run the first runner in this thread and each other one in its own, until ``stop`` is set."""
    in_parallel([partial(runner.run, stop) for runner in runners], stop)
