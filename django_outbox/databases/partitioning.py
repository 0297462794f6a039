"""An outbox in partitions by month: the migration operation that makes them, and their upkeep. PostgreSQL only."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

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

logger = logging.getLogger("django_outbox.databases.partitioning")

# The months of a partitioned outbox on PostgreSQL: made ahead of time, dropped as a whole.
#
# The parent is partitioned by the month of ``created_at``, in UTC. Its partitions are
# ``…_earlier`` (what there was before), one ``…_pYYYY_MM`` for each month, and ``…_default`` for what no
# month was made for in time. The primary key and the unique message id are each partition's own: a
# unique index of the whole could not leave out ``created_at``, and would tell nothing with it.

#: Months that are made ahead of the present one.
AHEAD = 2
#: How long the table may be locked against everybody, or a lock be waited for, which holds up others too.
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
#: The storage parameters of a table, and whose it is: another role may run migrations.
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
_YOUNGER = "AND {column} >= statement_timestamp() - %s * INTERVAL '1 second'"
#: What a retention counts from, by status.
_AGED_BY = {"published": "published_at", "discarded": "available_at", "dead": "available_at"}


@dataclass(frozen=True, slots=True)
class Partition:
    """One partition, by its unquoted name."""

    name: str
    ends: datetime | None
    """The end of its last month, in UTC; None: the default partition."""


class Partitions:
    """The partitions of one outbox table."""

    def __init__(self, alias: str, table: str) -> None:
        """``table`` is the parent's name, unquoted."""
        self._alias = alias
        self._name = table
        self._table = self._quoted(table)

    def all(self) -> list[Partition]:
        """Every partition, the default one last."""
        with self._connection.cursor() as cursor:
            cursor.execute(_PARTITIONS, [self._table])
            return [
                Partition(name, None if ends is None else datetime.fromtimestamp(ends, UTC))
                for name, ends in cursor.fetchall()
            ]

    def make_ahead(self, months: int = AHEAD) -> list[str]:
        """Make what is missing for this month and so many further ones; returns the new names.

        Where somebody has the table locked it makes none: the default partition takes what comes.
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
        """Make the partition of one month, and move there what the default one has of it."""
        leaf, default = self._quoted(name), self._quoted(f"{self._name}_default")
        begins, ends = month, next_month(month)
        # Nobody can write into the default one until the new one takes its place. Before anything is
        # read: above READ COMMITTED, what was committed while this waits would not be seen and moved.
        cursor.execute(f"LOCK TABLE {default} IN ACCESS EXCLUSIVE MODE")
        self.make_leaf(cursor, name, like=default)
        cursor.execute(_MOVE.format(default=default, leaf=leaf), [begins, ends])
        bounds = f"FROM ('{begins.isoformat()}') TO ('{ends.isoformat()}')"
        cursor.execute(f"ALTER TABLE {self._table} ATTACH PARTITION {leaf} FOR VALUES {bounds}")

    def make_leaf(self, cursor: CursorWrapper, name: str, *, like: str) -> None:
        """Make a table that can become a partition, with keys of its own and the settings of ``like``."""
        leaf = self._quoted(name)
        cursor.execute(_LIKE.format(leaf=leaf, table=self._table))
        cursor.execute(_OWN_KEYS.format(leaf=leaf))
        cursor.execute(SETTINGS, [like])
        options, owner = cursor.fetchone()
        if options:
            cursor.execute(f"ALTER TABLE {leaf} SET ({options})")
        cursor.execute(f"ALTER TABLE {leaf} OWNER TO {owner}")

    def droppable(self, retention: Mapping[str, timedelta | None] | None) -> list[str]:
        """The months that are over and hold nothing that is kept.

        ``retention`` says by status for how long, None for ever; None for all: they have to be empty.
        What is pending is always kept.
        """
        now = read_clock(self._alias)
        over = [each for each in self.all() if each.ends is not None and each.ends <= now]
        with self._connection.cursor() as cursor:
            return [each.name for each in over if not self._keeps(cursor, each.name, retention)]

    def rows_of(self, names: Collection[str]) -> Q:
        """The condition of the rows that lie in these partitions."""
        found, begins = Q(pk__in=()), None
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
        """Drop one of these, if it still is one when nobody can write any more. False: not this time."""
        with self._unless_locked(name) as cursor:
            cursor.execute(f"LOCK TABLE ONLY {self._table} IN ACCESS EXCLUSIVE MODE")
            if not self._keeps(cursor, name, retention):
                cursor.execute(f"DROP TABLE {self._quoted(name)}")
                return True
        return False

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
        kept, params = [_KEPT.format(leaf=leaf, status="pending", younger="")], list[float]()
        for status, column in _AGED_BY.items():
            age = retention[status]
            younger = "" if age is None else _YOUNGER.format(column=column)
            kept.append(_KEPT.format(leaf=leaf, status=status, younger=younger))
            params += [] if age is None else [age.total_seconds()]
        cursor.execute(f"SELECT {' OR '.join(kept)}", params)
        return bool(cursor.fetchone()[0])

    @contextmanager
    def _unless_locked(self, name: str) -> Iterator[CursorWrapper]:
        """A transaction that waits for no lock for long; what does not succeed is for the next time."""
        try:
            with transaction.atomic(using=self._alias), self._connection.cursor() as cursor:
                cursor.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'")
                yield cursor
        except OperationalError as error:
            if not is_lock_timeout(error):
                raise
            logger.warning(
                "The partition %s has to wait: the table is in use by a long transaction.",
                name,
                extra={"event": "partition_waits", "partition": name},
            )

    @property
    def _connection(self) -> BaseDatabaseWrapper:
        return connections[self._alias]

    def _quoted(self, name: str) -> str:
        return self._connection.ops.quote_name(name)


def partitions_of(alias: str, table: str) -> Partitions | None:
    """The partitions of this table; None where it has none, or the database knows none of this kind."""
    connection = connections[alias]
    if connection.vendor != "postgresql":
        return None
    with connection.cursor() as cursor:
        cursor.execute(_IS_PARTITIONED, [connection.ops.quote_name(table)])
        return Partitions(alias, table) if cursor.fetchone()[0] else None


def month_of(moment: datetime) -> datetime:
    """When its month began, in UTC."""
    return moment.astimezone(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)


def next_month(month: datetime) -> datetime:
    """When the month after it begins."""
    return month_of(month + timedelta(days=32))


# The migration operation that partitions the outbox by month. PostgreSQL only; nothing elsewhere.
#
# Named by projects' migrations, so the path is fixed. What partitions cost and bring:
# docs/howto/retention.md.

_LABEL, _MODEL = "django_outbox", "OutboxMessage"

_REFERENCES = """
SELECT conrelid::regclass::text FROM pg_constraint WHERE contype = 'f' AND confrelid = %s::regclass
"""
#: Indexes that no constraint needs, with the statements that make them.
_INDEXES = """
SELECT relname, pg_get_indexdef(indexrelid) FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE indrelid = %s::regclass AND NOT indisunique
"""
#: Those of the first partition that PostgreSQL has not recognised, and made anew.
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
    """Turn the outbox's table into one that is partitioned by the month of ``created_at``.

    What there is becomes the first partition, as it stands: no row is copied, but read once, while
    nobody else can use the table. Reversed, every row is copied back into one table. The migration has
    to depend on the latest one of ``django_outbox``.
    """

    reversible = True
    reduces_to_sql = False

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Nothing: models look the same."""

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
        """The table's name; empty where there is nothing to do."""
        try:
            model: type[Model] = state.apps.get_model(_LABEL, _MODEL)
        except LookupError:
            raise ValueError(
                "PartitionOutbox needs the outbox's table: let the migration depend on the latest one"
                f" of {_LABEL!r}."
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
    parent, earlier = _quoted(table), _quoted(f"{table}_earlier")
    cursor.execute(f"LOCK TABLE {parent} IN ACCESS EXCLUSIVE MODE")
    _refuse_references(cursor, parent)
    indexes, grants = _ask(cursor, _INDEXES, parent), _ask(cursor, _GRANTS, parent)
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
    # The same definitions: PostgreSQL finds the indexes that the first partition has already.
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
    whole, parted = _quoted(table), _quoted(f"{table}_parted")
    default = _quoted(f"{table}_default")
    cursor.execute(f"LOCK TABLE {whole} IN ACCESS EXCLUSIVE MODE")
    indexes, grants = _ask(cursor, _INDEXES, whole), _ask(cursor, _GRANTS, whole)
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
        cursor.execute(definition.replace(" ON ONLY ", " ON ", 1))
    _finish(cursor, whole, owner, grants)


def _refuse_references(cursor: CursorWrapper, table: str) -> None:
    references = [name for (name,) in _ask(cursor, _REFERENCES, table)]
    if references:
        raise ProgrammingError(
            f"{', '.join(references)} has a foreign key to the outbox's table. A partitioned table has"
            " no unique id that it could point to: keep the message id in a column of its own instead."
        )


def _drop_identity(cursor: CursorWrapper, table: str) -> tuple[int, bool]:
    """The last value of the sequence, and whether it was given out; the column is then a plain one."""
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
    """What hangs on the table and is not copied with its columns."""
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
