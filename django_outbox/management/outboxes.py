"""Let a command cover every outbox in ``OUTBOX["DATABASES"]``, or those that ``--database`` names."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import wraps
from typing import Any, cast

from django.core.management.base import BaseCommand, CommandError
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Model

from django_outbox.conf import outbox_settings, settings_problems
from django_outbox.databases import database_for, outbox_alias, serving
from django_outbox.databases.errors import describe_error, is_transient
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.deliveries.runners import Runner
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.management.output import lines
from django_outbox.runtime.stop import StopFlag

_INTERRUPTED = 130


def add_databases_argument(parser: ArgumentParser) -> None:
    """Add the option ``--database`` of a command that keeps running."""
    parser.add_argument(
        "--database",
        action="append",
        choices=list(connections),
        help="The alias of an outbox's database. Can be repeated. Default: all of"
        " OUTBOX['DATABASES'].",
    )


def served_aliases(options: Mapping[str, Any]) -> list[str]:
    """Return the aliases of the outboxes that a running command must serve."""
    given = options["database"]
    aliases = [given] if isinstance(given, str) else given or listed_aliases() or [outbox_alias()]
    if len(aliases := list(dict.fromkeys(aliases))) > 1 and not outbox_settings().databases:
        raise CommandError("To serve several databases, list them in OUTBOX['DATABASES'].")
    return aliases


def refuse_shared(model: type[Model], advice: str = "") -> None:
    """Raise ``CommandError`` if a tenant is active, but the command would cover other tenants' rows too."""
    if (tenant := confined_tenant(model)) is not None:
        raise CommandError(
            f"This command cannot be limited to the tenant {tenant!r}, which shares its tables with"
            " other tenants. Run it while no tenant is active, without outbox_tenant. It then applies"
            f" to all tenants. {advice}".rstrip()
        )


def in_each_outbox[Handle: Callable[..., None]](handle: Handle) -> Handle:
    """Decorate a command's ``handle()``, so that it runs once for each outbox, under its name.

    A ``CommandError`` in one database is raised after the command has run in all of them.
    """

    @wraps(handle)
    def handle_each(command: BaseCommand, *args: Any, **options: Any) -> None:
        given = options.get("database")
        if given or settings_problems() or not listed_aliases():
            with serving(given) if given else nullcontext():
                handle(command, *args, **options)
            return
        errors: dict[str, CommandError] = {}
        for alias in listed_aliases():
            command.stdout.write(f"Database {alias}:")
            try:
                with serving(alias):
                    database_for(alias).notice_lost_server()
                    handle(command, *args, **{**options, "database": alias})
            except CommandError as error:
                if error.returncode == _INTERRUPTED:
                    raise
                errors[alias] = error
        _raise_all(errors)

    return cast("Handle", handle_each)


def _raise_all(errors: Mapping[str, CommandError]) -> None:
    aliases_of: dict[str, list[str]] = {}
    for alias, error in errors.items():
        aliases_of.setdefault(str(error), []).append(alias)
    if errors:
        texts = (f"In {', '.join(aliases)}: {text}" for text, aliases in aliases_of.items())
        raise CommandError(
            lines(line for text in texts for line in text.splitlines()),
            returncode=min(each.returncode for each in errors.values()),
        )


class Outboxes:
    """The outboxes that one process serves."""

    def __init__(self, aliases: Sequence[str]) -> None:
        self.aliases = aliases
        self.failures: dict[str, Exception] = {}
        """The outages that ``run_due()`` has met, by alias."""

    def runners(self, create: Callable[[str], Sequence[Runner]]) -> list[Runner]:
        """Return the runners that ``create`` returns for each alias, each bound to its outbox."""
        if not outbox_settings().databases:
            return list(create(self.aliases[0]))
        return [_Bound(it, alias, self.failures) for alias in self.aliases for it in create(alias)]

    def refuse_failures(self, more: Mapping[str, Exception] | None = None) -> None:
        """Raise ``CommandError`` if a database was unavailable, here or according to ``more``."""
        text = "The database is unavailable ({}), so its messages were left for the next run."
        failures = {**self.failures, **(more or {})}
        _raise_all(
            {
                alias: CommandError(text.format(describe_error(error)))
                for alias, error in failures.items()
            }
        )


class _Bound:
    """A runner that serves one of several outboxes, and lets the others finish if its database is down."""

    def __init__(self, runner: Runner, alias: str, failures: dict[str, Exception]) -> None:
        self._runner, self._alias, self._failures = runner, alias, failures

    def run(self, stop: StopFlag) -> None:
        with self._serving():
            self._runner.run(stop)

    def run_due(self, stop: StopFlag) -> int:
        if self._alias not in self._failures:
            try:
                with self._serving():
                    return self._runner.run_due(stop)
            except DatabaseError as error:
                if not is_transient(error):
                    raise
                self._failures[self._alias] = error
        return 0

    @contextmanager
    def _serving(self) -> Iterator[None]:
        database_for(self._alias).notice_lost_server()
        try:
            with serving(self._alias):
                yield
        except DatabaseError as error:
            error.add_note(f"The outbox is in the database {self._alias!r}.")
            raise
