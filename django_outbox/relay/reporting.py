"""Tell operators what a relay is doing, through its log, its heartbeat and its health checks."""

from __future__ import annotations

from dataclasses import asdict, replace
from time import monotonic

from django.db import Error as DatabaseError

from django_outbox.databases.connecting import describe_database
from django_outbox.databases.errors import describe_error
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.relay.breakers import Breakers
from django_outbox.relay.health import Condition, Heartbeat, Watcher
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.liveness import Progress

logger = get_logger("django_outbox.relay.loop")  # Projects configure their logging with this name.

#: Seconds between two progress records in the log. No record is written if nothing happened.
_PROGRESS_INTERVAL = 30.0


class RelayReporter:
    """Reports on one relay. Nothing that it reports affects which messages the relay publishes."""

    def __init__(
        self,
        name: str,
        label: str,
        totals: Totals,
        breakers: Breakers,
        heartbeat: Heartbeat,
        watcher: Watcher,
    ) -> None:
        self._name = name
        self._label = label
        self._totals = totals
        self._breakers = breakers
        self.heartbeat = heartbeat
        self._watcher = watcher
        self.liveness = Progress()
        """Tells the process's liveness checks whether the relay's loop hangs."""
        self._logged = Totals()
        self._progress_at = monotonic() + _PROGRESS_INTERVAL

    def beat(self, *, stopped: bool = False) -> None:
        """Write the relay's heartbeat if it is due, or if the relay has stopped."""
        self.heartbeat.beat(self._totals, self._breakers.outages, stopped=stopped)

    def beat_in_background(self) -> None:
        """Write a heartbeat from another thread while a handler blocks the relay's own thread."""
        self.report_condition()
        self.heartbeat.beat_in_background()

    def report_condition(self, *, database_answers: bool = True, is_stopping: bool = False) -> None:
        """Tell the health checks that the loop is running, and whether it can publish."""
        self.liveness.beat()
        brokers_down = tuple(sorted(self._breakers.outages))
        self._watcher(Condition(database_answers, brokers_down, is_stopping))

    def log_start(self) -> None:
        """Log that the relay is running."""
        logger.info(
            "The relay%s is running.",
            f" for {self._label}" if self._label else "",
            extra={"event": "relay_started", "relay": self._name},
        )

    def log_stop(self, reason: str) -> None:
        """Log why the relay is stopping."""
        logger.info(
            "Stopping%s: %s.",
            f" the relay for {self._label}" if self._label else "",
            reason,
            extra={"event": "relay_stopping", "relay": self._name},
        )

    def log_database_down(self, alias: str, error: DatabaseError) -> None:
        """Log that the relay is waiting for its database."""
        logger.warning(
            "The %s is unavailable (%s). The relay will continue when it is back.",
            describe_database(alias),
            describe_error(error),
            extra={"event": "database_away", "database": alias},
        )

    def log_database_back(self, alias: str) -> None:
        """Log that the database's outage has ended."""
        logger.warning("The database is back.", extra={"event": "database_back", "database": alias})

    def log_progress_if_due(self) -> None:
        """Call ``log_progress()`` if the last progress record is old enough."""
        if monotonic() >= self._progress_at:
            self.log_progress()

    def log_progress(self) -> None:
        """Log the totals since the last progress record, unless all are zero."""
        self._progress_at = monotonic() + _PROGRESS_INTERVAL
        progress = self._totals.since(self._logged)
        self._logged = replace(self._totals)
        if progress != Totals():
            logger.info(
                "Progress: %s.",
                progress,
                extra={"event": "relay_progress", "relay": self._name, **asdict(progress)},
            )
