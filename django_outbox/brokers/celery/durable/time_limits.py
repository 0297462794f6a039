"""Give each stored call its own time limits, although one wake-up runs several calls.

As in Celery, the prefork pool has both limits, gevent has the hard one, and other pools have none.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from time import monotonic

from django_outbox.exceptions import TimeLimitExceeded
from django_outbox.runtime import limits
from django_outbox.runtime.threads import start_thread


@contextmanager
def time_limits(
    call: limits.Call,
    pool: str,
    hard: float | None,
    soft: float | None,
    before_exit: Callable[[], object],
) -> Iterator[None]:
    """Apply the limits to the call in the block, which raises ``TimeLimitExceeded`` at the hard one.

    If the task ignores that interruption, another thread calls ``before_exit`` and ends the process.
    """
    call.allow(hard if pool == "prefork" else None)
    if hard and soft and soft > hard:  # Waiting for it would delay the end of a stuck process.
        soft = None
    if pool == "prefork" and (hard or soft):
        with limits.process.owned(), _watching(call, soft, before_exit):
            yield
    elif pool == "gevent" and hard:
        timeout = import_module("gevent").Timeout(hard)
        try:
            with timeout:
                yield
        except BaseException as error:
            if error is not timeout:
                raise
            raise TimeLimitExceeded(f"after its time limit of {hard:g} s") from None
    else:
        yield


@contextmanager
def _watching(
    call: limits.Call, soft: float | None, before_exit: Callable[[], object]
) -> Iterator[None]:
    has_ended, lock = threading.Event(), threading.Lock()

    def watch() -> None:
        if soft and not has_ended.wait(call.began + soft - monotonic()):
            with lock:
                if not has_ended.is_set():
                    # The pool's handler for this signal raises SoftTimeLimitExceeded.
                    signal.pthread_kill(call.thread, signal.SIGUSR1)
        if call.limit and not has_ended.wait(call.deadline + limits.GRACE - monotonic()):
            with suppress(Exception):
                before_exit()
            os._exit(1)

    # Most calls end before the thread has to activate their tenant.
    first = min(each for each in (soft, call.limit) if each)
    start_thread(watch, "outbox task limit", has_ended.wait, after=first / 2)
    try:
        yield
    finally:
        with lock:
            has_ended.set()
