"""Let a relay run in the same process as consumers and webhook senders."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from time import monotonic

from django_outbox.deliveries.workers import workers_for_relay
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.stop import StopAfter, StopFlag


@dataclass(frozen=True, slots=True)
class RelayRunner:
    """Wraps a relay as a ``Runner``, so that ``outbox_consume --relay`` can run it beside consumers."""

    relay: Relay

    def run(self, stop: StopFlag) -> None:
        """Publish messages until ``stop`` is set."""
        self.relay.run(stop)

    def run_due(self, stop: StopFlag) -> int:
        """Publish the messages that are due, and return how many were published."""
        return self.relay.drain(stop=stop).published


def drain_with_consumers(relay: Relay, seconds: float) -> Totals:
    """Publish for up to ``seconds``, and handle the deliveries in that time if nothing else would."""
    workers = workers_for_relay([relay.database.alias])
    if workers is None:
        return relay.drain(seconds)
    workers.store_consumers()
    ends = monotonic() + seconds
    totals = Totals()
    with closing(StopAfter(seconds)) as stop:
        while True:  # A handler may enqueue further events.
            published = relay.drain(max(ends - monotonic(), 0.0) / 2)
            totals.add(published)
            if not (workers.run_due(stop) or published.published) or stop.is_set:
                return totals
