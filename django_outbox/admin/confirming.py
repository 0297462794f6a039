"""The one flow in which the admin requeues, discards, restores or replays work.

A list posts what the operator has chosen. The confirmation page previews the action and asks for a
reason. The action is then applied in steps, as described in bulk.py. The list of messages, the lists
of deliveries and the lists of dead letters each have a ``Flow`` that says which work their form means.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final, NamedTuple, Protocol
from uuid import uuid4

from django.http import HttpRequest, HttpResponse, QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext, ngettext_lazy

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.bulk import BulkAction
from django_outbox.admin.choosing import NAMED, ReasonForm
from django_outbox.databases import database_for
from django_outbox.deliveries.recovery.rules import Rule, ruled
from django_outbox.models import AuditEntry, AuditOutcome, Delivery, OutboxMessageQuerySet
from django_outbox.operations.bulk import Step
from django_outbox.operations.messages.changes import (
    DISCARD,
    REPLAY,
    REQUEUE,
    RESTORE,
    Action,
    Changed,
    count_reasons,
)
from django_outbox.operations.messages.forgotten import (
    Include,
    discarded_text,
    forgotten_text,
    partly_text,
)
from django_outbox.operations.messages.replay_order import out_of_order_text
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.warnings import count_out_of_order, warnings_about

#: The maximum number of topics that a confirmation page lists.
_TOPICS: Final = 10
#: The calls about which a confirmation asks, by their name in forms and plans.
_QUESTIONS: Final = {"interrupted": Rule.WARNS, "revoked": Rule.IF_NAMED}
#: The counts that a plan adds up, apart from the two that the audit log's entry has itself.
_COUNTS: Final = ("in_flight", "forgotten", "discarded", "partly", "handled", "refused", "passed")
#: The number of chunks of calls that a confirmation page decrypts for its warnings.
_WARNED_CHUNKS: Final = 2
#: Seconds for which a confirmation page inspects single messages to name their consumers.
AUDIENCE_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class AdminAction:
    """An action, together with the texts that the admin shows for it."""

    action: Action
    title: Promise
    effect: Promise
    done: Promise
    """The success message, with a placeholder for the number of changed messages."""
    offered_on: frozenset[MessageState]
    """The states for which a message's page and the list of messages offer the action."""

    @property
    def name(self) -> str:
        """Return the action's name, which is also the prefix of its permission's name."""
        return self.action.name

    @property
    def slug(self) -> str:
        """Return the action's name in URLs."""
        return self.action.verb.value

    @property
    def is_dangerous(self) -> bool:
        """Whether the action keeps work from being done, so that its buttons are red."""
        return self.action is DISCARD

    def is_offered_on(self, state: MessageState | None) -> bool:
        """Return whether the action is offered for messages with this state."""
        return state in self.offered_on


ACTIONS: Final = {
    each.slug: each
    for each in (
        AdminAction(
            REQUEUE,
            gettext_lazy("Requeue"),
            gettext_lazy(
                "Dead messages become pending again, and their attempt count is reset. Messages"
                " that are waiting for a retry are retried now. Fix the cause first, or the"
                " messages will fail again."
            ),
            ngettext_lazy("%d message requeued.", "%d messages requeued."),
            frozenset({MessageState.DEAD, MessageState.RETRYING}),
        ),
        AdminAction(
            DISCARD,
            gettext_lazy("Discard"),
            gettext_lazy(
                "You can restore a discarded message until it is pruned, unless it is a revoked"
                " call. The reason is stored with it."
            ),
            ngettext_lazy("%d message discarded.", "%d messages discarded."),
            frozenset({MessageState.DEAD, MessageState.WAITING, *MessageState.WAITING.parts}),
        ),
        AdminAction(
            RESTORE,
            gettext_lazy("Restore"),
            gettext_lazy(
                "These discarded messages will run after all, however long ago they were discarded. A"
                " scheduled message or retry keeps its time, and a call does not run after its expiry."
                " Messages that have expired, were stopped, or were cancelled or revoked by the"
                " application stay discarded."
            ),
            ngettext_lazy("%d message restored.", "%d messages restored."),
            frozenset({MessageState.DISCARDED}),
        ),
        AdminAction(
            REPLAY,
            gettext_lazy("Replay"),
            gettext_lazy(
                "The messages are delivered again with their original message ids."
                " A replayed Celery task runs again, so a filter includes Celery tasks only if"
                " it selects them by message id, correlation id or topic. The calls of durable tasks"
                " are skipped."
            ),
            ngettext_lazy("%d message replayed.", "%d messages replayed."),
            frozenset({MessageState.PUBLISHED, MessageState.HANDLED}),
        ),
    )
}


