"""The one interface to selected work, whether it is in the outbox, has deliveries or is a dead letter.

A preview and the action itself count in the same terms, and ask the same code what to skip. See
docs/decisions/recovery.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol
from uuid import UUID

from django.db.models import Q

from django_outbox.deliveries.recovery.rules import Rule, Verb, ruled
from django_outbox.models import Delivery
from django_outbox.operations.messages.changes import Changed
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.selected.audience import Audience

#: It is called after each chunk, with the numbers of rows that were inspected and changed so far.
type OnProgress = Callable[[int, int], object]


@dataclass(frozen=True, slots=True)
class Consent:
    """The risky work that an operator has accepted to run again."""

    forgotten: Include = Include.NONE
    interrupted: bool = False
    revoked: bool = False
    out_of_order: bool = False
    """Whether a replay includes the events that later ones of their aggregate have passed."""

    @classmethod
    def implied_by(cls, selection: Selection) -> Consent:
        """Return the consent of a command, which cannot ask. Naming work by its id accepts its risks."""
        forgotten = Include.UNSEEN if selection.message_ids or selection.numbers else Include.NONE
        return cls(forgotten, interrupted=True, revoked=selection.names_ids)

    def leaves_out(self, verb: Verb) -> Q:
        """Return a filter for the deliveries of the interrupted and revoked calls that are not accepted."""
        rules = []
        if not self.interrupted:
            rules.append(Rule.WARNS)
        if not self.revoked:
            rules.append(Rule.IF_NAMED)
        return ruled(verb, Delivery, *rules)


class Group(NamedTuple):
    """The columns by which a preview groups work."""

    status: str
    topic: str
    error: str
    """The beginning of the first line of the last error."""


@dataclass(frozen=True, slots=True)
class Preview:
    """What an action would do now."""

    counts: Changed = field(default_factory=Changed)
    groups: Counter[Group] = field(default_factory=Counter)
    """The work that would be changed. For dead letters, these are the largest groups of all matches."""
    unread: int = 0
    """The number of dead letters on a broker that were not inspected. The action reads them too."""

    def __add__(self, other: Preview) -> Preview:
        return Preview(
            self.counts + other.counts, self.groups + other.groups, self.unread + other.unread
        )

    def by_topic(self) -> Counter[str]:
        """Return the sizes of the groups, added up for each topic."""
        topics = Counter[str]()
        for group, number in self.groups.items():
            topics[group.topic] += number
        return topics


class Selected(Protocol):
    """An action, together with the work that an operator has selected for it."""

    def preview(self, audience: Audience) -> Preview:
        """Count what ``apply()`` would change and skip, and add its consumers to ``audience``."""

    def message_ids(self) -> set[UUID]:
        """Return the ids of the messages that the action changes, or counts as skipped.

        It loads them all, so use it only for a selection by ids.
        """

    def apply(self, reason: str, progress: OnProgress) -> Changed:
        """Change the work in chunks. An interruption does not undo the chunks that are complete.

        ``reason`` is stored or logged, so it must not contain personal data.
        """
