"""Each call that may start has one envelope, and gets another only if that one is lost."""

import threading
import time
from contextlib import closing
from datetime import timedelta
from uuid import uuid4

import pytest
from celery.bin.celery import celery as celery_command
from click.testing import CliRunner
from django.db import connection, transaction
from django.db.models import F

from django_outbox import enqueue
from django_outbox.brokers.celery.wakeups import sender
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.grace import GRACE
from django_outbox.durable.envelopes import ENVELOPE, LARGEST_COPY, MARKER
from django_outbox.durable.worker import claiming, recovery
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    JobTurn,
    OutboxMessage,
    RelayProcess,
)
from django_outbox.signals import message_published
from tests.support.celery_shop import PATH
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.durable_shop import book, booked, outcomes
from tests.support.inline_worker import InlineWorker

pytestmark = pytest.mark.slow


TICK = 5


@pytest.fixture
def pay(durable):
    return durable.task("shop.pay")(lambda amount, *_: book(amount))


def kinds(messages):
    return [
        next((it for it in (ENVELOPE, MARKER) if it in each.decode()[1]), "wake-up")
        for each in messages
    ]


def tick(durable):
    """Let a tick pass, for the rows and for the keeper."""
    sender.flush_wake_ups()
    earlier = timedelta(seconds=TICK)
    Delivery.objects.update(
        offered_at=F("offered_at") - earlier, available_at=F("available_at") - earlier
    )
    JobTurn.objects.update(taken_at=F("taken_at") - earlier)
    durable.worker.search()
    durable.worker.run_jobs(within=TICK)


def test_the_broker_sees_neither_the_tasks_name_as_a_task_nor_an_argument(durable, pay):
    pay.delay(1, "Ada Lovelace")
    [message] = durable.shop.take()
    assert message.headers["task"] == "django_outbox.tasks.wake_up"
    assert list(message.decode()[1][ENVELOPE]["payload"]["call"]) == ["$jwe"]
    assert "Lovelace" not in f"{message.headers} {message.properties} {message.body}"


@on_every_database
def test_a_claim_publishes_the_call_and_a_duplicate_changes_nothing(durable, pay):
    published = []

    def note(messages, **kwargs):
        published.extend(messages)

    message_published.connect(note)
    result = pay.delay(1)
    [message] = durable.shop.take()
    durable.shop.answer(message), durable.shop.answer(message)
    assert (booked(), outcomes(), result.state) == ([1], [("done", "")], "SUCCESS")
    assert [each.id for each in published] == [
        OutboxMessage.objects.get(status="published").message_id
    ]


@on_every_database
def test_the_envelope_from_before_a_retry_does_not_run_the_old_arguments(durable):
    @durable.task("shop.poll", bind=True)
    def poll(self, page):
        book(page)
        if page == 1:
            raise self.retry([2], countdown=0)

    poll.delay(1)
    [first] = durable.shop.take()
    durable.shop.answer(first), durable.shop.answer(first)
    assert booked() == [1]
    durable.work()
    assert (booked(), Delivery.objects.get().attempts) == ([1, 2], 2)


def test_a_large_call_runs_from_its_row(durable, pay):
    pay.delay(1, "x" * LARGEST_COPY)
    [message] = durable.shop.take()
    assert len(message.body) < 1000
    durable.shop.answer(message)
    assert booked() == [1]


def test_a_call_whose_copy_cannot_be_decrypted_runs_from_its_row(durable, pay):
    pay.delay(1)
    [message] = durable.shop.take()
    message.decode()[1][ENVELOPE]["payload"]["call"]["$jwe"] += "damaged"
    durable.shop.answer(message)
    assert booked() == [1]


