"""Tell apart the values of which a blind index's normalisers leave nothing.

Under ``digits``, "undefined", "n/a" and a blank all have the tag of the empty text. The database
recognises an empty value by the length of its token. The others have to be decrypted.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from django.db.models.lookups import Regex

from django_outbox.encryption import crypto
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.subjects import Erased
from django_outbox.foundation.orm.tables import all_rows

#: The maximum number of values that one lookup decrypts. Any further ones count as matches.
LIMIT = 1000


def is_meant(index: Any, searched: Collection[str], text: str) -> bool:
    """Return whether a text that has the tag of a searched text should be found."""
    __traceback_hide__ = True
    return bool(index.part_of(text)) or _folded(text) in map(_folded, searched)


def false_matches(index: Any, searched: Collection[str], using: str) -> list[str]:
    """Return the tokens that have the tag of the empty text, but are neither empty nor meant."""
    __traceback_hide__ = True
    field, stored = index.source, stored_text(index.source)
    rows = all_rows(index.model, using).filter(**{f"{index.name}__in": index.tags("", using)})
    rows = rows.exclude(Regex(stored, crypto.EMPTY_PATTERN)).order_by()
    tokens = []
    with searched_values():
        for token, value in rows.values_list(stored, field.name)[:LIMIT]:
            if isinstance(value, Undecryptable | Erased):
                continue
            if not is_meant(index, searched, field.index_text(value)):
                tokens.append(token)
    return tokens


def _folded(text: str) -> str:
    __traceback_hide__ = True
    return text.strip().casefold()
