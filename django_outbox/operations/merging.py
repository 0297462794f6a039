"""Give a stored consumer another name, or merge it or some of its topics into another.

After a merge, the remaining name handles exactly the events that neither name has handled. Neither may run
meanwhile, but relays and the durable inbox may. Each chunk commits by itself, and the other name is deleted last, so an
interrupted merge can be repeated.

Waiting deliveries that have an aggregate are put back in order, and their attempts are counted from
zero.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any
from uuid import UUID

from django.db.models import OuterRef, Q, QuerySet

from django_outbox.conf import celery_app_path
from django_outbox.consumers.failures import move_failures
from django_outbox.consumers.inbox import inbox_alias, inbox_name
from django_outbox.consumers.registry import (
    REACTION_SUFFIX,
    Consumer,
    consumer_named,
    is_registered,
)
from django_outbox.databases import alias_for, database_for
from django_outbox.databases.bounded import has_none
from django_outbox.deliveries import conditions
from django_outbox.deliveries.destinations import (
    routed_consumers,
    store_destinations,
    stored_consumers,
)
from django_outbox.deliveries.renames import (
    common_patterns,
    declared_patterns,
    find_moves,
    has_topic,
    have_common_topic,
    not_covered,
)
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import (
    AggregateCursor,
    CallState,
    DeadLetterPlace,
    DeliveryQuerySet,
    Destination,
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
from django_outbox.operations.stored_consumers import (
    Stored,
    add,
    compared,
    ids_read_ahead,
    remove,
    remove_patterns,
)


class MergeRefused(OutboxError):
    """Two stored consumers were not merged. The message says why."""


@dataclass(frozen=True, slots=True)
class Part:
    """The topics that a consumer takes over from one that keeps others, or gives them to a third."""

    patterns: Sequence[str]
    excluded: Sequence[str]
    for_others: Sequence[str]
    """The patterns that the source must keep until it has been merged into a third consumer."""

    def topics_in(self, rows: QuerySet[Any]) -> list[str]:
        """Return the topics of these messages or deliveries that belong to the part."""
        topics = rows.order_by().values_list("topic", flat=True).distinct()
        return [
            it for it in topics if has_topic(self.patterns, it) and not has_topic(self.excluded, it)
        ]

    def of(self, deliveries: DeliveryQuerySet) -> DeliveryQuerySet:
        """Return those of the deliveries that belong to the part."""
        return deliveries.filter(topic__in=self.topics_in(deliveries))


def part_for(source: Stored, name: str) -> Part | None:
    """Return the topics that the consumer ``name`` takes over, or None if it replaces the whole source."""
    alias, gone = source.deliveries.db, source.destination.name
    if source.destination.kind != DestinationKind.CONSUMER:
        raise MergeRefused("Only consumers can be merged.")
    stored, wanted = source.destination.patterns, declared_patterns(name)
    declared = {each.name: each.patterns for each in routed_consumers()}
    moves = {each.new: each.patterns for each in find_moves(declared, alias) if each.old == gone}
    # For a topic that both had before this release, each has done its own work.
    own = stored_consumers(alias).filter(name=name).values_list("patterns", flat=True).first()
    shared = common_patterns(stored, own) if own and name in moves else []
    for_others = not_covered([each for moved in moves.values() for each in moved], wanted)
    if is_registered(gone) or shared or for_others:
        return Part(wanted, [*declared_patterns(gone), *shared], for_others)
    return None


def check_merge(source: Stored, target: Stored) -> None:
    """Raise ``MergeRefused`` unless the target has replaced the source in the code, and neither can run."""
    if target.destination.kind != DestinationKind.CONSUMER:
        raise MergeRefused("Only consumers can be merged.")
    check_rename(source, target.destination.name)
    _refuse_leased(target)
    _refuse_lost_pause(source, target.destination.name)


def check_part(source: Stored, kept: str, part: Part) -> None:
    """Raise ``MergeRefused`` unless the code has moved topics from the source to this name, and neither can run."""
    gone, alias = source.destination.name, source.deliveries.db
    if kept not in {each.name for each in routed_consumers()}:
        raise _wrong_code(gone, kept)
    common = common_patterns(source.destination.patterns, part.patterns)
    if not not_covered(common, part.excluded) and not part.topics_in(source.deliveries):
        raise _wrong_code(gone, kept)
    _refuse_running(source, kept)
    for target in stored_consumers(alias).filter(name=kept):
        _refuse_leased(compared(target))
    _refuse_lost_pause(source, kept)


def check_rename(source: Stored, kept: str) -> None:
    """Raise ``MergeRefused`` unless this name has replaced the source in the code, and the source cannot run."""
    gone = source.destination.name
    if source.destination.kind != DestinationKind.CONSUMER:
        raise MergeRefused("Only consumers can be merged.")
    declared = {each.name: each for each in routed_consumers()}
    if is_registered(gone) or kept not in declared:
        raise _wrong_code(gone, kept)
    patterns = source.destination.patterns  # An interrupted merge may have left none.
    if patterns and not have_common_topic(patterns, declared[kept].patterns):
        raise MergeRefused(
            f"{gone!r} and {kept!r} have no topic in common. Check the names, or add the topics of"
            f" {gone!r} to {kept!r}."
        )
    _refuse_running(source, kept)


def _wrong_code(gone: str, kept: str) -> MergeRefused:
    return MergeRefused(
        f"The code must declare {kept!r}, with topics that it no longer declares for {gone!r}. Swap the"
        " names, or run this command with the code that stays deployed."
    )


def _pauses(name: str, alias: str) -> QuerySet[Pause]:
    return Pause.objects.using(alias).active().filter(kind=PauseKind.CONSUMER, name=name)


def _names(gone: str, kept: str) -> dict[str, str]:
    """Return the new name for the consumer and, if the new one has it, for its ``on_give_up`` function."""
    suffixes = ["", REACTION_SUFFIX] if consumer_named(kept).on_give_up else [""]
    return {gone + suffix: kept + suffix for suffix in suffixes}


def _refuse_lost_pause(source: Stored, kept: str) -> None:
    alias = source.deliveries.db
    for old, new in _names(source.destination.name, kept).items():
        if _pauses(old, alias).exists() and not _pauses(new, alias).exists():
            raise MergeRefused(
                f"{old!r} is paused, but its events would run under {new!r}. Resume it, or pause that"
                f" too: manage.py outbox_pause --consumer {new} --reason Merging"
            )


def _refuse_running(source: Stored, kept: str) -> None:
    gone, alias = source.destination.name, source.deliveries.db
    pauses = _pauses(kept, alias)
    for process in consumer_processes(alias):
        if process.is_alive and gone in process.consumes:
            raise MergeRefused(f"The worker {process.name} still runs {gone!r}. Stop it first.")
        if process.is_alive and kept in process.consumes and not pauses.exists():
            raise MergeRefused(
                f"The worker {process.name} runs {kept!r}. Pause the consumer first: manage.py"
                f" outbox_pause --consumer {kept} --reason Merging"
            )
    _refuse_leased(source)


def _refuse_leased(stored: Stored) -> None:
    if stored.deliveries.filter(conditions.CLAIMED | conditions.STARTED).exists():
        raise MergeRefused(
            f"A handler of {stored.destination.name!r} is still running. Try again when it has finished,"
            " or when the lease of its killed worker has ended."
        )


def rename(source: Stored, name: str) -> None:
    """Give the source, with its deliveries, inbox and pause, a name that is not stored yet.

    The name changes last, so workers refuse to start until an interrupted call has been repeated.

    :raises MergeRefused: As ``check_rename()`` describes.
    """
    check_rename(source, name)
    alias = source.deliveries.db
    former = source.destination.name
    names = _names(former, name)
    for old, new in names.items():
        _move_inboxes(old, new)
    if celery_app_path():
        named = OutboxMessage.objects.using(alias).filter(named_consumer=former)
        _update(named, named_consumer=name)
    with store_for(alias).database.transaction():
        for old, new in names.items():
            stored_consumers(alias).filter(name=old).update(name=new)
            if not _pauses(new, alias).exists():
                _pauses(old, alias).update(name=new)


def handled_by_both(source: Stored, target: Stored, part: Part | None = None) -> Iterator[UUID]:
    """Yield the ids of the messages that have taken effect under both names, unless they were pruned."""
    deliveries = part.of(source.deliveries) if part else source.deliveries
    both = deliveries.done().filter(_is_in(target.deliveries.done(), "message_id"))
    return both.order_by("id").values_list("message_id", flat=True).iterator()


def merge(source: Stored, target: Stored) -> int:
    """Give the target the source's deliveries and inbox, and remove the source.

    :returns: The number of deliveries that were moved.
    :raises MergeRefused: As ``check_merge()`` describes.
    """
    check_merge(source, target)
    alias, reaction = source.deliveries.db, target.destination.name + REACTION_SUFFIX
    _subscribe(target.destination.name, alias)
    owed = stored_consumers(alias).filter(name=source.destination.name + REACTION_SUFFIX).first()
    if owed and consumer_named(target.destination.name).on_give_up:
        [stored] = store_destinations(DestinationKind.CONSUMER, {reaction: ()}, using=alias)
        _merge(compared(owed), compared(stored))
    return _merge(source, target)


def merge_part(source: Stored, name: str, part: Part) -> int:
    """Give the consumer ``name`` these topics of the source, with their deliveries and inbox entries.

    The patterns change last, so workers refuse to start until an interrupted call has been repeated.

    :returns: The number of deliveries that were moved.
    :raises MergeRefused: As ``check_part()`` describes.
    """
    check_part(source, name, part)
    alias, moved = source.deliveries.db, 0
    names = _names(source.destination.name, name)
    for row in stored_consumers(alias).filter(name__in=names):
        [target] = store_destinations(DestinationKind.CONSUMER, {names[row.name]: ()}, using=alias)
        moved += _merge_part(compared(row), compared(target), part)
    stale = [it for it in source.undeclared_patterns if have_common_topic([it], part.patterns)]
    with store_for(alias).database.transaction():
        _subscribe(name, alias)
        remove_patterns(source, stale)
        remaining = {source.destination.name: tuple(part.for_others)}
        store_destinations(DestinationKind.CONSUMER, remaining, using=alias, checks_renames=False)
    return moved


def _subscribe(name: str, alias: str) -> None:
    """Store the consumer's patterns in place of the narrower ones, which a rollback would leave behind."""
    consumer = consumer_named(name)
    add(consumer, alias)
    stored = compared(stored_consumers(alias).get(name=name))
    needed = not_covered(stored.undeclared_patterns, consumer.patterns)
    remove_patterns(stored, [each for each in stored.undeclared_patterns if each not in needed])


