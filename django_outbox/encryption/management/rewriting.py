"""The base class of ``outbox_reencrypt`` and ``outbox_decrypt``, which rewrite stored values."""

from __future__ import annotations

from argparse import ArgumentParser
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django.apps import apps
from django.core.management.base import CommandError
from django.db import connections

from django_outbox.encryption import rotation
from django_outbox.encryption.audit import AuditReport
from django_outbox.encryption.exceptions import EncryptionError, one_line
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.management import add_ignore_argument
from django_outbox.encryption.scanning.inventory import is_built_in
from django_outbox.encryption.scanning.locations import Location
from django_outbox.encryption.scanning.survey import survey, tables_of
from django_outbox.foundation.libraries.commands import StrictCommand, Tuning

#: The maximum number of failed rows to list. Further rows are only counted.
_NAMED = 20
#: The number of values between two lines of progress, if the output is not a terminal.
_LINE_EVERY = 10_000

#: The sources to rewrite, once for each database and tenant that holds them.
Work = list[tuple[rotation.Source, Location]]


class RewritingCommand(StrictCommand):
    """Finds the tables, rewrites them in batches, and prints the progress and the results."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the arguments that select the database and control the batches."""
        super().add_arguments(parser)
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
            action=Tuning,
            type=int,
            default=500,
            help="the number of rows per transaction (default: 500)",
        )
        parser.add_argument(
            "--pause",
            action=Tuning,
            type=float,
            default=0.0,
            help="seconds to wait between batches (default: 0)",
        )
        add_ignore_argument(parser)

    def verb(self, source: rotation.Source) -> str:
        """Return what happens to the source's values, for the output."""
        return "re-encrypted"

    def task(self, options: Mapping[str, Any]) -> rotation.Task:
        """Return the options of the batches, or raise ``CommandError`` if they are invalid."""
        if options["batch_size"] < 1 or options["pause"] < 0:
            raise CommandError("--batch-size must be at least 1, and --pause must not be negative.")
        return rotation.Task(
            dry_run=options["dry_run"],
            limit=options["batch_size"],
            pause=timedelta(seconds=options["pause"]),
        )

    def locate(
        self, selected: Sequence[rotation.Source], options: Mapping[str, Any]
    ) -> tuple[Work, list[str]]:
        """Return where the sources' values are, and what could not be inspected."""
        wanted = options["database"]
        surveyed = survey(selected, ignore=options["ignore"])
        work = [
            (source, location if wanted is None else replace(location, alias=wanted))
            for source in selected
            for location in surveyed.found[source.name]
            if wanted is None or _is_in(source, location, wanted)
        ]
        if wanted is not None and not work:
            raise CommandError(
                f"The database {wanted!r} holds no values of these sources. If it is a"
                " replica, run the command on its primary database."
            )
        return work, list(map(str, surveyed.gaps))

    def rewrite(
        self, work: Work, task: rotation.Task, verbosity: int, action: AuditReport
    ) -> list[str]:
        """Rewrite the values table by table, count them in ``action``, and return the problems."""
        tables = defaultdict(list)
        for source, location in work:
            table = source.field.model if isinstance(source, rotation.FieldSource) else source.name
            tables[table, location].append(source)
        problems: list[str] = []
        left = 0
        for (_, location), together in tables.items():
            there = replace(task, using=location.alias)
            try:
                with location.entered():
                    results = self._with_progress(together, there, verbosity, action)
            except EncryptionError as error:
                problems += (f"{source.name}: {error}" for source in together)
                continue
            for source, result in zip(together, results, strict=True):
                has_work = result.changed or result.left or result.failures
                if has_work or verbosity > 1 or not is_built_in(source.name):
                    self._print(source, location, result, task)
                action.skipped += result.left
                left += result.left
        if left and not task.dry_run:
            values = "1 value is" if left == 1 else f"{left:,} values are"
            problems.append(
                f"Not done: {values} left. Fix any rows that are listed above, and run the command again."
            )
        return problems

    def _with_progress(
        self,
        together: list[rotation.Source],
        task: rotation.Task,
        verbosity: int,
        action: AuditReport,
    ) -> list[rotation.Result]:
        is_on_terminal = verbosity == 1 and self.stderr.isatty()
        verb = self.verb(together[0])

        def report(step: rotation.Step) -> None:
            action.count += step.changed
            if is_on_terminal:
                self.stderr.write(f"\r{action.count:,} values …\x1b[K", ending="")
                self.stderr.flush()
            elif verbosity > 1:
                self.stdout.write(f"  up to {one_line(step.after)}: {step.changed:,} {verb}")
            elif verbosity and action.count % _LINE_EVERY < step.changed:
                self.stdout.write(f"  {action.count:,} values so far")
                self.stdout.flush()

        results = rotation.reencrypt_together(together, task, report)
        if is_on_terminal:
            self.stderr.write("\r\x1b[K", ending="")
        return results

    def warn_of_inherited_columns(self, names: list[str]) -> None:
        """Name the columns that a selected model has only through its parent, as they are left out."""
        selected = tuple(f"{name.lower()}." for name in names)
        columns = {
            rotation.FieldSource(field).name
            for model in apps.get_models()
            for field in model._meta.fields
            if isinstance(field, EncryptedField)
            and f"{model._meta.label_lower}.{field.name.lower()}.".startswith(selected)
        }
        left_out = sorted(each for each in columns if not f"{each.lower()}.".startswith(selected))
        if left_out:
            self.stderr.write(
                f"Inherited columns are left out unless you name them: {' '.join(left_out)}"
            )

    def _print(
        self, source: rotation.Source, where: Location, result: rotation.Result, task: rotation.Task
    ) -> None:
        outcome = f"{result.changed:,} {self.verb(source)}, {result.left:,} left"
        if task.dry_run:  # It leaves every value, so that number would say nothing.
            outcome = f"{result.changed:,} would be {self.verb(source)}"
            if result.failures:
                outcome += f", {len(result.failures):,} would fail"
        self.stdout.write(f"{source.name} ({where}): {outcome}")
        for pk, reason in list(result.failures.items())[:_NAMED]:
            self.stderr.write(one_line(f"  pk {pk}: {reason}"))
        if len(result.failures) > _NAMED:
            self.stderr.write(f"  and {len(result.failures) - _NAMED:,} more")


def _is_in(source: rotation.Source, location: Location, alias: str) -> bool:
    """Return whether the database ``alias`` and ``location`` lead to the same tables of ``source``.

    The aliases may differ, because two aliases can refer to the same database.
    """
    with location.entered():
        return tables_of(source, alias) == tables_of(source, location.alias)


def selected_sources(names: list[str]) -> list[rotation.Source]:
    """Return the sources with these names or prefixes, or all sources if there is no name."""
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
