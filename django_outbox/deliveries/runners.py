"""Run the relay, consumers and the senders of optional apps in one process.

An app adds its own runner by calling ``register_runner`` in its ``AppConfig.ready()``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Protocol, TypeAlias

from django.db import connections

from django_outbox.encryption.tenancy import configured

if TYPE_CHECKING:
    from django_outbox.relay.process import Stop

__all__ = ["Runner", "register_runner"]


class Runner(Protocol):
    """A loop that works on the outbox's database."""

    def run(self, stop: Stop) -> object:
        """Work until ``stop`` is set, waiting out outages. An exception stops the whole process."""

    def run_due(self, stop: Stop) -> int:
        """Do the work that is due now and return. Return how many messages were attempted."""


#: Takes the alias of the outbox's database, and returns None if there is nothing to run.
RunnerFactory: TypeAlias = Callable[[str], Runner | None]
_factories: dict[str, RunnerFactory] = {}


def register_runner(name: str, factory: RunnerFactory) -> None:
    """Add a runner to ``outbox_consume --relay`` and to ``OUTBOX["PUBLISH_ON_COMMIT"]``.

    :param name: Identifies the runner. A second call with the same name replaces the first.
    :param factory: Takes the alias of the outbox's database. It returns the runner, or None if the settings
        give it nothing to do. The runner is used in another thread, with the same tenant active.
    """
    _factories[name] = factory


def registered_runners(alias: str) -> list[Runner]:
    """Create the runners that apps have registered."""
    return [runner for factory in _factories.values() if (runner := factory(alias)) is not None]


def drain_together(runners: Sequence[Runner], stop: Stop) -> list[int]:
    """Let the runners take turns in this thread until none has work. Return the number of messages of each."""
    counts, idle, turn = [0] * len(runners), 0, 0
    while idle < len(runners) and not stop.is_set:
        count = runners[turn].run_due(stop)
        counts[turn] += count
        idle = 0 if count else idle + 1
        turn = (turn + 1) % len(runners)
    return counts


def run_together(runners: Sequence[Runner], stop: Stop) -> None:
    """Run the first runner in this thread and each other one in its own, until ``stop`` is set."""
    in_parallel([partial(each.run, stop) for each in runners], stop)


def in_parallel(calls: Sequence[Callable[[], object]], stop: Stop) -> None:
    """Make the first call in this thread and each other one in its own thread, and wait for all of them.

    If one raises an exception, ``stop`` is set, and the exception is raised here after the others have ended.
    """
    errors: list[BaseException] = []

    def guarded(call: Callable[[], object]) -> None:
        try:
            call()
        except BaseException as error:
            errors.append(error)
            stop.set("an error in this process")

    threads = [start_thread(partial(guarded, each), "outbox worker") for each in calls[1:]]
    guarded(calls[0])
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


def start_thread(work: Callable[[], object], name: str) -> threading.Thread:
    """Start a thread that has the caller's tenant and context variables, and closes its connections at its end."""
    hook = configured()
    tenant = None if hook is None else hook.current()

    def run() -> None:
        try:
            with nullcontext() if hook is None else hook.activate(tenant):
                work()
        finally:
            connections.close_all()

    thread = threading.Thread(target=copy_context().run, args=[run], name=name, daemon=True)
    thread.start()
    return thread
