"""Partition the outbox table by month on PostgreSQL, and create and drop its partitions."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from django.apps import apps
from django.db import OperationalError, ProgrammingError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.backends.utils import CursorWrapper
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Model, Q

from django_outbox.databases import compat
from django_outbox.databases.clock import as_parameter, read_clock
from django_outbox.databases.errors import is_lock_timeout
from django_outbox.databases.migration_operations import WakeSleepingRelays
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.databases.partitioning")

# Monthly partitions are created in advance and dropped as a whole. The table is partitioned by the
# month of ``created_at``, in UTC. The partitions are ``…_earlier`` for the rows that existed before
# partitioning, one ``…_pYYYY_MM`` per month, and ``…_default`` for rows whose month has no
# partition. Each partition has its own primary key and unique index on the message id. A unique
# index on the whole table would have to include ``created_at``, so it would not detect duplicates.

#: The number of future months for which partitions are created.
AHEAD = 2
#: How long to wait for a table lock. Keep this short, because waiting blocks other sessions too.
LOCK_TIMEOUT = "500ms"

_IS_PARTITIONED = (
    "SELECT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass(%s) AND relkind = 'p')"
)
_PARTITIONS = """
SELECT child.relname, extract(epoch FROM
    (regexp_match(pg_get_expr(child.relpartbound, child.oid), 'TO \\(''([^'']+)''\\)'))[1]::timestamptz
)::bigint
FROM pg_inherits JOIN pg_class AS child ON child.oid = inhrelid
WHERE inhparent = %s::regclass
ORDER BY 2 NULLS LAST
"""
_LIKE = (
    "CREATE TABLE {leaf} (LIKE {table} INCLUDING DEFAULTS INCLUDING CONSTRAINTS INCLUDING STORAGE)"
)
_OWN_KEYS = "ALTER TABLE {leaf} ADD PRIMARY KEY (id), ADD UNIQUE (message_id)"
#: Reads a table's storage parameters and its owner, which may not be the role that migrates.
SETTINGS = """
SELECT array_to_string(reloptions, ', '), quote_ident(pg_get_userbyid(relowner))
FROM pg_class WHERE oid = %s::regclass
"""
_MOVE = """
WITH moved AS (
    DELETE FROM {default} WHERE created_at >= %s AND created_at < %s RETURNING *
)
INSERT INTO {leaf} SELECT * FROM moved
"""
_KEPT = "EXISTS (SELECT FROM {leaf} WHERE status = '{status}' {younger})"
_DELIVERED = """
EXISTS (SELECT FROM {deliveries} AS delivery JOIN {leaf} USING (message_id) WHERE {condition})
"""
#: SQL conditions for unfinished or dead deliveries, whose message must therefore be kept. Each
#: condition can use an index.
_NEEDING = ("delivery.status = 'pending'", "delivery.status IN ('blocked', 'dead')")
_YOUNGER = "AND {column} >= statement_timestamp() - %s * INTERVAL '1 second'"
#: For each status, the column from which the retention period is measured.
_AGED_BY = {"published": "published_at", "discarded": "available_at", "dead": "available_at"}


@dataclass(frozen=True, slots=True)
class Partition:
    """One partition of the outbox table. Its name is not quoted."""

    name: str
    ends: datetime | None
    """The end of the partition's last month in UTC, or None for the default partition."""


