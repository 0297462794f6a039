"""What one wake-up does, and what it costs."""

from contextlib import suppress
from itertools import count

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.celery_workers.passes import consuming, publishing, running
from django_outbox.consumers import consumer
from django_outbox.deliveries.dispatch import Claimer
from django_outbox.exceptions import PostponeConsumer
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.models import paused as state
from django_outbox.publishers.database import DatabasePublisher
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.deliveries import book, booked, send, states
from tests.support.threads import PATIENCE, elsewhere, wait_until

pytestmark = pytest.mark.usefixtures("no_hurry")


def answer_first(shop):
    shop.answer(shop.take()[0])


@on_postgresql_and_mysql
def test_one_event_for_three_consumers_takes_one_wake_up_and_these_queries(shop):
    for name in ("ledger", "sync", "audit"):
        shop.task(name)(lambda message: None)
    send(1, aggregate=7)
    shop.work()
    send(2, aggregate=7)
    queries = []
    with connection.execute_wrapper(lambda run, sql, *args: queries.append(sql) or run(sql, *args)):
        assert len(shop.work()) == 1
    assert Delivery.objects.done().count() == 6
    assert len(queries) == {"postgresql": 17, "mysql": 64}[connection.vendor]


@pytest.mark.parametrize(
    ("options", "shares"),
    [({}, True), ({"time_limit": 9}, False), ({"priority": 1}, False), ({"rate_limit": 9}, False)],
)
@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_a_pass_runs_the_consumers_that_have_its_route(shop, options, shares):
    shop.app.conf.update(task_time_limit=300, task_soft_time_limit=60, task_default_priority=5)
    shop.task(**options)(book)
    consumer("order.#", name="audit")(lambda message: book(message, "audit"))
    send(1)
    answer_first(shop)
    assert (booked(), booked("audit")) == ([1] * shares, [1])
    shop.work()
    assert booked() == [1]


def test_a_keyboard_interrupt_of_a_handler_counts_as_its_attempt(shop):
    @shop.task(max_attempts=1)
    def interrupt(message):
        if message.payload["n"] == 1:
            raise KeyboardInterrupt
        book(message)

    send(1, 2)
    with suppress(KeyboardInterrupt):  # It would end the whole test run.
        shop.work()
    assert states() == [("dead", 1), ("done", 1)]


def test_the_consumers_of_another_route_share_one_wake_up(shop):
    queue = f"{shop.queue}-apart"
    shop.app.conf.task_routes = {name: {"queue": queue} for name in ("ledger", "sync")}
    shop.task()(book)
    shop.task("sync")(lambda message: book(message, "sync"))
    send(1)
    shop.work()
    [wake_up] = shop.take(queue)
    shop.answer(wake_up)
    assert booked() == booked("sync") == [1]


def test_a_wake_up_that_came_on_an_old_route_only_wakes_the_consumers_of_the_new_one(shop):
    shop.task()(book)
    send(1)
    [wake_up] = shop.take()
    wake_up.decode()[1]["route"][0] = "the former default queue"
    shop.answer(wake_up)
    assert booked() == []
    assert (shop.work()[0], booked()) == ("ledger", [1])


def test_during_a_backlog_the_wake_ups_that_have_piled_up_take_only_one_slice(shop, monkeypatch):
    shop.task()(book)
    shop.tick()
    send(*range(9))
    shop.take()
    piled_up = []
    for _ in range(4):
        shop.app.tasks["django_outbox.tasks.relay"].apply(throw=True)
        piled_up += shop.take()
    monkeypatch.setattr(running, "slice_for", lambda *args: 0)
    for each in piled_up:
        shop.answer(each)
    assert (len(piled_up) >= 4, booked()) == (True, [0])
    shop.work()
    assert sorted(booked()) == list(range(9))


@on_every_database
@pytest.mark.parametrize("has_pause", [False, True])
def test_a_commit_overtakes_an_import_unless_the_import_has_its_aggregate(
    shop, monkeypatch, settings, has_pause
):
    settings.OUTBOX = {**shop.outbox, "BATCH_SIZE": 5}
    shop.task()(book)
    if has_pause:
        call_command("outbox_pause", "--topic", "stock.#", "--reason", "test")
    with transaction.atomic():
        enqueue_many(Event("order.imported", {"n": 0}) for _ in range(100))
    send(1, aggregate="imported")
    shop.take()
    with transaction.atomic():
        send(2, aggregate="imported")
        send(3, 4, aggregate="new")
        send(5)
        enqueue("order.placed", {"n": 6}, aggregate=("customer", "imported"))
    # Each slice of the relay is over after one batch.
    monkeypatch.setattr(Relay, "publish_due", lambda self, seconds, **how: self.run_once())
    monkeypatch.setattr(publishing, "monotonic", count(step=10_000).__next__)
    for each in shop.take():
        shop.answer(each)
    assert {each.payload["n"] for each in OutboxMessage.objects.published()} == {0, 3, 4, 5, 6}


