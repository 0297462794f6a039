"""Retire the endpoints of a deleted owner or tenant, so that a successor with the same key cannot inherit them.

A retired endpoint gets only the events that were enqueued up to its ``retired_at``. The deleting
transaction may enqueue a last event, such as ``account.closed``, after the deletion. Each such event
moves ``retired_at`` forward in that transaction, so nothing is left to do after the commit.

The owner may have no endpoint to retire, so its deletion is also recorded as an ``OwnerDeletion``, whose
time moves forward in the same way.

Deleting the endpoints would lose the owner's last events. Withholding every event that is older than
its endpoint would be simpler, but a new endpoint would then miss delayed events.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import connections, router, transaction
from django.db.models import Model, Q, QuerySet
from django.db.models.signals import class_prepared, post_delete, post_save

from django_outbox.conf import outbox_settings
from django_outbox.databases import compat, outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter, read_clock
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import other_owner
from django_outbox.databases.rows import chunks
from django_outbox.foundation.orm.tables import all_rows, has_table
from django_outbox.foundation.orm.tenancy import UnknownTenant, configured
from django_outbox.messages import Message
from django_outbox.models import OutboxMessage, Status
from django_outbox.signals import message_enqueued
from django_outbox.tenants import TENANT_HEADER, current_tenant
from django_outbox.webhooks.outgoing.declarations import (
    Owner,
    OwnerKey,
    activated,
    model_label,
    on_owner_model,
    owner_models,
    owner_of,
    webhook_topics,
)
from django_outbox.webhooks.outgoing.models import Endpoint, OwnerDeletion
from django_outbox.webhooks.outgoing.publisher import create_deliveries, webhook_publishers
from django_outbox.webhooks.outgoing.validation import owner_key

_LONGEST_OWNER: Final = 255


def retire_endpoints(owner: Model | str | int | UUID | Owner) -> int:
    """Retire the endpoints of one owner in the active tenant, and return their number.

    Call this in the transaction that deletes an owner with a plain id. Deleting an instance of an
    ``owner_model`` retires its endpoints automatically.

    The endpoints still get the events that were enqueued earlier or by this transaction, but no
    later event, and ``endpoints_of()`` omits them. Endpoints that are created afterwards get none of
    the earlier events. This cannot be undone.

    :param owner: The owner, in the form that was passed to ``create_endpoint``.
    :raises ValidationError: If ``owner`` is not a saved model instance, an id or ``TENANT``.
    """
    alias, key, tenant = outbox_alias(), owner_key(owner), current_tenant() or ""
    with transaction.atomic(using=alias):
        _record_deletion(alias, key, tenant)
        return _retire(_in_service(alias).filter(**key._asdict(), tenant=tenant))


def retire_endpoints_of_tenant(tenant: str, *, using: str | None = None) -> int:
    """Retire all endpoints of a tenant, whoever owns them, and return their number.

    The tenant does not have to exist. The change is part of the caller's transaction, if there is one.
    Call this before the tenant's pending messages are marked as dead: no relay will publish them, so
    their webhook deliveries are created here.

    :param tenant: The tenant's name.
    :param using: The alias of the outbox's database, by default the one that the routers choose.
    """
    alias = using or outbox_alias()
    if not (tenant and _is_in(alias)):
        return 0
    with transaction.atomic(using=alias):
        count = _retire(_in_service(alias).filter(tenant=tenant))
        # An endpoint that was retired with its owner may still wait for that owner's last events.
        if Endpoint.objects.using(alias).filter(tenant=tenant).exists():
            for messages in _unpublished_events(alias, tenant):
                create_deliveries(messages, using=alias)
    return count


def orphaned_endpoints(using: str | None = None) -> list[Endpoint]:
    """Return the endpoints of all tenants that are not retired, although their owner or tenant does not exist.

    An owner with a plain id cannot be looked up, so its endpoints are returned only if their tenant is missing.

    :param using: The alias of the outbox's database, by default the one that the routers choose.
    """
    endpoints = _in_service(using or outbox_alias())
    groups = defaultdict[tuple[str, str], list[tuple[int, str]]](list)
    for pk, tenant, label, owner in endpoints.values_list("pk", "tenant", "owner_model", "owner"):
        groups[tenant, label].append((pk, owner))
    ids = []
    for (tenant, label), rows in groups.items():
        missing = _missing_owners(tenant, label, {owner for _, owner in rows})
        ids += [pk for pk, owner in rows if owner in missing]
    endpoints = endpoints.defer(*Endpoint.ENCRYPTED).order_by("pk")
    return [each for chunk in chunks(sorted(ids)) for each in endpoints.filter(pk__in=chunk)]


def watch_owners() -> None:
    """Retire endpoints whenever an instance of an ``owner_model`` is deleted."""
    on_owner_model(_watch_all)
    class_prepared.connect(_watch)
    _watch_all()


def is_deleted(owner: OwnerKey) -> bool:
    """Return whether the owner is a model instance that was deleted, and whose key is not in use again."""
    deletions = OwnerDeletion.objects.using(outbox_alias()).filter(
        Q(tenant=None) | Q(tenant=current_tenant() or ""), **owner._asdict()
    )
    if not (owner.owner_model and deletions.exists()):
        return False
    return not _existing(owner.owner_model, {owner.owner})


def begin_succession(owner: OwnerKey, tenant: str | None, using: str | None = None) -> None:
    """Note that the owner's key is in use again, in this tenant or, for None, in all tenants.

    The events that the current transaction enqueues from now on belong to the successor.
    """
    for retirement in _uncommitted(using or outbox_alias()):
        for audience in list(retirement.endpoints):
            if audience[0] == owner and tenant in (None, audience[1]):
                del retirement.endpoints[audience]
        for key, where in list(retirement.deletions):
            if key == owner and (where is None or tenant in (None, where)):
                del retirement.deletions[key, where]


class _Retirement:
    """The ids of an open transaction's retired endpoints and ``OwnerDeletion`` rows, by owner and tenant.

    It is registered with ``on_commit()``, so that Django forgets it when the transaction ends or its
    savepoint is rolled back.
    """

    def __init__(self) -> None:
        self.endpoints = defaultdict[tuple[OwnerKey, str], list[int]](list)
        self.deletions: dict[tuple[OwnerKey, str | None], int] = {}

    def __call__(self) -> None:
        # A TestCase calls the callbacks without removing them.
        self.endpoints.clear()
        self.deletions.clear()


def _uncommitted(alias: str) -> Iterator[_Retirement]:
    callbacks = compat.functions_on_commit(connections[alias])
    return (each for each in callbacks if isinstance(each, _Retirement))


def _in_service(alias: str) -> QuerySet[Endpoint]:
    return Endpoint.objects.using(alias).filter(retired_at=None)


def _is_in(alias: str) -> bool:
    """Return whether the endpoints' table belongs in this database and its active schema."""
    return uses_sql(connections[alias]) and router.allow_migrate_model(alias, Endpoint)


