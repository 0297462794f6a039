"""Kills and outages while Celery's own consumer receives events: real workers, brokers and databases."""

from datetime import timedelta

import celery
import pytest
from django.utils import timezone

from django_outbox.models import Delivery, OutboxMessage, StoredDeadLetter
from tests.support.called import BOOK, HOLDING, called, on_brokers
from tests.support.databases import on_postgresql_and_mysql
from tests.support.receiving import foreign
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["called", "workers"]

#: Otherwise Redis keeps the messages of a lost worker for an hour, and kombu looks every 100 seconds.
SOON_RESTORED = {
    "visibility_timeout": 2,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
}


def events(number):
    return [foreign(aggregate=7) for _ in range(number)]


def left_on_broker(called):
    """Return the number of messages that wait. On Redis, that includes the unacknowledged ones."""
    if called.plant:
        return called.plant.broker.count(called.events)
    with called.app.connection_for_read() as connection:
        client = connection.default_channel.client
        entries = client.pipeline().lrange(called.events, 0, -1).hvals("unacked").execute()
    return sum(BOOK.encode() in entry for each in entries for entry in each)


def hold(called, worker, number):
    """Send events that the worker cannot store, and return their ids once it holds all of them."""
    ids = called.call(*events(number))
    worker.wait_for_line(HOLDING)
    wait_until(lambda: not called.waiting(called.events), "the worker has taken them")
    if not called.plant:  # Redis loses a message that kombu has taken and not yet noted.
        wait_until(lambda: left_on_broker(called) >= number, "the worker has noted them")
    return ids


def supervise(called, worker):
    """Any worker of Celery 5.7.0 can exit if it loses Redis while it holds messages."""
    if not called.plant and celery.__version__ == "5.7.0":
        worker.restart_until(lambda: worker.text.count("Connected to redis") > 1, "it is back")


def assert_each_takes_effect_once(called, worker, ids):
    """Wait for the effects, and check that nothing is left which could repeat one."""
    called.wait(lambda: len(called.booked()) >= len(ids), "all have taken effect")
    wait_until(lambda: not left_on_broker(called), "all are acknowledged", every=0.1)
    assert worker.stop() == 0
    assert left_on_broker(called) == 0
    if called.plant:
        assert called.booked() == ids
    else:  # Redis restores messages in any order.
        assert sorted(called.booked()) == sorted(ids)
    assert list(Delivery.objects.values_list("status", flat=True)) == ["done"] * len(ids)
    assert not StoredDeadLetter.objects.exists()


@on_postgresql_and_mysql
@pytest.mark.deep_on("mysql", "sqlite")
@pytest.mark.full_except("rabbitmq", "redis")
@on_brokers("rabbitmq", "quorum", "redis")
def test_events_take_effect_once_and_in_order_and_a_stopped_worker_leaves_nothing_behind(called):
    messages = [foreign({"do": "raise", "until": 3, "name": "Lovelace"}, aggregate=7), *events(19)]
    worker = called.worker()
    called.call(*messages[:10])
    ids = called.call(*messages)
    assert called.handled(20) == ids
    assert_each_takes_effect_once(called, worker, ids)
    assert called.attempts(messages[0]) == [1, 2, 3]
    assert "Lovelace" not in worker.text


def test_each_way_to_fail_ends_where_the_task_says_and_logs_no_payload(called):
    failing = {"do": "raise", "name": "Lovelace"}
    hopeless = [
        (foreign(failing), BOOK, [1, 2, 3]),
        (foreign(failing), "ledger.autoretry", [1, 2]),
        (foreign(failing), "ledger.own_retry", [1, 2, 3]),
        (foreign({"do": "reject"}), "ledger.autoretry", [1]),
    ]
    postponed = foreign({"do": "postpone"})
    worker = called.worker()
    for message, task, _ in hopeless:
        called.call(message, task=task)
    ids = called.call(foreign({"until": 1}), task="ledger.own_retry")
    called.call(unwanted := foreign(), task="ledger.picky")
    ids += called.call(foreign(topic="receipt.printed"), task="ledger.picky")
    called.call(postponed, task="ledger.autoretry")
    called.wait(lambda: Delivery.objects.dead().count() == 4, "four are dead letters")
    called.wait(lambda: len(called.attempts(postponed)) > 3, "one is postponed repeatedly")
    called.wait(lambda: len(called.booked()) == 2, "two have taken effect")
    assert worker.stop() == 0
    assert sorted(called.booked()) == sorted(ids)
    for message, _, attempts in hopeless:
        assert called.attempts(message) == attempts
    assert set(called.attempts(postponed)) == {1}
    assert called.attempts(unwanted) == []
    assert Delivery.objects.get(message_id=unwanted.id).status == "pending"
    assert "Lovelace" not in worker.text + str(list(Delivery.objects.values()))


