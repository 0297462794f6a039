"""Remember which persons' keys ``outbox_reencrypt`` has moved values between.

After a move, no row shows which key encrypts a value's older copies, or whose value it was. An
erasure needs both for its report.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from hashlib import sha256
from typing import Any

from django.db.models import QuerySet

from django_outbox.encryption.keys.persons import in_chunks, key_rows
from django_outbox.encryption.models import KeyMove, SubjectKey
from django_outbox.encryption.scanning.locations import home_of
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.foundation.orm.tables import all_rows, has_table


def record(label: str, pairs: Collection[tuple[str, str]], using: str) -> None:
    """Record that values of the field ``label`` move between these pairs of old and new key ids."""
    rows = [
        KeyMove(sha256(f"{old} {new} {label}".encode()).hexdigest()[:32], old, new, label)
        for old, new in sorted(pairs)
    ]
    if rows:
        insert_missing(rows, _moves(using).db)


def former_keys(key_ids: Collection[str], using: str) -> list[SubjectKey]:
    """Return the living keys from which values came to these keys, directly or through others."""
    seen, newest = set(key_ids), set(key_ids) if _has_moves(using) else set()
    while newest:
        moves = (_moves(using).filter(new_key__in=part) for part in in_chunks(newest))
        newest = {old for each in moves for old in each.values_list("old_key", flat=True)} - seen
        seen |= newest
    return _living(seen - set(key_ids), using)


def later_keys(key_ids: Collection[str], using: str) -> dict[str, list[SubjectKey]]:
    """Return the living keys to which values went from these keys, by the label of the field."""
    found = defaultdict[str, set[str]](set)
    for move in _moves(using).filter(old_key__in=key_ids) if _has_moves(using) else ():
        found[move.field].add(move.new_key)
    living = {label: _living(ids - set(key_ids), using) for label, ids in found.items()}
    return {label: keys for label, keys in living.items() if keys}


def _living(key_ids: Collection[str], using: str) -> list[SubjectKey]:
    living = key_rows(using).exclude(wrapped="")
    return [row for part in in_chunks(key_ids) for row in living.filter(pk__in=part)]


def _moves(using: str) -> QuerySet[Any]:
    return all_rows(KeyMove, home_of(KeyMove, using))


def _has_moves(using: str) -> bool:
    """Return whether the table exists, so that an erasure also works before ``migrate``."""
    return has_table(KeyMove, _moves(using).db)