def test_a_full_buffer_drops_envelopes_but_no_call(durable, pay, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(sender, "_BUFFER", 0)
        pay.delay(1)
    assert durable.shop.take() == []
    tick(durable), tick(durable), durable.work()
    assert booked() == [1]


@on_every_database
def test_a_flushed_queue_gets_each_envelope_once(durable, pay):
    for amount in range(3):
        pay.delay(amount)
    durable.shop.take()
    tick(durable), tick(durable), tick(durable)
    assert kinds(durable.shop.take()).count(ENVELOPE) == 3


def test_a_standing_backlog_gets_no_duplicates_and_ever_fewer_markers(durable, pay):
    with transaction.atomic():
        for amount in range(300):
            pay.delay(amount)
    for _ in range(32):
        tick(durable)
    found = kinds(durable.shop.take())
    assert found.count(ENVELOPE) == 300
    assert 2 <= found.count(MARKER) <= 7


@on_every_database
@pytest.mark.parametrize("doubtful", [100, 1])
def test_a_marker_finds_the_lost_calls_in_a_queue_that_is_never_empty(
    durable, pay, monkeypatch, doubtful
):
    monkeypatch.setattr(recovery, "_DOUBTFUL", doubtful)
    durable.configure(DURABLE=["#"], EXCLUDE=["elsewhere.task"])
    for amount in range(3):
        pay.delay(amount)
    durable.shop.take()
    for _ in range(5):
        for _ in range(10):
            durable.app.send_task("elsewhere.task")
        tick(durable)
        durable.work(), durable.worker.run_jobs(within=TICK)
    assert booked() == [0, 1, 2]


@on_every_database
def test_an_envelope_that_a_busy_worker_holds_is_not_sent_again(durable, pay):
    busy, reserved = InlineWorker(durable.app), []
    busy.consumer.on_task_request = reserved.append
    pay.delay(1)
    [message] = durable.shop.take()
    busy.receive(message), busy.receive(message)
    [request] = reserved
    request.message.held.due_since -= 10
    request.message.held.vouched_until -= 10
    durable.worker.search()
    busy.run_jobs(within=TICK)
    durable.worker.run_jobs(within=TICK)
    assert durable.shop.take() == []


@on_every_database
@pytest.mark.parametrize(
    ("options", "offered"), [({"max_concurrency": 2}, 2), ({"max_rate": "1/h"}, 1)]
)
def test_only_the_calls_that_a_limit_allows_are_in_the_queue(durable, options, offered):
    task = durable.task("shop.limited", **options)(book)
    for amount in range(6):
        task.delay(amount)
    durable.worker.search(), durable.worker.search()
    assert kinds(durable.shop.take()).count(ENVELOPE) == offered


@on_every_database
def test_envelopes_keep_leaving_at_their_rate_while_earlier_ones_wait_in_the_queue(durable):
    task = durable.task("shop.limited", max_rate="1/h")(book)
    for amount in range(6):
        task.delay(amount)
    for _ in range(3):
        JobTurn.objects.update(taken_at=DatabaseNow() - timedelta(minutes=40))
        durable.worker.search(), durable.worker.search()
    assert kinds(durable.shop.take()).count(ENVELOPE) == 3


@on_postgresql_and_mysql
def test_a_refused_call_is_given_back_although_its_row_is_locked(durable, pay):
    def lock_briefly():
        with closing(connection), transaction.atomic():
            Delivery.objects.select_for_update().get()
            is_locked.set()
            time.sleep(0.5)

    pay.delay(1)
    durable.worker.search()
    row, is_locked = Delivery.objects.get(), threading.Event()
    offer = claiming.Offer(OutboxTable("default"), row.message_id, row.queue, 0, "", 0, uuid4())
    attempt = claiming.claim(offer)
    (other := threading.Thread(target=lock_briefly)).start()
    assert is_locked.wait(30)
    claiming.release(offer, attempt.lease.delivery)
    other.join()
    assert Delivery.objects.values_list("lease_token", "attempts").get() == (None, 0)


@on_every_database
def test_a_rate_holds_for_envelopes_that_arrive_together(durable):
    for amount in range(3):
        durable.task("shop.sms")(book).delay(amount)
    durable.app.tasks.pop("shop.sms")
    durable.task("shop.sms", max_rate="1/h")(book)
    durable.work()
    assert len(booked()) == 1
    assert sorted(Delivery.objects.values_list("attempts", flat=True)) == [0, 0, 1]


@on_every_database
@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_lease_that_has_ended_can_be_renewed_before_the_takeover(durable, pay, is_renewed):
    pay.delay(1)
    durable.worker.search()
    lease = {"lease_token": uuid4(), "lease_expires_at": DatabaseNow() - timedelta(seconds=1)}
    Delivery.objects.update(**lease, is_running=True, attempts=1, started_at=DatabaseNow())
    durable.worker.search(), durable.work()
    if is_renewed:
        Delivery.objects.update(lease_expires_at=DatabaseNow() + timedelta(minutes=1))
    durable.worker.run_jobs(within=GRACE), durable.work()
    assert (booked(), outcomes()) == ([], [("pending", "") if is_renewed else ("dead", "crashed")])


def test_one_of_several_workers_searches_at_a_tick_and_an_idle_project_sends_nothing(durable):
    workers = [InlineWorker(durable.app) for _ in range(3)]
    for each in workers:
        each.main._tick(), each.run_jobs()
    assert [len(each.main._searches) for each in workers] == [1, 0, 0]
    assert (durable.shop.take(), RelayProcess.objects.alive().count()) == ([], 1)


def test_a_consumer_needs_no_worker_on_the_default_queue(durable):
    apart = f"{durable.shop.queue}-apart"
    durable.shop.task(queue=apart)(lambda message: book(1))
    with transaction.atomic():
        enqueue("order.paid", {})
    durable.worker.search(), durable.work(apart)
    assert booked() == [1]


def test_the_keeper_leaves_other_publishers_to_the_pool(durable, outbox_settings):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    )
    with transaction.atomic():
        enqueue("order.paid", {})
    durable.shop.take()
    durable.worker.search()
    assert (OutboxMessage.objects.get().status, RelayProcess.objects.count()) == ("pending", 0)
    durable.work()
    assert (OutboxMessage.objects.get().status, RelayProcess.objects.count()) == ("published", 1)


