"""The relay as one of several runners in a process."""

from __future__ import annotations

from dataclasses import dataclass

from django_outbox.relay.loop import Relay
from django_outbox.relay.process import Stop


@dataclass(frozen=True, slots=True)
class RelayRunner:
    """Adapts a relay to the ``Runner`` protocol."""

    relay: Relay

    def run(self, stop: Stop) -> None:
        """Publish messages until ``stop`` is set."""
        self.relay.run(stop)

    def run_due(self, stop: Stop) -> int:
        """Publish the messages that are due, and return how many were published."""
        return self.relay.drain(stop=stop).published
