"""Django's ``dumpdata`` command, extended to write encrypted fields as ciphertext."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.management.commands.dumpdata import Command as DumpData
from django.db import router

from django_outbox.encryption.keys.persons import active_tenant
from django_outbox.encryption.management.natural_keys import model_with_unusable_key
from django_outbox.encryption.masking import opened_values, stored_values
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.survey import locations_of
from django_outbox.foundation.orm.tenancy import detected

_KEYS = SubjectKey._meta.label_lower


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
        labels = {each.lower() for each in app_labels}
        if labels & {_KEYS, SubjectKey._meta.app_label}:
            self.check_keys(options["database"], are_named=_KEYS in labels)
        with opened_values() if plaintext else stored_values():
            if not plaintext and (model := model_with_unusable_key(labels, options)):
                raise CommandError(
                    f"The natural key of {model._meta.label} contains an encrypted value, so the dump"
                    " could not be loaded. Leave out --natural-primary and --natural-foreign, or"
                    " pass --plaintext."
                )
            return super().handle(*app_labels, **options)

    def check_keys(self, database: str, *, are_named: bool) -> None:
        """Refuse or warn if the dump would silently leave out persons' keys."""
        advice = "To dump the keys of all databases and tenants, run: outbox_keys dump DIRECTORY"
        is_left_out = not router.allow_migrate_model(database, SubjectKey)
        if is_left_out and are_named:
            raise CommandError(
                f"The persons' keys are in another schema or database, so the dump would be empty. {advice}"
            )
        if is_left_out or (not active_tenant() and detected() and locations_of(SubjectKey)[1:]):
            self.stderr.write(
                f"Warning: This dump lacks the persons' keys of other schemas or databases. {advice}",
                self.style.WARNING,
            )
