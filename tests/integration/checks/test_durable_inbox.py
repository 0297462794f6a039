"""What the system checks refuse in a project with the durable inbox or a list in ``SEND_TO``, and what not."""

import sys
from types import SimpleNamespace

import pytest
from celery import Celery
from django.core import checks
from django.db import transaction

from django_outbox import enqueue
from django_outbox.brokers.celery.task import ConsumerTask
from django_outbox.celery_workers import installing
from django_outbox.checks import durable_inbox, send_to
from django_outbox.checks import settings as settings_checks
from django_outbox.consumers.registry import isolated_registry, register_declared
from django_outbox.contrib.celery import add_consumer_queue, add_periodic_tasks
from django_outbox.models import Delivery, OutboxMessage
from tests.support.databases import on_mongodb, on_postgresql
from tests.support.stored_deliveries import consumer

BROKER = "amqp://127.0.0.1:1/shop"
STORING = {"RECEIVE_FROM": ["parcels"], "DURABLE_INBOX": True}
CELERY = {"BACKEND": "django_outbox.publishers.celery.CeleryPublisher", "TASKS": {"#": "other"}}
RABBITMQ = {"BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher", "URL": BROKER}
EXCHANGE = RABBITMQ | {"EXCHANGE": "events"}


def handle(message):
    pass


