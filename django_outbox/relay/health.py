"""Report a relay's health through a database heartbeat, files for health probes, and systemd.

A relay is alive as long as its loop runs, even if a broker or the database is down, because a
restart would not fix those outages. A relay is ready if it can reach the database and every broker.
A failure to write a file, row or socket in this module never stops the relay.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from time import monotonic
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db.models import F

import django_outbox
from django_outbox.databases import Database
from django_outbox.databases.claims import LEASED_BY_LENGTH
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connecting import temporary_connection
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.routing import TopicSelection, server_of
from django_outbox.models import BEAT_RELAY, RelayProcess, ScheduleTiming
from django_outbox.publishers.base import Publisher
from django_outbox.relay.breakers import Outage, Probe
from django_outbox.relay.jobs import jobs_for
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.liveness import is_hanging

logger = get_logger(__name__)

#: Seconds between two heartbeats.
HEARTBEAT_INTERVAL: Final = 10.0
#: The minimum seconds between two updates of the liveness file or systemd's watchdog. A busy relay
#: runs hundreds of loop iterations per second.
TOUCH_INTERVAL: Final = 1.0
#: Seconds between two tests of whether the brokers are up, while the relay has nothing to publish.
PROBE_INTERVAL: Final = 10.0
#: A shorter life of a relay shows nothing about the schedules that it lacked.
_LONG_LIFE: Final = timedelta(hours=1)
#: Seconds that a stopping relay waits for a broker connection test, which should end before its
#: publisher is closed.
_PROBE_GRACE: Final = 1.0


class Heartbeat:
    """Keeps the relay's row in ``RelayProcess`` up to date.

    The row is only for monitoring, and does not affect what the relay does. Except for
    ``beat_in_background()``, only the relay's own thread may use this class.
    """

    def __init__(
        self,
        database: Database,
        name: str,
        topics: TopicSelection,
        probes: BrokerProbes | None = None,
    ) -> None:
        self._probes = probes
        self._database = database
        self._name = name[:LEASED_BY_LENGTH]
        left_out = [f"-{pattern}" for pattern, chosen in topics.rules if not chosen]
        served = [pattern for pattern, chosen in topics.rules if chosen] or ["#"]
        self._topics = " ".join(served + left_out)
        self._has_begun = False
        self._has_compared = False
        self._next = 0.0
        self._outages: Mapping[str, Outage] = {}

    @property
    def seconds_to_next(self) -> float:
        """Return the seconds until the next heartbeat is due."""
        return max(self._next - monotonic(), 0.0)

    def beat(self, totals: Totals, outages: Mapping[str, Outage], *, stopped: bool = False) -> None:
        """Write the relay's counters and broker outages to its ``RelayProcess`` row.

        The row is written only if a heartbeat is due, the outages have changed, or ``stopped`` is
        true, and never while a transaction is open. Database errors are logged and not raised.
        """
        if monotonic() < self._next and outages == self._outages and not stopped:
            return
        self._next = monotonic() + HEARTBEAT_INTERVAL
        self._outages = dict(outages)
        if self._database.is_in_transaction:
            return
        jobs = jobs_for(self._database.alias)
        row: dict[str, Any] = {
            "seen_at": DatabaseNow(),
            "stopped_at": DatabaseNow() if stopped else None,
            "version": django_outbox.__version__,
            "topics": self._topics,
            "schedules": [text for job in jobs for text in job.declarations()],
            "published": totals.published,
            "failed": totals.retried,
            "dead": totals.dead,
            "lost": totals.lost,
            "probes": {} if self._probes is None else dict(self._probes.answers),
            "breakers": {
                alias: {"reason": outage.reason, "since": outage.since.isoformat()}
                for alias, outage in outages.items()
            },
        }
        try:
            self._write(row)
        except DatabaseError as error:
            # The same problem makes the relay's main work fail, and that failure is logged.
            logger.debug(
                "No heartbeat: %s",
                type(error).__name__,
                extra={"event": "presence_unsaid", "relay": self._name},
            )

    def _write(self, row: dict[str, Any]) -> None:
        self._set_aside_earlier_code(row["schedules"])
        if not self._has_begun:
            # An existing row with this name belongs to an earlier process, so reset the start time.
            self._keep_time_without(row["schedules"])
            row["started_at"] = DatabaseNow()
        processes = RelayProcess.objects.using(self._database.alias)
        if not processes.filter(name=self._name).update(**row):
            processes.create(name=self._name, **row)
        self._has_begun = True

    def _set_aside_earlier_code(self, schedules: list[str]) -> None:
        """Rename this name's row if it lacks one of the schedules. It shows that nothing was missed in its time."""
        if self._has_compared or not schedules:
            return
        self._set_aside_unless_it_has(set(schedules))
        self._has_compared = True

    def _keep_time_without(self, schedules: list[str]) -> None:
        """Set the row aside before a restart resets it, if it shows that a stored schedule is switched off."""
        own = RelayProcess.objects.using(self._database.alias).filter(name=self._name)
        if not own.filter(started_at__lt=DatabaseNow() - _LONG_LIFE).exists():
            return
        timings = ScheduleTiming.objects.using(self._database.alias)
        off = {
            each.version
            for each in timings
            if not any(declared.startswith(f"{each.name} ") for declared in schedules)
        }
        if off:
            self._set_aside_unless_it_has(off)

    def _set_aside_unless_it_has(self, schedules: set[str]) -> None:
        own = RelayProcess.objects.using(self._database.alias).filter(name=self._name)
        for pk, declared in own.values_list("pk", "schedules"):
            if not schedules <= set(declared or ()):
                name = f"Earlier code of {self._name[:60]} ({pk})"
                own.filter(pk=pk).update(name=name, stopped_at=F("seen_at"))

    def beat_in_background(self) -> None:
        """Write a heartbeat from another thread while a consumer blocks the relay's own thread."""
        processes = RelayProcess.objects.using(self._database.alias)
        with suppress(DatabaseError), temporary_connection(self._database.alias):
            self._database.notice_lost_server()
            processes.filter(name=self._name).update(seen_at=DatabaseNow())


