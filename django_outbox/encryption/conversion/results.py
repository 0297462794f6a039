"""Judge a column's stored values by the field that a run of ``migrate`` leaves for them.

Only the end of the run counts, because a later migration may correct an earlier one. If no Python or
SQL can change the values, the result is known before the run. Otherwise a sample from after the run
is compared with one from before it, so that the run is not blamed for older damage.

If the run fails at its end, only a single migration that runs in a transaction is rolled back, and
any others stay applied. Values that were already unreadable, forbidden plaintext, and a blind index
that has lost rows or a constraint cause only a warning.

There are too many ways to rename or copy a column to guard each operation, so a sample is decrypted
instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from django.apps import apps as project
from django.db import DatabaseError, connections, router, transaction
from django.db.migrations import Migration

from django_outbox.encryption.autodetector import fields_named_by
from django_outbox.encryption.conversion import samples, stored_checks
from django_outbox.encryption.conversion.alterations import HIDDEN_ROWS
from django_outbox.encryption.conversion.checks import plaintext_warning
from django_outbox.encryption.conversion.lineage import Column, Declaration, Lineage, runs_code
from django_outbox.encryption.conversion.samples import DAMAGED
from django_outbox.encryption.exceptions import EncryptionError, one_line
from django_outbox.encryption.scanning.locations import Location, hides_stored_rows
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.schema_errors import is_missing_column, is_missing_table
from django_outbox.foundation.orm.tables import has_table

_COPY_IN_PYTHON = (
    "Copy the values in Python, which encrypts them for their new column. See"
    " docs/howto/encrypt-a-column.md#use-a-second-column."
)


@dataclass(slots=True)
class _Watched:
    """A column that is encrypted after the run, and that the run may change."""

    column: Column
    old: Declaration | None
    new: Declaration
    #: The contexts in which the application can read a value after the run.
    readable: Collection[str]
    #: The context of each sampled value before the run, if the column was encrypted then.
    before: Mapping[Any, str] | None = None

    @property
    def is_changed(self) -> bool:
        return self.old != self.new

    @property
    def changes_context(self) -> bool:
        return self.old is not None and self.old.context not in ("", self.new.context)

    def lost(self, now: Mapping[Any, str]) -> dict[Any, str]:
        """Return the values that the application cannot read after the run."""
        return {pk: context for pk, context in now.items() if context not in self.readable}

    def is_to_blame(self, lost: Mapping[Any, str]) -> bool:
        """Return whether the run has made one of the ``lost`` values unreadable."""
        if self.before is None:
            return True
        had, contexts = set(self.before.values()), set(lost.values()) - {DAMAGED}
        was_own = self.is_changed and self.old is not None and self.old.context in contexts
        # A change to a context that some of the values have is a step of a repair.
        if contexts and (self.changes_context or was_own) and had.isdisjoint(self.readable):
            return True
        # A row that is new in the sample may have been unreadable all along.
        old = had | self.column.contexts | {DAMAGED}
        return any(
            self.before[pk] != context if pk in self.before else context not in old
            for pk, context in lost.items()
        )


class Results:
    """Inspects the columns for one run. ``unfinished`` names the apps with unapplied migrations."""

    def __init__(
        self, lineage: Lineage, using: str, unfinished: Collection[str], *, backwards: bool
    ) -> None:
        self.lineage, self.using, self.backwards = lineage, using, backwards
        with_code = [m for m in lineage.steps if runs_code(m.operations, backwards=backwards)]
        self._watched: list[_Watched] = []
        #: The name of the database error for each column that could not be read.
        self._skipped: dict[str, str] = {}
        changed_apps = set()
        for column in lineage.encrypted:
            old, new = (column.last, column.first) if backwards else (column.first, column.last)
            if new is not None and new.context and (old != new or with_code):
                readable = _readable(new, is_final=new.app_label not in unfinished)
                self._watched.append(_Watched(column, old, new, readable))
                changed_apps |= {each.app_label for each in (old, new) if each and old != new}
        #: The migrations that may have a part in the result.
        self.involved: Sequence[Migration] = [
            each for each in lineage.steps if each in with_code or each.app_label in changed_apps
        ]

    def foresee(self, apps: Any) -> list[str]:
        """Take the sample from before the run, and return the problems that are certain already."""
        problems = []
        for each, field in self._fields(apps, "old"):
            with self._skipping_errors(each):
                if each.changes_context and hides_stored_rows(field.model, self.using):
                    problems.append(f"{each.new.label} gets another context. {HIDDEN_ROWS}")
                    continue
                each.before = self._contexts(field, anywhere=each.changes_context)
                if not self.lineage.may_rewrite(each.column, backwards=self.backwards):
                    problems += self._blamed(each, each.before, is_applied=False)
        return problems

    def problems(self, apps: Any, *, is_applied: bool) -> list[str]:
        """Return what the run has made unreadable. Unless ``is_applied``, it will be rolled back."""
        problems = []
        for each, field in self._fields(apps, "new"):
            with self._skipping_errors(each):
                now = self._contexts(field, anywhere=each.changes_context)
                if gone := (each.before or {}).keys() - now.keys():
                    now |= dict.fromkeys(samples.mangled(field, gone, self.using), DAMAGED)
                problems += self._blamed(each, now, is_applied=is_applied)
        return problems

    def warnings(self, apps: Any) -> list[str]:
        """Return what else is wrong with the columns after the run."""
        found: list[str] = []
        for each, field in self._fields(apps, "new"):
            with self._skipping_errors(each):
                found += self._warnings(each, field)
        for name, error in self._skipped.items():
            found.append(f"{name} was not inspected, because the query raised {error}.")
        return found

    def _warnings(self, each: _Watched, field: Any) -> Iterator[str]:
        name, using = each.new.label, self.using
        if each.is_changed:
            yield from _lost_constraints(field, using)
            if hides_stored_rows(field.model, using):
                yield f"{name} was not inspected, because row-level security may hide rows."
        sample = samples.tokens(field, using)
        now = samples.contexts_of(field, sample, self.lineage.contexts, using)
        if (lost := each.lost(now)) and not each.is_to_blame(lost):
            yield self._describe(each, now, is_applied=True)
        elif each.changes_context and not lost and sample and each.new.context not in now.values():
            yield (
                f"The migrations now give {name} the context {each.new.context!r}, but none of the"
                " sampled values could be decrypted with it. Run: manage.py check --database"
                f" {using}"
            )
        messages = []
        with suppress(EncryptionError):  # The process that migrates may have no keys.
            current = each.new.field_in(project) or field
            messages.append(plaintext_warning(current, field, Location(using)))
            messages += stored_checks.check_tags(field, sample.values(), using)
        yield from (f"{message.msg} {message.hint}" for message in messages if message)

    def _blamed(self, each: _Watched, now: Mapping[Any, str], *, is_applied: bool) -> list[str]:
        lost = each.lost(now)
        is_blamed = lost and each.is_to_blame(lost)
        return [self._describe(each, now, is_applied=is_applied)] if is_blamed else []

    def _describe(self, each: _Watched, now: Mapping[Any, str], *, is_applied: bool) -> str:
        name, lost = each.new.label, each.lost(now)
        contexts = sorted(set(lost.values()) - {DAMAGED})
        if not contexts:
            return (
                f"{name} has a value that is damaged, or is not valid for {each.new.kind.__name__}"
                f" (pk {one_line(next(iter(lost)))}). "
            ) + ("Repair or replace it." if is_applied else _COPY_IN_PYTHON)
        text = f"{name} has values that were encrypted for {' and '.join(map(repr, contexts))}."
        return f"{text} {self._cure(each, contexts, len(lost) == len(now), is_applied)}"

    def _cure(self, each: _Watched, contexts: list[str], are_all: bool, is_applied: bool) -> str:
        if self.backwards and each.old is not None and each.changes_context and not is_applied:
            return (
                f"First give the field context={each.new.context!r} in the model, and run:"
                f" manage.py outbox_reencrypt {each.old.label}"
            )
        kept = self._context_to_keep(each, contexts, are_all, is_applied)
        if kept is not None and not self.backwards:
            then = "and run makemigrations" if is_applied else "and in the migration"
            field = each.new.field_in(project)
            argument = stored_checks.context_argument(field, self._kept(), kept)
            cure = f"Keep their context in the model, {then}. {argument}"
            is_chosen = field is not None and field.has_given_context and field.seal_context != kept
            # The command needs the column under the name that the model gives it.
            if is_chosen and (is_applied or (each.old and each.old.label == each.new.label)):
                cure += (
                    "\nDo not change the argument if another database depends on it. "
                    + stored_checks.reencrypt_hint(each.new.label, contexts)
                )
            return cure
        if is_applied or (each.before is not None and set(contexts) <= set(each.before.values())):
            return stored_checks.reencrypt_hint(each.new.label, contexts)
        return _COPY_IN_PYTHON

    def _context_to_keep(
        self, each: _Watched, contexts: list[str], are_all: bool, is_applied: bool
    ) -> str | None:
        """Return the context that the field should declare, or None if no argument would help."""
        if each.old is not None and each.old.context in contexts and not is_applied:
            contexts = [each.old.context]
        elif not are_all or len(contexts) > 1:
            return None
        others = (column.last for column in self.lineage.encrypted if column is not each.column)
        return None if any(last and last.context == contexts[0] for last in others) else contexts[0]

    def _kept(self) -> dict[Any, str]:
        """Return the former context of each of the project's fields that the run gives another."""
        return {
            field: each.old.context
            for each in self._watched
            if each.old and each.changes_context and (field := each.new.field_in(project))
        }

    def _fields(self, apps: Any, end: str) -> Iterator[tuple[_Watched, Any]]:
        for each in self._watched:
            declaration = getattr(each, end)
            field = declaration and declaration.field_in(apps)
            if field is not None and is_migrated(field.model, self.using):
                yield each, field

    def _contexts(self, field: Any, *, anywhere: bool) -> dict[Any, str]:
        sample = samples.tokens(field, self.using, anywhere=anywhere)
        return samples.contexts_of(field, sample, self.lineage.contexts, self.using)

    @contextmanager
    def _skipping_errors(self, each: _Watched) -> Iterator[None]:
        """Skip a column that cannot be read. During a move by hand, only the state may have it."""
        try:
            with transaction.atomic(using=self.using):
                yield
        except DatabaseError as error:
            if not (is_missing_column(error) or is_missing_table(error)):
                self._skipped[each.new.label] = type(error).__name__


