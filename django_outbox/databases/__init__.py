"""The database operations of the outbox and the inbox, implemented for each database vendor."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, lru_cache
from importlib import import_module
from typing import NamedTuple

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, NotSupportedError, connections, router
from django.db.models import Model

from django_outbox.conf import outbox_settings
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.tenancy import Tenants, configured
from django_outbox.tenants import bound_to_outbox

# The models import this package, but do not need the SQL of ``Database``.
lazy from django_outbox.databases.base import Database as Database

#: Maps Django's vendor name to the module and the name of its ``Database`` subclass.
_VENDORS = {
    "postgresql": ("django_outbox.databases.postgresql", "PostgreSQL"),
    "mysql": ("django_outbox.databases.mysql", "MySQL"),
    "sqlite": ("django_outbox.databases.sqlite", "SQLite"),
    "mongodb": ("django_outbox.mongodb.database", "MongoDB"),
}
#: The supported values of ``connection.vendor``.
KNOWN_VENDORS = tuple(_VENDORS)
#: The apps that must be installed to store an outbox in these vendors' databases.
_VENDOR_APPS = {"mongodb": "django_outbox.mongodb"}

__all__ = [
    "KNOWN_VENDORS",
    "Database",
    "alias_for",
    "database_for",
    "outbox_alias",
    "serving",
    "supports_deliveries",
]

#: Set by ``serving``: the alias that the routers give for the outbox, and the alias that replaces it.
_replaced: ContextVar[tuple[str, str] | None] = ContextVar("django_outbox_alias", default=None)
#: Set by ``serving`` if ``OUTBOX["DATABASES"]`` is set: the alias that has all of this package's tables.
_served: ContextVar[str | None] = ContextVar("django_outbox_served", default=None)


class Choice(NamedTuple):
    """The outbox to which messages are written instead of the usual one."""

    alias: str
    is_named: bool
    """True if the project has named the database, and False if it is that of a handler's transaction."""
    is_inherited: bool = False
    """Whether a Celery task has it from its caller. The task's own transaction then comes first."""


chosen: ContextVar[Choice | None] = ContextVar("django_outbox_chosen", default=None)


def database_for(alias: str) -> Database:
    """Return the ``Database`` object for this alias.

    :raises NotSupportedError: If the database vendor is not supported.
    """
    return _make(connections[alias].vendor, alias)


def outbox_alias() -> str:
    """Return the alias of the outbox's database.

    Inside ``using_outbox()``, a handler or ``serving()``, that block decides. Elsewhere, this is
    ``routed_alias()``.
    """
    choice = chosen.get()
    if choice is None:
        return _served_alias() or routed_alias()
    if choice.is_inherited and not database_for(choice.alias).is_in_transaction:
        routed = routed_alias()
        if database_for(routed).is_in_transaction:
            return routed
    return choice.alias


def routed_alias() -> str:
    """Return ``OUTBOX["DATABASE"]`` if it is set, and otherwise the database routers' choice."""
    return outbox_settings().database or _routed(_outbox_model())


def main_alias() -> str:
    """Return the alias of the outbox that has what exists only once, such as the schedules."""
    settings = outbox_settings()
    if not (listed := settings.databases):
        return outbox_alias()
    return settings.database or (DEFAULT_DB_ALIAS if DEFAULT_DB_ALIAS in listed else listed[0])


def is_secondary(alias: str) -> bool:
    """Return whether ``OUTBOX["DATABASES"]`` is set, and this is not its main outbox."""
    return bool(outbox_settings().databases) and alias != main_alias()


def current_outbox() -> str | None:
    """Return the alias of the outbox that the running code works for, or None.

    It is set in a handler, inside ``using_outbox()``, in a Celery task that was called from either,
    and while a command works on one of
    ``OUTBOX["DATABASES"]``. A database router can use it to send a handler's queries to the shard that
    its message came from.
    """
    choice = chosen.get()
    return choice.alias if choice else _served.get()


def _served_alias() -> str | None:
    alias = _served.get()
    return None if alias is None or _has_own_outbox() else alias


def _has_own_outbox() -> bool:
    """Return whether a tenant is active that has an outbox for itself."""
    hook = configured()
    return hook is not None and hook.current() is not None and not hook.is_shared(_outbox_model())


def alias_for(model: type[Model]) -> str:
    """Return the database alias that the routers choose for writing one of this package's models.

    Inside a ``serving()`` block that replaces that alias, return the replacement.
    """
    return _served_alias() or _routed(model)


