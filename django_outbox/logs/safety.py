"""Escape untrusted text in the log records of this package.

Topics, ids, routing keys and reasons come from other services. A line break in one of them would
forge a log line, and an escape sequence would control the reader's terminal. Format strings are not
escaped, so pass untrusted text as an argument or in ``extra``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from django_outbox.logs import Traceback, package_loggers
from django_outbox.logs.error_details import error_traceback
from django_outbox.logs.text import printable

#: The attributes of every record. The others come from ``extra``.
_STANDARD: Final = frozenset(vars(logging.makeLogRecord({})))


@cache
def install() -> None:
    """Make all loggers of this package escape control characters, even loggers created later.

    A logger's filter does not see the records of its children, and the handlers belong to the project. The
    record factory is the only hook that runs for a new logger before its first record is handled.
    """
    for logger in package_loggers():
        logger.addFilter(_escape_record)
    logging.setLogRecordFactory(_adding_filter(logging.getLogRecordFactory()))


def _adding_filter(factory: Callable[..., logging.LogRecord]) -> Callable[..., logging.LogRecord]:
    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = factory(*args, **kwargs)
        if str(record.name).partition(".")[0] == "django_outbox":
            logging.getLogger(record.name).addFilter(_escape_record)
        return record

    return make_record


def _escape_record(record: logging.LogRecord) -> bool:
    if not record.args:
        record.msg = _escaped(record.msg)
    elif isinstance(record.args, tuple):
        record.args = tuple(map(_escaped, record.args))
    else:
        record.args = {name: _escaped(value) for name, value in record.args.items()}
    for name in vars(record).keys() - _STANDARD:
        setattr(record, name, _escaped(getattr(record, name)))
    return True


def _escaped(value: object) -> object:
    """Return the value's text in escaped form if it has unsafe characters, or else the value itself.

    A ``Traceback`` argument is replaced with the text of its traceback.
    """
    if isinstance(value, Traceback):
        return error_traceback(value.error)
    # The text of a container is made with repr(), which escapes.
    if value is None or isinstance(value, int | float | bytes | dict | list | tuple):
        return value
    text = str(value)
    safe = printable(text)
    return value if safe == text else safe
