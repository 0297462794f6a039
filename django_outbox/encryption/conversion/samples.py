"""Read a bounded sample of a column, and find out which context each value was encrypted for."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from django.core.exceptions import ValidationError
from django.db.models import Value
from django.db.models.lookups import Contains

from django_outbox.encryption import conf, crypto
from django_outbox.encryption.conversion.damage import has_remains
from django_outbox.encryption.exceptions import DecryptionFailed, EncryptionError
from django_outbox.encryption.fields import column_text
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.persons import rows_by_id, secret_of
from django_outbox.foundation.orm.tables import all_rows

#: The number of rows at each end of a table that are searched, and of the values taken from them.
ROWS, VALUES = 10_000, 500
#: Stands for the context of a value that is damaged, or is not valid for its field's type.
DAMAGED = ""


class Opened(NamedTuple):
    """A decrypted value, its context, and the person's key if one has encrypted it."""

    context: str
    plaintext: bytes
    secret: crypto.SubjectSecret | None

    def __repr__(self) -> str:
        return f"<Opened {self.context}>"


def at_both_ends(model: Any, using: str) -> Iterator[Any]:
    """Yield querysets of the table's first and last rows, or one queryset if the table is small."""
    rows = all_rows(model, using)
    for order, lookup in (("pk", "pk__lt"), ("-pk", "pk__gt")):
        ordered = rows.order_by(order)
        beyond = list(ordered.values_list("pk", flat=True)[ROWS : ROWS + 1])
        yield ordered.filter(**{lookup: beyond[0]}) if beyond else ordered
        if not beyond:
            return


def tokens(field: Any, using: str, *, anywhere: bool = False) -> dict[Any, str]:
    """Return the column's first and last tokens by primary key.

    With ``anywhere``, the database searches the whole table if it has to.
    """
    __traceback_hide__ = True
    stored, found = stored_text(field), dict[Any, str]()
    parts = [all_rows(field.model, using)] if anywhere else list(at_both_ends(field.model, using))
    for part, order in ((parts[0], "pk"), (parts[-1], "-pk")):
        rows = part.filter(Contains(stored, Value(f"{crypto.VERSION}."))).order_by(order)
        read = list(rows.values_list("pk", stored)[:VALUES])
        found |= {pk: column_text(raw) for pk, raw in read}
        if len(parts) == 1 and len(read) < VALUES:
            break
    return {pk: raw for pk, raw in found.items() if crypto.is_well_formed(raw)}


def mangled(field: Any, pks: Collection[Any], using: str) -> list[Any]:
    """Return those of the rows whose token was edited so much that ``tokens()`` passes over it."""
    __traceback_hide__ = True
    try:
        rows = all_rows(field.model, using).filter(pk__in=pks)
    except TypeError, ValueError, ValidationError:
        return []  # The primary key has another type now.
    return [
        pk
        for pk, raw in rows.values_list("pk", stored_text(field))
        if raw and not crypto.is_well_formed(text := column_text(raw)) and has_remains(text, using)
    ]


def contexts_of(
    field: Any, sample: Mapping[Any, str], known: Collection[str], using: str
) -> dict[Any, str]:
    """Return the context of each token: the field's own, one of the ``known``, or ``DAMAGED``.

    Erased values are left out, and so are values whose key is unavailable.
    """
    __traceback_hide__ = True
    keys, found = persons_keys(sample.values(), using), {}
    candidates = [field.seal_context, *known]
    for pk, raw in sample.items():
        with suppress(EncryptionError):
            if opened := open_any(raw, candidates, keys):
                found[pk] = opened.context if _is_valid(field, opened) else DAMAGED
            elif not field.is_clear(raw, using):
                found[pk] = DAMAGED
    return found


def persons_keys(stored: Iterable[str], using: str) -> Mapping[Any, Any]:
    """Fetch the persons' keys that these stored values name."""
    return rows_by_id(map(crypto.subject_key_id, stored), using)


def open_any(raw: str, contexts: Iterable[str], keys: Mapping[Any, Any]) -> Opened | None:
    """Decrypt a token with the first context that fits, or return None if none does.

    ``keys`` is the result of ``persons_keys()``. Raise ``EncryptionError`` if the token's key is
    unavailable or erased.
    """
    __traceback_hide__ = True
    secret = None
    if key_id := crypto.subject_key_id(raw):
        if key_id not in keys:
            raise EncryptionError("the person's key is missing.", kid=key_id)
        secret = secret_of(keys[key_id])
    for context in contexts:
        with suppress(DecryptionFailed):
            if secret is None:
                return Opened(context, crypto.open_stored(raw, conf.keyring(), context), None)
            return Opened(context, crypto.open_for_subject(raw, secret, context), secret)
    return None


def _is_valid(field: Any, opened: Opened) -> bool:
    __traceback_hide__ = True
    try:
        field.from_plaintext(opened.plaintext)
    except ValueError:
        return bool(opened.context != field.seal_context)
    return True
