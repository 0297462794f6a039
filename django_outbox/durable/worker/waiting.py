"""Limit how long held calls keep their places while they wait for their database.

They use up the worker's prefetch limit, so no other task arrives meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

from django_outbox.celery_workers.keeper import Keeper
from django_outbox.databases.clock import read_clock
from django_outbox.durable.worker.held import HeldCall

#: The seconds of an outage after which the calls are given back.
PATIENCE: Final = 30.0


class DatabaseWaits:
    """The calls of one worker that need a job of the keeper before they can start."""

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper
        self._since: dict[HeldCall, float] = {}
        self.down: set[str] = set()
        """The databases that have been down for so long that their calls no longer wait."""

    def begin(
        self, held: HeldCall, job: Callable[[], None], on_failure: Callable[[], None] | None = None
    ) -> None:
        """Run the job in the keeper. If it fails or ``end()`` does not follow in time, give the call back."""

        def fail() -> None:
            if on_failure:
                on_failure()
            self._keeper.in_main_loop(partial(self._give_back, held))

        self._since[held] = monotonic()
        self._keeper.run_in_outbox(held.offer.outbox, job, on_failure=fail)
        self._keeper.set_timer(PATIENCE, self._end_long_waits, "patience")

    def end(self, held: HeldCall) -> None:
        """Note that the call is not waiting for its database."""
        self._since.pop(held, None)

    def _end_long_waits(self) -> float | None:
        waiting = self._since.copy()
        long_ago = monotonic() - PATIENCE
        for held, since in waiting.items():  # The longest wait comes first.
            outbox = held.offer.outbox
            alias = held.offer.outbox.database
            if since <= long_ago and alias not in self.down:
                self.down.add(alias)
                self._keeper.run_in_outbox(
                    outbox,
                    partial(self._probe, alias),
                    on_failure=partial(self.down.discard, alias),
                )
            if alias in self.down:
                self._keeper.in_main_loop(partial(self._give_back, held))
        return 1.0 if waiting else None

    def _probe(self, alias: str) -> None:
        read_clock(alias)
        self.down.discard(alias)

    def _give_back(self, held: HeldCall) -> None:
        if held in self._since:
            held.give_back()