@pytest.mark.full
def test_what_a_task_enqueues_carries_the_chain_on_and_names_its_cause(called):
    chained = foreign({"do": "enqueue"}, correlation_id="chain-1", causation_id="cause-1")
    first = foreign({"do": "enqueue"})
    called.worker()
    called.call(chained, first)
    enqueued = OutboxMessage.objects.filter(topic="receipt.printed")
    wait_until(lambda: enqueued.count() == 2, "both handlers have committed")
    by_cause = dict(enqueued.values_list("causation_id", "correlation_id"))
    assert by_cause == {str(chained.id): "chain-1", str(first.id): str(first.id)}


@on_postgresql_and_mysql
@pytest.mark.deep_on("mysql", "sqlite")
@on_brokers("rabbitmq")
def test_two_workers_get_the_same_messages_and_each_is_handled_once(called):
    both = [called.worker("--pool", "solo") for _ in range(2)]
    ids = [called.call(each, each)[0] for each in [foreign() for _ in range(20)]]
    called.handled(20)
    wait_until(lambda: not left_on_broker(called), "all have been received")
    assert [each.stop() for each in both] == [0, 0]
    assert sorted(called.booked()) == sorted(ids)
    assert OutboxMessage.objects.count() == Delivery.objects.count() == 20
    assert not StoredDeadLetter.objects.exists()


@pytest.mark.full_except("rabbitmq")
@on_brokers("rabbitmq", "quorum", "redis")
def test_a_worker_that_is_killed_before_it_has_stored_the_events_loses_none(called):
    if not called.plant:
        called.use_transport_options(**SOON_RESTORED)
    with called.worker_behind_proxies() as (worker, database, _):
        database.refuse()
        ids = hold(called, worker, 3)
        worker.close()
    wait_until(lambda: left_on_broker(called) >= 3, "the broker still has them")
    assert not OutboxMessage.objects.exists()
    assert_each_takes_effect_once(called, called.worker(), ids)


@pytest.mark.full_except("rabbitmq-killed", "redis-killed")
@pytest.mark.parametrize("fault", ["killed", "disconnected"])
@on_brokers("rabbitmq", "redis")
def test_events_that_were_stored_but_not_acknowledged_take_effect_once(called, fault):
    if not called.plant:
        called.use_transport_options(**SOON_RESTORED)
    with called.worker_behind_proxies() as (worker, database, broker):
        database.refuse()
        ids = hold(called, worker, 3)
        broker.stall()
        database.accept()
        wait_until(Delivery.objects.exists, "the worker has stored events")
        broker.refuse()
        if fault == "killed":
            worker.close()
        wait_until(lambda: left_on_broker(called) >= 3, "the broker still has them")
        if fault == "killed":
            worker = called.worker()
        else:
            worker.wait_for_line("Connection to broker lost")
            broker.flow()
            broker.accept()
            supervise(called, worker)
        # RabbitMQ does not count unacknowledged messages. This event follows the redelivered ones.
        ids += called.call(*events(1))
        assert_each_takes_effect_once(called, worker, ids)


@pytest.mark.full
@on_brokers("rabbitmq")
def test_a_worker_that_is_killed_in_a_handler_leaves_the_rest_to_the_next_one(called, tmp_path):
    gate = tmp_path / "gate"
    worker = called.worker()
    ids = called.call(foreign({"do": "wait", "file": str(gate)}, aggregate=7), *events(5))
    called.diary.wait_for("handling")
    worker.close()
    gate.touch()
    assert_each_takes_effect_once(called, called.worker(), ids)


def test_a_killed_pool_process_neither_loses_nor_repeats_an_effect(called):
    before, after = foreign({"do": "die", "until": 2}), foreign({"do": "die after commit"})
    worker = called.worker()
    ids = called.call(before, after, *events(3))
    assert_each_takes_effect_once(called, worker, ids)
    assert called.attempts(before)[-1] == 2
    assert called.attempts(after) == [1]


@pytest.mark.full_except("redis")
@on_brokers("rabbitmq", "redis")
def test_while_the_database_is_down_events_wait_and_use_no_attempt(called):
    with called.worker_behind_proxies() as (worker, database, _):
        ids = called.call(*events(1))
        wait_until(Delivery.objects.filter(status="done").exists, "the first one is done")
        database.refuse()
        ids += called.call(*events(19))  # More than the worker prefetches.
        worker.wait_for_line(HOLDING)
        wait_until(lambda: not called.waiting(called.events), "they hold up no other message")
        database.accept()
        assert_each_takes_effect_once(called, worker, ids)
    assert called.booked() == ids
    assert {each["attempt"] for each in called.diary.entries("handling")} == {1}