def _merge_part(source: Stored, target: Stored, part: Part) -> int:
    alias, deliveries = source.deliveries.db, part.of(source.deliveries)
    messages = OutboxMessage.objects.using(alias)
    # The inbox has no topics, and a message can be replayed after its delivery has been pruned.
    for ids in id_chunks(messages.filter(topic__in=part.topics_in(messages))):
        chunk = list(messages.filter(id__in=ids).values_list("message_id", flat=True))
        _move_inboxes(source.destination.name, target.destination.name, chunk)
    _backdate(target, source)
    moved = _move_deliveries(deliveries, source.destination, target)
    _delete_repeated(deliveries, target)
    _reorder(source)
    return moved


def _merge(source: Stored, target: Stored) -> int:
    _move_inboxes(source.destination.name, target.destination.name)
    _backdate(target, source)
    moved = _move_deliveries(source.deliveries, source.destination, target)
    return moved + _remove_source(source, target)


def _backdate(target: Stored, source: Stored) -> None:
    """Keep a replay from taking the target for a consumer that was added after the source's messages."""
    kept = stored_consumers(source.deliveries.db).filter(pk=target.destination.pk)
    since = source.destination.created_at
    kept.filter(created_at__gt=since).update(created_at=since)


def _delete_repeated(deliveries: DeliveryQuerySet, target: Stored) -> None:
    database = store_for(deliveries.db).database
    for chunk in _chunks(deliveries, _is_in(target.deliveries, "message_id")):
        database.retrying(chunk.only("id").delete)


