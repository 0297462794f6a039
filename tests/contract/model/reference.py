"""What must happen to messages, as a reference model. This file is the specification.

The model knows nothing about tables, leases or loops. It is told what the application and the
operators did, what they were told, and what reached each destination.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

CONSUMER, TASKS, BROKER, ENDPOINT = "ledger", "django-tasks", "broker", "endpoint"
#: These apply an effect once. A broker and an endpoint may get a message again after a crash.
EXACTLY_ONCE = (CONSUMER, TASKS)


@dataclass
class Committed:
    """A message that a committed transaction has enqueued."""

    destinations: tuple[str, ...]
    aggregate: str | None
    is_cancelled: bool = False


@dataclass
class Reference:
    """Messages are numbered in the order in which they were enqueued."""

    messages: dict[int, Committed] = field(default_factory=dict)
    attempted: set[int] = field(default_factory=set)
    effects: dict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    recorded_webhooks: set[int] = field(default_factory=set)
    # These have (destination, number) pairs.
    dead: set[tuple[str, int]] = field(default_factory=set)
    discarded: set[tuple[str, int]] = field(default_factory=set)
    were_dead: set[tuple[str, int]] = field(default_factory=set)
    attempts_left: dict[tuple[str, int], int] = field(default_factory=dict)
    outcomes: dict[tuple[str, int], bool] = field(default_factory=dict)

    # What the application was told by a transaction that has now committed.

    def enqueued(self, number, destinations, aggregate):
        self.messages[number] = Committed(destinations, aggregate)

    def cancelled(self, number):
        """``cancel()`` reported success, or ``Replace`` replaced the message."""
        assert number not in self.attempted, f"{number} was cancelled after it had been attempted"
        self.messages[number].is_cancelled = True

    def dropped_in_favour_of(self, number):
        """``Unique`` dropped a message, so this one must start after the commit."""
        assert number not in self.attempted, f"a message was dropped after {number} had started"
        assert not self.messages[number].is_cancelled, f"{number} will never start"

    # What the destinations saw.

    def attempt(self, destination, number):
        assert number in self.messages, f"{number} was not committed, but reached {destination}"
        assert not self.messages[number].is_cancelled, f"{number} was cancelled, but sent"
        assert (destination, number) not in self.dead, f"{number} is dead, but was sent"
        if (destination, number) in self.attempts_left:
            assert self.attempts_left[destination, number], f"{number} was stopped, but ran again"
            self.attempts_left[destination, number] -= 1
        if destination == ENDPOINT:
            assert number not in self.recorded_webhooks, f"the endpoint got {number} again"
        self.attempted.add(number)

    def died(self, destination, number):
        self.dead.add((destination, number))
        self.were_dead.add((destination, number))

    # What operators did.

    def requeued(self, destination, number):
        if (destination, number) in self.dead:  # Its last attempt has failed before it was stopped.
            self.attempts_left.pop((destination, number), None)
        self.dead.discard((destination, number))

    def replayed(self, destination, number):
        """A replay also brings back a message that an operator has stopped."""
        self.requeued(destination, number)
        self.attempts_left.pop((destination, number), None)
        self.outcomes.pop((destination, number), None)

    def operator_discarded(self, destination, number):
        self.dead.discard((destination, number))
        self.discarded.add((destination, number))

    def stopped(self, destination, number, *, is_running):
        """An attempt that has already started may still succeed, but no other one may follow."""
        self.discarded.add((destination, number))
        self.attempts_left.setdefault((destination, number), int(is_running))

    def told(self, destination, number, *, has_finished):
        """``stop()`` has reported a final outcome."""
        self.attempts_left[destination, number] = 0
        self.outcomes[destination, number] = has_finished

    # What holds once everything has been resumed and drained.

    def check(self, dashboard):
        """``dashboard`` has the numbers of waiting and of dead messages for each destination."""
        for (destination, number), has_finished in self.outcomes.items():
            is_true = (number in self.effects[destination]) == has_finished
            assert is_true, f"stop() reported the wrong outcome for {number}"
        for destination, (waiting, dead) in dashboard.items():
            effects = self.effects[destination]
            for number, message in self.messages.items():
                is_due = destination in message.destinations and not message.is_cancelled
                is_reported = (destination, number) in self.dead | self.discarded
                if is_due and not is_reported:
                    assert number in effects, f"{number} was lost on its way to {destination}"
            if destination in EXACTLY_ONCE:
                twice = [number for number, times in Counter(effects).items() if times > 1]
                assert not twice, f"{twice} took effect twice at {destination}"
            self._check_order(destination)
            expected = 0, sum(each == destination for each, _ in self.dead)
            assert (waiting, dead) == expected, f"the dashboard is wrong about {destination}"

    def _check_order(self, destination):
        """Each aggregate first arrives in order, except for messages that were dead or discarded."""
        by_aggregate = defaultdict(list)
        for number in dict.fromkeys(self.effects[destination]):
            aggregate = self.messages[number].aggregate
            if aggregate and (destination, number) not in self.were_dead | self.discarded:
                by_aggregate[aggregate].append(number)
        for numbers in by_aggregate.values():
            assert numbers == sorted(numbers), f"{destination} got {numbers} out of order"
