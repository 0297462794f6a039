"""Ask a table which keys its tags use, and whether the tags are right."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from django.db import DatabaseError, transaction
from django.db.models import Value
from django.db.models.lookups import Contains

from django_outbox.encryption import crypto, untagged
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.fingerprints import known_fingerprints
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.subjects import Erased
from django_outbox.foundation.orm.schema_errors import is_missing_column, is_missing_table
from django_outbox.foundation.orm.tables import all_rows

_BATCH = 2000


def is_migrated(field: Any, using: str) -> bool:
    """Return whether the field's table has the columns of all its blind indexes."""
    names = [index.name for index in field.blind_indexes.values()]
    try:
        with transaction.atomic(using=using):
            list(all_rows(field.model, using).order_by().values_list(*names)[:1])
    except DatabaseError as error:
        if is_missing_table(error) or is_missing_column(error):
            return False
        raise
    return True


def kids_in_column(rows: Any, column: str) -> set[str]:
    """Return the key ids with which an indexed column's tags begin, by one short query for each."""
    kids = set()
    tags = rows.order_by(column).values_list(column, flat=True)
    after = {f"{column}__gt": Value("")}
    while found := list(tags.filter(**after)[:1]):
        kid = found[0].partition(":")[0]
        kids.add(kid)
        # The bound skips the key's tags in the index. The rest is for collations that sort them later.
        after = {f"{column}__gt": Value(f"{kid}:{'f' * crypto.TAG_HEX_DIGITS}")}
        tags = tags.exclude(**{f"{column}__startswith": f"{kid}:"})
        tags = tags.exclude(**{column: Value(found[0])})
    return kids


def kids_in_use(field: Any, using: str, recorded: Collection[str] = ()) -> set[str]:
    """Return the ids of the keys that the field's tags use.

    The column of a named index does not show the key. If the field has no other index, only the
    ``recorded`` keys are looked for, or else all that the database has seen.
    """
    rows = all_rows(field.model, using)
    if field.blind_index is not None:
        kids = kids_in_column(rows, field.blind_index.name)
        # Plaintext can look like a tag.
        return kids & _seen_kids(using) if allows_plaintext(field.seal_context) else kids
    index = next(iter(field.blind_indexes.values()))
    rows = rows.filter(**{f"{index.name}__isnull": False})
    return {
        kid
        for kid in recorded or _seen_kids(using)
        if rows.filter(Contains(stored_text(field), Value(f"{crypto.BEFORE_NAMED}{kid}:"))).exists()
    }


def _seen_kids(using: str) -> set[str]:
    return {kid for ring, kid in known_fingerprints(using) if ring == INDEX}


def unusable(kids: Iterable[str]) -> list[str]:
    """Return the index keys with which this process cannot search, even after reloading its keyring."""
    found = []
    for kid in sorted(kids):
        try:
            keyring(INDEX).opening(kid)
        except EncryptionError:
            found.append(kid)
    return found


def refuse_unusable(kids: Iterable[str], place: str) -> None:
    """Raise ``IndexIncomplete`` if this process cannot search with one of these index keys."""
    for kid in unusable(kids):
        raise untagged.refusal(
            "the blind index uses this key, but it is disabled or missing in this process's keyring"
            " index. Restart the process with a keyring that has it as the primary or a retired key."
            " Only if the key is lost or withdrawn, run: manage.py outbox_reencrypt --index",
            kid=kid,
            place=place,
        )


def refuse_unusable_in(rows: Any, column: str) -> None:
    """Raise ``IndexIncomplete`` if a column of tags, which is empty for none, has an unusable key."""
    tagged = rows.exclude(**{column: ""})  # The condition of its partial index.
    refuse_unusable(kids_in_column(tagged, column), f"{rows.model._meta.label}.{column}")


def verdicts(field: Any, names: Collection[str], using: str) -> Iterator[tuple[Any, list[str]]]:
    """Yield each value's primary key, and those of the named indexes that have a wrong tag for it.

    A tag that is missing, or has an unusable key, is not wrong, because lookups notice it.
    """
    __traceback_hide__ = True
    indexes = [field.blind_indexes[name] for name in names]
    rows = all_rows(field.model, using).filter(**{f"{field.name}__isnull": False}).order_by("-pk")
    if not any(index.is_named for index in indexes):
        rows = rows.filter(**{f"{indexes[0].name}__isnull": False})
    rows = rows.values_list("pk", stored_text(field), field.name, *(each.name for each in indexes))
    rest = rows
    while True:
        with searched_values():
            batch = list(rest[:_BATCH])
        for pk, raw, value, *columns in batch:
            wrong = _wrong(field, raw, value, zip(indexes, columns, strict=True))
            # Plaintext can look like a token.
            yield pk, [] if wrong and field.is_clear(raw, using) else wrong
        if len(batch) < _BATCH:
            return
        rest = rows.filter(pk__lt=batch[-1][0])


def _wrong(field: Any, raw: str, value: Any, columns: Iterable[tuple[Any, Any]]) -> list[str]:
    __traceback_hide__ = True
    if isinstance(value, Undecryptable | Erased) or not crypto.is_well_formed(raw):
        return []
    kid = crypto.parse(raw).tags.kid
    key = next((each for each in keyring(INDEX).active if each.kid == kid), None)
    if key is None:
        return []
    names = []
    for index, column in columns:
        is_missing = (
            (column or "").startswith(f"{crypto.VERSION}.") if index.is_named else not column
        )
        try:
            if not is_missing and column != index.tag_under(key, field.index_text(value)):
                names.append(index.index_name)
        except ValueError:
            continue  # No lookup can ask for a value that its field or part refuses.
    return names
