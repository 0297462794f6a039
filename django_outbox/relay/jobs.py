"""The hook through which an optional feature gives the relays recurring work beside publishing.

The schedules use it to enqueue their occurrences. Start-up imports this module, so it imports
nothing else of the relay.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from django_outbox.runtime.stop import StopFlag


class RelayJob(Protocol):
    """Recurring work for one outbox. Any number of relays may do it at the same time.

    Creating a job must be quick, and must not query the database.
    """

    thread_name: str

    def is_needed(self) -> bool:
        """Return whether the relays of this outbox have to run the job."""

    def is_due(self) -> bool:
        """Return whether ``run_due()`` has anything to do. This must call no code of the project."""

    def announce(self) -> None:
        """Store that the work exists. A worker calls this, although it leaves the work to beat."""

    def run_due(self, stop: StopFlag | None = None) -> None:
        """Do the work that is due. ``Relay.drain()`` calls this before it publishes."""

    def run(self, stop: StopFlag) -> None:
        """Work until ``stop`` is set, and raise nothing. ``Relay.run()`` calls this in a thread."""

    def declarations(self) -> list[str]:
        """Return a description of each piece of work that this process's code declares.

        Every relay stores them in ``RelayProcess.schedules``, even if it does not run the job.
        """


_registered: dict[Callable[[str], RelayJob], Callable[[], bool]] = {}


def register_job(create: Callable[[str], RelayJob], *, only_if: Callable[[], bool]) -> None:
    """Register a kind of job. Registering the same ``create`` again has no effect.

    :param create: A function that takes the outbox's database alias and returns a new job.
    :param only_if: A function that returns whether the project uses the feature. ``create`` is
        called only if it does.
    """
    _registered[create] = only_if


def jobs_for(alias: str) -> list[RelayJob]:
    """Return a new job for this outbox from each feature that the project uses."""
    return [create(alias) for create, is_in_use in _registered.items() if is_in_use()]
