"""The worker, on the in-memory source and on variants of it that fail or implement optional protocols."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection

from django_outbox.consumers import Consumer, process_once
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.models import Pause
from django_outbox.transports import (
    InMemorySource,
    SourceMisconfigured,
    SourceUnavailable,
    Worker,
    decode,
    encode,
)
from django_outbox.transports.pausing import SourcePauses
from tests.support.messages import received
from tests.testapp.models import LedgerEntry

pytestmark = pytest.mark.usefixtures("database")
SOON = timedelta(milliseconds=1)


def book(message):
    LedgerEntry.objects.create(account=message.aggregate_id, reference=str(message.payload["n"]))


def book_all(messages):
    for message in messages:
        book(message)


def booked():
    return [int(each.reference) for each in LedgerEntry.objects.order_by("pk")]


def ledger(handler=book, **options):
    return Consumer(**{"name": "ledger", "patterns": ("#",), "handler": handler, **options})


def numbered(n, aggregate=""):
    return received(body=f'{{"n": {n}}}', aggregate_id=aggregate)


def filled(source, count):
    for n in range(count):
        source.send(numbered(n))
    return source


def drain(source, *consumers, **options):
    return Worker(source, consumers).run(until_empty=True, **options)


def run_until_settled(source, *consumers):
    class Settled:
        checks = 0

        @property
        def is_set(self):
            self.checks += 1
            assert self.checks < 300, "the worker never settles the messages"
            return len(source) == 0

        def wait(self, seconds):
            return self.is_set

    Worker(source, consumers).run(Settled())


def test_a_message_survives_encoding():
    sent = replace(numbered(1, "a"), headers={"region": "eu"}, sequence=4)
    got = decode(*encode(sent))
    assert (got.id, got.body, got.headers, got.sequence) == (sent.id, sent.body, sent.headers, 4)


@pytest.mark.parametrize("consumer", [ledger(), ledger(book_all, batch=10)])
def test_a_message_is_acknowledged_after_the_commit(consumer):
    at_ack = []

    class Watched(InMemorySource):
        def ack(self, item):
            at_ack.append((connection.in_atomic_block, booked()))
            super().ack(item)

    drain(filled(Watched(), 1), consumer)
    assert at_ack == [(False, [0])]


@pytest.mark.parametrize("batch", [None, 10])
def test_a_postponed_message_blocks_only_its_own_ordering_key(batch):
    def handle(argument):
        for message in argument if batch else [argument]:
            if message.payload["n"] == 0 and 2 not in booked():
                raise PostponeMessage(SOON, "later")
            book(message)

    source = InMemorySource(ordered=True)
    for n, aggregate in enumerate("aab"):
        source.send(numbered(n, aggregate))
    run_until_settled(source, ledger(handle, batch=batch))
    assert booked() == [2, 0, 1]


def test_a_retry_delay_survives_a_lost_connection():
    calls = []

    class Reconnecting(InMemorySource):
        def fetch(self, limit, timeout):
            self.fetches = getattr(self, "fetches", 0) + 1
            if self.fetches == 2:
                self.close()
            return super().fetch(limit, timeout)

    def handle(message):
        calls.append(message.id)
        raise ValueError

    source = Reconnecting(ordered=True)
    source.send(numbered(0, "a"))
    drain(source, ledger(handle, retry=[timedelta(days=1)]))
    assert (len(calls), len(source), source.fetches) == (1, 1, 3)


class RefusingDeadLetters(InMemorySource):
    refusals = 3

    def dead_letter(self, item, reason):
        self.refusals -= 1
        if self.refusals >= 0:
            assert booked() == []
            raise SourceUnavailable("full")
        super().dead_letter(item, reason)


def reject_first(message):
    if message.payload["n"] == 0:
        raise RejectMessage("no")
    book(message)


def test_a_failed_dead_letter_write_blocks_the_key_and_is_repeated():
    source = RefusingDeadLetters(ordered=True)
    source.send(numbered(0, "a"))
    source.send(numbered(1, "a"))
    run_until_settled(source, ledger(reject_first))
    assert (booked(), len(source.dead_letters)) == ([1], 1)


def test_draining_reports_a_dead_letter_that_was_not_written():
    source = filled(RefusingDeadLetters(), 1)
    source.refusals = 1000
    with pytest.raises(SourceUnavailable):
        drain(source, ledger(reject_first))
    assert len(source) == 1


class Failing(InMemorySource):
    errors = ()

    def fetch(self, limit, timeout):
        if self.errors:
            raise self.errors.pop()
        return super().fetch(limit, timeout)


def test_the_worker_reconnects_after_an_outage(caplog):
    source = filled(Failing(), 1)
    source.errors = [SourceUnavailable("down"), SourceUnavailable("down")]
    with caplog.at_level(logging.WARNING):
        run_until_settled(source, ledger())
    assert booked() == [0]
    assert {"receiving_ended", "receiving_again"} <= {each.event for each in caplog.records}


def test_a_misconfigured_source_stops_the_worker():
    source = filled(Failing(), 1)
    source.errors = [SourceMisconfigured("no queue")]
    with pytest.raises(SourceMisconfigured):
        run_until_settled(source, ledger())


@pytest.mark.parametrize("consumer", [ledger(), ledger(book_all, batch=10)])
def test_the_worker_stops_after_max_messages(consumer):
    source = filled(InMemorySource(), 5)
    assert drain(source, consumer, max_messages=2) == 2
    assert (booked(), len(source)) == ([0, 1], 3)


class Annotating(InMemorySource):
    """Sets fields on every item, and records the calls of the optional protocols."""

    def __init__(self, **fields):
        super().__init__()
        self.fields, self.calls, self.vetoed = fields, [], set()

    def fetch(self, limit, timeout):
        items = super().fetch(limit, timeout)
        for item in items:
            for name, value in self.fields.items():
                setattr(item, name, value)
        return items

    def start(self, items):
        self.calls.append(("start", [each.handle for each in items]))

    def release(self, items):
        self.calls.append(("release", [each.handle for each in items]))

    def ack_in_transaction(self, items, using):
        assert connection.in_atomic_block
        self.calls.append(("commit", [each.handle for each in items]))
        return self.vetoed.isdisjoint(each.handle for each in items)


def test_a_message_addressed_to_one_consumer_reaches_only_that_consumer():
    source = filled(Annotating(consumer="ledger"), 1)
    drain(source, ledger(), ledger(name="other"))
    assert booked() == [0]


def test_a_batch_is_started_and_acknowledged_once():
    source = filled(Annotating(), 3)
    drain(source, ledger(book_all, batch=10))
    assert source.calls == [("start", [0, 1, 2]), ("commit", [0, 1, 2])]


@pytest.mark.parametrize("consumer", [ledger(), ledger(book_all, batch=10)])
def test_a_source_that_refuses_an_ack_in_the_transaction_rolls_back_only_that_message(consumer):
    source = filled(Annotating(), 3)
    source.vetoed = {1}
    drain(source, consumer, max_messages=3)
    assert (booked(), len(source)) == ([0, 2], 1)


def test_process_once_inside_a_handler_does_not_acknowledge_the_outer_message():
    source = filled(Annotating(), 1)
    drain(source, ledger(lambda message: process_once("ledger", numbered(7), book)))
    assert (booked(), source.calls) == ([7], [("start", [0]), ("commit", [0])])


def test_unstarted_messages_are_released_when_the_worker_stops():
    class AfterFirst:
        is_set = property(lambda self: len(source) < 3)

    source = filled(Annotating(), 3)
    Worker(source, [ledger()]).run(AfterFirst())
    assert source.calls == [("start", [0]), ("commit", [0]), ("release", [1, 2])]


@pytest.mark.parametrize(("failures", "effects", "dead"), [(1, [0], 0), (2, [], 1)])
def test_a_message_runs_again_after_a_crash_only_if_it_has_attempts_left(failures, effects, dead):
    source = filled(Annotating(crashed=True, failures=failures), 1)
    drain(source, ledger(max_attempts=2))
    assert (booked(), len(source.dead_letters)) == (effects, dead)


def test_a_message_that_is_not_due_is_returned_to_its_source():
    source = filled(Annotating(due_at=datetime.now(UTC) + timedelta(days=2)), 1)
    assert drain(source, ledger()) == 0
    assert (booked(), len(source)) == ([], 1)


def test_a_source_without_queue_names_stops_its_worker_only_if_its_consumer_is_paused(database):
    class Skipping(InMemorySource):
        def skip_queues(self, names):
            raise AssertionError(names)

    pauses = SourcePauses(Skipping(), [Consumer(name="ledger", handler=print)])
    assert not pauses.stop_worker()
    Pause.objects.create(kind="consumer", name="ledger")
    pauses.forget()
    assert pauses.stop_worker()
