"""The outbox's database operations on MongoDB.

MongoDB transactions do not wait for locks. If two transactions write the same document, the second
one fails immediately with a write conflict, even if the first one later rolls back. This module
therefore retries a transaction for as long as a SQL database would wait for the lock.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from time import monotonic
from typing import Any
from uuid import UUID, uuid4

from django.apps import apps
from django.db import (
    DatabaseError,
    IntegrityError,
    NotSupportedError,
    OperationalError,
    connections,
)
from django.db.models import Model, Q, QuerySet, UniqueConstraint
from django_mongodb_backend import transaction
from pymongo import ReturnDocument, UpdateOne

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases import lifecycle
from django_outbox.databases.base import CLAIM_LOCK_TIMEOUT, Database
from django_outbox.databases.bounded import Group, ScalarQuery
from django_outbox.databases.claims import (
    CLAIMED_COLUMNS,
    EVERYTHING,
    HAS_UNSENT,
    MANY_DEAD_ROWS,
    SEARCHED_CANDIDATES,
    Dialect,
    Fragment,
    Lease,
)
from django_outbox.databases.clock import as_aware, as_parameter, as_stored, read_clock
from django_outbox.databases.columns import LastAttempt
from django_outbox.databases.errors import is_disconnect, is_retryable
from django_outbox.databases.features import no_change_log
from django_outbox.databases.lifecycle import EXPIRED_REASON, SUSPECT_REASON, UNCOUNTED
from django_outbox.databases.row_locks import AggregateRow
from django_outbox.databases.rows import (
    NEW_COLUMNS,
    Inserted,
    NewMessage,
    aggregate_rows,
    inserted,
    processed_row,
)
from django_outbox.databases.transactions import INBOX_LOCK_TIMEOUT, Retries
from django_outbox.exceptions import EffectUndone, MessageInProgress
from django_outbox.messages.batches import Limits, first_within
from django_outbox.messages.routing import Ordering, TopicSelection
from django_outbox.mongodb import compat
from django_outbox.mongodb.documents import STATE, defaults, take_numbers
from django_outbox.mongodb.order import BusyAggregates, behind, selected
from django_outbox.mongodb.sessions import database_errors
from django_outbox.runtime.ticker import Ticker

#: The number of seconds for which a ``one_at_a_time`` lock remains after its process was killed.
_LOCK_LEASE = 60.0


class HeldElsewhere(OperationalError):
    """Raised if another open transaction has written a document that this one needs to write."""

    def __init__(self, max_wait: float) -> None:
        super().__init__("Another transaction has written the same document.")
        self.max_wait = max_wait

    def has_error_label(self, label: str) -> bool:
        """Return whether this error has the given MongoDB error label, as pymongo's errors do.

        Its only label is ``TransientTransactionError``, which means that the transaction can be
        retried.
        """
        return label == "TransientTransactionError"


class HeldByWorker(HeldElsewhere):
    """Raised if another worker is handling the same message, or one of the same aggregate."""


class _Thread(threading.local):
    #: The ids of the outbox rows inserted inside ``savepoint()``, which deletes them if its block
    #: raises an exception. It is None outside such a block.
    inserted: list[int] | None = None


class _ConflictRetries(Retries):
    """Repeats a transaction that conflicts with another one, unless the caller has opened it.

    A conflict for which a SQL database would wait is retried until the lock timeout has passed.
    With other conflicts, there are at most ``TRANSACTION_ATTEMPTS`` tries, because each may have
    run a consumer's handler.
    """

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self._is_nested, self._began, self._pause = database.is_in_transaction, monotonic(), 0.0025

    def _longest_pause(self, error: BaseException) -> float | None:
        if self._is_nested:
            return None
        if not isinstance(error, HeldElsewhere):
            if super()._longest_pause(error) is None:
                return None
        elif monotonic() - self._began >= error.max_wait:
            if isinstance(error, HeldByWorker):
                raise MessageInProgress from error
            return None
        self._pause = min(2 * self._pause, 0.1)
        return self._pause


class MongoDB(Database):
    """The outbox's database operations for MongoDB 6.0 or later (replica set or sharded)."""

    vendor = "mongodb"

    def __init__(self, alias: str) -> None:
        super().__init__(alias)
        self._thread = _Thread()

    @property
    def connection(self) -> Any:
        return connections[self.alias]

    @property
    def dialect(self) -> Dialect:
        raise NotSupportedError("MongoDB does not support SQL.")

    # Transactions.

    atomic_name = (
        "django_mongodb_backend.transaction.atomic() (Django's own atomic() does not roll "
        "back on MongoDB)"
    )

    @property
    def is_in_transaction(self) -> bool:
        session = self._session
        return session is not None and bool(session.in_transaction)

    @property
    def has_transactions(self) -> bool:
        """Whether the server supports transactions, which a standalone server does not.

        Reading this property queries the server.
        """
        with database_errors():
            hello = compat.client_of(self.connection).admin.command("hello")
        return "setName" in hello or hello.get("msg") == "isdbgrid"

    @contextmanager
    def atomic(self) -> Iterator[None]:
        with database_errors(), transaction.atomic(using=self.alias):
            yield

    def durable(self) -> AbstractContextManager[None]:
        if self.is_in_transaction:
            raise RuntimeError("A durable transaction cannot be nested inside another transaction.")
        return self.atomic()

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        # MongoDB has no savepoints, so the inserted messages are deleted if the block fails.
        self._thread.inserted = ids = list[int]()
        try:
            yield
        except Exception:
            with suppress(DatabaseError), database_errors():
                which = {"id": {"$in": ids}}
                self._messages.delete_many(which, session=self._session)
            raise
        finally:
            self._thread.inserted = None

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        with self.atomic():
            yield None

    @contextmanager
    def transaction_between_claims(self) -> Iterator[Any]:
        with self.atomic():
            self._take_turn()
            yield None

    def retries(self) -> Retries:
        return _ConflictRetries(self)

    @contextmanager
    def lock_timeout(self, max_wait: float = INBOX_LOCK_TIMEOUT) -> Iterator[None]:
        try:
            yield
        except DatabaseError as error:
            if not is_retryable(error):
                raise
            raise HeldByWorker(max_wait) from error

    def refuse_undone(self, effect: str | None) -> None:
        # The server aborts a transaction after an error. A query reveals whether it has done so.
        try:
            with database_errors():
                self._collection(STATE).find_one({"_id": "claim"}, session=self._session)
        except DatabaseError as error:
            if is_retryable(error):
                raise EffectUndone(self.alias) from error
            raise
        if not self.is_in_transaction:
            raise EffectUndone(self.alias)

    @property
    def loss(self) -> None:
        return None

    # Writes of producers and consumers.

    def capture(self, row_ids: Sequence[int]) -> None:
        raise no_change_log(self.alias, self.vendor)

    capture_again = capture

    def lock_rows(self, rows: Sequence[AggregateRow]) -> None:
        # MongoDB has no such locks. But any read begins the transaction's snapshot, and the caller's
        # write then conflicts with every change of the document that is committed later.
        if rows:
            with database_errors():
                self._messages.find_one({"_id": None}, session=self._session)

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        self.lock_rows(aggregate_rows(rows))
        new: dict[UUID, NewMessage] = {}
        for row in rows:
            new.setdefault(row.message_id, row)
        collection, session = self._messages, self._session
        with database_errors():
            if brought := [row.message_id.hex for row in new.values() if not row.is_fresh]:
                known = collection.find(
                    {"message_id": {"$in": brought}}, {"message_id": 1}, session=session
                )
                for document in known:
                    del new[UUID(document["message_id"])]
            if not new:
                return {}
            first, now = take_numbers(self.connection, len(new))
            rest = defaults(self._model, self.connection)
            documents = [
                {
                    **rest,
                    **dict(zip(NEW_COLUMNS, row.values, strict=True)),
                    "id": number,
                    "message_id": row.message_id.hex,
                    "available_at": self._due(row, now),
                    "created_at": now,
                }
                for number, row in enumerate(new.values(), first)
            ]
            collection.insert_many(documents, session=session)
        if self._thread.inserted is not None:
            self._thread.inserted += range(first, first + len(new))
        return inserted(
            (document["message_id"], document["id"], document["available_at"], now)
            for document in documents
        )

    def _due(self, row: NewMessage, now: datetime) -> datetime:
        due = now + row.delay
        if row.available_at is not None:
            due = max(now, as_stored(row.available_at, self.connection))
        return due.replace(microsecond=due.microsecond // 1000 * 1000)

    def is_in_inbox(self, consumer: str, message_id: UUID) -> bool:
        inbox = self._collection("django_outbox_processedmessage")
        key = {"consumer": consumer, "message_id": message_id.hex}
        with database_errors():
            return inbox.find_one(key, ["_id"], session=self._session) is not None

    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        if not rows:
            return set()
        ids, changes = [], []
        for message_id, *others in map(processed_row, rows):
            ids.append(message_id)
            key = {"consumer": consumer, "message_id": message_id.hex}
            values = dict(zip(_PROCESSED, others, strict=True))
            changes.append(_insert_missing(key, values, processed_at="$$NOW"))
        inbox = self._collection("django_outbox_processedmessage")
        try:
            with self.lock_timeout(max_wait), database_errors():
                written = inbox.bulk_write(changes, session=self._session)
        except IntegrityError as error:  # Another worker has committed the row in the meantime.
            raise HeldByWorker(max_wait) from error
        return {ids[position] for position in written.upserted_ids or ()}

    def insert_missing(self, rows: Sequence[Model], *, in_order: bool = False) -> None:
        meta: Any = rows[0]._meta
        [unique] = (each for each in meta.constraints if isinstance(each, UniqueConstraint))

        key_columns = [meta.get_field(name).column for name in unique.fields]
        changes = []
        with database_errors():
            first = take_numbers(self.connection, len(rows)).first if in_order else None
        for position, row in enumerate(rows):
            values = {
                field.column: field.get_db_prep_save(getattr(row, field.attname), self.connection)
                for field in meta.local_concrete_fields
                if not field.primary_key
            }
            if first is not None:
                values["id"] = first + position
            key = {column: values.pop(column) for column in key_columns}
            changes.append(_insert_missing(key, values))
        with database_errors():
            collection = self._collection(meta.db_table)
            collection.bulk_write(changes, session=self._session)

    # Claims and settles.

    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        messages = self._queryset
        if not messages.due().exists():
            return []
        with self.atomic():
            now = self._take_turn()
            if limits.known_pauses is not None:
                pauses = apps.get_model("django_outbox", "Pause").objects.using(self.alias)
                if pauses.exclude(topics="").exclude(id__in=limits.known_pauses).exists():
                    return []
            due = self._due_by(as_aware(now), limits)
            sizes = self._first_claimable(due, limits, "id", "size")
            ids = first_within(sizes, limits.bytes)
            if not ids:
                return []
            which, session = {"id": {"$in": ids}}, self._session
            taken = {
                "lease_token": lease.token.hex,
                "lease_expires_at": now + timedelta(seconds=lease.seconds),
                "leased_by": lease.leased_by,
            }
            changes = {name: {"$literal": value} for name, value in taken.items()}
            self._messages.update_many(which, [{"$set": _COUNT_ATTEMPT | changes}], session=session)
            # A document that was written before a field was added lacks that field.
            rest = defaults(self._model, self.connection)
            documents = [rest | each for each in self._messages.find(which, session=session)]
            has_unsent = self._collection("django_outbox_unsentevent").find_one(session=session)
        for document in documents:
            document["found"] = HAS_UNSENT if has_unsent else 0
            since = document["unroutable_at"]
            document["unroutable_for"] = since and (now - since).total_seconds()
        return [[document[column] for column in CLAIMED_COLUMNS] for document in documents]

    def _take_turn(self) -> datetime:
        """Take the lock that lets one relay claim at a time, and return the server's time.

        The lock is held until this transaction ends. Raise ``HeldElsewhere`` if another transaction
        has it.
        """
        try:
            with database_errors():
                found = self._collection(STATE).find_one_and_update(
                    {"_id": "claim"},
                    [{"$set": {"now": "$$NOW"}}],
                    upsert=True,
                    return_document=ReturnDocument.AFTER,
                    session=self._session,
                )
        except DatabaseError as error:
            if not is_retryable(error) or is_disconnect(error):
                raise
            raise HeldElsewhere(CLAIM_LOCK_TIMEOUT) from error
        now: datetime = found["now"]
        return now

    def _write(self, token: UUID, settled: lifecycle.Settled, delete_published: bool) -> set[int]:
        with self.atomic():
            messages, session = self._messages, self._session

            def among(ids: Iterable[int]) -> dict[str, Any]:
                return {"id": {"$in": list(ids)}, "lease_token": token.hex}

            found = messages.find(among(settled.ids), {"id": 1}, session=session)
            held = {each["id"] for each in found}
            for outcome, ids in settled.without_failure():
                if delete_published and outcome == lifecycle.PUBLISHED:
                    messages.delete_many(among(ids), session=session)
                else:
                    pipeline = [{"$set": _OUTCOMES[outcome] | _LEASE_ENDS}]
                    messages.update_many(among(ids), pipeline, session=session)
            if settled.failed:
                changes = [
                    UpdateOne(among([each.row_id]), _failed(each)) for each in settled.failed
                ]
                messages.bulk_write(changes, ordered=False, session=session)
        return held

    def seconds_until_due(self, limits: Limits) -> float | None:
        # The backend does not translate the errors of a cursor's later batches.
        with database_errors():
            waiting = self._candidates(limits).order_by("available_at", "id")
            first = self._first_claimable(waiting, replace(limits, rows=1), "available_at")
        if not first:
            return None
        [(due,)] = first
        return max((as_aware(due) - self._now()).total_seconds(), 0.0)

    def claimable_ids(self, limits: Limits) -> list[int]:
        due = self._due_by(self._now(), limits)
        return [row_id for (row_id,) in self._first_claimable(due, limits, "id")]

    def first_parked(self, row_ids: Sequence[int], unordered: TopicSelection) -> set[int]:
        wanted = self._queryset.filter(id__in=row_ids).values_list("aggregate_id", flat=True)
        parked = self._queryset.paused().filter(~selected(unordered), aggregate_id__in=list(wanted))
        pipeline = [
            *compat.match_of(parked),
            {"$set": {"tried": {"$gt": ["$attempts", 0]}}},
            {"$set": {"due": {"$cond": ["$tried", None, "$available_at"]}}},
            {
                "$group": {
                    "_id": {"type": "$aggregate_type", "id": "$aggregate_id", "tried": "$tried"},
                    "first": {"$top": {"sortBy": {"due": 1, "id": 1}, "output": "$id"}},
                }
            },
        ]
        with database_errors():
            found = self._messages.aggregate(
                pipeline, session=self._session, hint="django_outbox_aggregate"
            )
            return {each["first"] for each in found}

    def _now(self) -> datetime:
        with database_errors():
            return read_clock(self.alias)

    def _due_by(self, now: datetime, limits: Limits) -> Any:
        due = self._candidates(limits).filter(available_at__lte=as_parameter(now, self.connection))
        return due.order_by(*limits.order)

    def _candidates(self, limits: Limits) -> Any:
        """Return a queryset of the pending messages that match ``limits`` and are not leased or paused.

        It includes messages that are blocked or not due yet.
        """
        free = self._queryset.pending().not_leased().filter(is_paused=False, kind__in=limits.kinds)
        free = free.filter(selected(limits.topics), selected(limits.reachable))
        if limits.only:
            free = free.filter(id__in=limits.only)
        if limits.by_priority:
            free = free.filter(niceness__isnull=False)
        return free

    def _first_claimable(self, candidates: Any, limits: Limits, *columns: str) -> list[Any]:
        """Return the columns of the first ``limits.rows`` candidates that are not blocked.

        If there are many dead messages, read only those of the first candidates' aggregates, unless
        too many of these candidates are blocked.
        """
        messages = self._queryset
        values = candidates.values_list(*columns)
        beyond = messages.dead().values("status")[MANY_DEAD_ROWS : MANY_DEAD_ROWS + 1]
        if not limits.blocking.is_nothing and beyond:
            most = limits.rows + SEARCHED_CANDIDATES
            front = dict(candidates.values_list("id", "aggregate_id")[:most])
            related = messages.filter(aggregate_id__in=set(front.values()) - {""})
            found = list(
                values.filter(self._is_free(related, limits), id__in=list(front))[: limits.rows]
            )
            if len(found) == limits.rows or len(front) < most:
                return found
        return list(values.filter(self._is_free(messages, limits))[: limits.rows])

    def _is_free(self, others: Any, limits: Limits) -> Q:
        """Return a filter for the messages that need not wait for any of ``others``, or for another relay."""
        if limits.unordered.is_everything:
            return Q()
        busy = BusyAggregates.among(
            others, limits.unordered, limits.blocking, unroutable_apart=limits.unroutable_apart
        )
        lets_pass = busy.lets_pass
        if not limits.elsewhere.is_nothing:
            lets_pass &= ~Q(id__in=behind(self._queryset, limits.topics, limits.elsewhere))
        return Q(aggregate_id="") | selected(limits.unordered) | lets_pass

    def blocked(self, row: str | None) -> Fragment:
        # django-mongodb-backend lets Django compile each query to SQL, but never runs that SQL.
        return EVERYTHING

    def blocked_condition(self) -> Q:
        """Return a filter for messages that wait for an earlier message of their aggregate."""
        routes = outbox_settings().routes
        unordered = routes.topics_by_ordering(Ordering.NONE)
        busy = BusyAggregates.among(
            self._queryset, unordered, routes.topics_blocked_by_dead(), unroutable_apart=True
        )
        ordered = Q(status="pending", kind__in=routes.kinds) & ~Q(aggregate_id="")
        return ordered & ~selected(unordered) & ~busy.lets_pass

    # Queries for statistics and searches.

    def id_lists(self, queries: Sequence[QuerySet[Any]], limit: int) -> list[list[Any]]:
        return [list(rows[:limit]) for rows in queries]

    def scalars(self, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
        # One transaction gives one snapshot. A commit would wait for a majority of the servers.
        with self.rolled_back():
            return self._now(), *map(self._scalar, queries)

    def _scalar(self, query: ScalarQuery) -> Any:
        if query.is_value:
            return next((value for row in query.rows for value in row.values()), None)
        which = [{"$match": {query.where: True}}] if query.where else []
        found = self._aggregate([query.rows], *which, {"$count": "number"})
        return found[0]["number"] if found else 0

    def grouped(
        self, rows: QuerySet[Any, Any], by: Sequence[str], oldest: str, limit: int
    ) -> list[Group]:
        groups = self._aggregate(
            [rows],
            {
                "$group": {
                    "_id": {name: f"${name}" for name in by},
                    "number": {"$sum": 1},
                    "oldest": {"$min": f"${oldest}"},
                }
            },
            {"$setWindowFields": {"output": {"total": {"$sum": "$number"}}}},
            {"$sort": {"number": -1, "_id": 1}},
            {"$limit": limit},
        )
        return [
            Group(tuple(each["_id"].values()), each["number"], each["oldest"], each["total"])
            for each in groups
        ]

    def search(
        self,
        parts: Sequence[QuerySet[Any, Any]],
        wanted: QuerySet[Any, Any],
        head: int,
        *,
        newest_first: bool,
        limit: int | None,
        sorts_first: bool = False,
    ) -> list[tuple[Any, ...]]:
        is_in_flight = {"$gt": ["$lease_expires_at", "$$NOW"]}
        found = self._aggregate(
            parts,
            *compat.match_of(wanted),
            {"$sort": {"id": -1 if newest_first else 1}},
            *([] if limit is None else [{"$limit": limit}]),
            {
                "$project": {
                    **dict.fromkeys(("id", "status", "topic"), 1),
                    "error": {"$substrCP": ["$last_error", 0, head]},
                    "is_in_flight": {"$cond": [is_in_flight, 1, 0]},
                }
            },
        )
        columns = ("id", "status", "topic", "error", "is_in_flight")
        return [tuple(each[column] for column in columns) for each in found]

    def _aggregate(self, parts: Sequence[QuerySet[Any, Any]], *stages: dict[str, Any]) -> list[Any]:
        """Run the pipeline stages on the union of the querysets, and return the documents."""
        first, *others = map(compat.pipeline_of, parts)
        name = parts[0].model._meta.db_table
        unions = [{"$unionWith": {"coll": name, "pipeline": each}} for each in others]
        with database_errors():
            session = self._session
            pipeline = [*first, *unions, *stages]
            return list(self._collection(name).aggregate(pipeline, session=session))

    # Locks for work that only one process may do at a time.

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        # MongoDB has no locks that are released when a connection closes. This lock therefore
        # expires, and a thread renews it while the work is running.
        state, key, token = self._collection(STATE), f"lock {name}", uuid4().hex
        if not _hold(state, key, token):
            yield False
            return

        def renew() -> None:
            with suppress(DatabaseError):
                _hold(state, key, token)

        try:
            with Ticker(f"outbox-{name}", renew, _LOCK_LEASE / 4):
                yield True
        finally:
            with suppress(DatabaseError), database_errors():
                state.delete_one({"_id": key, "token": token})

    # Shortcuts for the session, the model and the collections.

    @property
    def _session(self) -> Any:
        return compat.session_of(self.connection)

    @property
    def _model(self) -> Any:
        return apps.get_model("django_outbox", "OutboxMessage")

    @property
    def _queryset(self) -> Any:
        return self._model.objects.using(self.alias)

    @property
    def _messages(self) -> Any:
        return self._collection(self._model._meta.db_table)

    def _collection(self, name: str) -> Any:
        return self.connection.get_collection(name)


#: The fields of an inbox row other than its key, in the order that ``processed_row`` returns.
_PROCESSED = ("topic", "aggregate_type", "aggregate_id", "sequence")


def _insert_missing(key: dict[str, Any], values: dict[str, Any], **computed: str) -> UpdateOne:
    """Return an operation that inserts a document unless one matches the filter ``key``.

    The new document gets the literal ``values``, the results of the MongoDB expressions in
    ``computed``, and a random id unless ``values`` has one. An existing document keeps its values.
    """
    new = {"$literal": {"id": random.getrandbits(63), **values}}
    merged = {"$mergeObjects": [new, computed, "$$ROOT"]}
    return UpdateOne(key, [{"$replaceWith": merged}], upsert=True)


# The update pipelines of claims and settles. Each expression in a stage reads the document as it
# was before that stage.

_WAS_SETTLED = {"$eq": [{"$ifNull": ["$lease_token", None]}, None]}
_HAS_UNCOUNTED = {"$and": [{"$gt": ["$attempts", 1]}, {"$in": ["$last_attempt", list(UNCOUNTED)]}]}
_NEW_ATTEMPTS = {
    "branches": [
        {"case": _WAS_SETTLED, "then": 1},
        {"case": {"$eq": ["$last_attempt", LastAttempt.ALONE.value]}, "then": 2},
        {"case": _HAS_UNCOUNTED, "then": 0},
    ],
    "default": 1,
}
#: The update that counts an attempt when a message is claimed. It is the MongoDB equivalent of
#: ``claiming()`` in databases/lifecycle.py.
_COUNT_ATTEMPT: dict[str, Any] = {
    "attempts": {"$add": ["$attempts", {"$switch": _NEW_ATTEMPTS}]},
    "last_attempt": {"$cond": [_WAS_SETTLED, "$last_attempt", LastAttempt.SUSPECT.value]},
    "last_error": {"$cond": [_WAS_SETTLED, "$last_error", SUSPECT_REASON]},
}
_LEASE_ENDS = {"lease_token": None, "lease_expires_at": None, "is_paused": False}
_OUTCOMES: dict[str, dict[str, Any]] = {
    lifecycle.PUBLISHED: {"status": "published", "published_at": "$$NOW"},
    lifecycle.RELEASED: {"attempts": {"$max": [0, {"$subtract": ["$attempts", 1]}]}},
    lifecycle.EXPIRED: {
        "status": "discarded",
        "last_cause": Cause.EXPIRED.value,
        "last_error": EXPIRED_REASON,
    },
}


def _failed(message: lifecycle.FailedAttempt) -> list[dict[str, Any]]:
    """Return the update that records a failed attempt to publish a message.

    The message is scheduled for a retry or marked as dead, as by ``FAILED`` in databases/lifecycle.py.
    """
    changes: dict[str, Any] = {"last_error": {"$literal": message.reason}, **_LEASE_ENDS}
    changes["last_cause"] = {"$literal": message.cause}
    changes["last_attempt"] = message.attempt or None
    if message.delay is None:
        changes["status"] = "dead"
    else:
        changes["available_at"] = {"$add": ["$$NOW", round(message.delay * 1000)]}
    if not message.is_charged:
        was_tried = {"$gt": ["$attempts", 1]}
        since = {"$cond": [was_tried, {"$ifNull": ["$unroutable_at", "$$NOW"]}, "$$NOW"]}
        attempts = {"$cond": [was_tried, {"$subtract": ["$attempts", 1]}, "$attempts"]}
        changes |= {"unroutable_at": since, "attempts": attempts}
    return [{"$set": {"attempts": {"$subtract": ["$attempts", message.refund]}}}, {"$set": changes}]


def _hold(state: Any, key: str, token: str) -> bool:
    """Acquire or renew the lock ``key`` for the owner ``token``, and return whether that succeeded.

    It fails if another owner's lock has not expired. ``state`` is the collection that stores the
    locks.
    """
    is_free = {"$lte": [{"$ifNull": ["$until", "$$NOW"]}, "$$NOW"]}
    is_mine = {"$or": [is_free, {"$eq": ["$token", token]}]}
    until = {"$add": ["$$NOW", round(_LOCK_LEASE * 1000)]}
    taken = {"token": token, "until": until}
    with database_errors():
        found = state.find_one_and_update(
            {"_id": key},
            [
                {
                    "$set": {
                        name: {"$cond": [is_mine, value, f"${name}"]}
                        for name, value in taken.items()
                    }
                }
            ],
            upsert=True,
            return_document=ReturnDocument.AFTER,
        )
    return bool(found["token"] == token)
