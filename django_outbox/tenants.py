"""Support for projects with several tenants.

``enqueue`` stores the active tenant in a header, and the inbox activates that tenant around the
handler. If tenants share a table, the tenant becomes part of each identifier that is stored in it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import sha256
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol
from uuid import UUID

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.models import QuerySet
from django.utils import timezone

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.context import fitted
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.orm.tenancy import DjangoTenants, Tenants, UnknownTenant, configured
from django_outbox.messages import Message

if TYPE_CHECKING:
    from django.db.models import Model

__all__ = ["TENANT_HEADER", "DjangoTenants", "Tenants", "UnknownTenant", "current_tenant"]

#: The header that holds the name of a message's tenant.
TENANT_HEADER: Final = "outbox-tenant"

_UNCHANGED: Final = nullcontext()
#: The maximum length of a tenant's name when it is appended to a consumer name or an aggregate
#: type, whose columns hold 100 characters. A longer name is shortened.
_LONGEST_SUFFIX: Final = 40
#: The version of the UUIDs that this package generates.
_TIME_ORDERED: Final = 7
#: The seconds between two checks that the tenant whose outbox is being served still exists.
_VERIFY_INTERVAL: Final = 1.0
#: The aliases of the databases that are known to have the table of retired tenants.
_migrated: set[str] = set()


class TenantRefused(UnknownTenant):
    """The message must not run in the tenant that it names, now or later. Nothing was run."""

    def __init__(self, name: str, cause: Cause = Cause.TENANT_RETIRED) -> None:
        super().__init__(name)
        self.cause = cause

    def __str__(self) -> str:
        if self.cause is Cause.TENANT_RETIRED:
            return f"the message's tenant {self.name[:64]!r} was deleted"
        return f"the message belongs to the tenant {self.name[:64]!r}, but is in another tenant's outbox"


class _Retired(NamedTuple):
    """A row of ``RetiredTenant``. The models cannot be imported here, because they use this module."""

    name: str
    retired_at: datetime
    generation: int
    alias: str


def current_tenant() -> str | None:
    """Return the name of the active tenant, or None if there is none or ``OUTBOX_TENANTS`` is not set."""
    hook = configured()
    name = None if hook is None else hook.current()
    return None if name is None else str(name)


class _HasHeaders(Protocol):
    """A ``Message``, or a row of the outbox."""

    @property
    def headers(self) -> Any: ...


def tenant_of(message: _HasHeaders) -> str | None:
    """Return the tenant's name from the message's header.

    Return None if the message has no such header, or if ``OUTBOX_TENANTS`` is not set.
    """
    if configured() is None or TENANT_HEADER not in message.headers:
        return None
    return str(message.headers[TENANT_HEADER])


def in_tenant_of(message: Message) -> AbstractContextManager[object]:
    """Return a context manager that activates the tenant named in the message's header.

    If the message names no tenant, the caller's tenant stays active.

    :raises UnknownTenant: If the tenant does not exist.
    :raises TenantRefused: If the message belongs to a deleted tenant, or is in another tenant's outbox.
    """
    hook = configured()
    if hook is None:
        return _UNCHANGED
    name = tenant_of(message)
    if name is None:
        refuse_misplaced(message)  # In a tenant's own outbox, it may be an earlier tenant's.
        return hook.restoring()
    if not name or not name.isprintable():
        raise UnknownTenant(name)
    return _activated(hook, name, message)


@contextmanager
def _activated(hook: Tenants, name: str, message: Message) -> Iterator[None]:
    with ExitStack() as stack:
        try:
            stack.enter_context(hook.activate(name))
        except UnknownTenant:
            refuse_misplaced(message)
            raise
        # Asked after the activation, so that the name cannot pass to a new tenant in between.
        refuse_misplaced(message)
        yield


def restoring_tenant() -> AbstractContextManager[object]:
    """Return a context manager for calling a handler or a task, which may leave another tenant active.

    The outcome must be stored in the tables of the tenant that was active before.
    """
    hook = configured()
    return _UNCHANGED if hook is None else hook.restoring()


# Messages that must not run in the tenant that they name.


def refusals(messages: Iterable[Message]) -> dict[UUID, TenantRefused]:
    """Return, by message id, why some of these messages must be neither published nor handled.

    The messages of retired tenants are refused, which takes one query. Inside ``bound_to_outbox()``, a
    tenant's own outbox also refuses the messages of other tenants.
    """
    if configured() is None:
        return {}
    if (owner := _owner.get()) is not None:
        return {each.id: refusal for each in messages if (refusal := owner.refusal_of(each))}
    named = [(each, name) for each in messages if (name := tenant_of(each)) is not None]
    retired = _retirements({name for _, name in named if name.isprintable()})
    return {
        each.id: TenantRefused(name, Cause.TENANT_RETIRED)
        for each, name in named
        if name in retired and each.created_at and _is_until(each.created_at, retired[name])
    }


def refuse_misplaced(message: Message) -> None:
    """Raise ``TenantRefused`` if ``refusals()`` has a reason for this message."""
    for refusal in refusals([message]).values():
        raise refusal


def refuse_foreign(message: Message) -> None:
    """Raise ``TenantRefused`` if the message is in another tenant's own outbox. This needs no query."""
    if (owner := _owner.get()) is not None and (refusal := owner.foreign(message)):
        raise refusal