def _retire(endpoints: QuerySet[Endpoint]) -> int:
    alias, retirement = endpoints.db, _Retirement()
    rows = list(endpoints.values_list("pk", "owner_model", "owner", "tenant"))
    if not rows:
        return 0
    for pk, label, owner, tenant in rows:
        retirement.endpoints[OwnerKey(label, owner), tenant].append(pk)
    with transaction.atomic(using=alias):
        _end_now(alias, [row[0] for row in rows])
        _keep_until_commit(alias, retirement)
    return len(rows)


def _record_deletion(alias: str, owner: OwnerKey, tenant: str | None) -> None:
    """Record that the owner was deleted in this tenant or, for None, possibly in all tenants."""
    if len(owner.owner) > _LONGEST_OWNER:  # No endpoint can have this owner.
        return
    now, retirement = read_clock(alias), _Retirement()
    row = OwnerDeletion.objects.using(alias).create(  # type: ignore[misc]  # the column allows NULL
        **owner._asdict(), tenant=tenant, deleted_at=as_parameter(now, connections[alias])
    )
    retirement.deletions[owner, tenant] = row.pk
    _keep_until_commit(alias, retirement)
    _wait_until_after(alias, now)


def _keep_until_commit(alias: str, retirement: _Retirement) -> None:
    # Not connected earlier, because any receiver makes enqueue() slower.
    message_enqueued.connect(_include_enqueued)
    transaction.on_commit(retirement, using=alias)


