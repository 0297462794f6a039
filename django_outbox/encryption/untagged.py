"""Keep the lookups of a blind index complete while some values have no tag for it.

Values lack the tag after the index was added or changed, until ``migrate`` or ``outbox_reencrypt``
has reached them. The index's column is then NULL, or holds a placeholder if the index has a name. A
lookup decrypts such values, or is refused if there are too many.

A stored flag that says that an index is complete would be wrong as soon as old code wrote a row.
"""

from __future__ import annotations

from collections.abc import Collection
from contextvars import ContextVar
from typing import Any

from django.db.models import Q, Value
from django.db.models.lookups import Contains, Exact, StartsWith
from django.utils.translation import gettext

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import allows_plaintext
from django_outbox.encryption.exceptions import IndexIncomplete
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.shared_tags import Searched
from django_outbox.encryption.subjects import Erased
from django_outbox.foundation.libraries.loggers import lasting_logger
from django_outbox.foundation.orm.tables import all_rows

logger = lasting_logger("django_outbox.encryption")

#: The maximum number of values without a tag that one lookup decrypts.
LIMIT = 1000
#: Whether a write looks for equal values. An unreadable value must not stop it, or nobody could
#: replace that value, unless it is plaintext that equals the new one.
is_for_writing: ContextVar[bool] = ContextVar("django_outbox_is_for_writing", default=False)


def matching(
    index: Any, rows: Any, parts: Collection[str], searched: Searched | None
) -> tuple[list[str], list[str]]:
    """Find the values that have one of these parts, among the ``rows`` that lack a tag.

    Return the placeholders of those that have one, and the stored texts of the others. Raise
    ``IndexIncomplete`` if a value without a tag cannot be read.
    """
    __traceback_hide__ = True
    field = index.source
    placeholders, texts = list[str](), list[str]()
    with searched_values():
        found = list(rows.values_list("pk", index.name, stored_text(field), field.name))
    for pk, placeholder, stored, value in found:
        if isinstance(value, Undecryptable):
            if is_for_writing.get() and index.part_of(stored) not in parts:
                continue
            raise refusal(
                f"the value is not indexed, so the lookup might miss it. Reading it failed: {value.reason}",
                place=label_of(index),
                pk=pk,
            )
        if isinstance(value, Erased) or index.part_of(text := field.index_text(value)) not in parts:
            continue
        if searched is None or searched.is_meant(text):
            (texts if placeholder is None else placeholders).append(placeholder or stored)
    return placeholders, texts


def count(index: Any, using: str, *, may_be_null: bool = True) -> int:
    """Count the values without a tag, or raise ``IndexIncomplete`` if there are too many."""
    if not (index.is_named or may_be_null):
        return 0
    found = len(lacking(index, using, may_be_null=may_be_null).values_list(index.name)[: LIMIT + 1])
    if found > LIMIT:
        raise too_many(index)
    return found


def refusal(reason: str, **where: Any) -> IndexIncomplete:
    """Return the error for an index that could miss rows, with advice for the person who searched."""
    advice = gettext("The search index is not ready yet. Try again later.")
    return IndexIncomplete(reason, advice=advice, **where)


def too_many(field: Any) -> IndexIncomplete:
    """Return the error for an index or a field with more values to index than the limit."""
    return refusal(
        f"more than {LIMIT:,} values are not indexed yet, so lookups are refused. Run:"
        " manage.py outbox_reencrypt --index",
        place=label_of(field),
    )


def log_unreadable(field: Any, number: int) -> None:
    """Log that a search has skipped values of the field, because they cannot be decrypted."""
    logger.warning(
        "unreadable value: a search skipped %d values of %s that cannot be decrypted",
        number,
        field.seal_context,
        extra={"event": "value_unreadable", "context": field.seal_context},
    )


def lacking(index: Any, using: str, *, may_be_null: bool = True) -> Any:
    """Return the rows whose value has no tag of the index.

    Without ``may_be_null``, the rows whose index column is NULL are known to need none.
    """
    field = index.source
    stored = stored_text(field)
    is_null = Q(**{f"{index.name}__isnull": True, f"{field.name}__isnull": False})
    is_null &= ~Q(Exact(stored, Value(crypto.ERASED)))
    is_converting = allows_plaintext(field.seal_context)
    if index.is_named:
        # Placeholders begin with "ob1.", and tags with a hex digit. Unlike LIKE, a range can use the
        # database's index under every collation.
        condition = Q(**{f"{index.name}__gt": Value("o"), f"{index.name}__lt": Value("p")})
        if may_be_null or is_converting:
            condition |= is_null & ~Q(
                Contains(stored, Value(crypto.named_entry(index.label, None)))
            )
    elif is_converting:  # The lookup finds plaintext by its text.
        condition = is_null & Q(StartsWith(stored, Value(f"{crypto.VERSION}.")))
    else:
        condition = is_null
    return all_rows(index.model, using).filter(condition).order_by()
