"""Query the database although other code has an event loop running in this thread.

Django refuses queries in such a thread, and gives it other connections. But in a gevent worker, all
tasks share one thread, so one task's ``asyncio.run()`` would affect them all. Some libraries, such
as Playwright, also leave their loop running after a task has returned.
"""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio import _get_running_loop, _set_running_loop
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

#: For each greenlet in ``hiding_event_loop()``, the loop to put in place at its next switch.
_swapped: Final[dict[Any, Any]] = {}


def is_async() -> bool:
    """Return whether Django refuses this thread's queries, because it runs an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return not os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")


def uses_greenlets() -> bool:
    """Return whether gevent has turned this process's threads into greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


@contextmanager
def hiding_event_loop() -> Iterator[None]:
    """Hide the thread's running loop from the block, but not from the greenlets that run meanwhile."""
    greenlet = sys.modules["greenlet"] if uses_greenlets() else None
    own = greenlet.getcurrent() if greenlet else None
    if own is None or own in _swapped:
        own = object()
    elif greenlet and not isinstance(greenlet.gettrace(), _Swapping):
        greenlet.settrace(_Swapping(greenlet.gettrace()))
    _swapped[own] = _get_running_loop()
    _set_running_loop(None)
    try:
        yield
    finally:
        _set_running_loop(_swapped.pop(own))


class _Swapping:
    """A trace function for greenlets. Only the latest one swaps, even if a profiler calls an earlier one."""

    _latest: _Swapping

    def __init__(self, earlier: Any) -> None:
        self._earlier = earlier
        _Swapping._latest = self

    def __call__(self, event: str, greenlets: tuple[Any, Any]) -> None:
        if self is self._latest:
            for greenlet in greenlets:
                if greenlet in _swapped:
                    loop = _swapped[greenlet]
                    _swapped[greenlet] = _get_running_loop()
                    _set_running_loop(loop)
        if self._earlier:
            self._earlier(event, greenlets)
