"""Find every table that holds encrypted values, and report what could not be inspected.

A *source* is an encrypted model field, or another holder of encrypted values (see ``rotation``).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from django.db import Error, connections, router
from django.db.models import Model

from django_outbox.encryption.scanning import locations
from django_outbox.encryption.scanning.locations import Location
from django_outbox.foundation.orm.reading_once import reading_once
from django_outbox.foundation.orm.tables import database_identity, has_table, is_configured
from django_outbox.foundation.orm.tenancy import detected


class Locatable(Protocol):
    """The part of the ``Source`` interface that says which databases hold the values."""

    name: str

    def databases(self) -> Iterable[str]:
        """Return the aliases of the databases that hold the values."""
        ...


@runtime_checkable
class Inspectable(Protocol):
    """The optional part of the ``Source`` interface, with which key commands can verify a source.

    It lets them find copies of the source's tables, and test that its values can be decrypted.
    """

    #: The models and columns that hold the values.
    columns: Sequence[tuple[type[Model], str]]
    #: A text that every encrypted value contains.
    marker: str

    def try_decrypting(self, using: str, kids: Collection[str] = ()) -> Iterator[tuple[str, bool]]:
        """Decrypt a sample, and yield each value's key id and whether decryption succeeded.

        The sample must include values for each key id in ``kids``, even if finding them takes a
        full scan.
        """
        ...


@dataclass(frozen=True, slots=True)
class Gap:
    """A table, schema or database whose encrypted values could not be counted."""

    source: str
    problem: str
    #: The name to pass to ``--ignore`` to proceed without these values, or an empty string if they
    #: cannot be ignored.
    name: str = ""

    def __str__(self) -> str:
        ignore = f" If it holds no values of this project, pass --ignore {self.name}."
        return f"{self.source}: {self.problem}{ignore if self.name else ''}"


@dataclass(slots=True)
class Survey:
    """The result of searching all databases and tenants for tables with encrypted values.

    ``found`` lists the databases and tenants by the name of the field or other ``Source``. ``gaps``
    lists what could not be inspected.
    """

    found: dict[str, list[Location]] = field(default_factory=lambda: defaultdict(list))
    gaps: list[Gap] = field(default_factory=list)
    #: The sources and locations that only ``everywhere`` finds, and that cannot be re-encrypted.
    unwritable: set[tuple[str, Location]] = field(default_factory=set)
    _seen: dict[str, set[tuple[str, ...]]] = field(default_factory=lambda: defaultdict(set))

    def add(self, source: Locatable, location: Location, *, is_writable: bool = True) -> None:
        """Record that a database and tenant hold the source's tables, skipping duplicates.

        The caller must activate the location's tenant.
        """
        tables = tables_of(source, location.alias)
        if tables <= self._seen[source.name]:
            return
        self._seen[source.name] |= tables
        self.found[source.name].append(location)
        if not is_writable:
            self.unwritable.add((source.name, location))
        for model, _ in _columns(source):
            if locations.has_hidden_rows(model, location.alias):
                problem = (
                    f"row-level security may hide rows of {model._meta.db_table} ({location}). Run the"
                    " command as a database user with BYPASSRLS."
                )
                self.gaps.append(Gap(source.name, problem))

    def add_other_schemas(self, source: Locatable) -> None:
        """Report each PostgreSQL schema that has a copy of the source's tables but is not scanned.

        No database alias or tenant uses such a schema, so it is recorded as a ``Gap``.
        """
        if not isinstance(source, Inspectable):
            return
        for model, column in source.columns:
            aliases = [router.db_for_write(model), *(at.alias for at in self.found[source.name])]
            for alias in {database_identity(each): each for each in aliases}.values():
                seen = self._seen[source.name]
                for schema in locations.other_schemas(model, column, alias, seen, source.marker):
                    problem = (
                        f"the schema {schema!r} ({alias}) also has the table {model._meta.db_table},"
                        " and its values were not counted. If the schema belongs to a tenant, set"
                        " OUTBOX_TENANTS. Otherwise check the search path and the user's privileges."
                    )
                    self.gaps.append(Gap(source.name, problem, schema))


def survey(
    sources: Sequence[Locatable], *, everywhere: bool = False, ignore: Collection[str] = ()
) -> Survey:
    """Find the tables that hold the encrypted values of these sources, for every tenant.

    If ``everywhere`` is true, also inspect read-only databases and databases in which the routers
    do not allow the table. Their values cannot be re-encrypted from here, but they still need their
    keys. ``ignore`` names the schemas, databases or sources that need not be inspected.
    """
    result = Survey()
    for tenant in locations.every_tenant():
        with locations.in_tenant(tenant), reading_once():
            for source in sources:
                for alias in source.databases():
                    result.add(source, Location(alias, tenant))
                result.gaps += _missing_tables(source, tenant)
    with locations.in_tenant(None), reading_once():
        if everywhere:
            for alias in connections:
                if alias not in ignore:
                    _add_database(result, sources, alias)
        for source in sources:
            result.add_other_schemas(source)
            result.gaps += _nowhere(source, result)
    result.gaps = [gap for gap in dict.fromkeys(result.gaps) if gap.name not in set(ignore) - {""}]
    return result


def tables_of(source: Locatable, alias: str) -> set[tuple[str, ...]]:
    """Return identifiers for the tables that hold the source's values in this database.

    They are equal for aliases and tenants that see the same tables, so that none is scanned twice.
    """
    models: list[type[Model] | None] = [model for model, _ in _columns(source)]
    return {locations.table_identity(model, alias) for model in models or [None]}


def locations_of(model: type[Model], among: Collection[str] | None = None) -> list[Location]:
    """Return a database and tenant for each distinct copy of this model's table.

    If ``among`` is given, only the databases with these aliases are inspected.
    """
    found: dict[tuple[str, ...], Location] = {}
    for tenant in locations.every_tenant():
        with locations.in_tenant(tenant):
            for alias in locations.databases_with(model, among):
                found.setdefault(locations.table_identity(model, alias), Location(alias, tenant))
    return list(found.values())


def _columns(source: Locatable) -> Sequence[tuple[type[Model], str]]:
    return source.columns if isinstance(source, Inspectable) else ()


def _is_expected(model: type[Model], alias: str) -> bool:
    """Return whether ``migrate`` creates the model's table in this database."""
    return (
        is_configured(alias)
        and model._meta.can_migrate(alias)
        and router.allow_migrate_model(alias, model)
    )


