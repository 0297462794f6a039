"""Choose the steps of a random sequence.

Faults show when several things happen to one message. So each sequence keeps to one kind of
process and a few messages, and operators prefer the entries that their action applies to.
"""

import os
from random import Random

from django.db import connection

from django_outbox import Replace, Unique
from tests.contract.model.loops import HOUR
from tests.contract.model.machine import HAS_TASKS, SENDERS, TASK, Outbox
from tests.contract.model.reference import (
    BAN,
    BROKER,
    CONSUMER,
    DEAD,
    DONE,
    ENDPOINT,
    EXACTLY_ONCE,
    FAIL,
    OPEN,
    OUTAGE,
    OUTBOX,
    REJECT,
    SUCCEED,
    TASKS,
)
from tests.contract.model.tables import reword_errors

SEQUENCES = int(os.environ.get("TEST_SEQUENCES", "30"))
SEED = int(os.environ.get("TEST_SEED", "0"))
STEPS = 200
#: New messages are rare while this many are open at the place in focus.
FEW = 4
INVOICES, ACCOUNTS, STOCK, ORDERS = (
    (f"{family}.placed", f"{family}.paid") for family in ("invoice", "account", "stock", "order")
)
#: Sequences take turns with these: the place in focus, the process that serves it, and the topics.
THEMES = [
    (OUTBOX, "relay", INVOICES),
    (CONSUMER, "worker", ACCOUNTS),
    (BROKER, "forwarder", STOCK),
    (OUTBOX, "relay", (*INVOICES, *ACCOUNTS)),
    (TASKS, "worker", (TASK,)) if HAS_TASKS else (CONSUMER, "worker", ACCOUNTS),
    (ENDPOINT, "sender", ORDERS),
    (OUTBOX, "relay", INVOICES),
    (CONSUMER, "worker", ACCOUNTS),
    (CONSUMER, "worker", ORDERS),
]
#: After two rounds of those come the consumer and the task with each ``max_concurrency`` and ``max_rate``.
#: Their handlers also raise ``PostponeConsumer``.
LIMITS = [(1, None), (2, "3/h"), (None, None)]
THEMES = THEMES * 2 + [(*THEMES[number], each) for each in LIMITS for number in (1, 4)]
#: In the next ones, a dead delivery is often requeued while later ones of its aggregate are under way.
THEMES += [(*THEMES[number], (), True) for number in (1, 2, 5)]
#: In the last ones, most events are received from two senders, whose aggregates have the names of ours.
THEMES += [
    (CONSUMER, "worker", topics, (), recovers, SENDERS)
    for topics, recovers in [(ORDERS, False), (ACCOUNTS, True), (ACCOUNTS, False)]
]


def run_sequence(seed, number, seen):
    with Outbox(seen) as outbox:
        outbox.history.append(f"# TEST_SEED={seed} TEST_SEQUENCE={number}")
        chooser = Chooser(outbox, Random(f"{seed} {number}"), *THEMES[number % len(THEMES)])
        while len(outbox.history) <= STEPS:
            chooser.choose()
            if number % 2 and outbox.open is None:
                reword_errors(len(outbox.history))


