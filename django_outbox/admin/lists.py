"""The list of messages and its filters, which never read the whole table."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlencode

from django import forms
from django.contrib.admin.views.main import ChangeList
from django.core.exceptions import ValidationError
from django.db import connections
from django.db.models import Subquery
from django.http import HttpRequest, QueryDict
from django.utils.functional import cached_property
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.badges import note_outcomes
from django_outbox.admin.tabs import Tab, TabState, message_tabs
from django_outbox.causes import CAUSE_LENGTH
from django_outbox.conf import outbox_settings
from django_outbox.databases.features import uses_sql
from django_outbox.event_types.registry import all_event_types
from django_outbox.foundation.logs.times import TimeField, local
from django_outbox.messages.routing import form_problem, pattern_regex
from django_outbox.models import OutboxMessageQuerySet
from django_outbox.operations.dead_letters.queues import uses_table
from django_outbox.operations.dead_letters.table import end_handled
from django_outbox.operations.messages.counts import MessageCounter
from django_outbox.operations.messages.outcomes import OUTCOMES, has_outcomes
from django_outbox.operations.messages.selection import YEARS, FoundMessages, Selection
from django_outbox.operations.messages.states import OUTBOX_STATES, MessageState, with_state
from django_outbox.operations.monitoring.figures import COUNTED, Count

if TYPE_CHECKING:
    from django.db.models import QuerySet

    from django_outbox.models import OutboxMessage

#: The time limit in seconds for a search by unindexed columns. The list then says how far it has
#: searched.
SECONDS = 3.0


# The filters in the URL. The list, the confirmation page and the actions all parse the same query
# string, so that an action applies to the messages that the list showed.

#: The separator between blind index tags in the query string. No tag contains it.
_BETWEEN_TAGS = ","
_TIMES = ["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S", "%Y-%m-%d %H:%M", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d"]


def _validate_year(moment: datetime) -> None:
    if moment.year not in YEARS:
        text = _("Enter a time between the years %(first)d and %(last)d.")
        raise ValidationError(text, "year", {"first": YEARS[0], "last": YEARS[-1]})


def _time_field(label: Any) -> forms.DateTimeField:
    widget = forms.DateTimeInput(attrs={"type": "datetime-local"}, format="%Y-%m-%dT%H:%M")
    return TimeField(
        required=False,
        label=label,
        input_formats=_TIMES,
        widget=widget,
        validators=[_validate_year],
    )


def _row_field() -> forms.IntegerField:
    return forms.IntegerField(required=False, min_value=0, max_value=2**63 - 1)


class FilterForm(forms.Form):
    """The filters in the message list's query string. Times are in the current time zone."""

    state = forms.ChoiceField(
        required=False, choices=[("", ""), *((it.value, it.label) for it in OUTCOMES)]
    )
    outbox = forms.BooleanField(required=False)
    """Whether ``state`` and ``error`` apply only to the outbox row, and not to its deliveries."""
    undo = forms.BooleanField(required=False)
    """Whether ``error`` is the reason of one discard."""
    task = forms.CharField(required=False, max_length=255, label=_("Task's full name"))
    topic = forms.CharField(
        required=False,
        max_length=4000,
        label=_("Topic"),
        widget=forms.TextInput(attrs={"list": "outbox-topics", "placeholder": "invoice.*"}),
    )
    error = forms.CharField(required=False, max_length=255, label=_("Error contains"))
    since = _time_field(_("Created since"))
    until = _time_field(_("Created before"))
    aggregate = forms.CharField(required=False, max_length=360)
    correlation = forms.CharField(required=False, max_length=255)
    causation = forms.CharField(required=False, max_length=255)
    source = forms.CharField(required=False, max_length=2000, label=_("Received from"))
    event = forms.CharField(required=False, max_length=2000)
    tag = forms.CharField(required=False, max_length=2000)
    unmatched = forms.BooleanField(required=False)
    after = _row_field()
    before = _row_field()

    def clean_topic(self) -> str:
        """Validate the topic as patterns with spaces between them, in the same syntax as in routes."""
        patterns: str = self.cleaned_data["topic"]
        try:
            for each in patterns.split():
                pattern_regex(each)
        except ValueError as error:
            raise ValidationError(str(error)) from None
        return patterns

    def clean_task(self) -> str:
        """Validate the task as a name that a topic can contain."""
        name: str = self.cleaned_data["task"]
        if name and form_problem(name):
            raise ValidationError(_("Enter the full name of one task."))
        return name

    def selection(self) -> Selection | None:
        """Return the ``Selection`` that the filters describe.

        Return None if the form is invalid, or if the list is the result of a search that found nothing.
        """
        if not self.is_valid() or self.cleaned_data["unmatched"]:
            return None
        clean = defaultdict(str, self.cleaned_data)  # A subclass may lack fields.
        aggregate_type, aggregate_id = split_aggregate(clean["aggregate"])
        state = MessageState(clean["state"]) if clean["state"] else None
        follows = "outbox" in self.fields and not clean["outbox"] and has_outcomes()
        if state and not follows and state not in OUTBOX_STATES:
            return None
        return Selection(
            state=None if follows else state,
            outcome=state if follows else None,
            with_delivery_errors=follows and bool(clean["error"]),
            is_for_undo=bool(clean["undo"]),
            task=clean["task"],
            topics=tuple(clean["topic"].split()),
            error=clean["error"],
            since=clean["since"],
            until=clean["until"],
            aggregate_type=aggregate_type,
            aggregate_id=aggregate_id,
            correlation_id=clean["correlation"],
            causation_id=clean["causation"],
            source=clean["source"],
            event_id=clean["event"],
            index_tags=tuple(tag for tag in clean["tag"].split(_BETWEEN_TAGS) if tag),
            after=clean["after"] or 0,
            before=clean["before"] or 0,
        )

    def filters(self) -> list[forms.BoundField]:
        """Return the visible filter fields. The other fields are set by links and by the search."""
        names = ["topic", "task", "error", "since", "until"]
        if outbox_settings().celery.receive_from or self.data.get("source"):
            names.insert(1, "source")
        return [self[name] for name in names]

    def carried(self) -> list[tuple[str, str]]:
        """Return the name and value of each active filter that has no visible field, for the form's
        hidden inputs.

        ``after`` and ``before`` are left out, so that submitting the form starts a new search.
        """
        names = ("state", "outbox", "aggregate", "correlation", "causation", "event", "tag")
        return [(name, value) for name in names if (value := self.data.get(name))]

    @staticmethod
    def topics() -> list[str]:
        """Return the registered topics, which the topic field offers as suggestions."""
        return sorted({each.topic for each in all_event_types()})


