"""The receivers with which ``migrate`` records and completes the blind indexes."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from django.apps import apps as project
from django.core.management import CommandError
from django.db import DatabaseError, router, transaction
from django.db.migrations import CreateModel, Migration, RunPython
from django.db.migrations.state import ProjectState

from django_outbox.encryption import compat, conf
from django_outbox.encryption.exceptions import EncryptionError, IndexIncomplete
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.indexing import state
from django_outbox.encryption.indexing.building import Build, EarlierTags
from django_outbox.encryption.indexing.records import Definitions, definitions_of
from django_outbox.foundation.migrating.compat import Step, before_operation, wrap
from django_outbox.foundation.orm.schema_errors import is_missing_column, is_missing_table
from django_outbox.foundation.orm.tables import has_table

_TAGS_KEPT = """\
These blind indexes have tags that their normalisers no longer compute: {indexes}.
Processes of an earlier release would miss those rows if the tags changed, so migrate has kept them.
The migrations are applied, but this release refuses to use these indexes. Do one of the following:
- Give the indexes their former normalisers, such as "email@1" for "email" and "casefold@1" for
  "casefold", and run makemigrations and migrate. Change them when no earlier process runs any more.
- Stop every process of the earlier release, run manage.py outbox_reencrypt --index, and migrate again."""
_LETTERS = """\
{index} has the normaliser "digits", and some stored values have letters. Saving a new value with letters now
raises ValidationError. If you need such values, change the normaliser to "identifier".
"""


def renew_before_code(*, using: str, plan: Any = None, **kwargs: Any) -> None:
    """Let data migrations find what earlier ones have stored in a table that the same run creates.

    An index may have changed in between, and no command can renew its tags in the middle of a run.
    """
    if not plan or plan[0][1] or conf.settings_problems():
        return
    created, seen = _created_by(plan), dict[str, Definitions]()

    def renew(before: ProjectState) -> None:
        before.clear_delayed_apps_cache()
        for field in _migrated_fields(before.apps, using, historical=True):
            label, definitions = label_of(field), definitions_of(field)
            is_changed = definitions and seen.get(label, definitions) != definitions
            seen[label] = definitions
            if is_changed and field.model._meta.label_lower in created:
                with _if_readable(), transaction.atomic(using=using):
                    Build(field, using).renew_wrong()

    def run(migration: Migration, step: Step, before: ProjectState, editor: Any) -> Any:
        with ExitStack() as stack:
            for each in migration.operations:
                if isinstance(each, RunPython):
                    stack.enter_context(before_operation(each, "database_forwards", renew))
            return step(before, editor)

    for migration, _ in plan:
        wrap(migration, "apply", partial(run, migration))


def review_after_migrate(*, using: str, plan: Any = None, **kwargs: Any) -> None:
    """Record and complete the blind indexes that ``migrate`` has left, or say what remains to do."""
    if plan is None or conf.settings_problems():  # After flush, the tables are empty.
        return
    is_reversed = any(backwards for _, backwards in plan)
    fields = list(_migrated_fields(kwargs["apps"], using, historical=is_reversed))
    created = _created_by(plan)
    stdout = kwargs.get("stdout") or sys.stdout
    kept: list[str] = []
    for field in fields:
        with _if_readable():
            build = Build(field, using)
            is_new_table = field.model._meta.label_lower in created
            if not is_new_table and (index := build.unrecorded_index_dropping_letters()):
                stdout.write(_LETTERS.format(index=label_of(index)))
            try:
                build.review(is_new_table=is_new_table)
            except EarlierTags as error:
                kept += error.args
            except IndexIncomplete as error:
                stdout.write(f"Warning: {error}\n")
    state.forget()
    if kept:
        raise CommandError(_TAGS_KEPT.format(indexes=", ".join(kept)))
    if compat.is_under_test():
        _remember(fields, using)


@contextmanager
def _if_readable() -> Iterator[None]:
    """Leave the block if this process has no keys, or a table is not migrated yet.

    Lookups then survey the table.
    """
    try:
        with suppress(EncryptionError):
            yield
    except DatabaseError as error:
        if not (is_missing_column(error) or is_missing_table(error)):
            raise


def _created_by(plan: Any) -> set[str]:
    """Return the labels, in lower case, of the models whose tables the plan creates."""
    return {
        f"{migration.app_label}.{operation.name_lower}"
        for migration, _ in plan
        for operation in migration.operations
        if isinstance(operation, CreateModel)
    }


def _migrated_fields(apps: Any, using: str, *, historical: bool) -> Iterable[Any]:
    """Yield the encrypted fields of the tables.

    Without ``historical``, the current model's field is preferred if it has the same columns.
    """
    for model in apps.get_models():
        fields = [each for each in model._meta.local_fields if hasattr(each, "is_encrypted")]
        if not (fields and model._meta.can_migrate(using)):
            continue
        if not (router.allow_migrate_model(using, model) and has_table(model, using)):
            continue
        current = {}
        with suppress(LookupError):
            own = project.get_model(model._meta.label)._meta
            if own.db_table == model._meta.db_table and not historical:
                current = {
                    _columns(it): it for it in own.local_fields if hasattr(it, "is_encrypted")
                }
        yield from (current.get(_columns(field), field) for field in fields)


def _columns(field: Any) -> tuple[Any, ...]:
    return field.column, *((index.column, index.label) for index in field.blind_indexes.values())


def _remember(fields: list[Any], using: str) -> None:
    """Survey a new test database now, so that no test counts these queries."""
    for field in fields:
        with suppress(EncryptionError, DatabaseError):
            known = state.state_of(field, using)
            for index in field.blind_indexes.values():
                known.verify(index)
                known.may_lack_tags(index)
