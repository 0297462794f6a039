"""Delete finished messages, inbox rows and other records whose retention period has ended.

Pending messages are never deleted, and neither are messages that a delivery needs. The records that keep an
effect from being repeated stay as long as their message or its stored dead letter. Only one process prunes a database at a time. It skips locked
rows and uses short transactions, so it does not block relays, producers or consumers. An
interruption does not undo completed deletions. If an archive is configured, messages are archived
before they are deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import count
from time import monotonic
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.models import OuterRef, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import alias_for, database_for, outbox_alias
from django_outbox.databases.bounded import has_none
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import other_listed
from django_outbox.databases.partitioning import Partitions, month_of, partitions_of
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import may_be_pruned
from django_outbox.deliveries.unsent import expired_events
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption.scanning.locations import table_identity
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tables import database_identity, has_table, is_configured
from django_outbox.foundation.orm.tenancy import UnknownTenant, configured
from django_outbox.messages.batches import first_within
from django_outbox.messages.routing import TASK_CONSUMERS, pattern_regex
from django_outbox.models import (
    CallState,
    ConsumerProcess,
    DeadLetterPlace,
    Delivery,
    ExternalCall,
    MessageKey,
    OutboxMessage,
    ProcessedMessage,
    RelayProcess,
    Reply,
    StartedAttempt,
    Status,
    StoredFailure,
    StoredResponse,
    TaskRun,
    UnsentEvent,
)
from django_outbox.operations import prunable
from django_outbox.operations.archive import ArchiveInUse, configured_archive
from django_outbox.operations.inbox_retention import (
    outboxes_of_inbox,
    unneeded_among,
)
from django_outbox.operations.messages.task_names import patterns_of_task
from django_outbox.operations.walking import Walk, read_in_order
from django_outbox.signals import send_messages_pruned
from django_outbox.tenants import current_tenant

logger = get_logger(__name__)

#: The number of rows deleted per transaction.
CHUNK = 1_000
#: The maximum bytes of payloads and headers in an archive batch. A larger message is archived
#: alone.
ARCHIVE_BYTES = 32 * 1024 * 1024
#: If a few rows keep an expired partition from being dropped for this long, its other rows are
#: deleted individually.
_HELD_UP = timedelta(days=7)
_STATUSES = {"published": Status.PUBLISHED, "discarded": Status.DISCARDED, "dead": Status.DEAD}
#: The key of ``OUTBOX["RETENTION"]`` that applies to the deliveries with each status.
_DELIVERY_STATUSES = {
    "published": Status.DONE,
    "discarded": Status.DISCARDED,
    "dead": Status.DEAD,
}
#: If this many expired rows of a table must stay, calls with a limit inspect them only once in so many seconds.
_MANY_KEPT, _REST = 250_000, 3600.0
#: Where the next call with a limit continues, by ``_DueRows.key``. It might otherwise never get past the kept rows.
_walks: dict[tuple[object, ...], Walk] = {}
_NONE = Q(pk__in=())
_INBOX = (ProcessedMessage, ExternalCall, StoredResponse, TaskRun)


@dataclass(frozen=True, slots=True)
class Pruned:
    """The numbers of rows that were deleted, or that would be deleted in a dry run."""

    published: int = 0
    discarded: int = 0
    dead: int = 0
    processed: int = 0
    external_calls: int = 0
    responses: int = 0
    task_runs: int = 0
    relays: int = 0
    partitions: int = 0
    """The number of monthly partitions that were dropped."""
    others_at_work: bool = False
    """Whether a database was skipped because another process was already pruning it."""
    is_complete: bool = True
    """False if the limit on time or chunks was reached before all expired rows were deleted."""
    consumer_processes: int = field(default=0, kw_only=True)
    message_keys: int = 0
    deliveries: int = 0
    others: Mapping[str, int] = field(default_factory=dict, hash=False)
    """The numbers of rows of other tables by name, such as those of the audit log and of webhooks."""
    kept: int = field(default=0, compare=False)
    """The number of expired rows that were inspected, but are still needed."""


@dataclass(frozen=True, slots=True)
class _DueRows:
    """The expired rows of one kind, in the order of the index that finds them."""

    name: str
    due: QuerySet[Any]
    archive: ArchiveInUse | None = None
    column: str = ""
    """The column by which ``due`` is ordered, if some of the rows may have to stay.

    No statement then inspects more than a chunk of them.
    """
    unneeded: Q | None = None
    """The condition for the rows that need not stay."""
    outboxes: tuple[str, ...] = ()
    """The databases that must no longer be able to bring a row's message back."""
    status: str = ""
    """What distinguishes the rows from others with the same name."""

    @property
    def key(self) -> tuple[object, ...]:
        """What identifies these rows from one call of ``prune()`` to the next."""
        return self.due.db, current_tenant(), self.name, self.status

    def among(self, ids: list[Any]) -> QuerySet[Any]:
        """Return those of the rows with these ids that may be deleted."""
        if self.outboxes:
            ids = unneeded_among(self.still_due(ids), self.outboxes)
        return self.still_due(ids)

    def still_due(self, ids: list[Any]) -> QuerySet[Any]:
        """Return the rows with these ids that match ``due`` and ``unneeded``.

        Do not filter the result by another list of ids. PostgreSQL 15 may search the index once for
        each combination of their values.
        """
        rows = self.due.filter(database_for(self.due.db).has_pk_in(ids)).order_by("pk")
        return rows if self.unneeded is None else rows.filter(self.unneeded)


