"""System checks of the outbox's database and of its server."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.core.checks import CheckMessage, Error
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import (
    KNOWN_VENDORS,
    Choice,
    chosen,
    compat,
    database_for,
    lacks_its_app,
    outbox_alias,
    set_to,
)
from django_outbox.databases.features import uses_sql
from django_outbox.databases.transactions import AUTOCOMMIT_IS_OFF
from django_outbox.foundation.orm.tables import database_identity
from django_outbox.foundation.orm.tenancy import detected
from django_outbox.models import OutboxMessage

# Checks that the outbox's database exists, is supported and also holds the project's models. They
# open a connection only if ``check --database`` names the alias.

#: Apps that have no business models, so their tables may be in any database.
_NOT_BUSINESS = ("django.contrib.", "django_outbox")
#: The default isolation level of Django's MySQL backend, as it is spelled in OPTIONS.
_READ_COMMITTED = "read committed"


def in_each_outbox(
    check: Callable[..., Iterable[CheckMessage]], **kwargs: Any
) -> list[CheckMessage]:
    """Run a check of one outbox for each listed one, and return its messages without repetitions."""
    found: list[CheckMessage] = []
    for alias in outbox_settings().databases or [None]:
        # Unlike serving(), this does not look for tenants, which would need a database.
        with set_to(chosen, Choice(alias, is_named=True) if alias else None):
            found += [each for each in check(**kwargs) if each not in found]
    return found


def check_list(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that ``OUTBOX["DATABASES"]`` names different databases, and warn about webhooks."""
    settings, seen = outbox_settings(), dict[tuple[str, ...], str]()
    for alias in settings.databases:
        connection = connections[alias]
        other = connection.settings_dict["TEST"].get("MIRROR")
        if not (connection.vendor == "sqlite" and compat.is_in_memory(connection)):
            # Two schemas of one database can each have an outbox.
            identity = (
                *database_identity(alias),
                str(connection.settings_dict["OPTIONS"].get("options")),
            )
            other = other or seen.setdefault(identity, alias)
        if other != alias and other in settings.databases:
            yield Error(
                f"OUTBOX['DATABASES'] lists {alias!r}, which has the same data as {other!r}.",
                hint="List each database once, and leave out replicas.",
                id="django_outbox.E230",
            )
    sends_webhooks = any(".webhooks." in each.backend for each in settings.publishers.values())
    if len(settings.databases) > 1 and sends_webhooks:
        yield checks.Warning(
            "A webhook endpoint gets only the events of the outbox in whose database it is stored.",
            hint="Create each endpoint inside using_outbox(), in every database that has events for"
            " it. Then silence this warning.",
            id="django_outbox.W232",
        )


