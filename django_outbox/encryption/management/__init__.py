"""Helpers that the key management commands share.

The outbox's commands have their own handler for database errors. It is not used here, because this
app must work without the outbox.
"""

from __future__ import annotations

from argparse import SUPPRESS, ArgumentParser
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.db import InterfaceError, InternalError, OperationalError, ProgrammingError

from django_outbox.encryption.databases import alias_of
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.shards import shards
from django_outbox.foundation.orm.tenancy import UnknownTenant, detected


def accept_djangos_options(subcommand: ArgumentParser) -> None:
    """Accept the options of every Django command, such as ``--settings``, after a subcommand too."""
    # Without a default, an option that was given before the subcommand keeps its value.
    add = partial(subcommand.add_argument, default=SUPPRESS, help=SUPPRESS)
    add("-v", "--verbosity", action="store", type=int, choices=range(4))
    for option in ("--settings", "--pythonpath"):
        add(option, action="store")
    for option in ("--traceback", "--no-color", "--force-color"):
        add(option, action="store_true")


def add_ignore_argument(parser: ArgumentParser) -> None:
    """Add the option ``--ignore``, which excludes a schema, database or table from key scans."""
    parser.add_argument(
        "--ignore",
        action="append",
        default=[],
        metavar="NAME",
        help="a schema, database alias or source that the command cannot inspect and that holds no"
        " values of this project; may be given several times",
    )


def _database_of(error: Exception) -> str:
    """Return "database", followed by the alias of the one that raised the error if several are listed."""
    alias = alias_of(error) if len(shards.listed()) > 1 else None
    return f"database {alias!r}" if alias else "database"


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
            f"The {_database_of(error)} is unreachable, is read-only, or has not been migrated: {reason}"
            "\nIf this is a conflict with another transaction, run the command again."
        ) from error


@contextmanager
def errors_in_words() -> Iterator[None]:
    """Turn errors of the database, encryption, settings and tenants into ``CommandError``."""
    with database_errors_in_words():
        try:
            yield
        except (EncryptionError, ImproperlyConfigured, UnknownTenant) as error:
            raise CommandError(str(error)) from None


def add_tenant_arguments(parser: ArgumentParser) -> None:
    """Add ``--tenant`` and ``--no-tenant``, which say to which tenant the person belongs."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--tenant", metavar="NAME", help="the tenant that the person belongs to")
    group.add_argument(
        "--no-tenant",
        action="store_true",
        help="in a project with tenants: the person belongs to none of them",
    )


def chosen_tenant(options: Mapping[str, Any]) -> AbstractContextManager[object]:
    """Return a context manager that applies the option ``--tenant`` or ``--no-tenant``.

    Inside the block, the named tenant or no tenant is active. Without either option, the active
    tenant stays active.

    Raise ``CommandError`` if neither option is given and none of the project's tenants is active,
    because the command could then affect the wrong person. Also raise it for ``--tenant`` in a
    project without tenants.
    """
    hook, name = detected(), options["tenant"]
    if hook is None:
        if name is not None:
            raise CommandError("--tenant was given, but OUTBOX_TENANTS is not set.")
        return nullcontext()
    if name is not None or options["no_tenant"]:
        return hook.activate(name)
    if hook.current() is None:
        raise CommandError("This project has tenants. Pass --tenant NAME, or --no-tenant.")
    return nullcontext()


def confirm(consequence: str) -> None:
    """Ask the operator to type "yes", and raise ``CommandError`` for any other answer."""
    try:
        answer = input(f"{consequence}\nType 'yes' to continue: ")
    except EOFError:
        answer = ""
    if answer.strip() != "yes":
        raise CommandError("Nothing was changed. To run without this question, pass --noinput.")