def is_migrated(model: Any, using: str) -> bool:
    """Return whether migrations manage the model's table in this database, and it exists."""
    return bool(
        model._meta.can_migrate(using)
        and router.allow_migrate_model(using, model)
        and has_table(model, using)
    )


def _readable(new: Declaration, *, is_final: bool) -> set[str]:
    """Return the contexts that count as readable. After an app's last migration, its model decides."""
    field = new.field_in(project)
    if field is None:
        return {new.context}
    own = {field.seal_context, field.original_context or field.seal_context}
    return own if is_final else own | {new.context}


def _lost_constraints(field: Any, using: str) -> Iterator[str]:
    """Report the constraints that the database has dropped together with a blind index's column."""
    model, connection = field.model, connections[using]
    indexes = {index.name for index in field.blind_indexes.values()}
    wanted = [each for each in model._meta.constraints if indexes & fields_named_by(each)]
    if not (wanted and uses_sql(connection)):
        return
    with connection.cursor() as cursor:
        present = connection.introspection.get_constraints(cursor, model._meta.db_table)
    for each in wanted:
        # Django skips a constraint that the database does not support.
        if each.name not in present and each.create_sql(model, connection.schema_editor()):
            yield (
                f"The constraint {each.name!r} of {model._meta.label} is missing from the database."
                " Remove it before the migration removes the blind index, and add it again"
                " afterwards. To restore it now, run its AddConstraint again in the"
                " database_operations of a SeparateDatabaseAndState."
            )
