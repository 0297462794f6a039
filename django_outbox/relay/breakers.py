"""The relay's circuit breakers, one for each publisher.

They decide which topics may be claimed, and when to check whether a broker is back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from math import inf
from time import monotonic

from django_outbox import signals
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.routing import EVERY_TOPIC, NO_TOPIC, Routes, TopicSelection, server_of
from django_outbox.publishers.base import Outcome, Publisher, Receipt
from django_outbox.relay.policy import Breaker

logger = get_logger(__name__)

#: The minimum number of seconds that the relay sleeps before it looks again for the answer of a
#: broker connection test.
_PROBE_POLL = 0.2


@dataclass(frozen=True, slots=True)
class Outage:
    """Why and since when a broker has not been accepting messages."""

    reason: str
    since: datetime
    """The start of the outage according to this process's clock. It is used only for display."""


class Probe:
    """Tests in the background whether a broker is up, by calling its publisher's ``probe()`` once."""

    def __init__(self, alias: str, publisher: Publisher) -> None:
        self.answer: str | None = None
        """None while the probe runs. Then an empty string if the broker is up, or else the error.
        """
        self._publisher = publisher
        self._track = Track(f"probe {alias}", self, is_urgent=True)
        agenda.plan(self._run, track=self._track)

    def wait(self, seconds: float = inf) -> None:
        """Wait until the probe has finished, or for at most ``seconds``."""
        agenda.finish(self._track, seconds)

    def _run(self) -> None:
        try:
            self.answer = self._publisher.probe()
        except BaseException as error:  # without an answer, the breaker would never close
            self.answer = f"the probe raised {type(error).__name__}"


class Breakers:
    """Tracks which publishers' brokers are down. Only the relay's own thread may use this class."""

    def __init__(self, routes: Routes, publishers: Mapping[str, Publisher], cap: timedelta) -> None:
        self.outages: dict[str, Outage] = {}
        """The current outage of each publisher whose circuit breaker is open."""
        self._publishers = publishers
        self._cap = cap
        self._breakers: dict[str, Breaker] = {}
        self._probes: dict[str, Probe] = {}
        self._on_standby = {
            alias for alias, each in publishers.items() if getattr(each, "is_standby", False)
        }
        """The publishers that seldom have a message, and therefore only share the claims of others."""
        self.use(routes)

    def use(self, routes: Routes) -> None:
        """Follow these routes from now on, and give each new publisher a circuit breaker."""
        self._routes = routes
        for alias in self._publishers:
            self._breakers.setdefault(alias, Breaker(self._cap))

    def reachable(self, full: Collection[str] = ()) -> TopicSelection:
        """Return the topics whose broker is not known to be down and whose publisher is not in ``full``.

        ``full`` has the aliases of the publishers that cannot take another batch.
        """
        ready = self._breakers.keys() - self.outages.keys() - set(full)
        if len(ready) == len(self._breakers):
            return EVERY_TOPIC
        if ready <= self._on_standby:  # The claim would scan the others' backlog, and find nothing.
            return NO_TOPIC
        return self._routes.topics_of_targets(ready)

    def record(self, alias: str, receipts: Collection[Receipt], began: float) -> None:
        """Open the publisher's circuit breaker if a receipt reports that the broker is down.

        ``began`` is the monotonic time at which publishing started.
        """
        breaker = self._breakers[alias]
        if any(receipt.outcome is Outcome.CONFIRMED for receipt in receipts):
            breaker.worked()
        for receipt in receipts:
            if receipt.outcome is Outcome.BROKER_DOWN:
                self._open(alias, receipt.reason, began)
                break

    def seconds_to_probe(self) -> float:
        """Return the seconds until ``probe()`` should be called to test a broker or collect a result.

        Return infinity if no broker is down and no test is running.
        """
        if self._probes:
            return _PROBE_POLL
        due = min((self._breakers[alias].next_probe for alias in self.outages), default=inf)
        return max(due - monotonic(), _PROBE_POLL)

    def probe_first(self, topics: TopicSelection) -> None:
        """Start testing the connection to each broker that these topics are routed to.

        The relay calls this at startup, so that a wrong password is reported before the first
        message.

        A later call of ``probe()`` collects the results.
        """
        for alias in self._routes.publishers_of(topics):
            self._probes[alias] = Probe(alias, self._publishers[alias])

    def probe(self, *, wait: bool = False) -> None:
        """Test the brokers that are down if it is time, and close the breaker of each that is back.

        Pass ``wait=True`` to wait for the results if this method will not be called again soon.
        """
        for alias in list(self.outages):
            if alias not in self._probes and self._breakers[alias].probe_is_due(monotonic()):
                self._probes[alias] = Probe(alias, self._publishers[alias])
        for alias, probe in list(self._probes.items()):
            if wait:
                probe.wait()
            if probe.answer is not None:
                del self._probes[alias]
                self._on_probe_result(alias, probe.answer)

    def _open(self, alias: str, reason: str, began: float) -> None:
        if self._breakers[alias].trip(monotonic(), began):
            self.outages[alias] = Outage(reason, datetime.now(UTC))
            signals.send_breaker_opened(alias, reason)

    def _on_probe_result(self, alias: str, problem: str) -> None:
        if alias not in self.outages:  # This is the result of the probe at startup.
            if problem:
                self._open(alias, problem, monotonic())
            return
        open_for = self._breakers[alias].probed(problem == "", monotonic())
        if open_for is not None:
            del self.outages[alias]
            signals.send_breaker_closed(alias, open_for)
        else:
            logger.warning(
                "The %s of %r is still down: %s",
                server_of(alias),
                alias,
                problem,
                extra={"event": "breaker_still_open", "publisher": alias, "reason": problem},
            )
