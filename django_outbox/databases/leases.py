"""PostgreSQL keeps the lease of a message's first attempt in a small table, and leaves the message as it is.

To note a lease in the message, it would write the whole row and its index entries anew. A row of the lease
table stands for that UPDATE: one attempt, and the three columns of the lease. It counts while its message is
pending and has no attempts of its own, and it ends in one of two ways:

- The message is published, as nearly all are: one statement deletes the lease and stamps the message.
- Anything else happens: the attempt fails, the lease runs out, a program changes the row. The lease is
  *written back* first, and from there on the message is like one in any other database.

Whoever ends a lease locks the message first, in id order. The model's fields read both places.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.exceptions import EmptyResultSet, FullResultSet
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.expressions import Col
from django.db.models.sql.compiler import SQLCompiler

LEASES = "django_outbox_messagelease"

#: By its index, which passes over deleted rows: between two vacuums they are nearly all of the table.
ALL_LEASES = f"SELECT * FROM {LEASES} ORDER BY id"
_IDS = f"ARRAY(SELECT id FROM {LEASES} ORDER BY id)"
#: For IN. Of an array the planner expects a few rows, and looks them up by hash whatever its statistics say.
LEASED_IDS = f"SELECT unnest({_IDS})"
_LIVE_IDS = LEASED_IDS.replace("ORDER", "WHERE lease_expires_at > statement_timestamp() ORDER")

#: The messages under these leases. OFFSET keeps the conditions out of the look-up, which so goes by primary key:
#: with them, a plan for an empty table reads all pending rows.
LEASED_MESSAGES = """
SELECT aggregate_type, aggregate_id, id FROM ({ids}) AS lease (row_id), LATERAL (
    SELECT id, topic, aggregate_type, aggregate_id, status, attempts FROM {table} WHERE id = row_id OFFSET 0
) AS message
WHERE status = 'pending' AND attempts = 0
"""


def _looked_up(column: str, type_: str, leases: str, row_id: str) -> str:
    """A column of the row's lease, from an object that is made once: a join might read all leases for each row."""
    return f"((SELECT jsonb_object_agg(id, {column}) FROM {leases}) ->> {row_id}::text)::{type_}"


#: The columns that both tables have.
_TYPES = {"lease_token": "uuid", "lease_expires_at": "timestamptz", "leased_by": "varchar"}
_COPIED = ", ".join(
    f"{name} = {_looked_up(name, type_, 'ended', 'id')}" for name, type_ in _TYPES.items()
)

# In both statements, counting what is ``locked`` has the messages locked before a lease is deleted. The lease of a
# message that is gone goes too.

#: Takes the parameters of ``which`` twice.
WRITE_BACK = f"""
WITH locked AS MATERIALIZED (
    SELECT id, status, attempts FROM {{table}}
    WHERE id = ANY(ARRAY(SELECT id FROM {LEASES} WHERE {{which}} ORDER BY id))
    ORDER BY id FOR UPDATE {{skip}}
),
ended AS (
    DELETE FROM {LEASES} AS lease
    WHERE {{which}} AND (SELECT count(*) FROM locked) >= 0
        AND (id IN (SELECT id FROM locked) OR (SELECT TRUE FROM {{table}} WHERE id = lease.id) IS NULL)
    RETURNING *
)
UPDATE {{table}} SET attempts = 1, {_COPIED}
WHERE id = ANY(ARRAY(
    SELECT id FROM locked WHERE status = 'pending' AND attempts = 0 INTERSECT SELECT id FROM ended
))
"""
# Fenced by the token, in whichever place the lease is. No other row is locked: a claim would pass over it.
_PUBLISHED = f"""
WITH given (ids, token) AS (SELECT %s::bigint[], %s::uuid),
locked AS MATERIALIZED (
    SELECT id, status, attempts, lease_token FROM {{table}}
    WHERE {{listed}} AND ({{ours}} OR id IN (SELECT id FROM {LEASES} WHERE {{listed}} AND {{ours}}))
    ORDER BY id FOR UPDATE
),
ended AS (
    DELETE FROM {LEASES} WHERE {{listed}} AND {{ours}} AND (SELECT count(*) FROM locked) >= 0
    RETURNING id, leased_by
),
settled AS (
    {{change}}
    WHERE id = ANY(ARRAY(
        SELECT id FROM locked WHERE {{ours}} OR status = 'pending' AND attempts = 0 AND id IN (SELECT id FROM ended)
    ))
    RETURNING id
)
SELECT unnest(ids) FROM given EXCEPT TABLE settled
"""
_STAMP = """
SET status = 'published', published_at = (SELECT clock_timestamp()), attempts = greatest(attempts, 1),
    leased_by = coalesce((SELECT leased_by FROM ended LIMIT 1), leased_by),
    lease_token = NULL, lease_expires_at = NULL
"""


