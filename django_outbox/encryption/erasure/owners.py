"""Ask the database whose row a write goes to, if the instance that is saved cannot say so.

A value must be encrypted for the id that its row has after the write. The instance may hold another
one: a default that an upsert never stores, an id that is not among ``update_fields``, a spelling
that the database treats as equal, or none at all because the person's row was deleted.

So ``save(update_fields=…)``, ``bulk_update()`` and ``bulk_create(update_conflicts=True)`` encrypt
for the id that the row already has, unless they write the id too. An instance that was not loaded
from the database gets that id in place of its default. A new row cannot be saved with a value while
the field with the id is empty.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import connections
from django.db.models import Case, CharField, Model, Q, QuerySet, TextField, When

from django_outbox.encryption import crypto
from django_outbox.encryption.databases import ignores_case
from django_outbox.encryption.erasure.ids import origin_of, spellings
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.persons import active_tenant, key_rows
from django_outbox.encryption.masking import needs_key
from django_outbox.encryption.subjects import Subject, subject_column
from django_outbox.foundation.orm.tables import all_rows

#: The number of instances whose rows one query looks up.
_CHUNK = 150


def unwritten_columns(fields: Iterable[Any], written: Collection[str]) -> list[Any]:
    """Return the columns with persons' ids that a write leaves out, although it writes their values.

    ``fields`` are a model's fields with a subject, and ``written`` names the fields of the write.
    """
    columns = dict.fromkeys(subject_column(each) for each in fields if each.name in written)
    return [
        each
        for each in columns
        if each.name not in written
        and each.attname not in written
        and not (each.primary_key and "pk" in written)
    ]


@contextmanager
def stored_ids(instances: Sequence[Model], columns: Sequence[Any], using: str) -> Iterator[None]:
    """Give the instances the ids that their rows have in ``columns``, for a partial update.

    An instance that was loaded gets its own ids back afterwards, because it may be about to save
    them. Any other instance keeps the stored ids in place of its defaults.
    """
    changed = []
    wanted = [(each, Q(pk=each.pk)) for each in instances if columns and each.pk is not None]
    for instance, ids in _matches(type(instances[0]), wanted, columns, using) if wanted else ():
        for name, stored in ids.items():
            if instance._state.adding or name not in vars(instance):
                setattr(instance, name, stored)
            elif vars(instance)[name] != stored:
                changed.append((instance, name, vars(instance)[name]))
                vars(instance)[name] = stored
    try:
        yield
    finally:
        for instance, name, own in changed:
            vars(instance)[name] = own


def adopt_conflicting_ids(
    instances: Sequence[Model], columns: Sequence[Any], unique: Sequence[str], using: str
) -> tuple[list[Model], list[Model]]:
    """Give the instances of an upsert the ids in ``columns`` of the rows that they would update.

    ``unique`` is the upsert's ``unique_fields``. Return the instances that have no row, and the
    instances that have changed.

    Refusing such an upsert would save the queries, but would break imports.
    """
    __traceback_hide__ = True
    found, changed = set(), []
    for instance, ids in overwritten_ids(instances, columns, unique, using):
        found.add(id(instance))
        if any(getattr(instance, name) != stored for name, stored in ids.items()):
            changed.append(instance)
            for name, stored in ids.items():
                setattr(instance, name, stored)
    return [each for each in instances if id(each) not in found], changed


def overwritten_ids(
    instances: Sequence[Model], columns: Sequence[Any], unique: Sequence[str], using: str
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield each instance that would update a row, with that row's values of ``columns``.

    The row has the instance's primary key, or its values of the fields ``unique``.
    """
    __traceback_hide__ = True
    meta = instances[0]._meta
    # MySQL takes no unique_fields, and updates the row that conflicts in any unique index.
    groups = [unique] if unique else unique_groups(meta)
    groups = [[each.name for each in meta.pk_fields], *groups]
    wanted = [(each, condition) for each in instances if (condition := _conflict(each, groups))]
    return _matches(type(instances[0]), wanted, columns, using)


