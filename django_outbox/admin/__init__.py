"""The outbox's pages in Django's admin. The admin's autodiscovery imports this package."""

from __future__ import annotations

from django.contrib import admin
from django.contrib.admin import AdminSite

from django_outbox.admin.audit_log import AuditEntryAdmin
from django_outbox.admin.calls import ExternalCallAdmin
from django_outbox.admin.destinations import DestinationAdmin
from django_outbox.admin.inbox import (
    AggregateCursorAdmin,
    ConsumerProcessAdmin,
    ProcessedMessageAdmin,
    RelayProcessAdmin,
    StoredResponseAdmin,
)
from django_outbox.admin.messages import OutboxMessageAdmin
from django_outbox.admin.pauses import PauseAdmin, ScheduleAdmin
from django_outbox.models import (
    AggregateCursor,
    AuditEntry,
    ConsumerProcess,
    Destination,
    ExternalCall,
    OutboxMessage,
    Pause,
    ProcessedMessage,
    RelayProcess,
    Schedule,
    StoredResponse,
)

__all__ = [
    "AggregateCursorAdmin",
    "AuditEntryAdmin",
    "ConsumerProcessAdmin",
    "DestinationAdmin",
    "ExternalCallAdmin",
    "OutboxMessageAdmin",
    "PauseAdmin",
    "ProcessedMessageAdmin",
    "RelayProcessAdmin",
    "ScheduleAdmin",
    "StoredResponseAdmin",
    "register",
]


def register(site: AdminSite) -> None:
    """Register the outbox's models on a custom admin site.

    They are registered on the default admin site automatically.

    :param site: The ``AdminSite`` instance.
    """
    site.register(OutboxMessage, OutboxMessageAdmin)
    site.register(Pause, PauseAdmin)
    site.register(Schedule, ScheduleAdmin)
    site.register(RelayProcess, RelayProcessAdmin)
    site.register(Destination, DestinationAdmin)
    site.register(ConsumerProcess, ConsumerProcessAdmin)
    site.register(ProcessedMessage, ProcessedMessageAdmin)
    site.register(ExternalCall, ExternalCallAdmin)
    site.register(StoredResponse, StoredResponseAdmin)
    site.register(AggregateCursor, AggregateCursorAdmin)
    site.register(AuditEntry, AuditEntryAdmin)


register(admin.site)
