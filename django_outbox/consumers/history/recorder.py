"""Count a process's attempts in memory, and add them to the history once a minute.

A thread with its own connection does all the writing, so the history can neither delay nor fail the
handling of a message.
"""

from __future__ import annotations

import random
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import count
from math import inf
from secrets import token_hex
from time import monotonic, time
from typing import Final

from django_outbox.consumers.history.figures import TOTAL, UNKNOWN, Figures, Series
from django_outbox.consumers.history.running_times import RunningTimes
from django_outbox.consumers.history.table import HOUR, MOST_SERIES, SETTLING, Batch, MinuteRows
from django_outbox.databases import database_for, outbox_alias, serving, set_to
from django_outbox.databases.clock import read_clock
from django_outbox.databases.connection_cache import brief_connection
from django_outbox.foundation.background import register_at_fork
from django_outbox.foundation.background.agenda import Track
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable
from django_outbox.messages import Message
from django_outbox.messages.routing import DJANGO_TASKS, DURABLE_TASKS
from django_outbox.runtime.ticker import Ticker
from django_outbox.tenants import current_tenant, in_served_outbox

logger = get_logger(__name__)

#: A function that measures the backlogs of the outbox in the database with the given alias.
type Measure = Callable[[str], Mapping[Series, Figures]]

#: The seconds after which a new process first writes.
FIRST_WRITE: Final = 10.0
#: The seconds that a stopping process waits for its last write.
_LAST_WRITE_TIMEOUT: Final = 2.0
#: The seconds between two comparisons of this machine's clock with the database's.
_CLOCK_INTERVAL: Final = 900.0
_TASK_PREFIX: Final = f"{DJANGO_TASKS}."
_DURABLE_PREFIX: Final = f"{DURABLE_TASKS}."

#: The names of the Django tasks, by topic.
_tasks: dict[str, str] = {}
_current: ContextVar[Recorder | None] = ContextVar("django_outbox_recorder", default=None)
#: The recorders of a process that serves several outboxes, by database alias.
_several: ContextVar[Mapping[str, Recorder] | None] = ContextVar(
    "django_outbox_recorders", default=None
)


def _stop_recording_in_child() -> None:
    # A forked process has no thread that writes, and a recorder's lock may be held.
    _current.set(None)
    _several.set(None)


register_at_fork(after_in_child=_stop_recording_in_child)


def _by_minute_and_series[T](new: Callable[[], T]) -> dict[int, dict[Series, T]]:
    return defaultdict(lambda: defaultdict(new))