def offered_actions(
    admin: MessagesAdmin, request: HttpRequest, state: MessageState | None
) -> list[AdminAction]:
    """Return the actions that the user may apply to messages in this state. None allows no action."""
    return [
        action
        for action in ACTIONS.values()
        if action.is_offered_on(state) and admin.may(request, action.name)
    ]


class Chosen(Protocol):
    """The work that a list has posted."""

    def fields(self) -> Iterable[tuple[str, str]]:
        """Yield the hidden inputs (name, value) with which the confirmation posts it again."""


@dataclass(slots=True)
class Confirmation:
    """What the confirmation page shows."""

    chosen: Chosen
    """What was counted. The form posts it back, so that the action changes nothing else."""
    counts: Changed
    by_topic: Counter[str]
    """The messages that would be changed."""
    audience: Audience
    parts: list[tuple[object, object]] = field(default_factory=list)
    """The label and the value of each filter."""
    warnings: list[str] = field(default_factory=list)
    named: list[tuple[str, str, str]] = field(default_factory=list)
    """The aggregate, the name and the URL of the first few messages."""
    has_rest: bool = False
    """Whether counting stopped early, so that the action cannot be confirmed yet."""
    has_unread: bool = False
    """Whether only the start of a broker's queue was checked for forgotten messages."""
    is_out_of_order: bool = False
    """Whether a restore runs an event after a later one, which the operator must accept."""
    interrupted: int = 0
    revoked: int = 0
    included: str = ""
    """``interrupted`` or ``revoked``, if the action includes these calls because it has no others."""
    has_left_out_calls: bool = False
    """Whether ``named`` would include calls that the action leaves out."""
    narrow: Callable[[str], Iterable[tuple[str, str]]] | None = None
    """A function that returns the hidden inputs which choose only the discard with a given note."""
    context: dict[str, Any] = field(default_factory=dict)
    """What only this list adds to the page."""

    def add_deliveries(
        self, messages: OutboxMessageQuerySet, deliveries: SelectedDeliveries
    ) -> None:
        """Add the consumers of the deliveries, and the risks of running them and the outbox rows."""
        if deliveries.action is not DISCARD:
            self._add_risks(messages, deliveries)
        accepted = Consent(
            interrupted=self.included == "interrupted", revoked=self.included == "revoked"
        )
        changed = replace(deliveries, consent=accepted).changeable()
        with database_for(changed.db).reading_many():
            self.audience.add_deliveries(deliveries.action.verb, changed)

    def _add_risks(self, messages: OutboxMessageQuerySet, deliveries: SelectedDeliveries) -> None:
        """Add the warnings, and count the interrupted and revoked calls, which the other numbers must not include."""
        # The warnings cover all work that the operator can still include.
        risky = replace(deliveries, consent=Consent(Include.ALL, interrupted=True, revoked=True))
        self.warnings += warnings_about(risky.action, messages, risky, max_chunks=_WARNED_CHUNKS)
        if risky.action is RESTORE:
            self.is_out_of_order |= bool(count_out_of_order(RESTORE, messages, risky))
            discarded = (messages.filter(RESTORE.takes), risky.changeable())
            self.audience.discards.update(count_reasons(*discarded))
        topics = deliveries.applicable().values_list("topic", flat=True)
        found = {
            name: Counter(topics.filter(ruled(deliveries.action.verb, Delivery, rule)))
            for name, rule in _QUESTIONS.items()
        }
        self.interrupted = found["interrupted"].total()
        self.revoked = found["revoked"].total()
        if not self.number:
            self.included = next((name for name in found if found[name]), "")
        if self.included:
            self.by_topic = found[self.included]
            self.counts += Changed(self.by_topic.total())
        self.has_left_out_calls = any(found[name] for name in found if name != self.included)

    @property
    def number(self) -> int:
        """Return the number of messages that the action would change."""
        return self.counts.changed

    @property
    def can_continue(self) -> bool:
        """Return whether the form could change anything, possibly after another question."""
        counts = self.counts
        is_open = self.has_rest or self.has_unread
        can_include = counts.forgotten or counts.passed
        return bool(is_open or counts.changed or can_include or counts.partly or counts.handled)

    @property
    def discards(self) -> list[tuple[str, int, list[tuple[str, str]]]]:
        """Return the note and the number of the largest discards that are undone, and how to choose each."""
        reasons = self.audience.discards
        found = []
        for note, number in reasons.most_common(NAMED):
            fits_filter = 0 < len(note) <= 255
            narrow = self.narrow if fits_filter and len(reasons) > 1 else None
            found.append((note, number, list(narrow(note)) if narrow else []))
        return found

    @property
    def other_discards(self) -> int:
        """Return the number of undone discards whose note is not listed in ``discards``."""
        return sum(number for _note, number in self.audience.discards.most_common()[NAMED:])

    @property
    def topics(self) -> list[tuple[str, int]]:
        """Return the topics or tasks that have the most messages, each with its count."""
        return self._by_name().most_common(_TOPICS)

    @property
    def other_topics(self) -> int:
        """Return the number of topics that are not listed in ``topics``."""
        return max(len(self._by_name()) - _TOPICS, 0)

    def _by_name(self) -> Counter[str]:
        names = Counter[str]()
        for topic, number in self.by_topic.items():
            names[task_of(topic) or topic] += number
        return names


