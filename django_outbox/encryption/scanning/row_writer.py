"""Replace stored values in a table that is in use, without overwriting a concurrent write."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from django.db import DataError, IntegrityError, OperationalError, connections, transaction

from django_outbox.encryption.scanning.bulk_update import Change, in_statements, update_rows
from django_outbox.foundation.orm.databases import uses_sql

#: The maximum number of attempts for a batch that fails with a deadlock or a lock timeout.
_TRIES = 6
_DUPLICATE = "another row has the same value, and it must be unique."
_UNFIT = "the column cannot hold the value. Check its type and its character set, and run migrate."


class RowWriter:
    """Collects the new values of one batch, updates each row once, and counts by field."""

    def __init__(self, using: str) -> None:
        self.using = using
        self.added: Counter[Any] = Counter()
        self.changed: Counter[Any] = Counter()
        #: The values that were skipped because somebody has changed their row since it was read.
        self.raced: Counter[Any] = Counter()
        #: Why values were left as they are, by field and primary key.
        self.failures: dict[Any, dict[Any, str]] = defaultdict(dict)
        self._rows: dict[Any, list[tuple[Any, Any, str]]] = defaultdict(list)

    def add(self, field: Any, pk: Any, old: str, new: Any) -> None:
        """Plan to write ``new``, if the column still has the text ``old``."""
        __traceback_hide__ = True
        self._rows[pk].append((field, new, old))
        self.added[field] += 1

    def write(self) -> None:
        """Write the values, with one transaction for the rows in which the same fields change."""
        __traceback_hide__ = True
        by_fields = defaultdict(list)
        for pk, values in self._rows.items():
            fields, new, old = zip(*values, strict=True)
            by_fields[fields].append(Change(pk, new, old))
        for fields, changes in by_fields.items():
            if uses_sql(connections[self.using]):
                self._write(fields, changes)
            else:  # On MongoDB a refused value would not roll back the rest of its batch.
                for change in changes:
                    self._write(fields, [change])

    def _write(self, fields: Sequence[Any], changes: list[Change]) -> None:
        """Write the changes. If the database refuses a value, split them until it is found."""
        __traceback_hide__ = True
        try:
            written = self._update_with_retries(fields, changes)
        except (IntegrityError, DataError) as error:
            first, middle = changes[0], len(changes) // 2
            if middle:
                self._write(fields, changes[:middle])
                self._write(fields, changes[middle:])
            elif len(fields) > 1:
                for field, new, old in zip(fields, first.new, first.old, strict=True):
                    self._write([field], [Change(first.pk, (new,), (old,))])
            else:
                reason = _DUPLICATE if isinstance(error, IntegrityError) else _UNFIT
                self.failures[fields[0]][first.pk] = reason
            return
        for field in fields:
            self.changed[field] += written
            self.raced[field] += len(changes) - written

    def _update_with_retries(self, fields: Sequence[Any], changes: list[Change]) -> int:
        __traceback_hide__ = True
        for _ in range(_TRIES - 1):
            # A deadlock or lock timeout rolls back the whole batch, so it is safe to retry.
            with suppress(OperationalError):
                return self._update(fields, changes)
        return self._update(fields, changes)

    def _update(self, fields: Sequence[Any], changes: list[Change]) -> int:
        __traceback_hide__ = True
        with transaction.atomic(using=self.using):
            parts = in_statements(changes, Change.size)
            return sum(update_rows(fields, part, self.using) for part in parts)
