"""Count the free slots of a worker's pool. A slot is a process, thread or greenlet that runs one task."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from django_outbox.brokers.celery.compat import pool_name
from django_outbox.durable import compat

type _Hook = Callable[[], None]


class Slots:
    """The slots of a pool that is not watched. It takes every request, and queues it itself."""

    blocks_consumer = False
    """Whether Celery's consumer expects to wait while the pool is full."""
    is_flushed = False
    """Whether Celery drops the waiting requests when it loses its broker."""

    def free(self) -> int:
        """Return how many requests the pool would start at once."""
        return sys.maxsize

    def growth(self) -> int:
        """Return how many slots the autoscaler may add."""
        return 0

    def is_open(self) -> bool:
        """Return False if the worker is stopping, so that no further request may start."""
        return True


class _Watched(Slots):
    """A pool whose jobs are counted."""

    def __init__(self, worker: Any, on_end: _Hook, on_free: _Hook) -> None:
        self._worker = worker
        self._on_end = on_end
        self._on_free = on_free
        self._pool = worker.pool
        self._apply = self._pool.apply_async
        self._pool.apply_async = self._apply_and_watch

    def _apply_and_watch(self, *args: Any, callback: Any = None, **options: Any) -> Any:
        __traceback_hide__ = True
        return self._apply(*args, callback=partial(self._report, callback), **options)

    def _report(self, callback: Any, result: Any) -> None:
        __traceback_hide__ = True
        self._on_end()
        if callback:
            callback(result)

    def growth(self) -> int:
        largest = getattr(self._worker, "max_concurrency", None)
        if not largest:
            return 0
        return max(int(largest) - compat.pool_size(self._pool), 0)

    def is_open(self) -> bool:
        return bool(self._pool.active) and not compat.is_stopping()


class _Processes(_Watched):
    """The prefork pool.

    Celery's semaphore is released for each process that is replaced, and is reset by a reconnect. So it
    can count too many free slots, and the pool's jobs are counted as well.
    """

    is_flushed = True

    def __init__(self, worker: Any, on_end: _Hook, on_free: _Hook) -> None:
        super().__init__(worker, on_end, on_free)
        self._semaphore = worker.semaphore
        self._release = self._semaphore.release
        self._semaphore.release = self._release_and_tell

    def _release_and_tell(self) -> None:
        self._release()
        # The pool reports the task's end after this, and the report may decide who is next.
        self._worker.hub.call_soon(self._on_free)

    def free(self) -> int:
        idle = compat.pool_size(self._pool) - compat.unfinished_jobs(self._pool)
        return min(idle, int(self._semaphore.value))


class _Jobs(_Watched):
    """A pool of threads or greenlets, or the solo pool."""

    def __init__(self, worker: Any, on_end: _Hook, on_free: _Hook) -> None:
        super().__init__(worker, on_end, on_free)
        self._jobs: set[object] = set()
        self.blocks_consumer = self._pool.is_green

    def _apply_and_watch(self, *args: Any, callback: Any = None, **options: Any) -> Any:
        __traceback_hide__ = True
        key = object()

        def free_and_report(result: Any) -> None:
            __traceback_hide__ = True
            self._jobs.discard(key)
            self._report(callback, result)

        self._jobs.add(key)
        job = None
        try:
            job = self._apply(*args, callback=free_and_report, **options)
        finally:
            if job is None:  # The solo pool has already run the task.
                self._jobs.discard(key)
            else:
                compat.when_done(job, lambda _: self._end(key))
        return job

    def _end(self, key: object) -> None:
        self._jobs.discard(key)
        self._on_free()

    def free(self) -> int:
        return compat.pool_size(self._pool) - len(self._jobs)


def watch_slots(worker: Any, on_end: _Hook, on_free: _Hook) -> Slots:
    """Return the worker's slots.

    If they can be counted, ``on_end`` is called between a task's end and Celery's report of it. ``on_free``
    is called after that report, and whenever else a slot has become free.
    """
    pool = pool_name(worker)
    if pool == "gevent" or (pool in ("thread", "solo") and worker.use_eventloop):
        return _Jobs(worker, on_end, on_free)
    if pool == "prefork" and worker.use_eventloop and worker.pool_putlocks:
        return _Processes(worker, on_end, on_free)
    return Slots()
