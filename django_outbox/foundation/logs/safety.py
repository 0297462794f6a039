"""Escape untrusted text in the log records of this package.

Topics, ids, routing keys and reasons come from other services. A line break in one of them would
forge a log line, and an escape sequence would control the reader's terminal. Format strings are not
escaped, so pass untrusted text as an argument or in ``extra``.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from typing import Final

from django_outbox.foundation.libraries.loggers import lasting_logger
from django_outbox.foundation.logs import Traceback, package_loggers
from django_outbox.foundation.logs.error_details import error_traceback, shows_details
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.logs.text import printable

#: The attributes of every record. The others come from ``extra``.
_STANDARD: Final = frozenset(vars(logging.makeLogRecord({})))
#: The end of a text that an option's value or a command's argument follows.
_IN_COMMAND: Final = re.compile(r"(?<![\w-])(?:--?[A-Za-z][\w-]*|outbox_\w+)[ =]\S*$")
_WITHHELD: Final = (
    " (Its text is hidden, because it may contain personal data. To log it, set"
    ' OUTBOX["SHOW_ERROR_DETAILS"] = True.)'
)


def get_logger(name: str) -> logging.Logger:
    """Return the logger with this name, which escapes control characters in its records.

    Each logger needs its own filter, because a filter does not see the records of a logger's children,
    and the handlers belong to the project.
    """
    logger = lasting_logger(name)
    logger.addFilter(_escape_record)
    return logger


def install() -> None:
    """Add the filter to the loggers of this package that were not created with ``get_logger``.

    These belong to modules that must not import this one, and to a project's own transports.
    """
    for name in (
        "django_outbox.encryption",
        "django_outbox.libraries",
        "django_outbox.publishers.base",
    ):
        get_logger(name)
    for logger in package_loggers():
        get_logger(logger.name)


def _escape_record(record: logging.LogRecord) -> bool:
    if not record.args:
        record.msg = _escaped(record.msg)
    elif isinstance(record.args, tuple):
        record.args = tuple(map(_escaped, _with_shown_names(record)))
    else:
        record.args = {name: _escaped(value) for name, value in record.args.items()}
    for name in vars(record).keys() - _STANDARD:
        setattr(record, name, _escaped(getattr(record, name)))
    return True


def _with_shown_names(record: logging.LogRecord) -> Iterator[object]:
    """Yield the arguments with names for people. Command lines and the record's attributes keep stored names."""
    names = getattr(record, "consumer", None), getattr(record, "queue", None)
    texts = str(record.msg).replace("%%", "").split("%")
    for number, value in enumerate(record.args or (), 1):
        if isinstance(value, str) and value in names and shown_name(value) != value:
            yield value if _IN_COMMAND.search("%".join(texts[:number])) else shown_name(value)
        else:
            yield value


def _escaped(value: object) -> object:
    """Return the value's text in escaped form if it has unsafe characters, or else the value itself.

    A ``Traceback`` argument is replaced with the text of its traceback.
    """
    if isinstance(value, Traceback):
        return error_traceback(value.error) + ("" if shows_details() else _WITHHELD)
    # The text of a container is made with repr(), which escapes.
    if value is None or isinstance(value, int | float | bytes | dict | list | tuple):
        return value
    text = str(value)
    safe = printable(text)
    return value if safe == text else safe
