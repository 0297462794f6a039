"""Tenants that share all tables, so that tests can switch between them in this process."""

from contextlib import contextmanager
from contextvars import ContextVar
from unittest.mock import patch

from django_outbox.operations.tenants import retire_tenant
from django_outbox.tenants import Tenants, UnknownTenant

HOOK = "tests.support.tenants.SharedTables"
OWN_TABLES = "tests.support.tenants.OwnTables"
active = ContextVar("tenant", default=None)


class SharedTables(Tenants):
    def current(self):
        return active.get()

    @contextmanager
    def activate(self, name):
        if name is not None and name not in self.names():
            raise UnknownTenant(name)
        token = active.set(name)
        try:
            yield
        finally:
            active.reset(token)

    def names(self):
        return ["acme", "beta"]


class OwnTables(SharedTables):
    def is_shared(self, model):
        return False


tenant = SharedTables().activate


def retire(name):
    """Delete and retire the tenant, and give its name to a new one."""
    with patch.object(SharedTables, "names", lambda self: []):
        return retire_tenant(name)
