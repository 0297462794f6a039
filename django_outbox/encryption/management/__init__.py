"""Helpers that the key management commands share.

The outbox's commands have their own handler for database errors. It is not used here, because this
app must work without the outbox.
"""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.management.base import CommandError
from django.db import InterfaceError, InternalError, OperationalError, ProgrammingError


def add_ignore_argument(parser: ArgumentParser) -> None:
    """Add ``--ignore``, which names a schema, database or source that need not be inspected."""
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
    """Turn the error of an unreachable, read-only or unmigrated database into ``CommandError``.

    This works as a context manager and as a decorator.
    """
    try:
        yield
    except (InterfaceError, InternalError, OperationalError, ProgrammingError) as error:
        # The first line of the driver's error names servers and tables. Later lines may quote rows.
        reason = str(error).partition("\n")[0]
        raise CommandError(
            f"The database is unreachable, is read-only, or has not been migrated: {reason}"
        ) from error