def _end_now(alias: str, endpoints: Iterable[int], deletions: Iterable[int] = ()) -> None:
    """Set the time of these endpoints' retirement and of these deletions to the current time."""
    now = read_clock(alias)
    value = as_parameter(now, connections[alias])
    for chunk in chunks(sorted(endpoints)):
        Endpoint.objects.using(alias).filter(pk__in=chunk).update(retired_at=value)
    for chunk in chunks(sorted(deletions)):
        OwnerDeletion.objects.using(alias).filter(pk__in=chunk).update(deleted_at=value)
    _wait_until_after(alias, now)


def _wait_until_after(alias: str, now: datetime) -> None:
    # SQLite's clock counts milliseconds, and a later event must not get the same timestamp.
    while read_clock(alias) == now:
        pass


def _include_enqueued(*, messages: Sequence[OutboxMessage], **kwargs: Any) -> None:
    """Attribute the events that this transaction has just enqueued to the owners that it has deleted."""
    alias = outbox_alias()
    if not (retirements := list(_uncommitted(alias))):
        return
    ids, deletions, audiences = set[int](), set[int](), set[tuple[OwnerKey, str | None]]()
    for message in messages:
        tenant = str(message.headers.get(TENANT_HEADER, "")) if configured() else ""
        if owner := owner_of(message, tenant):
            audiences |= {(owner, tenant), (owner, None)}
    for each in retirements:
        ids.update(pk for key, pks in each.endpoints.items() if key in audiences for pk in pks)
        deletions.update(pk for key, pk in each.deletions.items() if key in audiences)
    if ids or deletions:
        _end_now(alias, ids, deletions)


def _unpublished_events(alias: str, tenant: str) -> Iterator[list[Message]]:
    """Yield the tenant's pending events for webhooks in chunks, except those that are delayed or paused."""
    routes, publishers = outbox_settings().routes, set(webhook_publishers())
    topics = [
        topic
        for topic in webhook_topics()
        if (route := routes.route_for(topic)) and not publishers.isdisjoint(route.publishers)
    ]
    is_due = Q(available_at__lte=DatabaseNow()) | Q(attempts__gt=0)
    rows = OutboxMessage.objects.using(alias).order_by("id")
    pending = rows.filter(is_due, status=Status.PENDING, is_paused=False, topic__in=topics)
    for chunk in chunks(list(pending.values_list("id", flat=True))):
        yield [
            Message(
                id=row.message_id,
                topic=row.topic,
                body=json.dumps(row.payload),
                headers=row.headers,
                schema_version=row.schema_version,
                aggregate_type=row.aggregate_type,
                aggregate_id=row.aggregate_id,
                created_at=as_moment(row.created_at, connections[alias]),
            )
            for row in rows.filter(id__in=chunk)
            if isinstance(row.headers, dict) and row.headers.get(TENANT_HEADER) == tenant
        ]


def _watch_all() -> None:
    for models in list(apps.all_models.values()):
        for model in list(models.values()):
            _watch(model)