@pytest.mark.full
@on_brokers("rabbitmq")
def test_held_messages_return_to_rabbitmq_before_its_consumer_timeout(called):
    called.outbox["CONSUMERS"]["CONSUMER_TIMEOUT"] = 2
    channel, taken = called.plant.broker.channel, []
    with called.worker_behind_proxies() as (worker, database, _):
        database.refuse()
        ids = called.call(foreign())
        worker.wait_for_line(HOLDING)
        # RabbitMQ gives the returned message to the consumer with the higher priority.
        tag = channel.basic_consume(
            called.events,
            lambda _, method, *rest: taken.append(method),
            arguments={"x-priority": 1},
        )
        wait_until(lambda: channel.connection.process_data_events(0.1) or taken, "it is returned")
        channel.basic_cancel(tag)
        channel.basic_reject(taken[0].delivery_tag, requeue=True)
        database.accept()
        assert_each_takes_effect_once(called, worker, ids)


@pytest.mark.full
@on_brokers("rabbitmq", "redis")
def test_a_worker_that_loses_its_broker_while_it_holds_events_gets_them_again(called):
    if not called.plant:
        called.use_transport_options(**SOON_RESTORED)
    with called.worker_behind_proxies() as (worker, database, broker):
        database.refuse()
        ids = hold(called, worker, 3)
        broker.refuse()
        worker.wait_for_line("Connection to broker lost")
        ids += called.call(*events(2))
        database.accept()
        broker.accept()
        supervise(called, worker)
        assert_each_takes_effect_once(called, worker, ids)


@pytest.mark.full_except("redis")
@on_brokers("rabbitmq", "redis")
def test_a_countdown_waits_without_blocking_and_expired_or_revoked_calls_are_dropped(called):
    def call(name, **options):
        return called.app.tasks[BOOK].apply_async([{"name": name}], queue=queue, **options)

    queue = called.app.amqp.queues.add(called.events, no_declare=bool(called.plant))
    called.conf["worker_prefetch_multiplier"] = 1
    worker = called.worker("--concurrency", "1")
    for _ in range(3):  # More than the worker prefetches.
        call("tomorrow", countdown=86_400)
    now = timezone.now()
    called.call(foreign(), expires=(now - timedelta(seconds=1)).isoformat())
    call("expires while it waits", countdown=1, expires=0.9)
    revoked = foreign()
    assert called.app.control.revoke(str(revoked.id), reply=True, limit=1, timeout=60)
    called.call(revoked)
    due = timezone.now() + timedelta(seconds=2)
    ids = [call("at once").id, call("soon", eta=due).id]
    assert called.handled(2) == ids
    assert worker.stop() == 0
    stored = OutboxMessage.objects.order_by("id")
    assert [(each.topic, str(each.message_id)) for each in stored] == [(BOOK, pk) for pk in ids]
    assert Delivery.objects.latest("id").created_at >= due
    assert not StoredDeadLetter.objects.exists()
    wait_until(lambda: left_on_broker(called) == 3, "only the calls for tomorrow are back")


@pytest.mark.full
@pytest.mark.parametrize("how", ["full", "read-only"])
def test_a_redis_that_takes_no_writes_for_a_while_loses_and_repeats_nothing(
    called, redis_server, how
):
    called.use_transport_options(**SOON_RESTORED)
    with called.worker_behind_proxies() as (worker, database, _):
        database.refuse()
        ids = called.call(*events(3))
        worker.wait_for_line(HOLDING)
        # kombu removes a message from the queue before it records it, and loses it if that write fails.
        wait_until(lambda: redis_server.client.hlen("unacked") >= 3, "the worker holds all events")
        redis_server.refuse(how)
        database.accept()
        # A Redis that becomes a replica disconnects its readers, and the worker then drops what it holds.
        wait_until(
            lambda: Delivery.objects.exists() or "Connection to broker lost" in worker.text,
            "the worker has stored events, or has lost them to Redis",
        )
        redis_server.accept()
        assert_each_takes_effect_once(called, worker, ids)
    assert {each["attempt"] for each in called.diary.entries("handling")} == {1}


@pytest.mark.full
def test_a_countdown_that_is_longer_than_the_visibility_timeout_takes_effect_once(called):
    called.use_transport_options(**SOON_RESTORED)
    worker = called.worker()
    due = timezone.now() + timedelta(seconds=6)
    ids = called.call(foreign(), eta=due.isoformat())
    assert_each_takes_effect_once(called, worker, ids)
