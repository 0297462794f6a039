"""Retire a deleted tenant, so that a later tenant with the same name inherits nothing from it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.db import connections, transaction
from django.db.models import Model, Q, QuerySet
from django.db.models.signals import post_delete, pre_save

from django_outbox.causes import Cause
from django_outbox.conf import celery_app_path
from django_outbox.consumers.inbox import inbox_alias, inbox_name_in
from django_outbox.consumers.registry import all_consumers
from django_outbox.context import current_context, fitted
from django_outbox.databases import alias_for, database_for, lifecycle, outbox_alias
from django_outbox.databases.clock import as_parameter, read_clock
from django_outbox.databases.rows import ROWS_PER_STATEMENT
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import DjangoTenants, detected
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    AggregateCursor,
    DeadLetterPlace,
    Delivery,
    DestinationKind,
    OutboxMessage,
    ProcessedMessage,
    RetiredTenant,
    Schedule,
    SentSeries,
    Status,
)
from django_outbox.operations.audit import audited
from django_outbox.tenants import (
    TENANT_HEADER,
    TenantRefused,
    retirement_of,
    retirement_rows,
    scoped_name,
)

__all__ = ["Retirement", "retire_tenant"]

#: The longest name. The name under which persons' keys are kept afterwards must fit its column.
_LONGEST_NAME: Final = 200
#: The length of the column ``aggregate_type``.
_TYPE_LENGTH: Final = 100
#: What other apps do when a tenant is retired. Each function gets the tenant's name and the alias
#: of the outbox's database, and is called in the retirement's transaction, before the
#: tenant's pending messages are marked as dead.
on_retirement: dict[str, Callable[[str, str], object]] = {}


@dataclass(slots=True)
class Retirement:
    """What ``retire_tenant()`` has changed."""

    messages: int = 0
    """The number of pending messages that were marked as dead."""
    deliveries: int = 0
    """The number of unfinished deliveries that were marked as dead."""
    keys: int = 0
    """The number of persons' keys that were separated from the name. None was destroyed."""


def retire_tenant(name: str) -> Retirement:
    """End the work of a deleted tenant, and free its name for a new tenant. This cannot be undone.

    The tenant's waiting messages and deliveries become dead, and none of its messages is handled
    afterwards. Its webhook endpoints are retired, but still get its earlier events. Its
    persons' keys are kept until you destroy them with ``outbox_erase``. The changes join the open
    transaction, or else commit by themselves.

    :param name: The name of the tenant, which must no longer exist.
    :returns: The numbers of changed rows.
    :raises OutboxError: If the project has no tenants, the name is invalid or the tenant exists.
    """
    hook = detected()
    if hook is None:
        raise OutboxError("This project has no tenants. Set OUTBOX_TENANTS.")
    if not (isinstance(name, str) and 0 < len(name) <= _LONGEST_NAME and name.isprintable()):
        raise OutboxError(f"A tenant's name must be a text of 1 to {_LONGEST_NAME} characters.")
    if _is_public_schema(name):
        raise OutboxError(f"{name!r} is the public schema, which cannot be retired.")
    if name in map(str, hook.names()):
        raise OutboxError(f"The tenant {name!r} still exists. Delete it first, and then retire it.")
    return _retire(name, with_keys=True)


def _retire(name: str, *, with_keys: bool) -> Retirement:
    hook, done = detected(), Retirement()
    if hook is None:
        return done
    with hook.activate(None):
        records = retirement_rows()
        if records is None:  # The outbox's tables exist only in the tenants.
            done.keys = _retire_keys(name) if with_keys else 0
            return done
        with audited("tenants.retire", name) as entry, database_for(records.db).atomic():
            done.keys = _retire_keys(name) if with_keys else 0
            _date_received(records.db, name)
            _record(records, name)
            for retire in on_retirement.values():
                retire(name, records.db)
            done.messages = _end_messages(records.db, name)
            done.deliveries = _end_deliveries(records.db, name)
            _forget_inbox(name)
            if has_table(Schedule, records.db):  # A successor must not wait for these messages.
                Schedule.objects.using(records.db).filter(tenant=fitted(name)).delete()
            if has_table(
                SentSeries, records.db
            ):  # A successor's new outbox must not miss its events.
                SentSeries.objects.using(records.db).filter(tenant=name).delete()
            entry.count = done.messages + done.deliveries
    return done


