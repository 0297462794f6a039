"""The same message at two workers at the same moment, on connections of their own."""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import suppress

import pytest
from django.db import InternalError, OperationalError, connections, transaction
from django.db.models import F

from django_outbox import Message
from django_outbox.consumers import Consumer, Processed, batches, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.effect import apply_once
from django_outbox.consumers.policy import Ack, Postpone
from django_outbox.exceptions import EffectUndone, MessageInProgress
from django_outbox.models import AggregateCursor, ProcessedMessage
from tests.support.databases import needs_postgresql, on_every_database, on_postgresql_and_mysql
from tests.support.messages import received
from tests.support.threads import PATIENCE, Worker, wait_for
from tests.support.waiting import wait_for_a_waiting_connection
from tests.testapp.models import Balance, LedgerEntry


class Broken(Exception):
    pass


def book(message: Message) -> None:
    LedgerEntry.objects.create(account="sales", reference=str(message.id), amount=1)


class Gate:
    """A handler that books, then stands still until it is let go; it may fail at the end."""

    def __init__(self, *, fails: bool = False) -> None:
        self.entered = threading.Event()
        self.let_go = threading.Event()
        self._fails = fails

    def __call__(self, message: Message) -> None:
        book(message)
        self.entered.set()
        wait_for(self.let_go, "the handler is let go")
        if self._fails:
            raise Broken


def start_second(consumer: Consumer, message: Message) -> Worker[Processed]:
    """A second worker, seen waiting for the first where the database can say so."""
    started = threading.Event()

    def second() -> Processed:
        started.set()
        return process_once(consumer, message)

    worker = Worker(second)
    wait_for(started, "the second worker starts")
    wait_for_a_waiting_connection()
    assert worker.is_at_work
    return worker


@on_every_database
def test_a_concurrent_duplicate_waits_for_the_first_commit_and_is_then_skipped(database):
    message = received()
    gate = Gate()
    first = Worker(process_once, Consumer(name="ledger", handler=gate), message)
    wait_for(gate.entered, "the first worker handles")
    second = start_second(Consumer(name="ledger", handler=book), message)
    gate.let_go.set()
    assert (first.result(), second.result()) == (Processed.HANDLED, Processed.DUPLICATE)
    assert LedgerEntry.objects.count() == 1


@on_every_database
def test_a_concurrent_duplicate_is_handled_if_the_first_worker_rolls_back(database):
    message = received()
    gate = Gate(fails=True)
    first = Worker(process_once, Consumer(name="ledger", handler=gate), message)
    wait_for(gate.entered, "the first worker handles")
    second = start_second(Consumer(name="ledger", handler=book), message)
    gate.let_go.set()
    with pytest.raises(Broken):
        first.result()
    assert second.result() is Processed.HANDLED
    assert LedgerEntry.objects.count() == 1
    assert ProcessedMessage.objects.count() == 1


@pytest.fixture
def impatient(monkeypatch):
    """Nobody waits for five seconds: what is tested is what comes after them."""
    monkeypatch.setattr(apply_once, "__defaults__", (0.2,))
    monkeypatch.setattr(batches, "INBOX_LOCK_TIMEOUT", 0.2)


def waits_as_before() -> object:
    """The lock time-out of the handler's own statements."""
    variable = {"postgresql": "lock_timeout", "mysql": "@@innodb_lock_wait_timeout"}
    with connections["default"].cursor() as cursor:
        is_postgresql = connections["default"].vendor == "postgresql"
        cursor.execute(
            f"{'SHOW' if is_postgresql else 'SELECT'} {variable[connections['default'].vendor]}"
        )
        return cursor.fetchone()[0]