class Partitions:
    """The partitions of one outbox table."""

    def __init__(self, alias: str, table: str) -> None:
        """Take the database alias and the unquoted name of the partitioned table."""
        self._alias = alias
        self._name = table
        self._table = self._quoted(table)

    def all(self) -> list[Partition]:
        """Return all partitions in chronological order, with the default partition last."""
        with self._connection.cursor() as cursor:
            cursor.execute(_PARTITIONS, [self._table])
            return [
                Partition(name, None if ends is None else datetime.fromtimestamp(ends, UTC))
                for name, ends in cursor.fetchall()
            ]

    def make_ahead(self, months: int = AHEAD) -> list[str]:
        """Create the missing partitions for this month and the next ``months`` months.

        Return the names of the new partitions. A partition is skipped if another transaction has
        locked the table. The rows of its month then go into the default partition.
        """
        made: list[str] = []
        known = self.all()
        covered = max((each.ends for each in known if each.ends is not None), default=None)
        month = month_of(read_clock(self._alias))
        for _ in range(months + 1):
            if covered is None or month >= covered:
                name = f"{self._name}_p{month:%Y_%m}"
                with self._unless_locked(name) as cursor:
                    self.make(cursor, name, month)
                    made.append(name)
            month = next_month(month)
        return made

    def make(self, cursor: CursorWrapper, name: str, month: datetime) -> None:
        """Create the partition ``name`` for the month that starts at ``month``.

        That month's rows are moved into it from the default partition. A transaction must be open.
        """
        leaf = self._quoted(name)
        default = self._quoted(f"{self._name}_default")
        begins = month
        ends = next_month(month)
        # Block writes to the default partition until the new partition is attached. Take the lock
        # before reading anything: above READ COMMITTED, rows that are committed during the wait
        # would otherwise not be seen and moved.
        cursor.execute(f"LOCK TABLE {default} IN ACCESS EXCLUSIVE MODE")
        self.make_leaf(cursor, name, like=default)
        cursor.execute(_MOVE.format(default=default, leaf=leaf), [begins, ends])
        bounds = f"FROM ('{begins.isoformat()}') TO ('{ends.isoformat()}')"
        cursor.execute(f"ALTER TABLE {self._table} ATTACH PARTITION {leaf} FOR VALUES {bounds}")

    def make_leaf(self, cursor: CursorWrapper, name: str, *, like: str) -> None:
        """Create the table ``name``, which can then be attached as a partition of the outbox table.

        The new table gets its own key constraints. Its storage parameters and owner are copied from
        the table named by ``like``.
        """
        leaf = self._quoted(name)
        cursor.execute(_LIKE.format(leaf=leaf, table=self._table))
        cursor.execute(_OWN_KEYS.format(leaf=leaf))
        cursor.execute(SETTINGS, [like])
        options, owner = cursor.fetchone()
        if options:
            cursor.execute(f"ALTER TABLE {leaf} SET ({options})")
        cursor.execute(f"ALTER TABLE {leaf} OWNER TO {owner}")

    def droppable(self, retention: Mapping[str, timedelta | None] | None) -> list[str]:
        """Return the names of the partitions of past months that contain no message to keep.

        ``retention`` maps each status to its retention period, where None means forever. If
        ``retention`` itself is None, only empty partitions are returned. Pending messages are
        always kept, and so are messages that have a delivery.
        """
        now = read_clock(self._alias)
        over = [each for each in self.all() if each.ends is not None and each.ends <= now]
        with self._connection.cursor() as cursor:
            return [
                each.name
                for each in over
                if not self._keeps(cursor, each.name, retention)
                and not self._has_deliveries(cursor, each.name, "TRUE")
            ]

    def rows_of(self, names: Collection[str]) -> Q:
        """Return a filter for the messages that are stored in the named partitions.

        The name of the default partition is ignored.
        """
        found = Q(pk__in=())
        begins = None
        for each in self.all():
            if each.name in names and each.ends is not None:
                since = (
                    Q()
                    if begins is None
                    else Q(created_at__gte=as_parameter(begins, self._connection))
                )
                found |= since & Q(created_at__lt=as_parameter(each.ends, self._connection))
            begins = each.ends
        return found

    def drop(self, name: str, retention: Mapping[str, timedelta | None] | None) -> bool:
        """Lock the outbox table, and drop the partition if it still contains no message to keep.

        A message is kept if it is pending, is within its retention period, or has an unfinished or
        dead delivery. ``retention`` maps each status to its period. If ``retention`` is None, every
        message is kept.

        Return whether the partition was dropped. The result is also False if the lock was not
        available in time.
        """
        with self._unless_locked(name) as cursor:
            cursor.execute(f"LOCK TABLE ONLY {self._table} IN ACCESS EXCLUSIVE MODE")
            if not self._keeps(cursor, name, retention) and not any(
                self._has_deliveries(cursor, name, condition) for condition in _NEEDING
            ):
                cursor.execute(f"DROP TABLE {self._quoted(name)}")
                return True
        return False

    def _has_deliveries(self, cursor: CursorWrapper, name: str, condition: str) -> bool:
        table = self._quoted(apps.get_model(_LABEL, "Delivery")._meta.db_table)
        cursor.execute("SELECT to_regclass(%s)", [table])
        if cursor.fetchone()[0] is None:
            return False
        exists = _DELIVERED.format(deliveries=table, leaf=self._quoted(name), condition=condition)
        cursor.execute(f"SELECT {exists}")
        return bool(cursor.fetchone()[0])

    def _keeps(
        self,
        cursor: CursorWrapper,
        name: str,
        retention: Mapping[str, timedelta | None] | None,
    ) -> bool:
        leaf = self._quoted(name)
        if retention is None:
            cursor.execute(f"SELECT EXISTS (SELECT FROM {leaf})")
            return bool(cursor.fetchone()[0])
        unsent = self._quoted(apps.get_model(_LABEL, "UnsentEvent")._meta.db_table)
        kept = [
            _KEPT.format(leaf=leaf, status="pending", younger=""),
            _DELIVERED.format(deliveries=unsent, leaf=leaf, condition="TRUE"),
        ]
        params: list[float] = []
        for status, column in _AGED_BY.items():
            age = retention[status]
            younger = "" if age is None else _YOUNGER.format(column=column)
            kept.append(_KEPT.format(leaf=leaf, status=status, younger=younger))
            params += [] if age is None else [age.total_seconds()]
        cursor.execute(f"SELECT {' OR '.join(kept)}", params)
        return bool(cursor.fetchone()[0])

    @contextmanager
    def _unless_locked(self, name: str) -> Iterator[CursorWrapper]:
        """Open a transaction with a short lock timeout, and yield a cursor.

        If the timeout expires, log a warning and roll back instead of raising an error.
        """
        try:
            with transaction.atomic(using=self._alias), self._connection.cursor() as cursor:
                cursor.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'")
                yield cursor
        except OperationalError as error:
            if not is_lock_timeout(error):
                raise
            logger.warning(
                "The partition %s was not created or dropped, because a long transaction is "
                "using the table. The next pruning run will try again.",
                name,
                extra={"event": "partition_waits", "partition": name},
            )

    @property
    def _connection(self) -> BaseDatabaseWrapper:
        return connections[self._alias]

    def _quoted(self, name: str) -> str:
        return self._connection.ops.quote_name(name)