def _retire_own_outbox(instance: Any) -> None:
    """End the work in a schema that django-tenants keeps, if that schema has its own outbox."""
    hook = detected()
    name = instance.schema_name
    utils = import_module("django_tenants.utils")
    connection = connections[utils.get_tenant_database_alias()]
    if hook is None or not utils.schema_exists(name):
        return
    with hook.restoring():
        # activate() would refuse the deleted tenant. Without the fallback, no shared table can be changed.
        connection.set_tenant(instance, False)  # type: ignore[attr-defined]  # django-tenants adds it
        alias = connection.alias
        if hook.is_shared(OutboxMessage) or not has_table(RetiredTenant, alias):
            return
        with database_for(alias).atomic():
            _date_received(alias, name, is_own=True)
            _record(QuerySet(RetiredTenant, using=alias), name)
            for retire in on_retirement.values():
                retire(name, alias)
            _end_messages(alias, name, is_own=True)
            _end_deliveries(alias, name, is_own=True)
            Schedule.objects.using(alias).all().delete()


def _retire_keys(name: str) -> int:
    if not apps.is_installed("django_outbox.encryption"):
        return 0
    from django_outbox.encryption.erasure.deleted_tenants import retire_keys  # It imports models.

    return retire_keys(name)


def _date_received(alias: str, name: str, *, is_own: bool = False) -> None:
    """Give the tenant's received events a time if they have none, so that no successor handles them."""
    if not celery_app_path():
        return
    messages = OutboxMessage.objects.using(alias)
    now = read_clock(alias).isoformat()
    for rows in _in_chunks(messages.filter(kind=Kind.RECEIVED, event_time=None), "headers"):
        own = [pk for pk, headers in rows if is_own or _names(headers, name)]
        messages.filter(id__in=own).update(event_time=now)


def _record(records: QuerySet[RetiredTenant], name: str) -> None:
    now, record = read_clock(records.db), records.filter(name=name)
    generation = sum(record.values_list("generation", flat=True)) + 1
    values = {"retired_at": as_parameter(now, connections[records.db]), "generation": generation}
    if not record.update(**values):
        records.create(name=name, **values)
    # Some clocks count milliseconds, and a successor's message must not get the same timestamp.
    while read_clock(records.db) == now:
        pass


def _end_messages(alias: str, name: str, *, is_own: bool = False) -> int:
    """Mark the tenant's pending messages as dead, and return their number.

    In the tenant's own outbox (``is_own``), these are all messages, and their aggregates have no suffix.
    """
    messages, count = OutboxMessage.objects.using(alias), 0
    suffix = "" if is_own else scoped_name("", name)
    for status in (Status.PENDING, Status.DEAD):
        for rows in _in_chunks(messages.filter(status=status), "headers", "aggregate_type"):
            own = [(pk, kind) for pk, headers, kind in rows if is_own or _names(headers, name)]
            chosen = messages.filter(id__in=[pk for pk, _ in own])
            count += lifecycle.mark_dead(chosen, str(TenantRefused(name)), Cause.TENANT_RETIRED)
            # A dead message must not block the aggregate with the same id in a new tenant.
            for kind in {kind for _, kind in own if kind and kind.endswith(suffix)}:
                same = messages.filter(id__in=[pk for pk, each in own if each == kind])
                same.update(aggregate_type=f"{kind.removesuffix(suffix)[: _TYPE_LENGTH - 1]}@")
    return count


def _end_deliveries(alias: str, name: str, *, is_own: bool = False) -> int:
    """Mark the unfinished deliveries of the tenant's messages as dead, and return their number."""
    if not has_deliveries(alias):
        return 0
    deliveries, store, count = Delivery.objects.using(alias), store_for(alias), 0
    # Webhooks are still sent, because they go to the endpoints of the deleted tenant itself.
    deliveries = deliveries.filter(destination__kind__in=DestinationKind.values)
    is_open = Q(status__in=(Status.PENDING, Status.BLOCKED))
    is_blocking = Q(status=Status.DEAD, blocks_when_dead=True)
    for chunk in _in_chunks(deliveries.filter(is_open | is_blocking), "message_id", "lease_token"):
        messages = OutboxMessage.objects.using(alias).filter(message_id__in={it[1] for it in chunk})
        own = {
            m: Message(id=m, event_id=event_id or "", topic="", body="").canonical_event_id
            for m, event_id, headers in messages.values_list("message_id", "event_id", "headers")
            if is_own or _names(headers, name)
        }
        ids = [
            pk for pk, m, token in chunk if m in own and not (token and _may_be_the_caller(own[m]))
        ]
        if ids:
            chosen = deliveries.filter(id__in=ids)
            count += store.mark_dead(chosen, str(TenantRefused(name)), Cause.TENANT_RETIRED)
            store.stop_blocking(chosen)
    return count


