"""Which messages? The filters that commands, the admin and the operations share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import reduce
from operator import or_
from uuid import UUID

from django.db import connections
from django.db.models import Q
from django.utils.translation import gettext as _

from django_outbox.consumers.dead_letters import DeadLetter
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_parameter
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet, Status
from django_outbox.operations.index_tags import has_one_of, stored_tags
from django_outbox.operations.search import IndexRows, Match, Search, rows_of_time
from django_outbox.operations.states import MessageState
from django_outbox.routing import matches, pattern_regex
from django_outbox.times import with_zone


def every_message() -> OutboxMessageQuerySet:
    """All messages, in the database that they are written to: no replica lags behind here."""
    return OutboxMessage.objects.using(outbox_alias())


@dataclass(slots=True)
class FoundMessages:
    """The result of a search with a time limit."""

    selection: Selection
    """The selection that was searched."""
    matches: list[Match]
    looked_to: int | None
    """The last row that was looked at, where others may come behind it; None: all were."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Filters on messages. A filter that is not given narrows nothing."""

    statuses: frozenset[Status] = frozenset()
    """Empty: whatever the status."""
    state: MessageState | None = None
    """Finer than a status."""
    topics: tuple[str, ...] = ()
    """Patterns, as in routes; one of them has to match."""
    error: str = ""
    """Contained in ``last_error``, whatever its case."""
    since: datetime | None = None
    """Enqueued at that time or later."""
    until: datetime | None = None
    """Enqueued before that time."""
    aggregate_type: str = ""
    aggregate_id: str = ""
    message_ids: tuple[UUID, ...] = ()
    correlation_id: str = ""
    index_tags: tuple[str, ...] = field(default=(), repr=False)
    """Tags of a person's value, from ``index_tags.tags_to_search``; never the value itself."""
    after: int = 0
    """Only rows with a higher id: where a search that ended early goes on, the oldest first."""
    before: int = 0
    """Only rows with a lower id: likewise, the newest first."""

    def messages(self, among: OutboxMessageQuerySet | None = None) -> OutboxMessageQuerySet:
        """The selected ones of these messages; by default of all."""
        found = (every_message() if among is None else among).filter(*self._conditions())
        if self.statuses:
            found = found.filter(status__in=self.statuses)
        return found if self.state is None else self.state.messages(found)

    @property
    def is_indexed(self) -> bool:
        """Whether an index serves the whole selection, so that ``messages`` can be counted and paginated."""
        return not (
            self.topics
            or self.error
            or self.since
            or self.until
            or self.aggregate_type
            or self.aggregate_id
            or self.correlation_id
            or self.state in (MessageState.BLOCKED, MessageState.OTHER_KIND)
            or self.after
            or self.before
        )

    @property
    def index_order(self) -> tuple[str, ...]:
        """The ordering of the index that serves the selection: the newest first, except for pending messages."""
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
    ) -> Search:
        """A search for the selected messages that meet the conditions, whatever lies in the table.

        ``is_tried`` says that the conditions exclude pending messages that were never tried.
        """
        among = every_message() if among is None else among
        wanted = self.messages(among).filter(*conditions)
        sources = self._sources(among, is_tried=is_tried)
        return Search(wanted, sources, self.after, self.before or None, on_progress)

    def find(
        self,
        *conditions: Q,
        among: OutboxMessageQuerySet,
        most: int,
        seconds: float,
        newest_first: bool = False,
    ) -> FoundMessages:
        """Search for up to ``most`` messages, beginning no query after ``seconds``.

        Where time runs out before the first match and ``since`` or ``until`` is given, a second search covers
        the rows of that period.
        """

        def run(selection: Selection) -> FoundMessages:
            found = FoundMessages(selection, [], None)
            search = selection.search(*conditions, among=among)
            for batch in search.batches(newest_first=newest_first, most=most, seconds=seconds):
                found.matches += batch.matches
                found.looked_to = batch.looked_to
            return found

        found = run(self)
        can_narrow = (self.since or self.until) and not (self.after or self.before)
        if found.matches or found.looked_to is None or not can_narrow:
            return found
        after, before = rows_of_time(among.db, self.since, self.until)
        return run(replace(self, after=after, before=before or 0))

    def selects(self, letter: DeadLetter) -> bool:
        """Whether the filters choose the letter. It has topic, error, time (of giving up) and id."""
        given_up_at = letter.given_up_at
        return (
            (not self.topics or any(matches(each, letter.topic) for each in self.topics))
            and self.error.lower() in letter.reason.lower()
            and (not self.message_ids or letter.id in self.message_ids)
            and (self.since is None or (given_up_at is not None and given_up_at >= self.since))
            and (self.until is None or (given_up_at is not None and given_up_at < self.until))
        )

    def parts(self) -> Iterator[tuple[str, str, str]]:
        """Each filter that is given: its name, label and value. A person's value is left out."""
        if self.state is not None:
            yield "state", _("state"), str(self.state.label)
        if self.statuses:
            yield "statuses", _("status"), _(" or ").join(sorted(self.statuses))
        if self.topics:
            yield "topic", _("topic"), _(" or ").join(self.topics)
        if self.aggregate_type or self.aggregate_id:
            name = filter(None, (self.aggregate_type, self.aggregate_id))
            yield "aggregate", _("aggregate"), ":".join(name)
        if self.error:
            yield "error", _("error containing"), repr(self.error)
        if self.since is not None:
            yield "since", _("since"), with_zone(self.since)
        if self.until is not None:
            yield "until", _("until"), with_zone(self.until)
        if self.message_ids:
            more = len(self.message_ids) - 3
            ids = ", ".join(map(str, self.message_ids[:3]))
            yield "id", _("message id"), ids if more <= 0 else f"{ids} and {more:,} more"
        if self.correlation_id:
            yield "correlation", _("correlation id"), self.correlation_id
        if self.index_tags:
            yield "tag", _("person"), _("the one whose value was searched for")
        if self.after:
            yield "after", _("newer than"), _("message no. %d") % self.after
        if self.before:
            yield "before", _("older than"), _("message no. %d") % self.before

    def describe(self) -> str:
        """The filters as one line of text."""
        named = {"state", "statuses"}  # their values say what they are
        parts = [
            value if name in named else f"{label} {value}" for name, label, value in self.parts()
        ]
        return ", ".join(parts) or _("all messages")

    def _conditions(self) -> Iterator[Q]:
        """Raises ``ValueError`` for what is no topic pattern."""
        if self.topics:
            yield reduce(or_, (Q(topic__regex=pattern_regex(pattern)) for pattern in self.topics))
        if self.error:
            yield Q(last_error__icontains=self.error)
        connection = connections[outbox_alias()]
        if self.since is not None:
            yield Q(created_at__gte=as_parameter(self.since, connection))
        if self.until is not None:
            yield Q(created_at__lt=as_parameter(self.until, connection))
        if self.message_ids:
            yield Q(message_id__in=self.message_ids)
        if self.index_tags:
            yield has_one_of(self.index_tags)
        for name in ("aggregate_type", "aggregate_id", "correlation_id"):
            if value := getattr(self, name):
                yield Q(**{name: value})

    def _sources(self, messages: OutboxMessageQuerySet, *, is_tried: bool) -> list[IndexRows]:
        """The rows of indexes that hold all selected messages; none where only the whole table does."""
        if self.message_ids:
            rows = messages.filter(message_id__in=self.message_ids)
            return [IndexRows(rows, ("message_id",), is_by_id=False)]
        statuses = self.statuses or ({self.state.status} if self.state else set(Status))
        names = [name for name in ("aggregate_id", "correlation_id") if getattr(self, name)]
        if names:
            # Aggregates and correlation ids are indexed once a message is settled. Excluding empty ones is
            # redundant, but it is the condition of the partial index.
            settled = messages.exclude(status=Status.PENDING)
            for name in names:
                settled = settled.filter(**{name: getattr(self, name)}).exclude(**{name: ""})
            sources = [IndexRows(settled)] if statuses - {Status.PENDING} else []
            return [*sources, self._pending(messages)] if Status.PENDING in statuses else sources
        if self.index_tags:
            return [IndexRows(messages.filter(index_tag__in=stored_tags(self.index_tags)))]
        if Status.PUBLISHED in statuses:
            return []
        return [
            self._pending(messages, is_tried=is_tried)
            if status is Status.PENDING
            # ``published_at IS NULL`` is redundant, but lets the index return the rows in id order.
            else IndexRows(
                messages.filter(status=status, published_at=None), MessageState.DEAD.index_order
            )
            for status in sorted(statuses)
        ]

    def _pending(self, messages: OutboxMessageQuerySet, *, is_tried: bool = False) -> IndexRows:
        pending, state = messages.pending(), self.state
        if is_tried or state in (MessageState.RETRYING, MessageState.IN_FLIGHT):
            tried = pending.filter(attempts__gt=0)
            return IndexRows(tried, MessageState.RETRYING.index_order, is_by_id=False)
        if state is MessageState.READY:
            pending = pending.filter(available_at__lte=DatabaseNow())
        elif state is MessageState.SCHEDULED:
            pending = pending.filter(available_at__gt=DatabaseNow())
        return IndexRows(pending, MessageState.READY.index_order, is_by_id=False)
