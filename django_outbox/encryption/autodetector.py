"""Make ``makemigrations`` and ``migrate`` handle encrypted fields and their blind indexes.

A blind index is a generated column. No database can drop the column that it is generated from,
MySQL cannot rename that column, and PostgreSQL cannot alter it. Django cannot alter the generated
column itself. A migration therefore removes the blind index before it changes the encrypted field,
and adds the index again afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from django.db.migrations import operations as ops
from django.db.migrations.autodetector import MigrationAutodetector
from django.db.migrations.operations.fields import FieldOperation
from django.db.models import F, Q

from django_outbox.encryption import compat
from django_outbox.encryption.blind_index import BlindIndexField

_Key = tuple[str, str, str]


def install() -> None:
    """Make ``makemigrations`` and ``migrate`` use this autodetector, in addition to any other."""
    compat.extend_autodetector(Autodetector)


class Autodetector(compat.AutodetectorHooks, MigrationAutodetector):
    """Django's migration autodetector, extended for blind indexes and renamed encrypted fields."""

    # These attributes are defined by Django, but are missing from its type stubs.
    old_field_keys: set[_Key]
    new_field_keys: set[_Key]
    generated_operations: dict[str, list[Any]]

    def changes(self, *args: Any, **kwargs: Any) -> Any:
        """Detect the changes, and warn about renamed encrypted fields in an interactive run.

        A renamed field can decrypt its stored values only if its ``context`` argument gives the old
        name, so the warning shows the argument to add.
        """
        found = super().changes(*args, **kwargs)
        output = getattr(self.questioner, "prompt_output", None)
        if output is not None:
            # Every process imports this module, but only makemigrations needs the checks.
            from django_outbox.encryption.conversion.stored_checks import check_recorded_contexts

            problems = check_recorded_contexts(self._field_before)
            for problem in problems:
                output.write(f"{problem.msg}\n{problem.hint}")
            # After an earlier rename, the values may have been converted since.
            if problems and not (self.renamed_fields or self.renamed_models):
                output.write(
                    "This advice is based only on the migrations. If outbox_reencrypt has converted"
                    " the values, follow the hint of manage.py check --database instead."
                )
        return found

    def _field_before(self, field: Any) -> Any:
        """Return the field as the existing migrations define it, even if it was since renamed."""
        meta = field.model._meta
        key = (meta.app_label, meta.model_name, field.name)
        return self._old_field(*key[:2], self.renamed_fields.get(key, field.name))

    def only_relation_agnostic_fields(self, fields: dict[str, Any]) -> list[Any]:
        """Return the field definitions that Django compares to detect a renamed model.

        A blind index refers to its encrypted field by position here, so that the comparison still
        matches if that field is renamed too.
        """
        definitions: list[Any] = super().only_relation_agnostic_fields(fields)
        names = sorted(fields)
        for name, definition in zip(names, definitions, strict=True):
            field = fields[name]
            if isinstance(field, BlindIndexField) and field.source_name in names:
                definition[1][0] = names.index(field.source_name)
        return definitions

    def create_altered_constraints(self) -> None:
        """Recreate the constraints and indexes on a blind index that is removed and added again.

        The database may drop them together with the blind index's column.
        """
        super().create_altered_constraints()
        for app_label, model_name, index in self._indexes_of_other_sources():
            state = self.to_state.models[app_label, model_name]
            for option in ("constraints", "indexes"):
                altered = getattr(self, f"altered_{option}")[app_label, model_name]
                for each in state.options[option]:
                    if index in fields_named_by(each) and each not in altered[f"added_{option}"]:
                        altered[f"removed_{option}"].append(each)
                        altered[f"added_{option}"].append(each)

    def generate_removed_fields(self) -> None:
        """Generate ``RemoveField`` operations, also for blind indexes that now index another field.

        Django cannot alter such an index, so it is removed and then added again. The same applies
        to a named index whose definition has changed.
        """
        super().generate_removed_fields()
        for key in list(self._indexes_of_other_sources()):
            self.remove_field(*key)
            self.old_field_keys.remove(key)

    def _indexes_of_other_sources(self) -> Iterator[_Key]:
        for app_label, model_name, name in sorted(self.old_field_keys & self.new_field_keys):
            old = self._old_field(app_label, model_name, name)
            new = self.to_state.models[app_label, model_name].fields[name]
            # An ordinary column cannot be altered into a blind index either, or the reverse.
            sources = [
                (field.source_name, field.label) if isinstance(field, BlindIndexField) else None
                for field in (old, new)
            ]
            if old is not None and sources[0] != sources[1]:
                yield app_label, model_name, name

    def _old_field(self, app_label: str, model_name: str, name: str) -> Any:
        model_name = self.renamed_models.get((app_label, model_name), model_name)
        model = self.from_state.models.get((app_label, model_name))
        return None if model is None else model.fields.get(name)

    def reorder_operations(self) -> None:
        """Order the operations so that no blind index exists while its encrypted field changes.

        The index is removed before that change and added after it.
        """
        for app_label, found in self.generated_operations.items():
            for each in list(found):
                if isinstance(each, ops.RemoveField):
                    index = self._old_field(app_label, each.model_name_lower, each.name)
                    if isinstance(index, BlindIndexField):
                        _move_before(
                            found, each, _touches(each.model_name_lower, index.source_name)
                        )
            for each in list(found):
                if isinstance(each, ops.AddField) and isinstance(each.field, BlindIndexField):
                    model_name, source = each.model_name_lower, each.field.source_name
                    _move_after(found, each, _touches(model_name, source, each.name))
            for each in list(found):
                named = getattr(each, "constraint", None) or getattr(each, "index", None)
                if isinstance(each, ops.AddConstraint | ops.AddIndex) and named is not None:
                    names = fields_named_by(named)
                    _move_after(found, each, _touches(each.model_name_lower, *names))


def fields_named_by(option: Any) -> set[str]:
    """Return the names of the fields that any part of a constraint or an index refers to."""
    names = {name.removeprefix("-") for name in getattr(option, "fields", ())}
    names.update(getattr(option, "include", ()))
    # An exclusion constraint has pairs of an expression and an operator.
    parts = [e[0] if isinstance(e, list | tuple) else e for e in getattr(option, "expressions", ())]
    for part in filter(None, [*parts, getattr(option, "condition", None)]):
        names |= Q(F(part) if isinstance(part, str) else part).referenced_base_fields
    return names


def _touches(model_name: str, *names: str) -> Callable[[Any], bool]:
    """Return a function that tests whether a migration operation changes one of these fields."""

    def touches(operation: Any) -> bool:
        return (
            isinstance(operation, FieldOperation)
            and operation.model_name_lower == model_name
            and not {operation.name, getattr(operation, "new_name", None)}.isdisjoint(names)
        )

    return touches


def _move_before(found: list[Any], operation: Any, is_later: Callable[[Any], bool]) -> None:
    place = found.index(operation)
    first = next((n for n, other in enumerate(found[:place]) if is_later(other)), place)
    found.insert(first, found.pop(place))


def _move_after(found: list[Any], operation: Any, is_earlier: Callable[[Any], bool]) -> None:
    place = found.index(operation)
    last = max((n for n, other in enumerate(found) if is_earlier(other)), default=place)
    found.insert(max(last, place), found.pop(place))
