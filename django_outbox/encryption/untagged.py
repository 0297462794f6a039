"""Keep the lookups of a named blind index complete while some values have no tag for it.

Values lack the tag after the index was added or changed, and whenever a process that does not know
the index writes one. The index's column then holds a placeholder, so the database finds such rows
through its index. A lookup decrypts them, or is refused if there are too many.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from django.db.models import Q, Value
from django.db.models.lookups import Contains, Exact
from django.utils.translation import gettext

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import allows_plaintext
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.subjects import Erased
from django_outbox.foundation.libraries.loggers import lasting_logger
from django_outbox.foundation.orm.tables import all_rows

logger = lasting_logger("django_outbox.encryption")

#: The maximum number of values without a tag that one lookup decrypts.
LIMIT = 1000


def matching(index: Any, parts: Collection[str], using: str) -> tuple[list[str], list[str]]:
    """Find the values that have one of these parts, but no tag of the index.

    Return the placeholders of the encrypted values, and the stored texts of the plaintext values.
    """
    __traceback_hide__ = True
    field = index.source
    placeholders, clear, unreadable = list[str](), list[str](), 0
    if not count(index, using):
        return placeholders, clear
    with searched_values():
        rows = list(_rows(index, using).values_list(index.name, stored_text(field), field.name))
    for placeholder, stored, value in rows:
        if isinstance(value, Undecryptable):
            unreadable += 1
        elif not isinstance(value, Erased) and index.part_of(field.index_text(value)) in parts:
            (clear if placeholder is None else placeholders).append(placeholder or stored)
    if unreadable:
        log_unreadable(field, unreadable)
    return placeholders, clear


def count(index: Any, using: str) -> int:
    """Count the values without a tag, or raise ``SearchRefused`` if there are too many."""
    found = len(_rows(index, using).values_list(index.name)[: LIMIT + 1])
    if found > LIMIT:
        raise SearchRefused(
            f"more than {LIMIT:,} values are not indexed yet, so the lookup would miss rows. Run:"
            " manage.py outbox_reencrypt --index",
            advice=gettext("The search index is not ready yet. Try again later."),
            place=label_of(index),
        )
    return found


def log_unreadable(field: Any, number: int) -> None:
    """Log that a search has skipped values of the field, because they cannot be decrypted."""
    logger.warning(
        "unreadable value: a search skipped %d values of %s that cannot be decrypted",
        number,
        field.seal_context,
        extra={"event": "value_unreadable", "context": field.seal_context},
    )


def _rows(index: Any, using: str) -> Any:
    field = index.source
    # Placeholders begin with "ob1.", and tags with a hex digit. Unlike LIKE, a range can use the
    # database's index under every collation.
    untagged = Q(**{f"{index.name}__gt": Value("o"), f"{index.name}__lt": Value("p")})
    if allows_plaintext(field.seal_context):
        is_erased = Q(Exact(stored_text(field), Value(crypto.ERASED)))
        has_null_tag = Q(**{f"{index.name}__isnull": True, f"{field.name}__isnull": False})
        lacks_part = Q(Contains(stored_text(field), Value(crypto.named_entry(index.label, None))))
        untagged |= has_null_tag & ~is_erased & ~lacks_part
    return all_rows(index.model, using).filter(untagged).order_by()
