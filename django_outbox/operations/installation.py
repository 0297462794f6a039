"""Connect the operations with each other at start-up, without importing them."""

from __future__ import annotations

from functools import partial

from django.apps import apps

from django_outbox.conf import outbox_settings, settings_problems
from django_outbox.databases import serving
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
    if apps.is_installed("django_outbox.encryption"):
        _install_encryption()


def _install_encryption() -> None:
    from django_outbox.encryption.audit import action_starting
    from django_outbox.encryption.rotation import register_source, register_sources
    from django_outbox.encryption.scanning.inventory import messaging
    from django_outbox.encryption.shards import shards
    from django_outbox.operations.personal_data import erasure
    from django_outbox.operations.personal_data.reencryption import PayloadSource

    shards.listed = lambda: () if settings_problems() else outbox_settings().databases
    shards.serving = serving
    messaging.uses_broker = on_use("operations.receivers.uses_broker")
    messaging.sends_to_others = on_use("operations.receivers.sends_to_others")
    register_source(PayloadSource())
    register_sources(on_use("idempotency.reencryption.sources"))
    register_sources(on_use("operations.personal_data.answer_reencryption.sources"))
    erasure.install()
    action_starting.connect(on_use("operations.audit.record_report"))
