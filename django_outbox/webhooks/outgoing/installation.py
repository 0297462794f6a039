"""Connect outgoing webhooks to Django and to the rest of the package when the app is ready."""

from __future__ import annotations

from django.apps import AppConfig
from django.db.models.signals import post_migrate

from django_outbox.conf import settings_problems
from django_outbox.deliveries.runners import Runner, register_runner
from django_outbox.webhooks.outgoing import checks, health_events
from django_outbox.webhooks.outgoing.publisher import store_declarations, webhook_publishers


def install(config: AppConfig) -> None:
    """Register the checks and the other hooks. Nothing here imports aiohttp."""
    checks.register()
    post_migrate.connect(store_declarations, sender=config)
    register_runner("webhooks", _sender)
    if not settings_problems() and webhook_publishers():
        health_events.register_event_types()


def _sender(alias: str) -> Runner | None:
    if not webhook_publishers():
        return None
    from django_outbox.webhooks.outgoing.sender import Sender  # It needs aiohttp.

    return Sender(alias)