def published_sql(table: str, *, delete: bool) -> str:
    """Settles messages as published. Takes their ids and the token; returns the ids whose lease was lost."""
    return _PUBLISHED.format(
        table=table,
        listed="id = ANY((SELECT ids FROM given)::bigint[])",
        ours="lease_token = (SELECT token FROM given)",
        change=f"DELETE FROM {table}" if delete else f"UPDATE {table} {_STAMP}",
    )


# What querysets and instances see.


def _counts(table: str, ids: str = LEASED_IDS) -> str:
    return f"{table}.status = 'pending' AND {table}.attempts = 0 AND {table}.id IN ({ids})"


class InLeaseTable(models.Func):
    """True for a message whose lease is in the lease table. Served by the primary key."""

    def __init__(self) -> None:
        super().__init__("id", output_field=models.BooleanField())

    def as_postgresql(self, compiler: SQLCompiler, connection: BaseDatabaseWrapper) -> Any:
        row_id, _ = compiler.compile(self.source_expressions[0])
        table, _, _ = row_id.rpartition(".")
        # CASE hides the status from the planner, which would read the index of all pending rows.
        return (
            f"({row_id} = ANY({_IDS}) AND CASE WHEN {_counts(table)} THEN TRUE ELSE FALSE END)",
            (),
        )

    def as_sql(self, *args: Any, **kwargs: Any) -> Any:
        raise EmptyResultSet

    as_mql = as_sql


class NotInLeaseTable(models.Func):
    """The opposite, in a form of which the planner expects most rows. ``only_live``: or its lease is over."""

    def __init__(self, *, only_live: bool = False) -> None:
        super().__init__("id", output_field=models.BooleanField())
        self.only_live = only_live

    def as_postgresql(self, compiler: SQLCompiler, connection: BaseDatabaseWrapper) -> Any:
        row_id, _ = compiler.compile(self.source_expressions[0])
        table, _, _ = row_id.rpartition(".")
        ids = _LIVE_IDS if self.only_live else LEASED_IDS
        return f"(({_counts(table, ids)})::integer <> 1)", ()

    def as_sql(self, *args: Any, **kwargs: Any) -> Any:
        raise FullResultSet

    as_mql = as_sql


class _LeaseCol(Col):
    """The column as it would be if the lease were written back."""

    def as_postgresql(self, compiler: SQLCompiler, connection: BaseDatabaseWrapper) -> Any:
        stored, params = self.as_sql(compiler, connection)
        table, _, _ = stored.rpartition(".")
        if not table:  # in an index or a constraint
            return stored, params
        name, value = self.target.name, "1::smallint"
        if name != "attempts":
            value = _looked_up(name, _TYPES[name], f"({ALL_LEASES}) AS lease", f"{table}.id")
        return f"CASE WHEN {_counts(table)} THEN {value} ELSE {stored} END", params


if TYPE_CHECKING:
    _Field = models.Field[Any, Any]
else:
    _Field = object


class _LeaseField(_Field):
    """A field that a row of the lease table overrides. To migrations it is Django's own.

    ``attempts__stored`` is the message's own column, which indexes and the planner's statistics know.
    """

    def get_col(self, alias: str, output_field: Any = None) -> Col:
        return _LeaseCol(alias, self, output_field)

    def get_transform(self, lookup_name: str) -> Any:
        if lookup_name == "stored":
            return lambda column: Col(column.alias, column.target)
        return super().get_transform(lookup_name)

    def deconstruct(self) -> Any:
        name, _path, args, kwargs = super().deconstruct()
        return name, f"django.db.models.{self.get_internal_type()}", args, kwargs

    def clone(self) -> Any:
        # For the models of migrations, which may run before there is a lease table.
        _name, _path, args, kwargs = self.deconstruct()
        return getattr(models, self.get_internal_type())(*args, **kwargs)


if TYPE_CHECKING:
    from django.db.models import CharField as LeasedByField
    from django.db.models import DateTimeField as LeaseEndField
    from django.db.models import PositiveSmallIntegerField as AttemptsField
    from django.db.models import UUIDField as LeaseTokenField

    __all__ = ["AttemptsField", "LeaseEndField", "LeaseTokenField", "LeasedByField"]
else:

    class AttemptsField(_LeaseField, models.PositiveSmallIntegerField):
        """``OutboxMessage.attempts``."""

    class LeaseTokenField(_LeaseField, models.UUIDField):
        """``OutboxMessage.lease_token``."""

    class LeaseEndField(_LeaseField, models.DateTimeField):
        """``OutboxMessage.lease_expires_at``."""

    class LeasedByField(_LeaseField, models.CharField):
        """``OutboxMessage.leased_by``."""


#: Before one of these fields is written, the lease is written back.
LEASE_FIELDS = frozenset({"status", "attempts", *_TYPES})
