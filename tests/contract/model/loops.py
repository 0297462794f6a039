"""The real relay, forwarder, worker and webhook sender, taken apart into single steps.

Each loop is a generator that yields after each step whether it has found work. A crash is a
generator that is never continued. Only the broker and the HTTP requests are imitated.
"""

import json
import time
from collections import deque
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import django

from django_outbox.consumers.registry import REACTION_SUFFIX, all_consumers, with_reactions
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import PostponeConsumer, RejectMessage
from django_outbox.models import TaskRun
from django_outbox.publishers.base import Outcome, Receipt, creates_deliveries
from django_outbox.relay.loop import Relay
from django_outbox.transports import Worker
from django_outbox.webhooks.outgoing.policy import Result, error_of_status
from django_outbox.webhooks.outgoing.results import Sent
from django_outbox.webhooks.outgoing.sender import Sender
from tests.contract.model.reference import (
    BAN,
    BROKER,
    CONSUMER,
    ENDPOINT,
    EXACTLY_ONCE,
    EXPIRE,
    FAIL,
    MAX_ATTEMPTS,
    OUTAGE,
    OUTBOX,
    REJECT,
    SUCCEED,
    TASKS,
)
from tests.testapp.models import LedgerEntry

HOUR = timedelta(hours=1)
RETRY_DELAY = timedelta(minutes=30)
_OUTCOMES = {
    SUCCEED: Outcome.CONFIRMED,
    FAIL: Outcome.FAILED,
    REJECT: Outcome.REJECTED,
    OUTAGE: Outcome.BROKER_DOWN,
}

#: The loop whose handler is running.
_running = []


def handle(destination, number):
    loop = _running[-1]
    assert loop.answered is None
    loop.answered = answer = loop.answer()
    LedgerEntry.objects.create(account=destination, amount=number)
    if answer == BAN:
        raise PostponeConsumer(RETRY_DELAY)
    if answer != SUCCEED:
        raise {REJECT: RejectMessage("refused"), OUTAGE: ConnectionError}.get(answer, ValueError)


def react(place, number):
    LedgerEntry.objects.create(account=place + REACTION_SUFFIX, amount=number)
    if _running[-1].answer() != SUCCEED:
        raise ValueError


def ledger_gave_up(message, cause):
    react(CONSUMER, message.payload["n"])


def ledger(message):
    handle(CONSUMER, message.payload["n"])


if django.VERSION >= (6, 0):
    from django.tasks import task

    from django_outbox.django_tasks import task_options

    @task
    @task_options(
        lock=lambda number, lock: lock,
        outage_on=ConnectionError,
        on_give_up=lambda result, cause: react(TASKS, result.args[0]),
    )
    def work(number, lock):
        handle(TASKS, number)


class Loop:
    """One process."""

    places = ()
    """The places at which nothing may be due if the process finds no work."""

    def __init__(self, reference, numbers):
        self.reference, self.numbers = reference, numbers
        self._steps = self.steps()

    def step(self, answer):
        """``answer()`` returns what a destination does with the next message."""
        self.answer = answer
        return next(self._steps)

    def time_has_passed(self):
        """Do what the process would do because its own clock has moved on."""


class FailingPublisher:
    """Stands in front of a relay's publisher. One that creates deliveries can only have an outage."""

    supports_concurrent_publish = False

    def __init__(self, publisher, loop):
        self._publisher, self._loop = publisher, loop

    def __getattr__(self, name):
        return getattr(self._publisher, name)

    def publish(self, messages):
        if not creates_deliveries(self._publisher):
            answers = [self._loop.answer() for _ in messages]
        elif self._loop.answer() == OUTAGE:
            answers = [OUTAGE] * len(messages)
        else:
            self._loop.sent += [(each, SUCCEED) for each in messages]
            return self._publisher.publish(messages)
        pairs = list(zip(messages, answers, strict=True))
        self._loop.sent += [] if creates_deliveries(self._publisher) else pairs
        return [
            Receipt(each.id, _OUTCOMES[answer], answer, is_permanent=answer == REJECT)
            for each, answer in pairs
        ]


class RelayLoop(Loop):
    """Claims, publishes and settles outbox messages, in three steps."""

    places = (OUTBOX,)
    batch = None

    def time_has_passed(self):
        if self.batch:
            self.batch = replace(self.batch, started=self.batch.started - HOUR.total_seconds())

    def claim(self, relay):
        """Return a batch or None, its publisher, and whether another claim should follow."""
        gate = relay._claimer.gate
        gate.look_again()
        return gate.claim(relay._claimer.limits, "relay"), None, gate.has_more

    def steps(self):
        relay, [place] = Relay(), self.places
        for alias, publisher in relay._publishers.items():
            relay._publishers[alias] = FailingPublisher(publisher, self)
        # Leases end only when the model lets time pass.
        relay._prolong = lambda batch, waiting: batch
        relay._reporter.beat_in_background = lambda: None
        with relay._batches_in_flight(None):
            pass
        while True:
            relay._breakers.outages.clear()
            self.batch, publisher, has_more = self.claim(relay)
            yield bool(self.batch or has_more)
            if not (batch := self.batch):
                continue
            self.sent = []
            if is_suspect := any(each.is_suspect for each in batch.claimed):
                relay._publish_with_suspects(batch)  # It also settles them.
            else:
                relay._publish(batch, publisher=publisher)
            for message, answer in self.sent:
                number = self.numbers[message.id]
                self.reference.sent(place, number, batch.token, answer, message.attempt)
            if not is_suspect:
                yield True
                relay._settle_all()
            for each in batch.claimed:
                self.reference.settled(place, self.numbers[each.message.id], batch.token)
            yield True