@pytest.fixture
def app(monkeypatch):
    app = Celery("shop", broker=BROKER, set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    return app


@pytest.fixture
def configure(settings, app):
    def configure(celery, **others):
        settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:shop", **celery}, **others}

    return configure


def add_task(app, name, **options):
    app.task(handle, base=ConsumerTask, name=name, shared=False, **options)


def ids(found):
    return [each.id for each in found]


@pytest.mark.parametrize(
    ("celery", "error"),
    [
        ({"SEND_TO": {"parcels": ["parcel.*"]}}, "django_outbox.E360"),
        (STORING, "django_outbox.E361"),
    ],
)
def test_another_broker_is_refused_except_in_test_settings(configure, app, celery, error):
    configure(celery)
    app.conf.broker_url = "memory://"
    assert not ids(durable_inbox.check_queues())
    app.conf.broker_url = "redis://127.0.0.1:6379/0"
    assert ids(durable_inbox.check_queues()) == [error]
    app.conf.task_always_eager = True
    assert not ids(durable_inbox.check_queues())


def test_a_worker_with_a_misspelt_setting_exits_with_that_error(configure):
    configure(STORING, SOURC="/shop")
    with pytest.raises(SystemExit, match="Did you mean 'SOURCE'"):
        installing._exit_if_checks_fail()


def test_only_durable_inbox_refuses_a_broker_that_keeps_no_order(configure, app):
    configure({"RECEIVE_FROM": ["parcels"]})
    app.conf.broker_url = "redis://127.0.0.1:6379/0"
    assert not ids(durable_inbox.check_queues())


@on_mongodb
@pytest.mark.parametrize("way", ["RECEIVE_FROM", "add_consumer_queue"])
def test_mongodb_is_refused(database, configure, app, way):
    configure({})
    assert not ids(durable_inbox.check_databases())
    if way == "RECEIVE_FROM":
        configure({way: ["parcels"]})
    else:
        add_consumer_queue(app, "parcels")
    [error] = durable_inbox.check_databases()
    assert error.id == "django_outbox.E362"
    assert "outbox_consume --queue" in error.hint


@pytest.mark.parametrize(
    "name",
    [
        "ship",
        "plain",
        "django_outbox.tasks.relay",
        "django_outbox.consumers.ledger",
        "django_outbox.*",
    ],
)
def test_a_route_into_a_stored_queue_is_refused(configure, app, name):
    app.conf.task_routes = {name: {"queue": "parcels"}}
    add_task(app, "ship", topics=["parcel.*"])
    app.task(handle, name="plain", shared=False)
    configure({"RECEIVE_FROM": ["parcels"]})
    with isolated_registry():
        register_declared(consumer("ledger"))
        [error] = durable_inbox.check_queues()
    assert error.id == "django_outbox.E364"
    assert name.removesuffix("*") in error.msg
    configure({"SEND_TO": {"labels": ["label.*"]}})
    assert not ids(durable_inbox.check_queues())


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_a_task_s_own_queue_is_refused_only_if_it_is_stored(configure, app):
    add_task(app, "ship", queue="parcels")
    add_task(app, "weigh", queue="slow")
    configure(STORING)
    [error] = durable_inbox.check_queues()
    assert "routes 'ship' to" in error.msg


@pytest.mark.parametrize(
    ("publisher", "pattern", "errors"),
    [
        (CELERY | {"QUEUE": "parcels", "APP": f"{__name__}:shop"}, "#", []),
        (EXCHANGE | {"URL": "amqp://localhost:1/shop"}, "parcel.sent", ["django_outbox.E365"]),
        (EXCHANGE | {"URL": "amqp://127.0.0.1:1/other"}, "parcel.sent", []),
        (EXCHANGE, "parcel.sent", ["django_outbox.E365"]),
        (EXCHANGE, "#", []),
    ],
)
def test_a_publisher_that_sends_cloud_events_to_a_stored_queue_is_refused(
    configure, publisher, pattern, errors
):
    configure(
        STORING,
        PUBLISHERS={"out": publisher},
        ROUTES=[(pattern, {"publisher": "out"})],
        TOPOLOGY={"EXCHANGE": "events", "QUEUES": {"parcels": {"BINDINGS": ["parcel.*"]}}},
    )
    assert ids(durable_inbox.check_queues()) == errors


def test_a_list_for_a_queue_of_the_own_workers_is_refused(configure):
    configure({"SEND_TO": {"parcels": ["parcel.*"]}, "RECEIVE_FROM": ["parcels"]})
    assert ids(durable_inbox.check_queues()) == ["django_outbox.E366"]


def test_a_list_that_takes_a_topic_from_the_local_publisher_is_refused(configure, app):
    add_task(app, "ship", topics=["parcel.*"])
    local = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
    configure({"SEND_TO": {"parcels": ["parcel.*"]}}, PUBLISHERS=local)
    assert ids(send_to.check_consumers()) == ["django_outbox.E217"]


@pytest.mark.parametrize(
    ("celery", "others"),
    [
        ({}, {}),
        ({"SEND_TO": {"audit": ["label.*"]}}, {}),
        ({}, {"ROUTES": [("invoice.*", {})]}),
        ({}, {"TOPOLOGY": {"EXCHANGE": "events", "QUEUES": {"parcels": {"BINDINGS": ["#"]}}}}),
    ],
)
def test_a_receiver_gets_no_false_warning(configure, app, monkeypatch, celery, others):
    configure(STORING | celery, **others)
    add_task(app, "ship", topics=["parcel.sent"], max_rate="1/s", on_give_up=lambda *given: None)
    add_task(app, "named", max_concurrency=1, outage_on=(OSError,))
    add_periodic_tasks(app)
    monkeypatch.setattr("celery.current_app", app)
    declared = [SimpleNamespace(topic="parcel.sent", has_personal=False, index_by="")]
    monkeypatch.setattr(settings_checks, "all_event_types", lambda: declared)
    found = checks.run_checks(tags=["django_outbox"], include_deployment_checks=True)
    words = ("parcel", "'ship'", "'named'")
    assert not [str(each) for each in found if any(word in each.msg for word in words)]


@on_postgresql
@pytest.mark.parametrize("sent", [["#"], ["parcel.sent"], {"parcel.*": "audit.record"}])
def test_a_receiver_s_consumer_gets_own_events_too(database, configure, app, outbox, sent):
    add_task(app, "ship", topics=["parcel.*"])
    configure(STORING | {"SEND_TO": {"audit": sent}})
    assert not ids(send_to.check_consumers())
    with transaction.atomic():
        enqueue("parcel.sent", {})
    outbox.drain(celery_tasks=False)
    assert [each.destination.name for each in Delivery.objects.done()] == ["ship"]


@on_postgresql
@pytest.mark.parametrize("celery_tasks", [None, True])
def test_drain_needs_no_broker_for_lists(database, configure, app, outbox, celery_tasks):
    seen = []

    @app.task(base=ConsumerTask, name="t", shared=False)
    def note(message):
        seen.append(message.topic)

    configure({"SEND_TO": {"parcels": ["parcel.*"], "labels": {"parcel.sent": "t"}}})
    with transaction.atomic():
        enqueue("parcel.weighed", {})
        enqueue("parcel.sent", {})
    outbox.drain(celery_tasks=celery_tasks)
    assert OutboxMessage.objects.published().count() == 2
    assert seen == (["parcel.sent"] if celery_tasks else [])


def test_drain_has_no_task_to_run_if_there_are_only_lists(database, configure, outbox):
    configure({"SEND_TO": {"parcels": ["parcel.*"]}})
    with transaction.atomic():
        enqueue("parcel.sent", {})
    assert [each.topic for each in outbox.drain(celery_tasks=True)] == ["parcel.sent"]


@pytest.mark.parametrize(
    ("nodes", "kind", "conf", "warnings"),
    [
        (2, "quorum", {}, 2),
        (2, "quorum", {"task_default_queue_type": "quorum"}, 1),
        (2, "quorum", {"worker_enable_remote_control": False}, 1),
        (2, "classic", {}, 0),
        (1, "quorum", {}, 0),
    ],
)
def test_a_cluster_needs_workers_that_survive_a_node(configure, app, nodes, kind, conf, warnings):
    app.conf.update(broker_url=";".join([BROKER] * nodes), control_queue_exclusive=True, **conf)
    configure(STORING, TOPOLOGY={"QUEUES": {"parcels": {"TYPE": kind}}})
    assert ids(durable_inbox.check_cluster()) == ["django_outbox.W370"] * warnings