class Chooser:
    """Each move makes one step, or a few that belong together."""

    def __init__(
        self, outbox, random, place, process, topics, limits=(), recovers=False, senders=()
    ):
        self.outbox, self.reference, self.do = outbox, outbox.reference, outbox.do
        self.random, self.pick = random, random.choice
        self.place, self.process, self.topics = place, process, topics
        self.is_idle = self.is_down = False
        self.limits, self.recovers = limits, recovers
        self.senders = senders
        if limits:
            self.do("limit", *limits)

    def choose(self):
        entries = self.reference.at(self.place)
        waiting = sum(each.status == OPEN for each in entries)
        is_held = any(each.is_leased for each in entries)
        moves = {
            self.step: 10 if self.is_idle else 40,
            self.step_elsewhere: 3,
            self.react: 3 * any(self.reference.deaths.values()),
            self.change_weather: (self.place in EXACTLY_ONCE) * (1.5 if self.is_down else 1),
            self.crash: 2 * is_held,
            self.pause: 1.5,
            self.resume: 4 * len(self.outbox.pauses()),
        }
        if self.limits:
            moves[self.ban] = 3
        if self.outbox.open is not None:  # Applications and operators would wait for its locks.
            moves[self.end_request] = 10
        else:
            moves |= {
                self.enqueue: 8 if waiting < 2 else 2 if waiting < FEW else 0.2,
                self.use_key: 2.5 if waiting <= FEW else 0.5,
                self.cancel: 3,
                self.pass_time: 1 + 4 * any(each.is_delayed for each in entries),
                self.take_over: 4 * is_held,
                self.requeue: 1 + 4 * any(each.status == DEAD for each in entries),
                self.discard: 2.5,
                self.replay: 2,
                self.stop: 3 * (self.place in EXACTLY_ONCE),
                self.prune: 0.7,
                self.single_out: self.place in EXACTLY_ONCE and not self.is_down,
            }
            if self.senders:
                moves[self.receive] = 2 * moves[self.enqueue]
                moves[self.receive_again] = 2
            if self.recovers:
                moves[self.recover] = 30
                del moves[self.change_weather]
        self.random.choices(list(moves), list(moves.values()))[0]()

    def answer(self):
        return self.random.choices(
            [SUCCEED, FAIL, REJECT, OUTAGE], [1, 1, 0, 18] if self.is_down else [8, 8, 2, 2]
        )[0]

    def _entry(self, places, *preferences):
        """Return the place and number of an entry, which often meets one of the preferences."""
        entries = [each for place in dict.fromkeys(places) for each in self.reference.at(place)]
        preferred = [found for test in preferences if (found := list(filter(test, entries)))]
        if preferred and self.random.random() < 0.85:
            entries = self.pick(preferred)
        return [(each.place, each.number) for each in self.random.sample(entries, bool(entries))]

    def _hand_on(self):
        """Usually let a relay create the deliveries, if those are in focus."""
        if self.place != OUTBOX and self.random.random() < 0.85:
            self.do("run", ("relay", 0))

    # Processes and time.

    def step(self):
        which = self.process, self.pick([0, 0, 1])
        steps = range(self.pick([1, 1, 2, 3]))
        self.is_idle = not all(self.do("step", which, self.answer) for _ in steps)

    def step_elsewhere(self):
        others = ["forwarder", "sender"] if self.topics is ORDERS else []
        name = self.pick(["relay", "worker", *others])
        self.do(self.pick(["step", "run"]), (name, self.pick([0, 1])), self.answer)

    def react(self):
        which = "reactor", self.pick([0, 1])
        for _ in range(self.pick([1, 2])):
            self.do("step", which, self.answer)
        if self.random.random() < 0.2:
            self.do("crash", which)

    def change_weather(self):
        """Let the service of the consumer or task go down while several messages arrive, or come back."""
        self.is_down = not self.is_down
        if self.is_down and self.outbox.open is None:
            for aggregate in (None, None, "b", None):
                self._send(self.pick(self.topics), aggregate)
            self.do("run", ("relay", 0))
            self.do("run", (self.process, 0), self.answer)

    def single_out(self):
        """Let a message raise the error of an outage before and after another one succeeds."""
        which = self.process, self.pick([0, 1])
        for answer in (OUTAGE, SUCCEED):
            self._send(self.pick(self.topics))
            self.do("run", ("relay", 0))
            self.do("run", which, lambda answer=answer: answer)
        self.do("pass_time")
        self.do("run", which, lambda: OUTAGE)

    def ban(self):
        self.do("run", (self.process, self.pick([0, 1])), lambda: BAN)

    def crash(self):
        self.do("crash", (self.process, self.pick([0, 1])))

    def pass_time(self):
        self.do("pass_time")

    def take_over(self):
        """Let a lease expire, and let another process act before its holder goes on."""
        holders = [each.holder for each in self.reference.at(self.place) if each.is_leased]
        number = int(self.outbox.processes.get((self.process, 1)) is self.pick(holders))
        if self.random.random() < 0.5:
            self.do("step", (self.process, number), self.answer)
        self.do("pass_time")
        if self.random.random() < 0.25:
            self.pick([self.discard, self.stop, self.cancel])()
        for each in (1 - number, number):
            for _ in range(self.pick([1, 1, 2])):
                self.do("step", (self.process, each), self.answer)

    # Applications.

    def _message(self, key=None):
        if self.random.random() < 0.08:
            return "enqueue", self.pick(self.topics), None, key, HOUR / 2
        topic, aggregate = self.pick(self.topics), self.pick(["a", "a", "a", "b", None])
        deadline = (None, self.pick([None, HOUR / 2])) if topic == TASK else ()
        return "enqueue", topic, aggregate, key, *deadline

    def _transact(self, *action):
        # On SQLite, nobody else could write during a request.
        other = "roll_back" if connection.vendor == "sqlite" else "begin_request"
        self.do(self.pick(["commit", "commit", other]), *action)

    def enqueue(self):
        for _ in range(self.pick([1, 2, 3])):
            self.do("commit", *self._message(self.pick([None, None, None, Unique])))
        self._hand_on()

    def receive(self):
        for _ in range(self.pick([1, 2, 3])):
            aggregate = self.pick(["a", "a", "a", "b", None])
            self.do("receive", self.pick(self.topics), aggregate, self.pick(self.senders))

    def receive_again(self):
        stored = [it for it in self.outbox.arrived if (OUTBOX, it) in self.reference.entries]
        if stored:
            self.do("receive_again", self.pick(stored))

    def _send(self, topic, aggregate=None):
        """Enqueue an event, or usually receive it if the sequence has senders."""
        sender = self.senders and self.pick([None, *self.senders, self.senders[0]])
        if sender:
            self.do("receive", topic, aggregate, sender)
        else:
            self.do("commit", "enqueue", topic, aggregate)

    def use_key(self):
        self._transact(*self._message(self.pick([Unique, Replace])))
        self._hand_on()

    def cancel(self):
        preferences = (lambda e: e.status == OPEN, lambda e: e.token, lambda e: e.was_sent)
        for _, number in self._entry([self.place], *preferences):
            self._transact("cancel", number)

    def end_request(self):
        self.do("end_request", self.pick([True, False]))

    # Operators.

    def pause(self):
        topics = [self.pick(self.topics).partition(".")[0] + ".#", *{*self.topics} - {TASK}]
        consumers = [("consumer", self.place)] * (self.place in EXACTLY_ONCE)
        self.do("pause", *self.pick([("topic", each) for each in sorted(topics)] + consumers))

    def resume(self):
        self.do("resume", *self.pick(self.outbox.pauses()))

    def requeue(self):
        for entry in self._entry([self.place], lambda e: e.status == DEAD, lambda e: e.is_delayed):
            self.do("requeue", *entry)

    def recover(self):
        """Requeue a dead delivery when the later ones are claimed, running or retrying."""
        which = self.process, self.pick([0, 1])
        for each in self.outbox.pauses():
            self.do("resume", *each)
        self.do("pass_time")
        self.do("run", which)
        self._send(self.topics[0], "c")
        self.do("run", ("relay", 0))
        self.do("run", which, lambda: REJECT)
        dead = [each.number for each in self.reference.at(self.place) if each.status == DEAD]
        for _ in range(self.pick([1, 2, 3])):
            self._send(self.topics[0], "c")
        self.do("run", ("relay", 0))
        for _ in range(self.pick([0, 1, 2, 3])):
            self.do("step", which, self.answer)
        for number in dead[-1:]:
            self.do("requeue", self.place, number)
        self.step()

    def discard(self):
        places = [OUTBOX if self.place == ENDPOINT else self.place]
        preferences = (lambda e: e.token, lambda e: e.status == DEAD, lambda e: e.status == OPEN)
        for entry in self._entry(places, *preferences):
            self.do("discard", *entry)

    def replay(self):
        for _, number in self._entry(
            [self.place], lambda e: e.status == DONE, lambda e: e.status != OPEN
        ):
            if (OUTBOX, number) in self.reference.entries:
                self.do("replay", OUTBOX, number)
                self._hand_on()

    def stop(self):
        for entry in self._entry(EXACTLY_ONCE, lambda e: e.is_running):
            if (OUTBOX, entry[1]) in self.reference.entries:
                self.do("stop", *entry)

    def prune(self):
        self.do("prune")
