"""Let ``bulk_create(update_conflicts=True)`` name an encrypted field in ``unique_fields``.

The database finds a conflict only in a unique index, and that is on the field's blind index.

While a column is written as plaintext, that index can miss the row, so an existing
value raises ``IntegrityError`` instead of being updated.
"""

from __future__ import annotations

from typing import Any

from django.db.models import Model, QuerySet

from django_outbox.encryption import compat
from django_outbox.encryption.compat import BULK_CREATE_OPTIONS
from django_outbox.encryption.conf import writes_plaintext
from django_outbox.encryption.guards.queries import refusal
from django_outbox.encryption.guards.uniqueness import rules_of


def install() -> None:
    """Make ``bulk_create()`` replace the encrypted ``unique_fields`` with their blind indexes."""
    compat.wrap(QuerySet, "bulk_create", _bulk_create)


def _bulk_create(original: Any, queryset: Any, objs: Any, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    options = dict(zip(BULK_CREATE_OPTIONS, args, strict=False)) | kwargs
    if not (options.get("update_conflicts") and options.get("unique_fields")):
        return original(queryset, objs, *args, **kwargs)
    options["unique_fields"] = _with_indexes(queryset.model, list(options["unique_fields"]))
    return original(queryset, objs, **options)


def _with_indexes(model: type[Model], names: list[str]) -> list[str]:
    """Return the fields of the unique constraint that compares the values of the named fields."""
    meta = model._meta
    fields: list[Any] = [meta.pk if name == "pk" else meta.get_field(name) for name in names]
    encrypted = [each for each in fields if hasattr(each, "is_encrypted")]
    if not encrypted:
        return names
    # A named index skips blank values, so an index without a name is preferred.
    for rule in sorted(rules_of(model), key=lambda rule: sum(i.is_named for i in rule.indexes)):
        # An index of a part would update the row of another value.
        compared = [
            index if index in fields or index.part.kind != "whole" else index.source
            for index in rule.indexes
        ]
        if {*compared, *rule.plain} == {*fields} and not (rule.condition or rule.expressions):
            return [each.name for each in (*rule.indexes, *rule.plain)]
    if all(writes_plaintext(each.seal_context) for each in encrypted):
        return names  # The column's own unique index still works.
    raise refusal(
        encrypted[0],
        "unique_fields needs a BlindIndexField of its whole value, which is unique or is in a"
        " UniqueConstraint with exactly the other unique_fields and without a condition.",
    )
