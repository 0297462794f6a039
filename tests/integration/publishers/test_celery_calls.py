"""Calls of a project's own Celery tasks, as rows: sent by a relay, run by a real worker."""

from __future__ import annotations

import gc
import json
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery, chain, chord, group
from celery.app.amqp import AMQP
from celery.app.trace import trace_task
from celery.result import AsyncResult
from django.apps import apps
from django.core.management import call_command
from django.core.management.sql import emit_pre_migrate_signal
from django.db import connection, transaction
from kombu import Exchange, Producer, Queue, binding
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.transport.native_delayed_delivery import (
    bind_queue_to_native_delayed_delivery_exchange,
    declare_native_delayed_delivery_exchanges_and_queues,
)

from django_outbox import conf, enqueue
from django_outbox.brokers.rabbitmq.subscription import Subscription
from django_outbox.contrib.celery import send_through_outbox
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow
from django_outbox.encryption.jwe import WRAPPER
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    NoRoute,
    NotInTransaction,
    UnsendableMessage,
)
from django_outbox.models import OutboxMessage, Status
from django_outbox.observers import Observer, add_observer, remove_observer
from django_outbox.relay.loop import Relay
from django_outbox.testing import Outbox
from tests.support.celery_apps import no_app_stays
from tests.support.databases import on_mongodb
from tests.support.key_service import key_provider_down
from tests.support.plants import Plant
from tests.support.rabbitmq import Broker, Node
from tests.support.stories import page_of
from tests.support.threads import wait_until
from tests.support.workers import Workers, workers
from tests.transports.callsapp import make_app

__all__ = ["no_app_stays", "workers"]

#: Seconds for a result.
PATIENCE = 60
TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
NOBODY = "amqp://127.0.0.1:1/"


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_app_stays")]


@pytest.fixture
def results(redis_server):
    yield redis_server.url
    # A result contacts its backend when it is garbage collected, and the server is about to stop.
    for each in gc.get_objects():
        if issubclass(type(each), AsyncResult):  # isinstance() would evaluate lazy objects.
            each.backend = None


@pytest.fixture(params=["rabbitmq", pytest.param("redis", marks=pytest.mark.thorough)])
def app(request: pytest.FixtureRequest, results: str, workers: Workers, database: Database) -> Any:
    """An app with a worker at work."""
    broker = results
    if request.param == "rabbitmq":
        broker = request.getfixturevalue("rabbitmq").url
    queue = f"calls.{uuid4().hex[:8]}"
    workers.celery({}, broker, queue, app="tests.transports.callsapp", CHILD_RESULTS=results)
    return make_app(broker, queue, results)


def relay() -> None:
    Relay().drain()


@pytest.mark.full_except("rabbitmq")
def test_every_kind_of_call_inside_a_transaction_is_run_after_its_commit(app: Any) -> None:
    add, total = app.tasks["calls.add"], app.tasks["calls.total"]
    with transaction.atomic():
        found = {
            "delay": (add.delay(1, 2), 3),
            "apply_async": (add.apply_async((2, 2), countdown=0.2, priority=3, expires=60), 4),
            "send_task": (app.send_task("calls.add", (3, 2)), 5),
            "signature": (add.s(3).apply_async((3,)), 6),
            "pickled": (add.apply_async((3, 4), serializer="pickle", compression="zlib"), 7),
            "chain": (chain(add.s(1, 1), add.s(6)).delay(), 8),
            "group": (group(add.s(4, 5), add.s(5, 5)).delay(), [9, 10]),
            "chord": (chord([add.s(5, 5), add.s(0, 1)])(total.s()), 11),
            "on commit": (add.delay_on_commit(6, 6), 12),
            "its own id": (add.apply_async((6, 7), task_id="any text / ü"), 13),
        }
        sent = OutboxMessage.objects.count()
        assert sent == 12

    def have_all_run() -> bool:
        relay()  # The worker stores the next steps of the chain and the chord.
        return all(result.ready() for result, _ in found.values())

    wait_until(have_all_run, "all calls have run", patience=PATIENCE)
    for kind, (result, value) in found.items():
        assert result.get(timeout=PATIENCE) == value, kind


