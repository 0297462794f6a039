"""The admin's lists: their filters in the address, and pages of a table that is too large to be counted."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, cast

from django import forms
from django.contrib.admin.views.main import ChangeList
from django.core.exceptions import ValidationError
from django.core.paginator import Paginator
from django.http import HttpRequest, QueryDict
from django.utils.functional import cached_property
from django.utils.translation import gettext_lazy as _

from django_outbox.event_types.registry import all_event_types
from django_outbox.models import OutboxMessageQuerySet
from django_outbox.operations.selection import FoundMessages, Selection
from django_outbox.operations.states import MessageState, with_state
from django_outbox.operations.stats import COUNTED
from django_outbox.routing import pattern_regex
from django_outbox.times import local

if TYPE_CHECKING:
    from django.db.models import QuerySet

    from django_outbox.models import OutboxMessage

    _Paginator = Paginator[Any]
else:
    _Paginator = Paginator

#: Seconds for which a list searches by unindexed columns; then it says how far it has come.
SECONDS = 3.0


class CappedPaginator(_Paginator):
    """Counts no further than ``COUNTED`` rows; what lies behind them is reached by filtering."""

    @cached_property
    def count(self) -> int:
        """How many rows there are, or ``COUNTED`` where there are more."""
        if isinstance(self.object_list, list):
            return len(self.object_list)
        rows = cast("QuerySet[Any]", self.object_list)
        return rows[:COUNTED].count()

    @property
    def is_capped(self) -> bool:
        """Whether there may be more rows than were counted."""
        return self.count >= COUNTED


# The filters in the address. The list, the confirmation page and the actions read the same text, so that an
# action takes what the list has shown.

#: The separator of tags in the query string; no tag contains it.
_BETWEEN_TAGS = ","
_TIMES = ["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S", "%Y-%m-%d %H:%M", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d"]


def _time_field(label: Any) -> forms.DateTimeField:
    widget = forms.DateTimeInput(attrs={"type": "datetime-local"}, format="%Y-%m-%dT%H:%M")
    return forms.DateTimeField(required=False, label=label, input_formats=_TIMES, widget=widget)


def _row_field() -> forms.IntegerField:
    return forms.IntegerField(required=False, min_value=0, max_value=2**63 - 1)


class FilterForm(forms.Form):
    """The query string of the list. Its times are in the current time zone."""

    state = forms.ChoiceField(required=False, choices=[("", ""), *MessageState.choices])
    topic = forms.CharField(
        required=False,
        max_length=255,
        label=_("Topic"),
        widget=forms.TextInput(attrs={"list": "outbox-topics", "placeholder": "invoice.*"}),
    )
    error = forms.CharField(required=False, max_length=255, label=_("Error contains"))
    since = _time_field(_("Created since"))
    until = _time_field(_("Created before"))
    aggregate = forms.CharField(required=False, max_length=360)
    correlation = forms.CharField(required=False, max_length=255)
    tag = forms.CharField(required=False, max_length=2000)
    after = _row_field()
    before = _row_field()

    def clean_topic(self) -> str:
        """A pattern, with the meaning that it has in routes."""
        pattern: str = self.cleaned_data["topic"]
        try:
            pattern_regex(pattern or "#")
        except ValueError as error:
            raise ValidationError(str(error)) from None
        return pattern

    def selection(self) -> Selection | None:
        """The messages that the address selects, or None where the form is not valid."""
        if not self.is_valid():
            return None
        clean = self.cleaned_data
        aggregate_type, aggregate_id = split_aggregate(clean["aggregate"])
        return Selection(
            state=MessageState(clean["state"]) if clean["state"] else None,
            topics=(clean["topic"],) if clean["topic"] else (),
            error=clean["error"],
            since=clean["since"],
            until=clean["until"],
            aggregate_type=aggregate_type,
            aggregate_id=aggregate_id,
            correlation_id=clean["correlation"],
            index_tags=tuple(tag for tag in clean["tag"].split(_BETWEEN_TAGS) if tag),
            after=clean["after"] or 0,
            before=clean["before"] or 0,
        )

    def filters(self) -> list[forms.BoundField]:
        """The fields that people fill in; the others come from links and from the search."""
        return [self[name] for name in ("topic", "error", "since", "until")]

    def carried(self) -> list[tuple[str, str]]:
        """The current filters that the form keeps in hidden inputs."""
        names = ("state", "aggregate", "correlation", "tag")
        return [(name, value) for name in names if (value := self.data.get(name))]

    @staticmethod
    def topics() -> list[str]:
        """The registered topics, to choose from."""
        return sorted({each.topic for each in all_event_types()})


def selection_in(query: str) -> Selection | None:
    """The messages that a query string selects; None where it cannot be read."""
    return FilterForm(QueryDict(query.lstrip("?"))).selection()


def query_string(selection: Selection, **changes: Any) -> str:
    """The query string that selects the same, with some of it changed; None takes a filter out."""
    aggregate = selection.aggregate_id
    if selection.aggregate_type or ":" in aggregate:
        aggregate = f"{selection.aggregate_type}:{aggregate}"
    params: dict[str, Any] = {
        "state": selection.state,
        "topic": "".join(selection.topics),
        "error": selection.error,
        "since": _as_input(selection.since),
        "until": _as_input(selection.until),
        "aggregate": aggregate,
        "correlation": selection.correlation_id,
        "tag": _BETWEEN_TAGS.join(selection.index_tags),
        "after": selection.after,
        "before": selection.before,
        **changes,
    }
    made = QueryDict(mutable=True)
    made.update({name: str(value) for name, value in params.items() if value})
    return f"?{made.urlencode()}"


def split_aggregate(text: str) -> tuple[str, str]:
    """Type and id out of ``type:id``. Of a bare id, or ``:id`` where it has a colon, any type."""
    kind, colon, rest = text.partition(":")
    return (kind, rest) if colon and rest else ("", text)


def _as_input(moment: datetime | None) -> str:
    return "" if moment is None else local(moment).strftime("%Y-%m-%dT%H:%M:%S")


# The list of messages.


class Keys(list[int]):
    """Primary keys, of which Django makes pages as of a queryset."""

    def _clone(self) -> Keys:
        return self


class MessageList(ChangeList):
    """One page of messages. Each statement reads a bounded number of rows, whatever lies in the table."""

    form: FilterForm
    selection: Selection
    found: FoundMessages | None
    """The messages, the newest first, where no index knows the list."""

    def get_filters_params(self, params: Any = None) -> dict[str, Any]:
        """The query parameters that are not ``FilterForm``'s. Django checks them by ``lookup_allowed``."""
        left = super().get_filters_params(params)
        return {name: value for name, value in left.items() if name not in FilterForm.base_fields}

    def get_queryset(
        self, request: HttpRequest, exclude_parameters: list[str | None] | None = None
    ) -> QuerySet[OutboxMessage]:
        """What the query string selects, in its own order. Any other look-up is refused by Django."""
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
        if selection.is_indexed:
            return selection.messages(messages).order_by(*selection.index_order)
        self.found = selection.find(
            among=messages, newest_first=True, most=COUNTED, seconds=SECONDS
        )
        if self.found.looked_to is None and self.found.selection is not selection:
            self.found.looked_to = self.found.selection.after or None
        return messages  # of which get_results takes a page of what was found

    def get_results(self, request: HttpRequest) -> None:
        """A page, and how many there are. The state is annotated to the rows of the page alone."""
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
        self.result_list = with_state(cast("OutboxMessageQuerySet", page))

    @property
    def this_page(self) -> dict[str, Any]:
        """Return what the action bar reads of a list, as if the list had only the current page."""
        rows = self.result_list
        return {"model_admin": self.model_admin, "result_list": rows, "result_count": len(rows)}

    @property
    def filters(self) -> str:
        """The query string that selects this list."""
        return query_string(self.selection)

    @property
    def further(self) -> str:
        """The query string that goes on where the search ended early; empty: all was looked through."""
        if self.found is None or self.found.looked_to is None:
            return ""
        return query_string(self.selection, before=self.found.looked_to)

    @property
    def looked_back_to(self) -> datetime | None:
        """When the last message was enqueued that was looked at, where the search ended early."""
        if self.found is None or self.found.looked_to is None:
            return None
        last = self.root_queryset.filter(pk=self.found.looked_to)
        return last.values_list("created_at", flat=True).first()

    @property
    def tabs(self) -> list[dict[str, Any]]:
        """A link for each state, which keeps the other filters."""
        states: list[MessageState | None] = [None, *MessageState]
        return [
            {
                "label": _("all") if state is None else state.label,
                "meaning": "" if state is None else state.meaning,
                "link": query_string(self.selection, state=state),
                "is_current": self.selection.state is state,
            }
            for state in states
        ]

    @property
    def parts(self) -> list[dict[str, str]]:
        """The filters beside the state, each with a link that takes it out."""
        return [
            {
                "label": label,
                "value": value,
                "without": query_string(self.selection, **{name: None}),
            }
            for name, label, value in self.selection.parts()
            if name != "state"
        ]
