"""``manage.py outbox_tenant``: run another command for one tenant or for every tenant."""

from __future__ import annotations

from argparse import REMAINDER, ArgumentParser
from typing import Any

from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError
from django.db import Error as DatabaseError

from django_outbox.encryption.tenancy import UnknownTenant, configured
from django_outbox.logs import class_name
from django_outbox.management.arguments import database_errors_in_words


class Command(BaseCommand):
    """Runs another command for one tenant or for each.

    If it fails with a ``CommandError`` or a database error, it still runs for the remaining
    tenants, and the failures are reported at the end.
    """

    help = (
        "Run another command with a tenant active, for tenants that have an outbox of their own. For"
        " example: outbox_tenant --all outbox_stats --max-age 5m"
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        chosen = parser.add_mutually_exclusive_group(required=True)
        chosen.add_argument("--name", help="The name of one tenant.")
        chosen.add_argument("--all", action="store_true", help="Every tenant, one after another.")
        parser.add_argument("command", help="The command to run.")
        parser.add_argument("arguments", nargs=REMAINDER, help="The arguments of that command.")

    @database_errors_in_words()
    def handle(self, *args: Any, command: str, arguments: list[str], **options: Any) -> None:
        hook = configured()
        if hook is None:
            raise CommandError("This project has no tenants. Set OUTBOX_TENANTS.")
        failures: list[str] = []
        returncode = 0
        for name in list(hook.names()) if options["all"] else [options["name"]]:
            if options["all"]:
                self.stderr.write(f"Tenant {name}:", style_func=str)
            try:
                with hook.activate(name):
                    streams = {key: options[key] for key in ("stdout", "stderr") if key in options}
                    call_command(command, *arguments, **streams)
            except (CommandError, UnknownTenant, DatabaseError) as error:
                # The text of a database error may quote a row.
                reason = class_name(error) if isinstance(error, DatabaseError) else error
                failures.append(f"{name}: {reason}")
                returncode = max(returncode, getattr(error, "returncode", 1))
        if failures:
            raise CommandError("\n".join(failures), returncode=returncode)