@pytest.mark.full_except("redis")
def test_what_a_running_task_calls_is_run_and_what_it_is_replaced_or_retried_by_too(
    app: Any,
) -> None:
    with transaction.atomic():
        calling = app.tasks["calls.calling"].delay()
        replaced = app.tasks["calls.replaced"].delay()
        retried = app.tasks["calls.retried"].delay()
    relay()
    called = app.AsyncResult(calling.get(timeout=PATIENCE))
    relay()
    assert called.get(timeout=PATIENCE) == 34
    assert replaced.get(timeout=PATIENCE) == 23
    assert retried.get(timeout=PATIENCE) == 2


@pytest.mark.thorough
def test_a_setting_against_calls_outside_of_transactions_lets_workers_tell_of_killed_tasks(
    rabbitmq: Broker, results: str, workers: Workers, database: Database
) -> None:
    queue = f"calls.{uuid4().hex[:8]}"
    outbox = {"CELERY": {"OUTSIDE_TRANSACTION": "error"}}
    child = "tests.transports.callsapp"
    workers.celery(outbox, rabbitmq.url, queue, app=child, CHILD_RESULTS=results)
    app = make_app(rabbitmq.url, queue, results)
    told = app.tasks["calls.total"].si([20, 3]).set(task_id=uuid4().hex)
    app.tasks["calls.sleep"].apply_async((PATIENCE,), time_limit=1, link_error=told)
    relay()
    wait_until(lambda: len(calls_in_table()) > 1, "the error callback is stored")
    relay()
    assert app.AsyncResult(told.options["task_id"]).get(timeout=PATIENCE) == 23


def calls_in_table() -> list[OutboxMessage]:
    return list(OutboxMessage.objects.order_by("id"))


@pytest.fixture
def app_on(database: Database) -> Callable[..., Any]:
    """Makes an app without a worker."""

    def make(broker: str = NOBODY, queue: str = "", **conf: Any) -> Any:
        made = make_app(broker, queue or f"calls.{uuid4().hex[:8]}", "cache+memory://")
        made.conf.update(conf)
        return made

    return make


@pytest.mark.parametrize(
    ("database", "protocol"),
    [("postgresql", 2), ("mysql", 2), ("sqlite", 2), ("postgresql", 1)],
    indirect=["database"],
)
def test_the_worker_gets_the_message_that_celery_would_have_sent(
    rabbitmq: Broker,
    app_on: Callable[..., Any],
    protocol: int,
    outbox_settings: Callable[..., None],
) -> None:
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "send"})
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    app = app_on(rabbitmq.url, queue, task_protocol=protocol)
    add = app.tasks["calls.add"]
    eta = datetime.now(UTC)
    for options in (
        {},
        {"eta": eta, "priority": 5, "headers": {"colour": "blue", "sizes": [1, {"a": None}]}},
        {
            "serializer": "pickle",
            "compression": "zlib",
            "link": add.s(1),
            "link_error": add.si(1, 1),
        },
        {"time_limit": 5, "soft_time_limit": 2.5, "ignore_result": True, "shadow": "\ud800"},
        {"exchange": "", "routing_key": queue, "delivery_mode": 1, "reply_to": "somebody"},
        {"task_id": "any text / ü", "group_id": "g", "group_index": 3, "retries": 2},
    ):
        options = {"task_id": uuid4().hex, **options}
        add.apply_async((1, "ü"), **options)
        with transaction.atomic():
            add.apply_async((1, "ü"), **options)
        relay()
        (by_celery, body), (by_relay, same_body) = rabbitmq.take(queue)
        assert same_body == body
        assert by_relay.headers == by_celery.headers
        assert by_relay.message_id == str(calls_in_table()[-1].message_id)
        by_relay.message_id = None
        assert by_relay == by_celery


def test_monitors_are_told_what_was_sent_as_by_celery(
    rabbitmq: Broker, app_on: Callable[..., Any]
) -> None:
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    exchange = f"events.{uuid4().hex[:8]}"
    app = app_on(rabbitmq.url, queue, task_send_sent_event=True, event_exchange=exchange)
    add, options = app.tasks["calls.add"], {"task_id": uuid4().hex, "expires": 60.0}
    told: list[dict[str, Any]] = []
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"task-sent": told.append})
        with receiver.consumer_context() as (listening, *_):
            add.apply_async((1, "ü"), **options)
            with transaction.atomic():
                add.apply_async((1, "ü"), **options)
            relay()
            while len(told) < 2:
                listening.drain_events(timeout=PATIENCE)
    by_celery, by_relay = told
    for event in told:
        for about in ("timestamp", "local_received", "clock", "expires"):
            assert event.pop(about)
    assert by_relay == by_celery