class TaskHeartbeat(Heartbeat):
    """Reports one run of the relay task, in a row that all runs on all workers share.

    The row is never marked as stopped. It counts as a running relay for as long as runs keep coming.
    """

    def __init__(self, database: Database, label: str, topics: TopicSelection) -> None:
        super().__init__(database, f"{BEAT_RELAY} {label}".rstrip(), topics)
        # A heartbeat at the start would clear an outage that this run has not met yet.
        self._next = monotonic() + HEARTBEAT_INTERVAL
        self._reported = dict.fromkeys(("published", "failed", "dead", "lost"), 0)

    def _write(self, row: dict[str, Any]) -> None:
        self._set_aside_earlier_code(row["schedules"])
        row["stopped_at"] = None
        shared = RelayProcess.objects.using(self._database.alias).filter(name=self._name)
        if row["breakers"]:
            earlier = shared.alive().values_list("breakers", flat=True).first() or {}
            for alias in row["breakers"].keys() & earlier.keys():
                row["breakers"][alias]["since"] = earlier[alias]["since"]
        counts = {name: row[name] for name in self._reported}
        sums = {name: F(name) + (counts[name] - self._reported[name]) for name in counts}
        if not shared.alive().update(**row | sums):
            super()._write(row)
        self._reported = counts


class WakeUpHeartbeat(TaskHeartbeat):
    """Reports a run that a commit has woken, by adding its counts to the row of the relay task.

    It does not update ``seen_at``, so that busy producers do not hide that the ticks have stopped.
    """

    def beat(self, totals: Totals, outages: Mapping[str, Outage], *, stopped: bool = False) -> None:
        """Write the counters if a heartbeat is due, but not at the end of each run."""
        super().beat(totals, outages)

    def _write(self, row: dict[str, Any]) -> None:
        sums = {name: F(name) + (row[name] - known) for name, known in self._reported.items()}
        RelayProcess.objects.using(self._database.alias).filter(name=self._name).update(**sums)
        self._reported = {name: row[name] for name in self._reported}

    def beat_in_background(self) -> None:
        """Do nothing, because only ticks keep the row alive."""


