"""Canaries for django_outbox/brokers/celery/compat.py. A failure means that an undocumented part changed."""

import inspect
import os
import pickle
from multiprocessing import Pipe
from types import SimpleNamespace
from uuid import uuid4

import celery
import kombu
import pika
import pytest
from billiard import common
from celery import Celery
from celery.app.amqp import AMQP
from celery.apps import worker as program
from celery.concurrency.prefork import TaskPool
from celery.exceptions import Retry
from celery.utils import log
from celery.worker import state
from celery.worker.consumer import Consumer, Tasks
from kombu.asynchronous.timer import Timer
from kombu.utils.limits import TokenBucket

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.outgoing import encoded
from tests.support.celery_versions import changed
from tests.support.threads import PATIENCE, elsewhere

pytestmark = pytest.mark.canary


@pytest.fixture
def app():
    with Celery(broker="memory://", set_as_current=False, fixups=[]) as made:
        yield made


@pytest.fixture
def consumer(app):
    """The consumer of a worker that is not started."""
    controller = SimpleNamespace(steps=[], state=state, use_eventloop=False)
    pool = SimpleNamespace(num_processes=1, is_green=False, apply_async=nothing)
    return Consumer(
        print, app=app, pool=pool, controller=controller, timer=Timer(), without_gossip=True
    )


def nothing(*args):
    pass


def test_the_app_builds_its_classes_again(app):
    class OwnAMQP(AMQP):
        pass

    class OwnTask(app.Task):
        pass

    assert app.amqp
    app.amqp_cls, app.task_cls = OwnAMQP, OwnTask
    compat.forget_cached_classes(app)
    assert isinstance(app.amqp, OwnAMQP), changed("how app.amqp is cached")
    assert issubclass(app.Task, OwnTask), changed("how app.Task is cached")


def test_every_way_to_register_a_task_is_noticed(app):
    seen = []
    app.task(name="early", lazy=False, shared=False)(nothing)
    compat.for_every_task(app, lambda task: seen.append(task.name))
    assert not app.finalized, changed("app._tasks")
    app.task(name="decorated", shared=False)(nothing)
    app.register_task(type("ByClass", (app.Task,), {"name": "class", "run": nothing})())
    app.finalize()
    assert {"early", "decorated", "class"} <= set(seen), changed("its registry")


def test_a_producer_has_a_connection_without_a_channel(app):
    producer, connection = kombu.Producer(None, auto_declare=False), app.connection_for_write()
    compat.attach_connection(producer, connection)
    assert producer.connection is connection, changed("Producer.__connection__")
    assert not connection.connected


def test_encoded_properties_are_valid_amqp():
    given = {"content_type": "a/b", "priority": 3, "message_id": "7", "app_id": "shop"}
    read = pika.BasicProperties().decode(encoded({"n": 1}, given))
    assert read == pika.BasicProperties(headers={"n": 1}, **given), changed("py-amqp's encoder")


def test_a_redis_channel_has_a_pool_and_a_key_prefix():
    channel = kombu.Connection("redis://").transport.Channel
    assert isinstance(channel.pool, property), changed("Channel.pool")
    assert channel.global_keyprefix == "", changed("Channel.global_keyprefix")


def test_the_queue_of_a_message_is_found_and_a_queue_can_be_skipped(app):
    with app.connection_for_read() as connection:
        reading = kombu.Consumer(connection, [kombu.Queue(name) for name in "abc"])
        consumer = SimpleNamespace(task_consumer=reading)
        compat.skip_queue(consumer, "a")
        reading.consume()
        tags = {queue: tag for tag, queue in reading.channel._tag_to_queue.items()}
    assert set(tags) == {"b", "c"}, changed("Consumer.cancel_by_queue()")
    message = SimpleNamespace(delivery_info={"consumer_tag": tags["c"]})
    assert compat.queue_of_message(consumer, message) == "c", changed("Consumer._active_tags")


def test_a_retry_forgets_its_cause():
    retry = Retry(exc=ValueError("Lovelace"), when=1)
    compat.replace_retry_cause(retry, "ValueError")
    assert "Lovelace" not in f"{retry} {retry!r} {retry.__reduce__()}", changed("Retry")


def test_a_pool_process_is_recognised(monkeypatch):
    assert not compat.is_pool_process(), changed("current_process_index()")
    monkeypatch.setattr(log.current_process(), "index", 0, raising=False)
    assert compat.is_pool_process(), changed("current_process_index()")


def test_messages_pass_our_handlers(consumer):
    seen = []
    compat.guard_consumer(consumer, lambda *given: seen.append(given), print)
    consumer.create_task_handler()("message")
    [(celerys_handler, _)] = seen
    assert callable(celerys_handler), changed("Consumer.create_task_handler()")
    loop = inspect.getsource(consumer.loop)
    assert "obj.create_task_handler()" in loop, changed("how its loop gets the handler")
    start = inspect.getsource(Tasks.start)
    assert "c.on_decode_error" in start, changed("Consumer.on_decode_error")


def test_channel_errors_count_as_connection_errors(consumer):
    compat.reconnect_on_channel_errors(consumer)
    assert set(consumer.channel_errors) <= set(consumer.connection_errors)
    source = inspect.getsource(Consumer.start)
    assert "self.connection_errors" in source, changed("Consumer.connection_errors")


def test_the_consumer_knows_its_tasks(consumer):
    consumer.update_strategies()
    assert compat.knows_task(consumer, "celery.accumulate"), changed("Consumer.strategies")
    assert not compat.knows_task(consumer, "unknown")


