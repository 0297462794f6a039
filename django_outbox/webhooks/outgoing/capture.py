"""Collect outgoing webhooks in a list instead of sending them, for the test helper
``outbox.drain()``.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.models.paused import PauseWatch
from django_outbox.webhooks.outgoing.declarations import declared_events
from django_outbox.webhooks.outgoing.models import EndpointState
from django_outbox.webhooks.outgoing.payloads import body_builder
from django_outbox.webhooks.outgoing.policy import Result
from django_outbox.webhooks.outgoing.publisher import (
    NO_TABLES,
    create_deliveries,
    has_webhook_tables,
)
from django_outbox.webhooks.outgoing.results import Sent, record, record_missed
from django_outbox.webhooks.outgoing.schedule import Schedule
from django_outbox.webhooks.outgoing.targets import Target, read_targets

_ROWS: Final = 500


@dataclass(frozen=True, slots=True)
class CapturedWebhook:
    """An outgoing webhook request that was recorded in a test instead of being sent."""

    endpoint_id: int
    url: str = field(repr=False)
    topic: str
    headers: dict[str, str] = field(repr=False)
    """The headers ``webhook-id``, ``webhook-timestamp`` and ``webhook-signature``, and the endpoint's own
    headers. The signature is valid.
    """
    body: bytes = field(repr=False)

    @property
    def data(self) -> Any:
        """The event's payload, as this endpoint receives it."""
        return json.loads(self.body)["data"]


def capture(published: Sequence[Message]) -> list[CapturedWebhook]:
    """Create the webhook deliveries of these messages, and return all due webhook requests.

    The requests are recorded as successful, but are not sent. As in production, the deliveries of a
    paused endpoint wait, and those of a disabled endpoint are marked as dead.
    """
    if not declared_events():
        return []
    if not has_webhook_tables(alias := outbox_alias()):
        for message in published:
            if (message.topic, message.schema_version) in declared_events():
                raise ImproperlyConfiguredOutbox(
                    f"Cannot send {message.topic!r} as a webhook, because {NO_TABLES.format(alias)}."
                )
        return []
    create_deliveries(published)
    store, schedule = store_for(), Schedule()
    lease, captured = Lease.new(timedelta(hours=1), "drain"), list[CapturedWebhook]()
    pauses = PauseWatch(store.database.alias)
    pauses.current()
    gate = DeliveryGate(store, pauses)
    while gate.catch_up():
        pass
    schedule.sweep()  # A test's transaction never commits, so the endpoint functions have marked nothing.
    ids = list(schedule.due().values_list("pk", flat=True))
    targets, errors = read_targets(schedule.acquire(ids, lease).order_by("pk"))
    for error in errors.values():
        raise error
    for target in targets:
        if target.state == EndpointState.DISABLED:
            record_missed(store, target.id)
        else:
            captured += _deliver(store, gate, target, lease)
    schedule.release(dict.fromkeys(ids, 0.0), lease)
    return captured


def _deliver(
    store: DeliveryStore, gate: DeliveryGate, target: Target, lease: Lease
) -> Iterator[CapturedWebhook]:
    build, now = body_builder(target.personal_fields), time.time()
    while claimed := _claim(store, gate, target, lease):
        for message in filter(None, (each.message for each in claimed)):
            body = build(message)
            headers = target.headers_for(str(message.id), now, body)
            yield CapturedWebhook(target.id, target.url, message.topic, headers, body)
        record(store, [Sent(target, each, Result(now, 0.0, 200)) for each in claimed], {target.id})


def _claim(
    store: DeliveryStore, gate: DeliveryGate, target: Target, lease: Lease
) -> list[ClaimedDelivery]:
    store.unblock({target.id: 0})
    lane = Lane(target.id, "", "", 0, 0.0)
    claimed = gate.claim_unpaused(lane, _ROWS, outbox_settings().batch_bytes, lease)
    return gate.start(claimed, is_counted=False)