@dataclass(frozen=True, slots=True)
class Condition:
    """Whether a relay can reach its database and its brokers, and whether it is stopping.

    The relay reports this to its health checks after each loop iteration.
    """

    database_answers: bool = True
    brokers_down: tuple[str, ...] = ()
    """The aliases of the publishers whose circuit breaker is open."""
    is_stopping: bool = False

    @property
    def can_publish(self) -> bool:
        """Return whether the database and all brokers are up and the relay is not stopping."""
        return self.database_answers and not self.brokers_down and not self.is_stopping

    def __str__(self) -> str:
        if self.is_stopping:
            return "Stopping."
        if not self.database_answers:
            return "Waiting for the database."
        if self.brokers_down:
            names = ", ".join(f"the {server_of(alias)} of {alias!r}" for alias in self.brokers_down)
            return f"Waiting for {names}."
        return "Running."


#: A function that receives the relay's condition after each loop iteration. It must not raise.
type Watcher = Callable[[Condition], object]


class JointCondition:
    """Tells one watcher the worst condition among the relays of a process, one call at a time."""

    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher
        self._lock = threading.Lock()
        self._conditions: dict[str, Condition] = {}

    def report(self, alias: str, condition: Condition) -> None:
        """Take the condition of the relay of this database, and call the watcher."""
        with self._lock:
            self._conditions[alias] = condition
            conditions = self._conditions.values()
            aliases = [name for known in conditions for name in known.brokers_down]
            worst = Condition(
                database_answers=all(known.database_answers for known in conditions),
                brokers_down=tuple(dict.fromkeys(aliases)),
                is_stopping=any(known.is_stopping for known in conditions),
            )
            self._watcher(worst)


class _MarkerFile:
    """A file that signals a state to other programs by existing."""

    def __init__(self, path: Path | None) -> None:
        """Use the file at ``path``. With None, do nothing."""
        self._path = path

    def touch(self) -> None:
        """Create the file, or update its modification time."""
        self._try(Path.touch)

    def close(self) -> None:
        """Delete the file if it exists."""
        self._try(lambda path: path.unlink(missing_ok=True))

    def _try(self, change: Callable[[Path], object]) -> None:
        try:
            if self._path:
                change(self._path)
        except OSError as error:
            logger.error(
                "Cannot write %s: %s. Health checks that use this file will fail. Check its"
                " directory and permissions.",
                self._path,
                type(error).__name__,
                extra={"event": "marker_file_failed", "path": str(self._path)},
            )


class LivenessFile(_MarkerFile):
    """A file whose modification time is updated for as long as the relay's loop runs."""

    _next_touch = 0.0

    def __call__(self, condition: Condition | None = None) -> None:
        """Update the file at most once per ``TOUCH_INTERVAL``, unless a loop of the process hangs."""
        if monotonic() >= self._next_touch and not is_hanging():
            self._next_touch = monotonic() + TOUCH_INTERVAL
            self.touch()


