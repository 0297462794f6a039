"""Describe an exception for logs, task results and command output.

The message of an exception can contain personal data, so it is included only if ``shows_details()``.
Only ``full_traceback()`` always includes it, for callers that encrypt the text.
Nothing that this module returns may be put into the headers of a broker's message, or into
``last_error``, which staff can read and search without the permission to reveal personal data.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from django.conf import settings

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox, is_interrupt
from django_outbox.foundation.logs import class_name, where_raised
from django_outbox.foundation.logs.text import printable, shortened

#: The maximum number of characters of an exception's message that are shown.
_MAX_MESSAGE: Final = 4000
#: The maximum number of chained or grouped exceptions that a traceback shows.
_MAX_EXCEPTIONS: Final = 20
#: The maximum size in bytes of the traceback that ``full_traceback()`` returns.
MAX_TRACEBACK: Final = 12_000
_HEADING: Final = "Traceback (most recent call last):"


def shows_details() -> bool:
    """Return whether logs and stored errors may include the messages of exceptions.

    This is ``OUTBOX["SHOW_ERROR_DETAILS"]``, which defaults to ``DEBUG``.
    """
    try:
        chosen = outbox_settings().show_error_details
    except ImproperlyConfiguredOutbox:
        return False
    return bool(settings.DEBUG) if chosen is None else chosen


def error_message(error: BaseException) -> str:
    """Return the exception's message as one line of safe text.

    Return an empty string unless ``OUTBOX["SHOW_ERROR_DETAILS"]`` allows exception messages.
    """
    return _message(error) if shows_details() else ""


def _message(error: BaseException) -> str:
    try:
        return printable(shortened(str(error).strip(), _MAX_MESSAGE))
    except BaseException as broken:  # It must not hide the failure that is being reported.
        if is_interrupt(broken):
            raise
        return "<str() of the exception failed>"


def error_summary(error: BaseException) -> str:
    """Return the exception's class name and message, such as ``KeyError: 'currency'``.

    The message is left out unless ``OUTBOX["SHOW_ERROR_DETAILS"]`` allows it.
    """
    return ": ".join(filter(None, (class_name(error), error_message(error))))


def error_traceback(error: BaseException) -> str:
    """Return the exception's traceback as text.

    Exception messages, notes, chained exceptions and the exceptions in a group are included only if
    ``OUTBOX["SHOW_ERROR_DETAILS"]`` allows them.
    """
    if shows_details():
        with suppress(Exception):  # The exception's notes may be broken.
            return "\n".join(_chained_lines(error, set()))
    return bare_traceback(error)


def bare_traceback(error: BaseException) -> str:
    """Return the exception's class and code locations as text, without any message."""
    return "\n".join(_own_lines(error, class_name(error)))


def full_traceback(error: BaseException) -> str:
    """Return the traceback as text, with exception messages even if the settings hide them.

    The text can contain personal data. If it exceeds ``MAX_TRACEBACK`` bytes, its middle is left
    out.
    """
    __traceback_hide__ = True
    text = "\n".join(_chained_lines(error, set())).replace("\0", "\\u0000")
    data = text.encode(errors="backslashreplace")
    if len(data) > MAX_TRACEBACK:
        head = MAX_TRACEBACK // 3
        data = data[:head] + b"\n[...]\n" + data[head + 7 - MAX_TRACEBACK :]
    return data.decode(errors="ignore")


def _own_lines(error: BaseException, summary: str) -> Iterator[str]:
    if error.__traceback__ is not None:
        yield _HEADING
        yield from where_raised(error).split("\n")
    yield printable(summary)


def _chained_lines(error: BaseException, seen: set[int]) -> Iterator[str]:
    """Yield the lines of a traceback. ``traceback.format_exception`` would not escape the messages."""
    if id(error) in seen or len(seen) >= _MAX_EXCEPTIONS:
        return
    seen.add(id(error))
    if error.__cause__ is not None:
        yield from _chained_lines(error.__cause__, seen)
        yield "The above exception was the direct cause of the following exception:"
    elif error.__context__ is not None and not error.__suppress_context__:
        yield from _chained_lines(error.__context__, seen)
        yield "During handling of the above exception, another exception occurred:"
    yield from _own_lines(error, ": ".join(filter(None, (class_name(error), _message(error)))))
    yield from (f"  {printable(str(note))}" for note in getattr(error, "__notes__", ()))
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from (f"  | {line}" for line in _chained_lines(member, seen))
