"""Which queues a starting Celery worker reads after ``add_consumer_queue``, on real brokers."""

from __future__ import annotations

import logging
from contextlib import closing
from uuid import uuid4

import pytest
from celery import Celery
from celery.utils.quorum_queues import detect_quorum_queues

from django_outbox.brokers.celery.events import queues
from django_outbox.brokers.celery.monitor import celery_monitor
from django_outbox.brokers.rabbitmq.topology import topology
from django_outbox.celery_workers.events.declaring import Declared, declare_queue
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.contrib.celery import ConsumerTask, add_consumer_queue
from django_outbox.foundation.logs.pika import quiet_own_connections, quiet_pika
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring import status
from django_outbox.operations.monitoring.backlog import close_monitors
from tests.support.deliveries import book


@pytest.fixture(autouse=True)
def pika_logs_again_afterwards():
    yield
    for each in list(logging.root.manager.loggerDict):
        if each.startswith("pika."):
            logging.getLogger(each).filters.clear()


@pytest.fixture
def name(rabbitmq):
    name = f"ledger-{uuid4().hex[:8]}"
    yield name
    for end in ("", ".dead", ".retry.1s"):
        rabbitmq.channel.queue_delete(name + end)


@pytest.fixture
def start(rabbitmq, name, outbox_settings):
    """Take the steps with which a worker chooses its queues, and return the worker's app."""

    def start(kind, option=None, url=rabbitmq.url):
        outbox_settings(
            TOPOLOGY={"URL": url, "QUEUES": {name: {"TYPE": kind, "RETRY_DELAYS": [1]}}}
        )
        app = Celery(broker=rabbitmq.url, set_as_current=False)
        add_consumer_queue(app, name)
        assert app.conf.task_queues
        queues.note_requested_queues(app, {"queues": option})
        app.amqp.queues.select(option)
        queues.choose_queues(app)
        return app

    return start


def events(caplog):
    return [each.event for each in caplog.records if each.name == queues.logger.name]


def declared(app, name):
    return declare_queue(app, WatchedQueue(topology(), topology().work_queue(name)))


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_a_missing_queue_is_created_with_its_other_queues(start, name, kind):
    app = start(kind)
    assert declared(app, name) == Declared(created=(f"{name}.dead", name, f"{name}.retry.1s"))
    assert declared(app, name) == Declared()


def test_queues_that_cannot_be_created_are_found_missing(start, name, rabbitmq):
    found = declared(start("classic", url=f"{rabbitmq.url}-missing"), name)
    assert set(found.missing) == {name, f"{name}.dead", f"{name}.retry.1s"}
    assert found.refusal


@pytest.mark.parametrize("end", ["", ".retry.1s"])
def test_a_queue_with_other_arguments_is_a_fault(start, name, rabbitmq, end):
    rabbitmq.channel.queue_declare(name + end, durable=True)
    found = declared(start("classic"), name)
    assert name + end in found.fault


@pytest.mark.parametrize(
    ("option", "read", "logged"),
    [
        (None, ["celery"], ["queue_left_out"]),
        (["celery"], ["celery"], []),
        (["ledger"], ["ledger"], []),
        (["celery", "ledger"], ["celery", "ledger"], ["quorum_queue_shared"]),
    ],
)
def test_a_worker_reads_a_quorum_queue_only_if_its_queues_option_names_it(
    start, name, caplog, option, read, logged
):
    app = start("quorum", option and [each.replace("ledger", name) for each in option])
    assert set(app.amqp.queues.consume_from) == {each.replace("ledger", name) for each in read}
    assert detect_quorum_queues(app, "amqp")[0] is ("ledger" in read)
    assert events(caplog) == logged


@pytest.mark.parametrize(("reported", "attached"), [({"celery"}, 0), ({"celery", "ledger"}, None)])
def test_a_queue_on_redis_that_no_worker_reports_counts_as_unread(
    redis_server, monkeypatch, reported, attached
):
    app = Celery(broker=redis_server.url, set_as_current=False)
    add_consumer_queue(app, "ledger")
    monkeypatch.setattr("django_outbox.brokers.celery.compat.current_app_itself", lambda: app)
    redis_server.client.lpush("ledger", "{}")
    with closing(celery_monitor(reported, ())) as monitor:
        found = {each.name: (each.backlog, each.attached) for each in monitor.read()}
    assert found == {"celery": (0, None), "ledger": (1, attached)}


def test_pikas_log_lines_from_declaring_queues_stay_out_of_the_workers_log(start, name, caplog):
    caplog.set_level("INFO")
    with quiet_pika():  # Another thread may be reading a queue's length.
        quiet_own_connections()
    declared(start("classic"), name)
    logging.getLogger("pika.channel").info("of the project")
    ours = [each for each in caplog.records if each.name.startswith("pika.")]
    assert [each.message for each in ours if "Thread" not in each.threadName] == []
    assert ours[-1].message == "of the project"


@pytest.mark.parametrize("reported", [{}, {"celery": {"celery"}}])
@pytest.mark.parametrize(("task", "is_reported"), [("own.book", True), ("foreign.book", False)])
def test_an_unread_queue_is_reported_if_a_consumer_task_of_this_project_is_routed_to_it(
    database, redis_server, monkeypatch, outbox_settings, reported, task, is_reported
):
    app = Celery(broker=redis_server.url, fixups=[], set_as_current=False)
    app.conf.task_routes = {"*.book": {"queue": "unread"}}
    app.task(name="own.book", base=ConsumerTask, shared=False)(book)
    monkeypatch.setitem(globals(), "routing_app", app)
    backend = "django_outbox.publishers.celery.CeleryPublisher"
    options = {"BACKEND": backend, "APP": f"{__name__}:routing_app", "TASKS": {"#": task}}
    outbox_settings(PUBLISHERS={"default": options})
    monkeypatch.setattr(status, "reported_queues", lambda *args: reported)
    redis_server.client.lpush("unread", "{}")
    try:
        stats = status.collect_status()
    finally:
        close_monitors()
    found = [each.subject for each in diagnose(stats) if each.code == "no_consumer"]
    assert found == ["unread"] * is_reported
    assert "unread" not in app.amqp.queues
