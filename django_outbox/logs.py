"""What log lines have in common: which message they belong to, and words for counts and errors."""

from __future__ import annotations

import logging
import sysconfig
import traceback
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

from django_outbox.context import current_context
from django_outbox.text import printable

#: Where the standard library and installed packages are.
_INSTALLED: Final = (
    "<frozen",
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
)


class ContextFilter(logging.Filter):
    """Gives every record ``correlation_id``, ``causation_id`` and ``consumer``; lets all of them pass.

    Empty strings outside of any handling. What a record brings along in ``extra`` is left as it is.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Fill the three attributes in."""
        context = current_context()
        for name in ("correlation_id", "causation_id", "consumer"):
            if not hasattr(record, name):
                setattr(record, name, printable(getattr(context, name)))
        return True


@dataclass(frozen=True, slots=True, repr=False)
class Traceback:
    """An argument of a log call that is written as the exception's traceback, on several lines.

    The filter in log_safety.py adds the exception's message if the settings allow it.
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


def messages_in_words(count: int) -> str:
    """``1 message``, ``41,200 messages``: for lines that people read."""
    return "1 message" if count == 1 else f"{count:,} messages"


def class_name(error: BaseException) -> str:
    """The exception's class, with its module where that tells anything. No text: it may hold values."""
    kind = type(error)
    return (
        kind.__qualname__
        if kind.__module__ == "builtins"
        else f"{kind.__module__}.{kind.__qualname__}"
    )


def where_raised(error: BaseException) -> str:
    """The traceback without the exception's text, which may hold values."""
    return "".join(traceback.format_tb(error.__traceback__)).rstrip()


def raised_at(error: BaseException) -> str:
    """The last line of the project's own code on the way to the error, as ``handlers.py:42``.

    Without any, the line that raised: one line of a library raises for many callers.
    """
    places = [(f.f_code.co_filename, line) for f, line in traceback.walk_tb(error.__traceback__)]
    own = [place for place in places if not place[0].startswith(_INSTALLED)]
    return "".join(f"{PurePath(name).name}:{line}" for name, line in (own or places)[-1:])


def forget_frames(error: BaseException | None) -> None:
    """Take the frames from an error and its causes: error reports show the variables of each."""
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__
