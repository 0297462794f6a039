"""Write the results of requests to the database: the deliveries, the attempt log and the endpoints' health."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import asdict, fields
from datetime import timedelta
from typing import Any, Final, NamedTuple

from django.db.models import F

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.rows import ROWS_PER_STATEMENT
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.models import Delivery, Status
from django_outbox.models.deliveries import LANE_ORDER
from django_outbox.webhooks.conf import webhook_settings
from django_outbox.webhooks.outgoing.attempts import AttemptRecord, log_attempts
from django_outbox.webhooks.outgoing.declarations import OwnerKey
from django_outbox.webhooks.outgoing.health_events import announce
from django_outbox.webhooks.outgoing.models import Endpoint, EndpointState
from django_outbox.webhooks.outgoing.policy import (
    GONE,
    UNREADABLE,
    Health,
    Result,
    health_after,
    next_delay,
)
from django_outbox.webhooks.outgoing.targets import Target

#: The ``last_error`` of a delivery that a disabled endpoint missed.
MISSED: Final = "the endpoint was disabled"
_HEALTH: Final = tuple(each.name for each in fields(Health))


class Sent(NamedTuple):
    """A finished webhook request: its endpoint, its delivery and its result."""

    target: Target
    delivery: ClaimedDelivery
    result: Result


def record(store: DeliveryStore, sent: Sequence[Sent], unhealthy: set[int]) -> list[AttemptRecord]:
    """Store the results of webhook requests in one transaction, and return the attempts that were
    logged.

    This updates the deliveries and the endpoints' health. All deliveries must have the same lease.

    ``unhealthy`` has the ids of the endpoints whose health may change, because they have failed
    before or have a failure among these results.
    """
    database = store.database
    succeeded = [each.delivery for each in sent if each.result.error is None]
    failed = [each for each in sent if each.result.error is not None]
    attempts = [
        AttemptRecord.of(target.id, delivery.message, delivery.failures + 1, result)
        for target, delivery, result in sent
        if delivery.message is not None
    ]

    failing = Endpoint.objects.using(database.alias).filter(
        pk__in={each.target.id for each in failed}
    )

    def write() -> None:
        revisions = dict(failing.values_list("pk", "revision"))
        with database.transaction() as cursor:
            database.walk_indexes(cursor)
            if succeeded:
                store.finish(succeeded)
            for each in failed:
                _settle_failure(store, each, revisions.get(each.target.id))
            log_attempts(database, cursor, attempts)
            _update_health(database.alias, [each for each in sent if each.target.id in unhealthy])

    database.retrying(write)
    return attempts


def record_missed(store: DeliveryStore, endpoint_id: int) -> bool:
    """Mark one batch of a disabled endpoint's pending and blocked deliveries as dead.

    They are then sent only if somebody replays them. A large backlog needs several calls. Return
    False if all of the batch was skipped because other transactions have locked it.
    """
    database = store.database
    deliveries = Delivery.objects.using(database.alias)
    blocked = deliveries.blocked().filter(destination_id=endpoint_id, ordering_key__isnull=False)
    pending = deliveries.filter(destination_id=endpoint_id, status=Status.PENDING)

    def write() -> bool:
        with database.transaction() as cursor:
            database.walk_indexes(cursor)
            ids = [
                row_id
                for rows in (blocked, pending.order_by(*LANE_ORDER))
                for row_id in rows.values_list("id", flat=True)[:ROWS_PER_STATEMENT]
            ]
            return not ids or store.mark_dead(store.unlocked(ids), MISSED) > 0

    is_progress = database.retrying(write)
    store.unblock({endpoint_id: 0})
    return is_progress


def record_unreadable(store: DeliveryStore, ids: Collection[int]) -> None:
    """Record that the URL or the secrets of these endpoints cannot be decrypted.

    Endpoints that another transaction has locked are skipped.
    """
    endpoints = Endpoint.objects.using(store.database.alias)
    with store.database.transaction():
        free = endpoints.filter(pk__in=ids).select_for_update(skip_locked=True)
        endpoints.filter(pk__in=list(free.values_list("pk", flat=True))).update(
            last_cause=UNREADABLE, last_error="unreadable"
        )


def _settle_failure(store: DeliveryStore, sent: Sent, revision: int | None) -> None:
    target, delivery, result = sent
    attempts, jitter = delivery.failures + 1, random.random()  # noqa: S311 - spreads load
    delay = next_delay(attempts, result, webhook_settings().retry_delays, jitter)
    # If the endpoint was changed during the request, its URL may have been corrected.
    if revision != target.revision and (delay is not None or result.status == GONE):
        delay = timedelta(0)
    if delay is None:
        store.end(delivery, Status.DEAD, attempts, result.summary)
    else:
        store.retry(delivery, delay, attempts, result.summary)


def _update_health(alias: str, sent: Sequence[Sent]) -> None:
    if not sent:
        return
    by_endpoint = defaultdict(list)
    for each in sent:
        by_endpoint[each.target.id].append(each)
    settings, endpoints = webhook_settings(), Endpoint.objects.using(alias)
    # A locked endpoint is being changed, perhaps in a long transaction. Its next request updates its health.
    active = endpoints.filter(pk__in=by_endpoint, state=EndpointState.ACTIVE)
    rows = active.select_for_update(skip_locked=True)
    columns: tuple[Any, ...] = (
        "pk",
        "revision",
        "owner_model",
        "owner",
        "tenant",
        DatabaseNow(),
        *_HEALTH,
    )
    updates = defaultdict(list)
    for row in rows.order_by("pk").values_list(*columns):
        pk, revision, model, owner, tenant, now, *stored = row
        # An answer from the URL before a change says nothing about the URL after it.
        results = [each.result for each in by_endpoint[pk] if each.target.revision == revision]
        before = Health(*stored)
        health, changes = health_after(
            before, results, now, settings.failing_after, settings.disable_after
        )
        changed = tuple(
            item for item in asdict(health).items() if item not in asdict(before).items()
        )
        if changed:
            updates[changed].append(pk)
        for change, then in changes:
            announce(pk, OwnerKey(model, owner), tenant, change, then)
    # Endpoints that fail in the same way share a statement.
    for changed, ids in updates.items():
        values: dict[str, Any] = dict(changed)
        if values.get("disabled_reason"):
            values |= {
                "state": EndpointState.DISABLED,
                "state_changed_at": DatabaseNow(),
                "revision": F("revision") + 1,
            }
        endpoints.filter(pk__in=ids).update(**values)
