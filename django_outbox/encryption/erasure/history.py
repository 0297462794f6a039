"""Compare the persons' ids in a history table with the ids of the rows that it copies.

A history row keeps the id that it was written with. If its original generates ids and has another
one now, because a shared id was corrected or a migration filled the two tables separately, the
history row names the wrong person.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from django_outbox.encryption import crypto
from django_outbox.encryption.erasure import ids
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.persons import in_chunks
from django_outbox.encryption.subjects import Subject, subject_column
from django_outbox.foundation.orm.tables import all_rows


def copies_generated_ids(field: Any) -> bool:
    """Return whether the field is in the history table of a model whose rows are persons."""
    if field.original_model is None:
        return False
    original = field.original_model._meta
    return original.pk.attname in {f.attname for f in field.model._meta.concrete_fields} and any(
        each.name == field.name and each.subject == field.subject and ids.generates_ids(each)
        for each in original.concrete_fields
    )


def includes_others(field: Any, pks: Collection[Any], subject: Subject, using: str) -> bool:
    """Return whether these history rows copy somebody else's row, which once shared the id."""
    link, column = field.original_model._meta.pk.attname, subject_column(field)
    originals = set[Any]()
    for part in in_chunks(pks):
        rows = all_rows(field.model, using).filter(pk__in=part)
        originals.update(rows.values_list(link, flat=True))
    rows, having = all_rows(field.original_model, using), _having(column, subject)
    if not any(
        rows.filter(pk__in=part).exclude(**having).exists() for part in in_chunks(originals)
    ):
        return False
    # If no other row ever had the id, the row was given to somebody else after these versions.
    return len(originals) > 1 or rows.filter(**having).exists()


def has_values_under_other_ids(field: Any, subject: Subject, using: str) -> bool:
    """Return whether the history of the person's own row has values under another id."""
    link = field.original_model._meta.pk.attname
    having = _having(subject_column(field), subject)
    own = all_rows(field.original_model, using).filter(**having).values("pk")
    rows = all_rows(field.model, using).filter(**{f"{link}__in": own}).exclude(**having)
    rows = rows.alias(outbox_stored=stored_text(field)).filter(outbox_stored__isnull=False)
    return bool(rows.exclude(outbox_stored=crypto.ERASED).exists())


def _having(column: Any, subject: Subject) -> dict[str, Any]:
    return {f"{column.attname}__in": ids.spellings(column, subject)}
