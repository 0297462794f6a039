"""``manage.py outbox_tenant``: run another command for one or every tenant, or retire a tenant."""

from __future__ import annotations

import signal
import socket
import threading
from argparse import REMAINDER, ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from django.core.management import call_command, get_commands, load_command_class
from django.core.management.base import CommandError
from django.db import Error as DatabaseError

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.libraries.commands import StrictCommand
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.orm.tenancy import UnknownTenant, configured
from django_outbox.management.arguments import database_errors_in_words
from django_outbox.management.process import ProcessCommand
from django_outbox.operations.tenants import Retirement, retire_tenant


class Command(StrictCommand):
    """Runs another command for one tenant or for each.

    If it fails with a ``CommandError`` or a database error, it still runs for the remaining
    tenants, and the failures are reported at the end.
    """

    help = (
        "Run another command with a tenant active, for tenants that have an outbox of their own. For"
        " example: outbox_tenant --all outbox_stats --max-age 5m"
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        chosen = parser.add_mutually_exclusive_group(required=True)
        chosen.add_argument("--name", help="The name of one tenant.")
        chosen.add_argument(
            "--all",
            action="store_true",
            help="Every tenant, one after another. The command must end by itself.",
        )
        chosen.add_argument(
            "--retire",
            metavar="NAME",
            help="Instead of running a command, end the waiting work of this deleted tenant, so that"
            " a new tenant can have its name. This cannot be undone.",
        )
        parser.add_argument("command", nargs="?", help="The command to run.")
        parser.add_argument("arguments", nargs=REMAINDER, help="The arguments of that command.")

    @database_errors_in_words()
    def handle(self, *args: Any, command: str | None, arguments: list[str], **options: Any) -> None:
        if (command is None) == (options["retire"] is None):
            raise CommandError("Pass a command after --name or --all, and none after --retire.")
        if command is None:
            self._retire(options["retire"])
            return
        hook = configured()
        if hook is None:
            raise CommandError("This project has no tenants. Set OUTBOX_TENANTS.")
        if options["all"]:
            _refuse_endless(command, arguments)
        names = list(hook.names()) if options["all"] else [options["name"]]
        failures: list[str] = []
        returncode = 0
        with _noticing_stop() if options["all"] else nullcontext(lambda: False) as was_stopped:
            for position, name in enumerate(names):
                if was_stopped():
                    left = len(names) - position
                    failures.append(f"Stopped by a signal before {name}. Tenants left: {left:,}.")
                    break
                if options["all"]:
                    self.stderr.write(f"Tenant {name}:", style_func=str)
                try:
                    with hook.activate(name):
                        streams = {k: options[k] for k in ("stdout", "stderr") if k in options}
                        call_command(command, *arguments, **streams)
                except (CommandError, UnknownTenant, DatabaseError) as error:
                    # The text of a database error may quote a row.
                    reason = class_name(error) if isinstance(error, DatabaseError) else error
                    failures.append(f"{name}: {reason}")
                    returncode = max(returncode, getattr(error, "returncode", 1))
        if failures:
            raise CommandError("\n".join(failures), returncode=returncode or 1)

    def _retire(self, name: str) -> None:
        try:
            done = retire_tenant(name)
        except (OutboxError, EncryptionError) as error:
            raise CommandError(str(error)) from error
        if done == Retirement():
            # This is no error, because a deleted tenant may have left nothing but broker messages.
            self.stdout.write(
                f"No waiting work and no persons' keys were found for {name!r}. Check the spelling."
                " If a tenant had this name, it is now retired.",
                style_func=self.style.WARNING,
            )
            return
        self.stdout.write(
            f"The tenant {name} is retired. Messages marked as dead: {done.messages:,}. Deliveries"
            f" marked as dead: {done.deliveries:,}. Persons' keys that are kept: {done.keys:,}."
        )


def _refuse_endless(name: str, arguments: list[str]) -> None:
    """Raise ``CommandError`` if this is one of the package's commands that run until stopped."""
    app = get_commands().get(name)
    if app is None:
        raise CommandError(f"Unknown command: {name!r}")
    command = load_command_class(app, name)
    if not (isinstance(command, ProcessCommand) or name == "outbox_stats"):
        return
    given = vars(command.create_parser("", name).parse_known_args(arguments)[0])
    if given.get("watch") or given.get("once") is False:
        remedy = "Remove --watch" if given.get("watch") else "Add --once"
        raise CommandError(
            f"{name} keeps running, so --all would never reach the second tenant. {remedy}, or start"
            f" one process for each tenant with: outbox_tenant --name NAME {name}"
        )


@contextmanager
def _noticing_stop() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether SIGTERM or SIGINT has arrived since its last call.

    A command that handles these signals returns as usual. Python reports each handled signal on the
    wakeup file descriptor, whichever handler is installed.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: False
        return
    reader, writer = socket.socketpair()

    def was_stopped() -> bool:
        numbers = set[int]()
        with suppress(BlockingIOError):
            while received := reader.recv(4096):
                numbers.update(received)
        return bool(numbers & {signal.SIGTERM, signal.SIGINT})

    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        try:
            yield was_stopped
        finally:
            signal.set_wakeup_fd(previous)