def _may_be_the_caller(event_id: str) -> bool:
    """Return whether the calling code may be the handler or the task of this message.

    That handler must keep its lease. Otherwise it would be rolled back together with the deletion,
    and run again. A batch handler's context names no message.
    """
    running = current_context()
    if running.causation_id:
        return running.causation_id == event_id
    return bool(running.consumer)


def _in_chunks(rows: QuerySet[Any], *columns: str) -> Iterator[list[Any]]:
    # The ids are read at once, because "id > last" would make the database scan finished rows too.
    ids = sorted(rows.values_list("id", flat=True))
    for start in range(0, len(ids), ROWS_PER_STATEMENT):
        chunk = rows.filter(id__in=ids[start : start + ROWS_PER_STATEMENT])
        yield list(chunk.values_list("id", *columns))


def _names(headers: object, name: str) -> bool:
    # Compared here, because databases differ in how they compare a JSON value with a text.
    return isinstance(headers, dict) and str(headers.get(TENANT_HEADER, "")) == name


def _forget_inbox(name: str) -> None:
    """Delete the tenant's rows in shared inboxes, which would make a successor skip its messages."""
    consumers, suffix = all_consumers(), scoped_name("", name)
    declared = {inbox_name_in(each, name) for each in consumers}
    for alias in {alias_for(ProcessedMessage), *map(inbox_alias, consumers)}:
        for model in (ProcessedMessage, AggregateCursor, DeadLetterPlace):
            if has_table(model, alias):
                rows = QuerySet[Any](model, using=alias)
                similar = rows.filter(consumer__endswith=suffix).values_list("consumer", flat=True)
                stored = {
                    each for each in similar.distinct() if f"@{each.partition('@')[2]}" == suffix
                }
                rows.filter(consumer__in=declared | stored).delete()


# django-tenants.


def watch_tenants() -> None:
    """Retire each tenant that django-tenants deletes."""
    tenant_model = import_module("django_tenants.utils").get_tenant_model()
    for model in apps.get_models():
        if issubclass(model, tenant_model):  # A proxy model sends its own signals.
            post_delete.connect(_deleted, sender=model)
            pre_save.connect(_saving, sender=model)


def _deleted(instance: Any, using: str, **kwargs: Any) -> None:
    utils, name = import_module("django_tenants.utils"), instance.schema_name
    if not _is_followed() or _is_public_schema(name):
        return
    # A schema that is kept comes back with its name, and its data needs the persons' keys.
    is_dropped = instance.auto_drop_schema or not utils.schema_exists(name)
    _retire_own_outbox(instance)
    retire = partial(_retire, name, with_keys=is_dropped)
    if using == outbox_alias():
        retire()
    else:  # The deletion may still be rolled back, and the outbox's database would not be.
        transaction.on_commit(retire, using=using)


def _saving(sender: type[Model], instance: Any, raw: bool, using: str, **kwargs: Any) -> None:
    """Retire a name again before it is reused, for what was written since its tenant's deletion."""
    is_new = instance.pk is None or instance._state.adding
    if raw or not is_new or not _is_followed() or not retirement_of(name := instance.schema_name):
        return
    if not QuerySet[Any](sender, using=using).filter(schema_name=name).exists():
        _retire(name, with_keys=not import_module("django_tenants.utils").schema_exists(name))


def _is_public_schema(name: str) -> bool:
    return _is_followed() and name == import_module("django_tenants.utils").get_public_schema_name()


def _is_followed() -> bool:
    """Return whether the package identifies tenants by their schema names."""
    return isinstance(detected(), DjangoTenants)
