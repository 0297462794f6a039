"""Merge a stored consumer into another, after a rename has given one handler two names.

Afterwards, the remaining name handles exactly the events that neither name has handled. Neither may run
meanwhile, but relays and the durable inbox may. Each chunk commits by itself, and the other name is deleted last, so an
interrupted merge can be repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from itertools import product
from typing import Any
from uuid import UUID

from django.db.models import Exists, OuterRef, QuerySet

from django_outbox.conf import has_receive_setting
from django_outbox.consumers.inbox import inbox_alias, inbox_name
from django_outbox.consumers.registry import (
    REACTION_SUFFIX,
    Consumer,
    consumer_named,
    is_registered,
)
from django_outbox.databases import alias_for
from django_outbox.deliveries.destinations import store_destinations, stored_consumers
from django_outbox.deliveries.lifecycle import State
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages.routing import overlap
from django_outbox.models import (
    AggregateCursor,
    CallState,
    DestinationKind,
    ExternalCall,
    OutboxMessage,
    Pause,
    PauseKind,
    ProcessedMessage,
    StoredFailure,
)
from django_outbox.operations.messages.changes import id_chunks
from django_outbox.operations.monitoring.flow import consumer_processes
from django_outbox.operations.sequences import merge_consumer
from django_outbox.operations.stored_consumers import Stored, compared, remove


class MergeRefused(OutboxError):
    """Two stored consumers were not merged. The message says why."""


def check_merge(source: Stored, target: Stored) -> None:
    """Raise ``MergeRefused`` unless the target has replaced the source in the code, and neither can run."""
    gone, kept, alias = source.destination.name, target.destination.name, source.deliveries.db
    if {source.destination.kind, target.destination.kind} != {DestinationKind.CONSUMER}:
        raise MergeRefused("Only consumers can be merged.")
    if is_registered(gone) or not target.is_in_use:
        raise MergeRefused(
            f"The code must declare {kept!r} and not {gone!r}. Swap the names, or run this command with"
            " the code that stays deployed."
        )
    # An interrupted merge may have left the source without patterns.
    pairs = list(product(source.destination.patterns, target.destination.patterns))
    if source.destination.patterns and not any(overlap(*pair) for pair in pairs):
        raise MergeRefused(
            f"{gone!r} and {kept!r} have no topic in common. Check the names, or add the topics of"
            f" {gone!r} to {kept!r} and run migrate."
        )
    pauses = Pause.objects.using(alias).active().filter(kind=PauseKind.CONSUMER, name=kept)
    for process in consumer_processes(alias):
        if process.is_alive and gone in process.consumes:
            raise MergeRefused(f"The worker {process.name} still runs {gone!r}. Stop it first.")
        if process.is_alive and kept in process.consumes and not pauses.exists():
            raise MergeRefused(
                f"The worker {process.name} runs {kept!r}. Pause the consumer first: manage.py"
                f" outbox_pause --consumer {kept} --reason Merging"
            )
    is_leased = State.CLAIMED.condition | State.STARTED.condition
    if any(each.deliveries.filter(is_leased).exists() for each in (source, target)):
        raise MergeRefused(
            f"A handler of {gone!r} or {kept!r} is still running. Try again when it has finished, or"
            " when the lease of its killed worker has ended."
        )


def handled_by_both(source: Stored, target: Stored) -> Iterator[UUID]:
    """Yield the ids of the messages that have taken effect under both names, unless they were pruned."""
    both = source.deliveries.done().filter(_is_in(target.deliveries.done(), "message_id"))
    return both.order_by("id").values_list("message_id", flat=True).iterator()


def merge(source: Stored, target: Stored) -> int:
    """Give the target the source's deliveries and inbox, and remove the source.

    :returns: The number of deliveries that were moved.
    :raises MergeRefused: As ``check_merge()`` describes.
    """
    check_merge(source, target)
    alias, reaction = source.deliveries.db, target.destination.name + REACTION_SUFFIX
    owed = stored_consumers(alias).filter(name=source.destination.name + REACTION_SUFFIX).first()
    if owed and consumer_named(target.destination.name).on_give_up:
        [stored] = store_destinations(DestinationKind.CONSUMER, {reaction: ()}, using=alias)
        _merge(compared(owed), compared(stored))
    return _merge(source, target)


def _merge(source: Stored, target: Stored) -> int:
    hook = configured()
    tenants = [hook.current() if hook else None]
    if hook and tenants == [None]:
        tenants += map(str, hook.names())
    for tenant in tenants:
        with hook.activate(tenant) if hook else nullcontext():
            if tenant == tenants[0] or (hook and hook.is_shared(OutboxMessage)):
                _move_inbox(source.destination.name, consumer_named(target.destination.name))
    # A replay must not take the target for a consumer that was added after the source's messages.
    kept = stored_consumers(source.deliveries.db).filter(pk=target.destination.pk)
    since = source.destination.created_at
    kept.filter(created_at__gt=since).update(created_at=since)
    return _move_deliveries(source, target) + _remove_source(source, target)


def _remove_source(source: Stored, target: Stored) -> int:
    """Remove the source, and return how many deliveries were moved that have arrived in the meantime."""
    alias, name = source.deliveries.db, source.destination.name
    database = store_for(alias).database
    is_repeated = _is_in(target.deliveries, "message_id")
    for ids in id_chunks(source.deliveries.filter(is_repeated)):
        database.retrying(source.deliveries.filter(id__in=ids).only("id").delete)
    if has_receive_setting():
        named = OutboxMessage.objects.using(alias).filter(named_consumer=name)
        _update(named, named_consumer=target.destination.name)

    def finish() -> int:
        with database.transaction():
            # A received event that names the source has no other delivery. The lock keeps out new ones.
            list(stored_consumers(alias).filter(name=name).select_for_update())
            has_arrivals = source.deliveries.exclude(is_repeated).exists()
            moved = _move_deliveries(source, target) if has_arrivals else 0
            remove(source, with_deliveries=True)
            return moved

    return database.retrying(finish)


def _move_deliveries(source: Stored, target: Stored) -> int:
    store = store_for(source.deliveries.db)
    repeated = target.deliveries.filter(_is_in(source.deliveries.done(), "message_id"))
    store.discard(repeated, f"discarded: already handled by {source.destination.name}")
    only_own = source.deliveries.exclude(_is_in(target.deliveries, "message_id"))
    moved = _update(only_own, destination=target.destination)
    # An aggregate may now have two pending deliveries. Requeuing puts them back in the order of their ids.
    for ids in id_chunks(target.deliveries.open().exclude(ordering_key=None)):
        chunk = target.deliveries.filter(id__in=ids)
        with store.database.transaction():
            store.discard(chunk)
            store.requeue(chunk)
    return moved


def _move_inbox(name: str, consumer: Consumer) -> None:
    """Give the consumer what the active tenant has recorded under this other name."""
    inbox = inbox_alias(consumer)
    plain = name, consumer.name
    scoped = inbox_name(replace(consumer, name=name)), inbox_name(consumer)
    tables: list[tuple[Any, tuple[str, str], tuple[str, ...]]] = [
        (ProcessedMessage, scoped, ("message_id",)),
        (ExternalCall, plain, ("message_id", "name")),
        (StoredFailure, plain, ("message_id",)),
    ]
    for model, (gone, kept), key in tables:
        for alias in {inbox, alias_for(model)}:
            if not (is_configured(alias) and has_table(model, alias)):
                continue
            rows = model.objects.using(alias)
            theirs, own = rows.filter(consumer=gone), rows.filter(consumer=kept)
            for ids in id_chunks(_outdated(own, theirs, key)):
                rows.filter(id__in=ids).delete()
            _update(theirs.exclude(_is_in(own, *key)), consumer=kept)
    for alias in {inbox, alias_for(AggregateCursor)}:
        if is_configured(alias) and has_table(AggregateCursor, alias):
            merge_consumer(alias, *scoped)


def _outdated(own: QuerySet[Any], theirs: QuerySet[Any], key: tuple[str, ...]) -> QuerySet[Any]:
    """Return the consumer's rows that would allow an effect which the other name's rows prevent."""
    if own.model is ExternalCall:
        return own.filter(_is_in(theirs, *key), state=CallState.FAILED)
    return own.none()


def _is_in(rows: QuerySet[Any], *key: str) -> Exists:
    """Return a filter for the rows that have the same ``key`` as one of these."""
    return Exists(rows.filter(**{column: OuterRef(column) for column in key}))


def _update(rows: QuerySet[Any], **values: Any) -> int:
    table = rows.model.objects.using(rows.db)
    return sum(table.filter(id__in=ids).update(**values) for ids in id_chunks(rows))