class LetterForm(FilterForm):
    """The filters of dead letters, and the queue or the one dead letter that a URL names."""

    queue = forms.CharField(required=False)
    id = forms.UUIDField(required=False)
    name = forms.CharField(required=False, label=_("Name contains"))
    cause = forms.CharField(required=False, max_length=CAUSE_LENGTH, label=_("Cause"))
    aggregate = forms.CharField(required=False, max_length=360, label=_("Aggregate"))
    since = _time_field(_("Dead since"))
    until = _time_field(_("Dead before"))
    state = outbox = task = correlation = causation = source = event = tag = before = None  # type: ignore[assignment]  # Removes the fields.

    def selection(self) -> Selection | None:
        """Return the selection that the filters describe, or None if one of them is invalid."""
        found = super().selection()
        return found and replace(found, cause=self.cleaned_data["cause"])

    def filters(self) -> list[forms.BoundField]:
        """Return the visible filter fields of the table of all dead letters."""
        return [self[name] for name in ("name", "error", "topic", "aggregate", "since")]


def selection_in(query: str) -> Selection | None:
    """Return the ``Selection`` that a query string of the message list describes, or None if a
    filter is invalid.
    """
    return FilterForm(QueryDict(query.lstrip("?"))).selection()


def query_string(selection: Selection, **changes: Any) -> str:
    """Return the query string, including its ``?``, with which the message list shows this
    selection.

    ``changes`` overrides query parameters. A value of None removes that parameter.
    """
    return f"?{urlencode(query_parameters(selection, **changes))}"


def aggregate_query(message: OutboxMessage) -> str:
    """Return the query string that lists all messages of this message's aggregate."""
    from django_outbox.operations.messages.selection import Selection

    return query_string(
        Selection(aggregate_type=message.aggregate_type, aggregate_id=message.aggregate_id),
        source=message.source,
    )


