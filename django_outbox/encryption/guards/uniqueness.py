"""Validate uniqueness of encrypted fields in models, forms and formsets.

A model declares uniqueness on a blind index, but people fill in the encrypted field, and the
database computes the index only when the row is written. Django therefore skips these constraints.
A ``UniqueRule`` restates one of them in terms of the encrypted fields.

The unique index itself cannot see plaintext. While the column holds some, saving an instance checks
the rules first.

During a conversion, two rows may already be duplicates. Each can be saved with its value unchanged,
but once the column writes ciphertext, the first one to be encrypted blocks the other. While the
encrypted field itself has ``unique=True``, forms refuse both.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import NON_FIELD_ERRORS, ValidationError
from django.db import IntegrityError, router, transaction
from django.db.models import ExpressionWrapper, F, Model, OrderBy, Q, UniqueConstraint, Value
from django.db.models.lookups import Exact, IsNull
from django.forms.models import BaseModelFormSet
from django.utils.hashable import make_hashable
from django.utils.text import capfirst, get_text_list
from django.utils.translation import gettext

from django_outbox.encryption import compat
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.conf import (
    allows_plaintext,
    settings_problems,
    writes_plaintext,
)
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import SentMask, StoredValue, set_to
from django_outbox.encryption.subjects import Erased, Owned
from django_outbox.foundation.orm.tables import all_rows


@dataclass(frozen=True)
class UniqueRule:
    """One unique constraint that includes at least one blind index."""

    model: type[Model]
    #: The blind indexes that the constraint names.
    indexes: tuple[BlindIndexField, ...]
    #: The constraint's other fields, which are not blind indexes.
    plain: tuple[Any, ...] = ()
    #: The constraint's expressions, such as ``Lower("name")``, other than plain field references.
    expressions: tuple[Any, ...] = ()
    #: The ``UniqueConstraint``, or None if the rule comes from ``unique=True`` or
    #: ``unique_together``.
    constraint: Any = None

    @property
    def encrypted(self) -> tuple[Any, ...]:
        """The encrypted fields of the blind indexes."""
        return tuple(dict.fromkeys(index.source for index in self.indexes))

    @property
    def condition(self) -> Q:
        """The condition of a partial constraint, or an empty ``Q``."""
        return getattr(self.constraint, "condition", None) or Q()

    @property
    def names(self) -> set[str]:
        """The names of all fields whose values decide whether the constraint is violated."""
        names = {field.name for field in (*self.encrypted, *self.plain)}
        for name in set().union(*map(compat.names_in, (self.condition, *self.expressions))):
            field = _field(self.model, name)
            names.add(getattr(field, "source_name", field.name))
        return names

    def is_violated(
        self,
        instance: Model,
        values: dict[str, Any],
        using: str | None = None,
        *,
        is_changed: bool = False,
    ) -> bool:
        """Return whether saving the instance would duplicate another row under this constraint.

        ``values`` holds field values to use instead of the instance's own attributes. ``is_changed``
        says that the row has just been given these values.
        """
        __traceback_hide__ = True
        row = _Row(self.model, instance, values, using)
        nulls_collide = getattr(self.constraint, "nulls_distinct", None) is False
        rows = self.model._base_manager.using(row.using).filter(self.condition)
        computed = [*self.expressions, *(F(each.name) for each in self.plain if each.generated)]
        for index in self.indexes:
            value = row.value(index.source)
            if not _is_known(value):
                return False
            if (is_equal := index.equal_to(value)) is None and not nulls_collide:
                return False
            null = index.name if index.is_named else index.source_name
            rows = rows.filter(is_equal or Q(**{f"{null}__isnull": True}))
        for field in (each for each in self.plain if not each.generated):
            value = row.value(field)
            if value is None and not nulls_collide:
                return False
            rows = rows.filter(**{field.attname: value})
        for expression in computed:
            own = row.evaluated(expression)
            both_null = Q(IsNull(expression, True), IsNull(own, True)) if nulls_collide else Q()
            rows = rows.filter(Q(Exact(expression, own)) | both_null)
        pk = getattr(instance, self.model._meta.pk.attname)
        others = rows if pk is None else rows.exclude(pk=pk)
        if not (others.exists() and row.meets(self.condition)):
            return False
        if pk is None or is_changed:
            return True
        return not self._may_stay_duplicate(row, rows.filter(pk=pk), others)

    def _may_stay_duplicate(self, row: _Row, own: Any, others: Any) -> bool:
        """Return whether the row only keeps its values, and the unique index will accept them.

        A plain column can hold values that differ only in what the normalisers ignore.
        """
        __traceback_hide__ = True
        contexts = [field.seal_context for field in self.encrypted]
        if not any(map(allows_plaintext, contexts)):
            return False
        stored = own.values_list(*(field.name for field in self.encrypted))
        if tuple(map(row.value, self.encrypted)) not in stored:
            return False
        tagged = others.filter(**{f"{index.name}__isnull": False for index in self.indexes})
        return any(map(writes_plaintext, contexts)) or not tagged.exists()

    def error(self, field: Any) -> ValidationError:
        """Return the validation error for a duplicate in this field. It never quotes the value."""
        constraint = self.constraint
        code = getattr(constraint, "violation_error_code", None) or "unique"
        if constraint and (
            constraint.violation_error_message != constraint.default_violation_error_message
        ):
            return ValidationError(constraint.get_violation_error_message(), code=code)
        params = {
            "model_name": capfirst(self.model._meta.verbose_name),
            "field_label": self._label(field),
        }
        return ValidationError(field.error_messages["unique"], code=code, params=params)

    def _label(self, field: Any) -> str:
        """Return the field's name, or everything that is compared if the rule has a named index."""
        if not any(index.is_named for index in self.indexes):
            return str(capfirst(field.verbose_name))
        labels = [str(capfirst(each.verbose_name)) for each in self.plain]
        for index in self.indexes:
            part = "" if index.part.kind == "whole" else f" ({index.describe_part()})"
            labels.append(f"{capfirst(index.source.verbose_name)}{part}")
        return str(get_text_list([*labels], gettext("and")))


