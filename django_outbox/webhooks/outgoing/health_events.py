"""The events that announce that an endpoint is failing, was disabled or has recovered.

Each is enqueued in the transaction that changes the endpoint, and in its tenant. ``recovered``
follows the first successful request after ``failing`` or ``disabled``. In the payload, ``failures``
is the number of failed requests in a row.
"""

from __future__ import annotations

from typing import Any, Final

from django.db import connections

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_moment
from django_outbox.event_types.registry import event_type
from django_outbox.exceptions import RefusedMessage
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.messages.routing import ENDPOINT_EVENTS
from django_outbox.producer import enqueue
from django_outbox.webhooks.conf import webhook_settings
from django_outbox.webhooks.outgoing.declarations import OwnerKey, activated
from django_outbox.webhooks.outgoing.models import Endpoint
from django_outbox.webhooks.outgoing.policy import Change, Health

logger = get_logger("django_outbox.webhooks")

TOPICS: Final = {change: f"{ENDPOINT_EVENTS}.{change}" for change in Change}


class EndpointHealth:
    """A webhook endpoint is failing, was disabled or has recovered."""

    schema: dict[str, Any] = {
        "type": "object",
        "properties": {
            "endpoint_id": {"type": "integer"},
            "owner": {"type": "string"},
            "owner_model": {"type": "string"},
            "failing_since": {"type": ["string", "null"], "format": "date-time"},
            "failures": {"type": "integer"},
            "last_error": {"type": "string"},
            "disabled_reason": {"enum": ["", "gone", "failing"]},
        },
        "required": ["endpoint_id", "owner", "failing_since", "failures", "last_error"],
    }


def register_event_types() -> None:
    """Register the event types ``webhook-endpoint.failing``, ``.disabled`` and ``.recovered``.

    They then appear in the AsyncAPI document, and are accepted under ``REQUIRE_EVENT_TYPES``.
    """
    for topic in TOPICS.values():
        event_type(topic)(EndpointHealth)


def announce(
    endpoint_id: int, owner: OwnerKey, tenant: str, change: Change, health: Health
) -> None:
    """Log that an endpoint is failing, was disabled or has recovered, and enqueue an event about it.

    The event is written in the current transaction and in the endpoint's tenant. If
    ``HEALTH_EVENTS`` is off, no event is written. If the outbox refuses the event or the tenant is
    unknown, that is logged and not raised. A retired endpoint gets no event either, because its owner's
    key may belong to somebody else by now.
    """
    extra = {"endpoint_id": endpoint_id}
    if change is Change.RECOVERED:
        logger.info(
            "Webhook endpoint %d has recovered.",
            endpoint_id,
            extra={"event": "webhook_endpoint_recovered", **extra},
        )
    elif change is Change.FAILING:
        logger.warning(
            "Webhook endpoint %d is failing (%s).",
            endpoint_id,
            health.last_error,
            extra={"event": "webhook_endpoint_failing", **extra},
        )
    else:
        logger.warning(
            "Webhook endpoint %d was disabled (%s).",
            endpoint_id,
            health.last_error,
            extra={"event": "webhook_endpoint_disabled", **extra},
        )
    retired = Endpoint.objects.using(outbox_alias()).filter(
        pk=endpoint_id, retired_at__isnull=False
    )
    if not webhook_settings().health_events or retired.exists():
        return
    since = health.failing_since
    payload = {
        "endpoint_id": endpoint_id,
        "owner": owner.owner,
        "owner_model": owner.owner_model,
        "failing_since": since and as_moment(since, connections[retired.db]),
        "failures": health.failures,
        "last_error": health.last_error,
        "disabled_reason": health.disabled_reason,
    }
    try:
        with activated(tenant or None):
            enqueue(TOPICS[change], payload, aggregate=("webhook-endpoint", str(endpoint_id)))
    except (RefusedMessage, UnknownTenant) as error:
        logger.error(
            "The event %s for webhook endpoint %d could not be enqueued (%s).",
            TOPICS[change],
            endpoint_id,
            class_name(error),
            extra={"event": "webhook_event_refused", **extra},
        )
