"""MongoDB as the outbox sees it: a claim is one transaction, and nobody waits for a lock.

Where two transactions want to write one document, the second one fails at once with a write conflict, whether
the first commits or not. So what would wait on other databases is run again here, for as long as it would wait.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import datetime, timedelta
from time import monotonic, sleep
from typing import Any, TypeVar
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

from django_outbox.batches import Limits
from django_outbox.conf import outbox_settings
from django_outbox.databases.base import (
    CLAIM_LOCK_TIMEOUT,
    INBOX_LOCK_TIMEOUT,
    NEW_COLUMNS,
    TRANSACTION_ATTEMPTS,
    Database,
    Inserted,
    NewMessage,
    inserted,
    processed_row,
)
from django_outbox.databases.bounded import Group, ScalarQuery
from django_outbox.databases.capturing import log_class
from django_outbox.databases.claims import (
    ALONE,
    CLAIMED_COLUMNS,
    EVERYTHING,
    EXPIRED_REASON,
    NOT_COUNTED,
    SUSPECT,
    Dialect,
    FailedAttempt,
    Fragment,
    Lease,
    Settled,
)
from django_outbox.databases.clock import as_aware, as_stored, read_clock
from django_outbox.databases.errors import is_disconnect, is_retryable
from django_outbox.exceptions import EffectUndone, MessageInProgress
from django_outbox.mongodb import compat
from django_outbox.mongodb.documents import STATE, defaults, take_numbers
from django_outbox.mongodb.order import BusyAggregates, selected
from django_outbox.mongodb.sessions import database_errors
from django_outbox.routing import Ordering

T = TypeVar("T")

#: Seconds for which ``one_at_a_time`` outlasts a process that was killed.
_LOCK_LEASE = 60.0


class HeldElsewhere(OperationalError):
    """Another transaction has written what this one has to write first, and may still be rolled back."""

    def __init__(self, max_wait: float) -> None:
        super().__init__("Another transaction has written the same document.")
        self.max_wait = max_wait

    def has_error_label(self, label: str) -> bool:
        """As errors of pymongo: the whole transaction may succeed when it is run again."""
        return label == "TransientTransactionError"


class HeldByWorker(HeldElsewhere):
    """The other one is a worker with the same message, or one of its aggregate."""


class _Thread(threading.local):
    #: The messages of a block that may have to be taken back.
    inserted: list[int] | None = None


class MongoDB(Database):
    """MongoDB 6.0 and later: a replica set, which may have one member, or a sharded cluster."""

    vendor = "mongodb"

    def __init__(self, alias: str) -> None:
        super().__init__(alias)
        self._thread = _Thread()

    @property
    def connection(self) -> Any:
        return connections[self.alias]

    @property
    def dialect(self) -> Dialect:
        raise NotSupportedError("MongoDB has no SQL.")

    # Transactions.

    atomic_name = (
        "django_mongodb_backend.transaction.atomic(): Django's own rolls nothing back on MongoDB"
    )

    @property
    def is_in_transaction(self) -> bool:
        session = self._session
        return session is not None and bool(session.in_transaction)

    @property
    def has_transactions(self) -> bool:
        """Whether the server belongs to a replica set or a sharded cluster. Asks it."""
        with database_errors():
            hello = compat.client_of(self.connection).admin.command("hello")
        return "setName" in hello or hello.get("msg") == "isdbgrid"

    @contextmanager
    def atomic(self) -> Iterator[None]:
        with database_errors(), transaction.atomic(using=self.alias):
            yield

    def durable(self) -> AbstractContextManager[None]:
        if self.is_in_transaction:
            raise RuntimeError("A durable transaction cannot be inside of another one.")
        return self.atomic()

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        # MongoDB has none.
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

    def retrying(self, work: Callable[[], T]) -> T:
        """Run one transaction, and again where it conflicts with another.

        Where it would have to wait for its turn, for as long as it may; else as often as on other databases:
        a handler has run by then.
        """
        if self.is_in_transaction:
            return work()
        began, pause, conflicts = monotonic(), 0.005, 0
        while True:
            try:
                return work()
            except HeldElsewhere as error:
                if monotonic() - began >= error.max_wait:
                    if isinstance(error, HeldByWorker):
                        raise MessageInProgress from error
                    raise
            except DatabaseError as error:
                conflicts += 1
                if not is_retryable(error) or conflicts == TRANSACTION_ATTEMPTS:
                    raise
            sleep(random.uniform(0, pause))  # noqa: S311 - spreads load, hides nothing
            pause = min(2 * pause, 0.1)

    @contextmanager
    def lock_timeout(self, max_wait: float = INBOX_LOCK_TIMEOUT) -> Iterator[None]:
        try:
            yield
        except DatabaseError as error:
            if not is_retryable(error):
                raise
            raise HeldByWorker(max_wait) from error

    def refuse_undone(self, effect: str | None) -> None:
        # The server has ended the transaction in which an error was raised, and says so when it is asked.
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

    # What is written for producers and consumers.

    def capture(self, row_ids: Sequence[int]) -> None:
        log_class(self.alias)  # there is none: it says what to do

    capture_again = capture

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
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
        except IntegrityError as error:  # committed since this transaction began
            raise HeldByWorker(max_wait) from error
        return {ids[position] for position in written.upserted_ids or ()}

    def insert_missing(self, rows: Sequence[Model]) -> None:
        meta: Any = rows[0]._meta
        [unique] = (each for each in meta.constraints if isinstance(each, UniqueConstraint))

        def column_of(name: str) -> str:
            column: str = meta.get_field(name).column
            return column

        changes = []
        for row in rows:
            values = {
                field.column: field.get_db_prep_save(getattr(row, field.attname), self.connection)
                for field in meta.local_concrete_fields
                if not field.primary_key
            }
            key = {column: values.pop(column) for column in map(column_of, unique.fields)}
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
            due = self._claimable(limits).filter(available_at__lte=as_aware(now))
            sizes = due.order_by(*limits.order).values_list("id", "size")[: limits.rows]
            ids = _within(limits.bytes, sizes)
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
            # What was written before a column was there has none.
            rest = defaults(self._model, self.connection)
            documents = [rest | each for each in self._messages.find(which, session=session)]
        for document in documents:
            since = document["unroutable_since"]
            document["unroutable_for"] = since and (now - since).total_seconds()
        return [[document[column] for column in CLAIMED_COLUMNS] for document in documents]

    def _take_turn(self) -> datetime:
        """Have every other claim wait until this transaction has ended. Returns the time."""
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

    def _write(self, token: UUID, settled: Settled, delete_published: bool) -> set[int]:
        failed = [each.row_id for each in settled.failed]
        ids = [*settled.published, *settled.released, *settled.expired, *failed]
        with self.atomic():
            messages, session = self._messages, self._session

            def among(ids: Iterable[int]) -> dict[str, Any]:
                return {"id": {"$in": list(ids)}, "lease_token": token.hex}

            held = {each["id"] for each in messages.find(among(ids), {"id": 1}, session=session)}
            if settled.published and delete_published:
                messages.delete_many(among(settled.published), session=session)
            elif settled.published:
                messages.update_many(among(settled.published), _PUBLISHED, session=session)
            if settled.released:
                messages.update_many(among(settled.released), _RELEASED, session=session)
            if settled.expired:
                messages.update_many(among(settled.expired), _EXPIRED, session=session)
            if settled.failed:
                changes = [
                    UpdateOne(among([each.row_id]), _failed(each)) for each in settled.failed
                ]
                messages.bulk_write(changes, ordered=False, session=session)
        return held

    def seconds_until_due(self, limits: Limits) -> float | None:
        # The backend does not translate the errors of a cursor's later batches.
        with database_errors():
            waiting = self._claimable(limits).order_by("available_at", "id")
            due = waiting.values_list("available_at", flat=True).first()
        if due is None:
            return None
        return max((as_aware(due) - self._now()).total_seconds(), 0.0)

    def _now(self) -> datetime:
        with database_errors():
            return read_clock(self.alias)

    def _claimable(self, limits: Limits) -> Any:
        """The messages that a claim with these limits may take, apart from due times."""
        free = self._queryset.pending().not_leased().filter(kind__in=limits.kinds)
        free = free.filter(selected(limits.topics), selected(limits.reachable))
        if limits.by_priority:
            free = free.filter(niceness__isnull=False)
        if limits.unordered.is_everything:
            return free
        busy = BusyAggregates.among(
            self._queryset,
            limits.unordered,
            limits.blocking,
            unroutable_apart=limits.unroutable_apart,
        )
        return free.filter(Q(aggregate_id="") | selected(limits.unordered) | busy.lets_pass)

    def blocked(self) -> Fragment:
        # django-mongodb-backend has Django make SQL of each query, and does not run it.
        return EVERYTHING

    def blocked_condition(self) -> Q:
        """The pending messages that order holds back now, as the routes want it."""
        routes = outbox_settings().routes
        unordered = routes.topics_by_ordering(Ordering.NONE)
        busy = BusyAggregates.among(
            self._queryset, unordered, routes.topics_blocked_by_dead(), unroutable_apart=True
        )
        ordered = Q(status="pending", kind__in=routes.kinds) & ~Q(aggregate_id="")
        return ordered & ~selected(unordered) & ~busy.lets_pass

    # What people ask.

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
        self, rows: QuerySet[Any, Any], by: Sequence[str], oldest: str, most: int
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
            {"$limit": most},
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
        most: int | None,
    ) -> list[tuple[Any, ...]]:
        is_in_flight = {"$gt": ["$lease_expires_at", "$$NOW"]}
        found = self._aggregate(
            parts,
            *compat.match_of(wanted),
            {"$sort": {"id": -1 if newest_first else 1}},
            *([] if most is None else [{"$limit": most}]),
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
        """Run the stages on what the querysets find."""
        first, *others = map(compat.pipeline_of, parts)
        name = parts[0].model._meta.db_table
        unions = [{"$unionWith": {"coll": name, "pipeline": each}} for each in others]
        with database_errors():
            session = self._session
            pipeline = [*first, *unions, *stages]
            return list(self._collection(name).aggregate(pipeline, session=session))

    # Work that only one may do.

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        # MongoDB has no locks that end with a connection: the lock is a lease, renewed while the work lasts.
        state, key, token = self._collection(STATE), f"lock {name}", uuid4().hex
        if not _hold(state, key, token):
            yield False
            return
        done = threading.Event()

        def renew() -> None:
            while not done.wait(_LOCK_LEASE / 4):
                with suppress(DatabaseError):
                    _hold(state, key, token)

        renewing = threading.Thread(target=renew, name=f"outbox-{name}", daemon=True)
        renewing.start()
        try:
            yield True
        finally:
            done.set()
            renewing.join()
            with suppress(DatabaseError), database_errors():
                state.delete_one({"_id": key, "token": token})

    # Names.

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


#: What an inbox row has beside its key, in the order of ``processed_row``.
_PROCESSED = ("topic", "aggregate_type", "aggregate_id", "sequence")


def _insert_missing(key: dict[str, Any], values: dict[str, Any], **computed: str) -> UpdateOne:
    """Insert the document, unless one has the key: that one stays as it is.

    Nobody orders these by their ids.
    """
    new = {"$literal": {"id": random.getrandbits(63), **values}}
    merged = {"$mergeObjects": [new, computed, "$$ROOT"]}
    return UpdateOne(key, [{"$replaceWith": merged}], upsert=True)


def _within(most: int, sizes: Iterable[tuple[int, int]]) -> list[int]:
    """The ids of the first messages that are no larger together; of one, whatever its size."""
    ids: list[int] = []
    total = 0
    for row_id, size in sizes:
        total += size
        if ids and total > most:
            break
        ids.append(row_id)
    return ids


# What a settle writes, as update pipelines. Each sees the document as it was.

_WAS_SETTLED = {"$eq": [{"$ifNull": ["$lease_token", None]}, None]}
_HAS_UNCOUNTED = {
    "$and": [{"$gt": ["$attempts", 1]}, {"$eq": [{"$indexOfCP": ["$last_error", NOT_COUNTED]}, 0]}]
}
_NEW_ATTEMPTS = {
    "branches": [
        {"case": _WAS_SETTLED, "then": 1},
        {"case": {"$eq": ["$last_error", ALONE]}, "then": 2},
        {"case": _HAS_UNCOUNTED, "then": 0},
    ],
    "default": 1,
}
#: As ``COUNT_ATTEMPT`` in databases/claims.py.
_COUNT_ATTEMPT: dict[str, Any] = {
    "attempts": {"$add": ["$attempts", {"$switch": _NEW_ATTEMPTS}]},
    "last_error": {"$cond": [_WAS_SETTLED, "$last_error", SUSPECT]},
}
_LEASE_ENDS = {"lease_token": None, "lease_expires_at": None}
_PUBLISHED = [{"$set": {"status": "published", "published_at": "$$NOW", **_LEASE_ENDS}}]
_RELEASED = [{"$set": {"attempts": {"$max": [0, {"$subtract": ["$attempts", 1]}]}, **_LEASE_ENDS}}]
_EXPIRED = [{"$set": {"status": "discarded", "last_error": EXPIRED_REASON, **_LEASE_ENDS}}]


def _failed(message: FailedAttempt) -> list[dict[str, Any]]:
    """As ``FAILED`` in databases/claims.py."""
    changes: dict[str, Any] = {"last_error": {"$literal": message.reason}, **_LEASE_ENDS}
    if message.delay is None:
        changes["status"] = "dead"
    else:
        changes["available_at"] = {"$add": ["$$NOW", round(message.delay * 1000)]}
    if not message.is_charged:
        was_tried = {"$gt": ["$attempts", 1]}
        since = {"$cond": [was_tried, {"$ifNull": ["$unroutable_since", "$$NOW"]}, "$$NOW"]}
        attempts = {"$cond": [was_tried, {"$subtract": ["$attempts", 1]}, "$attempts"]}
        changes |= {"unroutable_since": since, "attempts": attempts}
    return [{"$set": {"attempts": {"$subtract": ["$attempts", message.refund]}}}, {"$set": changes}]


def _hold(state: Any, key: str, token: str) -> bool:
    """Take or renew a lock. False: somebody else has it."""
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