def _remove_source(source: Stored, target: Stored) -> int:
    """Remove the source, and return how many deliveries were moved that have arrived in the meantime."""
    alias, name = source.deliveries.db, source.destination.name
    database = store_for(alias).database
    is_repeated = _is_in(target.deliveries, "message_id")
    _delete_repeated(source.deliveries, target)
    if celery_app_path():
        named = OutboxMessage.objects.using(alias).filter(named_consumer=name)
        _update(named, named_consumer=target.destination.name)

    def finish() -> int:
        with database.transaction():
            # A received event that names the source has no other delivery. The lock keeps out new ones.
            list(stored_consumers(alias).filter(name=name).select_for_update())
            moved = 0
            if source.deliveries.exclude(is_repeated).exists():
                moved = _move_deliveries(source.deliveries, source.destination, target)
            remove(source, with_deliveries=True)
            return moved

    return database.retrying(finish)


def _move_deliveries(deliveries: DeliveryQuerySet, source: Destination, target: Stored) -> int:
    repeated = target.deliveries.filter(_is_in(deliveries.done(), "message_id"))
    store_for(deliveries.db).discard(repeated, f"already handled by {source.name}")
    is_only_own = ~_is_in(target.deliveries, "message_id")
    moved = _update(deliveries, is_only_own, destination=target.destination)
    _reorder(target)
    return moved