class _Row:
    """The column values that saving an instance would write, as SQL expressions."""

    def __init__(
        self, model: type[Model], instance: Model, values: dict[str, Any], using: str | None
    ) -> None:
        self.model = model
        self.instance = instance
        self.values = values
        self.using = using or instance._state.db or router.db_for_read(model, instance=instance)

    def value(self, field: Any) -> Any:
        if field.name in self.values:
            return self.values[field.name]
        return getattr(self.instance, field.attname)

    def column(self, name: str) -> Any:
        __traceback_hide__ = True
        field = _field(self.model, name)
        if field.generated:
            return ExpressionWrapper(self.evaluated(field.expression), field.output_field)
        value = self.value(field)
        return value if hasattr(value, "resolve_expression") else Value(value, field)

    def evaluated(self, expression: Any) -> Any:
        names = compat.names_in(expression)
        return expression.replace_expressions({F(name): self.column(name) for name in names})

    def meets(self, condition: Q) -> bool:
        if not condition:
            return True
        columns = {name: self.column(name) for name in compat.names_in(condition)}
        return compat.is_true(condition, columns, self.using)


def _field(model: type[Model], name: str) -> Any:
    return model._meta.pk if name == "pk" else model._meta.get_field(name)


def _is_known(value: Any) -> bool:
    return not isinstance(value, StoredValue | SentMask | Erased) and not hasattr(
        value, "resolve_expression"
    )


def rules_of(model: type[Model]) -> Iterator[UniqueRule]:
    """Yield the unique constraints that include a blind index, for a model and its parents."""
    indexes = [field for field in model._meta.fields if isinstance(field, BlindIndexField)]
    for owner in dict.fromkeys(index.model for index in indexes):
        meta = owner._meta
        fields: dict[str, Any] = {field.name: field for field in meta.local_fields}
        # System checks report an index without a source, and names that are not fields.
        sources = {
            index.name: fields[index.source_name]
            for index in indexes
            if index.model is owner and hasattr(fields.get(index.source_name), "is_encrypted")
        }
        fields |= {field.attname: field for field in meta.local_fields}
        declared: list[tuple[Any, Any]] = [([n], None) for n in sources if fields[n].unique]
        declared += [(names, None) for names in meta.unique_together]
        declared += [
            (each.fields or each.expressions, each)
            for each in meta.constraints
            if isinstance(each, UniqueConstraint)
        ]
        for items, constraint in declared:
            parts = [_name_or_expression(item) for item in items]
            names = [part for part in parts if isinstance(part, str)]
            if not sources.keys().isdisjoint(names) and fields.keys() >= set(names):
                yield UniqueRule(
                    owner,
                    indexes=tuple(fields[name] for name in names if name in sources),
                    plain=tuple(fields[name] for name in names if name not in sources),
                    expressions=tuple(part for part in parts if not isinstance(part, str)),
                    constraint=constraint,
                )


