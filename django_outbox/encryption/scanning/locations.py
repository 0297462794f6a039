"""Find every database and tenant that stores a model's rows, for scanning encrypted values.

A key may only be destroyed if no value needs it, so a table that cannot be read must never count as
empty.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

from django.db import DEFAULT_DB_ALIAS, Error, connections, router
from django.db.models import Model

from django_outbox.encryption.databases import server_is_replica
from django_outbox.foundation.orm.databases import has_pg_catalog
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.foundation.orm.tables import (
    database_identity,
    has_table,
    is_configured,
    quoted_table,
    select_rows,
    table_oid,
)
from django_outbox.foundation.orm.tenancy import detected


@dataclass(frozen=True, slots=True)
class Location:
    """Where one copy of a table is: a database alias, and the tenant to activate, if any."""

    alias: str
    tenant: str | None = None

    def entered(self) -> AbstractContextManager[object]:
        """Return a context manager that activates the tenant."""
        return in_tenant(self.tenant)

    def __str__(self) -> str:
        return self.alias if self.tenant is None else f"{self.alias}, tenant {self.tenant}"


def every_tenant() -> list[str | None]:
    """Return ``[None, *tenant names]``, in which None stands for data outside any tenant."""
    hook = detected()
    return [None] if hook is None else [None, *hook.names()]


def tenants_to_check() -> list[str | None]:
    """Return the tenants to check: only the active tenant if there is one, or else all tenants.

    In the second case the list starts with None, which stands for data outside any tenant.
    """
    hook = detected()
    if hook is not None and hook.current() is not None:
        return [hook.current()]
    with suppress(Error):  # The table of tenants does not exist before the first migrate.
        return every_tenant()
    return [None]


def in_tenant(name: str | None) -> AbstractContextManager[object]:
    """Return a context manager that activates the named tenant, or no tenant for None."""
    hook = detected()
    return nullcontext() if hook is None else hook.activate(name)


def databases_with(model: Any, among: Collection[str] | None = None) -> Iterator[str]:
    """Yield one alias for each database that has the model's table, skipping replicas.

    The database that the model is written to comes first, then "default". While a tenant is active,
    only the database that the model is written to is inspected. ``among`` limits the aliases.
    """
    seen: set[tuple[str, ...]] = set()
    home = router.db_for_write(model)
    hook = detected()
    aliases = list(connections) if hook is None or hook.current() is None else [home]
    for alias in sorted(aliases, key=lambda alias: (alias != home, alias != DEFAULT_DB_ALIAS)):
        if not is_configured(alias) or (among is not None and alias not in among):
            continue
        # A router may keep migrations off a database that the model is written to.
        if alias != home and (not router.allow_migrate_model(alias, model) or is_replica(alias)):
            continue
        if has_table(model, alias) and (table := table_identity(model, alias)) not in seen:
            seen.add(table)
            yield alias


def is_mirror(alias: str) -> bool:
    """Return whether the settings declare the database a replica, with ``TEST["MIRROR"]``."""
    mirrored = connections[alias].settings_dict["TEST"].get("MIRROR")
    return bool(mirrored) and database_identity(mirrored) != database_identity(alias)


def is_replica(alias: str) -> bool:
    """Return whether the database is a replica, according to the settings or the server.

    A replica has ``TEST["MIRROR"]`` in its settings, is a PostgreSQL server in recovery, or is a
    MySQL server with the global ``read_only`` flag. A connection that is merely read-only does not
    count. It may lead to an archive database, whose values exist nowhere else and still need their
    keys.
    """
    return is_mirror(alias) or server_is_replica(connections[alias])


def home_of(model: type[Model], using: str) -> str:
    """Return ``using`` if the model is migrated there, or else the alias that it is written to."""
    return using if router.allow_migrate_model(using, model) else router.db_for_write(model)


@read_once
def table_identity(model: type[Model] | None, alias: str) -> tuple[str, ...]:
    """Return a value that is equal for all aliases and tenants that see the same table.

    If ``model`` is None, the value is equal for aliases and tenants that see the same set of
    tables.
    """
    if not has_pg_catalog(connections[alias]):
        return database_identity(alias)
    if model is None:
        found = select_rows(alias, "SELECT current_schemas(false)::text")[0][0]
    else:
        found = table_oid(model, alias)
    return (*database_identity(alias), str(found))


@read_once
def has_hidden_rows(model: type[Model], alias: str) -> bool:
    """Return whether row-level security filters what this database user reads from the table."""
    if not has_pg_catalog(connections[alias]):
        return False
    sql = "SELECT row_security_active(to_regclass(%s)::oid)"
    return bool(select_rows(alias, sql, quoted_table(model, alias))[0][0])


def hides_stored_rows(model: type[Model], alias: str) -> bool:
    """Return whether ``has_hidden_rows()`` is true for a table that has ever stored a row."""
    # A table's size is visible whatever its policies are. A parent's rows are in its partitions.
    sql = (
        "SELECT relhassubclass OR pg_relation_size(oid) > 0 FROM pg_catalog.pg_class"
        " WHERE oid = to_regclass(%s)"
    )
    return has_hidden_rows(model, alias) and bool(
        select_rows(alias, sql, quoted_table(model, alias))[0][0]
    )


# The catalogue lists a table whatever the search path and the user's privileges are.
_NAMESAKES = """
SELECT c.oid::bigint, n.nspname, format('%%I.%%I', n.nspname, c.relname), quote_ident(a.attname),
    has_schema_privilege(n.oid, 'USAGE') AND has_column_privilege(c.oid, a.attnum, 'SELECT')
        AND NOT row_security_active(c.oid)
FROM pg_catalog.pg_class c
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attname = %s
WHERE c.relname = %s AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
ORDER BY n.nspname
"""


def other_schemas(
    model: type[Model],
    column: str,
    alias: str,
    seen: Collection[tuple[str, ...]],
    marker: str,
) -> Iterator[str]:
    """Yield the PostgreSQL schemas with an unscanned copy of the table that may hold ciphertext.

    ``seen`` holds the ``table_identity()`` of each copy that is scanned. ``marker`` is a text that
    every encrypted value contains. A copy that this database user cannot read is always yielded.
    """
    if not has_pg_catalog(connections[alias]):
        return
    table = model._meta.db_table.rpartition('"."')[2].strip('"')
    for oid, schema, name, quoted, is_readable in select_rows(alias, _NAMESAKES, column, table):
        if (*database_identity(alias), str(oid)) in seen:
            continue
        name, quoted = name.replace("%", "%%"), quoted.replace("%", "%%")
        sql = f"SELECT 1 FROM {name} WHERE strpos({quoted}::text, %s) > 0 LIMIT 1"
        if not is_readable or select_rows(alias, sql, marker):
            yield schema