def partitions_of(alias: str, table: str) -> Partitions | None:
    """Return the table's ``Partitions``, or None if it is not a partitioned PostgreSQL table."""
    connection = connections[alias]
    if connection.vendor != "postgresql":
        return None
    with connection.cursor() as cursor:
        cursor.execute(_IS_PARTITIONED, [connection.ops.quote_name(table)])
        return Partitions(alias, table) if cursor.fetchone()[0] else None


def month_of(moment: datetime) -> datetime:
    """Return the start of the month that contains this timestamp, in UTC."""
    return moment.astimezone(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)


def next_month(month: datetime) -> datetime:
    """Return the start of the following month, given the start of a month."""
    return month_of(month + timedelta(days=32))


# The migration operation that partitions the outbox. Projects' migrations import it, so do not move
# it. docs/howto/retention.md describes the costs and benefits of partitioning.

_LABEL = "django_outbox"
_MODEL = "OutboxMessage"

_REFERENCES = """
SELECT conrelid::regclass::text FROM pg_constraint WHERE contype = 'f' AND confrelid = %s::regclass
"""
#: Lists the non-unique indexes and the statements that create them.
_INDEXES = """
SELECT relname, pg_get_indexdef(indexrelid) FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE indrelid = %s::regclass AND NOT indisunique
"""
#: Lists the first partition's old indexes that PostgreSQL has replaced instead of reusing.
_SUPERSEDED = """
SELECT indexrelid::regclass::text FROM pg_index
WHERE indrelid = %s::regclass AND NOT indisunique
    AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = indexrelid)
"""
_GRANTS = """
SELECT privilege_type,
    CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END,
    CASE WHEN is_grantable THEN 'WITH GRANT OPTION' ELSE '' END
FROM pg_class, aclexplode(relacl) WHERE oid = %s::regclass AND grantee <> relowner
"""
_TAKE_SEQUENCE = """
SELECT setval(pg_get_serial_sequence(%s, 'id'), %s, %s)
"""


