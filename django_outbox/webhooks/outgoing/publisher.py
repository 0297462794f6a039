"""The publisher that creates a delivery for each endpoint that may receive an event."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, ClassVar, Final, NamedTuple
from uuid import UUID

from django.db import Error as DatabaseError
from django.db import connections, router

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_moment, as_utc
from django_outbox.databases.outboxes import has_tables_of
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.fan_out import fan_out_alias, ordering_key
from django_outbox.deliveries.table import NewDelivery
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.messages.routing import matches
from django_outbox.models import OutboxMessage
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt
from django_outbox.publishers.database import fan_out_failed
from django_outbox.tenants import tenant_of
from django_outbox.webhooks.outgoing import conversion
from django_outbox.webhooks.outgoing.declarations import (
    OwnerKey,
    declared_events,
    model_label,
    owner_models,
    owner_of,
)
from django_outbox.webhooks.outgoing.health_events import TOPICS
from django_outbox.webhooks.outgoing.models import DeclaredEvent, Endpoint, OwnerDeletion
from django_outbox.webhooks.outgoing.schedule import Schedule

BACKEND: Final = "django_outbox.webhooks.WebhookPublisher"
_OPTION: Final = "WITHOUT_OPT_IN"
#: The topics of the events about endpoints' health. A project does not have to consume them, so
#: they are never unroutable.
_HEALTH_TOPICS: Final = frozenset(TOPICS.values())
_NO_OPT_IN: Final = "the event type has not opted in to webhooks with @webhook_event"
_NEWER_CODE: Final = (
    "the event type had opted in to webhooks at the last migrate, but not in this relay's code:"
    " restart the relay with the current code, or run migrate"
)
_PLAIN_OWNER: Final = (
    "the endpoint {} has the owner's id, but may belong to a model: set its Endpoint.owner_model in a data"
    " migration and run migrate, or delete it. If its event types lack an owner_model, add that too"
)

NO_TABLES: Final = (
    "the database {!r} has no webhook tables: allow the app django_outbox_webhooks there in your"
    " routers and run migrate, or enqueue the event in another outbox"
)


class _Subscription(NamedTuple):
    endpoint_id: int
    patterns: list[str]
    is_ordered: bool
    created_at: datetime
    retired_at: datetime | None
    is_unconverted: bool
    """Whether ``Endpoint.owner_model`` has to be corrected before the endpoint gets more events."""


class WebhookPublisher(InProcessPublisher):
    """The publisher for outgoing webhooks. It creates a delivery for each endpoint that gets an
    event.

    These are the endpoints of the event's owner that subscribe to its topic. ``outbox_webhooks``
    makes the HTTP requests later.

    An event that no endpoint has subscribed to is confirmed too. An event whose type has not opted in to webhooks
    is unroutable, unless another publisher of its route takes it. The option ``{"WITHOUT_OPT_IN": "confirm"}``
    drops such events instead.
    """

    option_names = (_OPTION,)
    creates_deliveries: ClassVar[bool] = True

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        super().__init__(alias, options)
        self._drops = options.get(_OPTION) == "confirm"

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Create the messages' deliveries, and return a receipt for each message.

        A message whose event type has no ``@webhook_event`` gets no delivery. If the type had that
        decorator when ``migrate`` last ran, the message is postponed for a relay with newer code.
        """
        others = {(each.topic, each.schema_version) for each in messages} - declared_events()
        alias = fan_out_alias()
        has_tables = has_webhook_tables(alias)
        try:
            stored = DeclaredEvent.objects.using(alias).values_list("topic", "version")
            newer = others & set(stored) if others and has_tables else set()
            create_deliveries(messages)
            unconverted = _unconverted_endpoints(messages, alias) if has_tables else {}
        except (DatabaseError, ImproperlyConfiguredOutbox) as error:
            return fan_out_failed(error, messages)
        receipts = []
        for message in messages:
            version = message.topic, message.schema_version
            if version in newer:
                receipts.append(Receipt(message.id, Outcome.POSTPONED, _NEWER_CODE))
            elif message.id in unconverted:
                reason = _PLAIN_OWNER.format(unconverted[message.id])
                receipts.append(Receipt(message.id, Outcome.REJECTED, reason))
            elif version not in others and not has_tables:
                receipts.append(Receipt(message.id, Outcome.REJECTED, NO_TABLES.format(alias)))
            elif version in others and not (self._drops or message.topic in _HEALTH_TOPICS):
                receipts.append(
                    Receipt(message.id, Outcome.REJECTED, _NO_OPT_IN, is_unroutable=True)
                )
            else:
                receipts.append(Receipt(message.id, Outcome.CONFIRMED))
        return receipts

    @classmethod
    def destinations_of(cls, message: OutboxMessage, using: str) -> list[int]:
        """Return the ids of the endpoints that would get the message if it were published now."""
        return [endpoint_id for _, endpoint_id, _ in _receivers([message], using)]

    @classmethod
    def has_former_owner(cls, message: OutboxMessage, using: str) -> bool:
        """Return whether the message's owner was deleted, so that it goes to no endpoint of a new owner."""
        tenant = tenant_of(message) or ""
        if (owner := owner_of(message, tenant)) is None or not has_webhook_tables(using):
            return False
        if any(
            where in (None, tenant) and _enqueued_at(message) <= deleted_at
            for where, deleted_at in _deletions_of({owner}, using).get(owner, ())
        ):
            return True
        endpoints = _endpoints_of({(owner, tenant)}, using).get((owner, tenant), [])
        return any(each.retired_at for each in _of_its_owner(message, endpoints))

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """Validate the options, and return a ``(problem, hint)`` pair for each error."""
        problems = super().check(alias, options)
        if options.get(_OPTION, "reject") not in ("reject", "confirm"):
            problem = f"OUTBOX['PUBLISHERS'][{alias!r}][{_OPTION!r}] must be 'reject' or 'confirm'."
            hint = (
                "'reject' keeps an event that has not opted in to webhooks, and 'confirm' drops it."
            )
            problems.append((problem, hint))
        return problems


