"""Deal with endpoints that were stored before their event types had an ``owner_model``.

Only the project knows which model's id such an endpoint has, so it sets the column in a data migration.
"""

from __future__ import annotations

from datetime import datetime
from functools import lru_cache

from django_outbox.models import Delivery
from django_outbox.webhooks.outgoing.declarations import (
    declaration_of,
    declared_events,
    model_label,
)
from django_outbox.webhooks.outgoing.models import Attempt, Endpoint


def normalize_labels(alias: str) -> None:
    """Replace labels such as "shop.Company" with the spelling that the queries use."""
    rows = Endpoint.objects.using(alias)
    for stored in set(rows.order_by().values_list("owner_model", flat=True).distinct()):
        label = model_label(stored)
        if label and label != stored:
            rows.filter(owner_model=stored).update(owner_model=label)


def topics_of_models() -> frozenset[str]:
    """Return the topics that have an ``owner_model`` in every version."""
    declared = declared_events()
    others = {
        topic for topic, version in declared if not declaration_of(topic, version).owner_model
    }
    return frozenset(topic for topic, _version in declared) - others


@lru_cache(maxsize=10_000)
def has_received(
    topics: frozenset[str], alias: str, endpoint_id: int, created_at: datetime
) -> bool:
    """Return whether an endpoint with a plain id got one of these topics before it had a model.

    The answer is cached, because the query reads the endpoint's whole history, to which no such event
    can be added. ``created_at`` tells apart endpoints that have had the same id.
    """
    deliveries = Delivery.objects.using(alias).filter(destination_id=endpoint_id, topic__in=topics)
    attempts = Attempt.objects.using(alias).filter(endpoint_id=endpoint_id, topic__in=topics)
    return deliveries.exists() or attempts.exists()
