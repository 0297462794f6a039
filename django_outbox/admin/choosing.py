"""The rows that an operator chooses for a bulk action, from the list to the confirmation.

An action on a whole list must not change rows that joined the list after the operator had seen the
confirmation page. That page therefore posts back what it has counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from django import forms
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db.models import Max, Q, QuerySet
from django.http import QueryDict
from django.utils.translation import gettext_lazy, ngettext

from django_outbox.models import Delivery
from django_outbox.operations.messages.task_names import task_of
from django_outbox.recovery.rules import Rule, Verb, ruled

#: The maximum number of rows that can be selected with checkboxes.
CHOSEN: Final = 1_000
#: The most ids of counted rows that a confirmation form posts back.
REMEMBERED: Final = 10_000
#: The maximum numbers of topics and messages that a confirmation page lists.
TOPICS, NAMED = 10, 20


class ReasonForm(forms.Form):
    """A form that asks for the reason for an action. The reason is stored in the audit log."""

    reason = forms.CharField(
        label=gettext_lazy("Reason"),
        max_length=500,
        help_text=gettext_lazy(
            "Other operators see the reason in the audit log. Do not include personal data."
        ),
        widget=forms.TextInput(attrs={"class": "vTextField", "autocomplete": "off"}),
    )


@dataclass(frozen=True, slots=True)
class Choice:
    """The rows with ``ids``, or else a whole list, which a subclass describes."""

    ids: tuple[int, ...] = ()
    last: int | None = None
    """The highest id when the confirmation page was shown, or None if it has not been shown yet."""
    total: int = 0
    """The number of rows for the progress bar, or 0 if the page has not counted all of them."""
    counted: tuple[int, ...] = ()
    """The ids that the confirmation page counted, unless there were too many."""

    @classmethod
    def posted(cls, form: QueryDict, *, is_whole_list: bool, **described: Any) -> Self:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        # The counted ids share one field, because Django limits the number of fields in a request.
        counted = str(form["counted"]).split(",") if form.get("counted") else []
        if len(counted) > REMEMBERED:
            raise BadRequest("The list of counted messages is too long.")
        return cls(
            () if is_whole_list else chosen_ids(form),
            row_id(form["up_to"]) if form.get("up_to") else None,
            row_id(form.get("total") or 0),
            tuple(map(row_id, counted)),
            **described,
        )

    def fields(self) -> Iterator[tuple[str, str]]:
        """Yield the hidden inputs (name, value) from which ``posted()`` restores this object."""
        yield from ((ACTION_CHECKBOX_NAME, str(each)) for each in self.ids)
        yield "up_to", "" if self.last is None else str(self.last)
        yield "total", str(self.total)
        yield "counted", ",".join(map(str, self.counted))

    def limited(self, table: QuerySet[Any]) -> Self:
        """Return the choice with ``last`` set, which leaves out the rows that are added from now on."""
        if self.last is not None:
            return self
        return replace(self, last=table.aggregate(last=Max("id"))["last"] or 0)

    def remembering(self, found: Sequence[int]) -> Self:
        """Return the choice with the ids that the confirmation page has found in the whole list."""
        if self.ids:
            return replace(self, total=0)
        known = tuple(found) if len(found) <= REMEMBERED else ()
        return replace(self, total=len(found), counted=known or self.counted)

    def plan(self, reason: str) -> dict[str, Any]:
        """Return the part of a bulk action's plan that is the same for every kind of row."""
        return {
            "reason": reason,
            "after": 0,
            "last": self.last,
            "total": len(self.ids) or self.total,
        }


#: The calls about which a confirmation asks, by their name in forms and plans.
_QUESTIONS: Final = {"interrupted": Rule.WARNS, "revoked": Rule.IF_NAMED}


@dataclass(frozen=True, slots=True)
class Preview:
    """The number of messages that an action would change, grouped by topic."""

    chosen: Choice
    """What was counted. The confirmation form posts this choice back to run the action."""
    by_topic: Counter[str]
    in_flight: int = 0
    others: int = 0
    """The number of individually selected messages whose status the action does not apply to."""
    has_rest: bool = False
    """Whether counting stopped early, so that the action cannot be confirmed yet."""
    interrupted: int = 0
    """The number of chosen calls that may already have had their effect."""
    revoked: int = 0
    """The number of chosen calls that the application has revoked."""
    is_mixed: bool = False
    """Whether some of those calls are left out unless the user asks. They are not in ``by_topic``."""
    included: str = ""
    """``interrupted`` or ``revoked``, if the action includes these calls because it has no others."""

    def with_questions(
        self, verb: Verb, rows: QuerySet[Delivery], name_of: Callable[[str], str] = str
    ) -> Preview:
        """Count the interrupted and the revoked calls separately. ``name_of`` gives a topic's key."""
        topics = rows.values_list("topic", flat=True)
        found = {
            name: Counter(map(name_of, topics.filter(ruled(verb, Delivery, rule))))
            for name, rule in _QUESTIONS.items()
        }
        rest = self.by_topic - found["interrupted"] - found["revoked"]
        included = "" if rest else next((name for name in found if found[name]), "")
        return replace(
            self,
            by_topic=found.get(included, rest),
            interrupted=found["interrupted"].total(),
            revoked=found["revoked"].total(),
            is_mixed=any(found[name] for name in found if name != included),
            included=included,
        )

    @property
    def number(self) -> int:
        """Return the number of messages that the action would change."""
        return self.by_topic.total()

    @property
    def topics(self) -> list[tuple[str, int]]:
        """Return the topics or tasks that have the most messages, each with its count."""
        return [(task_of(it) or it, number) for it, number in self.by_topic.most_common(TOPICS)]

    @property
    def other_topics(self) -> int:
        """Return the number of topics that are not listed in ``topics``."""
        return max(len(self.by_topic) - TOPICS, 0)


def answers_in(form: QueryDict) -> dict[str, bool]:
    """Return, for an action's plan, what it does with interrupted, revoked and forgotten work."""
    answers = {f"skips_{name}": not form.get(f"with_{name}") for name in _QUESTIONS}
    return answers | {"include_forgotten": bool(form.get("include_forgotten"))}


def skipped_by(plan: Mapping[str, Any], verb: Verb) -> Q:
    """Return a filter for the deliveries that the answers in the plan leave out."""
    rules = (rule for name, rule in _QUESTIONS.items() if plan.get(f"skips_{name}"))
    return ruled(verb, Delivery, *rules)


def with_skipped(done: str, others: int) -> str:
    """Add to the report of an action how many messages it has skipped because of their state."""
    text = ngettext(
        "%d is in another state and was skipped.",
        "%d are in other states and were skipped.",
        others,
    )
    return f"{done} {text % others}" if others else done


def chosen_ids(form: QueryDict) -> tuple[int, ...]:
    """Return the primary keys of the rows whose checkboxes were ticked in the posted form.

    Raise ``BadRequest`` if there are none, if there are more than ``CHOSEN``, or if one is invalid.
    """
    ids = tuple(map(row_id, form.getlist(ACTION_CHECKBOX_NAME)))
    if not 0 < len(ids) <= CHOSEN:
        raise BadRequest(f"Select between 1 and {CHOSEN} rows.")
    return ids


def row_id(text: object) -> int:
    """Parse a posted primary key or count, or raise ``BadRequest``."""
    try:
        number = int(str(text))
    except ValueError:
        raise BadRequest("The row id is not a number.") from None
    if not 0 <= number < 2**63:
        raise BadRequest("The row id is out of range.")
    return number