def webhook_publishers() -> list[str]:
    """Return the aliases in ``OUTBOX["PUBLISHERS"]`` whose backend is the webhook publisher."""
    backends = (BACKEND, f"{__name__}.{WebhookPublisher.__name__}")
    return [
        alias for alias, each in outbox_settings().publishers.items() if each.backend in backends
    ]


def has_webhook_tables(alias: str) -> bool:
    """Return False if the routers give this listed database an outbox, but no tables for webhooks."""
    return has_tables_of(Endpoint._meta.app_label, alias)


def create_deliveries(messages: Sequence[Message], *, using: str | None = None) -> None:
    """Create a delivery for each message and each webhook endpoint that should receive it.

    Existing deliveries are left unchanged. The sending processes are then notified.

    A message that ``outbox_replay`` has made pending again gets none. It would reach endpoints that
    are newer than the event, and those whose delivery has been pruned.
    """
    alias = using or fan_out_alias()
    rows = [
        new_delivery(endpoint_id, message, is_ordered=is_ordered)
        for message, endpoint_id, is_ordered in _receivers(messages, alias)
    ]
    replayed = _replayed({row.message_id for row in rows}, alias)
    if rows := [row for row in rows if row.message_id not in replayed]:
        store_for(alias).insert(rows)
        # If the process dies here, the messages are not confirmed and all of this is repeated.
        Schedule(alias).mark_due({row.destination_id for row in rows})


def _receivers[M: (Message, OutboxMessage)](
    messages: Sequence[M], alias: str
) -> list[tuple[M, int, bool]]:
    """Return each message with the id and the ``ordered`` option of each endpoint that gets it."""
    if not has_webhook_tables(alias):
        return []
    addressed = []
    for message in messages:
        tenant = tenant_of(message) or ""
        if (owner := owner_of(message, tenant)) is not None:
            addressed.append((message, (owner, tenant)))
    endpoints = _endpoints_of({audience for _, audience in addressed}, alias)
    found = [
        (message, audience, each)
        for message, audience in addressed
        for each in _of_its_owner(message, endpoints.get(audience, []))
        if not each.is_unconverted
        and any(matches(pattern, message.topic) for pattern in each.patterns)
    ]
    # Only an endpoint that is newer than the message can be a successor's, so there is rarely a query.
    deletions = _deletions_of(
        {key for message, (key, _), each in found if _enqueued_at(message) < each.created_at}, alias
    )
    return [
        (message, each.endpoint_id, each.is_ordered)
        for message, (key, tenant), each in found
        if not any(
            where in (None, tenant) and _enqueued_at(message) <= deleted_at < each.created_at
            for where, deleted_at in deletions.get(key, ())
        )
    ]


def _unconverted_endpoints(messages: Sequence[Message], alias: str) -> dict[UUID, int]:
    """Return, by message id, an endpoint that misses the event because ``owner_model`` was added later.

    Nothing says which model's id such an endpoint has, so it cannot simply get the event.
    """
    if not any(owner_models()):
        return {}
    addressed = []
    for message in messages:
        tenant = tenant_of(message) or ""
        if (owner := owner_of(message, tenant)) is not None:
            addressed.append((message, (owner, tenant)))
            addressed.append((message, (owner._replace(owner_model=""), tenant)))
    endpoints = _endpoints_of({audience for _, audience in addressed}, alias)
    return {
        message.id: each.endpoint_id
        for message, audience in addressed
        for each in endpoints.get(audience, [])
        if each.is_unconverted
        and not each.retired_at
        and any(matches(pattern, message.topic) for pattern in each.patterns)
    }


