"""The destinations and the deliveries that an operator can change."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any
from uuid import UUID

from django.db.models import OuterRef, Q, QuerySet

from django_outbox.consumers.inbox import inbox_alias, inbox_name, remember, remembered
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import outbox_alias
from django_outbox.databases.bounded import has_none
from django_outbox.deliveries import conditions
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import is_discardable, is_waiting_for_retry
from django_outbox.deliveries.recovery.rules import may
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages import Message
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    ProcessedMessage,
)
from django_outbox.operations.messages.changes import DISCARD, RESTORE, Action
from django_outbox.operations.messages.forgotten import consumer_or_default
from django_outbox.operations.messages.loading import in_parts
from django_outbox.tenants import UnknownTenant, in_tenant_of, tenant_of, unscoped


def operable_destinations(using: str | None = None) -> QuerySet[Destination]:
    """Return the stored consumers, the publishers of routes that have several, and where unhandled events wait."""
    kinds = DestinationKind.values
    rows = Destination.objects.using(using or outbox_alias()).filter(kind__in=kinds)
    return rows.order_by("kind", "name") if has_deliveries(rows.db) else rows.none()


def option_value(kind: str, name: str) -> str:
    """Return the value of ``--consumer`` that selects this destination."""
    return name if kind == DestinationKind.CONSUMER else f"{kind}:{name}"


def consumer_named(name: str) -> Destination:
    """Return the stored consumer, or the destination for ``KIND:NAME``, or raise ``OutboxError``."""
    stored = list(operable_destinations())
    for each in stored:
        if name in (option_value(each.kind, each.name), f"{each.kind}:{each.name}"):
            return each
    if not stored:
        raise OutboxError(
            "No consumer uses the database transport, so there are no deliveries. For a broker's"
            " dead letters, use outbox_dead_letters."
        )
    raise OutboxError(
        f"The database transport has no consumer {name!r}. Run outbox_consumers to list the"
        " consumers. For Django tasks, the name is 'django-tasks'. For a publisher of a route with"
        " several, it is 'publisher:ALIAS'."
    )


def applies_to(action: Action) -> Q:
    """Return a filter for the deliveries that ``REQUEUE``, ``DISCARD`` or ``RESTORE`` changes."""
    if action is DISCARD:
        return is_discardable()
    allowed = may(action.verb, Delivery)
    # A requeue would not change a delivery that is already due, or is blocked or paused.
    return allowed if action is RESTORE else allowed & (conditions.DEAD | is_waiting_for_retry())


@contextmanager
def keeping_first_runs(consumer: Consumer | None, messages: Sequence[Message]) -> Iterator[None]:
    """Surround a forced replay to ``consumer``, and keep the times that only its inbox rows have.

    After an earlier replay, a delivery knows only when that one was skipped.
    """
    if consumer is None or not has_deliveries(outbox_alias()):
        yield
        return
    own = Delivery.objects.using(outbox_alias()).filter(
        destination__kind=DestinationKind.CONSUMER, destination__name=consumer.name
    )
    stored = own.filter(message_id__in=[each.id for each in messages])
    created = dict(stored.values_list("message_id", "created_at"))
    times = _inbox_times(consumer, [each for each in messages if each.id in created])
    earlier = {key: time for key, time in times.items() if time < created[key]}
    yield
    if earlier:
        store_for(own.db).note_successes(own.filter(message_id__in=list(earlier)), earlier)


def _inbox_times(consumer: Consumer, messages: Sequence[Message]) -> dict[UUID, datetime]:
    by_tenant = defaultdict[str | None, list[Message]](list)
    for message in messages:
        by_tenant[tenant_of(message)].append(message)
    found: dict[UUID, datetime] = {}
    for group in by_tenant.values():
        with suppress(UnknownTenant), in_tenant_of(group[0]):
            if has_table(ProcessedMessage, alias := inbox_alias(consumer)):
                ids = {unscoped(each.identified()).id: each.id for each in group}
                rows = ProcessedMessage.objects.using(alias).filter(consumer=inbox_name(consumer))
                times = rows.filter(message_id__in=ids).values_list("message_id", "processed_at")
                found |= {ids[key]: time for key, time in times}
    return found


def recall_successes(rows: QuerySet[Delivery]) -> None:
    """Make the inboxes and these deliveries agree on what had succeeded before a replay.

    A forced replay has removed the inbox row. A replay to all consumers has deleted the delivery.
    """
    messages = OutboxMessage.objects.using(rows.db)
    replayed = messages.filter(message_id=OuterRef("message_id"), replayed_at__isnull=False)
    replays = rows.filter(~Q(succeeded_at=None) | ~has_none(replayed))
    replays = replays.filter(destination__kind=DestinationKind.CONSUMER)
    for name in set(replays.values_list("destination__name", flat=True)):
        consumer, own = consumer_or_default(name), replays.filter(destination__name=name)
        successes = dict(own.values_list("message_id", "succeeded_at"))
        # The time of the replay is the latest at which the message can have been handled.
        stored = messages.filter(message_id__in=list(successes))
        times: dict[UUID, Any] = dict(stored.values_list("message_id", "replayed_at"))
        for part in in_parts(stored):
            remember(consumer, [each for each in part if successes[each.id]])
            handled = remembered(consumer, [each for each in part if not successes[each.id]])
            store_for(rows.db).note_successes(own, {each: times[each] for each in handled})
