"""Count the free slots of a worker's pool. A slot is a process, thread or greenlet that runs one task."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from django_outbox.brokers.celery.durable import compat


class Slots:
    """The slots of a pool that is not watched. It takes every request, and queues it itself."""

    blocks_consumer = False
    """Whether Celery's consumer expects to wait while the pool is full."""
    is_flushed = False
    """Whether Celery drops the waiting requests when it loses its broker."""

    def free(self) -> int:
        """Return how many requests the pool would start at once."""
        return sys.maxsize

    def is_open(self) -> bool:
        """Return False if the worker is stopping, so that no further request may start."""
        return True


class _Processes(Slots):
    """The prefork pool, whose slots Celery counts with a semaphore."""

    is_flushed = True

    def __init__(self, worker: Any, on_free: Callable[[], None]) -> None:
        self._semaphore = worker.semaphore
        release = self._semaphore.release

        def release_and_tell() -> None:
            release()
            # The pool reports the task's end after this, and the report may decide who is next.
            worker.hub.call_soon(on_free)

        self._semaphore.release = release_and_tell

    def free(self) -> int:
        return int(self._semaphore.value)

    def is_open(self) -> bool:
        return not compat.is_stopping()


class _Jobs(Slots):
    """A pool of threads or greenlets, or the solo pool."""

    def __init__(self, pool: Any, on_free: Callable[[], None]) -> None:
        self._pool, self._on_free = pool, on_free
        self._jobs: set[object] = set()
        self.blocks_consumer = pool.is_green
        self._apply, pool.on_apply = pool.on_apply, self._apply_and_count

    def _apply_and_count(self, *args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        job = self._apply(*args, **kwargs)
        if job is not None:  # The solo pool has already run the task.
            self._jobs.add(key := object())
            compat.when_done(job, lambda _: self._end(key))
        return job

    def _end(self, key: object) -> None:
        self._jobs.discard(key)
        self._on_free()

    def free(self) -> int:
        return compat.pool_size(self._pool) - len(self._jobs)

    def is_open(self) -> bool:
        return bool(self._pool.active) and not compat.is_stopping()


def growth_of(consumer: Any) -> int:
    """Return how many slots the autoscaler may add. It does so only for requests that the worker already has."""
    largest = getattr(consumer.controller, "max_concurrency", None) if consumer else None
    return max(int(largest) - compat.pool_size(consumer.pool), 0) if largest else 0


def watch_slots(worker: Any, on_free: Callable[[], None]) -> Slots:
    """Return the worker's slots. If they can be counted, call ``on_free`` after each task."""
    pool = compat.pool_name(worker)
    if pool == "gevent" or (pool in ("thread", "solo") and worker.use_eventloop):
        return _Jobs(worker.pool, on_free)
    if pool == "prefork" and worker.use_eventloop and worker.pool_putlocks:
        return _Processes(worker, on_free)
    return Slots()