def prune(
    *,
    max_seconds: float | None = None,
    dry_run: bool = False,
    chunk: int = CHUNK,
    progress: Callable[[int], object] | None = None,
    max_chunks: int | None = None,
) -> Pruned:
    """Delete all rows that are older than ``OUTBOX["RETENTION"]`` allows.

    Do not call this function inside ``atomic()``, because it commits after each chunk.

    :param max_seconds: Do not start another chunk after this many seconds.
    :param dry_run: Count the rows without deleting them.
    :param chunk: The number of rows to delete per transaction.
    :param progress: A function that is called after each chunk with the number of rows deleted so far.
    :param max_chunks: Delete at most this many chunks of each kind of row in each database, so that a
        large backlog in one table does not delay the others.
    :returns: The numbers of deleted rows.
    :raises ArchiveFailed: If the archive fails to store a batch. Earlier batches are already
        deleted. The failed batch and later ones stay in the table.
    """
    ends = None if max_seconds is None else monotonic() + max_seconds
    archive = configured_archive()
    counts = Counter[str]()
    others_at_work, is_complete, partitions = False, True, 0

    walks = {} if dry_run or (max_seconds is None and max_chunks is None) else _walks
    visited: set[tuple[object, ...]] = set()
    doomed: list[QuerySet[Any]] = []  # The rows that a dry run has counted.
    kept = 0

    def delete(rows: _DueRows) -> bool:
        """Delete the rows in chunks and count them. Return False if a limit was reached first."""
        nonlocal kept
        if dry_run:
            counts[rows.name] += _count(rows, chunk, doomed)
            return True
        visited.add(rows.key)
        walk = walks.get(rows.key)
        if walk is None or monotonic() > walk.rests_until:
            walk = Walk(rows.column)
        for _ in count() if max_chunks is None else range(max_chunks):
            if walk.is_finished or (ends is not None and monotonic() >= ends):
                break
            if rows.column:
                kept -= walk.kept
                gone = _delete_next(rows, walk, chunk)
                kept += walk.kept
            else:
                gone, has_more = _delete_chunk(rows, rows.due, chunk)
                walk.is_finished = not (gone and has_more)
            if walk.kept >= chunk:
                walks[rows.key] = walk
            counts[rows.name] += gone
            if progress is not None:
                progress(counts.total())
        return walk.is_finished

    def prune_database(alias: str) -> None:
        nonlocal others_at_work, is_complete, partitions
        with database_for(alias).one_at_a_time("prune") as is_alone:
            if not is_alone:
                others_at_work = True
                return
            if alias == outbox_alias() and not dry_run:
                from django_outbox.operations.bulk import cancel_abandoned
                from django_outbox.operations.dead_letters.table import end_handled

                cancel_abandoned(alias)
                end_handled(alias)
            delivers = alias == outbox_alias() and has_deliveries(alias)
            # Deliveries go first, because a message stays for as long as it has any.
            for rows in _due_deliveries(alias) if delivers else ():
                is_complete &= delete(rows)
            has_unsent = alias == outbox_alias() and has_table(UnsentEvent, alias)
            if has_unsent and (expired := expired_events(alias)) is not None:
                is_complete &= delete(_DueRows("unsent_events", expired))
            months, dropped = _months(alias), _NONE
            if months is not None:
                names = _drop_months(months, archive is not None, dry_run=dry_run)
                partitions += len(names)
                dropped = months.rows_of(names) if dry_run else _NONE
            for due_rows in _due_rows(alias, archive, is_partitioned=months is not None):
                is_message = due_rows.due.model is OutboxMessage
                rows = _not_needed(due_rows, dry_run) if is_message and delivers else due_rows
                if has_unsent and rows.name == "published":
                    rows = _not_unsent(rows)
                if dry_run:
                    doomed.append(rows.due.filter(rows.unneeded or Q()))
                if dry_run and is_message:
                    # Do not count rows that would be removed by dropping their partition.
                    rows = replace(rows, due=rows.due.exclude(dropped))
                is_complete &= delete(rows)

    try:
        _in_each_database(prune_database)
    finally:
        if not dry_run:
            send_messages_pruned(dict(counts))
    if is_complete:
        _forget(walks, visited)
    others = {
        name: counts.pop(name)
        for name in (
            *prunable.expired_rows,
            "failures",
            "unsent_events",
            "replies",
            "started_attempts",
            "dead_letter_places",
        )
        if name in counts
    }
    return Pruned(
        **counts,
        partitions=partitions,
        others_at_work=others_at_work,
        is_complete=is_complete,
        others=others,
        kept=kept,
    )


