"""Delete what is settled and older than its retention, a little at a time.

Never a pending message. One pruner at a time; rows that somebody holds are passed over, and each
transaction is short, so neither relays nor producers nor consumers wait for it. What was deleted
stays deleted when it is interrupted. Where there is an archive, messages go there first.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from time import monotonic
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import alias_for, database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.partitioning import Partitions, month_of, partitions_of
from django_outbox.encryption.locations import (
    database_identity,
    has_table,
    is_configured,
    table_identity,
)
from django_outbox.encryption.tenancy import UnknownTenant, configured
from django_outbox.models import (
    ExternalCall,
    MessageKey,
    OutboxMessage,
    ProcessedMessage,
    RelayProcess,
    Status,
    StoredResponse,
    TaskRun,
)
from django_outbox.operations.archive import ArchiveInUse, configured_archive, parts_by_size
from django_outbox.signals import send_messages_pruned
from django_outbox.tenants import current_tenant

logger = logging.getLogger(__name__)

#: Rows a transaction.
CHUNK = 1_000
#: Bytes of payload and headers that an archive is given at a time; one message whatever its size.
ARCHIVE_BYTES = 32 * 1024 * 1024
#: How long a month that is due may be held up by a few rows before the others are deleted one by one.
_HELD_UP = timedelta(days=7)
_STATUSES = {"published": Status.PUBLISHED, "discarded": Status.DISCARDED, "dead": Status.DEAD}
_NONE = Q(pk__in=())
_INBOX = (ProcessedMessage, ExternalCall, StoredResponse, TaskRun)


@dataclass(frozen=True, slots=True)
class Pruned:
    """How many rows were deleted, or with ``dry_run`` would have been."""

    published: int = 0
    discarded: int = 0
    dead: int = 0
    processed: int = 0
    external_calls: int = 0
    responses: int = 0
    task_runs: int = 0
    relays: int = 0
    message_keys: int = 0
    partitions: int = 0
    """Whole months of messages that were dropped, where the table is partitioned."""
    others_at_work: bool = False
    """Another pruner was at work on one of the databases, which was left to it."""
    is_complete: bool = True
    """False: time was up before everything due was deleted."""


@dataclass(frozen=True, slots=True)
class _DueRows:
    """Rows of one kind: those that are due, in the order of the index that finds them."""

    name: str
    due: QuerySet[Any]
    archive: ArchiveInUse | None = None


def prune(*, max_seconds: float | None = None, dry_run: bool = False, chunk: int = CHUNK) -> Pruned:
    """Delete everything that is older than ``OUTBOX["RETENTION"]`` says; begins no chunk after
    ``max_seconds``. Not to be called inside ``atomic()``: it commits chunk by chunk.

    Raises ``ArchiveFailed`` where the archive does not take a batch: what came before it is deleted, the
    batch and what follows are not.
    """
    ends = None if max_seconds is None else monotonic() + max_seconds
    archive = configured_archive()
    counts = Counter[str]()
    others_at_work, is_complete, partitions = False, True, 0

    def prune_database(alias: str) -> None:
        nonlocal others_at_work, is_complete, partitions
        with database_for(alias).one_at_a_time("prune") as is_alone:
            if not is_alone:
                others_at_work = True
                return
            months, dropped = _months(alias), _NONE
            if months is not None:
                names = _drop_months(months, archive is not None, dry_run=dry_run)
                partitions += len(names)
                dropped = months.rows_of(names) if dry_run else _NONE
            for rows in _due_rows(alias, archive, is_partitioned=months is not None):
                if dry_run:
                    # What goes with its month is not deleted row by row.
                    is_message = rows.due.model is OutboxMessage
                    due = rows.due.exclude(dropped) if is_message else rows.due
                    counts[rows.name] += due.count()
                else:
                    is_complete &= _delete(rows, chunk, ends, counts)

    try:
        _in_each_database(prune_database)
    finally:
        if not dry_run:
            send_messages_pruned(dict(counts))
    return Pruned(
        **counts, partitions=partitions, others_at_work=others_at_work, is_complete=is_complete
    )


def _in_each_database(work: Callable[[str], None]) -> None:
    """Call ``work`` once for each set of tables: the active tenant's, or else those of all tenants.

    If a tenant's database fails, the other tenants are pruned before the error is raised.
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
    """Return False if the tables are meant to exist only for tenants, and no tenant is active."""
    return router.allow_migrate_model(alias, ProcessedMessage) or has_table(ProcessedMessage, alias)


