"""Decide when the absence of relays, workers or webhook senders is an outage.

During a deployment, or in a system that scales to zero, no process runs for a while. That is a
problem only once a message has waited for one.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from django.utils.translation import gettext as _

from django_outbox.foundation.logs.times import with_zone
from django_outbox.operations.diagnoses.base import Limits
from django_outbox.operations.monitoring.flow import ConsumerSeen
from django_outbox.operations.monitoring.stats import RelaySeen


@dataclass(frozen=True, slots=True)
class Absence:
    """What is known about work for which no process is running."""

    waited: timedelta | None
    """How long the oldest message has waited, or None if messages wait for an unknown time."""
    last: ConsumerSeen | RelaySeen | None
    """The process that was seen most recently."""
    now: datetime

    @property
    def stopped_for(self) -> timedelta:
        """Return the time since a restart began, or the longest possible time if it is no restart."""
        last = self.last
        if last is not None and last.has_stopped:
            return self.now - last.seen_at
        is_starting = isinstance(last, ConsumerSeen) and last.is_alive and not last.problem
        return self.now - last.started_at if last and is_starting else timedelta.max

    def is_outage(self, limits: Limits) -> bool:
        """Return whether a message has waited for longer than ``limits.lag`` without a process.

        A backlog from before a restart counts only once it is older than ``limits.age``.
        """
        if self.waited is None:
            return self.stopped_for > limits.lag
        return min(self.waited, self.stopped_for) > limits.lag or self.waited > limits.age


def fate(process: ConsumerSeen | RelaySeen) -> str:
    """Return a sentence that says whether and when the process was stopped or killed."""
    sentences = {
        "killed": _("%(name)s was killed or lost its host, and was last seen at %(time)s."),
        "stopped": _("%(name)s was stopped at %(time)s."),
        "disconnected": _("%(name)s is running but is not connected."),
        "running": _("%(name)s was last seen at %(time)s."),
    }
    sentence = sentences[process.state] % {"name": process.name, "time": with_zone(process.seen_at)}
    problem = process.problem if isinstance(process, ConsumerSeen) else ""
    return f"{sentence} ({problem})" if problem else sentence
