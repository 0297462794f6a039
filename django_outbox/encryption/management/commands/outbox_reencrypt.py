"""``outbox_reencrypt``: give every sealed value the primary key."""

from __future__ import annotations

from argparse import ArgumentParser
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.key_report import Undecryptable, find_unreadable, undecryptable
from django_outbox.encryption.keyrings import Keyring
from django_outbox.encryption.locations import Location
from django_outbox.encryption.management import add_ignore_argument, database_errors_in_words
from django_outbox.encryption.survey import survey, tables_of

#: How many failed rows are named; the rest is counted.
_NAMED = 20


class Command(BaseCommand):
    """Parses, calls and prints. May be stopped at any moment and started again."""

    help = (
        "Seal every value under the primary key, clear values of ALLOW_PLAINTEXT fields too. Safe"
        " while the system runs; fails while one value is left."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """The sources, the database, and the size of batches and pauses."""
        parser.add_argument(
            "sources",
            nargs="*",
            metavar="SOURCE",
            help="app.model.field, app.model, app, or a registered source; everything unless given",
        )
        parser.add_argument("--index", action="store_true", help="new blind-index tags too")
        parser.add_argument("--dry-run", action="store_true", help="open and count, write nothing")
        parser.add_argument(
            "--database", choices=list(connections), help="one database alias; all unless given"
        )
        parser.add_argument("--batch-size", type=int, default=500, help="rows a transaction (500)")
        parser.add_argument(
            "--pause", type=float, default=0.0, help="seconds to wait between batches (0)"
        )
        add_ignore_argument(parser)

    @database_errors_in_words()
    def handle(self, *args: Any, sources: list[str], **options: Any) -> None:
        """Run each source on each database; fail if anything is left."""
        if options["batch_size"] < 1 or options["pause"] < 0:
            raise CommandError("--batch-size must be at least 1, and --pause not below 0.")
        rings = _rings()
        wanted = options["database"]
        task = rotation.Task(
            index=options["index"],
            dry_run=options["dry_run"],
            limit=options["batch_size"],
            pause=timedelta(seconds=options["pause"]),
        )
        selected = _selected(sources)
        surveyed = survey(selected, ignore=options["ignore"])
        tasks = [
            (source, location if wanted is None else replace(location, alias=wanted))
            for source in selected
            for location in surveyed.found[source.name]
            if wanted is None or _is_in(source, location, wanted)
        ]
        if wanted is not None and not tasks:
            raise CommandError(
                f"The database {wanted!r} holds no values of these sources. A replica gets"
                " them from the one that it follows."
            )
        failed = _try_primary_key(tasks, rings)
        problems = [*map(str, surveyed.gaps), *(f"{each} {each.HINT}" for each in failed)]
        if any(each.is_total for each in failed):
            # With a wrong primary key, re-encrypting would move readable values under it.
            for source, location in tasks:
                with location.entered():
                    problems += map(str, find_unreadable(source, location.alias, rings))
            raise CommandError("\n".join([*problems, "Nothing was re-encrypted."]))
        left = 0
        for source, location in tasks:
            with location.entered():
                try:
                    there = replace(task, using=location.alias)
                    left += self.run(source, there, options["verbosity"], str(location))
                except EncryptionError as error:
                    problems.append(f"{source.name}: {error}")
                problems += map(str, find_unreadable(source, location.alias, rings))
        if left and not options["dry_run"]:
            problems.append(f"Not done: {left:,} values are left. They are named above.")
        if problems:
            raise CommandError("\n".join(problems))

    def run(self, source: rotation.Source, task: rotation.Task, verbosity: int, where: str) -> int:
        """One source on one database. Returns how many values are left."""

        def report(step: rotation.Step) -> None:
            if verbosity > 1:
                self.stdout.write(f"  up to {step.after}: {step.changed:,} sealed")

        result = rotation.reencrypt(source, task, report)
        verb = "would be sealed anew" if task.dry_run else "sealed anew"
        self.stdout.write(
            f"{source.name} ({where}): {result.changed:,} {verb}, {result.left:,} left"
        )
        for pk, reason in list(result.failures.items())[:_NAMED]:
            self.stderr.write(f"  pk {pk}: {reason}")
        if len(result.failures) > _NAMED:
            self.stderr.write(f"  and {len(result.failures) - _NAMED:,} more")
        return result.left


def _is_in(source: rotation.Source, location: Location, alias: str) -> bool:
    """Return whether this alias leads to the same tables as the location."""
    with location.entered():
        return tables_of(source, alias) == tables_of(source, location.alias)


def _try_primary_key(
    tasks: list[tuple[rotation.Source, Location]], rings: list[Keyring]
) -> list[Undecryptable]:
    """Decrypt a sample of the values under the primary key, which the run itself would skip."""
    failed: list[Undecryptable] = []
    for ring in rings:
        if ring.name == conf.DEFAULT:
            kid = ring.primary.kid
            for source, location in tasks:
                with location.entered():
                    failed += (f for f in undecryptable(source, location, [kid]) if f.kid == kid)
    return failed


def _rings() -> list[Keyring]:
    """The rings that are there. One that is missing is an error where a value needs it."""
    rings: list[Keyring] = []
    for name in conf.RINGS:
        with suppress(EncryptionError):
            rings.append(conf.keyring(name))
    return rings


def _selected(names: list[str]) -> list[rotation.Source]:
    sources = rotation.sources()
    if not names:
        return sources
    chosen: list[rotation.Source] = []
    for name in names:
        wanted = name.lower()
        found = [s for s in sources if f"{s.name.lower()}.".startswith(f"{wanted}.")]
        if not found:
            known = ", ".join(source.name for source in sources)
            raise CommandError(f"{name!r} holds no sealed values. Sources: {known}.")
        chosen += [source for source in found if source not in chosen]
    return chosen