def test_a_publisher_gets_its_deliveries_after_its_route_has_lost_the_others(
    durable, outbox_settings
):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    )
    with transaction.atomic():
        enqueue("order.paid", {})
    durable.work()
    message = OutboxMessage.objects.get(status="published")
    publisher = Destination.objects.create(kind=DestinationKind.PUBLISHER, name="default")
    Delivery.objects.create(
        destination=publisher, message_id=message.message_id, topic=message.topic
    )
    InlineWorker(durable.app).search()
    durable.work()
    assert Delivery.objects.get().status == "done"


def test_workers_prune_only_if_beat_has_not(durable, monkeypatch):
    monkeypatch.setattr("django_outbox.celery_workers.main_process.periodic_apps", {durable.app})
    durable.worker.main.note_pruning(), durable.worker.run_jobs()
    durable.worker.main._prune()
    assert durable.shop.take() == []
    JobTurn.objects.update(taken_at=F("taken_at") - timedelta(hours=1))
    durable.worker.main._prune(), durable.worker.main._prune()
    assert [each.headers["task"] for each in durable.shop.take()] == ["django_outbox.tasks.prune"]


def test_a_purge_says_how_to_discard_stored_calls(durable, caplog, tmp_path, monkeypatch):
    module = f"from {PATH.replace(':', ' import ')}, add_periodic_tasks\nadd_periodic_tasks(app)"
    (tmp_path / "purged_shop.py").write_text(module)
    monkeypatch.syspath_prepend(tmp_path)
    assert (
        "outbox_discard"
        in CliRunner().invoke(celery_command, ["-A", "purged_shop", "purge", "-f"]).output
    )
    durable.app.control.purge()
    assert "outbox_discard" in caplog.text
