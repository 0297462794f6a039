"""The health of a relay: its heartbeat in the database, files for probes, and notifications to systemd.

A relay is alive while its loop runs, also while a broker or the database is away: a restart would bring
neither back. It is ready while it reaches the database and every broker. A file, a row or a socket that
cannot be written stops no relay.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from time import monotonic
from typing import Any, Final, TypeAlias

from django.db import Error as DatabaseError

import django_outbox
from django_outbox.databases import Database
from django_outbox.databases.claims import LEASED_BY_LENGTH
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connecting import temporary_connection
from django_outbox.models import RelayProcess
from django_outbox.publishers.base import Publisher
from django_outbox.relay.breakers import Outage, Probe
from django_outbox.relay.settle import Totals
from django_outbox.routing import TopicSelection

logger = logging.getLogger(__name__)

#: Seconds between two heartbeats.
HEARTBEAT_INTERVAL: Final = 10.0
#: Seconds between two signs of life for files and systemd: a busy relay makes hundreds of turns a second.
TOUCH_INTERVAL: Final = 1.0
#: Seconds between two probes of the brokers of a relay that has nothing to publish.
PROBE_INTERVAL: Final = 10.0
#: Seconds for which the end of a relay waits for a probe, which should not outlive its publisher.
_PROBE_GRACE: Final = 1.0


class Heartbeat:
    """The relay's row in ``RelayProcess``, for people and checks: the relay itself decides nothing by it.

    Used by the relay's own thread, but for ``beat_in_background``.
    """

    def __init__(self, database: Database, name: str, topics: TopicSelection) -> None:
        self._database = database
        self._name = name[:LEASED_BY_LENGTH]
        left_out = [f"-{pattern}" for pattern, chosen in topics.rules if not chosen]
        served = [pattern for pattern, chosen in topics.rules if chosen] or ["#"]
        self._topics = " ".join(served + left_out)
        self._has_begun = False
        self._next = 0.0
        self._outages: Mapping[str, Outage] = {}

    @property
    def seconds_to_next(self) -> float:
        """Until the next heartbeat is due."""
        return max(self._next - monotonic(), 0.0)

    def beat(self, totals: Totals, outages: Mapping[str, Outage], *, stopped: bool = False) -> None:
        """Write the row where it is due, where the outages have changed, or where the relay has stopped.

        Raises nothing that a database raises, and writes nothing in a transaction of the caller.
        """
        if monotonic() < self._next and outages == self._outages and not stopped:
            return
        self._next, self._outages = monotonic() + HEARTBEAT_INTERVAL, dict(outages)
        if self._database.is_in_transaction:
            return
        row: dict[str, Any] = {
            "seen_at": DatabaseNow(),
            "stopped_at": DatabaseNow() if stopped else None,
            "version": django_outbox.__version__,
            "topics": self._topics,
            "published": totals.published,
            "failed": totals.retried,
            "dead": totals.dead,
            "lost": totals.lost,
            "breakers": {
                alias: {"reason": outage.reason, "since": outage.since.isoformat()}
                for alias, outage in outages.items()
            },
        }
        if not self._has_begun:
            # A process that had this name before was another one.
            row["started_at"] = DatabaseNow()
        processes = RelayProcess.objects.using(self._database.alias)
        try:
            if not processes.filter(name=self._name).update(**row):
                processes.create(name=self._name, **row)
            self._has_begun = True
        except DatabaseError as error:
            # The relay's own work fails of the same, and is logged.
            logger.debug(
                "No heartbeat: %s",
                type(error).__name__,
                extra={"event": "presence_unsaid", "relay": self._name},
            )

    def beat_in_background(self) -> None:
        """Say that the relay is alive while a consumer keeps its own thread. For another thread."""
        processes = RelayProcess.objects.using(self._database.alias)
        with suppress(DatabaseError), temporary_connection(self._database.alias):
            processes.filter(name=self._name).update(seen_at=DatabaseNow())


@dataclass(frozen=True, slots=True)
class Condition:
    """How a relay is, after one turn of its loop."""

    database_answers: bool = True
    brokers_down: tuple[str, ...] = ()
    """Publishers whose breaker is open."""
    is_stopping: bool = False

    @property
    def can_publish(self) -> bool:
        """Whether nothing that the relay knows of keeps messages back."""
        return self.database_answers and not self.brokers_down and not self.is_stopping

    def __str__(self) -> str:
        if self.is_stopping:
            return "Stopping."
        if not self.database_answers:
            return "Waiting for the database."
        if self.brokers_down:
            names = ", ".join(map(repr, self.brokers_down))
            return f"Waiting for the broker of {names}."
        return "At work."


#: Called with the condition after each turn of the loop. Raises nothing.
Watcher: TypeAlias = Callable[[Condition], object]


class _MarkerFile:
    """A file whose existence is the message."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def touch(self) -> None:
        """Create the file, or update its time."""
        self._try(self._path.touch)

    def remove(self) -> None:
        """Delete the file if it exists."""
        self._try(lambda: self._path.unlink(missing_ok=True))

    def close(self) -> None:
        """The relay ends."""
        self.remove()

    def _try(self, change: Callable[[], object]) -> None:
        try:
            change()
        except OSError as error:
            logger.error(
                "Cannot write %s: %s. Whoever watches it will take the relay for dead.",
                self._path,
                type(error).__name__,
                extra={"event": "marker_file_failed", "path": str(self._path)},
            )


