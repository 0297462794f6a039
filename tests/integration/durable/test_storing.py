"""Which calls are stored, and what the caller notices."""

import asyncio
import json
import pickle
from base64 import b64decode
from contextlib import suppress

import pytest
from celery import Task, group
from celery.contrib.django.task import DjangoTask
from django.db import connection, transaction
from kombu import Exchange, Queue
from kombu.common import Broadcast

from django_outbox import Replace, Unique
from django_outbox.consumers import consumer
from django_outbox.contrib.celery import (
    ConsumerTask,
    cancel_task,
    send_through_outbox,
    send_with_key,
)
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import (
    CallNotCommitted,
    InvalidPayload,
    MessageTooLarge,
    NotInTransaction,
)
from django_outbox.keys import Cancellation
from django_outbox.models import Delivery, OutboxMessage
from tests.support.celery_apps import no_app_stays
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import book, booked, outcomes

__all__ = ["no_app_stays"]


@pytest.fixture
def task(durable):
    return durable.task("shop.book")(book)


def events(caplog, name):
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == name]


@on_every_database
def test_a_call_commits_or_rolls_back_with_its_transaction_and_needs_no_broker(durable, task):
    with transaction.atomic():
        task.delay(1)
        task.apply_async([2])
        with transaction.atomic():
            task.delay(3)
            transaction.set_rollback(True)
    task.delay(4)
    durable.app.send_task("shop.book", [5])
    assert {each.headers["task"] for each in durable.shop.take()} == {"django_outbox.tasks.wake_up"}
    durable.later()
    assert booked() == [1, 2, 4, 5]
    assert outcomes() == [("done", "")] * 4


def test_delay_on_commit_stores_the_call_before_the_commit(durable):
    task = durable.task("shop.book", base=type("Own", (DjangoTask,), {}))(book)
    with transaction.atomic():
        task.delay_on_commit(1)
        assert OutboxMessage.objects.count() == 1
    durable.work()
    assert booked() == [1]


def test_only_matching_ordinary_tasks_are_stored(durable):
    durable.configure(DURABLE=["shop.#"], EXCLUDE=["shop.excluded"])
    for name in ("shop.book", "shop.excluded", "reports.export"):
        durable.task(name)(book).delay(1)
    durable.shop.task("shop.consumer")(lambda message: None).delay({})
    assert durable.work() == ["shop.excluded", "reports.export", "shop.consumer"]
    assert booked() == [1]


def test_without_the_setting_a_call_goes_to_the_broker(durable, task):
    durable.configure()
    task.delay(1)
    assert durable.work() == ["shop.book"]
    assert not OutboxMessage.objects.exists()


@pytest.mark.parametrize("keys", [{}, {"DURABLE": []}])
def test_stored_calls_still_run_after_their_pattern_is_removed(durable, task, keys):
    task.delay(1)
    task.apply_async([2], countdown=3600)
    durable.configure(**keys)
    durable.later()
    assert booked() == [1, 2]


@pytest.mark.parametrize("call", ["unknown task", "broadcast", "exchange"])
def test_a_call_that_cannot_be_durable_is_stored_until_the_broker_has_it(durable, task, call):
    queue = durable.shop.queue
    everybody = Exchange(f"{queue}-everybody", "fanout")
    durable.app.conf.task_queues = [Queue(queue), Broadcast("everybody")]
    name, options = {
        "unknown task": ("other.project", {}),
        "broadcast": (task.name, {"queue": "everybody"}),
        "exchange": (task.name, {"queue": Queue(f"{queue}-2", everybody)}),
    }[call]
    with transaction.atomic():
        durable.app.send_task(name, ["rolled back"], **options)
        transaction.set_rollback(True)
    durable.app.send_task(name, [1], **options)
    assert list(OutboxMessage.objects.values_list("kind", "status")) == [("celery_task", "pending")]
    sent = durable.work() + durable.work(f"{queue}-2")
    assert sent == ([] if call == "broadcast" else [name])
    assert OutboxMessage.objects.get().status == "published"


def test_the_call_of_a_consumer_task_commits_or_rolls_back_too(durable):
    ledger = durable.app.task(name="shop.ledger", base=ConsumerTask, shared=False)(book)
    with transaction.atomic():
        ledger.delay({"rolled": "back"})
        transaction.set_rollback(True)
    ledger.delay({})
    assert list(OutboxMessage.objects.values_list("kind", "status")) == [("celery_task", "pending")]
    assert durable.work() == ["shop.ledger"]


