"""``manage.py outbox_import``: move unsent rows from another outbox table into this outbox."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError
from django.utils.module_loading import import_string

from django_outbox.databases import outbox_alias
from django_outbox.management.arguments import (
    LEFT_ALONE,
    ProgressLine,
    errors_in_words,
)
from django_outbox.management.output import OutboxCommand
from django_outbox.operations.audit import audited
from django_outbox.operations.import_rows import check_rows, import_rows


class Command(OutboxCommand):
    """Enqueues an event for each row of another outbox and deletes the row in the same transaction."""

    help = (
        "Imports the rows of another outbox. For each row, it enqueues an event and deletes"
        " the row in the same transaction. Rows that another process has locked are skipped."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "rows",
            metavar="ROWS",
            help="Dotted path of a function that returns a queryset of the rows to import.",
        )
        parser.add_argument(
            "event",
            metavar="EVENT",
            help="Dotted path of a function that converts a row to an Event.",
        )
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="Convert each row to an event and count the rows, without enqueuing or deleting anything.",
        )

    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        rows = _function(options["rows"])()
        event_of = _function(options["event"])
        label = rows.model._meta.label
        with ProgressLine(self.stderr, options["verbosity"]) as progress:
            if options["dry_run"]:
                number = check_rows(rows, event_of, progress)
                self.stdout.write(f"Would import {number:,} rows of {label}.")
                return
            with audited("messages.import", label) as entry:
                import_rows(rows, event_of, progress.counting_in(entry))
                entry.skipped = left = rows.using(outbox_alias()).count()
        self.stdout.write(f"Imported {entry.count:,} rows of {label}.")
        if left:
            raise CommandError(
                f"{left:,} are locked by another process, possibly the old relay, and were"
                " skipped. Run this command again in a moment.",
                returncode=LEFT_ALONE,
            )


def _function(path: str) -> Any:
    try:
        return import_string(path)
    except ImportError as error:
        raise CommandError(f"{path!r} cannot be imported: {error}") from error