class PartitionOutbox(Operation):
    """A migration operation that partitions the outbox table by the month of ``created_at``.

    The existing table becomes the first partition. Its rows are not copied, but they are read once
    while the table is locked. Reversing the operation copies all rows back into one table. On
    databases other than PostgreSQL, the operation does nothing.

    The migration must depend on the latest migration of ``django_outbox``.
    """

    reversible = True
    reduces_to_sql = False

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Do nothing, because the operation does not change any model."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        if table := self._table(schema_editor, to_state):
            with schema_editor.connection.cursor() as cursor:
                _partition(cursor, table, schema_editor.connection.alias)

    def database_backwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        if table := self._table(schema_editor, from_state):
            with schema_editor.connection.cursor() as cursor:
                _unite(cursor, table)

    def describe(self) -> str:
        return "Partition the outbox by month on PostgreSQL"

    @property
    def migration_name_fragment(self) -> str:
        return "partition_outbox"

    def _table(self, schema_editor: BaseDatabaseSchemaEditor, state: ProjectState) -> str:
        """Return the name of the outbox table, or an empty string if the operation is skipped."""
        try:
            model: type[Model] = state.apps.get_model(_LABEL, _MODEL)
        except LookupError:
            raise ValueError(
                "PartitionOutbox needs the outbox table. Add the latest migration of "
                f"{_LABEL!r} to the dependencies of this migration."
            ) from None
        connection = schema_editor.connection
        if connection.vendor != "postgresql" or not self.allow_migrate_model(
            connection.alias, model
        ):
            return ""
        if compat.collects_sql(schema_editor):
            compat.collect_comment(
                schema_editor,
                "Partitions the outbox: the statements depend on what is in the database.",
            )
            return ""
        return model._meta.db_table


def _partition(cursor: CursorWrapper, table: str, alias: str) -> None:
    parent = _quoted(table)
    earlier = _quoted(f"{table}_earlier")
    cursor.execute(f"LOCK TABLE {parent} IN ACCESS EXCLUSIVE MODE")
    _refuse_references(cursor, parent)
    indexes = _ask(cursor, _INDEXES, parent)
    grants = _ask(cursor, _GRANTS, parent)
    [(_, owner)] = _ask(cursor, SETTINGS, parent)
    last_value = _drop_identity(cursor, parent)
    _drop_wake_up(cursor, parent)
    cursor.execute(f"ALTER TABLE {parent} RENAME TO {earlier}")
    for index, _ in indexes:
        cursor.execute(f"ALTER INDEX {_quoted(index)} RENAME TO {_quoted(f'{index}_earlier')}")
    cursor.execute(
        f"CREATE TABLE {parent} (LIKE {earlier} INCLUDING DEFAULTS INCLUDING CONSTRAINTS"
        " INCLUDING STORAGE INCLUDING COMMENTS) PARTITION BY RANGE (created_at)"
    )
    _give_identity(cursor, parent, last_value)
    # Use the same definitions, so that PostgreSQL reuses the first partition's existing indexes.
    for _, definition in indexes:
        cursor.execute(definition)
    month = next_month(month_of(read_clock(alias)))
    cursor.execute(
        f"ALTER TABLE {parent} ATTACH PARTITION {earlier}"
        f" FOR VALUES FROM (MINVALUE) TO ('{month.isoformat()}')"
    )
    for (index,) in _ask(cursor, _SUPERSEDED, earlier):
        cursor.execute(f"DROP INDEX {index}")
    partitions = Partitions(alias, table)
    partitions.make_leaf(cursor, f"{table}_default", like=earlier)
    cursor.execute(f"ALTER TABLE {parent} ATTACH PARTITION {_quoted(f'{table}_default')} DEFAULT")
    for _ in range(AHEAD):
        partitions.make(cursor, f"{table}_p{month:%Y_%m}", month)
        month = next_month(month)
    _finish(cursor, parent, owner, grants)


