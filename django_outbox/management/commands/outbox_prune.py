"""``manage.py outbox_prune``: delete finished rows that are older than their retention period."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_outbox.foundation.libraries.commands import StrictCommand, Tuning
from django_outbox.management.arguments import (
    ProgressLine,
    add_database_argument,
    errors_in_words,
)
from django_outbox.management.outboxes import in_each_outbox
from django_outbox.models import AuditOutcome
from django_outbox.operations.audit import audited
from django_outbox.operations.prune import Pruned, prune


class Command(StrictCommand):
    """Deletes old rows and prints how many rows of each kind were deleted."""

    help = "Deletes messages, inbox rows and stored responses older than OUTBOX['RETENTION']."

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--dry-run", action="store_true", help="Count the rows without deleting them."
        )
        parser.add_argument(
            "--max-seconds",
            action=Tuning,
            type=float,
            default=None,
            help="Do not start deleting more rows after this many seconds.",
        )
        add_database_argument(parser)

    @in_each_outbox
    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        pruned = prune(dry_run=True) if options["dry_run"] else self._prune(options)
        verb = "Due" if options["dry_run"] else "Deleted"
        self.stdout.write(
            f"{verb}: {pruned.published} published, {pruned.discarded} discarded, {pruned.dead} dead;"
            f" {pruned.processed} inbox rows, {pruned.external_calls} external calls,"
            f" {pruned.responses} stored responses, {pruned.task_runs} results of tasks."
        )
        rare = {"message_keys": pruned.message_keys, "deliveries": pruned.deliveries}
        for name, number in {**rare, **pruned.others}.items():
            if number:
                self.stdout.write(f"{verb}: {number} {name.replace('_', ' ')}.")
        if pruned.partitions:
            verb = "would be dropped" if options["dry_run"] else "were dropped"
            self.stdout.write(f"Monthly partitions that {verb}: {pruned.partitions}.")
        if pruned.others_at_work:
            self.stderr.write("Skipped a database because another process is already pruning it.")
        if not pruned.is_complete:
            self.stderr.write(
                "The time limit was reached. Run the command again to delete the remaining rows."
            )

    def _prune(self, options: dict[str, Any]) -> Pruned:
        """Prune, and record the run in the audit log if it deleted anything.

        Scheduled runs that find nothing would otherwise flood the audit log.
        """
        deleted, pruned = 0, None

        def count(number: int) -> None:
            nonlocal deleted
            deleted = number
            progress.rows(number)

        try:
            with ProgressLine(self.stderr, options["verbosity"]) as progress:
                pruned = prune(max_seconds=options["max_seconds"], progress=count)
        finally:
            if deleted or (pruned and pruned.partitions):
                with audited("messages.prune", "rows older than their retention period") as entry:
                    entry.count = deleted
                    if pruned and pruned.partitions:
                        entry.details = f"Monthly partitions dropped: {pruned.partitions}."
                    if not (pruned and pruned.is_complete):
                        entry.outcome = AuditOutcome.PARTIAL
        return pruned
