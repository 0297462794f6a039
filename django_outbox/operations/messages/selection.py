"""The message filters that the management commands, the admin and the operations share."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from django.db import connections
from django.db.models import OuterRef, Q, QuerySet, Subquery
from django.utils.translation import gettext as _

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_parameter, as_utc
from django_outbox.databases.columns import DISCARD_LABEL, MESSAGE_STATUSES
from django_outbox.databases.parking import IS_DUE, IS_DUE_LATER
from django_outbox.foundation.logs.times import with_zone
from django_outbox.messages.routing import TASK_CONSUMERS, fitting_topic, matches, pattern_regex
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet, Status
from django_outbox.models.paused import Paused
from django_outbox.operations.messages.outcomes import (
    candidates_for,
    dead_letters,
    has_dead_letter,
    has_delivery,
    is_message_of_letter,
    outbox_states,
    with_outcome,
    worst_first,
)
from django_outbox.operations.messages.search import IndexRows, Match, MessageSearch, rows_of_time
from django_outbox.operations.messages.sent_since import enqueued_or_sent
from django_outbox.operations.messages.states import WAITS_FOR_OUTAGE, MessageState
from django_outbox.operations.messages.task_names import (
    calls_task,
    destinations_of_tasks,
    patterns_of_task,
)
lazy from django_outbox.operations.messages.sent_numbers import has_numbers

if TYPE_CHECKING:
    from django_outbox.transports.dead_letters import DeadLetter


#: The years that the time filters accept. The first and last year overflow in another time zone.
YEARS: Final = range(2, 9999)


def every_message() -> OutboxMessageQuerySet:
    """Return a queryset of all outbox messages, on the database that they are written to.

    A replica is never used, because its lag could hide changes.
    """
    return OutboxMessage.objects.using(outbox_alias())


@dataclass(slots=True)
class FoundMessages:
    """The result of a search with a time limit."""

    selection: Selection
    """The filters with which the search was run. They may have been narrowed to a range of ids."""
    matches: list[Match]
    looked_to: int | None
    """The id of the last row that was scanned, or None if the search scanned all rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A set of filters on messages. A filter that has its default value matches every message."""

    statuses: frozenset[Status] = frozenset()
    """The statuses to match. An empty set matches every status."""
    state: MessageState | None = None
    """The state of the outbox row, such as retrying or blocked. A state is more specific than a status."""
    outcome: MessageState | None = None
    """The outcome to match. Unlike ``state``, it follows a published message to its deliveries."""
    task: str = ""
    """The name of the Django task or durable task whose calls to match."""
    topics: tuple[str, ...] = ()
    """Topic patterns in the same syntax as in routes. A message must match at least one."""
    tasks: tuple[str, ...] = ()
    """The names of tasks whose work matches. A selection has either these or ``topics``.

    The work of a consumer task is its deliveries and its dead letters.
    """
    error: str = ""
    """Text that ``last_error`` or ``discard_reason`` must contain, ignoring case."""
    is_for_undo: bool = False
    """Whether ``error`` matches only whole words, and only the latest of the reasons for a discard."""
    with_delivery_errors: bool = False
    """Whether ``error`` also matches the last error of a message's deliveries."""
    since: datetime | None = None
    """Match messages that were enqueued at or after this time."""
    until: datetime | None = None
    """Match messages that were enqueued before this time."""
    with_sent: bool = False
    """Whether ``since`` and ``until`` also match the messages that were sent in that period."""
    aggregate_type: str = ""
    aggregate_id: str = ""
    message_ids: tuple[UUID, ...] = ()
    correlation_id: str = ""
    causation_id: str = ""
    numbers: str = ""
    """Match only the events that were sent with these numbers of a series, such as ``SERIES:3,7-9``."""
    source: str = ""
    """Match only the events that were received from this CloudEvents source."""
    event_id: str = ""
    """Match the received events to which their sender gave this id, and the message that has it itself."""
    index_tags: tuple[str, ...] = field(default=(), repr=False)
    """The blind index tags of a personal value, from ``tags_to_search()``. Never the value itself.
    """
    after: int = 0
    """Match only rows with a higher id. This resumes an oldest-first search that stopped early."""
    before: int = 0
    """Match only rows with a lower id. This resumes a newest-first search that stopped early."""
    cause: str = ""
    """Match only rows and dead letters whose last failure has this stored ``Cause``."""
    location: str = ""
    """Match only deliveries whose last exception was raised in this line, such as ``shop/tasks.py:42``."""
    moved_until: datetime | None = None
    """Match only dead letters that were moved to the table at or before this time. Other stores ignore it."""
    letter_keys: tuple[str, ...] = ()
    """Of the dead letters with ``message_ids``, match only those with one of these ``DeadLetter.key``.

    A plain message id matches all dead letters of that message.
    """
    except_ids: frozenset[UUID] = field(default=frozenset(), repr=False)
    """Skip the dead letters on a broker that have one of these message ids."""

    def messages(self, among: OutboxMessageQuerySet | None = None) -> OutboxMessageQuerySet:
        """Return the messages in ``among`` (by default, all messages) that match the filters."""
        found = (every_message() if among is None else among).filter(*self._conditions())
        if self.statuses:
            found = found.filter(status__in=self.statuses)
        if self.outcome is not None:
            found = with_outcome(self.outcome, found)
        return found if self.state is None else self.state.messages(found)

    def spans(self, pk: int) -> bool:
        """Return whether a primary key is between ``after`` and ``before``."""
        return self.after < pk and (not self.before or pk < self.before)

    @property
    def shown_state(self) -> MessageState | None:
        """Return the outcome or the state that is selected."""
        return self.outcome or self.state

    @property
    def _patterns(self) -> list[str]:
        """Return ``topics``, and the topic patterns of the calls of ``tasks``."""
        names = map(fitting_topic, self.tasks)
        return [
            *self.topics,
            *(it for name in names for it in patterns_of_task(name, *TASK_CONSUMERS)),
        ]

    @property
    def is_indexed(self) -> bool:
        """Return whether an index covers all filters, so that counting and paginating is cheap."""
        return not (
            self.topics
            or self.tasks
            or self.outcome
            or self.task
            or self.error
            or self.since
            or self.until
            or self.aggregate_type
            or self.aggregate_id
            or self.correlation_id
            or self.causation_id
            or self.numbers
            or self.source
            or self.event_id
            or self.state in (MessageState.BLOCKED, MessageState.OTHER_KIND, MessageState.RETRYING)
            or self.after
            or self.before
        )

    @property
    def index_order(self) -> tuple[str, ...]:
        """Return the ``order_by()`` arguments that list the selected messages in the order of an index.

        Pending states are listed in ascending order. Otherwise the newest messages come first.
        """
        if self.state is None or self.index_tags:
            return ("-id",)
        columns = (*self.state.index_order, "id")
        if self.state.status is Status.PENDING:
            return columns
        return tuple(f"-{column}" for column in columns)

    def search(
        self,
        *conditions: Q,
        among: OutboxMessageQuerySet | None = None,
        is_tried: bool = False,
        on_progress: Callable[[int], object] | None = None,
    ) -> MessageSearch:
        """Return a ``MessageSearch`` for the messages that match both the filters and ``conditions``.

        ``among`` limits the search to a queryset. Set ``is_tried`` if the conditions exclude the
        pending messages that no relay has claimed yet, so that a smaller index can be used.
        ``on_progress`` is called with the number of rows scanned so far.
        """
        among = every_message() if among is None else among
        wanted = self.messages(among).filter(*conditions)
        sources = self.sources(among, is_tried=is_tried)
        reads_headers = bool(self.index_tags)  # The tags of a mail can be in a header.
        return MessageSearch(
            wanted,
            sources,
            self.after,
            self.before or None,
            on_progress,
            reads_headers,
            reads_deliveries=bool(self.outcome) or self.with_delivery_errors,
            reads_aggregates=self.shown_state is MessageState.BLOCKED,
            candidates=() if sources else self._candidates(among),
        )

    def find(
        self,
        *conditions: Q,
        among: OutboxMessageQuerySet,
        most: int,
        seconds: float,
        newest_first: bool = False,
    ) -> FoundMessages:
        """Search ``among`` for up to ``most`` messages that match the filters and ``conditions``.

        No further query starts after ``seconds``. If the time runs out before the first match and
        the filter ``since`` or ``until`` is set, a second search scans only the rows of that
        period, again for ``seconds``. There is no second search if the filter ``after`` or
        ``before`` already limits the range of ids.
        """

        def run(selection: Selection) -> FoundMessages:
            found = FoundMessages(selection, [], None)
            search = selection.search(*conditions, among=among)
            for batch in search.batches(newest_first=newest_first, most=most, seconds=seconds):
                found.matches += batch.matches
                found.looked_to = batch.looked_to
            return found

        found = run(self)
        can_narrow = (self.since or self.until) and not (
            self.after or self.before or self.with_sent
        )
        if found.matches or found.looked_to is None or not can_narrow:
            return found
        after, before = rows_of_time(among.db, self.since, self.until)
        return run(replace(self, after=after, before=before or 0))

    def common_filter(
        self,
        using: str,
        *,
        time: str,
        error: str = "last_error",
        cause: str = "last_cause",
        of_tasks: Q | None = None,
    ) -> Q:
        """Return the filters that messages, deliveries and stored dead letters have in common.

        The keywords name the columns that hold the time for ``since`` and ``until``, the error and its cause.
        ``of_tasks`` matches the rows that belong to ``tasks`` although their topic does not say so.
        """
        found = of_tasks or Q()
        for pattern in self._patterns:
            found |= Q(topic__regex=pattern_regex(pattern))
        if self.task:
            found &= calls_task(self.task)
        if self.error:
            found &= self.has_error(error)
        if self.cause:
            found &= Q((cause, self.cause))
        if self.message_ids:
            found &= Q(message_id__in=self.message_ids)
        if self.since is not None:
            found &= Q((f"{time}__gte", as_parameter(self.since, connections[using])))
        if self.until is not None:
            found &= Q((f"{time}__lt", as_parameter(self.until, connections[using])))
        return found

    def delivery_filter(self, using: str) -> Q:
        """Return ``common_filter()`` for deliveries. Their times are those at which they finished."""
        consumers = destinations_of_tasks(self.tasks, using)
        of_tasks = Q(destination__in=consumers) if consumers else None
        return self.common_filter(using, time="finished_at", of_tasks=of_tasks)

    def selects(self, letter: DeadLetter) -> bool:
        """Return whether a dead letter matches the topic, task, error, cause, message id and time filters.

        The time filters apply to the time when the message was dead-lettered. All other filters are
        ignored.
        """
        given_up_at = letter.given_up_at
        patterns = self._patterns
        return (
            (
                not patterns
                or letter.task in self.tasks
                or any(matches(each, letter.topic) for each in patterns)
            )
            and self.error.lower() in letter.reason.lower()
            and self.cause in ("", letter.cause)
            and (not self.message_ids or letter.id in self.message_ids)
            and (
                not self.letter_keys
                or not {letter.key, str(letter.id)}.isdisjoint(self.letter_keys)
            )
            and letter.id not in self.except_ids
            and (self.since is None or (given_up_at is not None and given_up_at >= self.since))
            and (self.until is None or (given_up_at is not None and given_up_at < self.until))
        )

    def parts(self) -> Iterator[tuple[str, str, str]]:
        """Yield the name, label and value of each active filter, for display.

        For a search by a personal value, a placeholder is yielded instead of that value.
        """
        if self.shown_state is not None:
            yield "state", _("state"), str(self.shown_state.label)
        if self.task:
            yield "task", _("task"), self.task
        if self.statuses:
            yield "statuses", _("status"), _(" or ").join(sorted(self.statuses))
        if self.tasks:
            yield "tasks", _("task"), _(" or ").join(self.tasks)
        if self.topics:
            yield "topic", _("topic"), _(" or ").join(self.topics)
        if self.aggregate_type or self.aggregate_id:
            name = filter(None, (self.aggregate_type, self.aggregate_id))
            yield "aggregate", _("aggregate"), ":".join(name)
        if self.cause:
            yield "cause", _("cause"), self.cause
        if self.location:
            yield "location", _("raised at"), self.location
        if self.error:
            yield "error", _("error containing"), repr(self.error)
        if self.since is not None:
            yield (
                "since",
                _("enqueued or sent since") if self.with_sent else _("since"),
                with_zone(self.since),
            )
        if self.until is not None:
            yield "until", _("until"), with_zone(self.until)
        if self.message_ids:
            more = len(self.message_ids) - 3
            ids = ", ".join(map(str, self.message_ids[:3]))
            if more > 0:
                ids = _("%(ids)s and %(number)s more") % {"ids": ids, "number": f"{more:,}"}
            yield "id", _("message id"), ids
        if self.correlation_id:
            yield "correlation", _("correlation id"), self.correlation_id
        if self.causation_id:
            yield "causation", _("caused by"), self.causation_id
        if self.numbers:
            yield "numbers", _("numbers"), self.numbers
        if self.source:
            yield "source", _("source"), self.source
        if self.event_id:
            yield "event", _("event id"), self.event_id
        if self.index_tags:
            yield "tag", _("person"), _("the one whose value was searched for")
        if self.after:
            yield "after", _("newer than"), _("message no. %d") % self.after
        if self.before:
            yield "before", _("older than"), _("message no. %d") % self.before

    def describe(self) -> str:
        """Return a description of the filters as one line of text."""
        named = {"state", "statuses"}  # their values say what they are
        parts = [
            value if name in named else f"{label} {value}" for name, label, value in self.parts()
        ]
        return ", ".join(parts) or _("all messages")

    def as_options(self) -> list[str]:
        """Return the options with which a command applies these filters, apart from the status."""
        aggregate = self.aggregate_type
        if self.aggregate_id:
            aggregate += f":{self.aggregate_id}"
        options = [
            *(("--topic", each) for each in self.topics),
            *(("--task", each) for each in (self.task, *self.tasks)),
            ("--error", self.error),
            ("--since", self.since and as_utc(self.since).isoformat()),
            ("--until", self.until and as_utc(self.until).isoformat()),
            ("--aggregate", aggregate),
            ("--correlation-id", self.correlation_id),
            ("--numbers", self.numbers),
            *(("--id", str(each)) for each in self.message_ids),
        ]
        return [word for name, value in options if value for word in (name, value)] or ["--all"]

    def as_json(self) -> dict[str, Any]:
        """Return the active filters as JSON values, from which ``from_json()`` restores them."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        return {name: _json_value(value) for name, value in values.items() if value}

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> Selection:
        """Rebuild a ``Selection`` from the dictionary that ``as_json()`` returned."""
        readers: dict[str, Callable[[Any], Any]] = {
            "statuses": lambda names: frozenset(map(Status, names)),
            "state": MessageState,
            "outcome": MessageState,
            "topics": tuple,
            "tasks": tuple,
            "since": datetime.fromisoformat,
            "until": datetime.fromisoformat,
            "moved_until": datetime.fromisoformat,
            "message_ids": lambda ids: tuple(map(UUID, ids)),
            "index_tags": tuple,
            "letter_keys": tuple,
        }
        return cls(
            **{name: readers[name](v) if name in readers else v for name, v in values.items()}
        )

    @property
    def names_ids(self) -> bool:
        """Whether the operator has named messages by their id, or a call by its task's id."""
        return bool(self.message_ids or self.correlation_id)

    def has_error(self, column: str = "last_error") -> Q:
        """Return the filter for ``error``. Only the tables with a ``last_error`` store a discard's reason."""
        reason = self.error.removeprefix(DISCARD_LABEL)
        if not self.is_for_undo:
            in_error = Q((f"{column}__icontains", self.error))
            in_reason = Q(discard_reason__icontains=reason)
        else:
            words = rf"(?<!\w){re.escape(self.error)}(?!\w)"
            in_error = Q((f"{column}__iregex", words))
            # In a reason, "OPS-7.2" is one word.
            in_reason = Q(discard_reason__iregex=rf"(?<!\w[.-]){words}(?![.-]\w)")
            if reason != self.error:
                in_reason = Q(discard_reason__iexact=reason)
        return in_error | in_reason if column == "last_error" else in_error

    def listed_deliveries(self, ids: Collection[UUID], paused: Paused) -> QuerySet[Any]:
        """Return the deliveries of these messages for ``listed_among()``, if they match ``error``."""
        rows = worst_first(ids, outbox_alias(), paused)
        return rows.filter(self.has_error()) if self.error and self.with_delivery_errors else rows

    def _conditions(self) -> Iterator[Q]:
        """Yield a condition for each filter. Raise ``ValueError`` if a topic pattern is invalid."""
        common = replace(self, error="")
        if self.with_sent and self.since is not None:
            yield enqueued_or_sent(self.since, self.until)
            common = replace(common, since=None, until=None)
        yield common.common_filter(outbox_alias(), time="created_at")
        if self.error:
            has_error = self.has_error()
            if self.with_delivery_errors:
                has_error |= has_delivery(self.has_error(), self.outcome)
                if self.outcome in (None, MessageState.DEAD):
                    has_error |= has_dead_letter(self.has_error("reason"))
            yield has_error
        if self.index_tags:
            from django_outbox.operations.personal_data.index_tags import has_one_of

            yield has_one_of(self.index_tags)
        if self.numbers:
            yield has_numbers(self.numbers)
        if self.event_id:
            has_id = Q(event_id=self.event_id)
            with suppress(ValueError):
                has_id |= Q(message_id=UUID(self.event_id))
            yield has_id
        for name in ("aggregate_type", "aggregate_id", "correlation_id", "causation_id", "source"):
            if value := getattr(self, name):
                yield Q(**{name: value})

    def sources(
        self, messages: OutboxMessageQuerySet, *, is_tried: bool = False
    ) -> list[IndexRows]:
        """Return index ranges that contain all selected messages, or [] for a table scan."""
        if self.message_ids:
            rows = messages.filter(message_id__in=self.message_ids)
            return [IndexRows(rows, ("message_id",), is_by_id=False)]
        statuses = self.statuses or ({self.state.status} if self.state else set(MESSAGE_STATUSES))
        names = [name for name in ("aggregate_id", "correlation_id") if getattr(self, name)]
        if names:
            # Aggregate ids and correlation ids are indexed only for messages that are no longer
            # pending. Excluding empty ones is redundant, but it is the condition of the partial
            # index.
            settled = messages.exclude(status=Status.PENDING)
            for name in names:
                settled = settled.filter(**{name: getattr(self, name)}).exclude(**{name: ""})
            sources = [IndexRows(settled)] if statuses - {Status.PENDING} else []
            return sources + self._pending(messages) if Status.PENDING in statuses else sources
        if self.index_tags:
            from django_outbox.operations.personal_data.index_tags import stored_tags

            return [IndexRows(messages.filter(index_tag__in=stored_tags(self.index_tags)))]
        if Status.PUBLISHED in statuses:
            return []
        sources = []
        for status in sorted(statuses):
            if status is Status.PENDING:
                sources += self._pending(messages, is_tried=is_tried)
            else:
                # ``published_at IS NULL`` is redundant, but lets the index return the rows in id order.
                ended = messages.filter(status=status, published_at=None)
                sources.append(IndexRows(ended, MessageState.DEAD.index_order))
        return sources

    def _candidates(self, messages: OutboxMessageQuerySet) -> list[QuerySet[Any, Any]]:
        """Return queries for the primary keys of the messages that may have the outcome."""
        if self.outcome is None or (deliveries := candidates_for(self.outcome)) is None:
            return []
        first, *others = outbox_states(self.outcome)
        is_mixed = others or self.outcome is MessageState.PAUSED  # Some may not be parked yet.
        own = Selection(statuses=frozenset({first.status}), state=None if is_mixed else first)
        # Not a join: the planner misjudges the number of deliveries, and may read them for each message.
        pk = OutboxMessage.objects.filter(message_id=OuterRef("message_id")).values("pk")[:1]
        of_task = calls_task(self.task) if self.task else Q()
        found = [
            *(
                it.rows.order_by(*it.order).values_list("pk", flat=True)
                for it in own.sources(messages)
            ),
            deliveries.using(messages.db).filter(of_task).values_list(Subquery(pk), flat=True),
        ]
        if self.outcome is MessageState.DEAD:
            of_letter = OutboxMessage.objects.filter(is_message_of_letter()).values("pk")[:1]
            letters = dead_letters().using(messages.db)
            found.append(letters.values_list(Subquery(of_letter), flat=True))
        return found

    def _pending(
        self, messages: OutboxMessageQuerySet, *, is_tried: bool = False
    ) -> list[IndexRows]:
        pending, state = messages.pending(), self.state
        tried = IndexRows(
            pending.filter(attempts__gt=0), MessageState.RETRYING.index_order, is_by_id=False
        )
        if is_tried or state is MessageState.RETRYING:
            # A postponed message may have no attempts. It is then among those that are not due yet.
            # The ranges must not overlap, or a search would find a message twice.
            not_due = pending.filter(IS_DUE_LATER, attempts=0)
            if not is_tried:
                not_due = not_due.filter(WAITS_FOR_OUTAGE)
            return [IndexRows(not_due, MessageState.READY.index_order, is_by_id=False), tried]
        if state is MessageState.IN_FLIGHT:
            return [tried]
        if state is MessageState.READY:
            pending = pending.filter(IS_DUE)
        elif state is MessageState.PAUSED:
            pending = pending.paused()
        elif state is MessageState.SCHEDULED:
            pending = pending.filter(IS_DUE_LATER)
        return [IndexRows(pending, MessageState.READY.index_order, is_by_id=False)]


def _json_value(value: object) -> object:
    if isinstance(value, tuple | frozenset):
        return [str(each) for each in value]
    if isinstance(value, datetime):
        return as_utc(value).isoformat()
    return value if isinstance(value, int) else str(value)