def check_database(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that the outbox's database alias exists, is supported and is configured correctly."""
    alias = outbox_alias()
    if alias not in connections.settings:
        yield no_such_database(alias, sorted(connections.settings))
        return
    connection = connections[alias]
    if connection.vendor not in KNOWN_VENDORS:
        yield unknown_vendor(alias, connection.vendor)
        return
    if lacks_its_app(alias):
        return  # That app's own check reports it.
    if not _allows_tables(alias):
        yield tables_not_allowed(alias)
    if outbox_settings().wakeup == "notify" and not database_for(alias).supports_notify:
        yield notify_without_postgresql(alias, connection.vendor)
    if not connection.settings_dict["AUTOCOMMIT"]:
        yield autocommit_off(alias)
    if connection.vendor == "sqlite" and not _begins_immediate(connection):
        yield sqlite_not_immediate(alias)
    isolation = _chosen_isolation(connection)
    if connection.vendor == "mysql" and isolation not in (_READ_COMMITTED, None):
        yield mysql_isolation(alias, isolation)
    for problem, hint in database_for(alias).problems():
        yield unfit_database(problem, hint)


def check_business_models(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that the project's models are in the outbox's database.

    Otherwise a change and its event cannot be written in one transaction. Report an error if all
    models are in other databases, and a warning if only some are.
    """
    alias = outbox_alias()
    if alias not in connections.settings:
        return  # check_database() reports the missing alias.
    written_to: dict[str, list[str]] = defaultdict(list)
    for app in apps.get_app_configs():
        if not app.name.startswith(_NOT_BUSINESS):
            for model in app.get_models():
                if model._meta.managed and not model._meta.proxy:
                    written_to[router.db_for_write(model)].append(model._meta.label)
    beside = [
        it for each in outbox_settings().databases or [alias] for it in written_to.pop(each, ())
    ]
    if written_to and not beside:
        yield no_business_beside_the_outbox(alias, sorted(written_to))
    else:
        for other, labels in sorted(written_to.items()):
            yield business_elsewhere(alias, other, labels)


def check_server(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Check that the database server has the features that relays need.

    This check runs only with ``--database``.
    """
    alias = outbox_alias()
    if alias not in (databases or ()) or connections[alias].vendor == "sqlite":
        return
    connection = connections[alias]
    if connection.vendor not in KNOWN_VENDORS:
        return  # check_database() reports it.
    if not uses_sql(connection):
        return
    if not connection.features.has_select_for_update_skip_locked:
        yield no_skip_locked(alias)
    if connection.vendor == "mysql" and _chosen_isolation(connection) is None:
        isolation = _isolation_of_server(connection)
        if isolation != _READ_COMMITTED:
            yield mysql_isolation(alias, isolation)
    for problem, hint in database_for(alias).server_problems():
        yield unfit_server(problem, hint)


def _begins_immediate(connection: BaseDatabaseWrapper) -> bool:
    # An in-memory database belongs to one process, so no other process can lock it.
    if compat.is_in_memory(connection):
        return True
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode") or ""
    return str(mode).upper() in ("IMMEDIATE", "EXCLUSIVE")


def _chosen_isolation(connection: BaseDatabaseWrapper) -> str | None:
    """Return the isolation level from ``OPTIONS``, or Django's default if none is set there.

    None means that the server's own default level is used.
    """
    chosen = connection.settings_dict["OPTIONS"].get("isolation_level", _READ_COMMITTED)
    return None if chosen is None else str(chosen).lower()


def _isolation_of_server(connection: BaseDatabaseWrapper) -> str:
    # MySQL 8 and older versions of MariaDB use different names for this variable.
    name = "tx_isolation" if compat.is_mariadb(connection) else "transaction_isolation"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT @@{name}")
        return str(cursor.fetchone()[0]).lower().replace("-", " ")


def several_outboxes_unsupported(feature: str) -> Error:
    return Error(
        f"OUTBOX['DATABASES'] lists several outboxes, which does not work with {feature}.",
        hint="Remove the setting, and give each database its own processes and settings.",
        id="django_outbox.E231",
    )


def no_such_database(alias: str, known: Sequence[str]) -> Error:
    return Error(
        f"The outbox is configured to use the database {alias!r}, which is not in DATABASES.",
        hint=f"Correct OUTBOX['DATABASE'] or the router. Known aliases: {', '.join(known)}.",
        id="django_outbox.E010",
    )


def unknown_vendor(alias: str, vendor: str) -> Error:
    return Error(
        f"The outbox uses the database {alias!r}, whose vendor {vendor!r} is not supported.",
        hint=f"django_outbox runs on {', '.join(sorted(KNOWN_VENDORS))}.",
        id="django_outbox.E011",
    )


def notify_without_postgresql(alias: str, vendor: str) -> Error:
    return Error(
        f"OUTBOX['WAKEUP'] is 'notify', which the database {alias!r} ({vendor}) does not support.",
        hint="Set it to 'poll'. Only PostgreSQL with the driver psycopg 3 can wake a relay.",
        id="django_outbox.E012",
    )


def no_business_beside_the_outbox(alias: str, others: Sequence[str]) -> Error:
    return Error(
        f"The outbox is in the database {alias!r}, but all models of this project are in "
        f"other databases ({', '.join(others)}). A change and its event cannot share a "
        "transaction.",
        hint="Put the outbox in the same database as the models that emit events: set "
        "OUTBOX['DATABASE'], or add a database router for the app django_outbox.",
        id="django_outbox.E013",
    )


def no_skip_locked(alias: str) -> Error:
    return Error(
        f"The server of the database {alias!r} does not support SKIP LOCKED, so relays would "
        "wait for each other.",
        hint="Use MySQL 8.0.13, MariaDB 10.6 or a later version.",
        id="django_outbox.E015",
    )


def autocommit_off(alias: str) -> Error:
    return Error(
        AUTOCOMMIT_IS_OFF.format(alias=alias),
        hint="Remove AUTOCOMMIT from this entry of DATABASES. A view or task that manages its "
        "own transaction can call set_autocommit(False) instead.",
        id="django_outbox.E016",
    )


def _allows_tables(alias: str) -> bool:
    """Return whether the routers allow the outbox's tables for the active tenant, or shared ones."""
    if router.allow_migrate_model(alias, OutboxMessage):
        return True
    with suppress(ImproperlyConfigured):  # Another check reports a wrong OUTBOX_TENANTS.
        if (hook := detected()) and hook.current() is not None and hook.is_shared(OutboxMessage):
            with hook.activate(None):
                return router.allow_migrate_model(alias, OutboxMessage)
    return False


def business_elsewhere(alias: str, other: str, labels: Sequence[str]) -> checks.Warning:
    more = f" and {len(labels) - 5} more" if len(labels) > 5 else ""
    return checks.Warning(
        f"{', '.join(labels[:5])}{more} are written to the database {other!r}, but the "
        f"outbox is in {alias!r}. A change to these models and its event cannot share a "
        "transaction.",
        hint="If you enqueue events for these models, list both databases in "
        "OUTBOX['DATABASES']. Otherwise, silence this warning.",
        id="django_outbox.W010",
    )


def tables_not_allowed(alias: str) -> checks.Warning:
    # This is only a warning, because a router's answer may depend on the current tenant, and an
    # error would stop migrate.
    return checks.Warning(
        "The database routers do not allow the outbox's tables to be created in the "
        f"database {alias!r}.",
        hint="Make allow_migrate() return True or None for the app django_outbox in that "
        "database. If it already does so for each tenant's schema, silence this warning.",
        id="django_outbox.W015",
    )


def sqlite_not_immediate(alias: str) -> checks.Warning:
    return checks.Warning(
        f"The SQLite database {alias!r} starts transactions without a write lock. While a "
        "relay is running, writes can fail with 'database is locked'.",
        hint="Set OPTIONS['transaction_mode'] to 'IMMEDIATE', and add 'PRAGMA journal_mode=WAL' "
        "to OPTIONS['init_command'].",
        id="django_outbox.W011",
    )


def mysql_isolation(alias: str, isolation: str | None) -> checks.Warning:
    return checks.Warning(
        f"The database {alias!r} uses the isolation level {isolation}. Relays and enqueue() "
        "can then lock the gaps between rows and block each other.",
        hint=f"Set OPTIONS['isolation_level'] to '{_READ_COMMITTED}', Django's default.",
        id="django_outbox.W012",
    )


def unfit_database(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W013")


def unfit_server(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W014")


# Every published message leaves two old row versions, which slow down claims until they are
# vacuumed.

#: A storage parameter that the outbox table must have. Without it, autovacuum waits until 20% of
#: the table is old row versions.
_NEEDED: Final = "autovacuum_vacuum_scale_factor"

# Reads the storage parameters of the table. If the table is partitioned, they are set on its
# partitions instead.
_PARAMETERS = """
SELECT c.oid::regclass::text, c.reloptions FROM pg_class c
WHERE c.relkind = 'r' AND (
    c.oid = to_regclass(%s) OR c.oid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = to_regclass(%s)))
"""
_AUTOVACUUM_IS_OFF = """
SELECT current_setting('autovacuum') = 'off' OR current_setting('track_counts') = 'off'
"""


def check_autovacuum(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Check that PostgreSQL vacuums the outbox. This runs only with ``--deploy`` and ``--database``."""
    alias = outbox_alias()
    if alias not in (databases or ()) or connections[alias].vendor != "postgresql":
        return
    table = connections[alias].ops.quote_name(OutboxMessage._meta.db_table)
    with connections[alias].cursor() as cursor:
        cursor.execute(_PARAMETERS, [table, table])
        rarely = sorted(name for name, options in cursor if _is_rarely_vacuumed(options or []))
        if rarely:
            yield rarely_vacuumed(rarely)
        cursor.execute(_AUTOVACUUM_IS_OFF)
        if cursor.fetchone()[0]:
            yield no_autovacuum(alias)


def _is_rarely_vacuumed(options: list[str]) -> bool:
    given = dict(option.partition("=")[::2] for option in options)
    is_off = given.get("autovacuum_enabled", "on").lower() in ("off", "false", "no", "0")
    return is_off or _NEEDED not in given


def rarely_vacuumed(tables: Sequence[str]) -> checks.Warning:
    return checks.Warning(
        f"{', '.join(tables)}: the storage parameters that make autovacuum run early are not "
        "set. Old row versions accumulate and slow down the relay.",
        hint="The migrations set these parameters. If the table was restored or created by hand, "
        "run: ALTER TABLE … SET (autovacuum_vacuum_scale_factor = 0.01, "
        "autovacuum_vacuum_threshold = 2000).",
        id="django_outbox.W022",
    )


def no_autovacuum(alias: str) -> checks.Warning:
    return checks.Warning(
        f"The server of the database {alias!r} has autovacuum switched off.",
        hint="Switch autovacuum and track_counts on, or vacuum the outbox every few minutes.",
        id="django_outbox.W027",
    )