def _unite(cursor: CursorWrapper, table: str) -> None:
    whole = _quoted(table)
    parted = _quoted(f"{table}_parted")
    default = _quoted(f"{table}_default")
    cursor.execute(f"LOCK TABLE {whole} IN ACCESS EXCLUSIVE MODE")
    indexes = _ask(cursor, _INDEXES, whole)
    grants = _ask(cursor, _GRANTS, whole)
    [(options, owner)] = _ask(cursor, SETTINGS, default)
    last_value = _drop_identity(cursor, whole)
    _drop_wake_up(cursor, whole)
    cursor.execute(f"ALTER TABLE {whole} RENAME TO {parted}")
    cursor.execute(
        f"CREATE TABLE {whole} (LIKE {parted} INCLUDING DEFAULTS INCLUDING CONSTRAINTS"
        " INCLUDING STORAGE INCLUDING COMMENTS)"
    )
    cursor.execute(f"INSERT INTO {whole} SELECT * FROM {parted}")
    cursor.execute(f"DROP TABLE {parted}")
    if options:
        cursor.execute(f"ALTER TABLE {whole} SET ({options})")
    cursor.execute(f"ALTER TABLE {whole} ADD PRIMARY KEY (id), ADD UNIQUE (message_id)")
    _give_identity(cursor, whole, last_value)
    for _, definition in indexes:
        cursor.execute(definition)  # Its ON ONLY has no effect on a table without partitions.
    _finish(cursor, whole, owner, grants)


def _refuse_references(cursor: CursorWrapper, table: str) -> None:
    references = [name for (name,) in _ask(cursor, _REFERENCES, table)]
    if references:
        raise ProgrammingError(
            f"{', '.join(references)} has a foreign key to the outbox table. A partitioned "
            "table has no unique id that a foreign key could refer to. Store the message id "
            "in an ordinary column instead."
        )


def _drop_identity(cursor: CursorWrapper, table: str) -> tuple[int, bool]:
    """Turn the id into an ordinary column, and return the state of its former sequence.

    The state is the sequence's last value and whether that value has been used.
    """
    cursor.execute("SELECT pg_get_serial_sequence(%s, 'id')", [table])
    (sequence,) = cursor.fetchone()
    cursor.execute(f"SELECT last_value, is_called FROM {sequence}")
    last_value: tuple[int, bool] = cursor.fetchone()
    cursor.execute(f"ALTER TABLE {table} ALTER id DROP IDENTITY")
    return last_value


def _give_identity(cursor: CursorWrapper, table: str, last_value: tuple[int, bool]) -> None:
    cursor.execute(f"ALTER TABLE {table} ALTER id ADD GENERATED BY DEFAULT AS IDENTITY")
    cursor.execute(_TAKE_SEQUENCE, [table, *last_value])


def _drop_wake_up(cursor: CursorWrapper, table: str) -> None:
    for statement in WakeSleepingRelays(_MODEL).backwards(table):
        cursor.execute(statement)


def _finish(cursor: CursorWrapper, table: str, owner: str, grants: list[Any]) -> None:
    """Restore a table's owner, trigger and privileges, which are not copied with its columns."""
    cursor.execute(f"ALTER TABLE {table} OWNER TO {owner}")
    for statement in WakeSleepingRelays(_MODEL).forwards(table):
        cursor.execute(statement)
    for privilege, role, option in grants:
        cursor.execute(f"GRANT {privilege} ON {table} TO {role} {option}")


def _ask(cursor: CursorWrapper, sql: str, table: str) -> list[Any]:
    cursor.execute(sql, [table])
    rows: list[Any] = cursor.fetchall()
    return rows


def _quoted(name: str) -> str:
    return f'"{name}"'