def _name_or_expression(item: Any) -> Any:
    if isinstance(item, OrderBy):
        item = item.expression
    return item.name if type(item) is F else item  # type: ignore[attr-defined]  # missing in the stubs


def rules_with(field: Any) -> list[UniqueRule]:
    """Return the unique constraints that include a blind index of this encrypted field."""
    if not field.blind_indexes:
        return []
    return [rule for rule in rules_of(field.model) if field in rule.encrypted]


def is_duplicate(rule: UniqueRule, instance: Model, values: dict[str, Any]) -> bool:
    """Return whether saving the instance would violate the unique constraint ``rule``.

    ``values`` holds field values to use instead of the instance's own attributes. Return False if
    one of the values to compare is invalid.
    """
    __traceback_hide__ = True
    try:
        return rule.is_violated(instance, values)
    except TypeError, ValueError, ValidationError:
        return False  # A field of the constraint is invalid, and reports that itself.


# Saving.


def index_may_miss_duplicates(field: Any, *, is_new: bool) -> bool:
    """Return whether the field must be unique, and its unique index cannot decide about a save.

    Before a new row is encrypted, its equal plaintext values are too, so the index sees them.
    """
    if not field.blind_indexes:
        return False
    is_renewed = is_new and not compat.is_historical(field.model)
    keeps_plaintext = writes_plaintext if is_renewed else allows_plaintext
    is_converting = bool(field.previously) or keeps_plaintext(field.seal_context)
    return is_converting and bool(rules_with(field))


def may_keep_unique_index(field: Any) -> bool:
    """Return whether the field may have ``unique=True``, to keep its plaintext values unique.

    With a ``subject`` it may not, because all erased values are stored as the same marker.
    """
    if field.blind_index is None or field.subject is not None or settings_problems():
        return False
    return allows_plaintext(field.seal_context)


def refuse_taken(field: Any, owned: Owned, using: str) -> None:
    """Raise ``IntegrityError`` if another row already has this value of a unique field.

    The database's unique index misses such a duplicate while some rows are not encrypted yet.
    The value stays wrapped, because a traceback may show local variables.
    """
    __traceback_hide__ = True
    for rule in rules_with(field):
        if rule.is_violated(owned.instance, {field.name: owned.value}, using):
            raise _taken(rule, field)


@contextmanager
def refusing_duplicates(field: Any, rows: Any) -> Iterator[None]:
    """Undo an UPDATE of these rows that gives one the value of another, and raise ``IntegrityError``."""
    __traceback_hide__ = True
    with transaction.atomic(using=rows.db):
        before = dict(rows.values_list("pk", stored_text(field)))
        yield
        updated = all_rows(field.model, rows.db).annotate(outbox_stored=stored_text(field))
        for instance in updated.in_bulk(before).values():
            if instance.outbox_stored == before[instance.pk]:
                continue
            for rule in rules_with(field):
                if rule.is_violated(instance, {}, rows.db, is_changed=True):
                    raise _taken(rule, field)


def _taken(rule: UniqueRule, field: Any) -> IntegrityError:
    index = next(each for each in rule.indexes if each.source_name == field.name)
    return IntegrityError(f"UNIQUE of {label_of(index)}: another row has this value.")


# Django's own validation.

_in_full_clean: ContextVar[Model | None] = ContextVar("django_outbox_in_full_clean", default=None)


def install() -> None:
    """Make the validation of models and formsets check constraints on blind indexes."""
    compat.report_unique_fields(_unique_field_names)
    compat.wrap(Model, "full_clean", _full_clean)
    compat.wrap(Model, "validate_unique", _validate_unique)
    compat.wrap(Model, "validate_constraints", _validate_constraints)
    compat.wrap(BaseModelFormSet, "validate_unique", _validate_formset)