def _aliases() -> list[str]:
    """The databases to prune: those that are known to be written to, and all others with an inbox.

    A view, a task or a call may name any alias for its own, and this process need not have loaded it.
    """
    known = {outbox_alias(), *map(alias_for, _INBOX), *map(inbox_alias, all_consumers())}
    if current_tenant() is not None:
        return sorted(known)
    servers = {database_identity(alias) for alias in known}
    others = [
        alias
        for alias in filter(is_configured, connections)
        if database_identity(alias) not in servers and _has_inbox(alias)
    ]
    return sorted(known) + sorted(others)


def _has_inbox(alias: str) -> bool:
    if not router.allow_migrate_model(alias, ProcessedMessage):
        return False
    connection = connections[alias]
    try:
        with connection.cursor() as cursor:
            is_there = ProcessedMessage._meta.db_table in connection.introspection.table_names(
                cursor
            )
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
    """Create the next monthly partitions and drop the expired ones; returns the names of the dropped."""
    retention = outbox_settings().retention
    # What an archive has to see first is deleted row by row; then the month is empty.
    kept = None if is_archived else {name: getattr(retention, name) for name in _STATUSES}
    names = months.droppable(kept)
    if dry_run:
        return names
    months.make_ahead()
    return [name for name in names if months.drop(name, kept)]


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
            # In the order of an index, whatever is due: sorting it anew for each chunk would take longer
            # than all the rest. What was never published has no time, so there the id orders it.
            order = ("published_at",) if status is Status.PUBLISHED else ("published_at", "id")
            settled = messages.filter(status=status).order_by(*order)
            if is_partitioned and status is Status.PUBLISHED:
                # Partitions are dropped whole. Rows are deleted only from a partition that is overdue.
                settled = settled.filter(
                    created_at__lt=month_of(read_clock(alias) - age - _HELD_UP)
                )
            yield _DueRows(name, settled.filter(**_older_than(status, age)), archive)
        yield _DueRows("relays", RelayProcess.objects.using(alias).forgotten().order_by("id"))
        if database_for(alias).vendor != "mongodb" and has_table(MessageKey, alias):
            yield _DueRows("message_keys", MessageKey.objects.using(alias).unused().order_by("pk"))
    if retention.processed is not None:
        processed = ProcessedMessage.objects.using(alias).older_than(retention.processed)
        yield _DueRows("processed", processed.order_by("processed_at"))
        calls = ExternalCall.objects.using(alias).older_than(retention.processed)
        yield _DueRows("external_calls", calls.order_by("updated_at"))
    if retention.published is not None:
        runs = TaskRun.objects.using(alias).older_than(retention.published)
        yield _DueRows("task_runs", runs.order_by("last_attempted_at"))
    responses = StoredResponse.objects.using(alias).expired()
    yield _DueRows("responses", responses.order_by("expires_at"))


def _older_than(status: Status, age: timedelta) -> dict[str, Any]:
    # A message that was given up has no time of its own but the one when it was last due.
    column = "published_at" if status is Status.PUBLISHED else "available_at"
    return {f"{column}__lt": DatabaseNow() - age}


def _delete(rows: _DueRows, chunk: int, ends: float | None, counts: Counter[str]) -> bool:
    """Delete what is due, chunk by chunk. False: time was up before all of it was gone."""
    while ends is None or monotonic() < ends:
        gone, may_find_more = _delete_chunk(rows, chunk)
        counts[rows.name] += gone
        if gone == 0 or not may_find_more:
            return True
    return False


def _delete_chunk(rows: _DueRows, chunk: int) -> tuple[int, bool]:
    """Delete a chunk of what is due; returns how many rows are gone, and whether there may be more."""
    if rows.archive is None:
        gone = _delete_rows(rows.due[:chunk])
        return gone, gone == chunk
    # No transaction is open while the archive works: it may be slow. What changes meanwhile is due no
    # more, and stays.
    sizes = list(rows.due.values_list("pk", "size")[:chunk])
    ids = next(parts_by_size(sizes, ARCHIVE_BYTES), [])
    archived = rows.archive.keep(rows.due.filter(pk__in=ids))
    gone = _delete_rows(rows.due.filter(pk__in=archived))
    return gone, len(sizes) == chunk or len(ids) < len(sizes)


def _delete_rows(due: QuerySet[Any]) -> int:
    database = database_for(due.db)
    # Ids first, locked in the order of the index that finds them: a DELETE with the condition itself
    # would wait for whoever holds one of the rows, and two of them could wait for each other.
    skip_locked = database.connection.features.has_select_for_update_skip_locked
    locked = due.select_for_update(skip_locked=skip_locked).values_list("pk", flat=True)

    def delete() -> int:
        with database.transaction() as cursor:
            database.walk_indexes(cursor)
            ids = sorted(locked.all())
            if ids:
                # With a receiver of delete signals Django loads the rows: load only their keys.
                rows = due.model._base_manager.using(due.db).filter(pk__in=ids)
                rows.only("pk").delete()
        return len(ids)

    return database.retrying(delete)
