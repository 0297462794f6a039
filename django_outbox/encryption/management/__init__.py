"""Database errors in the commands for keys: one sentence, and no traceback.

The outbox's commands have one of their own, which knows the errors of each database; this app can be used
without the outbox.
"""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.management.base import CommandError
from django.db import InterfaceError, InternalError, OperationalError, ProgrammingError


def add_ignore_argument(parser: ArgumentParser) -> None:
    """Add ``--ignore``, with which an operator accepts a place that the command cannot inspect."""
    parser.add_argument(
        "--ignore",
        action="append",
        default=[],
        metavar="NAME",
        help="a schema, database alias or source that the command cannot inspect and that holds no"
        " values of this project; may be given several times",
    )


@contextmanager
def database_errors_in_words() -> Iterator[None]:
    """Raise ``CommandError`` for a database that is away, takes no writes, or has no tables yet.

    Also a decorator.
    """
    try:
        yield
    except (InterfaceError, InternalError, OperationalError, ProgrammingError) as error:
        # The driver's first line names servers and tables. What it says of rows comes below.
        reason = str(error).partition("\n")[0]
        raise CommandError(
            f"The database does not answer, takes no writes, or is to be migrated: {reason}"
        ) from error