@pytest.fixture
def hidden_successor(shop, monkeypatch):
    """Commit event 2 while the relay has leased event 1, and let another pass find it blocked."""
    publish = DatabasePublisher.publish

    def commit_and_answer():
        send(2, aggregate=7)
        answer_first(shop)
        assert OutboxMessage.objects.filter(status="pending").count() == 2

    def publish_beside_a_commit(self, messages):
        if messages[0].payload["n"] == 1:
            elsewhere(commit_and_answer).result(PATIENCE)
        return publish(self, messages)

    monkeypatch.setattr(DatabasePublisher, "publish", publish_beside_a_commit)


@on_postgresql_and_mysql
def test_an_event_that_the_lease_of_a_pass_has_hidden_needs_no_tick(shop, hidden_successor):
    shop.task()(book)
    send(1, aggregate=7)
    answer_first(shop)
    assert booked() == [1, 2]


@on_postgresql_and_mysql
def test_a_slow_handler_does_not_keep_a_hidden_event_from_other_consumers(
    shop, hidden_successor, monkeypatch
):
    monkeypatch.setattr(consuming, "_WORTH_HELP", 0.01)

    def others_finish():
        elsewhere(shop.work).result(PATIENCE)
        return elsewhere(lambda: booked("sync")).result(PATIENCE) == [1, 2]

    @shop.task()
    def slow(message):
        wait_until(others_finish, "the other consumer has both events")
        book(message)

    shop.task("sync")(lambda message: book(message, "sync"))
    send(1, aggregate=7)
    shop.work()
    assert booked() == booked("sync") == [1, 2]


@on_every_database
def test_new_events_cause_no_claims_for_a_consumer_that_is_postponed(shop, monkeypatch):
    @shop.task()
    def handle(message):
        raise PostponeConsumer(delay=600)

    for number in (1, 2):
        send(number)
        shop.work()
    monkeypatch.setattr(Claimer, "_claim_from", lambda *args: pytest.fail("It has claimed."))
    send(3)
    shop.work()
    assert [each.attempts for each in Delivery.objects.all()] == [0, 0, 0]


@on_postgresql_and_mysql
def test_a_slow_handler_does_not_hold_up_the_successor_of_another_consumers_event(
    shop, monkeypatch
):
    monkeypatch.setattr(consuming, "_WORTH_HELP", 0.01)

    def other_finishes():
        elsewhere(shop.work).result(PATIENCE)
        return elsewhere(lambda: booked("audit")).result(PATIENCE) == [1, 2]

    def add_successor():
        send(2, topic="stock.counted", aggregate=7)
        Relay().drain()
        shop.take()  # Its delivery is blocked, so its own pass would find nothing.

    @shop.task("audit", topics=["#"])
    def quick(message):
        if message.payload["n"] == 1:
            elsewhere(add_successor).result(PATIENCE)
        book(message, "audit")

    @shop.task()
    def slow(message):
        wait_until(other_finishes, "the other consumer has both events")
        book(message)

    monkeypatch.setattr(
        Claimer, "_in_fair_order", lambda self, lanes: sorted(lanes, key=lambda it: it.name)
    )
    monkeypatch.setattr(consuming.RouteWorker, "claimed", lambda self, claim: None)
    send(1, aggregate=7)
    shop.work()
    assert (booked(), booked("audit")) == ([1], [1, 2])


@on_every_database
def test_a_pass_respects_a_pause_and_then_the_order_of_what_has_waited(shop, monkeypatch):
    monkeypatch.setattr(state, "INTERVAL", 0)
    shop.task()(book)
    send(1, aggregate=7)
    shop.work()
    call_command("outbox_pause", "--consumer", "ledger", "--reason", "test")
    send(2, aggregate=7)
    send(3, aggregate=8)
    shop.work()
    assert booked() == [1]
    call_command("outbox_resume", "--consumer", "ledger", "--reason", "test")
    send(4, aggregate=7)
    shop.work()
    assert [each for each in booked() if each != 3] == [1, 2, 4]
    assert 3 in booked()


@on_every_database
@pytest.mark.parametrize("known", [[], [50]], ids=["first", "between"])
def test_the_pass_that_holds_a_quota_takes_an_urgent_event_that_another_process_has_published(
    shop, known
):
    def publish_elsewhere():
        send(0, priority=10)
        Relay().drain()

    @shop.task(max_concurrency=1)
    def book_beside_a_commit(message):
        book(message)
        if message.payload["n"] == 2:
            transaction.on_commit(publish_elsewhere)

    for priority in known:
        send(1, priority=priority)
    send(2, 3, 4)
    answer_first(shop)
    assert booked() == [1] * len(known) + [2, 0, 3, 4]