def test_who_watches_producers_can_tell_the_broker(
    app_on: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, publish = [], Producer.publish

    def watched(self: Any, *args: Any, **options: Any) -> Any:
        seen.append(self.connection.transport.driver_type)  # as Sentry does
        return publish(self, *args, **options)

    monkeypatch.setattr(Producer, "publish", watched)
    with transaction.atomic():
        app_on().tasks["calls.add"].delay(1, 2)
    assert seen == ["amqp"]


def test_no_broker_is_needed_at_the_call_and_a_rollback_takes_it_back(
    app_on: Callable[..., Any],
) -> None:
    add = app_on().tasks["calls.add"]
    with transaction.atomic():
        result = add.delay(1, 2)
        with transaction.atomic():
            add.delay(3, 4)
            transaction.set_rollback(True)
    [call] = calls_in_table()
    assert (call.kind, call.topic, call.correlation_id) == (
        "celery_task",
        "celery-task.calls.add",
        result.id,
    )


def test_an_app_that_exists_is_given_by_a_call_and_once_more_changes_nothing(
    database: Database,
) -> None:
    class OwnAMQP(AMQP):
        pass

    app = Celery("calls", broker=NOBODY, amqp=OwnAMQP, set_as_current=False)
    for _ in range(2):
        send_through_outbox(app)
    assert isinstance(app.amqp, OwnAMQP)
    with transaction.atomic():
        app.send_task("calls.add", (1, 2))
    assert len(calls_in_table()) == 1


def test_a_task_id_may_come_again(app_on: Callable[..., Any]) -> None:
    add = app_on("memory://").tasks["calls.add"]
    with transaction.atomic():
        for task_id in ("7", "7", "\x00", "x" * 300):
            assert add.apply_async((1, 2), task_id=task_id).id == task_id
    assert [call.correlation_id for call in calls_in_table()] == ["7", "7", "", ""]


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ({"task_id": "x" * 256}, "correlation_id"),
        ({"priority": 256}, "priority"),
        ({"headers": {"number": 2**64}}, "headers"),
    ],
)
def test_what_rabbitmq_can_never_be_sent_is_refused_at_the_call(
    app_on: Callable[..., Any], options: dict[str, Any], part: str
) -> None:
    with transaction.atomic():
        with pytest.raises(UnsendableMessage, match=f"{part} .*AMQP"):
            app_on().tasks["calls.add"].apply_async((1, 2), **options)
        assert calls_in_table() == []


def test_a_countdown_waits_in_the_table_from_the_call_on(app_on: Callable[..., Any]) -> None:
    add = app_on().tasks["calls.add"]
    with transaction.atomic():
        called = datetime.now(UTC)
        add.apply_async((1, 2), countdown=3600)
    [call] = calls_in_table()
    assert abs(call.available_at - called - timedelta(hours=1)) <= datetime.now(UTC) - called
    assert OutboxMessage.objects.scheduled().count() == 1


def test_a_call_whose_time_is_over_is_not_sent(
    rabbitmq: Broker, app_on: Callable[..., Any]
) -> None:
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    add = app_on(rabbitmq.url, queue).tasks["calls.add"]
    with transaction.atomic():
        add.apply_async((1, 2), expires=datetime.now(UTC) - timedelta(seconds=1))
        add.apply_async((1, 2), expires=60)
    relay()
    late, sent = calls_in_table()
    assert (late.status, sent.status, sent.last_error) == (Status.DISCARDED, Status.PUBLISHED, "")
    assert "expired" in late.last_error
    [(properties, _)] = rabbitmq.take(queue)
    assert 50_000 < int(properties.expiration) < 60_000


def test_a_replayed_call_does_not_expire(rabbitmq: Broker, app_on: Callable[..., Any]) -> None:
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    with transaction.atomic():
        app_on(rabbitmq.url, queue).tasks["calls.add"].apply_async((1, 2), expires=-1)
    OutboxMessage.objects.update(status=Status.PUBLISHED, published_at=datetime.now(UTC))
    call_command("outbox_replay", "--topic=celery-task.#")
    relay()
    [(properties, _)] = rabbitmq.take(queue)
    assert (properties.expiration, properties.headers["expires"]) == (None, None)