class BrokerProbes:
    """Tests whether the brokers are up, at startup and then every few seconds.

    Without these tests, an idle relay would not notice an outage.

    The relay itself probes a broker whose circuit breaker is open.
    """

    def __init__(self, publishers: Mapping[str, Publisher]) -> None:
        self.answers: dict[str, str] = {}
        """For each publisher that has been probed, an empty string if its broker is up, or else the reason.

        The string is also empty while the publisher's circuit breaker is open, because the breaker
        reports that outage.
        """
        self._publishers = publishers
        self._probes: dict[str, Probe] = {}
        self._next_probe = 0.0

    @property
    def all_answer(self) -> bool:
        """Return whether every broker has been tested, and its last test succeeded.

        A broker whose circuit breaker is open counts as a success, so check the circuit breakers
        too.
        """
        return len(self.answers) == len(self._publishers) and not any(self.answers.values())

    def __call__(self, condition: Condition) -> None:
        """Store the results of finished broker tests in ``answers``, and start the tests that are due."""
        for alias, probe in list(self._probes.items()):
            if probe.answer is not None:
                self.answers[alias] = probe.answer
                del self._probes[alias]
        for alias in condition.brokers_down:
            # A circuit breaker closes only after its broker has answered.
            self.answers[alias] = ""
            self._probes.pop(alias, None)
        if monotonic() >= self._next_probe and not condition.is_stopping:
            self._next_probe = monotonic() + PROBE_INTERVAL
            untested = self._publishers.keys() - self._probes.keys() - set(condition.brokers_down)
            for alias in untested:
                self._probes[alias] = Probe(alias, self._publishers[alias])

    def close(self) -> None:
        """Wait briefly for running probes when the relay stops."""
        for probe in self._probes.values():
            probe.wait(_PROBE_GRACE)


class ReadinessFile(_MarkerFile):
    """A file that exists while the relay can reach its database and its brokers."""

    def __init__(self, path: Path, probes: BrokerProbes) -> None:
        super().__init__(path)
        self._probes = probes
        self.close()

    def __call__(self, condition: Condition) -> None:
        """Create the file if the relay can publish and all brokers answer, or else delete it."""
        self._probes(condition)
        if condition.can_publish and self._probes.all_answer:
            self.touch()
        else:
            self.close()


class ServiceManager:
    """Reports the relay's status to systemd, for units with ``Type=notify``.

    It follows sd_notify(3) and sends datagrams of ``NAME=value`` lines to ``NOTIFY_SOCKET``.
    """

    def __init__(self, address: str, *, has_watchdog: bool) -> None:
        # A leading '@' represents the NUL byte at the start of an abstract socket address.
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._has_watchdog = has_watchdog
        self._last_sent: Condition | None = None
        self._next_ping = 0.0

    @classmethod
    def from_environment(
        cls, environment: Mapping[str, str], longest_turn: timedelta
    ) -> ServiceManager | None:
        """Return a ``ServiceManager`` if systemd expects notifications, or otherwise None.

        Log a warning if the watchdog timeout is not longer than ``longest_turn``, the longest
        duration of one loop iteration, because systemd could then kill a healthy relay.
        """
        address = environment.get("NOTIFY_SOCKET", "")
        if not address.startswith(("/", "@")):
            return None
        watchdog = _watchdog_seconds(environment)
        if 0 < watchdog <= longest_turn.total_seconds():
            logger.warning(
                "WatchdogSec is %g s, but one iteration of the relay's loop may take %g s."
                " Increase WatchdogSec, or systemd may kill a healthy relay.",
                watchdog,
                longest_turn.total_seconds(),
                extra={"event": "watchdog_too_short", "seconds": watchdog},
            )
        return cls(address, has_watchdog=watchdog > 0)

    def __call__(self, condition: Condition) -> None:
        """Send any change in the relay's condition to systemd, and reset the watchdog timer."""
        lines = []
        if self._last_sent is None:
            lines.append("READY=1")
        if condition != self._last_sent:
            if condition.is_stopping:
                lines.append("STOPPING=1")
            lines.append(f"STATUS={condition}")
            self._last_sent = condition
        if self._has_watchdog and (lines or monotonic() >= self._next_ping) and not is_hanging():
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
                "Could not send the relay's status to systemd: %s.",
                type(error).__name__,
                extra={"event": "sd_notify_failed"},
            )


def _watchdog_seconds(environment: Mapping[str, str]) -> float:
    """Return systemd's watchdog timeout in seconds, or 0 if no watchdog applies to this process."""
    microseconds = environment.get("WATCHDOG_USEC", "")
    is_ours = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    is_number = microseconds.isascii() and microseconds.isdigit()
    if not is_ours or not is_number:
        return 0.0
    return int(microseconds) / 1_000_000
