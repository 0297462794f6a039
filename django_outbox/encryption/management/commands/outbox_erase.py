"""The ``outbox_erase`` command, which erases a person or repeats erasures after a restore."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable
from functools import partial
from typing import Any

from django.core.management.base import CommandError

from django_outbox.encryption.audit import AuditReport, audited
from django_outbox.encryption.erasure import deleted_tenants, journal, leftovers, restores
from django_outbox.encryption.erasure.erasing import NOT_FOUND, erase, is_known, never_reached
from django_outbox.encryption.erasure.keys import databases_with_keys
from django_outbox.encryption.erasure.left_out import ADVICE, left_out
from django_outbox.encryption.erasure.places import Erasure
from django_outbox.encryption.erasure.restores import ID_IN_USE
from django_outbox.encryption.exceptions import EncryptionError, one_line
from django_outbox.encryption.keys.persons import key_rows
from django_outbox.encryption.management import (
    add_tenant_arguments,
    chosen_tenant,
    confirm,
    errors_in_words,
)
from django_outbox.encryption.scanning.locations import every_tenant, in_tenant
from django_outbox.encryption.shards import in_shard
from django_outbox.encryption.subjects import Subject
from django_outbox.foundation.libraries.commands import StrictCommand
from django_outbox.foundation.orm.tenancy import detected

#: The maximum number of persons to list for another database.
_NAMED = 20


class Command(StrictCommand):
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
        super().add_arguments(parser)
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
            "--all",
            action="store_true",
            help="with --again: also repeat the erasures of which no encrypted value is back, after"
            " restoring only the outbox or tables that your receivers clear",
        )
        parser.add_argument(
            "--apply-from",
            action="append",
            default=[],
            metavar="LABEL",
            help="with --again: also repeat the erasures of the other database that has this label",
        )
        parser.add_argument(
            "--dismiss-from",
            action="append",
            default=[],
            metavar="LABEL",
            help="with --again: never repeat here the erasures that the other database with this"
            " label has recorded so far",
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
        parser.add_argument(
            "--deleted-tenant",
            metavar="NAME",
            help="erase all persons of the deleted tenants that had this name, or only the given"
            " person. A tenant that has the name now is not affected",
        )

    @errors_in_words()
    def handle(self, *args: Any, subject: str | None, again: bool, **options: Any) -> None:
        """Erase the person, or with ``--again`` repeat the erasures that a restore has undone."""
        deleted, dry_run = options["deleted_tenant"], options["dry_run"]
        if again == (subject is not None or deleted is not None):
            raise CommandError("Pass either a person, such as customer:7, or --again.")
        self.shows_traceback = options["traceback"]
        self.shown_notes = set[tuple[str, str]]()
        if deleted is not None and (options["tenant"] is not None or options["no_tenant"]):
            raise CommandError("--deleted-tenant cannot be combined with --tenant or --no-tenant.")
        apply, dismiss = set(options["apply_from"]), set(options["dismiss_from"])
        self.repeats_all = options["all"]
        if (apply or dismiss or self.repeats_all) and not again:
            raise CommandError("--all, --apply-from and --dismiss-from need --again.")
        named = options["tenant"]
        if subject and named and detected() and not deleted_tenants.tenant_exists(named):
            deleted = named
        if deleted is not None:
            self.erase_deleted(deleted, None if subject is None else Subject.of(subject), options)
            return
        if subject is None:
            which = "erasures that a restore has undone"
            with audited("persons.erase", which, dry_run=dry_run) as action:
                self.again_everywhere(action, apply, dismiss, dry_run=dry_run)
            return
        person = Subject.of(subject)
        with chosen_tenant(options):
            others = left_out(person)
            if not (any(others.values()) or is_known(person)):
                unsearched = f" Not searched: {', '.join(others)}. {ADVICE}" if others else ""
                raise CommandError(
                    f"{person} was NOT found, so nothing was erased. Check the id"
                    f"{' and the tenant' if detected() else ''}. To block an id that has no data yet,"
                    f" call erase().{unsearched}"
                )
            if options["interactive"] and not dry_run:
                confirm(f"This erases {person} permanently.")
            with audited("persons.erase", f"one {person.kind}", dry_run=dry_run) as action:
                report = erase(person, dry_run=dry_run)
                action.count = 1
        if others:
            report.not_reached["other databases"] = f"Not searched: {', '.join(others)}. {ADVICE}"
        self.show(report)
        _require_journal(report)
        if holding := [alias for alias, has_key in others.items() if has_key]:
            raise CommandError(f"{person} is NOT erased in: {', '.join(holding)}. {ADVICE}")

    def erase_deleted(self, name: str, subject: Subject | None, options: dict[str, Any]) -> None:
        """Erase one person, or all persons, of the deleted tenants that had this name."""
        if not name or detected() is None:
            raise CommandError("--deleted-tenant needs a name, and a project with tenants.")
        dry_run = options["dry_run"]
        with in_tenant(None):
            persons = deleted_tenants.persons_of(name, subject)
            if not persons:
                state = "exists" if deleted_tenants.tenant_exists(name) else "does not exist"
                raise CommandError(
                    f"The tenant {name!r} {state}, and no deleted tenant of that name has left a key"
                    f" of {subject or 'any person'}. Nothing was erased. Check the spelling."
                )
            keys = key_rows().filter(tenant__in={tenant for tenant, _ in persons})
            deleted_tenants.refuse_keys_in_use(keys.filter(subject=subject) if subject else keys)
            whom = f"{subject or f'all {len(persons):,} persons'} of the deleted tenant {name!r}"
            if options["interactive"] and not dry_run:
                confirm(f"This erases {whom} permanently.")
            which = f"{f'one {subject.kind}' if subject else 'all persons'} of the deleted tenant {name}"
            with audited("persons.erase", which, dry_run=dry_run) as action:
                for tenant, person in persons:
                    # Searching the tables for each person of a whole tenant would take too long.
                    report = deleted_tenants.erase_person(
                        tenant, person, dry_run=dry_run, scrub=subject is not None
                    )
                    action.count += 1
                    if subject is not None:
                        self.show(report)
                    _require_journal(report)
        if subject is None:
            self.stdout.write(
                f"The keys of {whom} {'would be' if dry_run else 'are'} destroyed. Run outbox_reencrypt to"
                " remove their blind index tags from the shared tables."
            )

    def show(self, report: Erasure) -> None:
        """Print what was erased, and which stores may still hold the person's data."""
        verb = "would be erased" if report.dry_run else "is erased"
        is_found = report.had_key or report.erased
        note = (
            ""
            if is_found
            else " The person had no key: nothing was encrypted, or they were erased before."
        )
        if ID_IN_USE in report.not_reached:
            verb, note = "is NOT erased", ""
        elif NOT_FOUND in report.not_reached:
            verb, note = "was NOT found", ""
        self.stdout.write(f"{report.subject} {verb}.{note}")
        for place, count in report.erased.items():
            self.stdout.write(f"  {place}: {count:,}")
        # What applies to everybody is said only for the first person.
        general = never_reached([])
        notes = [it for it in report.not_reached.items() if it not in self.shown_notes]
        self.shown_notes.update(it for it in notes if it[0] in general)
        if notes:
            self.stdout.write("Not reached:")
        for place, explanation in notes:
            self.stdout.write(f"  {place}: {explanation}")

    def again_everywhere(
        self, action: AuditReport, apply: set[str], dismiss: set[str], *, dry_run: bool
    ) -> None:
        """Call ``again()`` in each shard, and raise the errors of all at the end."""
        aliases, problems = databases_with_keys(), []
        if len(aliases) > 1 and apply:
            raise CommandError(
                "--apply-from cannot tell which shard replaces that database. Run it with settings in"
                ' which OUTBOX["DATABASES"] and the routers name only that shard.'
            )
        for alias in aliases:
            if len(aliases) > 1:
                self.stdout.write(f"Database {alias}:")
            own = AuditReport(action.action, action.selection)
            try:
                with in_shard(alias):
                    self.again(own, apply, dismiss, dry_run=dry_run)
            except CommandError as error:
                problems.append(str(error))
            finally:
                action.count += own.count
        if problems:
            raise CommandError("\n".join(dict.fromkeys(problems)))

    def again(
        self, action: AuditReport, apply: set[str], dismiss: set[str], *, dry_run: bool
    ) -> None:
        """Repeat the erasures that a restore has undone, and add missing ones to the journal.

        ``apply`` and ``dismiss`` hold the labels of other databases. One erasure that fails does
        not stop the others. At the end, raise ``CommandError`` if the operator has more to do.
        """
        entries = journal.entries()
        _refuse_labels(apply, dismiss, entries)
        if not entries:
            self.warn(
                "The journal is empty or missing. If anybody has ever been erased, check the storage"
                ' that OUTBOX_ENCRYPTION["ERASURE_JOURNAL"] names, and run this command again.'
            )
        own, foreign = restores.undone(entries, apply)
        problems = self.repeat_all(own, action, dry_run=dry_run)
        dismissed = [each for each in foreign if each.label in dismiss]
        for each in () if dry_run else dismissed:
            restores.dismiss(each)
        # A repetition may have added entries.
        added = self.complete_journal(journal.entries(), dry_run=dry_run)
        verb = "would be" if dry_run else "were"
        self.stdout.write(
            f"{action.count:,} erasures {verb} repeated, and {added:,} {verb} added to the journal."
        )
        if entries and not self.repeats_all:
            self.stdout.write(
                "If you have restored only the outbox, or tables without a field that names a"
                " subject, run this command with --all."
            )
        if dismiss:
            self.stdout.write(f"{len(dismissed):,} erasures of other databases {verb} dismissed.")
        problems += (
            _question(label, [each for each in foreign if each.label == label])
            for label in sorted({each.label for each in foreign} - dismiss)
        )
        if problems:
            raise CommandError("\n".join(problems))

    def repeat_all(
        self, undone: list[restores.Undone], action: AuditReport, *, dry_run: bool
    ) -> list[str]:
        """Repeat the erasures whose keys are back, and then those whose rows are back.

        Return what is left to do.
        """
        self.not_found = set[str]()
        undone, refusals = restores.without_keys_in_use(undone)
        problems: list[str | None] = [*refusals]
        for each in undone:
            if rows := each.read():  # Otherwise complete_journal() reports the damaged files.
                erase_again = partial(restores.repeat, rows, dry_run=dry_run, is_restored=True)
                problems.append(self.repeat(rows[0].subject, erase_again, action))
        found = leftovers.find(every_tenant(), scan=True)
        if self.repeats_all:
            found += [each for each in leftovers.every_erasure(every_tenant()) if each not in found]
        for leftover in found:
            erase_again = partial(restores.repeat_leftover, leftover, dry_run=dry_run)
            problems.append(self.repeat(leftover.keys[0].subject, erase_again, action))
        if self.not_found:
            self.warn(
                f"{len(self.not_found):,} erased persons were not found. That is expected if their rows were"
                " deleted, or first stored after the backup. If the backup is from before their ids were"
                " assigned or changed, they are still readable under other ids. Find them with your records"
                " of their requests, and run outbox_erase with the id that each has now. If the ids are"
                " numbers, also advance your sequences past them. This warning may not be repeated."
            )
        return list(dict.fromkeys(filter(None, problems)))

    def repeat(
        self, subject: str, erase_again: Callable[[], Erasure], action: AuditReport
    ) -> str | None:
        """Repeat one erasure and print its report. Return what is left to do, if anything."""
        try:
            report = erase_again()
        except Exception as error:  # Receivers and custom places raise their own errors.
            if self.shows_traceback:
                raise
            reason = error if isinstance(error, EncryptionError) else type(error).__name__
            return (
                f"{subject} is NOT erased: {reason}\nFix the cause, and run this command"
                " again. With --traceback, it stops at the error and shows it."
            )
        self.show(report)
        action.count += 1
        if NOT_FOUND in report.not_reached:
            self.not_found.add(subject)
        if ID_IN_USE not in report.not_reached:
            return None
        return (
            f"The id {report.subject} is in use, possibly by somebody who got it after the restore. If it belongs to the"
            " erased person, run outbox_erase for it, which may send their last mail again. Note the id,"
            " because it may not be named again."
        )

    def complete_journal(self, entries: list[journal.Entry], *, dry_run: bool) -> int:
        """Record the erased keys that have no readable entry, and return their number."""
        added, damaged = restores.complete_journal(entries, dry_run=dry_run)
        for entry in damaged:
            advice = (
                "The database knows the key, so the entry is written again."
                if entry.key_id in added
                else "If it stays unreadable, find out who was erased, run outbox_erase for that"
                " person, and delete the file."
            )
            self.warn(f"{entry.names[0]} in the journal is damaged or cannot be read. {advice}")
        if missing := len(added - {entry.key_id for entry in damaged}):
            self.warn(f"The journal had no entry of this database for {missing:,} erased keys.")
        return len(added)

    def warn(self, text: str) -> None:
        """Print a warning, which does not make the command fail."""
        self.stderr.write(f"Warning: {text}", self.style.WARNING)