@pytest.mark.parametrize("keys", [{"EXCLUDE": ["other.#"]}, {"OUTSIDE_TRANSACTION": "send"}])
def test_a_setting_sends_another_projects_task_directly(durable, keys):
    durable.configure(DURABLE=["#"], **keys)
    durable.app.send_task("other.project")
    assert durable.work() == ["other.project"]
    assert not OutboxMessage.objects.exists()


def test_a_next_step_that_cannot_be_durable_is_stored_with_the_outcome(durable, task):
    (task.s(1) | durable.app.signature("other.project")).delay()
    assert durable.work() == ["other.project"]
    assert OutboxMessage.objects.get(kind="celery_task").status == "published"


def test_a_name_that_only_the_database_knows_is_stored_and_waits_for_a_worker_that_knows_it(
    durable, task, outbox_settings
):
    outbox_settings(UNROUTABLE_TIMEOUT=0.001)
    store_consumers()
    durable.app.tasks.unregister("shop.book")
    durable.app.send_task("shop.book", [1])
    assert durable.work() == durable.later() == durable.later() == []
    assert outcomes() == [("pending", "unhandled")]
    durable.task("shop.book")(book)
    durable.later()
    assert booked() == [1]


def test_a_consumer_of_all_topics_gets_no_calls(durable, task):
    consumer("#", name="audit")(lambda message: None)
    task.delay(1)
    durable.work()
    assert [each.destination.name for each in Delivery.objects.all()] == ["celery-tasks"]


def test_a_call_runs_only_in_a_worker_of_its_queue(durable, task):
    apart = f"{durable.shop.queue}-apart"
    task.apply_async([1], queue=apart)
    durable.later()
    assert booked() == []
    durable.work(apart)
    assert booked() == [1]


def test_a_call_to_another_queue_needs_no_worker_for_the_default_queue(durable, task):
    task.apply_async([1], queue=f"{durable.shop.queue}-apart")
    durable.work(f"{durable.shop.queue}-apart")
    assert booked() == [1]


def test_a_routing_key_leads_to_the_queue_that_is_bound_to_it(durable, task):
    own, feeds = durable.shop.queue, f"{durable.shop.queue}-feeds"
    topics = Exchange(f"{own}-topics", "topic")
    durable.app.conf.task_queues = [Queue(own), Queue(feeds, topics, "feed.#")]
    task.apply_async([1], exchange=topics.name, routing_key="feed.import", exchange_type="topic")
    durable.work(feeds)
    assert booked() == [1]


def test_a_retry_without_a_single_queue_is_stored_for_the_broker(durable):
    queue = durable.shop.queue + "x" * 100
    durable.task("shop.again", bind=True)(lambda self: self.retry(queue=queue, countdown=0)).delay()
    durable.work()
    assert (durable.work(queue), outcomes()) == (["shop.again"], [("done", "")])


@on_every_database
def test_a_higher_priority_goes_first(durable, task):
    with transaction.atomic():
        for priority in (1, 9, 5):
            task.apply_async([priority], priority=priority)
    assert [each.properties["priority"] for each in durable.shop.take()] == [1, 9, 5]
    durable.later()
    assert booked() == [9, 5, 1]


def test_a_countdown_has_a_wake_up_that_celery_delays(durable, task):
    task.apply_async([1], countdown=60)
    [wake_up] = durable.shop.take()
    assert wake_up.headers["eta"]
    durable.shop.answer(wake_up)
    assert booked() == []
    durable.later()
    assert booked() == [1]


def test_arguments_are_encrypted_if_the_project_has_a_keyring(durable):
    seen = []
    durable.task("shop.reset")(lambda token: seen.append(token)).delay("c7x2kq")
    payload = OutboxMessage.objects.get().payload
    assert list(payload["call"]) == ["$jwe"]
    assert "c7x2kq" not in json.dumps(payload)
    durable.work()
    assert seen == ["c7x2kq"]


def test_without_a_keyring_a_call_is_stored_in_plaintext(durable, task, settings):
    settings.OUTBOX_ENCRYPTION = {}
    task.delay(7)
    assert b64decode(json.loads(OutboxMessage.objects.get().payload["call"])["body"])[:4] == b"[[7]"
    durable.work()
    assert booked() == [7]