def ids_in_parent(
    instances: Sequence[Model], column: Any, using: str
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield like ``overwritten_ids()`` for a parent model's column, whose row may have no child yet."""
    name = column.model._meta.pk.attname
    keys = [(each, getattr(each, name) or each.pk) for each in instances]
    wanted = [(each, Q(pk=key)) for each, key in keys if key is not None]
    return _matches(column.model, wanted, [column], using)


def unique_groups(meta: Any) -> list[Sequence[str]]:
    """Return the field names of each of a model's unconditional unique constraints."""
    return [
        *([each.name] for each in meta.concrete_fields if each.unique),
        *meta.unique_together,
        *(each.fields for each in meta.total_unique_constraints),
    ]


def _equal_to(field: Any, value: Any) -> Q:
    __traceback_hide__ = True
    if hasattr(field, "source_name"):
        return field.equal_to(value) or Q(pk__in=[])
    return Q(**{field.attname: value})


def _conflict(instance: Model, groups: Iterable[Sequence[str]]) -> Q:
    __traceback_hide__ = True
    meta, condition = instance._meta, Q()
    for names in groups:
        fields: list[Any] = [meta.pk if name == "pk" else meta.get_field(name) for name in names]
        # A blind index is searched through its encrypted field.
        attnames = [getattr(each, "source_name", each.attname) for each in fields]
        values = {name: vars(instance).get(name) for name in attnames}
        if all(map(needs_key, values.values())):
            condition |= Q(*map(_equal_to, fields, map(values.get, attnames), strict=True))
    return condition


def adopt_spellings(fields: Iterable[Any], instances: Sequence[Model], using: str) -> None:
    """Spell the ids in the instances as the person's own row does.

    If the database ignores letter case, a foreign key accepts ``m-7a`` for the person ``M-7A``, who
    would get a second key.
    """
    for column in dict.fromkeys(map(subject_column, fields)):
        origin, name = origin_of(column), column.attname
        if (
            (column.is_relation or column.primary_key)
            and isinstance(origin, CharField | TextField)
            and (ignores_case(connections[using]) or origin.db_collation)
        ):
            given = {vars(each).get(name) for each in instances}
            wanted = [(each, Q(**{origin.name: each})) for each in given if isinstance(each, str)]
            found = _matches(origin.model, wanted, [origin], using)
            spelt = {each: ids[origin.attname] for each, ids in found}
            for instance in instances:
                if vars(instance).get(name) in spelt:
                    vars(instance)[name] = spelt[vars(instance)[name]]


def _matches(
    model: type[Model], wanted: Sequence[tuple[Any, Q]], columns: Sequence[Any], using: str
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield each item whose condition matches a row, with that row's values of ``columns``.

    The database decides which row belongs to which item, because only it knows the collations.
    """
    __traceback_hide__ = True
    rows, names = all_rows(model, using), [each.attname for each in columns]
    for start in range(0, len(wanted), _CHUNK):
        left = dict(enumerate(wanted[start : start + _CHUNK]))
        # A row names only the first item that it matches, so ask again for the others.
        while left:
            number = Case(*(When(condition, then=n) for n, (_, condition) in left.items()))
            matching = rows.filter(Q(*(each for _, each in left.values()), _connector=Q.OR))
            found = {n: ids for n, *ids in matching.order_by().values_list(number, *names)}
            if not found:
                break
            for n, ids in found.items():
                yield left.pop(n)[0], dict(zip(names, ids, strict=True))


def former_subject(field: Any, instance: Model, using: str) -> Subject | None:
    """Return the person whose key encrypts the stored row of an instance that has no person's id.

    ``on_delete=SET_NULL`` leaves such rows. Their values stay with that person, so that an erasure
    still reaches them.
    """
    __traceback_hide__ = True
    for rows in _stored_rows(field, instance, using):
        fields = [
            f for f in rows.model._meta.fields if getattr(f, "subject", None) == field.subject
        ]
        fields.sort(key=lambda each: each.name != field.name)
        texts = rows.values_list(*map(stored_text, fields)).first() or ()
        for key_id in filter(None, (crypto.subject_key_id(each or "") for each in texts)):
            key = key_rows(using).filter(pk=key_id, tenant=active_tenant()).first()
            if key is not None and (subject := Subject.of(key.subject)).kind == field.subject[0]:
                return subject
    return None


def on_delete_of(field: Any) -> Any:
    """Return the ``on_delete`` that gives a deleted person's rows to a placeholder, or None."""
    column = _original_column(field)
    if not column.is_relation:
        return None
    on_delete = column.remote_field.on_delete
    # Only the function that SET() returns has deconstruct(). Django 6.1 adds DB_SET_DEFAULT.
    is_default = getattr(on_delete, "__name__", "").endswith("SET_DEFAULT")
    return on_delete if is_default or hasattr(on_delete, "deconstruct") else None


def _original_column(field: Any) -> Any:
    return (field.original_model or field.model)._meta.get_field(field.subject[1])


def is_left_to_placeholder(field: Any, former: Subject, subject: Subject, using: str) -> bool:
    """Return whether a row of ``former`` has the id of ``subject`` only because ``former`` was deleted.

    Its values then stay with the deleted person, so that an erasure still reaches them.
    """
    on_delete = on_delete_of(field)
    if on_delete is None or former == subject:
        return False
    column = _original_column(field)
    target = column.target_field
    having = {f"{target.attname}__in": spellings(column, former)}
    if all_rows(target.model, using).filter(**having).exists():
        return False
    if hasattr(on_delete, "deconstruct"):
        [placeholder] = on_delete.deconstruct()[1]
    else:
        placeholder = column.get_default() if column.has_default() else column.db_default
    if callable(placeholder):
        placeholder = placeholder()
    if isinstance(placeholder, Model):
        placeholder = getattr(placeholder, target.attname)
    return (
        placeholder is not None and Subject(subject.kind, target.to_python(placeholder)) == subject
    )


def is_stored(field: Any, instance: Model, value: Any, using: str) -> bool:
    """Return whether the instance's row already has this value in the field."""
    __traceback_hide__ = True
    return any(
        rows.values_list(field.name, flat=True).first() == value
        for rows in _stored_rows(field, instance, using)
    )


def _stored_rows(field: Any, instance: Model, using: str) -> Iterator[QuerySet[Any]]:
    """Yield querysets whose first row is the stored state of the instance, best source first."""
    if instance.pk is not None:
        yield all_rows(type(instance), using).filter(pk=instance.pk)
    if field.original_model is not None:
        # A history row copies the original row or, if that was deleted, the previous history row.
        name = field.original_model._meta.pk.attname
        if (pk := vars(instance).get(name)) is not None:
            yield all_rows(field.original_model, using).filter(pk=pk)
            yield all_rows(type(instance), using).filter(**{name: pk}).order_by("-pk")