def test_a_queue_that_no_worker_has_made_yet_is_made(
    rabbitmq: Broker, app_on: Callable[..., Any]
) -> None:
    app = app_on(rabbitmq.url)
    with transaction.atomic():
        app.tasks["calls.add"].delay(1, 2)
    relay()
    assert len(rabbitmq.take(app.conf.task_default_queue)) == 1
    assert [(call.status, call.attempts) for call in calls_in_table()] == [(Status.PUBLISHED, 1)]


@pytest.mark.thorough
def test_a_round_does_not_wait_for_ever_for_a_queue_to_be_made(
    rabbitmq: Broker, app_on: Callable[..., Any]
) -> None:
    goes_on = threading.Event()

    class SlowQueue(Queue):
        def declare(self, *args: Any, **kwargs: Any) -> Any:
            goes_on.wait()
            return super().declare(*args, **kwargs)

    name = f"calls.{uuid4().hex[:8]}"
    app = app_on(rabbitmq.url, name, task_queues=[SlowQueue(name, Exchange(""), name)])
    with transaction.atomic():
        app.tasks["calls.add"].delay(1, 2)
    relay()
    goes_on.set()
    [call] = calls_in_table()
    assert call.unroutable_since is not None


@pytest.mark.parametrize("has_other_queue", [False, True])
def test_a_queue_behind_a_fanout_exchange_is_made_too(
    rabbitmq: Broker, app_on: Callable[..., Any], has_other_queue: bool
) -> None:
    name, exchange = f"calls.{uuid4().hex[:8]}", rabbitmq.exchange("fanout")
    if has_other_queue:
        rabbitmq.channel.queue_declare(f"{name}.audit", durable=True)
        rabbitmq.channel.queue_bind(f"{name}.audit", exchange)
    app = app_on(rabbitmq.url, name, task_queues=[Queue(name, Exchange(exchange, "fanout"))])
    with transaction.atomic():
        app.tasks["calls.add"].delay(1, 2)
    relay()
    assert len(rabbitmq.take(name)) == 1


@pytest.mark.parametrize("kind", ["direct", "topic"])
def test_a_queue_that_only_the_call_defines_is_declared_as_defined(
    rabbitmq: Broker, app_on: Callable[..., Any], kind: str
) -> None:
    app = app_on(rabbitmq.url)
    name = f"calls.{uuid4().hex[:8]}"
    queue = Queue(name, Exchange(name, kind), name, queue_arguments={"x-queue-type": "quorum"})
    with transaction.atomic():
        app.tasks["calls.add"].apply_async((1, 2), queue=queue)
    relay()
    with app.connection_for_write() as worker:
        queue(worker.default_channel).declare()  # RabbitMQ refuses a definition that differs
    assert len(rabbitmq.take(name)) == 1
    assert [(call.status, call.attempts) for call in calls_in_table()] == [(Status.PUBLISHED, 1)]


@pytest.mark.parametrize("transport", ["amqp", "memory"])
def test_everything_that_a_call_declares_exists_before_it_is_sent(
    rabbitmq: Broker, app_on: Callable[..., Any], transport: str
) -> None:
    app = app_on(rabbitmq.url if transport == "amqp" else "memory://")
    exchange = Exchange(f"calls.{uuid4().hex[:8]}", "topic")
    first, second = (
        Queue(f"{exchange.name}.{number}", bindings=[binding(exchange, "mail.*")])
        for number in range(2)
    )
    with app.connection_for_write() as worker:
        first(worker.default_channel).declare()  # so the broker would not return the message
        with transaction.atomic():
            address = {"exchange": exchange.name, "routing_key": "mail.send"}
            app.send_task("calls.add", declare=[exchange, first, second], **address)
        relay()
        assert second(worker.default_channel).get(no_ack=True).headers["task"] == "calls.add"


@pytest.mark.parametrize("conflict", [{"max_priority": 5}, {"exchange": Exchange("x", "unknown")}])
def test_a_refused_declaration_does_not_block_calls(
    rabbitmq: Broker, app_on: Callable[..., Any], conflict: dict[str, Any]
) -> None:
    name = rabbitmq.queue(rabbitmq.exchange(), "calls")
    app = app_on(rabbitmq.url, name)
    with transaction.atomic():
        app.send_task("calls.add", declare=[Queue(name, **conflict)])
        app.send_task("calls.add")
    relay()
    assert len(rabbitmq.take(name)) == 2


