"""Worker threads of one process, of which one sometimes has to run alone."""

import threading
from dataclasses import replace

from django_outbox.consumers import Consumer
from django_outbox.transports import InMemorySource, Worker, turns
from django_outbox.transports.turns import Turns
from django_outbox.transports.worker import share_process
from tests.support.databases import on_postgresql
from tests.support.messages import received
from tests.support.threads import Worker as Thread
from tests.support.threads import wait_for, wait_until


def take(shared, name, *, alone=False):
    def run():
        with shared.taking(name, alone=alone):
            pass

    return Thread(run)


def test_no_handler_begins_while_another_runs_alone():
    shared = Turns()
    with shared.taking("ledger", alone=True):
        other = take(shared, "mail")
        threading.Event().wait(0.05)
        assert other.is_at_work
    other.result()


def test_while_a_thread_waits_for_a_slow_handler_only_other_consumers_continue(monkeypatch):
    monkeypatch.setattr(turns, "SLOW_AFTER", 0)
    shared = Turns()
    with shared.taking("slow", alone=False):
        alone = take(shared, "ledger", alone=True)
        wait_until(lambda: shared._waiting, "it waits")
        slow = take(shared, "slow")
        take(shared, "mail").result()
        assert alone.is_at_work
        assert slow.is_at_work
    alone.result()
    slow.result()


def test_a_handler_that_has_timed_out_is_not_waited_for():
    shared = Turns()
    shared._timeout = 0
    with shared.taking("hung", alone=True):
        take(shared, "ledger", alone=True).result()


class Redelivering(InMemorySource):
    def fetch(self, limit, timeout):
        items = super().fetch(limit, timeout)
        for each in items:
            each.redelivered = True
        return items


@on_postgresql
def test_the_last_attempt_of_a_redelivered_message_runs_alone(database):
    def first(message):
        is_running.set()
        wait_until(lambda: has_begun.is_set() or workers[0]._handlers.turns._waiting, "it waits")
        calls.append("first")

    def second(message):
        calls.append("second")
        has_begun.set()

    calls, is_running, has_begun = [], threading.Event(), threading.Event()
    ledger = Consumer(name="ledger", patterns=("#",), handler=first, max_attempts=1)
    workers = [
        Worker(InMemorySource(), [ledger]),
        Worker(Redelivering(), [replace(ledger, handler=second)]),
    ]
    share_process(workers)
    for each in workers:
        each.source.send(received())
    other = Thread(lambda: workers[0].run(until_empty=True))
    wait_for(is_running, "the first handler runs")
    workers[1].run(until_empty=True)
    other.result()
    assert calls == ["first", "second"]
