"""Read the database's clock, and convert timestamps to and from their database form.

Due times, leases and retention all use the database's clock. Migrations import this module, so do
not move it.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.functions import Now
from django.db.models.sql.compiler import SQLCompiler
from django.utils import timezone

from django_outbox.databases import compat

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)

#: Converts a timestamp of PostgreSQL to an integer, because the drivers are slow at parsing timestamps.
MICROSECONDS = "(extract(epoch FROM {}) * 1000000)::bigint"
#: MySQL's current time in UTC, which is what Django stores. NOW() would be the session's local time.
MYSQL_NOW = "UTC_TIMESTAMP(6)"


class DatabaseNow(Now):
    """The database's current time. It is like Django's ``Now()``, but in UTC on MySQL and MariaDB.

    On those databases, ``Now()`` returns the session's local time, although Django stores UTC.
    """

    def as_mysql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **context: Any
    ) -> tuple[str, Any]:
        return self.as_sql(compiler, connection, template=MYSQL_NOW, **context)


def sql_of_now(connection: BaseDatabaseWrapper) -> tuple[str, Any]:
    """Return the SQL and the parameters of ``DatabaseNow``, for use in raw SQL."""
    return compat.expression_of(DatabaseNow(), connection)


def read_clock(alias: str) -> datetime:
    """Return the current time of this database's clock, in UTC."""
    connection: Any = connections[alias]
    if connection.vendor == "mongodb":
        # A command is sent to the primary, whatever the connection's read preference is.
        return as_aware(connection.database.command("hello")["localTime"])
    sql, params = sql_of_now(connection)
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {sql}", params)
        return as_moment(cursor.fetchone()[0], connection)


def as_stored(value: datetime, connection: BaseDatabaseWrapper) -> datetime:
    """Convert an aware datetime to a parameter for raw SQL.

    The result is naive UTC if the database has no time zone support.
    """
    if connection.features.supports_timezones:
        return value
    return value.astimezone(UTC).replace(tzinfo=None)


def as_aware(value: datetime | str | int) -> datetime:
    """Convert a timestamp that raw SQL returned to an aware datetime in UTC.

    An integer means microseconds since 1970, and a string is in ISO 8601 format. A value without a
    time zone is taken to be in UTC.
    """
    if isinstance(value, int):
        return EPOCH + _MICROSECOND * value
    if isinstance(value, str):
        value = datetime.fromisoformat(value)
    return value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)


def as_moment(value: datetime | str, connection: BaseDatabaseWrapper) -> datetime:
    """Convert a timestamp from Django's cursor or from one of our models to an aware UTC datetime.

    The result is right whatever ``USE_TZ`` and the database's ``TIME_ZONE`` are.
    """
    if isinstance(value, str):
        return as_aware(value)
    if connection.features.supports_timezones:
        # If USE_TZ is off, the driver returns the time in the project's time zone.
        return as_utc(value)
    if value.tzinfo is connection.timezone:
        # The column is in UTC, but Django has attached the database's TIME_ZONE to its value.
        return value.replace(tzinfo=UTC)
    return as_aware(value)


def as_utc(value: datetime) -> datetime:
    """Convert a datetime to UTC. A naive one is in the project's time zone.

    For a value that was loaded from one of our tables, use ``as_moment()`` instead.
    """
    return (timezone.make_aware(value) if timezone.is_naive(value) else value).astimezone(UTC)


def as_microseconds(value: datetime) -> int:
    """Convert a datetime to microseconds since 1970."""
    return (as_utc(value) - EPOCH) // _MICROSECOND


def as_parameter(value: datetime, connection: BaseDatabaseWrapper) -> datetime:
    """Convert a datetime to the form that a queryset needs. This is the reverse of ``as_moment()``."""
    moment = as_utc(value)
    if settings.USE_TZ and not connection.features.supports_timezones:
        # Django converts the value to the database's TIME_ZONE, which must leave it in UTC.
        return moment.replace(tzinfo=connection.timezone)
    # Keep the value aware even if USE_TZ is off, if the database allows it. A naive value is
    # ambiguous for one hour when daylight saving time ends.
    return moment if settings.USE_TZ else as_stored(moment, connection)


def as_model_value(value: datetime | str) -> datetime:
    """Convert a timestamp that raw SQL returned to the value that a model field would have.

    The result is aware and in UTC if ``USE_TZ`` is on, and naive otherwise.
    """
    if isinstance(value, str):
        value = datetime.fromisoformat(value)
    if settings.USE_TZ:
        return as_aware(value)
    # If USE_TZ is off, Django loads the project's local time from PostgreSQL, and the stored value
    # from other databases.
    return value if value.tzinfo is None else timezone.make_naive(value)