def test_an_outage_during_a_declaration_counts_no_attempt(app_on: Callable[..., Any]) -> None:
    with transaction.atomic():
        app_on().send_task("calls.add", queue=Queue("own", Exchange("own"), "own"))
    relay()
    assert [(call.status, call.attempts) for call in calls_in_table()] == [(Status.PENDING, 0)]


def test_a_queue_that_was_deleted_is_declared_again(
    rabbitmq: Broker, app_on: Callable[..., Any]
) -> None:
    app = app_on(rabbitmq.url)
    for _ in range(2):
        with transaction.atomic():
            app.send_task("calls.add")
        relay()
        with app.connection_for_write() as broker:
            assert broker.default_channel.queue_delete(app.conf.task_default_queue) == 1


def test_another_transport_gets_the_options_of_its_own(app_on: Callable[..., Any]) -> None:
    app = app_on("memory://")
    with transaction.atomic():
        app.tasks["calls.add"].apply_async((1, 2), MessageGroupId="invoice 7")  # of Amazon SQS
    relay()
    with app.connection_for_read() as connection:
        message = connection.default_channel.basic_get(app.conf.task_default_queue)
    assert message.properties["MessageGroupId"] == "invoice 7"


def test_a_broadcast_to_nobody_is_over(rabbitmq: Broker, app_on: Callable[..., Any]) -> None:
    app = app_on(rabbitmq.url)
    everybody = Broadcast(exchange=Exchange(rabbitmq.exchange("fanout"), "fanout"))
    with transaction.atomic():
        app.tasks["calls.add"].apply_async((1, 2), queue=everybody)
    relay()
    assert [call.status for call in calls_in_table()] == [Status.PUBLISHED]


@pytest.mark.thorough
@on_mongodb
def test_calls_are_stored_inside_djangos_atomic_on_mongodb(app_on, database, outbox_settings):
    add = app_on().tasks["calls.add"]
    with transaction.atomic():
        with database.atomic():
            add.delay(1, 2)
        outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "enqueue"})
        add.delay(3, 4)
        add.delay_on_commit(5, 6)
    assert len(calls_in_table()) == 3


def test_outside_of_a_transaction_a_setting_chooses(
    app_on: Callable[..., Any], outbox_settings: Callable[..., None]
) -> None:
    app = app_on(broker_connection_retry=False, task_publish_retry=False)
    add = app.tasks["calls.add"]
    add.delay(1, 2)
    with transaction.atomic():
        transaction.on_commit(lambda: add.delay(3, 4))
    assert len(calls_in_table()) == 2
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "send"})
    with pytest.raises(OperationalError):  # Celery's own way needs the broker
        add.delay(1, 2)
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "error"})
    with pytest.raises(NotInTransaction, match=r"celery-task\.calls\.add"):
        add.delay(1, 2)


def test_a_retry_needs_no_database(
    rabbitmq: Broker, app_on: Callable[..., Any], outbox_settings: Callable[..., None]
) -> None:
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "enqueue"})
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    app = app_on(rabbitmq.url, queue)

    @app.task(name="calls.again", shared=False, bind=True)
    def again(self: Any) -> None:
        raise self.retry(countdown=1)

    trace_task(again, "7", (), {}, request={"id": "7", "delivery_info": {}}, app=app)
    assert calls_in_table() == []
    assert len(rabbitmq.take(queue)) == 1


@pytest.mark.parametrize("after_a_failed_migrate", [False, True])
def test_a_call_that_needs_no_transaction_needs_no_database(
    rabbitmq: Broker,
    app_on: Callable[..., Any],
    outbox_settings: Callable[..., None],
    after_a_failed_migrate: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if after_a_failed_migrate:
        emit_pre_migrate_signal(0, False, "default", apps=apps, plan=[])
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "enqueue"})
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    add = app_on(rabbitmq.url, queue).tasks["calls.add"]
    add.delay(1, 2)
    connection.connection.close()  # as a server's restart does
    add.delay(2, 3)
    connection.close()
    with monkeypatch.context() as patched:
        patched.setitem(connection.settings_dict, "NAME", "missing_database")
        add.delay(3, 4)
    assert len(calls_in_table()) == 2
    [(_, body)] = rabbitmq.take(queue)
    assert json.loads(body)[0] == [3, 4]


