"""The ``outbox_reencrypt`` command, which re-encrypts stored values with the primary key."""

from __future__ import annotations

from argparse import ArgumentParser
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.audit import Report, audited
from django_outbox.encryption.exceptions import EncryptionError, one_line
from django_outbox.encryption.keys.keyrings import Keyring
from django_outbox.encryption.keys.report import Undecryptable, find_unreadable, undecryptable
from django_outbox.encryption.management import add_ignore_argument, database_errors_in_words
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import Location
from django_outbox.encryption.scanning.survey import locations_of, survey, tables_of
from django_outbox.encryption.subjects.rotation import NewKeys

#: The maximum number of failed rows to list. Further rows are only counted.
_NAMED = 20


class Command(BaseCommand):
    """Re-encrypt stored values. The command can be stopped at any time and started again."""

    help = (
        "Re-encrypt every value with the primary key, including the plaintext of fields in"
        " ALLOW_PLAINTEXT and the values of other libraries in fields with previously=. Safe to run"
        " while the application is running. Fails if any value is left."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the arguments that select the fields and the database, and control the batches."""
        parser.add_argument(
            "sources",
            nargs="*",
            metavar="SOURCE",
            help="app.model.field, app.model, app, or a registered source (default: all)",
        )
        parser.add_argument("--index", action="store_true", help="also recompute the blind indexes")
        parser.add_argument(
            "--new-keys",
            action="store_true",
            help="after a leak: first give a new key to each person whose key is older than the"
            " primary key of the keyring subjects",
        )
        parser.add_argument(
            "--dry-run", action="store_true", help="decrypt and count the values, but write nothing"
        )
        parser.add_argument(
            "--database",
            choices=list(connections),
            help="the database alias to process (default: all)",
        )
        parser.add_argument(
            "--batch-size",
            type=int,
            default=500,
            help="the number of rows per transaction (default: 500)",
        )
        parser.add_argument(
            "--pause", type=float, default=0.0, help="seconds to wait between batches (default: 0)"
        )
        add_ignore_argument(parser)

    @database_errors_in_words()
    def handle(self, *args: Any, sources: list[str], **options: Any) -> None:
        """Re-encrypt the stored values in each database, and fail if any value is left undone.

        A dry run writes nothing, so it does not fail merely because values are left.
        """
        if options["batch_size"] < 1 or options["pause"] < 0:
            raise CommandError("--batch-size must be at least 1, and --pause must not be negative.")
        rings = _rings()
        wanted = options["database"]
        task = rotation.Task(
            index=options["index"],
            dry_run=options["dry_run"],
            limit=options["batch_size"],
            pause=timedelta(seconds=options["pause"]),
        )
        selected = _selected(sources)
        if options["new_keys"]:
            selected = [_new_keys(), *selected]
            self.stdout.write(
                f"Persons' keys that were created under {conf.keyring(conf.SUBJECTS).primary.kid!r}"
                " are kept. If that key has leaked too, rotate the keyring subjects again."
            )
        surveyed = survey(selected, ignore=options["ignore"])
        tasks = [
            (source, location if wanted is None else replace(location, alias=wanted))
            for source in selected
            for location in surveyed.found[source.name]
            if wanted is None or _is_in(source, location, wanted)
        ]
        if wanted is not None and not tasks:
            raise CommandError(
                f"The database {wanted!r} holds no values of these sources. If it is a"
                " replica, run the command on its primary database."
            )
        failed = _try_primary_key(tasks, rings)
        problems = [*map(str, surveyed.gaps), *(f"{each} {each.hint}" for each in failed)]
        if any(each.is_total for each in failed):
            # The primary key may be the wrong key. Stop here, because re-encrypting would move
            # readable values under it.
            for source, location in tasks:
                with location.entered():
                    problems += map(str, find_unreadable(source, location.alias, rings))
            raise CommandError("\n".join([*problems, "Nothing was re-encrypted."]))
        with audited(
            "keys.reencrypt", ", ".join(sources) or "all sources", dry_run=task.dry_run
        ) as action:
            for source, location in tasks:
                with location.entered():
                    try:
                        there = replace(task, using=location.alias)
                        self.run(source, there, options["verbosity"], str(location), action)
                    except EncryptionError as error:
                        problems.append(f"{source.name}: {error}")
                    problems += map(str, find_unreadable(source, location.alias, rings))
            if (left := action.skipped) and not options["dry_run"]:
                problems.append(f"Not done: {left:,} values are left. See the rows listed above.")
            if problems:
                raise CommandError("\n".join(problems))

    def run(
        self,
        source: rotation.Source,
        task: rotation.Task,
        verbosity: int,
        where: str,
        action: Report,
    ) -> None:
        """Re-encrypt one field or other source of encrypted values in one database, and print the result.

        ``task`` holds the options and the database alias, and ``where`` names the database in the
        output. The numbers of changed and remaining values are added to ``action`` for the audit
        log.
        """
        shows_progress = verbosity == 1 and self.stderr.isatty()

        def report(step: rotation.Step) -> None:
            action.count += step.changed
            if shows_progress:
                self.stderr.write(f"\r{action.count:,} values …\x1b[K", ending="")
                self.stderr.flush()
            if verbosity > 1:
                self.stdout.write(f"  up to {one_line(step.after)}: {step.changed:,} re-encrypted")

        result = rotation.reencrypt(source, task, report)
        if shows_progress:
            self.stderr.write("\r\x1b[K", ending="")
        verb = "would be re-encrypted" if task.dry_run else "re-encrypted"
        if isinstance(source, NewKeys):
            verb = "would be created" if task.dry_run else "created"
        self.stdout.write(
            f"{source.name} ({where}): {result.changed:,} {verb}, {result.left:,} left"
        )
        for pk, reason in list(result.failures.items())[:_NAMED]:
            self.stderr.write(one_line(f"  pk {pk}: {reason}"))
        if len(result.failures) > _NAMED:
            self.stderr.write(f"  and {len(result.failures) - _NAMED:,} more")
        action.skipped += result.left


def _is_in(source: rotation.Source, location: Location, alias: str) -> bool:
    """Return whether the database ``alias`` and ``location`` lead to the same tables of ``source``.

    The aliases may differ, because two aliases can refer to the same database.
    """
    with location.entered():
        return tables_of(source, alias) == tables_of(source, location.alias)


def _try_primary_key(
    tasks: list[tuple[rotation.Source, Location]], rings: list[Keyring]
) -> list[Undecryptable]:
    """Decrypt a sample of the values that already use the primary key, and return the failures.

    Re-encryption normally skips these values, so it would not notice that the key is wrong.
    """
    failed: list[Undecryptable] = []
    for ring in rings:
        if ring.name == conf.DEFAULT:
            kid = ring.primary.kid
            for source, location in tasks:
                with location.entered():
                    failed += (f for f in undecryptable(source, location, [kid]) if f.kid == kid)
    return failed


def _new_keys() -> NewKeys:
    """Return the source that gives persons new keys, or refuse if ``subjects`` was not rotated."""
    try:
        ring = conf.keyring(conf.SUBJECTS)
    except EncryptionError as error:
        raise CommandError(f"--new-keys needs the keyring subjects: {error}") from None
    source = NewKeys()
    if len(ring.keys) == 1:
        for location in locations_of(SubjectKey):
            with location.entered():
                if source.has_seen_rotation(location.alias):
                    return source
        raise CommandError(
            f"No person's key is older than {ring.primary.kid!r}, the only key of the keyring"
            " subjects. Add a new primary key to that keyring first, so that the leaked key does not"
            " wrap the new keys. Nothing was changed."
        )
    return source


def _rings() -> list[Keyring]:
    """Return the keyrings that can be loaded, and skip the others without an error."""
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
            raise CommandError(f"{name!r} holds no encrypted values. Sources: {known}.")
        chosen += [source for source in found if source not in chosen]
    return chosen