def _forget(walks: dict[tuple[object, ...], Walk], finished: set[tuple[object, ...]]) -> None:
    """Let the next call start from the beginning of these tables, or rest if that would take long."""
    for key in finished & walks.keys():
        if walks[key].kept < _MANY_KEPT:
            del walks[key]
        else:
            walks[key].rests_until = min(walks[key].rests_until, monotonic() + _REST)


def _in_each_database(work: Callable[[str], None]) -> None:
    """Call ``work`` with the alias of each database that needs pruning.

    If tenants are configured and none is active, this covers the databases of all tenants. If one
    tenant's database fails, the other tenants are pruned before the error is raised.
    """
    hook = configured()
    if hook is None or hook.current() is not None:
        for alias in _aliases():
            work(alias)
        return
    done: set[tuple[tuple[str, ...], bool]] = set()
    errors: list[DatabaseError] = []
    for tenant in [*hook.names(), None]:
        try:
            with hook.activate(tenant):
                for alias in filter(is_configured, _aliases()):
                    tables = table_identity(ProcessedMessage, alias)
                    is_outbox = alias == outbox_alias()
                    is_done = (tables, True) in done or (tables, is_outbox) in done
                    if not is_done and _is_migrated_to(alias):
                        work(alias)
                        done.add((tables, is_outbox))
        except UnknownTenant:
            continue  # It was deleted in the meantime.
        except DatabaseError as error:
            errors.append(error)
    if errors:
        raise errors[0]


