"""Logging helpers that describe errors without their values."""

from __future__ import annotations

import logging
import os
import sys
import sysconfig
import traceback
from dataclasses import dataclass
from inspect import currentframe
from pathlib import PurePath
from types import TracebackType
from typing import Final

#: The path prefixes of the standard library and of installed packages.
_INSTALLED: Final = (
    "<frozen",
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
)
#: The path prefix of this package, which is elsewhere if it is vendored or installed as editable.
_PACKAGE: Final = f"{PurePath(__file__).parents[2]}{os.sep}"
#: The packages through which a worker calls a handler.
_CALLERS: Final = frozenset(
    {"django_outbox", "django", "django_tasks", "celery", "asgiref", *sys.stdlib_module_names}
)


@dataclass(frozen=True, slots=True, repr=False)
class Traceback:
    """An argument of a log call that is written as the exception's traceback, on several lines.

    The filter in foundation/logs/safety.py adds the exception's message if the settings allow it.
    """

    error: BaseException

    def __str__(self) -> str:
        return where_raised(self.error)


def package_loggers() -> list[logging.Logger]:
    """Return the loggers of this package that exist so far."""
    found = list(logging.root.manager.loggerDict.items())
    return [
        logger
        for name, logger in found
        if name.partition(".")[0] == "django_outbox" and isinstance(logger, logging.Logger)
    ]


def message_count_text(count: int) -> str:
    """Return a count as text, such as ``1 message`` or ``41,200 messages``."""
    return "1 message" if count == 1 else f"{count:,} messages"


def class_name(error: BaseException) -> str:
    """Return the name of the exception's class, with its module unless it is a built-in class.

    The exception's message is left out because it may contain personal data.
    """
    kind = type(error)
    return (
        kind.__qualname__
        if kind.__module__ == "builtins"
        else f"{kind.__module__}.{kind.__qualname__}"
    )


def where_raised(error: BaseException) -> str:
    """Return the traceback from the project's code on, without the exception's message.

    The message may contain personal data.
    """
    return "".join(traceback.format_tb(from_project_code(error.__traceback__))).rstrip()


def from_project_code(stack: TracebackType | None) -> TracebackType | None:
    """Return the traceback without the frames that lead to the project's code.

    If the project is installed like a library, its code is the first that a consumer calls and that
    is not part of a task framework. A traceback without any such code is returned whole.
    """
    entry, called, is_in_consumer = stack, None, False
    while entry is not None:
        module = str(entry.tb_frame.f_globals.get("__name__", ""))
        is_in_consumer |= module.startswith("django_outbox.consumers.")
        if module.partition(".")[0] not in _CALLERS:
            if not entry.tb_frame.f_code.co_filename.startswith(_INSTALLED):
                return entry
            called = called or (entry if is_in_consumer else None)
        entry = entry.tb_next
    return called or stack


def raised_at(error: BaseException, parts: int = 1) -> str:
    """Return the innermost line of project code in the traceback, such as ``handlers.py:42``.

    Project code is preferred because one line in a library raises errors for many callers. If the
    traceback has no project code, return the line that raised the exception. If the exception has
    no traceback, return an empty string.

    ``parts`` is the number of trailing components of the file's path to include.
    """
    places = [(f.f_code.co_filename, line) for f, line in traceback.walk_tb(error.__traceback__)]
    own = [place for place in places if not place[0].startswith((*_INSTALLED, _PACKAGE))]
    return "".join(
        f"{PurePath(*PurePath(name).parts[-parts:]).as_posix()}:{line}"
        for name, line in (own or places)[-1:]
    )


def forget_frames(*errors: BaseException | None) -> None:
    """Remove the tracebacks of exceptions and their causes, so that nothing keeps their local variables.

    A cause that an outer function is still handling stays as it is.
    """
    left, seen = [each for each in errors if each is not None], set[int]()
    outer = [frame for frame, _ in traceback.walk_stack(currentframe())][2:] if left else []
    while left:
        if id(error := left.pop()) not in seen:
            seen.add(id(error))
            BaseException.with_traceback(error, None)  # Its class may be a frozen dataclass.
            args = error.args if isinstance(error.args, tuple) else ()
            if args and args[0] is error:  # Celery's Retry would keep itself and its call alive.
                error.args = args[1:]
            causes = error.__cause__, error.__context__, *args
            linked = (it for it in causes if isinstance(it, BaseException))
            left += (it for it in linked if getattr(it.__traceback__, "tb_frame", 0) not in outer)
            left += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
