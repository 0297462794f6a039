"""The base class of all ``outbox_*`` commands, which decides what a repeated option means.

By default, argparse silently keeps only the last value. Here, an option collects its values
(``action="append"`` or ``"extend"``), is a ``Tuning``, or refuses a second value.

It reads private names of argparse, and the encryption app uses it without the rest of the package.
"""

from __future__ import annotations

import sys
from argparse import (
    Action,
    ArgumentError,
    ArgumentParser,
    Namespace,
    _AppendAction,
    _SubParsersAction,
)
from collections.abc import Iterator
from typing import Any
from uuid import UUID

from django.core.management.base import BaseCommand, CommandParser


class _OneValue(Action):
    """Stores an option's value, and refuses a different one on the same command line."""

    _given_in: Namespace | None = None

    def __call__(
        self,
        parser: ArgumentParser,
        namespace: Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        if self._given_in is namespace and getattr(namespace, self.dest) != values:
            self._repeated(values)
        self._given_in = namespace
        setattr(namespace, self.dest, values)

    def _repeated(self, value: object) -> None:
        raise ArgumentError(
            self, "takes only one value. Give it once, or run the command once for each value."
        )


class Tuning(_OneValue):
    """The action of an option that selects nothing, such as ``--batch-size``.

    Deployments override such an option by appending it, and their processes must still start.
    """

    def _repeated(self, value: object) -> None:
        sys.stderr.write(
            f"Warning: {self.option_strings[0]} is repeated. {value} replaces the earlier value.\n"
        )


class SubcommandParser(CommandParser):
    """The ``parser_class`` for the subcommands of a ``StrictCommand``."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.register("action", None, _OneValue)


class StrictCommand(BaseCommand):
    """A command that never silently drops the value of an option."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Make the options that are added after this call refuse a second value by default."""
        parser.register("action", None, _OneValue)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command. A keyword of ``call_command()`` may give one value instead of a list."""
        for name in _list_options(self.create_parser("", "")):
            if (value := options.get(name)) and isinstance(value, str | UUID):
                options[name] = [value]
        return super().execute(*args, **options)


def _list_options(parser: ArgumentParser) -> Iterator[str]:
    # argparse has no public list of a parser's options. call_command() reads them in the same way.
    for action in parser._actions:
        if isinstance(action, _AppendAction):
            yield action.dest
        elif isinstance(action, _SubParsersAction):
            for subcommand in action.choices.values():
                yield from _list_options(subcommand)
