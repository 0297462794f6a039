"""Leave this package's frames out of the traceback that a pool process sends to the worker's main process.

At a warm shutdown, Celery 5.7 may stop reading results, so a process blocks forever if its result is larger
than the pipe's buffer, which has 64 KB on Linux. billiard pickles the position of every instruction in each
frame. Celery's tracer alone takes about half of the buffer, and our frames would take the rest.

Logs, hooks, the result backend and Sentry get the traceback in the pool process, before it is pickled.
Celery's events get its text, which stays complete.
"""

from __future__ import annotations

from copy import copy
from typing import Any, Final

from billiard.einfo import ExceptionInfo

from django_outbox.brokers.celery import compat

_PACKAGE: Final = "django_outbox."
#: Its frame is left out too, which more than makes up for our lines in the text.
_TRACER: Final = "celery.app.trace"


def send_short_tracebacks() -> None:
    """Shorten the tracebacks that this process pickles for another process of its pool."""
    compat.pickle_for_pool(ExceptionInfo, _reduce)


def _reduce(einfo: Any) -> Any:
    entries = []
    entry = einfo.tb
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    if any(_module_of(entry).startswith(_PACKAGE) for entry in entries):
        einfo = copy(einfo)
        einfo.tb = _shortened(entries)
    return einfo.__reduce_ex__(2)


def _shortened(entries: list[Any]) -> Any:
    """Return a traceback with the other packages' entries, and the entry that has raised the exception."""
    *callers, traceback = entries
    for entry in reversed(callers):
        if not _module_of(entry).startswith((_PACKAGE, _TRACER)):
            caller = copy(entry)
            caller.tb_next = traceback
            traceback = caller
    return traceback


def _module_of(entry: Any) -> str:
    return str(entry.tb_frame.f_globals.get("__name__"))
