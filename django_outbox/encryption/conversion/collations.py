"""Keep the encryption of a column from silently making its lookups case-sensitive.

The usual collations of MySQL and MariaDB ignore case, and so can a column of another database. A
blind index does not, unless one of its normalisers does.
"""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.db import connections
from django.db.models import CharField, F, TextField, Value
from django.db.models.functions import Coalesce, NullIf
from django.db.models.lookups import Exact

from django_outbox.encryption.conversion.lineage import Lineage
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.normalisers import decides_case
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.tables import all_rows


def lost_comparison(model: Any, old: Any, new: Any, lineage: Lineage, using: str) -> str | None:
    """Return why the plain field ``old`` must not become ``new`` yet, and what to do, or None."""
    is_plain_text = isinstance(old, CharField | TextField) and not isinstance(old, EncryptedField)
    is_text = isinstance(new, CharField | TextField)
    if not (is_plain_text and is_text and isinstance(new, EncryptedField)):
        return None
    normalisers = _final_normalisers((model._meta.db_table, old.column), lineage)
    if normalisers is None or decides_case(normalisers) or not _ignores_case(model, old, using):
        return None
    return (
        f"The column of {model._meta.label_lower}.{old.name} ignores case, but its blind index"
        ' would not. Add the normaliser "casefold" to the index, or "email" for addresses. If case'
        ' is meant to matter, add "case_sensitive". Then run makemigrations.'
    )


def _final_normalisers(place: tuple[str, str], lineage: Lineage) -> tuple[str, ...] | None:
    """Return the normalisers with which the column will be searched, or None if it has no index.

    The model decides if it has the field, because a later migration may correct an earlier one.
    """
    for column in lineage.encrypted:
        if place not in column.places or column.last is None:
            continue
        if (field := column.last.field_in(apps)) is not None:
            return None if field.blind_index is None else tuple(field.blind_index.normalisers)
        if (index := column.last.indexes.get("default")) is not None:
            return tuple(index[1])
    return None


def _ignores_case(model: Any, field: Any, using: str) -> bool:
    """Return whether the table has rows, and the database ignores case in the field's column."""
    if not uses_sql(connections[using]):
        return False
    # The result is always "a", but it has the type and the collation of the column.
    column = F(field.name)
    letter = Coalesce(NullIf(column, column), Value("a"), output_field=TextField())
    answers = all_rows(model, using).order_by().values_list(Exact(letter, Value("A")), flat=True)
    # On SQLite, the result of a function has no collation.
    is_nocase = (field.db_collation or "").upper() == "NOCASE"
    return any(answer or is_nocase for answer in answers[:1])
