"""The base class of commands that print untrusted text, such as topics, ids and reasons."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TextIO, cast

from django.core.management.base import CommandError, OutputWrapper, SystemCheckError

from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.libraries.commands import StrictCommand
from django_outbox.foundation.logs.text import printable


class Verbatim(str):
    """A string that an ``OutboxCommand`` prints without escaping, because its control characters are intended."""

    __slots__ = ()


def lines(texts: Iterable[str]) -> Verbatim:
    """Escape the control characters in each text, and join the texts with line breaks.

    An ``OutboxCommand`` prints the result as several lines, whereas it escapes the line breaks in a
    plain string.
    """
    return Verbatim("\n".join(map(printable, texts)))


def _escaped(text: str) -> str:
    return text if isinstance(text, Verbatim) else printable(text)


class _EscapingOutput(OutputWrapper):
    def write(  # type: ignore[override]  # OutputWrapper has this signature, its base class has not
        self,
        msg: str = "",
        style_func: Callable[[str], str] | None = None,
        ending: str | None = None,
    ) -> None:
        super().write(_escaped(msg), style_func, ending)


class OutboxCommand(StrictCommand):
    """Escapes line breaks and terminal controls in ``stdout`` and in the text of a ``CommandError``.

    Each ``write()`` is one line; use ``lines()`` for several. ``stderr`` is left alone, because Django's checks
    and the log write to it, and log records are escaped by foundation/logs/safety.py.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        # Django assigns stdout both in __init__() and, for call_command(stdout=…), in execute().
        if name == "stdout" and type(value) is OutputWrapper:
            value.ending = ""
            value = _EscapingOutput(cast("TextIO", value))
        super().__setattr__(name, value)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command, and escape control characters in a ``CommandError`` that it raises."""
        try:
            return super().execute(*args, **options)
        except CommandError as error:
            # These list one problem of the project's own settings on each line.
            is_own = isinstance(error, SystemCheckError) or isinstance(
                error.__cause__, ImproperlyConfiguredOutbox
            )
            if not is_own:
                error.args = tuple(_escaped(a) if isinstance(a, str) else a for a in error.args)
            raise
