"""An outbox check for django-health-check 4 and later."""

from __future__ import annotations

import dataclasses
from datetime import timedelta

from health_check.base import HealthCheck
from health_check.exceptions import ServiceUnavailable

from django_outbox.contrib.health.views import codes_of, public_text, stats_and_problems


@dataclasses.dataclass
class Outbox(HealthCheck):  # type: ignore[misc] # it has no types
    """A django-health-check check that the outbox is delivering messages.

    By default, it fails for whatever stops or loses work, as ``HealthView`` does. To pass options, list
    the check as ``("django_outbox.contrib.health.checks.Outbox", {"max_dead": 10})``.
    """

    database: str | None = None
    """The database alias. If it is None, the check covers the outbox, or all of ``OUTBOX["DATABASES"]``."""
    max_age: timedelta | None = None
    """How long a due message may wait before the check fails. The default is
    ``OUTBOX["ALERT_AGE"]``.
    """
    max_dead: int | None = 0
    """The number of dead letters that the outbox, and each consumer or queue, may have.

    If it is None, there is no limit.
    """
    require_relay: bool = True
    """Whether the check fails if no relay is running or a relay has disappeared."""
    whole_flow: bool | None = None
    """Which problems fail the check. By default, those that stop or lose work do.

    With True, nearly all warnings do too. With False, only problems with publishing and unresolved
    external requests do. Both add a description to each problem's code.
    """

    def run(self) -> None:
        """Run the check.

        :raises ServiceUnavailable: If there are problems. Its message lists all of them.
        """
        _, found = stats_and_problems(
            self.database, self.max_age, self.max_dead, self.require_relay, self.whole_flow
        )
        if found and self.whole_flow is None:
            raise ServiceUnavailable(", ".join(codes_of(found)))
        if found:
            raise ServiceUnavailable(" ".join(map(public_text, found)))
