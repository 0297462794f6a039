"""The tabs above a list, and the states that have one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from django_outbox.operations.messages.outcomes import has_outcomes
from django_outbox.operations.messages.states import OUTBOX_STATES, MessageState
from django_outbox.operations.monitoring.figures import Count

#: The state of a tab of the list of messages. None stands for all messages.
TabState = MessageState | None
#: These states are offered only while something is in them.
_RARE: Final = ("blocked", "paused", "other_kind")


@dataclass(frozen=True, slots=True)
class Tab:
    """A link to a list, with the number of its messages."""

    state: str
    label: object
    url: str
    count: Count | None
    is_current: bool
    meaning: object = ""

    @property
    def has_count(self) -> bool:
        """Whether the count says anything. "At least 0" does not."""
        return self.count not in (None, Count(0, is_estimate=True))

    @property
    def is_offered(self) -> bool:
        """Whether to show the link."""
        return self.is_current or self.state not in _RARE or self.count != Count(0)


def message_tabs() -> dict[TabState, list[TabState]]:
    """Return the tabs of the list of messages, each with the finer states that it offers as filters."""
    if has_outcomes():
        waiting = ("ready", "scheduled", "retrying", "blocked", "paused")
        others = ("in_flight", "dead", "handled", "published", "discarded")
        return {
            None: [],
            MessageState.WAITING: [*map(MessageState, waiting)],
            **{MessageState(each): [] for each in others},
        }
    main = ("ready", "retrying", "in_flight", "dead", "published", "discarded")
    return {
        None: [each for each in OUTBOX_STATES if each not in main],
        **{MessageState(each): [] for each in main},
    }