def retirement_of(name: str | None) -> _Retired | None:
    """Return the record that an earlier tenant had this name, or None if there is none."""
    return _retirements({name}).get(name) if name and configured() else None


def is_of_predecessor(name: str | None, created_at: datetime) -> bool:
    """Return whether a row with this tenant name and creation time belongs to a deleted tenant."""
    retirement = retirement_of(name)
    return retirement is not None and _is_until(created_at, retirement)


def _is_until(time: datetime, retirement: _Retired) -> bool:
    return _as_moment(time, retirement.alias) <= _as_moment(retirement.retired_at, retirement.alias)


def _as_moment(time: datetime, alias: str) -> datetime:
    """Do the same as ``as_moment()`` in databases/clock.py, which this layer cannot import."""
    connection = connections[alias]
    if connection.features.supports_timezones:
        return time.replace(tzinfo=time.tzinfo or timezone.get_default_timezone())
    return time.replace(tzinfo=UTC) if time.tzinfo in (None, connection.timezone) else time


def _retirements(names: set[str]) -> dict[str, _Retired]:
    hook = configured()
    if hook is None or not names:
        return {}
    active = current_tenant()
    with _UNCHANGED if active is None else hook.activate(None):
        if (rows := retirement_rows()) is not None:
            return _read_retirements(rows, names)
    model = apps.get_model("django_outbox", "RetiredTenant")
    if active not in names or hook.is_shared(model):
        return {}
    # Only tenants have the table. It has a record if it has outlived an earlier tenant of this name.
    alias = outbox_settings().database or router.db_for_write(model)
    return _read_retirements(QuerySet(model, using=alias), names)


def _read_retirements(rows: QuerySet[Any], names: set[str]) -> dict[str, _Retired]:
    found = rows.filter(name__in=names).values_list("name", "retired_at", "generation")
    return {name: _Retired(name, at, number, rows.db) for name, at, number in found}


def retirement_rows() -> QuerySet[Any] | None:
    """Return the records of retired tenants, or None if the outbox's tables exist only in tenants.

    No tenant may be active.
    """
    from django_outbox.foundation.orm.tables import has_table, is_configured

    model = apps.get_model("django_outbox", "RetiredTenant")
    alias = outbox_settings().database or router.db_for_write(model)
    if not (is_configured(alias) and router.allow_migrate_model(alias, model)):
        return None
    if alias not in _migrated and not has_table(model, alias):
        return None
    _migrated.add(alias)
    return QuerySet(model, using=alias)


# Work that outlasts its tenant.

#: The tenant in which the running work began, and the retirement of its name at that time.
_began_in: ContextVar[tuple[str, _Retired | None] | None] = ContextVar(
    "django_outbox_began_in", default=None
)


@contextmanager
def bound_to_tenant() -> Iterator[None]:
    """Keep the block from enqueuing in a later tenant that has the active tenant's name.

    Use it around long work that is not rolled back when its tenant is deleted.
    """
    name = current_tenant()
    token = _began_in.set(None if name is None else (name, retirement_of(name)))
    try:
        yield
    finally:
        _began_in.reset(token)


def enqueuing_tenant() -> str | None:
    """Return the tenant for a new message's header. Inside ``bound_to_tenant()``, this takes a query.

    :raises TenantRefused: If the name has passed to a new tenant since that block began.
    """
    name, began = current_tenant(), _began_in.get()
    if name is None or began is None or began[0] != name or retirement_of(name) == began[1]:
        return name
    # Until the name is reused, a task that has deleted its own tenant may still announce that.
    if (hook := configured()) and name in map(str, hook.names()):
        raise TenantRefused(name)
    return name


# Serving the outbox that one tenant has for itself.


