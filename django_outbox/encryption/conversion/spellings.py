"""Apply a blind index's normalisers to the values of a column that are still plaintext.

No database can run the normalisers, so a lookup first asks for the rows that might match, and
compares them in Python. It then searches for their exact texts, beside the tags.
"""

from __future__ import annotations

import string
import unicodedata
from collections.abc import Collection
from itertools import repeat
from typing import Any

from django.db import connections
from django.db.models import CharField, DateTimeField, DecimalField, Q, TextField
from django.db.models.lookups import Regex

from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.subjects import Erased
from django_outbox.foundation.orm.tables import all_rows

#: For more values than this, reading every plaintext row is cheaper than a pattern for each.
_PATTERNS = 10
#: The number of a value's characters that its pattern compares.
_COMPARED = 60


def stored_spellings(index: Any, texts: Collection[str], tags: list[str], using: str) -> set[str]:
    """Return the column's plaintext values that the index treats as equal to one of the texts.

    The encrypted values with one of the ``tags`` are included, because another process may decrypt
    them before the lookup runs.
    """
    __traceback_hide__ = True
    field, found = index.source, set[str]()
    # Each database has its own way to write these two types.
    if not (index.normalisers or isinstance(field, DateTimeField | DecimalField)):
        return found
    parts = set(map(index.part_of, texts))
    candidates = Q(**{f"{index.name}__isnull": True, f"{field.name}__isnull": False})
    if isinstance(field, CharField | TextField) and len(parts) <= _PATTERNS:
        candidates &= Q(*map(_might_equal, repeat(index), parts), _connector=Q.OR)
    rows = all_rows(index.model, using).filter(candidates | Q(**{f"{index.name}__in": tags}))
    with searched_values():
        for stored, value in rows.order_by().values_list(stored_text(field), field.name):
            if isinstance(value, Undecryptable | Erased):
                continue
            try:
                text = field.index_text(value)
            except ValueError:
                continue  # outbox_reencrypt reports a value that is invalid for its field.
            if index.part_of(text) in parts:
                is_clear = field.is_clear(stored, using)
                found.add(stored if is_clear else field.to_clear(text.encode(), connections[using]))
    return found


def _might_equal(index: Any, part: str) -> Q:
    """Return a filter that includes every text which the index's normalisers turn into ``part``.

    Normalisers change only the case of an ASCII letter or digit, except that ``digits`` drops
    letters. So an ASCII text has the same letters and digits as the part, in the same order. Any
    other text has at least none that the part lacks.
    """
    __traceback_hide__ = True
    kept = string.digits + ("" if "digits@1" in index.normalisers else string.ascii_lowercase)
    folded = unicodedata.normalize("NFKD", part).lower().replace("\u0131", "i")
    own = list(filter(kept.__contains__, folded))
    gap = f"[^{_in_both_cases(kept)}]*"
    in_order = f"^{gap}"
    for character in own[:_COMPARED]:
        in_order += f"[{_in_both_cases(character)}]{gap}"
    stored = stored_text(index.source)
    other_text = Q(Regex(stored, "[^ -~]"))
    if lacking := "".join(set(kept) - set(own)):
        other_text &= Q(Regex(stored, f"^[^{_in_both_cases(lacking)}]*$"))
    return Q(Regex(stored, in_order if own[_COMPARED:] else f"{in_order}$")) | other_text


def _in_both_cases(characters: str) -> str:
    """Spell out both cases, because a database's own rules for case depend on its locale."""
    return "".join(sorted(set(characters + characters.upper())))
