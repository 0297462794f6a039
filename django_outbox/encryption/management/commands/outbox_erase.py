"""The ``outbox_erase`` command, which erases a person or repeats erasures after a restore."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from django_outbox.encryption.audit import audited
from django_outbox.encryption.erasure import ID_IN_USE, erase, erase_again, journal
from django_outbox.encryption.erasure.places import Erasure
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.management import (
    add_tenant_arguments,
    chosen_tenant,
    confirm,
    database_errors_in_words,
)
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.survey import locations_of
from django_outbox.encryption.subjects import Subject
from django_outbox.encryption.tenancy import UnknownTenant


class Command(BaseCommand):
    """The command that erases a person.

    System checks are skipped, because after a restore one of them fails until ``--again`` has run.
    """

    help = (
        "Make every value that is encrypted with a person's key unreadable, and list the places"
        " that were not reached. This cannot be undone."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the argument that names the person, ``--again``, and the other options."""
        parser.add_argument(
            "subject", nargs="?", metavar="KIND:ID", help="the person, such as customer:7"
        )
        parser.add_argument(
            "--again",
            action="store_true",
            help="repeat the erasures in the journal that a restore has undone, for all tenants,"
            " and add missing erasures to the journal",
        )
        parser.add_argument(
            "--dry-run", action="store_true", help="show what would be erased, but change nothing"
        )
        parser.add_argument(
            "--noinput",
            "--no-input",
            action="store_false",
            dest="interactive",
            help="do not ask for confirmation",
        )
        add_tenant_arguments(parser)

    @database_errors_in_words()
    def handle(self, *args: Any, subject: str | None, again: bool, **options: Any) -> None:
        """Erase the person, or with ``--again`` repeat the erasures that a restore has undone."""
        if again == (subject is not None):
            raise CommandError("Pass either a person, such as customer:7, or --again.")
        try:
            if subject is None:
                which = "erasures that a restore has undone"
                with audited("persons.erase", which, dry_run=options["dry_run"]) as action:
                    action.count = self.again(dry_run=options["dry_run"])
                return
            person = Subject.of(subject)
            with chosen_tenant(options):
                if options["interactive"] and not options["dry_run"]:
                    confirm(f"This erases {person} permanently.")
                with audited(
                    "persons.erase", f"one {person.kind}", dry_run=options["dry_run"]
                ) as action:
                    report = erase(person, dry_run=options["dry_run"])
                    action.count = 1
        except (EncryptionError, ImproperlyConfigured, UnknownTenant) as error:
            raise CommandError(str(error)) from None
        self.show(report)
        if not (report.dry_run or report.is_journalled):
            raise CommandError(
                "The person is erased, but the journal could not be written, so a restore would"
                " undo the erasure. Fix the journal's storage, and run outbox_erase --again."
            )

    def show(self, report: Erasure) -> None:
        """Print what was erased, and which stores may still hold the person's data."""
        verb = "would be erased" if report.dry_run else "is erased"
        note = "" if report.had_key else " The person had no key: unknown, or erased before."
        if ID_IN_USE in report.not_reached:
            verb, note = "is NOT erased", ""
        self.stdout.write(f"{report.subject} {verb}.{note}")
        for place, count in report.erased.items():
            self.stdout.write(f"  {place}: {count:,}")
        if report.not_reached:
            self.stdout.write("Not reached:")
        for place, explanation in report.not_reached.items():
            self.stdout.write(f"  {place}: {explanation}")

    def again(self, *, dry_run: bool) -> int:
        """Repeat the erasures that a restore has undone, and return their number.

        Erasures that are missing from the erasure journal are also added to it. At the end, raise
        ``CommandError`` if data has been stored under an erased person's id since the restore and
        may belong to somebody else.
        """
        repeated = added = 0
        in_use = set[str]()
        for report in erase_again(dry_run=dry_run):
            self.show(report)
            repeated += 1
            if ID_IN_USE in report.not_reached:
                in_use.add(str(report.subject))
        recorded = journal.key_ids()
        for location in locations_of(SubjectKey):
            with location.entered():
                missing = journal.unrecorded(location.alias, recorded)
            added += len(missing)
            for row in () if dry_run else missing:
                journal.record(row)
        verb = "would be" if dry_run else "were"
        self.stdout.write(
            f"{repeated:,} erasures {verb} repeated, and {added:,} {verb} added to the journal."
        )
        if in_use:
            raise CommandError(
                f"These ids are in use again since the restore: {', '.join(sorted(in_use))}. Run"
                " outbox_erase for each one that still belongs to the erased person."
            )
        return repeated
