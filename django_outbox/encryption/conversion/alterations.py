"""Decide from a column's stored values whether its field may be altered.

PostgreSQL silently cuts off text that Django casts to a shorter type, and a token that has lost a
character can never be decrypted. The rules are the same on every database, so that a rehearsal on
SQLite shows what will happen in production.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from math import inf
from typing import Any

from django.db import connections
from django.db.models import Value
from django.db.models.functions import Length
from django.db.models.lookups import Contains, GreaterThan

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import keyring, settings_problems, writes_plaintext
from django_outbox.encryption.exceptions import EncryptionError, SubjectErased, one_line
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.rotation import next_batch
from django_outbox.encryption.scanning.locations import hides_stored_rows
from django_outbox.foundation.orm.tables import all_rows

_GUIDE = "docs/howto/encrypt-a-column.md"
_SECOND_COLUMN = (
    "Add a new field, copy the values in Python, and remove the old field."
    f" See {_GUIDE}#use-a-second-column."
)
HIDDEN_ROWS = (
    "Its values cannot be inspected, because row-level security may hide rows. Run migrate as a"
    " database user with BYPASSRLS."
)
#: The number of rows that one query reads.
BATCH = 500
_LIMITED_TEXT = ("CharField", "SlugField", "FileField", "FilePathField")
#: A subclass of a text field may have another column type, such as an enum.
_TEXT_TYPE = re.compile(r"\b((var)?char|(long|ci)?text|string)\b", re.IGNORECASE)


def capacity(field: Any) -> float:
    """Return how many characters of arbitrary text the field's column can hold."""
    kind = field.get_internal_type()
    if kind in _LIMITED_TEXT:
        return field.max_length or inf
    return inf if kind == "TextField" else 0


def damage(
    model: Any,
    old: Any,
    new: Any,
    using: str,
    dropped: Collection[str] = (),
    *,
    was_encrypted: bool,
) -> str | None:
    """Return why the field ``old`` must not become ``new``, and what to do instead, or None.

    ``dropped`` names the model's fields that will be gone by then. ``was_encrypted`` says whether
    any migration has declared the column as encrypted.
    """
    __traceback_hide__ = True
    rows = all_rows(model, using)
    if isinstance(old, EncryptedField) and isinstance(new, EncryptedField):
        indexes = [each for each in old.blind_indexes.values() if each.name not in dropped]
        return _unusable(rows, old, new, indexes)
    # A plain field can hold ciphertext too, if it was encrypted earlier.
    limit = capacity(new)
    if limit >= capacity(old) or not _TEXT_TYPE.search(old.db_type(connections[using]) or ""):
        return None
    if was_encrypted and hides_stored_rows(model, using):
        return f"{_name(model, old)} may hold ciphertext, which would be destroyed. {HIDDEN_ROWS}"
    too_long = rows.filter(GreaterThan(Length(stored_text(old)), limit))
    if any(_encrypted(too_long, old)):
        return (
            f"{_name(model, old)} holds ciphertext, which a change to {type(new).__name__} would"
            f" destroy. {_way_back(model, old)}"
        )
    if limit and isinstance(old, EncryptedField):
        for pk in too_long.values_list("pk", flat=True)[:1]:
            return (
                f"{_name(model, old)} has a value of more than {limit} characters (pk"
                f" {one_line(pk)}), which would be cut off. Shorten it, or raise max_length."
            )
    return None


def exposure(model: Any, old: Any, new: Any, using: str) -> str | None:
    """Return why ``new`` is a plain field that would show ciphertext, and what to do, or None."""
    if not _becomes_plain(old, new):
        return None
    for pk, _ in _encrypted(all_rows(model, using), old):
        return (
            f"{_name(model, old)} still holds ciphertext (pk {one_line(pk)}), which"
            f" {type(new).__name__} shows in place of the value. An edit then destroys it."
            f" {_way_back(model, old)}"
        )
    return None