def _routed(model: type[Model]) -> str:
    alias = router.db_for_write(model)
    listed = outbox_settings().databases
    if listed and alias not in listed and not _has_own_outbox():
        return main_alias()
    replaced = _replaced.get()
    return replaced[1] if replaced is not None and replaced[0] == alias else alias


def serving(alias: str) -> AbstractContextManager[object]:
    """Return a context manager that directs this package's queries to the outbox in database
    ``alias``.

    Use it around work on one particular outbox, such as running its relay.

    If the outbox belongs to one tenant, that tenant is active inside the block, and the messages
    of other tenants are refused. If tenants share the outbox, no tenant is active, so that a
    message without a tenant does not run in the caller's tenant.

    If ``OUTBOX["DATABASES"]`` is set, all of this package's tables are used in ``alias``. If neither
    that nor ``OUTBOX_TENANTS`` is set, the database routers may currently choose a different database
    for the outbox than ``alias``. Inside the block, ``alias`` then replaces their choice for this
    package's tables, such as the inbox. Nothing is replaced if both aliases lead to the same
    database, because the inbox has to use the same connection as the handlers.
    """
    settings = outbox_settings()
    if settings.databases:
        return _serving_listed(alias)
    hook = configured()
    if hook is None and (settings.database or not router.routers):
        return nullcontext()
    routed = outbox_alias()
    if hook is None:
        is_elsewhere = alias != routed and not database_for(alias).is_same_as(routed)
        return set_to(_replaced, (routed, alias)) if is_elsewhere else nullcontext()
    if alias == routed:
        return _bound(hook.activate(None) if hook.is_shared(_outbox_model()) else nullcontext())
    return _bound(hook.activate(_owner(hook, alias)))


@contextmanager
def _serving_listed(alias: str) -> Iterator[None]:
    hook = configured()
    with set_to(_served, alias), set_to(chosen, None):
        if hook is None:
            yield
            return
        is_active = _has_own_outbox() and routed_alias() == alias
        with _bound(nullcontext() if is_active else hook.activate(_listed_owner(hook, alias))):
            yield


@contextmanager
def not_serving() -> Iterator[None]:
    """Suspend, during the block, a ``serving()`` of a listed outbox that began without a tenant."""
    hook = configured()
    with set_to(_served, None), hook.activate(None) if hook else nullcontext():
        yield


def _listed_owner(hook: Tenants, alias: str) -> str | None:
    with hook.activate(None):
        return None if routed_alias() == alias else _owner(hook, alias, must_own=True)


@contextmanager
def _bound(activation: AbstractContextManager[object]) -> Iterator[None]:
    with activation, bound_to_outbox():
        yield


@cache
def _outbox_model() -> type[Model]:
    return apps.get_model("django_outbox", "OutboxMessage")


def _owner(hook: Tenants, alias: str, *, must_own: bool = False) -> str | None:
    """Return the tenant whose outbox is in this database, or None if there is not exactly one."""
    owners = []
    for name in list(hook.names()):
        with hook.activate(name):
            if outbox_alias() == alias and (not must_own or _has_own_outbox()):
                owners.append(name)
    return owners[0] if len(owners) == 1 else None


@contextmanager
def set_to[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable this value during the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@lru_cache(maxsize=64)
def _make(vendor: str, alias: str) -> Database:
    if vendor not in _VENDORS:
        raise NotSupportedError(
            f"django_outbox does not support the database vendor {vendor!r} (alias "
            f"{alias!r}). Use one of these: {', '.join(_VENDORS)}."
        )
    module, name = _VENDORS[vendor]
    made: Database = getattr(import_module(module), name)(alias)
    return made


def supports_deliveries() -> bool:
    """Return whether the outbox's database can store deliveries, which need SQL. This does not connect."""
    alias = outbox_alias()
    return alias not in connections.settings or uses_sql(connections[alias])


def has_outbox_without_sql() -> bool:
    """Return whether any of the project's outboxes is in a database without SQL. This does not connect."""
    aliases = outbox_settings().databases or [outbox_alias()]
    known = [alias for alias in aliases if alias in connections.settings]
    return not all(uses_sql(connections[alias]) for alias in known)


def lacks_its_app(alias: str) -> bool:
    """Return whether an outbox in this database needs an app that is not installed."""
    app = _VENDOR_APPS.get(connections[alias].vendor)
    return app is not None and not apps.is_installed(app)