@on_postgresql_and_mysql
def test_other_workers_postpone_the_message_of_a_frozen_handler_and_handle_the_rest(
    database, impatient
):
    """A frozen process holds its message; the others postpone it, uncharged, and go on."""
    if database.vendor == "mysql" and not connections["default"].mysql_is_mariadb:
        pytest.skip("MySQL knows no lock time-out for one statement")
    before = waits_as_before()
    connections["default"].close()
    held, others = received(), [received() for _ in range(3)]
    gate = Gate()
    frozen = Worker(process_once, Consumer(name="ledger", handler=gate), held)
    wait_for(gate.entered, "the first worker handles")
    seen = []

    def handle(messages: Message | list[Message]) -> None:
        seen.append(waits_as_before())

    alone = Consumer(name="ledger", handler=handle, max_attempts=1)
    together = Consumer(name="ledger", handler=handle, max_attempts=1, batch=9)
    try:
        dispositions = [
            deliver(alone, held),
            *deliver_batch(together, [others[0], held, *others[1:]]),
        ]
        for disposition in (dispositions[0], dispositions[2]):
            assert isinstance(disposition, Postpone)
            assert "another worker" in disposition.reason
        assert [dispositions[1], *dispositions[3:]] == [Ack(Processed.HANDLED)] * 3
        with transaction.atomic():  # the caller's transaction outlives the refusal
            with pytest.raises(MessageInProgress):
                process_once(alone, held)
            assert process_once(alone, others[0]) is Processed.DUPLICATE
            assert waits_as_before() == before
    finally:
        gate.let_go.set()
    assert frozen.result() is Processed.HANDLED
    assert deliver(alone, held) == Ack(Processed.DUPLICATE)
    assert set(seen) == {before}


@needs_postgresql
def test_the_next_message_of_a_frozen_handlers_aggregate_raises_message_in_progress(
    database, monkeypatch
):
    monkeypatch.setattr(type(database).lock_timeout, "__defaults__", (0.2,), raising=False)
    monkeypatch.setattr(type(database).lock_timeout.__wrapped__, "__defaults__", (0.2,))

    def of(sequence: int) -> Message:
        return received(aggregate_type="shop.invoice", aggregate_id="7", sequence=sequence)

    gate = Gate()
    frozen = Worker(process_once, Consumer(name="view", handler=gate, drop_stale=True), of(1))
    wait_for(gate.entered, "the first worker handles")
    try:
        with pytest.raises(MessageInProgress):
            process_once(Consumer(name="view", handler=book, drop_stale=True), of(2))
    finally:
        gate.let_go.set()
    assert frozen.result() is Processed.HANDLED


@on_postgresql_and_mysql
def test_a_running_handler_does_not_block_a_different_message(database):
    gate = Gate()
    first = Worker(process_once, Consumer(name="ledger", handler=gate), received())
    wait_for(gate.entered, "the first worker handles")
    second = Worker(process_once, Consumer(name="ledger", handler=book), received())
    assert second.result() is Processed.HANDLED
    gate.let_go.set()
    first.result()


@on_every_database
def test_concurrent_workers_handle_each_message_exactly_once(database):
    Balance.objects.create(account="sales", amount=0)
    connections["default"].close()
    messages = [received() for _ in range(40)]

    def add(message: Message) -> None:
        Balance.objects.filter(account="sales").update(amount=F("amount") + 1)

    def work(offset: int) -> Counter[Processed]:
        mine = messages[offset:] + messages[:offset]
        consumer = Consumer(name="ledger", handler=add)
        return Counter(process_once(consumer, message) for message in mine)

    workers = [Worker(work, offset) for offset in (0, 10, 20, 30)]
    total = sum((worker.result() for worker in workers), Counter())
    assert total == {Processed.HANDLED: 40, Processed.DUPLICATE: 120}
    assert Balance.objects.get().amount == 40


