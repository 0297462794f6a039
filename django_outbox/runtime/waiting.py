"""Log which handlers a stopping process is waiting for, so that it does not seem to hang."""

from __future__ import annotations

import os
from time import monotonic
from typing import Final

from django_outbox.foundation.logs.safety import get_logger
from django_outbox.runtime.limits import running_calls
from django_outbox.runtime.stop import StopFlag
from django_outbox.runtime.ticker import Ticker

logger = get_logger("django_outbox.consumers")

#: The seconds until the first report, and between later ones.
_FIRST: Final = 0.5
_INTERVAL: Final = 30.0


def reporting_waits(stop: StopFlag) -> Ticker:
    """Return a context manager that regularly logs the running handlers once ``stop`` is set."""

    def report() -> float | None:
        now = monotonic()
        if now < stop.asked_at + _FIRST:
            return None
        calls = [call for call in running_calls() if call.error is None and call.messages]
        for call in calls:
            first = call.messages[0]
            others = len(call.messages) - 1
            logger.info(
                "Process %d is stopping because of %s, and waits for %s: %s (%r)%s, running for %.0f s.",
                os.getpid(),
                stop.reason,
                call.consumer,
                first.id,
                first.topic,
                f" and {others} more" if others else "",
                now - call.began,
                extra={
                    "event": "stop_waits",
                    "consumer": call.consumer,
                    "message_id": str(first.id),
                    "topic": first.topic,
                },
            )
        return _INTERVAL if calls else None

    return Ticker("outbox waiting", report, _FIRST)