def query_parameters(selection: Selection, **changes: Any) -> dict[str, str]:
    """Return the parameters of ``query_string()``."""
    aggregate = selection.aggregate_id
    if selection.aggregate_type or ":" in aggregate:
        aggregate = f"{selection.aggregate_type}:{aggregate}"
    params: dict[str, Any] = {
        "state": selection.shown_state,
        "outbox": int(selection.state is not None and has_outcomes()),
        "task": selection.task,
        "topic": " ".join(selection.topics),
        "error": selection.error,
        "undo": int(selection.is_for_undo),
        "cause": selection.cause,
        "since": _as_input(selection.since),
        "until": _as_input(selection.until),
        "aggregate": aggregate,
        "correlation": selection.correlation_id,
        "causation": selection.causation_id,
        "source": selection.source,
        "event": selection.event_id,
        "tag": _BETWEEN_TAGS.join(selection.index_tags),
        "after": selection.after,
        "before": selection.before,
        **changes,
    }
    return {name: str(value) for name, value in params.items() if value}


def split_aggregate(text: str) -> tuple[str, str]:
    """Split ``type:id`` at the first colon, and return the aggregate's type and id.

    For a plain id, the type is an empty string. An id that contains a colon can be written as
    ``:id``.
    """
    kind, colon, rest = text.partition(":")
    return (kind, rest) if colon and rest else ("", text)


def _as_input(moment: datetime | None) -> str:
    return "" if moment is None else local(moment).replace(tzinfo=None).isoformat("T", "seconds")


# The list of messages.


class Keys(list[int]):
    """A list of primary keys that Django's change list can paginate like a queryset."""

    def _clone(self) -> Keys:
        return self