class LivenessFile(_MarkerFile):
    """A file that is touched while the relay's loop runs."""

    _next_touch = 0.0

    def __call__(self, condition: Condition | None = None) -> None:
        """Called after each turn of the loop, whatever the condition."""
        if monotonic() >= self._next_touch:
            self._next_touch = monotonic() + TOUCH_INTERVAL
            self.touch()


class ReadinessFile(_MarkerFile):
    """A file that exists while the relay reaches its database and its brokers.

    A relay with nothing to publish would not notice that its broker is gone, so the brokers are probed
    at the start and every few seconds. Those with an open breaker are probed by the relay.
    """

    def __init__(self, path: Path, publishers: Mapping[str, Publisher]) -> None:
        super().__init__(path)
        self._publishers = publishers
        self._brokers_answer = False
        self._probes: list[Probe] = []
        self._next_probe = 0.0
        self.remove()

    def __call__(self, condition: Condition) -> None:
        """Called after each turn of the loop."""
        if condition.brokers_down:
            # The breakers close only when the broker has answered.
            self._brokers_answer, self._probes = True, []
            self._next_probe = monotonic() + PROBE_INTERVAL
        elif not condition.is_stopping:
            self._probe()
        if condition.can_publish and self._brokers_answer:
            self.touch()
        else:
            self.remove()

    def close(self) -> None:
        """The relay ends."""
        self.remove()
        for probe in self._probes:
            probe.wait(_PROBE_GRACE)

    def _probe(self) -> None:
        answers = [probe.answer for probe in self._probes]
        if answers and None not in answers:
            self._brokers_answer, self._probes = not any(answers), []
        if not self._probes and monotonic() >= self._next_probe:
            self._next_probe = monotonic() + PROBE_INTERVAL
            self._probes = [Probe(alias, each) for alias, each in self._publishers.items()]


class ServiceManager:
    """Notifies systemd for units of ``Type=notify``: ready, what the relay waits for, alive, stopping.

    The protocol of sd_notify(3): a datagram of ``NAME=value`` lines to the socket in ``NOTIFY_SOCKET``.
    """

    def __init__(self, address: str, *, has_watchdog: bool) -> None:
        # '@' stands for the NUL byte that an abstract address begins with.
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._has_watchdog = has_watchdog
        self._last_sent: Condition | None = None
        self._next_ping = 0.0

    @classmethod
    def from_environment(
        cls, environment: Mapping[str, str], longest_turn: timedelta
    ) -> ServiceManager | None:
        """The manager that started this process, if one wants to be told.

        Warns where its watchdog would end a relay that is only waiting: a turn may take ``longest_turn``.
        """
        address = environment.get("NOTIFY_SOCKET", "")
        if not address.startswith(("/", "@")):
            return None
        watchdog = _watchdog_seconds(environment)
        if 0 < watchdog <= longest_turn.total_seconds():
            logger.warning(
                "WatchdogSec is %g s, but a turn of the relay may take %g s: make it longer, or"
                " systemd ends a relay that only waits.",
                watchdog,
                longest_turn.total_seconds(),
                extra={"event": "watchdog_too_short", "seconds": watchdog},
            )
        return cls(address, has_watchdog=watchdog > 0)

    def __call__(self, condition: Condition) -> None:
        """Called after each turn of the loop: sends what has changed, and feeds the watchdog."""
        lines = ["READY=1"] if self._last_sent is None else []
        if condition != self._last_sent:
            if condition.is_stopping:
                lines.append("STOPPING=1")
            lines.append(f"STATUS={condition}")
            self._last_sent = condition
        if self._has_watchdog and (lines or monotonic() >= self._next_ping):
            self._next_ping = monotonic() + TOUCH_INTERVAL
            lines.append("WATCHDOG=1")
        if lines:
            self._send("\n".join(lines))

    def _send(self, state: str) -> None:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(state.encode(), self._address)
        except OSError as error:
            logger.warning(
                "systemd cannot be told how the relay is: %s.",
                type(error).__name__,
                extra={"event": "sd_notify_failed"},
            )


def _watchdog_seconds(environment: Mapping[str, str]) -> float:
    """After how long the manager ends a silent process; 0: never, or it watches another one."""
    microseconds = environment.get("WATCHDOG_USEC", "")
    is_ours = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    is_number = microseconds.isascii() and microseconds.isdigit()
    return int(microseconds) / 1_000_000 if is_ours and is_number else 0.0
