"""``outbox_keys``: make, look at, export and give up keys."""

from __future__ import annotations

import json
import os
import time
from argparse import ArgumentParser
from collections.abc import Collection
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import close_old_connections

from django_outbox.encryption import conf, jwe, rotation
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.key_report import key_report
from django_outbox.encryption.keyrings import KEY_BYTES, Key, KeyState, entry_of
from django_outbox.encryption.management import add_ignore_argument, database_errors_in_words
from django_outbox.encryption.models import ExportedKey
from django_outbox.encryption.tenancy import UnknownTenant


class Command(BaseCommand):
    """Parses, calls and prints. Works without keys, tables or valid settings where it can."""

    help = "Make a key, see which keys are in use, export a topic's key, give a key up."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """One sub-command each."""
        actions = parser.add_subparsers(dest="action", required=True)
        generate = actions.add_parser("generate", help="print a new random key as a keyring entry")
        generate.add_argument("--kid", help="the key's id; today's date unless given")
        generate.add_argument(
            "--state",
            choices=[KeyState.PRIMARY.value, KeyState.RETIRED.value],
            default=KeyState.PRIMARY.value,
            help="primary seals (the default); retired opens and searches",
        )
        status = actions.add_parser("status", help="the keys, and how many values name each")
        status.add_argument("--json", action="store_true", help="for programs")
        add_ignore_argument(status)
        export = actions.add_parser(
            "export", help="print a topic's key as a JWK; whoever has it opens the topic's members"
        )
        export.add_argument("--topic", required=True)
        export.add_argument("--kid", help="the root key's id; the primary one's unless given")
        export.add_argument(
            "--for",
            dest="recipient",
            default="",
            help="the service that gets it, which status then names until it has the next key too",
        )
        destroy = actions.add_parser(
            "destroy", help="give a key up for ever; refused while a value names it"
        )
        # Another name than --kid of the others: call_command() would mix them up.
        destroy.add_argument("given_up", metavar="KID")
        destroy.add_argument("--ring", choices=conf.RINGS, default=conf.DEFAULT)
        add_ignore_argument(destroy)

    @database_errors_in_words()
    def handle(self, *args: Any, action: str, **options: Any) -> None:
        """Call what the sub-command names."""
        try:
            match action:
                case "generate":
                    self.generate(options["kid"], KeyState(options["state"]))
                case "status":
                    self.status(as_json=options["json"], ignore=options["ignore"])
                case "export":
                    self.export(options["topic"], options["kid"], options["recipient"])
                case "destroy":
                    self.destroy(options["ring"], options["given_up"], options["ignore"])
        except (EncryptionError, ImproperlyConfigured, UnknownTenant) as error:
            raise CommandError(str(error)) from None

    def generate(self, kid: str | None, state: KeyState) -> None:
        """A key from the operating system's random source."""
        kid = kid or f"{datetime.now(UTC):%Y%m%d}"
        key = Key.of(kid, os.urandom(KEY_BYTES), state)
        self.stdout.write(entry_of(key))
        self.stderr.write(
            "Keep it where backups of the database are not, and add it to the keyring."
        )

    def export(self, topic: str, kid: str | None, recipient: str) -> None:
        """Print the topic's key, and note who gets it."""
        jwk = jwe.exported_jwk(conf.keyring(), topic, kid)
        if recipient:
            ExportedKey.objects.get_or_create(topic=topic, recipient=recipient, kid=jwk["kid"])
        self.stdout.write(json.dumps(jwk))

    def status(self, *, as_json: bool, ignore: Collection[str] = ()) -> None:
        """Print what there is. Fails where something is wrong."""
        report = key_report(ignore=ignore)
        if as_json:
            self.stdout.write(json.dumps(asdict(report), default=str, indent=2))
        else:
            self.stdout.write("\n".join(report.lines()))
        if report.problems:
            raise CommandError("; ".join(report.problems))

    def destroy(self, ring: str, kid: str, ignore: Collection[str] = ()) -> None:
        """Mark it destroyed, and say what has to be done by hand."""

        def wait(seconds: float) -> None:
            self.stderr.write(
                f"No value names {kid!r}. Waiting {seconds:.0f} seconds, until processes with an older"
                " keyring have noticed that they may not seal under it; then counting again."
            )
            try:
                time.sleep(seconds)
            finally:
                # Idle for so long, a connection may have been ended on the way to the server.
                close_old_connections()

        tombstone = rotation.destroy(ring, kid, wait, ignore=ignore)
        self.stdout.write(
            f"No value names {kid!r}. Put this in its place in the keyring {ring!r}, everywhere. When"
            " outbox_keys status then finds no value that names it, destroy every copy of the key:\n"
            f"{entry_of(tombstone)}"
        )