def _is_migrated_to(alias: str) -> bool:
    """Return whether the inbox table exists in this database or is meant to exist there.

    The table is meant to exist if the database routers allow migrating it to ``alias``.
    """
    return router.allow_migrate_model(alias, ProcessedMessage) or has_table(ProcessedMessage, alias)


def _aliases() -> list[str]:
    """Return the aliases to prune: those known to be in use, and any other with an inbox table.

    The others are included because a view, task or external call can use any alias, and this
    process may not have imported that code.
    """
    known = {outbox_alias(), *map(alias_for, _INBOX), *map(inbox_alias, all_consumers())}
    known -= (elsewhere := other_listed())
    if current_tenant() is not None:
        return sorted(known)
    servers = {database_identity(alias) for alias in known | elsewhere}
    others = [
        alias
        for alias in filter(is_configured, connections)
        if database_identity(alias) not in servers and _has_inbox(alias)
    ]
    return sorted(known) + sorted(others)


def _has_inbox(alias: str) -> bool:
    if not router.allow_migrate_model(alias, ProcessedMessage):
        return False
    try:
        is_there = ProcessedMessage._meta.db_table in connections[alias].introspection.table_names()
        return is_there and not database_for(alias).is_read_only
    except DatabaseError as error:
        logger.info(
            "The database %r was not pruned, because checking it for an inbox table raised %s.",
            alias,
            type(error).__name__,
            extra={"event": "prune_left_out", "database": alias},
        )
        return False


def _months(alias: str) -> Partitions | None:
    return partitions_of(alias, OutboxMessage._meta.db_table) if alias == outbox_alias() else None


def _drop_months(months: Partitions, is_archived: bool, *, dry_run: bool) -> list[str]:
    """Create the upcoming monthly partitions, and drop the expired ones.

    Return the names of the dropped partitions. ``is_archived`` says that an archive is configured,
    in which case only empty partitions are dropped. With ``dry_run``, change nothing, and return
    the names of those that would be dropped.
    """
    retention = outbox_settings().retention
    # With an archive, rows are archived and deleted individually, and only empty partitions are
    # dropped.
    kept = None if is_archived else {name: getattr(retention, name) for name in _STATUSES}
    names = months.droppable(kept)
    if dry_run:
        return names
    months.make_ahead()
    return [name for name in names if months.drop(name, kept)]


def _due_deliveries(alias: str) -> Iterator[_DueRows]:
    for status, expired in _expired_deliveries():
        due = Delivery.objects.using(alias).filter(expired).order_by("finished_at")
        yield _DueRows(
            "deliveries", due, column="finished_at", unneeded=may_be_pruned(), status=status
        )


def _expired_deliveries() -> Iterator[tuple[str, Q]]:
    """Yield a name for each group of deliveries that can expire, with a condition for those that have."""
    for name, status in _DELIVERY_STATUSES.items():
        age: timedelta | None = getattr(outbox_settings().retention, name)
        if age is not None:
            yield status, Q(status=status, finished_at__lt=DatabaseNow() - age)
    for tasks, period in outbox_settings().retention.dead_tasks.items():
        regexes = map(pattern_regex, patterns_of_task(tasks, *TASK_CONSUMERS))
        topics = Q(*(("topic__regex", each) for each in regexes), _connector=Q.OR)
        expired = Q(topics, status=Status.DEAD, finished_at__lt=DatabaseNow() - period)
        yield f"dead {tasks}", expired


def _not_needed(messages: _DueRows, dry_run: bool) -> _DueRows:
    """Narrow the expired messages to those that no delivery needs any more.

    With ``dry_run``, expired deliveries are ignored, because a real run would have deleted them.
    """
    deliveries = Delivery.objects.filter(message_id=OuterRef("message_id"))
    if messages.name == "dead":
        # Its finished deliveries are waiting for the message to be deleted first.
        finished = (Status.DONE, Status.DISCARDED)
        deliveries = deliveries.exclude(status__in=finished)
        if (age := outbox_settings().retention.dead) is not None:
            deliveries = deliveries.exclude(status=Status.DEAD, finished_at__lt=DatabaseNow() - age)
    elif dry_run:
        for _, expired in _expired_deliveries():
            deliveries = deliveries.exclude(expired & may_be_pruned())
    column = "published_at" if messages.name == "published" else "id"
    return replace(messages, column=column, unneeded=has_none(deliveries))


