"""Connect outgoing webhooks to Django and to the rest of the package when the app is ready."""

from __future__ import annotations

from django.apps import AppConfig
from django.db import connections
from django.db.models import Min, QuerySet
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import settings_problems
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter
from django_outbox.deliveries.lifecycle import may_be_pruned
from django_outbox.deliveries.runners import Runner, describe_runner, register_runner
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.operations.audit import name_actions
from django_outbox.operations.monitoring.extensions import add_extension
from django_outbox.operations.prunable import register_expired
from django_outbox.operations.tenants import on_retirement
from django_outbox.webhooks.conf import webhook_settings
from django_outbox.webhooks.outgoing import checks, health_events
from django_outbox.webhooks.outgoing.declarations import webhook_topics
from django_outbox.webhooks.outgoing.models import KIND, Attempt, OwnerDeletion
from django_outbox.webhooks.outgoing.publisher import (
    has_webhook_tables,
    store_declarations,
    webhook_publishers,
)
from django_outbox.webhooks.outgoing.retirement import retire_endpoints_of_tenant, watch_owners
from django_outbox.webhooks.outgoing.status import WebhookStatus

_ACTIONS = {
    "webhooks.create": _("Add a webhook endpoint"),
    "webhooks.change": _("Change a webhook endpoint"),
    "webhooks.delete": _("Delete webhook endpoints"),
    "webhooks.pause": _("Pause webhook endpoints"),
    "webhooks.resume": _("Resume webhook endpoints"),
    "webhooks.disable": _("Disable a webhook endpoint"),
    "webhooks.test": _("Send test webhooks"),
    "webhooks.resend": _("Resend webhooks"),
    "webhooks.retry": _("Retry webhooks now"),
    "webhooks.replay": _("Replay webhooks"),
    "webhooks.response": _("Reveal a webhook endpoint's response"),
    "webhooks.secret": _("Reveal a webhook secret"),
    "webhooks.rotate": _("Rotate a webhook secret"),
}


def install(config: AppConfig) -> None:
    """Set up outgoing webhooks: their system checks, sending loop, pruning and statistics.

    This does not import aiohttp.
    """
    checks.register()
    post_migrate.connect(store_declarations, sender=config)
    watch_owners()
    on_retirement["webhooks"] = lambda name, alias: retire_endpoints_of_tenant(name, using=alias)
    register_runner("webhooks", _sender)
    describe_runner("webhooks", webhook_publishers, _is_any_due)
    register_expired("webhook_attempts", _expired_attempts)
    register_expired("missed_webhooks", _expired_deliveries)
    register_expired("deleted_webhook_owners", _expired_deletions)
    name_actions(_ACTIONS)
    add_extension(WebhookStatus())
    if not settings_problems() and webhook_publishers():
        health_events.register_event_types()


def _sender(alias: str) -> Runner | None:
    if not (webhook_publishers() and has_webhook_tables(alias)):
        return None
    from django_outbox.webhooks.outgoing.sender import Sender  # It needs aiohttp.

    return Sender(alias)


def _is_any_due(alias: str) -> bool:
    from django_outbox.webhooks.outgoing.schedule import Schedule

    return has_webhook_tables(alias) and Schedule(alias).due().exists()


def _expired_attempts(alias: str) -> QuerySet[Attempt] | None:
    if not has_table(Attempt, alias):
        return None
    oldest = DatabaseNow() - webhook_settings().attempt_retention
    return Attempt.objects.using(alias).filter(started_at__lt=oldest).order_by("started_at")


def _expired_deletions(alias: str) -> QuerySet[OwnerDeletion] | None:
    """Return the records of deleted owners that no event which may still be published precedes."""
    if not has_table(OwnerDeletion, alias):
        return None
    oldest = DatabaseNow() - webhook_settings().replay_retention
    rows = OwnerDeletion.objects.using(alias).filter(deleted_at__lt=oldest).order_by("deleted_at")
    if not rows.exists():
        return rows
    unpublished = OutboxMessage.objects.using(alias).filter(
        status__in=(Status.PENDING, Status.DEAD, Status.DISCARDED), topic__in=webhook_topics()
    )
    if first := unpublished.aggregate(first=Min("created_at"))["first"]:
        connection = connections[alias]
        return rows.filter(deleted_at__lt=as_parameter(as_moment(first, connection), connection))
    return rows


def _expired_deliveries(alias: str) -> QuerySet[Delivery] | None:
    """Return the dead webhook deliveries that are older than ``REPLAY_RETENTION``, for pruning.

    Once they are deleted, their messages can be pruned too.
    """
    if not has_table(Attempt, alias):
        return None
    missed = Delivery.objects.using(alias).dead().filter(may_be_pruned(), destination__kind=KIND)
    oldest = DatabaseNow() - webhook_settings().replay_retention
    return missed.filter(finished_at__lt=oldest).order_by("finished_at")