class MessageList(ChangeList):
    """The change list for messages. Each of its queries reads a limited number of rows."""

    form: FilterForm
    selection: Selection
    found: FoundMessages | None
    """The result of the table scan, newest first, or None if an index covers the filters."""
    tabs: list[Tab]
    finer_states: list[Tab]
    """The states by which the current tab can be filtered."""

    def get_filters_params(self, params: Any = None) -> dict[str, Any]:
        """Return the parameters that ``FilterForm`` does not handle, for Django to validate."""
        left = super().get_filters_params(params)
        return {name: value for name, value in left.items() if name not in FilterForm.base_fields}

    def get_queryset(
        self, request: HttpRequest, exclude_parameters: list[str | None] | None = None
    ) -> QuerySet[OutboxMessage]:
        """Return the messages that the query string selects. Django rejects any other lookups."""
        self.get_filters(request)
        self.filter_specs, self.has_filters, self.has_active_filters = [], False, False
        self.clear_all_filters_qs = "?"
        self.form = FilterForm(request.GET)
        selection = self.form.selection()
        self.selection = selection or Selection()
        self.found = None
        messages = cast("OutboxMessageQuerySet", self.root_queryset)
        if selection is None:
            return messages.none()
        if uses_table():
            end_handled(messages.db)
        if selection.is_indexed:
            return selection.messages(messages).order_by(*selection.index_order)
        self.found = selection.find(
            among=messages, newest_first=True, most=COUNTED, seconds=SECONDS
        )
        if self.found.looked_to is None and self.found.selection is not selection:
            self.found.looked_to = self.found.selection.after or None
        return messages  # of which get_results takes a page of what was found

    def get_results(self, request: HttpRequest) -> None:
        """Load the current page and the result count. Compute states only for that page's rows."""
        messages = self.queryset
        if self.found is not None:
            # Django paginates the primary keys; then the rows of one page are fetched.
            keys = Keys(sorted((match.id for match in self.found.matches), reverse=True))
            self.queryset = cast("QuerySet[OutboxMessage]", keys)
        super().get_results(request)
        page = self.result_list
        if self.found is not None:
            self.queryset = messages
            page = messages.filter(pk__in=list(cast("Keys", page))).order_by("-id")
            if self.found.looked_to is not None and uses_sql(connections[messages.db]):
                page = page.annotate(looked_back_to=Subquery(self._last_scanned()[:1]))
        self.result_list = with_state(cast("OutboxMessageQuerySet", page))
        note_outcomes(self.result_list, self.selection)

    @property
    def this_page(self) -> dict[str, Any]:
        """Return the template context for Django's action bar, with a result count of only this
        page's rows.
        """
        rows = self.result_list
        return {"model_admin": self.model_admin, "result_list": rows, "result_count": len(rows)}

    @property
    def searched_value(self) -> str:
        """Return the bare id by which the list is filtered. The same value may be in other payloads."""
        selection = self.selection
        aggregate_id = "" if selection.aggregate_type else selection.aggregate_id
        value = aggregate_id or selection.correlation_id or selection.event_id
        return value or selection.causation_id

    @property
    def filters(self) -> str:
        """Return the query string of the list's current filters, without the page number."""
        return query_string(self.selection)

    @property
    def further(self) -> str:
        """Return the query string that continues the search among older messages, if it stopped at
        its limit of time or matches.

        Return an empty string if the search was complete.
        """
        if self.found is None or self.found.looked_to is None:
            return ""
        return query_string(self.selection, before=self.found.looked_to)

    @cached_property
    def looked_back_to(self) -> datetime | None:
        """Return the creation time of the oldest message that an incomplete search has scanned, or
        None if the search was complete.
        """
        if self.found is None or self.found.looked_to is None:
            return None
        with_page = (getattr(each, "looked_back_to", None) for each in self.result_list)
        return next(with_page, None) or self._last_scanned().first()

    def _last_scanned(self) -> QuerySet[Any, datetime]:
        last = self.root_queryset.filter(pk=self.found and self.found.looked_to)
        return last.values_list("created_at", flat=True)

    def count_tabs(self) -> None:
        """Fill ``tabs`` and ``finer_states``. Their links and their counts keep the other filters."""
        shown = self.selection.shown_state
        main = list(message_tabs())
        finer = message_tabs()[self._current_tab]
        if shown not in (self._current_tab, *finer):  # The dashboard links to "other kind".
            finer.append(shown)
        links = {it: query_string(self.selection, state=it, outbox=None) for it in main + finer}
        selections = {state: selection_in(link) for state, link in links.items()}
        own = self.form.selection()
        others = [each for each in selections.values() if each and each != own]
        counts: dict[Selection | None, Count] = {}
        counts.update(zip(others, self._counter.counts(others), strict=True))
        counts[own] = Count(self.result_count, bool(self.further) or self.result_count >= COUNTED)

        def tab(state: TabState, *, is_current: bool) -> Tab:
            count = counts.get(selections[state])
            if state is None:
                return Tab("all", _("all"), links[state], count, is_current)
            meaning = state.meaning if has_outcomes() else state.meaning_in_outbox
            return Tab(state.value, state.label, links[state], count, is_current, meaning)

        self.tabs = [tab(each, is_current=each == self._current_tab) for each in main]
        self.finer_states = [tab(each, is_current=each == shown) for each in finer]

    @cached_property
    def _current_tab(self) -> TabState:
        shown = self.selection.shown_state
        return next((tab for tab, finer in message_tabs().items() if shown in (tab, *finer)), None)

    @cached_property
    def _counter(self) -> MessageCounter:
        return MessageCounter(cast("OutboxMessageQuerySet", self.root_queryset))

    @cached_property
    def unlisted_letters(self) -> Count:
        """Return the number of stored dead letters that the tab Dead cannot list."""
        return self._counter.unlisted_letters()

    @property
    def may_omit_queued(self) -> bool:
        """Return whether the dashboard may count more due or dead messages, because it asks the brokers."""
        has_left = any(it.state == "published" and it.count != Count(0) for it in self.tabs)
        return has_left and self.selection.shown_state in (None, "waiting", "ready", "dead")

    @property
    def follows_consumers(self) -> bool:
        """Return whether a consumer's failure can move a message to another tab."""
        return has_outcomes()

    @property
    def parts(self) -> list[dict[str, str]]:
        """Return the active filters other than the state, each with a link that removes it."""
        parts = list(self.selection.parts())
        if self.selection.state is not None and has_outcomes():
            parts.append(("outbox", str(_("state")), str(_("in the outbox, before any consumer"))))
        return [
            {
                "label": label,
                "value": value,
                "without": query_string(self.selection, **{name: None}),
            }
            for name, label, value in parts
            if name != "state"
        ]