class Start(NamedTuple):
    """What a confirmed action stores before it changes anything."""

    plan: dict[str, Any]
    """It is stored, so the keys must keep their meaning."""
    logged: Selection | str
    write_admin_log: Callable[[], object]


class Flow[C: Chosen](BulkAction):
    """An action on the work of one kind of list. Its ``name`` is also that of its permission."""

    admin: MessagesAdmin
    #: The first word of the action's code in the audit log.
    subject: ClassVar[str]

    def __init__(self, admin: MessagesAdmin, request: HttpRequest, slug: str) -> None:
        super().__init__(admin, request, f"{self.subject}.{slug}")
        self.name = ACTIONS[slug].name

    @abstractmethod
    def preview(self, action: AdminAction, chosen: C, audience: Audience) -> Confirmation:
        """Count what the action would change now, if the operator accepts no risk."""

    @abstractmethod
    def prepare(self, action: AdminAction, chosen: C, reason: str, consent: Consent) -> Start:
        """Describe the confirmed work for ``work()`` and for the logs."""

    def action_in(self, plan: Mapping[str, Any]) -> AdminAction:
        """Return the action that a stored plan carries out."""
        return ACTIONS[plan.get("action", self.name)]

    def is_permitted(self) -> bool:
        """Return whether the user has the permission for this action on outbox messages."""
        return self.admin.may(self.request, self.name)

    def respond(
        self, action: AdminAction, chosen: C, back: str, *, needs_reason: bool = True
    ) -> HttpResponse:
        """Show the confirmation page, or start the action if the request confirms it."""
        posted = self.request.POST
        form = ReasonForm(posted if "confirmed" in posted else None)
        form.fields["reason"].required = needs_reason
        if not form.is_valid():
            return self.confirmation_page(action, chosen, back, form)
        reason = form.cleaned_data["reason"]
        answers = {} if action.is_dangerous else _answers_in(posted)
        plan, logged, write = self.prepare(action, chosen, reason, consent_in(answers))
        plan = {"reason": reason, "after": 0} | plan | answers
        return self.start(plan, logged, reason=reason, back=back, write_admin_log=write)

    def confirmation_page(
        self, action: AdminAction, chosen: C, back: str, form: ReasonForm | None = None
    ) -> HttpResponse:
        """Render the page that counts the chosen work and asks for a reason."""
        seen = self.preview(action, chosen, Audience(AUDIENCE_SECONDS))
        counts = seen.counts
        context = {
            "title": action.title,
            "action": action,
            "preview": seen,
            "chosen": seen.chosen,
            "released": seen.audience.releases.count() if action.is_dangerous else None,
            "notices": [*_left_out(counts), *seen.warnings],
            "forgotten": counts.forgotten and forgotten_text(counts.forgotten),
            "passed": counts.passed and out_of_order_text(counts.passed),
            "form": form or ReasonForm(),
            "key": uuid4(),
            "back": back,
        }
        return self.admin.respond(self.request, "confirm.html", context | seen.context)

    def record(self, step: Step, done: Changed, /, **position: Any) -> None:
        """Add the result of a chunk to the action's counts, and store how far the action has got."""
        counts = {name: step.plan.get(name, 0) + getattr(done, name) for name in _COUNTS}
        step.record(done.changed, done.skipped + done.others, **counts, **position)

    def warn_of(self, step: Step, missed: Audience) -> None:
        """Tell the operator and the audit log for which consumers a discard came too late."""
        if lines := [f"{fate.label}: {names}." for fate, names in missed.lines()]:
            warning = _("Contrary to the preview, the discard came too late for some consumers.")
            step.record(note=" ".join([warning, *lines]))

    def report(self, entry: AuditEntry) -> str:
        """Return a text that tells the user how many messages were changed and skipped."""
        plan = entry.plan or {}
        done = Changed(**{name: plan.get(name, 0) for name in _COUNTS})
        parts = [str(self.action_in(plan).done % entry.count)]
        if done.in_flight:
            text = ngettext(
                "%d is in flight and was skipped.",
                "%d are in flight and were skipped.",
                done.in_flight,
            )
            parts.append(text % done.in_flight)
        if done.handled:
            parts.append(_handled_text(done.handled))
        if done.forgotten:
            including = _(
                "To accept a repeat, tick “Include messages that an inbox may have forgotten” when"
                " you confirm."
            )
            parts += [_("Skipped:"), forgotten_text(done.forgotten), including]
        if done.discarded:
            parts += [_("Skipped:"), discarded_text(done.discarded)]
        if done.passed:
            parts += [_("Skipped:"), out_of_order_text(done.passed)]
        if done.partly:
            parts.append(partly_text(done.partly))
        if (others := entry.skipped - done.skipped) > 0:
            text = ngettext(
                "%d is in another state and was skipped.",
                "%d are in other states and were skipped.",
                others,
            )
            parts.append(text % others)
        is_complete = entry.outcome in (AuditOutcome.DONE, AuditOutcome.PARTIAL)
        # Only the plan of a ``Choice`` has "last", and the preview's number as its "total".
        if is_complete and self.name == DISCARD.name and "last" in plan:
            gone = plan.get("total", 0) - entry.count - entry.skipped
            if gone > 0:
                parts.append(gone_text(gone))
        return " ".join(parts)