def _missing_table(source: Locatable, model: type[Model], location: Location) -> Gap:
    # The values may be in a table that a pending migration renames, or this is the wrong database.
    problem = (
        f"the table {model._meta.db_table} does not exist ({location}). Check that this is the right"
        " database, and run migrate."
    )
    return Gap(source.name, problem, source.name)


def _missing_tables(source: Locatable, tenant: str | None) -> Iterator[Gap]:
    for model, _ in _columns(source):
        home = router.db_for_write(model)
        if _is_expected(model, home) and not has_table(model, home):
            yield _missing_table(source, model, Location(home, tenant))


def _nowhere(source: Locatable, result: Survey) -> Iterator[Gap]:
    """Yield a problem (``Gap``) if no database has the table of this field or other source.

    Projects with tenants are exempt, because there may be no tenant yet.
    """
    is_managed = any(model._meta.managed for model, _ in _columns(source))
    is_reported = any(gap.source == source.name for gap in result.gaps)
    if is_managed and not (result.found[source.name] or is_reported or detected()):
        problem = (
            "its table exists in none of the DATABASES. If the table is in the databases of tenants,"
            " set OUTBOX_TENANTS."
        )
        yield Gap(source.name, problem, source.name)


def _add_database(result: Survey, sources: Iterable[Locatable], alias: str) -> None:
    """Add the tables with encrypted values in one database to ``result``.

    This includes read-only databases, and databases to which no router sends the models.
    """
    if not is_configured(alias) or locations.is_mirror(alias):
        return
    # Imported here because no other process needs the migration machinery.
    from django.db.migrations.recorder import MigrationRecorder

    try:
        migrated = {app for app, _ in MigrationRecorder(connections[alias]).applied_migrations()}
        for source in sources:
            for model, _ in _columns(source):
                if has_table(model, alias):
                    result.add(source, Location(alias), is_writable=False)
                elif model._meta.app_label in migrated and _is_expected(model, alias):
                    result.gaps.append(_missing_table(source, model, Location(alias)))
    except Error as error:
        problem = f"it could not be inspected ({type(error).__name__}), so it may hold values."
        result.gaps.append(Gap(f"The database {alias!r}", problem, alias))