def _not_unsent(messages: _DueRows) -> _DueRows:
    """Narrow the expired messages to those that no publisher may still need."""
    is_sent = has_none(UnsentEvent.objects.filter(message_id=OuterRef("message_id")))
    return replace(messages, column="published_at", unneeded=is_sent & (messages.unneeded or Q()))


def _due_rows(
    alias: str, archive: ArchiveInUse | None, *, is_partitioned: bool
) -> Iterator[_DueRows]:
    retention = outbox_settings().retention
    if alias == outbox_alias():
        messages = OutboxMessage.objects.using(alias)
        for name, status in _STATUSES.items():
            age: timedelta | None = getattr(retention, name)
            if age is None:
                continue
            # Use the order of an index, because sorting again for each chunk would take longer than
            # deleting. Unpublished messages have no published_at, so they are ordered by id.
            order = ("published_at",) if status is Status.PUBLISHED else ("published_at", "id")
            settled = messages.filter(status=status).order_by(*order)
            if is_partitioned and status is Status.PUBLISHED:
                # Partitions are dropped whole. Rows are deleted only from a partition that is overdue.
                settled = settled.filter(
                    created_at__lt=month_of(read_clock(alias) - age - _HELD_UP)
                )
            yield _DueRows(name, settled.filter(**_older_than(status, age)), archive)
        yield _DueRows("relays", RelayProcess.objects.using(alias).forgotten().order_by("id"))
        if has_table(ConsumerProcess, alias):
            gone = ConsumerProcess.objects.using(alias).forgotten()
            yield _DueRows("consumer_processes", gone.order_by("id"))
        if uses_sql(database_for(alias).connection) and has_table(MessageKey, alias):
            yield _DueRows("message_keys", MessageKey.objects.using(alias).unused().order_by("pk"))
        has_replies = uses_sql(database_for(alias).connection) and has_table(Reply, alias)
        if has_replies and retention.processed is not None:
            replies = Reply.objects.using(alias).unused(retention.processed)
            yield _DueRows("replies", replies.order_by("pk"))
        for name, expired in prunable.expired_rows.items():
            if (due := expired(alias)) is not None:
                yield _DueRows(name, due)
    if retention.processed is not None:
        outboxes = outboxes_of_inbox(alias)
        processed = ProcessedMessage.objects.using(alias).older_than(retention.processed)
        calls = ExternalCall.objects.using(alias).older_than(retention.processed)
        processed, calls = processed.order_by("processed_at"), calls.order_by("updated_at")
        yield _DueRows("processed", processed, column="processed_at", outboxes=outboxes)
        if has_table(StartedAttempt, alias):  # Only crashes leave rows, so it needs no index.
            attempts = StartedAttempt.objects.using(alias).order_by("started_at")
            attempts = attempts.filter(started_at__lt=DatabaseNow() - retention.processed)
            yield _DueRows("started_attempts", attempts, column="started_at", outboxes=outboxes)
        for state in (CallState.SUCCEEDED, CallState.FAILED):  # The index begins with the state.
            # Only its row has the key of a repeated request, which find_call() needs.
            due = calls.filter(state=state, repeats=0)
            yield _DueRows(
                "external_calls", due, column="updated_at", outboxes=outboxes, status=state
            )
    if retention.dead is not None and has_table(DeadLetterPlace, alias):
        places = DeadLetterPlace.objects.using(alias).order_by("id")
        places = places.filter(created_at__lt=DatabaseNow() - retention.dead)
        yield _DueRows("dead_letter_places", places)
    if retention.published is not None:
        runs = TaskRun.objects.using(alias).older_than(retention.published)
        yield _DueRows("task_runs", runs.order_by("last_attempted_at"))
    if retention.failures is not None and has_table(StoredFailure, alias):
        old = StoredFailure.objects.filter(failed_at__lt=DatabaseNow() - retention.failures)
        yield _DueRows("failures", old.using(alias).order_by("failed_at"))
    responses = StoredResponse.objects.using(alias).expired()
    yield _DueRows("responses", responses.order_by("expires_at"))