def consent_in(plan: Mapping[str, Any]) -> Consent:
    """Return what the operator has accepted on the confirmation page of a stored plan."""
    return Consent(
        Include.ALL if plan.get("include_forgotten") else Include.NONE,
        interrupted=not plan.get("skips_interrupted"),
        revoked=not plan.get("skips_revoked"),
        out_of_order=bool(plan.get("out_of_order")),
    )


def parts_of(selection: Selection) -> list[tuple[object, object]]:
    """Return the filters for ``Confirmation.parts``."""
    return [(label, value) for _name, label, value in selection.parts()]


def gone_text(number: int) -> str:
    """Return the number of chosen messages that a discard has not found any more."""
    return _("Chosen messages that had left the list, and may have run: %d.") % number


def _answers_in(form: QueryDict) -> dict[str, bool]:
    answers = {f"skips_{name}": not form.get(f"with_{name}") for name in _QUESTIONS}
    return answers | {name: bool(form.get(name)) for name in ("include_forgotten", "out_of_order")}


def _left_out(counts: Changed) -> Iterator[str]:
    """Yield a sentence for each kind of chosen work that the action skips whatever the operator answers."""
    if counts.in_flight:
        text = ngettext(
            "%d is in flight and will be skipped.",
            "%d are in flight and will be skipped.",
            counts.in_flight,
        )
        yield text % counts.in_flight
    if others := counts.others + counts.unhandled:
        text = ngettext(
            "%d is in another state and will be skipped.",
            "%d are in other states and will be skipped.",
            others,
        )
        yield text % others
    if counts.handled:
        yield _handled_text(counts.handled)
    if counts.discarded:
        yield f"{_('Left out:')} {discarded_text(counts.discarded)}"
    if counts.partly:
        yield partly_text(counts.partly)
    yield from counts.problems


def _handled_text(number: int) -> str:
    text = ngettext(
        "%d more is only removed, because all of its consumers have handled it since.",
        "%d more are only removed, because all of their consumers have handled them since.",
        number,
    )
    return text % number
