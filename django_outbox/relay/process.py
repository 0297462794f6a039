"""How a relay runs in its process: it sleeps until there is work, runs its jobs, and shuts down."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic, sleep

from django.db import NotSupportedError

from django_outbox.conf import OutboxSettings
from django_outbox.databases import Database
from django_outbox.databases.listening import WorkListener
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.policies import listening_interval
from django_outbox.relay.jobs import RelayJob
from django_outbox.runtime.stop import StopFlag
from django_outbox.runtime.threads import start_thread

logger = get_logger(__name__)

_random = random.SystemRandom()
#: Before a sleep longer than this many seconds, ask the database when the next row is due.
_LONG_SLEEP = 1.0
#: After working for this many seconds, the relay tells producers to stop notifying it. For shorter
#: work, that is not worth two round trips to the server, the first of which would delay publishing.
_LONG_WORK = 0.05
#: This many wake-ups within this many seconds switch the relay to polling. A commit that notifies
#: holds a server-wide lock until it is on disk, so busy producers would wait for each other.
_BUSY_WAKEUPS = 10
_BUSY_WITHIN = 0.3
#: How many seconds the relay then polls for, and the seconds between those polls.
_BUSY_TIME = 1.0
_BUSY_INTERVAL = 0.01
#: Slow commits never reach that rate, because the lock limits it. So the relay also polls if commits
#: are queueing for the lock: for ``_BUSY_TIME`` for each of them, and twice as long as before if
#: they queue again at once, but for at most this many seconds.
_LONGEST_BUSY_TIME = 60.0
#: Seconds that a stopping relay waits for each of its jobs. Unfinished work is rolled back.
_JOB_WAIT = 2.0


class Wakeup:
    """Puts an idle relay to sleep until it is time to poll, there is work, or a stop is requested.

    While nothing is due, the time between polls grows from the shorter to the longer value of
    ``poll_interval``.
    """

    def __init__(
        self,
        poll_interval: tuple[timedelta, timedelta],
        listener: WorkListener | None = None,
        rng: random.Random = _random,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self.is_listening = False
        """Whether producers still notify this relay, so that its next sleep begins by looking for due rows."""
        shortest, longest = poll_interval
        self._shortest = shortest.total_seconds()
        self._longest = longest.total_seconds()
        self._listener = listener
        self._rng = rng
        self._clock = clock
        self._interval = self._shortest
        self._has_skipped_sleep = False
        self._woke_at = clock()
        self._wakeups: deque[float] = deque(maxlen=_BUSY_WAKEUPS)
        self._busy_until = 0.0
        self._busy_time = 0.0
        self._worked_at = clock()

    def had_work(self) -> None:
        """Record that the relay found work, which resets the poll interval to its shortest value."""
        self._interval = self._shortest
        self._worked_at = self._clock()
        self._has_skipped_sleep = False
        if self._clock() > self._woke_at + _LONG_WORK:
            self._stop_listening()

    def next_wait(self) -> float:
        """Return the seconds until the next poll.

        The interval doubles each time, and is randomised so that relays do not poll at the same
        time.
        """
        interval = self._interval
        self._interval = min(interval * 2, self._longest)
        return self._rng.uniform(max(self._shortest, interval / 2), interval)

    def sleep(
        self, stop: StopFlag, seconds_until_due: Callable[[], float | None], at_most: float = inf
    ) -> bool:
        """Sleep until a message may be due or a stop is requested, for at most ``at_most`` seconds.

        ``seconds_until_due`` queries the database. It returns 0 if a row is due now, and None if no
        row is scheduled. It is called after the listener has requested notifications, so that no
        new row can be missed.

        Return whether a claim is worthwhile. It is not if the relay was listening and got no
        notification. A row that becomes due without one is found by the query of the next sleep.
        """
        if self._listener is not None:
            queued = self._listener.queued_commits()
            if queued:
                self._note_queue(queued)
        idle = self._clock() - self._worked_at
        if self._clock() < self._busy_until:
            stop.wait(min(max(idle / 4, _BUSY_INTERVAL), self._shortest, at_most))
            return True
        interval = self.next_wait()
        is_announced = self._listener is not None and self._listener.prepare()
        self.is_listening = is_announced
        usual_wait = listening_interval(self._longest, idle) if is_announced else interval
        wait = usual_wait
        due = None
        if is_announced or wait > _LONG_SLEEP:
            due = seconds_until_due()
        if due is not None and due <= 0:
            if not self._has_skipped_sleep:
                self._has_skipped_sleep = True
                return True
            # A due row that the last claim did not get is locked by another transaction, so wait
            # normally.
            wait = interval
        else:
            self._has_skipped_sleep = False
            if due is not None:
                wait = min(wait, due)
        wait = min(wait, at_most)
        if self._listener is None:
            stop.wait(wait)
            return True
        is_woken = self._listener.wait(wait, stop.fileno())
        self._woke_at = self._clock()
        if is_woken:
            self._note_wakeup(self._woke_at)
        return is_woken or not is_announced or self._has_skipped_sleep or wait < usual_wait

    def _note_wakeup(self, now: float) -> None:
        """Record a wake-up, and switch to polling for a while if wake-ups are very frequent."""
        self._wakeups.append(now)
        if len(self._wakeups) == _BUSY_WAKEUPS and now - self._wakeups[0] < _BUSY_WITHIN:
            self._poll_for(_BUSY_TIME)

    def _note_queue(self, commits: int) -> None:
        """Switch to polling, because this many commits are waiting to notify."""
        seconds = commits * _BUSY_TIME
        has_just_polled = self._clock() < self._busy_until + _BUSY_TIME
        if has_just_polled:
            seconds = max(seconds, 2 * self._busy_time)
        self._poll_for(seconds)

    def _poll_for(self, seconds: float) -> None:
        self._wakeups.clear()
        self._busy_time = min(seconds, _LONGEST_BUSY_TIME)
        self._busy_until = self._clock() + self._busy_time
        self._stop_listening()

    def pause(self, stop: StopFlag, seconds: float) -> None:
        """Sleep without being woken by new rows. This is used while all brokers are down."""
        self._stop_listening()
        stop.wait(seconds)

    def _stop_listening(self) -> None:
        self.is_listening = False
        if self._listener is not None:
            self._listener.cancel()

    def close(self) -> None:
        """Close the database connection on which the relay listens for new messages, if it has one."""
        if self._listener is not None:
            self._listener.close()


def wakeup_for(database: Database, settings: OutboxSettings) -> Wakeup:
    """Return the ``Wakeup`` that ``OUTBOX["WAKEUP"]`` selects.

    By default, new rows wake the relay if the database supports notifications. Raise
    ``ImproperlyConfiguredOutbox`` if the setting is ``"notify"`` and the database does not.
    """
    if settings.wakeup == "poll":
        return Wakeup(settings.poll_interval)
    try:
        return Wakeup(settings.poll_interval, database.listener())
    except NotSupportedError as error:
        if settings.wakeup == "notify":
            raise ImproperlyConfiguredOutbox(
                f"OUTBOX['WAKEUP'] is 'notify', but {error}. Remove the setting to let the"
                " relay poll."
            ) from error
        logger.info(
            "Polling for new messages: %s.",
            error,
            extra={"event": "polling", "database": database.alias},
        )
        return Wakeup(settings.poll_interval)


class RelayShutdown:
    """Knows whether a relay has been asked to stop, and how long it may then still wait."""

    def __init__(self, stop: StopFlag | None, timeout: timedelta) -> None:
        self._stop = stop
        self._timeout = timeout.total_seconds()

    @property
    def is_requested(self) -> bool:
        """Return whether a stop has been requested."""
        return self._stop is not None and self._stop.is_set

    @property
    def has_time_left(self) -> bool:
        """Return False if a stop was requested more than ``SHUTDOWN_TIMEOUT`` ago."""
        return self._stop is None or monotonic() < self._stop.asked_at + self._timeout

    def pause(self, seconds: float) -> bool:
        """Sleep during a database outage, and return whether there is time left to try again."""
        if self._stop is None or self._stop.is_set:
            sleep(seconds)
        else:
            self._stop.wait(seconds)
        return self.has_time_left


@contextmanager
def running_in_threads(jobs: Sequence[RelayJob]) -> Iterator[None]:
    """Run each job in its own thread during the ``with`` block, so that no slow handler delays it."""
    with ExitStack() as stack:
        for job in jobs:
            stack.enter_context(_running_in_thread(job))
        yield


@contextmanager
def _running_in_thread(job: RelayJob) -> Iterator[None]:
    stop = StopFlag()
    thread = start_thread(partial(job.run, stop), job.thread_name, stop.wait)
    try:
        yield
    finally:
        stop.set()
        thread.join(_JOB_WAIT)
        if not thread.is_alive():
            stop.close()