def _older_than(status: Status, age: timedelta) -> dict[str, Any]:
    # Dead and discarded messages have no timestamp of their own, so their last due time is used.
    column = "published_at" if status is Status.PUBLISHED else "available_at"
    return {f"{column}__lt": DatabaseNow() - age}


def _count(rows: _DueRows, chunk: int, doomed: list[QuerySet[Any]]) -> int:
    """Return the number of rows that pruning would delete after those in ``doomed``."""
    if not rows.outboxes:
        return rows.due.filter(rows.unneeded or Q()).count()
    walk, number = Walk(rows.column), 0
    while not walk.is_finished:
        found = rows.due.filter(pk__in=walk.read(rows.due, chunk))
        number += len(unneeded_among(found, rows.outboxes, doomed))
        walk.advance(chunk, 0)
    return number


def _delete_next(rows: _DueRows, walk: Walk, chunk: int) -> int:
    """Inspect the next chunk of expired rows, delete those that are not needed, and return their number."""
    ids = walk.read(rows.due, chunk)
    gone, has_more = _delete_chunk(rows, rows.among(ids), chunk + 1) if ids else (0, False)
    if not (gone and has_more):  # An archive may have taken only a part of the chunk.
        walk.advance(chunk, gone)
    return gone


def _delete_chunk(rows: _DueRows, due: QuerySet[Any], most: int) -> tuple[int, bool]:
    """Delete the first ``most`` rows of ``due``. Return their number and whether more may remain."""
    if due.model is Delivery:
        ids = read_in_order(due.values_list("pk", flat=True)[:most])
        return store_for(due.db).delete_by_id(ids), len(ids) == most
    if rows.archive is None:
        gone = _delete_rows(rows, due, most)
        return gone, gone == most
    # The archive may be slow, so no transaction is open while it runs. A row that changes in the
    # meantime no longer matches the filter and is not deleted.
    sizes = list(due.values_list("pk", "size")[:most])
    ids = first_within(sizes, ARCHIVE_BYTES)
    archived = rows.archive.keep(rows.still_due(ids))
    gone = _delete_rows(rows, rows.still_due(archived), most)
    return gone, len(sizes) == most or len(ids) < len(sizes)


def _delete_rows(rows: _DueRows, due: QuerySet[Any], most: int) -> int:
    database = database_for(due.db)
    # First lock the rows in index order, then delete them by id. A DELETE with the condition itself
    # would wait for locked rows, and two such statements could deadlock.
    skip_locked = database.connection.features.has_select_for_update_skip_locked
    locked = due.select_for_update(skip_locked=skip_locked).values_list("pk", flat=True)

    def delete() -> int:
        with database.transaction() as cursor:
            database.walk_indexes(cursor)
            ids = sorted(locked[:most])
            if ids and rows.unneeded is not None:
                # A replay may have created a delivery between this statement's snapshot and its lock.
                ids = sorted(rows.still_due(ids).order_by().values_list("pk", flat=True))
            if ids:
                # With a receiver of delete signals Django loads the rows: load only their keys.
                chosen = due.model._base_manager.using(due.db).filter(database.has_pk_in(ids))
                chosen.only("pk").delete()
        return len(ids)

    return database.retrying(delete)
