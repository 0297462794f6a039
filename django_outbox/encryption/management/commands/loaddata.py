"""Django's ``loaddata`` command, extended to accept ciphertext for encrypted fields."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from django.core.management.base import CommandParser
from django.core.management.commands.loaddata import Command as LoadData
from django.core.serializers.base import DeserializationError

from django_outbox.encryption.debug import mask_field_value
from django_outbox.encryption.keys.persons import keys_may_follow
from django_outbox.encryption.masking import stored_values


class Command(LoadData):
    """Load fixtures. Ciphertext is verified and saved unchanged, and plaintext is encrypted."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add ``--plaintext`` to Django's arguments."""
        super().add_arguments(parser)
        parser.add_argument(
            "--plaintext",
            action="store_true",
            help="Treat every value of an encrypted field as plaintext, even if it looks"
            " encrypted.",
        )

    def handle(self, *fixture_labels: Any, plaintext: bool = False, **options: Any) -> Any:
        """Load the fixtures. With ``--plaintext``, treat every value as plaintext."""
        # Each database records its own fingerprints, under its own row ids, when it is migrated.
        options["exclude"] = [*options["exclude"], "django_outbox_encryption.KeyFingerprint"]
        with nullcontext() if plaintext else stored_values():
            try:
                return super().handle(*fixture_labels, **options)
            except DeserializationError as error:
                mask_field_value(error)
                raise

    def loaddata(self, fixture_labels: Any) -> None:
        """Load the fixtures, and roll them back if a value needs a per-person key that is missing.

        The keys are checked at the end, because a fixture may list them after the values.
        """
        with keys_may_follow(self.using):
            super().loaddata(fixture_labels)