class ForwarderLoop(RelayLoop):
    """The part of a relay that publishes the deliveries to a broker."""

    places = (BROKER,)

    def claim(self, relay):
        forwarder = relay._forwarder
        forwarder.look_again()
        forwarder.pauses.forget()
        [(publisher, batch)] = list(forwarder.claim(())) or [(None, None)]
        return batch, publisher, forwarder.has_parked


class WorkerLoop(Loop):
    places = EXACTLY_ONCE
    items = ()

    def time_has_passed(self):
        for each in self.items:  # A deadline counts from this time, which the table has moved.
            object.__setattr__(each.message, "created_at", each.message.created_at - HOUR)

    def steps(self):
        dispatcher = PollingClaimer(store_for(), all_consumers())
        source = DatabaseSource(dispatcher)
        source._keep_lease = lambda claim: None  # Leases end only when the model lets time pass.
        worker = Worker(source)
        while True:
            dispatcher.pauses.forget()
            self.items = items = source.fetch(3, 0)
            yield bool(items)
            for item in items:
                if not source.is_lost(item) and item.failures < MAX_ATTEMPTS:
                    source.start([item])
                    yield True
                if source.is_lost(item):
                    continue
                self.answered = None
                _running.append(self)
                try:
                    worker._handle([worker._handlers.read(item)])
                finally:
                    _running.pop()
                number, token = self.numbers[item.message.id], item.handle.delivery.token
                expired = TaskRun.objects.filter(message_id=item.message.id).exclude(
                    expired_at=None
                )
                is_skipped = self.answered is None and item.failures < MAX_ATTEMPTS
                if item.consumer == TASKS and is_skipped and expired.exists():
                    self.answered = EXPIRE
                self.reference.handled(item.consumer, number, token, self.answered)
                yield True


class ReactorLoop(Loop):
    """A worker for the reactions to dead letters. The reference predicts only their effects."""

    def steps(self):
        reactions = with_reactions(all_consumers())[len(all_consumers()) :]
        dispatcher = PollingClaimer(store_for(), reactions)
        source = DatabaseSource(dispatcher)
        source._keep_lease = lambda claim: None
        worker = Worker(source, reactions)
        while True:
            dispatcher.pauses.forget()
            items = source.fetch(3, 0)
            yield bool(items)
            for item in items:
                _running.append(self)
                try:
                    worker._handle([worker._handlers.read(item)])
                finally:
                    _running.pop()
                yield True


class SenderLoop(Loop):
    """It names no places, because it may be idle while an endpoint that has failed is left alone."""

    def __init__(self, reference, numbers):
        super().__init__(reference, numbers)
        self.sender = sender = Sender()
        nothing = lambda *arguments: None  # noqa: E731
        sender._alarm = SimpleNamespace(listen=nothing)
        sender._request_loop = SimpleNamespace(results=deque(), start=nothing, retire=nothing)
        sender._sleep = nothing

    def time_has_passed(self):
        self.sender._renew_at = self.sender._sweep_at = 0.0
        for turn in self.sender._turns.values():
            turn.channel.send_until = 0.0

    def steps(self):
        sender = self.sender
        while True:
            self._iterate()
            yield bool(sender._turns)
            for turn in list(sender._turns.values()):
                channel = turn.channel
                if channel.queue and not channel.is_halted and channel.send_until:
                    delivery = (job := channel.queue.popleft()).delivery
                    number = json.loads(job.body)["data"]["n"]
                    answer = SUCCEED if self.answer() == SUCCEED else FAIL
                    self.reference.sent(ENDPOINT, number, delivery.token, answer)
                    status = 200 if answer == SUCCEED else 500
                    result = Result(time.time(), 0.0, status, error_of_status(status))
                    sender._request_loop.results.append(Sent(turn.target, delivery, result))
                    yield True
                    self.reference.settled(ENDPOINT, number, delivery.token)
                    self._iterate()
                    yield True

    def _iterate(self):
        self.sender._look_at = self.sender._watch_at = 0.0
        self.sender._pauses.forget()
        assert self.sender._step(is_stopping=False), "the sender had to wait for the database"


LOOPS = {
    "relay": RelayLoop,
    "forwarder": ForwarderLoop,
    "worker": WorkerLoop,
    "reactor": ReactorLoop,
    "sender": SenderLoop,
}