def _enqueued_at(message: Message | OutboxMessage) -> datetime:
    """Return when the message was enqueued. One that was never stored counts as newer than everything."""
    if not message.created_at:
        return datetime.max.replace(tzinfo=UTC)
    if isinstance(message, OutboxMessage):
        return as_moment(message.created_at, connections[message._state.db or outbox_alias()])
    return as_utc(message.created_at)


def _deletions_of(
    owners: set[OwnerKey], alias: str
) -> dict[OwnerKey, list[tuple[str | None, datetime]]]:
    """Return the tenant and the time of each recorded deletion of an owner with one of these keys."""
    found: dict[OwnerKey, list[tuple[str | None, datetime]]] = defaultdict(list)
    for chunk in chunks(sorted({key.owner for key in owners})):
        for row in OwnerDeletion.objects.using(alias).filter(owner__in=chunk):
            deleted_at = as_moment(row.deleted_at, connections[alias])
            found[OwnerKey(row.owner_model, row.owner)].append((row.tenant, deleted_at))
    return found


def _of_its_owner(
    message: Message | OutboxMessage, endpoints: Sequence[_Subscription]
) -> list[_Subscription]:
    """Return the endpoints of the owner that had the key when the message was enqueued.

    Several owners may have had the key, one after the other. The endpoints of each were retired together,
    so the first retirement after the message identifies its owner. Without one, it is the current owner.
    """
    ends = (each.retired_at for each in endpoints)
    enqueued_at = _enqueued_at(message)
    end = min((each for each in ends if each and enqueued_at <= each), default=None)
    return [each for each in endpoints if each.retired_at == end]


def _replayed(message_ids: set[UUID], alias: str) -> set[UUID]:
    rows = OutboxMessage.objects.using(alias).filter(replayed_at__isnull=False)
    ids = rows.values_list("message_id", flat=True)
    return {
        each for chunk in chunks(list(message_ids)) for each in ids.filter(message_id__in=chunk)
    }


def new_delivery(endpoint_id: int, message: Message, *, is_ordered: bool) -> NewDelivery:
    """Return an unsaved delivery of the message to a webhook endpoint.

    If ``is_ordered`` is true and the message is ordered too, the delivery waits for earlier
    deliveries of its aggregate. Once it is dead, it does not block later ones.
    """
    key = None
    if is_ordered and message.is_ordered:
        key = ordering_key(message.aggregate_type, message.aggregate_id)
    return NewDelivery(endpoint_id, message.id, message.topic, len(message.body), "", 0, key, False)


def store_declarations(*, using: str, **kwargs: Any) -> None:
    """Record in the database which event types have ``@webhook_event``, when ``migrate`` ends.

    A relay that still runs older code then postpones these events instead of dropping them. The labels
    that a data migration has given to endpoints are normalized too.
    """
    if not router.allow_migrate_model(using, DeclaredEvent):
        return
    # The table is missing on MongoDB, and after migrating backwards.
    if DeclaredEvent._meta.db_table not in connections[using].introspection.table_names():
        return
    conversion.normalize_labels(using)
    declared, rows = declared_events(), DeclaredEvent.objects.using(using)
    stored = {(each.topic, each.version): each.pk for each in rows.all()}
    rows.bulk_create(
        DeclaredEvent(topic=topic, version=version) for topic, version in declared - stored.keys()
    )
    for topic, version in stored.keys() - declared:
        rows.filter(topic=topic, version=version).delete()


def _endpoints_of(
    audiences: set[tuple[OwnerKey, str]], alias: str
) -> dict[tuple[OwnerKey, str], list[_Subscription]]:
    """Return the webhook endpoints of each (owner, tenant) pair, including retired ones."""
    found = defaultdict(list)
    topics_of_models = conversion.topics_of_models()
    has_plain_ids = "" in owner_models()
    for chunk in chunks(sorted(audiences)):
        owners, tenants = {key.owner for key, _ in chunk}, {tenant for _, tenant in chunk}
        rows = Endpoint.objects.using(alias).filter(owner__in=owners, tenant__in=tenants)
        wanted = set(chunk)
        for model, owner, tenant, pk, topics, ordered, created_at, retired_at in rows.values_list(
            "owner_model", "owner", "tenant", "pk", "topics", "ordered", "created_at", "retired_at"
        ):
            label = model_label(model) or model
            if (audience := (OwnerKey(label, owner), tenant)) not in wanted:
                continue
            is_unconverted = label != model
            if owner and not model and not has_plain_ids:
                is_unconverted = True
            elif owner and not model and topics_of_models:
                is_unconverted = conversion.has_received(topics_of_models, alias, pk, created_at)
            start = as_moment(created_at, connections[alias])
            end = retired_at and as_moment(retired_at, connections[alias])
            found[audience].append(_Subscription(pk, topics, ordered, start, end, is_unconverted))
    return found
