"""The cost of an event does not depend on the history, the other consumers or the other wake-ups."""

import cProfile
import re
from contextlib import contextmanager
from datetime import timedelta
from itertools import count

import pytest
from django.db import connection, connections, transaction
from django.db.models import F

from django_outbox import Event, enqueue_many
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, WakeUp, Work
from django_outbox.brokers.celery.wakeups.pacing import Pacing
from django_outbox.celery_workers.passes import answering, consuming, finding, publishing, running
from django_outbox.conf import outbox_settings
from django_outbox.consumers import consumer
from django_outbox.databases import database_for, mysql
from django_outbox.databases.clock import as_aware, read_clock
from django_outbox.deliveries import lanes
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import EVERY_TOPIC
from django_outbox.models import Delivery, Destination, OutboxMessage, Quota
from django_outbox.publishers.database import DatabasePublisher
from django_outbox.relay.claim import limits_of
from django_outbox.relay.loop import Relay
from django_outbox.relay.overtaking import overtaking
from tests.support.databases import (
    on_every_database,
    on_mysql,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.deliveries import book, booked, send
from tests.support.threads import PATIENCE, elsewhere

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_hurry")]

HOUR = timedelta(hours=1)


@contextmanager
def queries():
    made = []
    with connection.execute_wrapper(lambda run, sql, *args: made.append(sql) or run(sql, *args)):
        yield made


@pytest.fixture
def no_margin(monkeypatch):
    """Let a process read on from exactly where it has left off, and not from a second earlier."""
    for module in (finding, publishing):
        monkeypatch.setattr(module, "LATE_COMMIT", 0)


def pages_read(work):
    def total():
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_stat_force_next_flush()")
            cursor.execute(
                "SELECT sum(pg_stat_get_blocks_fetched(oid)) FROM pg_class"
                " WHERE relname LIKE 'django_outbox%'"
            )
            return cursor.fetchone()[0]

    before = total()
    work()
    return total() - before


@on_postgresql
@pytest.mark.parametrize("is_routed", [False, True])
def test_an_event_reads_few_pages_beside_an_old_snapshot(shop, no_margin, is_routed):
    if connection.pg_version < 150000:
        pytest.skip("it cannot flush its statistics")
    queue = f"{shop.queue}-apart" if is_routed else shop.queue
    shop.app.conf.task_routes = {"django_outbox.consumers.ledger": {"queue": queue}}
    consumer("order.*", name="ledger", batch=500)(lambda messages: None)
    numbers = count(1)

    def place(events=1):
        with transaction.atomic():
            enqueue_many(
                Event("order.paid", {}, aggregate=("order", next(numbers))) for _ in range(events)
            )
        shop.work()
        shop.work(queue)

    with transaction.atomic(using="postgresql"), connections["postgresql"].cursor() as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        place(1000)
        place()
        assert pages_read(place) < 300
        [row] = send(1, aggregate="new")
        limits = limits_of(outbox_settings(), EVERY_TOPIC)
        assert pages_read(lambda: overtaking(database_for("default"), limits, [row.pk])) < 30
    connections["postgresql"].close()
    assert Delivery.objects.done().count() == 1002


@on_mysql
def test_no_locking_read_of_a_pass_goes_past_its_own_rows(shop):
    for name in ("ledger", "sync"):
        shop.task(name)(lambda message: None)
    for _ in range(2):
        send(1, aggregate=7)
        with queries() as made:
            shop.work()
    limits = [re.findall(r"LIMIT (\d+) FOR UPDATE", each) for each in made]
    assert [each for each in limits if each] == [["1"]] * 4


@on_postgresql_and_mysql
def test_an_event_neither_surveys_the_consumers_nor_reads_from_the_beginning(
    shop, no_margin, monkeypatch
):
    shop.task()(book)
    send(1, aggregate=7)
    shop.work()
    store, database, starts = store_for(), database_for("default"), []

    def note(method, start_of):
        return lambda first, *args, **more: (
            starts.append(start_of(first)) or method(first, *args, **more)
        )

    monkeypatch.setattr(store, "survey", lambda *args: pytest.fail("It has searched."))
    monkeypatch.setattr(store, "survey_from", note(store.survey_from, lambda it: it[0].due_since))
    monkeypatch.setattr(database, "claim", note(database.claim, lambda it: it.due_since))
    send(2, aggregate=7)
    with queries() as made:
        shop.work()
    assert (booked(), len(starts), all(starts)) == ([1, 2], 4, True)
    assert connection.vendor != "mysql" or not [
        each for each in made if "django_outbox_busy" in each
    ]


@on_postgresql_and_mysql
@pytest.mark.parametrize("earlier", [{}, {"attempts": 1}], ids=["new", "attempted"])
@pytest.mark.parametrize("is_long", [False, True])
def test_an_event_does_not_overtake_one_that_is_due_before_the_position(
    shop, monkeypatch, earlier, is_long
):
    monkeypatch.setattr(mysql, "_ROWS_PER_AGGREGATE", 1 if is_long else 250)
    shop.task()(book)
    send(1, aggregate=7)
    shop.work()
    send(2, aggregate=7)
    shop.take()
    OutboxMessage.objects.pending().update(available_at=F("available_at") - HOUR, **earlier)
    send(3, aggregate=7)
    shop.work()
    shop.tick()
    assert booked() == [1, 2, 3]


@on_every_database
def test_a_commit_names_a_message_that_was_inserted_long_before(shop, no_margin):
    shop.task()(book)
    send(1)
    [slow] = shop.take()
    OutboxMessage.objects.update(status="discarded")  # It has not committed yet.
    for number in (2, 3):
        send(number)
        shop.work()
    OutboxMessage.objects.filter(status="discarded").update(status="pending")
    shop.answer(slow)
    assert booked() == [2, 3, 1]


@on_every_database
@pytest.mark.parametrize("zone", ["America/Chicago", "Asia/Tokyo"])
def test_a_commit_names_the_right_time_without_time_zone_support(shop, settings, zone):
    settings.USE_TZ, settings.TIME_ZONE = False, zone
    send(1)
    since = as_aware(shop.take()[0].decode()[1]["since"])
    assert timedelta(0) <= read_clock("default") - since < HOUR


@on_every_database
def test_the_tick_finds_what_is_due_before_the_positions(shop):
    shop.task()(book)
    send(1)
    shop.work()
    send(2)
    Relay().drain()
    send(3)
    shop.take()
    for rows in (OutboxMessage.objects.pending(), Delivery.objects.open()):
        rows.update(available_at=F("available_at") - HOUR)
    shop.tick()
    assert booked() == [1, 2, 3]


def test_ticks_leave_out_a_search_that_has_become_slow(shop, monkeypatch):
    shop.task()(book)
    monkeypatch.setattr(lanes.SurveySpacing, "interval", lambda self, **how: 3600)
    shop.tick()
    send(1)
    Relay().drain()
    send(2, topic="stock.counted")
    shop.task("stock", topics=["stock.*"])(lambda message: book(message, "stock"))
    Destination.objects.create(kind="consumer", name="stock", patterns=["stock.*"])
    shop.take()
    shop.tick()
    assert (booked(), booked("stock")) == ([], [2])
    later = answering.monotonic() + 3600
    monkeypatch.setattr(answering, "monotonic", lambda: later)
    shop.tick()
    assert booked() == [1]


def test_idle_consumers_add_no_query_and_few_function_calls(shop):
    def cost():
        running._outboxes.clear()
        for _ in range(3):
            send(1, aggregate=7)
            [wake_up] = shop.take()
            with queries() as made, cProfile.Profile() as profile:
                shop.answer(wake_up)
            shop.take()
        return len(made), sum(each.callcount for each in profile.getstats())

    for name in ("ledger", "sync"):
        shop.task(name)(lambda message: None)
    few = cost()
    for number in range(198):
        shop.task(f"other {number}", topics=[f"other{number}.*"])(lambda message: None)
    many = cost()
    assert (many[0], many[1] < 1.2 * few[1]) == (few[0], True)


@pytest.fixture
def backlog(shop, monkeypatch):
    """Nine due deliveries, and passes that each have time for one."""
    monkeypatch.setattr("django_outbox.celery_workers.passes.backlog.LONG_SLICE", 3600)
    monkeypatch.setattr(Pacing, "allows", lambda *args: True)
    monkeypatch.setattr(consuming._Slice, "is_set", property(lambda self: self.worker.count > 0))
    monkeypatch.setattr(consuming.RouteWorker, "claimed", lambda self, claim: None)
    shop.task()(book)
    send(*range(9))


def test_in_a_rush_the_wake_ups_of_commits_make_no_query_and_lose_no_event(shop, backlog, settings):
    settings.OUTBOX = {"CELERY": {**shop.outbox["CELERY"], "TICK": 3600}}
    first, *_ = shop.take()
    shop.answer(first)
    [continuation], piled_up = shop.take(), []
    for number in (9, 10, 11):
        send(number)
        piled_up += shop.take()
    shop.answer(continuation)
    send(12)
    piled_up += shop.take()[1:]  # The first is the next continuation, which is lost.
    *superseded, last = piled_up
    with queries() as made:
        for each in superseded:
            shop.answer(each)
    assert (len(superseded), made, Delivery.objects.count()) == (3, [], 12)
    shop.answer(last)
    shop.work()
    assert booked() == list(range(13))  # New events have not overtaken the backlog.


def test_a_pass_whose_handlers_are_behind_relays_one_batch_although_commits_keep_coming(
    shop, backlog, monkeypatch
):
    def publish_beside_a_commit(self, messages):
        if (number := messages[-1].payload["n"]) < 20:
            elsewhere(lambda: send(number + 1)).result(PATIENCE)
        return publish(self, messages)

    shop.answer(shop.take()[0])
    [continuation], publish = shop.take(), DatabasePublisher.publish
    monkeypatch.setattr(DatabasePublisher, "publish", publish_beside_a_commit)
    send(9)
    shop.answer(continuation)
    assert (booked(), Delivery.objects.count()) == ([0, 1], 10)


def test_a_relay_that_uses_up_the_slice_does_not_keep_the_handlers_from_running(
    shop, backlog, monkeypatch
):
    monkeypatch.setattr(consuming.Budget, "ends", 0)
    for number in (9, 10):
        shop.answer(shop.take()[0])
        send(number)
    assert booked() == []
    shop.work()
    assert booked() == list(range(11))


def test_a_backlog_does_not_supersede_the_wake_up_of_another_consumer(shop, backlog):
    shop.take()  # The sender's thread must not be reading the app's tasks while one is added.
    shop.task("stock", topics=["stock.*"])(lambda message: book(message, "stock"))
    send(1, topic="stock.counted")
    shop.take()
    shop.app.tasks["django_outbox.tasks.relay"].apply(throw=True)
    [wake_up] = shop.take()
    task, kwargs = shop.app.tasks[wake_up.headers["task"]], wake_up.decode()[1]
    for name in ("ledger", "stock"):
        own = [each for each in kwargs["lanes"] if each[1] == name]
        task.apply([], {**kwargs, "lanes": own}, throw=True)
    assert (booked(), booked("stock")) == ([0], [1])


@on_every_database
def test_a_wake_up_from_another_database_cannot_give_a_consumer_the_deliveries_of_another(shop):
    shop.task()(book)
    shop.task("stock", topics=["stock.*"])(lambda message: book(message, "stock"))
    shop.tick()
    send(1, topic="stock.counted")
    Relay().drain()
    wrong = (Destination.objects.get(name="stock").pk, "ledger", "", 0, 0)
    wake_up = WakeUp(Job(Work.CONSUMER, "default", name="ledger"), 0, hints=Hints(lanes=[wrong]))
    shop.app.tasks["django_outbox.tasks.wake_up"].apply([], wake_up.kwargs, throw=True)
    assert list(Delivery.objects.values_list("status", "attempts")) == [("pending", 0)]


@pytest.mark.parametrize(("patience", "handled"), [(0, 1), (3600, 3)])
def test_a_wake_up_that_has_waited_in_its_queue_stays_for_a_rate(
    shop, monkeypatch, patience, handled
):
    def pass_time(seconds):
        Quota.objects.update(started_at=None, not_before=F("not_before") - HOUR)

    monkeypatch.setattr(running, "patience_for", lambda *args: patience)
    monkeypatch.setattr(consuming, "LONG_SLICE", 3600)
    monkeypatch.setattr(consuming, "sleep", pass_time)
    shop.task(max_rate="1/m")(book)
    send(1, 2, 3)
    shop.answer(shop.take()[0])
    assert len(booked()) == handled


def test_merged_wake_ups_read_from_the_earlier_times_and_search_if_either_does():
    first = Hints(5, [1], [(1, "ledger", "", 0, 9), (2, "sync", "", 0, 3)], 8)
    merged = first.merged(Hints(None, [2], [(1, "ledger", "", 0, 7)], 4))
    assert merged == Hints(5, [1, 2], [(2, "sync", "", 0, 3), (1, "ledger", "", 0, 7)], 4)
    assert first.merged(Hints().for_job(Job(Work.CONSUMER))).searches