def _refuse_labels(apply: set[str], dismiss: set[str], entries: list[journal.Entry]) -> None:
    if apply & dismiss:
        raise CommandError("Pass a label either to --apply-from or to --dismiss-from, not to both.")
    if unknown := (apply | dismiss) - {entry.label for entry in entries if entry.label}:
        raise CommandError(
            f"The journal has no database with the label {min(unknown)!r}. To see the labels, run"
            " outbox_erase --again --dry-run."
        )


def _question(label: str, foreign: list[restores.Undone]) -> str:
    """Describe the erasures of another database, and the two ways to decide about them."""
    persons = [
        f"{row.subject} of the tenant {row.tenant}" if row.tenant else row.subject
        for each in foreign[:_NAMED]
        for row in each.read()[:1]
    ]
    more = " and others" if len(foreign) > _NAMED else ""
    return (
        f"{len(foreign):,} erasures were NOT repeated, because another database recorded them:"
        f" {one_line(foreign[0].entries[0].address())}. They are of {one_line(', '.join(persons))}{more}.\n"
        f"  If this database replaces that one, run: outbox_erase --again --apply-from {label}\n"
        f"  If that one is a staging or test database, run: outbox_erase --again --dismiss-from {label}"
    )


def _require_journal(report: Erasure) -> None:
    if not (report.dry_run or report.is_journalled):
        raise CommandError(
            "The person is erased, but the journal could not be written, so a restore would"
            " undo the erasure. Fix the journal's storage, and run outbox_erase --again."
        )
