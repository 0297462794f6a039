"""Detect problems by comparing the outbox statistics with their thresholds.

The dashboard, the health view, ``check --deploy`` and ``outbox_stats --max-age`` all use these
conditions. Each of them chooses which problems to report and how to word them.
"""

from __future__ import annotations

from datetime import timedelta
from enum import StrEnum, auto

from django_outbox.conf import outbox_settings
from django_outbox.operations.states import MessageState
from django_outbox.operations.stats import Stats


class Trouble(StrEnum):
    """One kind of problem. The values are the ``code`` in the health view's JSON."""

    TOO_OLD = auto()
    """A message has been due for longer than the limit."""
    NO_RELAY = auto()
    """No relay is running, although a route or a ready message needs one."""
    NO_RECENT_RELAY = auto()
    """No relay was seen within the limit.

    A relay that has since stopped, such as one started by Celery beat, counts as seen.
    """
    RELAY_MISSING = auto()
    """A relay has disappeared while other relays are still running."""
    BROKER_DOWN = auto()
    CALLS_UNRESOLVED = auto()
    """The outcome of a call to another system has been unknown for longer than the limit."""
    CALLS_RECENTLY_UNRESOLVED = auto()
    """Some external calls have an unknown outcome, but none of them is older than the limit."""
    DEAD = auto()
    DEAD_LETTERS = auto()
    RETRYING = auto()
    BLOCKED = auto()
    """Some messages are blocked while others are dead or retrying.

    Waiting for a message that is in flight is normal and is not reported.
    """


def troubles(
    stats: Stats, *, max_age: timedelta | None = None, max_dead: int | None = 0
) -> set[Trouble]:
    """Return the problems that these statistics show.

    :param stats: The statistics to evaluate.
    :param max_age: The limit for all age conditions. The default is ``OUTBOX["ALERT_AGE"]``.
    :param max_dead: The number of dead messages to tolerate, or None to tolerate any number.
    """
    settings = outbox_settings()
    limit = settings.alert_age if max_age is None else max_age
    number = {state: count.number for state, count in stats.counts.items()}
    dead, retrying = number[MessageState.DEAD], number[MessageState.RETRYING]
    needs_relay = settings.routes.are_relayed or number[MessageState.READY]
    has_recent_relay = any(stats.taken_at - relay.seen_at < limit for relay in stats.relays)
    oldest_call = stats.calls.oldest
    conditions = {
        Trouble.TOO_OLD: stats.oldest_due is not None and stats.oldest_due > limit,
        Trouble.NO_RELAY: needs_relay and not stats.relays_alive,
        Trouble.NO_RECENT_RELAY: settings.routes.are_relayed and not has_recent_relay,
        Trouble.RELAY_MISSING: stats.relays_alive and stats.relays_missing,
        Trouble.BROKER_DOWN: stats.broker_down,
        Trouble.CALLS_UNRESOLVED: oldest_call is not None and oldest_call > limit,
        Trouble.CALLS_RECENTLY_UNRESOLVED: oldest_call is not None and oldest_call <= limit,
        Trouble.DEAD: max_dead is not None and dead > max_dead,
        Trouble.DEAD_LETTERS: any(stats.dead_letters.values()),
        Trouble.RETRYING: retrying,
        Trouble.BLOCKED: number[MessageState.BLOCKED] and (retrying or dead),
    }
    return {trouble for trouble, holds in conditions.items() if holds}
