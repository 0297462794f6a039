"""Support for projects with several tenants.

``enqueue`` stores the active tenant in a header, and the inbox activates that tenant around the
handler. If tenants share a table, the tenant becomes part of each identifier that is stored in it.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Final
from uuid import UUID

from django.conf import settings

from django_outbox.context import fitted
from django_outbox.encryption.tenancy import (
    DjangoTenants,
    Tenants,
    UnknownTenant,
    configured,
    detected,
)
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


def current_tenant() -> str | None:
    """Return the name of the active tenant, or None if there is none or ``OUTBOX_TENANTS`` is not set."""
    hook = configured()
    name = None if hook is None else hook.current()
    return None if name is None else str(name)


def tenant_of(message: Message) -> str | None:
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
    """
    hook = configured()
    if hook is None:
        return _UNCHANGED
    name = tenant_of(message)
    if name is None:
        # Restores "no tenant" after a handler that activates a tenant and leaves it active.
        return hook.activate(None) if hook.current() is None else _UNCHANGED
    if not name or not name.isprintable():
        raise UnknownTenant(name)
    return hook.activate(name)


def sharing_tenant(model: type[Model]) -> str | None:
    """Return the active tenant if it shares this model's table with other tenants, or else None."""
    hook = configured()
    if hook is None:
        return None
    name = current_tenant()
    return name if name is not None and hook.is_shared(model) else None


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


def scoped_name(name: str, tenant: str | None) -> str:
    """Return ``name@tenant``, or the name itself if there is no tenant."""
    return name if tenant is None else f"{name}@{fitted(tenant, _LONGEST_SUFFIX)}"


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