def hidden_exposure(model: Any, old: Any, new: Any, using: str) -> str | None:
    """Return a warning if ``new`` is a plain field, and some rows cannot be inspected, or else None."""
    if not (_becomes_plain(old, new) and hides_stored_rows(model, using)):
        return None
    return (
        f"{_name(model, old)} may hold ciphertext in rows that row-level security hides, which"
        f" {type(new).__name__} will show in place of the values. Undo this step before anybody"
        f" edits them. {_way_back(model, old)}"
    )


def misreading(model: Any, old: Any, new: Any) -> str | None:
    """Return why processes with the plain field ``old`` cannot share the column with ``new``, or None.

    ``WRITE_PLAINTEXT`` suggests that such processes go on running, but a stopped site may use it too.
    """
    if capacity(old) or not isinstance(new, EncryptedField) or settings_problems():
        return None
    context = new.seal_context or _name(model, old)
    if not writes_plaintext(context):
        return None
    return (
        f"The column of {_name(model, old)} becomes text, which processes with the"
        f' {type(old).__name__} misread. Stop them for migrate, and list "{context}" in'
        " ALLOW_PLAINTEXT instead of WRITE_PLAINTEXT. If they must keep running, see"
        f" {_GUIDE}#use-a-second-column."
    )


def _becomes_plain(old: Any, new: Any) -> bool:
    return isinstance(old, EncryptedField) and not isinstance(new, EncryptedField)


def _unusable(rows: Any, old: Any, new: Any, indexes: list[Any]) -> str | None:
    """Return why ``new`` could not read a value, or could not find it by its stored tags."""
    __traceback_hide__ = True
    places_differ = getattr(old, "decimal_places", None) != getattr(new, "decimal_places", None)
    if type(old).from_plaintext is type(new).from_plaintext and not (indexes and places_differ):
        return None
    name, kind = _name(rows.model, old), type(new).__name__
    if hides_stored_rows(rows.model, rows.db):
        return f"{name} may hold values that {kind} could not read or find. {HIDDEN_ROWS}"
    for pk, raw in _encrypted(rows, old):
        try:
            plaintext = old.decrypt(raw, keyring(), rows.db)
            value = new.from_plaintext(plaintext)
            for index in indexes:
                if index.part_of(plaintext.decode()) != index.part_of(new.index_text(value)):
                    return (
                        f"{name} has a value that lookups would no longer find (pk {one_line(pk)}),"
                        f" because {index.name} has a hash of its old format. {_SECOND_COLUMN}"
                    )
        except SubjectErased:
            continue
        except EncryptionError as error:
            return (
                f"{name} has a value that must be fixed before it can become an {kind}"
                f" (pk {one_line(pk)}): {error}"
            )
        except ValueError:
            return (
                f"{name} holds ciphertext that {kind} could not read (pk {one_line(pk)}), because"
                f" the database cannot convert encrypted values. {_SECOND_COLUMN}"
            )
    return None


def _encrypted(rows: Any, field: Any) -> Iterator[tuple[Any, str]]:
    """Yield the primary key and the stored text of each row that has a token or is erased."""
    __traceback_hide__ = True
    stored = stored_text(field)
    rows = rows.filter(**{f"{field.name}__isnull": False}).values_list("pk", stored)
    # PostgreSQL cannot search in a text whose collation is nondeterministic.
    if not getattr(field, "db_collation", None):
        rows = rows.filter(Contains(stored, Value(f"{crypto.VERSION}.")))
    after = None
    while batch := next_batch(rows, after, BATCH):
        for pk, raw in batch:
            if raw == crypto.ERASED or crypto.contains_token(raw):
                yield pk, raw
        after = batch[-1][0]


def _name(model: Any, field: Any) -> str:
    return f"{model._meta.label_lower}.{field.name}"


def _way_back(model: Any, field: Any) -> str:
    return (
        "Decrypt the column first: with the encrypted field in the model, list it in"
        ' OUTBOX_ENCRYPTION["WRITE_PLAINTEXT"] and run manage.py outbox_decrypt'
        f" {_name(model, field)}. See {_GUIDE}#go-back-to-plaintext."
    )
