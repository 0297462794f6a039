"""Copy the tables and put them back, so that sequences with the same beginning run it only once."""

import re
from datetime import UTC, datetime, timedelta
from functools import cache

from django.apps import apps
from django.db import connection, transaction

from tests.testapp.models import LedgerEntry

#: Tables that only record what has happened. They are put back, but do not distinguish two states.
_RECORDS = re.compile(
    "audit|storedfailure|history|process$|jobturn|announcedlane|queueprogress|keysecret|ledgerentry"
)
#: Columns that differ between two runs of the same sequence.
_BY_CHANCE = {"id", "destination_id", "size", "digest", "fingerprint", "content"}
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(?:\+00:00|Z)")
_UUID = re.compile(r"[\da-f]{8}(?:-?[\da-f]{4}){3}-?[\da-f]{12}")


@cache
def _columns():
    models = [*apps.get_app_config("django_outbox").get_models(), LedgerEntry]
    return {
        meta.db_table: [each.column for each in meta.concrete_fields if not each.generated]
        for meta in (each._meta for each in models)
        if meta.managed and not meta.proxy
    }


def _listed(table):
    return ", ".join(map(connection.ops.quote_name, _columns()[table]))


def _filled(cursor):
    each = "SELECT '{0}' WHERE EXISTS (SELECT 1 FROM {0})"
    cursor.execute(" UNION ALL ".join(map(each.format, _columns())))
    return [table for (table,) in cursor.fetchall()]


def read_tables():
    """Return the rows of each table that has any."""
    tables = {}
    with connection.cursor() as cursor:
        for table in _filled(cursor):
            cursor.execute(f"SELECT {_listed(table)} FROM {table} ORDER BY 1")
            tables[table] = list(cursor.fetchall())
    return tables


def write_tables(tables, present):
    """Replace the rows ``present`` by those of ``tables``."""
    changed = [each for each in _columns() if tables.get(each) != present.get(each)]
    with (
        connection.constraint_checks_disabled(),
        transaction.atomic(),
        connection.cursor() as cursor,
    ):
        for table in changed:
            cursor.execute(f"DELETE FROM {table}")
        for table in changed:
            for row in tables.get(table, ()):
                marks = ", ".join(["%s"] * len(row))
                cursor.execute(f"INSERT INTO {table} ({_listed(table)}) VALUES ({marks})", row)


def rows_of(tables, model):
    table = model._meta.db_table
    return [dict(zip(_columns()[table], row, strict=True)) for row in tables.get(table, ())]


def with_topic(tables, ending):
    return {
        table: [row for row in rows if row[_columns()[table].index("topic")].endswith(ending)]
        for table, rows in tables.items()
        if "topic" in _columns()[table]
    }


def aged(tables, days):
    """Return the rows with every time moved into the past, including those in a call's message."""

    def earlier(value):
        if isinstance(value, str):
            return _TIME.sub(lambda it: earlier(datetime.fromisoformat(it[0])).isoformat(), value)
        return value - timedelta(days) if isinstance(value, datetime) else value

    return {table: [tuple(map(earlier, row)) for row in rows] for table, rows in tables.items()}


def outline(tables):
    """Return the rows as a text in which ids are numbered, and times are whole days from now."""
    now, ids = datetime.now(UTC), {}

    def days(time):
        return str(round((time.replace(tzinfo=UTC) - now) / timedelta(1)))

    def shown(column, value):
        if column in _BY_CHANCE:
            return value is not None
        return days(value) if isinstance(value, datetime) else value

    text = "\n".join(
        f"{table} {[*map(shown, _columns()[table], row, strict=True)]}"
        for table, rows in tables.items()
        if not _RECORDS.search(table)
        for row in rows
    )
    text = _TIME.sub(lambda it: days(datetime.fromisoformat(it[0])), text)
    return _UUID.sub(lambda it: str(ids.setdefault(it[0], len(ids))), text)