def _unique_field_names(model: type[Model]) -> list[str]:
    return [
        rule.encrypted[0].name
        for rule in rules_of(model)
        if len(rule.indexes) == 1
        and not (rule.indexes[0].is_named or rule.plain or rule.expressions or rule.condition)
    ]


def _full_clean(original: Any, instance: Model, *args: Any, **kwargs: Any) -> None:
    __traceback_hide__ = True
    with set_to(_in_full_clean, instance):
        original(instance, *args, **kwargs)


def _validate_unique(original: Any, instance: Model, exclude: Any = None) -> None:
    """Check every rule, but leave a ``UniqueConstraint`` to its own step of ``full_clean()``."""
    __traceback_hide__ = True
    rules = list(rules_of(type(instance)))
    if _in_full_clean.get() is instance:
        rules = [rule for rule in rules if rule.constraint is None]
    _validate(original, instance, rules, set(exclude or ()))


def _validate_constraints(original: Any, instance: Model, exclude: Any = None) -> None:
    __traceback_hide__ = True
    rules = [rule for rule in rules_of(type(instance)) if rule.constraint is not None]
    _validate(original, instance, rules, set(exclude or ()))


def _validate(
    original: Any, instance: Model, rules: Iterable[UniqueRule], exclude: set[str]
) -> None:
    """Check the rules, run Django's method ``original``, and raise the errors of both."""
    __traceback_hide__ = True
    errors: dict[str, list[ValidationError]] = {}
    decided: set[str] = set()
    for rule in rules:
        fields = _validated_fields(rule, instance, exclude)
        if fields and rule.condition:  # Django would take a condition that is NULL as met.
            decided.update(index.name for index in rule.indexes)
        if fields and is_duplicate(rule, instance, {}):
            for field in fields:
                errors.setdefault(field.name, [rule.error(field)])
    try:
        # Django finds some of these duplicates too, and would report them a second time.
        original(instance, exclude | decided | errors.keys())
    except ValidationError as error:
        error.update_error_dict(errors)
    if errors:
        raise ValidationError(errors)


def _validated_fields(rule: UniqueRule, instance: Model, exclude: Collection[str]) -> list[Any]:
    """Return the encrypted fields that get an error if the rule is violated.

    Django skips a constraint if a form lacks one of its fields. A rule still applies to each
    encrypted value that is filled in, and takes the missing values from the instance.
    """
    __traceback_hide__ = True
    if rule.names.isdisjoint(exclude):
        return list(rule.encrypted)
    return [
        field
        for field in rule.encrypted
        if field.name not in exclude and getattr(instance, field.attname) not in field.empty_values
    ]


def _validate_formset(original: Any, formset: Any) -> None:
    """Report forms of a formset whose values a unique blind index would treat as equal."""
    __traceback_hide__ = True
    original(formset)
    errors = []
    for rule in rules_of(formset.model):
        seen = set()
        deleted = formset.deleted_forms
        for form in formset.forms:
            key = _key(rule, form, formset) if form.is_valid() and form not in deleted else None
            if key is not None and key in seen:
                names = [field.name for field in (*rule.plain, *rule.encrypted)]
                errors.append(formset.get_unique_error_message(names))
                form.add_error(NON_FIELD_ERRORS, formset.get_form_error())
            seen.add(key)
    if errors:
        raise ValidationError(errors)


def _key(rule: UniqueRule, form: Any, formset: Any) -> tuple[Any, ...] | None:
    """Return the form's values that the unique constraint compares.

    Return None if the values are not known, or if the constraint does not apply to this form.
    """
    __traceback_hide__ = True
    if rule.expressions or not rule.names <= form.cleaned_data.keys():
        return None
    key = []
    for column in (*rule.indexes, *rule.plain):
        field = column.source if isinstance(column, BlindIndexField) else column
        if field.name in compat.shared_fields(formset):
            continue
        value = getattr(form.instance, field.attname)
        if not _is_known(value):
            return None
        if value is not None and isinstance(column, BlindIndexField):
            value = column.part_of(field.index_text(value))
        if value is None and getattr(rule.constraint, "nulls_distinct", None) is not False:
            return None
        key.append(make_hashable(value))
    return tuple(key) if _Row(rule.model, form.instance, {}, None).meets(rule.condition) else None