def _reorder(stored: Stored) -> None:
    """Requeue the open deliveries in the order of their ids. An aggregate may have two pending ones, or none."""
    store = store_for(stored.deliveries.db)
    for chunk in _chunks(stored.deliveries.open().exclude(ordering_key=None), conditions.OPEN):
        with store.database.transaction():
            store.discard(chunk)
            store.requeue(chunk)


def _move_inboxes(gone: str, kept: str, message_ids: Sequence[UUID] | None = None) -> None:
    hook = configured()
    tenants = [hook.current() if hook else None]
    if hook and tenants == [None]:
        tenants += map(str, hook.names())
    for tenant in tenants:
        with hook.activate(tenant) if hook else nullcontext():
            if tenant == tenants[0] or (hook and hook.is_shared(OutboxMessage)):
                _move_inbox(gone, consumer_named(kept), message_ids)


def _move_inbox(name: str, consumer: Consumer, message_ids: Sequence[UUID] | None) -> None:
    """Give the consumer what the active tenant has recorded under this other name, for these messages or all."""
    chosen = Q() if message_ids is None else Q(message_id__in=message_ids)
    inbox = inbox_alias(consumer)
    plain = name, consumer.name
    scoped = inbox_name(replace(consumer, name=name)), inbox_name(consumer)
    tables: list[tuple[Any, tuple[str, str], tuple[str, ...]]] = [
        (ProcessedMessage, scoped, ("message_id",)),
        (ExternalCall, plain, ("message_id", "name")),
        (StoredFailure, plain, ("message_id",)),
        (DeadLetterPlace, scoped, ("message_id",)),
    ]
    for model, (gone, kept), key in tables:
        for alias in {inbox, alias_for(model)}:
            if not (is_configured(alias) and has_table(model, alias)):
                continue
            rows = model.objects.using(alias)
            theirs, own = rows.filter(consumer=gone), rows.filter(consumer=kept)
            if model is ExternalCall:
                # These would allow an effect that the other name's rows prevent.
                failed = own.filter(chosen, state=CallState.FAILED)
                for chunk in _chunks(failed, Q(_is_in(theirs, *key), state=CallState.FAILED)):
                    chunk.delete()
            for chunk in _chunks(theirs.filter(chosen), ~_is_in(own, *key)):
                if model is StoredFailure:
                    move_failures(chunk, kept)
                else:
                    chunk.update(consumer=kept)
    if message_ids is not None:
        return  # The sequences also protect the topics that stay.
    for alias in {inbox, alias_for(AggregateCursor)}:
        if is_configured(alias) and has_table(AggregateCursor, alias):
            merge_consumer(alias, *scoped)


def _is_in(rows: QuerySet[Any], *key: str) -> Q:
    """Return a filter for the rows that have the same ``key`` as one of these.

    The statistics say that a new name has no rows, so a join would compare each row with all of them.
    """
    return ~has_none(rows.filter(**{column: OuterRef(column) for column in key}))


def _chunks(rows: QuerySet[Any], *checks: Q) -> Iterator[QuerySet[Any]]:
    """Yield the rows in chunks that are selected by id. ``checks`` are applied when a chunk has its turn."""
    table = rows.model.objects.using(rows.db)
    has_pk_in = database_for(rows.db).has_pk_in
    for candidates in ids_read_ahead(rows):
        if ids := list(table.filter(has_pk_in(candidates), *checks).values_list("id", flat=True)):
            yield table.filter(has_pk_in(ids))


def _update(rows: QuerySet[Any], *checks: Q, **values: Any) -> int:
    return sum(chunk.update(**values) for chunk in _chunks(rows, *checks))
