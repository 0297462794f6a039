"""The path of ``UnknownTenant`` in the task results that released versions have stored."""

from django_outbox.foundation.orm.tenancy import UnknownTenant

__all__ = ["UnknownTenant"]
