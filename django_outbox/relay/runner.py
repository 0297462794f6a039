"""An adapter that lets a relay run in the same process as consumers and webhook senders."""

from __future__ import annotations

from dataclasses import dataclass

from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag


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