def test_where_django_has_loaded_no_apps_celery_sends_as_ever() -> None:
    program = """
from tests.transports.callsapp import make_app
app = make_app("memory://", "calls", "cache+memory://")
app.send_task("calls.add", (1, 2))
print(app.connection_for_read().default_channel.basic_get("calls").headers["task"])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout == "calls.add\n", done.stderr


@pytest.mark.thorough
def test_tasks_can_be_left_out_and_the_relays_own_always_are(
    app_on: Callable[..., Any], outbox_settings: Callable[..., None]
) -> None:
    app = app_on(broker_connection_retry=False, task_publish_retry=False)
    outbox_settings(CELERY={"EXCLUDE": ["calls.add"]})
    for name in ("calls.add", "django_outbox.tasks.relay"):
        with transaction.atomic(), pytest.raises(OperationalError):
            app.send_task(name)
    with transaction.atomic():
        app.send_task("calls.total")
    assert len(calls_in_table()) == 1


def test_arguments_can_be_sealed_until_they_are_sent(
    rabbitmq: Broker, app_on: Callable[..., Any], outbox_settings: Callable[..., None]
) -> None:
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    add = app_on(rabbitmq.url, queue).tasks["calls.add"]
    outbox_settings(CELERY={"SEAL": True})
    with transaction.atomic():
        add.apply_async(("Ada", 2), link=add.s("Grace"))
    [call] = calls_in_table()
    assert list(call.payload["call"]) == [WRAPPER]
    with key_provider_down():
        relay()
    assert OutboxMessage.objects.values_list("status", "attempts").get() == ("pending", 0)
    Outbox().make_due()
    relay()
    [(properties, body)] = rabbitmq.take(queue)
    assert b"Ada" in body
    assert "Ada" in properties.headers["argsrepr"]


def test_calls_keep_their_order_by_a_key(app_on: Callable[..., Any]) -> None:
    add = app_on().tasks["calls.add"]
    with transaction.atomic():
        for number in range(2):
            add.apply_async((number, 0), headers={"outbox-order-key": "invoice 7"})
    OutboxMessage.objects.filter(pk=calls_in_table()[0].pk).update(attempts=1)
    assert OutboxMessage.objects.blocked().count() == 1


def test_calls_with_one_key_are_in_one_partition(
    rabbitmq_node: Node, app_on: Callable[..., Any]
) -> None:
    plant = Plant(rabbitmq_node.broker, PARTITIONS=4)
    [work_queue] = plant.topology.queues
    exchange, routing_key = work_queue.entrance
    add = app_on(plant.broker.url).tasks["calls.add"]
    with transaction.atomic():
        for number in range(40):
            key = {"outbox-order-key": f"invoice {number % 20}"}
            add.apply_async((1, 1), exchange=exchange, routing_key=routing_key, headers=key)
    while OutboxMessage.objects.pending().exists():
        relay()
    worker = Subscription(plant.connection, work_queue.names, prefetch=40)
    calls = [worker.take(1, timeout=PATIENCE)[0] for _ in range(40)]
    worker.close()
    plant.remove()
    assert len({call.queue for call in calls}) == 4
    assert len({(call.headers["outbox-order-key"], call.queue) for call in calls}) == 20


def test_a_relay_without_the_app_leaves_calls_alone(app_on: Callable[..., Any]) -> None:
    add = app_on().tasks["calls.add"]
    with transaction.atomic():
        add.delay(1, 2)
    conf._added.clear()
    conf._read.cache_clear()
    relay()
    assert OutboxMessage.objects.other_kind().filter(attempts=0).count() == 1


@pytest.mark.parametrize("named", ["calls.add", "calls.*", "celery-task.calls.add"])
def test_assert_nothing_enqueued_knows_a_call_by_its_tasks_name(app_on, named):
    app, outbox = app_on(), Outbox()
    outbox.assert_nothing_enqueued(named)
    with transaction.atomic():
        app.send_task("calls.add", (1, 2))
    with pytest.raises(AssertionError):
        outbox.assert_nothing_enqueued(named)


def test_no_event_takes_the_topic_of_a_call(app_on: Callable[..., Any]) -> None:
    app_on()
    with transaction.atomic(), pytest.raises(NoRoute):
        enqueue("celery-task.calls.add", {})


@pytest.mark.parametrize("name", ["other", "calls"])
def test_relays_know_one_app(app_on: Callable[..., Any], name: str) -> None:
    app_on()
    with pytest.raises(ImproperlyConfiguredOutbox, match=rf"'{name}'.*'calls'.*callsapp\.py"):
        send_through_outbox(Celery(name, set_as_current=False))


def test_an_app_whose_module_is_loaded_once_more_or_that_is_pickled_is_no_other(
    app_on: Callable[..., Any],
) -> None:
    for app in (app_on(), app_on(), pickle.loads(pickle.dumps(app_on()))):
        with transaction.atomic():
            app.send_task("calls.add")
    assert len(calls_in_table()) == 3


def test_what_rabbitmq_was_to_delay_waits_in_the_table(
    rabbitmq: Broker, app_on: Callable[..., Any]
) -> None:
    exchange = f"calls.{uuid4().hex[:8]}"
    queue = Queue(
        exchange, Exchange(exchange, "topic"), "calls", queue_arguments={"x-queue-type": "quorum"}
    )
    app = app_on(rabbitmq.url, exchange, task_queues=[queue])
    with app.connection_for_write() as connection:
        declare_native_delayed_delivery_exchanges_and_queues(connection, "quorum")
        queue(connection.default_channel).declare()
        bind_queue_to_native_delayed_delivery_exchange(connection, queue)
    with transaction.atomic():
        app.tasks["calls.add"].apply_async((1, 2), countdown=30)
    OutboxMessage.objects.update(available_at=DatabaseNow())
    relay()
    assert len(rabbitmq.take(exchange)) == 1


class Traced(Observer):
    def headers_for(self, *about: Any) -> dict[str, str]:
        return {"traceparent": TRACE}


def test_the_trace_of_the_caller_goes_along(rabbitmq: Broker, app_on: Callable[..., Any]) -> None:
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    add = app_on(rabbitmq.url, queue).tasks["calls.add"]
    observer = Traced()
    add_observer(observer)
    try:
        with transaction.atomic():
            add.delay(1, 2)
            add.apply_async((1, 2), headers={"traceparent": "another"})
    finally:
        remove_observer(observer)
    relay()
    traces = [properties.headers["traceparent"] for properties, _ in rabbitmq.take(queue)]
    assert traces == [TRACE, "another"]


def test_what_people_do_with_messages_they_can_do_with_calls(
    rabbitmq: Broker, app_on: Callable[..., Any], outbox_settings: Callable[..., None]
) -> None:
    queue = rabbitmq.queue(rabbitmq.exchange(), "calls")
    add = app_on(rabbitmq.url, queue).tasks["calls.add"]
    outbox_settings(CELERY={"SEAL": True})
    with transaction.atomic():
        sent, dead, discarded = (add.delay(number, 0) for number in range(3))
    OutboxMessage.objects.filter(correlation_id=dead.id).update(status=Status.DEAD, attempts=9)
    one = ["--status", "pending", "--correlation-id", discarded.id]
    call_command("outbox_discard", *one, "--reason", "a test")
    call_command("outbox_requeue", "--topic", "celery-task.calls.*")
    relay()
    call_command("outbox_replay", "--all")  # consumers skip events that they know, and no task does
    call_command("outbox_replay", "--correlation-id", sent.id)
    relay()
    tasks = [properties.correlation_id for properties, _ in rabbitmq.take(queue)]
    assert sorted(tasks) == sorted([sent.id, sent.id, dead.id])


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize(
    ("conf", "shown"),
    [
        ({}, "&quot;y&quot;: &quot;Zyxwvut&quot;"),
        ({"task_compression": "zlib"}, "&quot;y&quot;: &quot;Zyxwvut&quot;"),
        ({"task_protocol": 1}, "&quot;y&quot;: &quot;Zyxwvut&quot;"),
        ({"task_serializer": "pickle"}, "&#x27;y&#x27;: &#x27;Zyxwvut&#x27;"),
    ],
)
def test_the_admin_reveals_the_arguments_without_unpickling(
    app_on, outbox_settings, conf, shown, is_encrypted
):
    outbox_settings(CELERY={"SEAL": is_encrypted})
    with transaction.atomic():
        app_on(**conf).tasks["calls.add"].delay(1, y="Zyxwvut")
    [call] = calls_in_table()
    assert "Zyxwvut" not in page_of(call)
    assert shown in page_of(call, revealed=True)