def test_an_emulated_broker_says_whether_a_queue_is_bound(app):
    with app.connection_for_write() as connection:
        channel, name = connection.default_channel, uuid4().hex
        assert compat.reaches_no_queue(channel, name, "a.b"), changed("virtual exchanges")
        kombu.Queue(name, kombu.Exchange(name, "topic"), "a.*")(channel).declare()
        assert not compat.reaches_no_queue(channel, name, "a.b"), changed("virtual exchanges")
        assert compat.reaches_no_queue(channel, name, "b.a"), changed("virtual exchanges")


def test_a_redis_result_backend_subscribes_late(app):
    app.conf.result_backend = "redis://127.0.0.1:1/0"
    compat.for_every_backend(app, compat.subscribe_late)
    consumer = app.backend.result_consumer
    assert hasattr(consumer, "wanted"), changed("_get_backend() or ResultConsumer")
    app.backend.on_task_call(None, "7")
    assert consumer.wanted == {"7"}, changed("RedisBackend.on_task_call()")


def test_the_current_app_is_no_proxy():
    assert type(compat.current_app_itself()) is not type(celery.current_app), changed("its proxy")


def test_task_modules_are_imported_without_running_the_checks(monkeypatch):
    monkeypatch.setattr("django.core.checks.run_checks", lambda: pytest.fail("They have run."))
    app = Celery(set_as_current=False)
    app.autodiscover_tasks(["example_project.billing"], related_name="services")
    imported = []
    monkeypatch.setattr(app.loader, "autodiscover_tasks", lambda *args: imported.append(args))
    compat.import_task_modules(app)
    assert imported == [(["example_project.billing"], "services")], changed("import_modules")


def test_a_task_can_be_made_current_with_a_request():
    task = Celery(set_as_current=False, fixups=[]).task(name="task", shared=False)(changed)
    with compat.as_current(task, SimpleNamespace(id="7")):
        assert celery.current_task.request.id == "7", changed("the stack of tasks")
    assert not celery.current_task


def test_waiting_calls_can_be_dropped_from_a_token_bucket():
    bucket, (ours, other) = TokenBucket(1), (SimpleNamespace(type=it) for it in ("ours", "other"))
    for request in (ours, other):
        bucket.add((request, 1))
    consumer = SimpleNamespace(disable_rate_limits=False, task_buckets={"task": bucket})
    assert compat.has_rate_limit(consumer, "task")
    compat.drop_rate_limited(consumer, "task", "ours")
    assert bucket.pop() == (other, 1), changed("TokenBucket")
    assert "bucket.add((request, tokens))" in inspect.getsource(Consumer), changed("Consumer")


def test_the_signal_that_ends_a_pool_process_is_recognised(monkeypatch):
    monkeypatch.setattr(common, "_should_have_exited", [False])
    monkeypatch.setattr(common, "maybe_setsignal", lambda *given: None)
    assert not compat.has_exit_signal()
    with pytest.raises(SystemExit):
        common._shutdown_cleanup(15, None)
    assert compat.has_exit_signal(), changed("billiard's _should_have_exited")


def test_an_error_of_the_cold_shutdowns_signal_handler_is_recognised(monkeypatch):
    monkeypatch.setattr(program, "safe_say", lambda *given: 1 / 0)
    with pytest.raises(ZeroDivisionError) as raised:
        program.on_cold_shutdown(None)
    assert compat.is_from_cold_shutdown(raised.value), changed("on_cold_shutdown()")


@pytest.mark.parametrize("is_on", [True, False])
def test_the_pydantic_option_is_recognised(app, is_on):
    @app.task(pydantic=is_on, autoretry_for=[KeyError], shared=False)
    def book(order): ...

    assert compat.uses_pydantic(book.run) is is_on, changed("pydantic_wrapper()")


def report_reader(pipe, seconds, reports):
    """Return the generator with which the pool reads one report. Each yield returns to the event loop."""
    pool = TaskPool()
    compat.read_whole_reports(pool, seconds)
    os.set_blocking(pipe.fileno(), False)
    read, handler = pool.Pool.ResultHandler._recv_message, SimpleNamespace(handle_event=None)
    return read(handler, lambda *args: None, pipe.fileno(), reports.append)


def test_the_pool_reads_a_large_report_without_returning_to_the_event_loop():
    (reader, writer), reports, report = Pipe(duplex=False), [], "x" * 5_000_000
    with reader, writer:
        writing = elsewhere(lambda: writer.send(report))
        assert list(report_reader(reader, PATIENCE, reports)) == []
        writing.result()
    assert reports == [report]


def test_the_pool_returns_to_the_event_loop_if_a_process_stops_writing_its_report():
    (reader, writer), reports, body = Pipe(duplex=False), [], pickle.dumps("late")
    with reader, writer:
        os.write(writer.fileno(), len(body).to_bytes(4))
        next(reading := report_reader(reader, 0.01, reports))
        assert reports == []
        os.write(writer.fileno(), body)
        assert list(reading) == []
    assert reports == ["late"]


def test_every_app_of_the_process_is_found():
    app = Celery(set_as_current=False, fixups=[])
    assert app in compat.loaded_apps(), changed("_get_active_apps()")


def test_py_amqp_creates_its_tls_context_without_connecting():
    cipher = "ECDHE-RSA-AES256-GCM-SHA384"
    context = compat.amqp_tls_context({"ciphers": cipher})
    assert [it["name"] for it in context.get_ciphers() if it["protocol"] != "TLSv1.3"] == [cipher]