def _watch(sender: type[Model], **kwargs: Any) -> None:
    # A receiver for all senders would turn off Django's fast deletes for every model. A proxy model sends its
    # own signals. The models of migrations have another registry.
    if sender._meta.apps is apps and model_label(sender) in owner_models():
        post_delete.connect(_owner_deleted, sender=sender)
        post_save.connect(_owner_saved, sender=sender)


def _owner_deleted(sender: type[Model], instance: Model, using: str, **kwargs: Any) -> None:
    if (label := model_label(sender)) is None or label not in owner_models():
        return
    owners = [OwnerKey(label, key) for key in _spellings(instance)]
    pk, tenant, current = instance.pk, current_tenant(), outbox_alias()

    def retire_in(alias: str) -> None:
        def retire() -> None:
            with activated(tenant):
                if not _is_in(alias) or (alias != current and other_owner(alias) is not None):
                    return
                if alias in (current, using) or not _has_namesake(alias, sender, pk):
                    for owner in owners:
                        _retire_deleted(alias, sender, owner, tenant)

        if alias == using:
            retire()
        else:  # The deletion may still be rolled back, and the outbox's database would not be.
            # An outage of an unrelated outbox is only logged. orphaned_endpoints() finds what is left.
            transaction.on_commit(retire, using=using, robust=alias != current)

    for alias in dict.fromkeys([current, *outbox_settings().databases]):
        retire_in(alias)


def _has_namesake(alias: str, model: type[Model], pk: Any) -> bool:
    """Return whether this database is a shard in which another owner has the same primary key."""
    has_owners = router.allow_migrate_model(alias, model) and has_table(model, alias)
    return has_owners and all_rows(model, alias).filter(pk=pk).exists()


def _spellings(instance: Model) -> set[str]:
    """Return the instance's primary key as it was assigned, and as an instance from the database has it.

    They differ, for example, if a UUID was given without hyphens.
    """
    keys = {str(instance.pk)}
    with suppress(ValidationError):
        keys.add(str(instance._meta.pk.to_python(instance.pk)))
    return keys


def _retire_deleted(alias: str, model: type[Model], owner: OwnerKey, tenant: str | None) -> None:
    hook = configured()
    owned = _in_service(alias).filter(**owner._asdict())
    tenants = {tenant or ""}
    is_shared = hook is not None and hook.is_shared(model)
    _record_deletion(alias, owner, None if is_shared else tenant or "")
    if is_shared:
        # is_shared() may be true of a table that is not shared, so each tenant's own view decides.
        others = set(owned.values_list("tenant", flat=True)) - tenants
        tenants |= {t for t in others if _missing_owners(t, owner.owner_model, {owner.owner})}
    _retire(owned.filter(tenant__in=tenants))


def _owner_saved(
    sender: type[Model], instance: Model, created: bool, using: str, **kwargs: Any
) -> None:
    if created and (label := model_label(sender)):
        hook = configured()
        tenant = None if hook is None or hook.is_shared(sender) else current_tenant()
        for key in _spellings(instance):
            for alias in {outbox_alias(), using}:
                begin_succession(OwnerKey(label, key), tenant, alias)


def _missing_owners(tenant: str, label: str, owners: set[str]) -> set[str]:
    """Return those of the owners that do not exist in the tenant, or all if the tenant or the model does not."""
    try:
        with activated(tenant or None):
            return owners - _existing(label, owners) if label else set()
    except UnknownTenant:
        return owners


def _existing(label: str, owners: set[str]) -> set[str]:
    if model_label(label) is None:
        return set()
    model, keys = apps.get_model(label), {}
    for owner in owners:
        try:
            keys[model._meta.pk.to_python(owner)] = owner
        except ValidationError:
            continue
    # The model's managers may hide rows, and a replica may not have them yet.
    rows = QuerySet[Model](model, using=router.db_for_write(model)).values_list("pk", flat=True)
    found = (pk for chunk in chunks(list(keys)) for pk in rows.filter(pk__in=chunk))
    return {keys[pk] for pk in found if pk in keys}
