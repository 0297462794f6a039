"""The relay as a process: what stops it, and what wakes it from its sleep."""

from __future__ import annotations

import logging
import os
import random
import selectors
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import timedelta
from math import inf
from time import monotonic
from typing import Any

from django.db import NotSupportedError

from django_outbox.conf import OutboxSettings
from django_outbox.databases import Database
from django_outbox.databases.base import WorkListener
from django_outbox.exceptions import ImproperlyConfiguredOutbox

logger = logging.getLogger(__name__)

#: The exit status after a second signal.
EXIT_AT_ONCE = 130
#: Seconds between two looks at whether the parent still lives.
_PARENT_INTERVAL = 1.0


class Stop:
    """Whether the relay should stop, and something to sleep on until it should.

    No lock is taken in ``set``: it may run in a signal handler that interrupts ``wait``.
    """

    def __init__(self) -> None:
        self.reason = ""
        """Who asked for the stop; empty: nobody yet."""
        self.asked_at = inf
        """Monotonic seconds."""
        self._read_fd, self._write_fd = os.pipe()

    @property
    def is_set(self) -> bool:
        """Whether somebody asked for the stop."""
        return self.reason != ""

    def set(self, reason: str = "stop") -> None:
        """Ask for the stop. Safe in a signal handler and from any thread."""
        if not self.reason:
            self.asked_at = monotonic()
            self.reason = reason
            os.write(self._write_fd, b"x")

    def wait(self, seconds: float) -> bool:
        """Sleep that long, or until the stop. True: stop."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._read_fd, selectors.EVENT_READ)
            return bool(selector.select(max(seconds, 0.0)))

    def fileno(self) -> int:
        """A descriptor that is readable once the stop is set."""
        return self._read_fd

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self._read_fd)
        os.close(self._write_fd)


@contextmanager
def stop_on_signals() -> Iterator[Stop]:
    """A Stop that SIGTERM and SIGINT set while the block lasts; a second signal ends the process.

    Outside of the main thread, which alone may listen to signals, nothing sets it.
    """
    stop = Stop()

    def handle(number: int, frame: object) -> None:
        if stop.is_set:
            os._exit(EXIT_AT_ONCE)
        stop.set(signal.Signals(number).name)

    is_main = threading.current_thread() is threading.main_thread()
    handlers = {signal.SIGTERM: handle, signal.SIGINT: handle} if is_main else {}
    with closing(stop), _signal_handlers(handlers):
        yield stop


@contextmanager
def stop_with_parent(pid: int) -> Iterator[Stop]:
    """A Stop for a process that belongs to another one: set by SIGTERM, and when the parent has ended.

    A process manager may send SIGTERM to a whole group and the parent may send another, so a second
    one changes nothing. SIGINT, by which a terminal interrupts the group, is left to the parent.
    To be used in the main thread.
    """
    stop = Stop()

    def watch() -> None:
        while not stop.wait(_PARENT_INTERVAL):
            if os.getppid() != pid:
                stop.set("the parent process has ended")

    handlers = {
        signal.SIGTERM: lambda number, frame: stop.set("SIGTERM"),
        signal.SIGINT: signal.SIG_IGN,
    }
    with closing(stop), _signal_handlers(handlers):
        watching = threading.Thread(target=watch, name="django_outbox parent", daemon=True)
        watching.start()
        try:
            yield stop
        finally:
            stop.set()
            watching.join()


@contextmanager
def _signal_handlers(handlers: Mapping[signal.Signals, Any]) -> Iterator[None]:
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


_random = random.SystemRandom()
#: Seconds of sleep from which on it pays to ask when the next scheduled row is due.
_LONG_SLEEP = 1.0
#: Seconds of work after which producers hear that no relay need be woken. For less it is not worth two
#: round trips to the server, the first of which would delay what woke the relay.
_LONG_WORK = 0.05
#: So many wake-ups within so many seconds are a busy time. A commit that notifies has a lock of the whole server
#: until it is on the disk, so that busy producers would wait for each other's disk.
_BUSY_WAKEUPS, _BUSY_WITHIN = 10, 0.3
#: Seconds for which a relay then polls, and seconds between those polls.
_BUSY_TIME, _BUSY_INTERVAL = 1.0, 0.01


class Wakeup:
    """What ends the sleep of an idle relay: the next poll, a scheduled row, a new one, or the stop.

    Polls come between the two intervals, more rarely while nothing is due.
    """

    def __init__(
        self,
        poll_interval: tuple[timedelta, timedelta],
        listener: WorkListener | None = None,
        rng: random.Random = _random,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._shortest, self._longest = (each.total_seconds() for each in poll_interval)
        self._listener = listener
        self._rng = rng
        self._clock = clock
        self._interval = self._shortest
        self._has_skipped_sleep = False
        self._woke_at = clock()
        self._wakeups: deque[float] = deque(maxlen=_BUSY_WAKEUPS)
        self._busy_until = 0.0

    def had_work(self) -> None:
        """There was something to do: poll soon again."""
        self._interval = self._shortest
        self._has_skipped_sleep = False
        if self._listener is not None and self._clock() > self._woke_at + _LONG_WORK:
            self._listener.cancel()

    def next_wait(self) -> float:
        """Seconds to the next poll: doubled each time, and jittered, so that relays spread."""
        interval = self._interval
        self._interval = min(interval * 2, self._longest)
        return self._rng.uniform(max(self._shortest, interval / 2), interval)

    def sleep(
        self, stop: Stop, seconds_until_due: Callable[[], float | None], at_most: float = inf
    ) -> None:
        """Sleep until something may be due, until the stop, or for ``at_most`` seconds.

        ``seconds_until_due`` asks the database: 0 for work now, None where nothing is scheduled. It is
        called after the listener has announced the sleep, so that no row falls between the two.
        """
        if self._clock() < self._busy_until:
            stop.wait(_BUSY_INTERVAL)
            return
        interval = self.next_wait()
        is_announced = self._listener is not None and self._listener.prepare()
        # An announced relay is woken, and polls at the longest interval all the same.
        wait = self._longest if is_announced else interval
        due = seconds_until_due() if is_announced or wait > _LONG_SLEEP else None
        if due is not None and due <= 0:
            if not self._has_skipped_sleep:
                self._has_skipped_sleep = True
                return
            # What is due and was not claimed at once is locked by somebody, and worth no race.
            wait = interval
        else:
            self._has_skipped_sleep = False
            wait = min(wait, inf if due is None else due)
        wait = min(wait, at_most)
        if self._listener is None:
            stop.wait(wait)
        else:
            is_woken = self._listener.wait(wait, stop.fileno())
            self._woke_at = self._clock()
            if is_woken:
                self._note_wakeup(self._woke_at)

    def _note_wakeup(self, now: float) -> None:
        """Poll for a while where producers would have to wake this relay again and again."""
        self._wakeups.append(now)
        if len(self._wakeups) == _BUSY_WAKEUPS and now - self._wakeups[0] < _BUSY_WITHIN:
            self._wakeups.clear()
            self._busy_until = now + _BUSY_TIME
            if self._listener is not None:
                self._listener.cancel()

    def pause(self, stop: Stop, seconds: float) -> None:
        """Sleep without being woken by new rows: no broker is there to take them."""
        if self._listener is not None:
            self._listener.cancel()
        stop.wait(seconds)

    def close(self) -> None:
        """Close the listener."""
        if self._listener is not None:
            self._listener.close()


def wakeup_for(database: Database, settings: OutboxSettings) -> Wakeup:
    """As ``OUTBOX["WAKEUP"]`` says: by default, new rows wake the relay where the database can do that.

    Raises ``ImproperlyConfiguredOutbox`` where ``"notify"`` is asked of one that cannot.
    """
    if settings.wakeup == "poll":
        return Wakeup(settings.poll_interval)
    try:
        return Wakeup(settings.poll_interval, database.listener())
    except NotSupportedError as error:
        if settings.wakeup == "notify":
            raise ImproperlyConfiguredOutbox(
                f"OUTBOX['WAKEUP'] is 'notify', but {error}. Leave it out, and the relay polls."
            ) from error
        logger.info(
            "Polling for new messages: %s.",
            error,
            extra={"event": "polling", "database": database.alias},
        )
        return Wakeup(settings.poll_interval)
