"""The ``Tenants`` interface for multi-tenant projects, and its adapter for django-tenants.

Projects import the interface from ``django_outbox.tenants``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import connections, router
from django.db.models import Model, QuerySet
from django.utils.module_loading import import_string


class UnknownTenant(LookupError):
    """There is no tenant of this name. Nothing was run."""

    # Task results store this path.
    __module__ = "django_outbox.tenants"

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name

    def __str__(self) -> str:
        return (
            f"The tenant {self.name[:64]!r} does not exist here. Create the tenant, or correct the"
            " name."
        )


class Tenants(ABC):
    """The interface through which this package lists, activates and identifies your tenants.

    Subclass it, and set ``OUTBOX_TENANTS`` to the dotted path of the subclass.

    A tenant is identified by a name that never changes, because messages store it. One instance
    serves all threads.
    """

    @abstractmethod
    def current(self) -> str | None:
        """Return the name of the active tenant, or None. This must not query a database."""

    @abstractmethod
    def activate(self, name: str | None) -> AbstractContextManager[object]:
        """Return a context manager that activates this tenant and then restores the previous one.

        :param name: A tenant's name, or None for no tenant. It may come from a message's header, so
            do not trust it.
        :raises UnknownTenant: If there is no such tenant.
        """

    @abstractmethod
    def names(self) -> Iterable[str]:
        """Return the name of every tenant that has data, including suspended tenants."""

    def is_shared(self, model: type[Model]) -> bool:
        """Return whether the active tenant shares this model's table with other tenants.

        True is always safe: the package then adds the tenant to the identifiers that it stores.
        """
        return True

    def restoring(self) -> AbstractContextManager[object]:
        """Return a context manager that makes the active tenant active again when the block ends.

        It surrounds each handler and task, which may switch to another tenant. Override it only if
        ``activate()`` is slow.
        """
        return self.activate(self.current())

    def without_fallback(self) -> AbstractContextManager[object]:
        """Return a context manager in which a query fails if the active tenant's table is missing.

        Override it if such a query would otherwise use a shared table of the same name.
        """
        return nullcontext()


class DjangoTenants(Tenants):
    """The ``Tenants`` implementation for django-tenants. A tenant's name is its ``schema_name``."""

    def __init__(self) -> None:
        self._utils: Any = import_module("django_tenants.utils")

    @property
    def _connection(self) -> Any:
        return connections[self._utils.get_tenant_database_alias()]

    def _tenants(self) -> QuerySet[Any]:
        # Bypass the model's managers, which may hide suspended tenants.
        return QuerySet(self._utils.get_tenant_model(), using=self._connection.alias)

    def current(self) -> str | None:
        """Return the connection's schema, or None for the public schema."""
        name: str = self._connection.schema_name
        return None if name == self._utils.get_public_schema_name() else name

    @contextmanager
    def activate(self, name: str | None) -> Iterator[None]:
        """Switch the connection to the tenant's schema for the block, or to public for None.

        Raise ``UnknownTenant`` if the tenant or its schema does not exist.
        """
        connection = self._connection
        with self.restoring():
            connection.set_schema_to_public()
            if name is not None:
                tenant = self._tenants().filter(schema_name=name).first()
                # PostgreSQL skips a missing schema in the search path and would use the public tables.
                if tenant is None or not self._utils.schema_exists(name):
                    raise UnknownTenant(name)
                connection.set_tenant(tenant)
            yield

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Switch the connection back to its present schema after the block, without a query."""
        connection = self._connection
        previous = connection.tenant, connection.include_public_schema
        try:
            yield
        finally:
            connection.set_tenant(*previous)

    @contextmanager
    def without_fallback(self) -> Iterator[None]:
        """Leave the public schema out of the search path for the block."""
        with self.restoring():
            self._connection.set_tenant(self._connection.tenant, False)
            yield

    def names(self) -> list[str]:
        """Return the schema names of all tenants whose schema exists, except the public one."""
        with self.activate(None), self._connection.cursor() as cursor:
            cursor.execute("SELECT nspname FROM pg_catalog.pg_namespace")
            schemas = {name for (name,) in cursor.fetchall()}
            names = set(self._tenants().values_list("schema_name", flat=True))
        return sorted(names & schemas - {self._utils.get_public_schema_name()})

    def is_shared(self, model: type[Model]) -> bool:
        """Return whether the model's table is shared, rather than in the active tenant's schema."""
        return self.current() is None or not router.allow_migrate_model(
            self._connection.alias, model
        )


@cache
def configured() -> Tenants | None:
    """Return an instance of the class that ``OUTBOX_TENANTS`` names, or None if it is not set.

    Raise ``ImproperlyConfigured`` if the setting is wrong.
    """
    path = getattr(settings, "OUTBOX_TENANTS", None)
    if path is None:
        return None
    problem = (
        "OUTBOX_TENANTS must be the dotted path of a subclass of django_outbox.tenants.Tenants"
    )
    if not isinstance(path, str):
        raise ImproperlyConfigured(f"{problem}, not a {type(path).__name__}.")
    try:
        found = import_string(path)
        hook = found() if isinstance(found, type) and issubclass(found, Tenants) else None
    except (ImportError, TypeError) as error:
        raise ImproperlyConfigured(f"{problem}: {error}") from error
    if hook is None:
        raise ImproperlyConfigured(f"{problem}, and {path!r} is something else.")
    return hook


@cache
def detected() -> Tenants | None:
    """Return the configured ``Tenants``, or else ``DjangoTenants`` if django-tenants is installed.

    Return None if the project has neither. The key commands must inspect every tenant's data, even
    if ``OUTBOX_TENANTS`` is not set.
    """
    return configured() or (DjangoTenants() if apps.is_installed("django_tenants") else None)


def operator_tenants() -> frozenset[str] | None:
    """Return the names in ``OUTBOX_OPERATOR_TENANTS``, or None if it is not a list of names."""
    names = getattr(settings, "OUTBOX_OPERATOR_TENANTS", ())
    if isinstance(names, list | tuple | set | frozenset) and all(isinstance(n, str) for n in names):
        return frozenset(names)
    return None


def confined_tenant(model: type[Model] | None = None) -> str | None:
    """Return the active tenant if its users must not see or change what belongs to other tenants.

    Return None if no tenant is active, or if ``OUTBOX_OPERATOR_TENANTS`` names the tenant. If
    ``model`` is given, also return None if the tenant has its own table for that model. The tenants
    of django-tenants are confined even if ``OUTBOX_TENANTS`` is not set.
    """
    hook = detected()
    name = None if hook is None else hook.current()
    if hook is None or name is None or str(name) in (operator_tenants() or ()):
        return None
    return str(name) if model is None or hook.is_shared(model) else None


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting in ("OUTBOX_TENANTS", "INSTALLED_APPS"):
        configured.cache_clear()
        detected.cache_clear()


setting_changed.connect(_reset, dispatch_uid=__name__)


def as_tenant(tenant: str | None) -> AbstractContextManager[object]:
    """Return a block in which this tenant is active. It does nothing in a project without tenants."""
    hook = configured()
    return nullcontext() if hook is None else hook.activate(tenant)


def same_tenant() -> Callable[[], AbstractContextManager[object]]:
    """Return a function whose block activates the present tenant later, or in another thread."""
    hook = configured()
    return nullcontext if hook is None else partial(hook.activate, hook.current())
