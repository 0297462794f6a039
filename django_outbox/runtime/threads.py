"""Start threads that serve the caller's tenant, and wait for them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial
from math import inf
from time import monotonic
from typing import Final
from weakref import WeakSet

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.connecting import without_pools
from django_outbox.databases.errors import is_transient
from django_outbox.databases.event_loops import hiding_event_loop
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.orm.tenancy import UnknownTenant, configured
from django_outbox.observers import untraced
from django_outbox.runtime.stop import StopFlag

_WORKER: Final = "outbox worker"
#: The seconds between two attempts of a new thread to activate its tenant.
_ACTIVATION_INTERVAL: Final = 0.5
_given_up: WeakSet[threading.Thread] = WeakSet()


def in_parallel(calls: Sequence[Callable[[], object]], stop: StopFlag) -> None:
    """Make the first call in this thread and each other one in its own thread, and wait for all of them.

    If one raises an exception, ``stop`` is set, and the exception is raised here after the others have ended.
    """
    errors: list[BaseException] = []

    def guarded(call: Callable[[], object]) -> None:
        try:
            call()
        except BaseException as error:
            errors.append(error)
            stop.fail("an error in this process")

    threads = [start_thread(partial(guarded, call), _WORKER, stop.wait) for call in calls[1:]]
    guarded(calls[0])
    _join(threads, inf)
    if errors:
        raise errors[0]


def give_up_on(thread: threading.Thread) -> None:
    """Make ``in_parallel()`` stop waiting for a thread that will never end."""
    _given_up.add(thread)


def join_workers(seconds: float) -> None:
    """Wait up to ``seconds`` for the end of all threads that ``in_parallel()`` has started."""
    _join([thread for thread in threading.enumerate() if thread.name == _WORKER], seconds)


def _join(threads: Sequence[threading.Thread], seconds: float) -> None:
    until = monotonic() + seconds
    for thread in threads:
        while thread.is_alive() and thread not in _given_up and monotonic() < until:
            thread.join(0.2)


def start_thread(
    work: Callable[[], object], name: str, wait: Callable[[float], bool] | None = None
) -> threading.Thread:
    """Run ``work`` in a new daemon thread that inherits the caller's tenant and context variables.

    The thread is not traced, bypasses Django's connection pool, and closes its connections when it
    ends. It does nothing if the tenant has been deleted. Return the thread.

    Activating a tenant may need the database. While that is down, the thread calls ``wait(seconds)``
    and tries again, until ``wait`` returns True. Without ``wait``, the error ends the thread.
    """
    hook = configured()
    tenant = None if hook is None else hook.current()

    def activate(stack: ExitStack) -> bool:
        while hook is not None:
            try:
                with agenda.working():
                    stack.enter_context(hook.activate(tenant))
                break
            except UnknownTenant:
                return False  # The caller serves the same tenant, and reports its deletion.
            except DatabaseError as error:
                if wait is None or not is_transient(error):
                    raise
                connections.close_all()
                if wait(_ACTIVATION_INTERVAL):  # The caller's own queries report the outage.
                    return False
        return True

    @hiding_event_loop()  # Under gevent, the thread would see the loop of any task.
    def run() -> None:
        try:
            with untraced(), without_pools(), ExitStack() as stack:
                if activate(stack):
                    database_for(outbox_alias()).notice_lost_server()
                    work()
        finally:
            connections.close_all()

    thread = threading.Thread(target=copy_context().run, args=[run], name=name, daemon=True)
    thread.start()
    return thread
