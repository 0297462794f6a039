"""The ``outbox_reencrypt`` command, which re-encrypts stored values with the primary key."""

from __future__ import annotations

from argparse import ArgumentParser
from contextlib import suppress
from dataclasses import replace
from typing import Any

from django.core.management.base import CommandError

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.audit import audited
from django_outbox.encryption.conversion.contexts import FormerContextSource
from django_outbox.encryption.conversion.lineage import Lineage
from django_outbox.encryption.erasure.rotation import NewKeys
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keys.keyrings import Keyring
from django_outbox.encryption.keys.report import (
    Undecryptable,
    find_unreadable,
    leftovers,
    undecryptable,
)
from django_outbox.encryption.management import database_errors_in_words
from django_outbox.encryption.management.rewriting import RewritingCommand, Work, selected_sources
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.inventory import (
    Inventory,
    in_this_project,
    is_built_in,
    not_counted,
    unseen_places,
)
from django_outbox.encryption.scanning.survey import Survey, locations_of, survey

_OTHER_CONTEXT = "If they were encrypted for another context, name it with --from-context."


class Command(RewritingCommand):
    """Re-encrypt stored values. The command can be stopped at any time and started again."""

    help = (
        "Re-encrypt every value with the primary key, including the plaintext of fields in"
        " ALLOW_PLAINTEXT and the values of other libraries in fields with previously=. Safe to run"
        " while the application is running. Fails if any value is left."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the arguments that select the sources, and say what to renew."""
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
            "--from-context",
            action="append",
            default=[],
            metavar="CONTEXT",
            help="also convert the values of one field that were encrypted for this context, such as"
            " that of a column which SQL has copied; may be given several times",
        )
        super().add_arguments(parser)

    def verb(self, source: rotation.Source) -> str:
        """Return what happens to the source's values, for the output."""
        if isinstance(source, FormerContextSource):
            return "converted from another context"
        return "created" if isinstance(source, NewKeys) else super().verb(source)

    @database_errors_in_words()
    def handle(self, *args: Any, sources: list[str], **options: Any) -> None:
        """Re-encrypt the stored values in each database, and fail if any value is left undone.

        A dry run writes nothing, so it does not fail merely because values are left.
        """
        task = replace(self.task(options), index=options["index"])
        rings = _rings()
        self.warn_of_inherited_columns(sources)
        selected = selected_sources(sources)
        converters = _converters(selected, options["from_context"], is_named=bool(sources))
        if options["new_keys"]:
            selected = [_new_keys(), *selected]
            self.stdout.write(
                f"Persons' keys that were created under {conf.keyring(conf.SUBJECTS).primary.kid!r}"
                " are kept. If that key has leaked too, rotate the keyring subjects again."
            )
        tasks, problems = self.locate(selected, options)
        failed = _try_primary_key([(converters.get(s.name, s), at) for s, at in tasks], rings)
        problems += (f"{each} {each.hint} {_OTHER_CONTEXT}" for each in failed)
        if any(each.is_total for each in failed):
            # The primary key may be the wrong key. Stop here, because re-encrypting would move
            # readable values under it.
            problems += _unreadable(tasks, rings)
            raise CommandError("\n".join([*problems, "Nothing was re-encrypted."]))
        with audited(
            "keys.reencrypt", ", ".join(sources) or "all sources", dry_run=task.dry_run
        ) as action:
            # Announced for all columns at once, so that the command waits for other processes once.
            for source, location in tasks:
                with location.entered(), suppress(EncryptionError):  # Rewriting reports the error.
                    there = replace(task, using=location.alias)
                    for build in rotation.index_builds([source], there).values():
                        build.announce()
            unfinished = []
            for work in (_conversions(tasks, converters, task), tasks):
                unfinished += self.rewrite(work, task, options["verbosity"], action)
            if not (action.count or action.skipped) and all(
                is_built_in(it.name) for it in selected
            ):
                self.stdout.write("There is nothing to re-encrypt.")  # No table was listed.
            problems += [*_unreadable(tasks, rings), *unfinished]
            for note in _kept_as_plaintext(selected):
                if sources:
                    problems.append(note)
                else:  # A key rotation must be able to succeed during a conversion.
                    self.stderr.write(note)
            try:
                self.print_inventory(selected, tasks, rings, options)
            except EncryptionError as error:
                problems.append(f"The remaining values could not be counted: {error}")
            if problems:
                raise CommandError("\n".join(problems))

    def print_inventory(
        self,
        selected: list[rotation.Source],
        tasks: Work,
        rings: list[Keyring],
        options: dict[str, Any],
    ) -> None:
        """Print what ``outbox_keys destroy`` would still find in these sources, and what it cannot see."""
        among = None if options["database"] is None else [options["database"]]
        if among is None:
            surveyed = survey(selected, everywhere=True, ignore=options["ignore"])
        else:
            surveyed = Survey()
            for source, location in tasks:
                surveyed.found[source.name].append(location)
        inventory = Inventory.take(selected, surveyed)
        if options["dry_run"]:
            self.stdout.write("This was a dry run, so nothing has changed.")
        for line in leftovers(inventory, rings):
            self.stdout.write(line, self.style.WARNING)
        unseen = in_this_project(unseen_places(among=among))
        self.stdout.write("\n".join(not_counted([*inventory.gaps, *unseen])))


def _converters(
    selected: list[rotation.Source], named: list[str], *, is_named: bool
) -> dict[str, FormerContextSource]:
    """Return a source for each field that has had another context, or for which one is named."""
    columns = [source for source in selected if isinstance(source, rotation.FieldSource)]
    if named and not (is_named and len(columns) == 1):
        raise CommandError("--from-context needs exactly one field. Name it as app.model.field.")
    if not columns:
        return {}
    lineage = Lineage.of_pending(None)
    return {
        source.name: FormerContextSource(source.field, former)
        for source in columns
        if (former := [*named, *lineage.former_contexts(source.field)])
    }


def _conversions(
    tasks: Work, converters: dict[str, FormerContextSource], task: rotation.Task
) -> Work:
    """Return the places that hold values of a former context."""
    work: Work = []
    for source, location in tasks:
        if converter := converters.get(source.name):
            with location.entered():
                if converter.remaining(replace(task, using=location.alias)):
                    work.append((converter, location))
    return work


def _kept_as_plaintext(selected: list[rotation.Source]) -> list[str]:
    return [
        f"{source.name}: its plaintext was not encrypted, because the column is in"
        ' OUTBOX_ENCRYPTION["WRITE_PLAINTEXT"]. To encrypt it, move it to ALLOW_PLAINTEXT first.'
        for source in selected
        if isinstance(source, rotation.FieldSource)
        and conf.writes_plaintext(source.field.seal_context)
    ]


def _unreadable(tasks: Work, rings: list[Keyring]) -> list[str]:
    problems: list[str] = []
    for source, location in tasks:
        with location.entered():
            problems += map(str, find_unreadable(source, location.alias, rings))
    return problems


def _try_primary_key(tasks: Work, rings: list[Keyring]) -> list[Undecryptable]:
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
