"""Read and write the database's record of how the tags of an encrypted column are made.

A lookup or a unique index misses every row whose tag is missing, or was made with another key or
other normalisers. Asking the table for such rows before each lookup would read every NULL. So an
``IndexRecord`` holds a column's index definitions and its key, and every writer follows it. Old and
new code therefore write equal tags during a deployment or a rotation. Messages have no record,
because searches for them are rare enough to ask which keys the tags use.

The cost is that each process reads the records of a table that it uses every ten seconds, and that
a new primary index key tags no column until ``outbox_reencrypt --index`` has run.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from datetime import timedelta
from hashlib import sha256
from itertools import count
from time import sleep
from typing import Any

from django.db import connections, transaction
from django.db.models.functions import Now

from django_outbox.encryption.databases import share_lock_clause, try_to_lock
from django_outbox.encryption.models import IndexRecord
from django_outbox.encryption.scanning.locations import home_of
from django_outbox.foundation.orm.databases import has_pg_catalog, uses_sql
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.foundation.orm.tables import has_table, quoted_table, select_rows
from django_outbox.foundation.orm.tenancy import detected

#: Everything but the key that decides an index's tags, by the index's name.
Definitions = dict[str, dict[str, Any]]

#: Seconds in which writers are left alone between two attempts to lock a record.
_PAUSE = 1.0
_SCHEMA = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass(%s)"


@dataclass(frozen=True, slots=True)
class Record:
    """The content of an ``IndexRecord``. The default stands for a column that has none."""

    #: The definitions by which every process makes tags, or None if nobody has verified the tags.
    indexes: Definitions | None = None
    #: The index key with which every process makes tags, and then the other keys of a rotation.
    kids: tuple[str, ...] = ()
    #: The indexes that may still have tags of an earlier definition.
    stale: tuple[str, ...] = ()
    #: The seconds after the last change in which processes may still write values without tags.
    unsettled_for: int = 0
    #: The seconds between the last change and the read.
    age: float = field(default=0.0, compare=False)

    @property
    def is_settled(self) -> bool:
        """Whether every value that is written from now on gets the recorded tags."""
        return not self.unsettled_for or self.age >= self.unsettled_for


def definitions_of(field: Any) -> Definitions:
    """Return the definitions of the blind indexes that the model declares for an encrypted field."""
    return {name: index.definition for name, index in field.blind_indexes.items()}


@dataclass(frozen=True, slots=True)
class TableRecords:
    """The records of one table's columns. ``home`` is the alias of the database that stores them."""

    home: str
    table: str

    @classmethod
    def of(cls, model: Any, using: str) -> TableRecords | None:
        """Return the records of the model's table, or None until ``migrate`` has made room for them."""
        home, table = using, model._meta.db_table
        # A replica has the records of its primary, although no router migrates it.
        if not has_table(IndexRecord, using):
            home = home_of(IndexRecord, using)
            if home == using or not has_table(IndexRecord, home):
                return None
            table = f"{using}/{table}"
        # Tenants with their own tables may share the table of records.
        if detected() is not None and has_pg_catalog(connections[using]):
            for (schema,) in select_rows(using, _SCHEMA, quoted_table(model, using)):
                table = f"{schema}.{table}"
        return cls(home, table)

    def read(self) -> dict[str, Record]:
        """Return the record of each column."""
        rows = self._rows().filter(table=self.table).annotate(now=Now())
        return {row.column: _record(row, row.now - row.changed_at) for row in rows}

    def hold(self, column: str) -> tuple[str, ...]:
        """Return the column's current keys, and keep them from changing until the transaction ends."""
        connection = connections[self.home]
        rows = self._rows().filter(pk=self._id(column))
        if lock := share_lock_clause(connection):
            table = quoted_table(IndexRecord, self.home)
            rows = self._rows().raw(
                f"SELECT * FROM {table} WHERE id = %s {lock}", [self._id(column)]
            )
        return next((tuple(row.kids) for row in rows), ())

    def write(self, column: str, record: Record) -> None:
        """Store the column's record. This waits for the transactions that hold it."""
        rows = self._rows().filter(pk=self._id(column))
        if not rows.exists():
            self.add(column, record)
        change(rows.get(), changed_at=Now(), **_columns(record))

    def add(self, column: str, record: Record) -> None:
        """Store the column's record, unless it has one."""
        key = self._id(column)
        row = IndexRecord(key, self.table, column, **_columns(record))
        if uses_sql(connections[self.home]):
            insert_missing([row], self.home)
        elif not self._rows().filter(pk=key).exists():
            row.save(using=self.home, force_insert=True)

    def replace_kids(self, column: str, kid: str) -> None:
        """Make ``kid`` the column's only key. No stored tag may have another one."""
        self._rows().filter(pk=self._id(column)).update(kids=[kid])

    def _rows(self) -> Any:
        return IndexRecord.objects.using(self.home)

    def _id(self, column: str) -> str:
        return sha256(f"{self.table}\0{column}".encode()).hexdigest()[:32]


def change(row: IndexRecord, **columns: Any) -> None:
    """Update a record as soon as no transaction holds it, without holding up other writers meanwhile."""
    using = str(row._state.db)
    for attempt in count():
        with transaction.atomic(using=using):
            # The lock comes first, so that the record's age does not include the wait for it.
            if try_to_lock(connections[using], quoted_table(IndexRecord, using), row.pk):
                IndexRecord.objects.using(using).filter(pk=row.pk).update(**columns)
                return
        if attempt == 1:
            sys.stderr.write(f"Waiting for the open transactions that have written to {row}.\n")
        sleep(_PAUSE)


def _record(row: IndexRecord, age: timedelta) -> Record:
    return Record(
        row.indexes, tuple(row.kids), tuple(row.stale), row.unsettled_for, age.total_seconds()
    )


def _columns(record: Record) -> dict[str, Any]:
    return {
        "indexes": record.indexes,
        "kids": list(record.kids),
        "stale": list(record.stale),
        "unsettled_for": record.unsettled_for,
    }
