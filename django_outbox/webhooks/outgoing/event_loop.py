"""Start an asyncio event loop in a thread of the operating system, also in a worker that uses gevent.

Under gevent, a ``threading.Thread`` is a greenlet. Django would see its event loop from every other
greenlet, and refuse their queries.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from importlib import import_module
from typing import Any

from django_outbox.context import start_detached


def start_loop(
    run: Callable[[asyncio.AbstractEventLoop], object], lookups: int
) -> tuple[asyncio.AbstractEventLoop, Callable[[], object]]:
    """Call ``run`` with a new loop in a new thread. Return the loop, and a function that waits for the end.

    The loop can resolve ``lookups`` names at once.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        pool = import_module("gevent.threadpool").ThreadPool(1)
        loop = pool.apply(asyncio.new_event_loop)  # Its selector belongs to the creating thread.
        loop.set_default_executor(_Greenlets())
        running = pool.spawn(run, loop)
        return loop, lambda: (running.wait(), pool.kill())
    loop = asyncio.new_event_loop()
    loop.set_default_executor(ThreadPoolExecutor(lookups, "webhook dns"))
    thread = threading.Thread(target=run, args=[loop], name="webhooks", daemon=True)
    start_detached(thread)
    return loop, thread.join


class _Greenlets(ThreadPoolExecutor):
    """Makes each call in a greenlet of the loop's thread. asyncio accepts only this base class."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future, loop = Future[Any](), asyncio.get_running_loop()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except Exception as error:
                    future.set_exception(error)
            # asyncio does not wake its loop for a result that comes from the loop's own thread.
            if not loop.is_closed():
                loop.call_soon_threadsafe(lambda: None)

        import_module("gevent").spawn(call)
        return future
