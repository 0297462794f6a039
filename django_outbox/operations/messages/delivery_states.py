"""The states of deliveries, as operators see them."""

from __future__ import annotations

from enum import StrEnum, auto

from django.db.models import Case, CharField, Q, Value, When

from django_outbox.deliveries import conditions


class State(StrEnum):
    """The state of a delivery. Each delivery is in exactly one, according to the database's clock."""

    BLOCKED = auto()
    PAUSED = auto()
    DUE = auto()
    CLAIMED = auto()
    STARTED = auto()
    RETRYING = auto()
    POSTPONED = auto()
    DONE = auto()
    DEAD = auto()
    DISCARDED = auto()

    @property
    def condition(self) -> Q:
        """Return a filter for the deliveries in this state."""
        found: Q = getattr(conditions, self.name)
        return found

    @classmethod
    def among(cls, *states: State, default: str = "") -> Case:
        """Return an expression for a delivery's state, or ``default`` if it is not one of these."""
        cases = [When(state.condition, then=Value(state.value)) for state in states]
        return Case(*cases, default=Value(str(default)), output_field=CharField())