class Recorder:
    """Collects the attempts of one process for the outbox in the database ``alias``.

    With ``measure``, it also records the backlogs in each minute in which no other process has.
    """

    def __init__(
        self, alias: str, measure: Measure | None = None, *, tenant: str | None = None
    ) -> None:
        self._alias = alias
        self._measure = measure
        self._tenant = tenant or current_tenant()
        self._lock = threading.Lock()
        self._counts = _by_minute_and_series(lambda: [0, 0])
        """The handled and failed attempts, by the minute of this machine's clock."""
        self._times = _by_minute_and_series(RunningTimes)
        self._unwritten: deque[Batch] = deque(maxlen=HOUR.length)
        self._writer = token_hex(5)
        self._numbers = count()
        self._skew = 0
        """The minutes by which the database's clock is ahead."""
        self._compared_at = -inf
        self._is_failing = False

    def add(self, *series: Series, handled: int = 0, failed: int = 0) -> None:
        """Count attempts in each of these series."""
        with self._lock:
            counts = self._counts[int(time() // 60)]
            for key in series:
                pair = counts[key]
                pair[0] += handled
                pair[1] += failed

    def add_attempt(self, queue: str, consumer: str, task: str = "", *, has_failed: bool) -> None:
        """Count one attempt in the total, and for each of the names that is not empty."""
        series = _series_of(queue, consumer, task)
        if has_failed:
            self.add(*series, failed=1)
        else:
            self.add(*series, handled=1)

    def add_running_time(self, consumer: str, task: str, seconds: float) -> None:
        """Record how long one call took, for the consumer and, unless it is empty, for the task."""
        with self._lock:
            times = self._times[int(time() // 60)]
            for series in _series_of("", consumer, task)[1:]:  # The total has no running times.
                times[series].add(seconds)

    def write(self, *, is_last: bool = False) -> None:
        """Store the counts of past minutes and measure the backlogs, or store all counts.

        This replaces the thread's connection, so call it in a thread of its own. It never raises.
        """
        now = int(time() // 60)
        with self._lock:
            minutes = {*self._counts, *self._times}
            if not is_last:
                minutes.discard(now)
            for minute in sorted(minutes):
                figures = {
                    key: Figures(done, failed)
                    for key, (done, failed) in self._counts.pop(minute, {}).items()
                }
                for key, times in self._times.pop(minute, {}).items():
                    stored = {"of": [key.kind, printable(key.name)[:255]], **times.as_json()}
                    figures[key] = figures.get(key, UNKNOWN)._replace(times=stored)
                self._unwritten.append(Batch(minute, figures, self._writer, next(self._numbers)))
        measure = None if is_last else self._measure
        if not self._unwritten and measure is None:
            return
        try:
            with brief_connection(self._alias, self._tenant), serving(self._alias):
                self._store(now, measure)
        except Exception as error:
            if not self._is_failing:
                logger.debug(
                    "The history for the admin's charts could not be stored (%s). Messages are not"
                    " affected. If the database is up, run migrate.",
                    class_name(error),
                    extra={"event": "history_failed", "error": class_name(error)},
                )
            self._is_failing = True
        else:
            self._is_failing = False

    def _store(self, now: int, measure: Measure | None) -> None:
        alias = self._alias
        if monotonic() > self._compared_at + _CLOCK_INTERVAL:
            self._skew = round((read_clock(alias).timestamp() - time()) / 60)
            self._compared_at = monotonic()
        with in_served_outbox():
            while self._unwritten:
                batch = self._unwritten[0]
                # The row of an older minute may already belong to a later one.
                if now - HOUR.length < batch.minute <= now + 1:
                    MinuteRows(alias, batch.minute + self._skew).add(batch)
                self._unwritten.popleft()
            if measure is None:
                return
            rows = MinuteRows(alias, now + self._skew)
            if not rows.claim_measuring():
                return
        measured = Batch(now, measure(alias))
        with in_served_outbox():
            rows.add(measured)


def writing(recorders: Collection[Recorder], *, at_once: bool = False) -> Ticker:
    """Return a block that writes regularly, when it ends, and with ``at_once`` when it begins."""
    second = random.uniform(1, SETTLING - 5)  # noqa: S311 - spreads load

    def write(*, is_last: bool = False) -> float:
        for recorder in list(recorders):  # Another thread may add one.
            recorder.write(is_last=is_last)
        return 60 - (time() - second) % 60

    first = 0 if at_once else FIRST_WRITE
    last = partial(write, is_last=True)
    track = Track("history", write)
    return Ticker(
        "outbox history", write, first, last=last, timeout=_LAST_WRITE_TIMEOUT, track=track
    )


@lru_cache(maxsize=MOST_SERIES)
def _series_of(queue: str, consumer: str, task: str) -> tuple[Series, ...]:
    series = [TOTAL]
    if queue:
        series.append(Series("queue", queue))
    if consumer:
        series.append(Series("consumer", consumer))
    if task:
        series.append(Series("task", task))
    return tuple(series)


@contextmanager
def recording(
    alias: str | None = None, measure: Measure | None = None, *, at_once: bool = False
) -> Iterator[None]:
    """Record the attempts of this block, and of the threads that inherit its context.

    Do nothing inside another such block, or inside a transaction such as that of a ``TestCase``. With
    ``at_once``, measure when the block begins, because it may end before the first regular write.
    """
    alias = alias or outbox_alias()
    if _recorder() is not None or database_for(alias).is_in_transaction:
        yield
        return
    recorder = Recorder(alias, measure)
    _current.set(recorder)
    try:
        with writing([recorder], at_once=at_once):
            yield
    finally:
        _current.set(None)


@contextmanager
def recording_each(aliases: Sequence[str], measure: Measure | None = None) -> Iterator[None]:
    """Do what ``recording()`` does, and record each attempt for the outbox that its thread is serving."""
    if len(aliases) == 1:
        with recording(aliases[0], measure):
            yield
        return
    recorders = {alias: Recorder(alias, measure) for alias in aliases}
    with ExitStack() as stack:
        stack.enter_context(set_to(_several, recorders))
        for recorder in recorders.values():
            stack.enter_context(writing([recorder]))
        yield


def _recorder() -> Recorder | None:
    current = _current.get()
    if current:
        return current
    several = _several.get()
    return several.get(outbox_alias()) if several else None


def recording_in(recorder: Recorder) -> AbstractContextManager[None]:
    """Record the attempts of this block in a recorder that the caller keeps and writes."""
    return set_to(_current, recorder)


def count_attempts(series: Series, *, handled: int, failed: int) -> None:
    """Count attempts in one series, if this code runs inside ``recording()``."""
    if not handled and not failed:
        return
    if recorder := _recorder():
        recorder.add(series, handled=handled, failed=failed)


def count_attempt(queue: str, consumer: str, message: Message | None, *, has_failed: bool) -> None:
    """Count one attempt of a consumer, if this code runs inside ``recording()``."""
    if recorder := _recorder():
        task = task_in(message) if message else ""
        recorder.add_attempt(queue, consumer, task, has_failed=has_failed)


def count_running_time(consumer: str, message: Message, seconds: float) -> None:
    """Record how long one call of a handler took, if this code runs inside ``recording()``."""
    if recorder := _recorder():
        recorder.add_running_time(consumer, task_in(message), seconds)


def task_in(message: Message) -> str:
    """Return the name of the Django task or durable task that the message calls, or an empty string."""
    if message.topic.startswith(_DURABLE_PREFIX):
        return message.topic.removeprefix(_DURABLE_PREFIX)
    if not message.topic.startswith(_TASK_PREFIX):
        return ""
    # The topic does not show where the queue's name ends, so read the payload once for each topic.
    name = _tasks.get(message.topic)
    if name is None:
        try:
            name = str(message.payload["task"])
        except ValueError, LookupError, TypeError:
            return ""
        if len(_tasks) < MOST_SERIES:
            _tasks[message.topic] = name
    return name