@dataclass(slots=True)
class _Owner:
    """The tenant whose own outbox is being served."""

    hook: Tenants
    name: str
    verified_at: float = -inf
    predecessor: _Retired | None = None
    """The retirement of an earlier tenant of this name, whose outbox may have been kept."""
    predecessor_read_at: float = -inf

    def foreign(self, message: Message) -> TenantRefused | None:
        """Return a refusal if the message names another tenant."""
        name = tenant_of(message)
        if name is None or name == self.name:
            return None
        return TenantRefused(name, Cause.OTHER_TENANT)

    def refusal_of(self, message: Message) -> TenantRefused | None:
        """Return a refusal if the message is another tenant's, even an earlier one's with the same name."""
        if refusal := self.foreign(message):
            return refusal
        if monotonic() > self.predecessor_read_at + _VERIFY_INTERVAL:
            self.predecessor = retirement_of(self.name)
            self.predecessor_read_at = monotonic()
        time = message.created_at
        if self.predecessor and time and _is_until(time, self.predecessor):
            return TenantRefused(self.name)
        return None

    def verify(self) -> None:
        """Raise ``ImproperlyConfiguredOutbox``, which ends the process, if the tenant is gone."""
        try:
            with self.hook.activate(self.name):
                self.verified_at = monotonic()
        except UnknownTenant:
            raise ImproperlyConfiguredOutbox(
                f"The tenant {self.name!r} no longer exists, and neither does its outbox. Remove"
                " this process from your process manager."
            ) from None


_owner: ContextVar[_Owner | None] = ContextVar("django_outbox_owner", default=None)


@contextmanager
def bound_to_outbox() -> Iterator[None]:
    """Refuse other tenants' messages inside the block, if the active tenant has its own outbox.

    A clone of a tenant has copies of the original's messages, which still name the original.
    """
    hook, name = configured(), current_tenant()
    owner = None
    if hook and name is not None:
        is_shared = hook.is_shared(apps.get_model("django_outbox", "OutboxMessage"))
        owner = None if is_shared else _Owner(hook, name)
    token = _owner.set(owner)
    try:
        yield
    except Exception:
        if owner is not None:  # The tenant's deletion explains any error.
            with suppress(DatabaseError):
                owner.verify()
        raise
    finally:
        _owner.reset(token)


def in_served_outbox() -> AbstractContextManager[object]:
    """Return a context manager for a claim, which keeps it inside the outbox that is being served.

    If a tenant's schema is dropped, PostgreSQL would otherwise use the public schema's tables.

    :raises ImproperlyConfiguredOutbox: If the outbox's tenant no longer exists.
    """
    owner = _owner.get()
    if owner is None:
        return _UNCHANGED
    if monotonic() > owner.verified_at + _VERIFY_INTERVAL:
        owner.verify()
    return owner.hook.without_fallback()


# What tenants share.


def sharing_tenant(model: type[Model]) -> str | None:
    """Return the active tenant if it shares this model's table with other tenants, or else None."""
    hook = configured()
    if hook is None:
        return None
    name = current_tenant()
    return name if name is not None and hook.is_shared(model) else None


def scoped_name(name: str, tenant: str | None) -> str:
    """Return ``name@tenant``, or the name itself if there is no tenant."""
    return name if tenant is None else f"{name}@{fitted(tenant, _LONGEST_SUFFIX)}"


def scope_of(tenant: str | None) -> str | None:
    """Return the text from which the active tenant's hashed identifiers are derived.

    It is the name, unless the tenant shares the outbox and a deleted tenant had the same name. That
    takes one query to find out. The result is stored in hashes, so it must never change.

    The rows of hashed identifiers cannot be found by tenant, so a later tenant with the same name
    needs other hashes.
    """
    is_sharing = tenant and sharing_tenant(apps.get_model("django_outbox", "OutboxMessage"))
    retirement = retirement_of(tenant) if is_sharing else None
    return tenant if retirement is None else _scope(retirement)


def scopes_of(tenants: Iterable[str]) -> set[str]:
    """Return the texts that ``scope_of()`` may return for these tenants."""
    names = set(tenants)
    return names | set(map(_scope, _retirements(names).values()))


def _scope(retirement: _Retired) -> str:
    # No tenant's name has a line break, because in_tenant_of() refuses it.
    return f"{retirement.name}\n{retirement.generation}"


def own_id(given: UUID, tenant: str | None) -> UUID:
    """Return ``scoped_id()`` for an id that a deleted tenant of the same name may have used too.

    A UUID of version 7 contains the time, so it is not used again and needs no query.
    """
    return scoped_id(given, tenant if given.version == _TIME_ORDERED else scope_of(tenant))


def scoped_id(given: UUID, tenant: str | None) -> UUID:
    """Derive a UUID from an id and a tenant, so that equal ids of two tenants become different.

    Without a tenant, the id is returned unchanged. A derived UUID is marked as version 4, because
    consumers keep such a message id, whereas they replace most others (see ``event_identity()``).
    The result is stored in the database, so the derivation must never change.
    """
    if tenant is None:
        return given
    return UUID(bytes=sha256(given.bytes + tenant.encode()).digest()[:16], version=4)


def unscoped(message: Message) -> Message:
    """Return the message without the ``@tenant`` suffix that was added to its aggregate type."""
    tenant = tenant_of(message)
    if tenant is None or not message.aggregate_type.endswith(suffix := scoped_name("", tenant)):
        return message
    return replace(message, aggregate_type=message.aggregate_type.removesuffix(suffix))