@pytest.mark.parametrize("wrap", [lambda it: [it], lambda it: {"child": it}], ids=["list", "dict"])
def test_a_call_is_refused_only_if_a_worker_could_not_pickle_it(durable, wrap):
    task = durable.task("shop.walk")(lambda tree: None)
    tree = None
    for _ in range(200):
        tree = wrap(tree)
    acceptable = tree
    with suppress(RecursionError):
        while pickle.dumps(tree):
            for _ in range(500):
                tree = wrap(tree)
    with pytest.raises(InvalidPayload, match=r"shop\.walk"):
        task.delay(tree=tree)
    # This comes last, because kombu's broker in memory breaks if a thread sends during the refusal.
    task.delay(acceptable)
    assert OutboxMessage.objects.count() == 1


def test_a_call_that_is_too_large_is_refused_and_leaves_the_transaction_usable(
    durable, task, outbox_settings
):
    outbox_settings(MAX_MESSAGE_BYTES=10_000)
    with transaction.atomic():
        with pytest.raises(MessageTooLarge, match="MAX_MESSAGE_BYTES"):
            task.delay("x" * 10_000)
        task.delay(1)
    assert durable.work() == []
    assert booked() == [1]


@pytest.mark.parametrize("shape", ["call", "chain", "group"])
def test_waiting_for_a_call_inside_its_transaction_raises(durable, shape):
    one = durable.task("shop.add")(lambda *numbers: sum(numbers)).s(1)
    signature = {"call": one, "chain": one | one.clone(), "group": group(one, one.clone())}[shape]
    with transaction.atomic():
        result = signature.delay()
        with pytest.raises(CallNotCommitted):
            result.get(timeout=1)
    durable.work()
    assert result.get(timeout=1) == {"call": 1, "chain": 2, "group": [1, 1]}[shape]


def test_a_call_from_an_on_commit_callback_is_named_once(durable, task, caplog):
    class Deferring(Task):
        def apply_async(self, *args, **kwargs):
            transaction.on_commit(lambda: Task.apply_async(self, *args, **kwargs))

    deferring = durable.task("shop.deferring", base=Deferring)(book)
    for _ in range(2):
        with transaction.atomic():
            task.delay(1)
            deferring.delay(2)
    [line] = events(caplog, "task_called_late")
    assert "'shop.deferring'" in line
    durable.work()
    assert sorted(booked()) == [1, 1, 2, 2]


def test_outside_transaction_error_still_raises(durable, task):
    durable.configure(DURABLE=["#"], OUTSIDE_TRANSACTION="error")
    with pytest.raises(NotInTransaction):
        task.delay(1)


@on_postgresql
def test_async_code_can_call_a_task(durable, task):
    async def view():
        task.delay(1)

    asyncio.run(view())
    durable.work()
    assert booked() == [1]


@on_postgresql
def test_a_connection_that_has_ended_is_replaced_and_a_database_that_is_down_is_bypassed(
    durable, task, monkeypatch, caplog
):
    connection.ensure_connection()
    connection.connection.close()
    task.delay(1)
    with monkeypatch.context() as patched:
        connection.close()
        patched.setitem(connection.settings_dict, "PORT", 1)
        task.delay(2)
    assert durable.work() == ["shop.book"]
    assert booked() == [1]
    assert "unreachable" in events(caplog, "task_bypassed")[0]


@on_every_database
def test_keys_and_cancelling_work_without_another_app_class(durable, task):
    with transaction.atomic():
        for amount in (1, 2):
            send_with_key(task.s(amount), Replace("latest"))
        for amount in (3, 4):
            send_with_key(task.s(amount), Unique("first"))
        assert cancel_task(task.delay(5).id) is Cancellation.CANCELLED
        result = task.delay(6)
    durable.work()
    assert booked() == [2, 3, 6]
    assert cancel_task(result.id) is Cancellation.TOO_LATE


def test_beside_outbox_celery_only_the_other_tasks_are_sent(durable, task, no_app_stays):
    durable.configure(DURABLE=["shop.#"])
    send_through_outbox(durable.app)
    with transaction.atomic():
        task.delay(1)
        durable.task("reports.export")(book).delay(2)
    kinds = OutboxMessage.objects.order_by("id").values_list("kind", flat=True)
    assert list(kinds) == ["durable_task", "celery_task"]
    assert durable.work() == ["reports.export"]
    assert booked() == [1]
