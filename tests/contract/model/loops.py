"""The real relay, forwarder, worker and webhook sender, taken apart into single steps.

Each loop is a generator that yields after each step whether it has found work. A crash is a
generator that is never continued. Only the broker and the HTTP requests are imitated.
"""

import json
import time
from collections import deque
from datetime import timedelta
from itertools import groupby
from types import SimpleNamespace

import django

from django_outbox.consumers.registry import all_consumers
from django_outbox.deliveries.dispatch import Dispatcher
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import RejectMessage
from django_outbox.messages.batches import Dead, Published, Released, Retry
from django_outbox.publishers.base import Outcome
from django_outbox.relay.loop import Relay
from django_outbox.relay.publish import InFlightBatch
from django_outbox.transports import Worker
from django_outbox.webhooks.outgoing.policy import Result, error_of_status
from django_outbox.webhooks.outgoing.results import Sent
from django_outbox.webhooks.outgoing.sender import Sender
from tests.contract.model.reference import BROKER, CONSUMER, ENDPOINT, TASKS
from tests.testapp.models import LedgerEntry

#: What a destination does with the next message.
SUCCEED, FAIL, REJECT = "succeed", "fail", "reject"
RETRY_DELAY = timedelta(minutes=10)

#: The loop whose handler is running.
_running = []


def handle(destination, number):
    loop = _running[-1]
    loop.calls.append((destination, number))
    LedgerEntry.objects.create(account=destination, amount=number)
    if loop.answer != SUCCEED:
        raise RejectMessage("refused") if loop.answer == REJECT else ValueError


def ledger(message):
    handle(CONSUMER, message.payload["n"])


if django.VERSION >= (6, 0):
    from django.tasks import task

    @task
    def work(number):
        handle(TASKS, number)


class Loop:
    """One process."""

    def __init__(self, reference):
        self.reference, self.answer = reference, SUCCEED
        self._steps = self.steps()

    def step(self, answer=SUCCEED):
        self.answer = answer
        return next(self._steps)

    def time_has_passed(self):
        """Do what the process would do because its own clock has moved on."""

    def answer_for(self, delivery):
        """Let only the lease's holder fail, so that the reference knows which failures count."""
        return self.answer if self.answer == SUCCEED or store_for().held([delivery]) else SUCCEED


class RelayLoop(Loop):
    def steps(self):
        relay = Relay()
        routes = relay.settings.routes
        while True:
            relay._gate.look_again()
            batch = relay._gate.claim(relay._limits, "relay")
            yield bool(batch or relay._gate.has_more)
            if not batch:
                continue
            messages = [each.message for each in batch.claimed]
            for target, same in groupby(messages, lambda m: routes.route_for(m.topic).target):
                receipts = relay._publishers[target].publish(list(same))
                assert {each.outcome for each in receipts} == {Outcome.CONFIRMED}, receipts
            yield True
            published = {each.row_id: Published() for each in batch.claimed}
            relay.database.settle(batch.token, published, delete_published=False)
            yield True


class ForwarderLoop(Loop):
    def steps(self):
        forwarder = Relay()._forwarder
        while True:
            forwarder.look_again()
            forwarder.pauses.forget()
            claims = list(forwarder.claim(()))
            yield bool(claims or forwarder.has_parked)
            for alias, batch in claims:
                first = forwarder._held[batch.token][batch.claimed[0].row_id]
                answer = self.answer_for(first)
                decided = {each.row_id: Released() for each in batch.claimed}
                for each in batch.claimed if answer == SUCCEED else batch.claimed[:1]:
                    number = each.message.payload["n"]
                    if store_for().held([forwarder._held[batch.token][each.row_id]]):
                        self.reference.attempt(BROKER, number)
                    else:  # Its lease has ended, so the message may be dead by now.
                        assert not self.reference.messages[number].is_cancelled
                    if answer == SUCCEED:
                        self.reference.effects[BROKER].append(number)
                        decided[each.row_id] = Published()
                    elif answer == FAIL:
                        decided[each.row_id] = Retry(RETRY_DELAY, "failed")
                    else:
                        self.reference.died(BROKER, number)
                        decided[each.row_id] = Dead("refused")
                if answer == SUCCEED:
                    yield True
                forwarder.settle(InFlightBatch(alias, batch), decided, lambda seconds: False)
                yield True


class WorkerLoop(Loop):
    def steps(self):
        dispatcher = Dispatcher(store_for(), all_consumers())
        source = DatabaseSource(dispatcher)
        source._start_keeper = lambda: None  # Leases end only when the model lets time pass.
        worker = Worker(source)
        while True:
            dispatcher.pauses.forget()
            items = source.fetch(3, 0)
            yield bool(items)
            for item in items:
                if source.is_lost(item):
                    continue
                source.start([item])
                yield True
                is_held = store_for().held([item.handle.delivery])
                self.answer, self.calls = self.answer if is_held else SUCCEED, []
                _running.append(self)
                try:
                    worker._handle([worker._handlers.read(item)])
                finally:
                    _running.pop()
                for destination, number in self.calls if is_held else ():
                    self.reference.attempt(destination, number)
                    if self.answer == REJECT:
                        self.reference.died(destination, number)
                assert not any(self.reference.messages[n].is_cancelled for _, n in self.calls)
                yield True


class SenderLoop(Loop):
    """An endpoint has two attempts for each message."""

    def __init__(self, reference):
        super().__init__(reference)
        self.sender = sender = Sender()
        nothing = lambda *arguments: None  # noqa: E731
        sender._alarm = SimpleNamespace(listen=nothing)
        sender._dispatcher = SimpleNamespace(results=deque(), start=nothing, retire=nothing)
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
                    self.reference.attempt(ENDPOINT, number)
                    status = 200 if self.answer == SUCCEED else 500
                    result = Result(time.time(), 0.0, status, error_of_status(status))
                    sender._dispatcher.results.append(Sent(turn.target, delivery, result))
                    if status == 200:
                        self.reference.effects[ENDPOINT].append(number)
                        yield True
                        if store_for().held([delivery]):
                            self.reference.recorded_webhooks.add(number)
                    elif delivery.failures:
                        self.reference.died(ENDPOINT, number)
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
    "sender": SenderLoop,
}
