"""Django's ``dumpdata`` command, extended to write encrypted fields as ciphertext."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandParser
from django.core.management.commands.dumpdata import Command as DumpData

from django_outbox.encryption.masking import opened_values, stored_values


class Command(DumpData):
    """Dump encrypted values as ciphertext, which needs no key, unless ``--plaintext`` is given."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add ``--plaintext`` to Django's arguments."""
        super().add_arguments(parser)
        parser.add_argument(
            "--plaintext",
            action="store_true",
            help="Decrypt encrypted fields and dump their values in plaintext.",
        )

    def handle(self, *app_labels: Any, plaintext: bool = False, **options: Any) -> Any:
        """Dump the data. With ``--plaintext``, fail if any value cannot be decrypted."""
        with opened_values() if plaintext else stored_values():
            return super().handle(*app_labels, **options)
