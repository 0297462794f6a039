"""Connect the operations with each other at start-up, without importing them."""

from __future__ import annotations

from functools import partial

from django.apps import apps

from django_outbox.foundation.startup.lazy import on_use
from django_outbox.models import DeadLetterStatus
from django_outbox.operations.dead_letters.status import StoredLettersStatus
from django_outbox.operations.monitoring.extensions import add_extension
from django_outbox.operations.prunable import register_expired


def install() -> None:
    """Register what is pruned, what adds to the statistics, and what follows other apps."""
    add_extension(StoredLettersStatus())
    for status in DeadLetterStatus:
        name = "dead_letters" if status is DeadLetterStatus.DEAD else f"{status}_dead_letters"
        register_expired(name, partial(on_use("operations.dead_letters.table.expired"), status))
    register_expired("audit_entries", on_use("operations.audit.expired"))
    register_expired("audited_messages", on_use("operations.audit_trail.expired"))
    if apps.is_installed("django_tenants"):
        from django_outbox.operations.tenants import watch_tenants

        watch_tenants()
