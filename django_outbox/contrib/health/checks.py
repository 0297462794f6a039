"""An outbox check for django-health-check 4 and later."""

from __future__ import annotations

import dataclasses
from datetime import timedelta

from health_check.base import HealthCheck
from health_check.exceptions import ServiceUnavailable

from django_outbox.contrib.health.views import public_text, stats_and_problems


@dataclasses.dataclass
class Outbox(HealthCheck):  # type: ignore[misc] # it has no types
    """A django-health-check check that the outbox is delivering messages.

    By default, it fails if the outbox tables cannot be read, no relay is running or one has
    disappeared, a broker is down, a message has waited too long, or the outcome of an external
    request has been unknown for too long. To pass options, list the check as
    ``("django_outbox.contrib.health.checks.Outbox", {"max_dead": 0})``.
    """

    database: str | None = None
    """The database alias. If it is None, the check covers the outbox, or all of ``OUTBOX["DATABASES"]``."""
    max_age: timedelta | None = None
    """How long a due message may wait before the check fails. The default is
    ``OUTBOX["ALERT_AGE"]``.
    """
    max_dead: int | None = None
    """The number of dead messages that is allowed. If it is None, there is no limit."""
    require_relay: bool = True
    """Whether the check fails if no relay is running or a relay has disappeared."""
    whole_flow: bool = False
    """Whether the check also covers consumers, their queues, and idle connections to brokers.

    By default, it fails only for problems with publishing and for unresolved external requests.
    """

    def run(self) -> None:
        """Run the check.

        :raises ServiceUnavailable: If there are problems. Its message lists all of them.
        """
        _, found = stats_and_problems(
            self.database, self.max_age, self.max_dead, self.require_relay, self.whole_flow
        )
        if found:
            raise ServiceUnavailable(" ".join(map(public_text, found)))
