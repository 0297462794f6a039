"""The ``outbox_export`` command, which prints one person's data as JSON."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django_outbox.encryption.audit import audited
from django_outbox.encryption.erasure.erasing import export_subject
from django_outbox.encryption.erasure.left_out import ADVICE, left_out
from django_outbox.encryption.management import (
    add_tenant_arguments,
    chosen_tenant,
    errors_in_words,
)
from django_outbox.encryption.subjects import Subject
from django_outbox.foundation.libraries.commands import StrictCommand


class Command(StrictCommand):
    """Print a person's rows and stored messages."""

    help = "Print a person's rows and stored messages as JSON. The output is in plaintext."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the argument that names the person, and the options that choose the tenant."""
        super().add_arguments(parser)
        parser.add_argument("subject", metavar="KIND:ID", help="the person, such as customer:7")
        add_tenant_arguments(parser)

    @errors_in_words()
    def handle(self, *args: Any, subject: str, **options: Any) -> None:
        """Print the person's data as JSON. Fail without output if a value is unreadable."""
        __traceback_hide__ = True
        which = f"one {Subject.of(subject).kind}"
        with chosen_tenant(options), audited("persons.export", which) as action:
            exported = export_subject(subject)
            action.count = 1
            if others := left_out(Subject.of(subject)):
                exported["not_searched"] += [f"the database {alias}" for alias in others]
                self.stderr.write(
                    f"Databases that were not searched: {', '.join(others)}. {ADVICE}"
                )
        if not exported["data"] and not exported["erased"]:
            self.stderr.write("Nothing was found. Check the id, and the stores in 'not_searched'.")
        self.stdout.write(json.dumps(exported, indent=2))