def two_balances() -> threading.Barrier:
    """The accounts "one" and "two", and where two workers meet before they take the other's."""
    for name in ("one", "two"):
        Balance.objects.create(account=name, amount=0)
    connections["default"].close()
    return threading.Barrier(2, timeout=PATIENCE)


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_handler_that_a_deadlock_rolled_back_is_run_again(database):
    crossing = two_balances()
    runs: list[str] = []

    def transfer(order: tuple[str, str]) -> Processed:
        first_run = True

        def handle(message: Message) -> None:
            nonlocal first_run
            runs.append(order[0])
            Balance.objects.filter(account=order[0]).update(amount=F("amount") + 1)
            if first_run:
                first_run = False
                crossing.wait()
            Balance.objects.filter(account=order[1]).update(amount=F("amount") + 1)

        return process_once(Consumer(name="ledger", handler=handle), received())

    workers = [Worker(transfer, ("one", "two")), Worker(transfer, ("two", "one"))]
    assert [worker.result() for worker in workers] == [Processed.HANDLED] * 2
    assert list(Balance.objects.values_list("amount", flat=True)) == [2, 2]
    assert len(runs) == 3


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_handler_that_swallows_a_deadlock_commits_none_of_its_changes(database):
    crossing = two_balances()

    def transfer(order: tuple[str, str]) -> Processed | None:
        def handle(message: Message) -> None:
            Balance.objects.filter(account=order[0]).update(amount=F("amount") + 1)
            crossing.wait()
            with suppress(OperationalError):  # of a query, after which Django goes on
                Balance.objects.select_for_update().get(account=order[1])
            with suppress(InternalError):  # as PostgreSQL answers from then on
                book(message)

        try:
            return process_once(Consumer(name="ledger", handler=handle), received())
        except EffectUndone:
            return None

    workers = [Worker(transfer, ("one", "two")), Worker(transfer, ("two", "one"))]
    assert Counter(worker.result() for worker in workers) == {Processed.HANDLED: 1, None: 1}
    assert sum(Balance.objects.values_list("amount", flat=True)) == 1
    assert (LedgerEntry.objects.count(), ProcessedMessage.objects.count()) == (1, 1)


@on_every_database
def test_an_older_message_waits_for_the_newer_ones_commit_and_is_then_stale(database):
    def of(sequence: int) -> Message:
        return received(aggregate_type="shop.invoice", aggregate_id="7", sequence=sequence)

    gate = Gate()
    first = Worker(process_once, Consumer(name="view", handler=gate, drop_stale=True), of(5))
    wait_for(gate.entered, "the first worker handles")
    older = start_second(Consumer(name="view", handler=book, drop_stale=True), of(4))
    gate.let_go.set()
    assert (first.result(), older.result()) == (Processed.HANDLED, Processed.STALE)
    assert AggregateCursor.objects.get().sequence == 5
    assert LedgerEntry.objects.count() == 1


@on_every_database
def test_when_the_newer_message_rolls_back_the_older_one_is_not_stale(database):
    def of(sequence: int) -> Message:
        return received(aggregate_type="shop.invoice", aggregate_id="7", sequence=sequence)

    process_once(Consumer(name="view", handler=book, drop_stale=True), of(1))
    connections["default"].close()
    gate = Gate(fails=True)
    first = Worker(process_once, Consumer(name="view", handler=gate, drop_stale=True), of(5))
    wait_for(gate.entered, "the first worker handles")
    older = start_second(Consumer(name="view", handler=book, drop_stale=True), of(4))
    gate.let_go.set()
    with pytest.raises(Broken):
        first.result()
    assert older.result() is Processed.HANDLED
    assert AggregateCursor.objects.get().sequence == 4


@on_every_database
def test_an_aggregates_cursor_never_moves_backwards_under_concurrency(database):
    applied: list[int] = []

    def apply(message: Message) -> None:
        Balance.objects.update_or_create(account="7", defaults={"amount": message.sequence})
        transaction.on_commit(lambda: applied.append(message.sequence))

    consumer = Consumer(name="view", handler=apply, drop_stale=True)
    messages = [
        received(aggregate_type="shop.invoice", aggregate_id="7", sequence=sequence)
        for sequence in range(1, 31)
    ]
    lanes = [messages[0::3], messages[2::3], messages[1::3][::-1]]
    workers = [
        Worker(lambda lane: [process_once(consumer, each) for each in lane], lane) for lane in lanes
    ]
    for worker in workers:
        worker.result()
    assert Balance.objects.get().amount == 30
    assert AggregateCursor.objects.get().sequence == 30
