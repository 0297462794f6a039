"""``migrate`` warns that the previous release's relays do not know a topic's new publisher."""

import re
import shlex

import pytest
from celery import Celery
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.activity import Activity
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import Delivery
from tests.support.databases import on_every_database
from tests.support.end_migrate import end_migrate
from tests.support.stored_calls import run

app = Celery("sender", set_as_current=False, fixups=[])


@pytest.fixture
def deploy(database, settings):
    """Return a function that changes ``SEND_TO`` and ``ROUTES``."""

    def change(send_to, **others):
        settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:app", "SEND_TO": send_to}, **others}

    with isolated_registry():
        yield change


def start_worker():
    with heartbeat(Activity("database")):
        pass


def publish():
    run("outbox_relay", "--once")


def changes():
    return re.findall(r"WARNING: The settings now send (.*), but", end_migrate())


@on_every_database
def test_a_new_publisher_is_reported_for_as_long_as_the_last_worker_lacks_it(deploy):
    old = {"billing": ["order.*"], "shipping": ["order.placed"]}
    new = old | {"shipping": ["order.placed", "order.cancelled"]}
    deploy(old)
    assert changes() == []
    for _ in range(2):  # The second time, the code is rolled back without migrate.
        deploy(old)
        start_worker()
        deploy(new)
        assert changes() == changes() == ["'order.cancelled' to shipping"]
        start_worker()
        assert changes() == []


def test_nothing_is_reported_for_a_queue_that_loses_a_topic_or_writes_it_in_another_way(deploy):
    deploy({"billing": ["order.*"], "shipping": ["order.placed", "order.paid"]})
    start_worker()
    deploy({"shipping": ["order.placed"], "billing": ["order.paid", "order.*"]})
    assert changes() == []


@pytest.mark.parametrize("entry", [list, lambda topics: dict.fromkeys(topics, "shipping.ship")])
def test_the_printed_replay_reaches_a_queue_that_an_old_relay_has_left_out(deploy, rabbitmq, entry):
    app.conf.broker_url = rabbitmq.url
    billing, shipping = (rabbitmq.queue(rabbitmq.exchange()) for _ in range(2))
    old = {billing: entry(["order.*"]), shipping: entry(["order.placed"])}
    new = old | {shipping: entry(["order.placed", "order.cancelled"])}
    deploy(old)
    start_worker()
    deploy(new)
    [replay] = re.findall(r"manage.py (.*)", end_migrate())
    with transaction.atomic():
        enqueue("order.cancelled", {})
        enqueue("order.paid", {})

    deploy(old)
    publish()
    assert (rabbitmq.count(billing), rabbitmq.count(shipping)) == (2, 0)

    deploy(new)
    run(*shlex.split(replay))
    publish()
    assert rabbitmq.count(shipping) == 1


def test_the_printed_replay_reaches_a_new_consumer_of_the_project_itself(deploy, rabbitmq):
    app.conf.broker_url = rabbitmq.url
    queue = rabbitmq.queue(rabbitmq.exchange())
    send_to = {queue: ["invoice.*"]}
    routes = [("invoice.refunded", {"publisher": [queue, "default"]}), ("#", {})]
    deploy(send_to)
    start_worker()
    consumer("invoice.refunded", name="refunds")(lambda message: None)
    deploy(send_to, ROUTES=routes)
    assert changes() == ["'invoice.refunded' to default"]
    [replay] = re.findall(r"manage.py (.*)", end_migrate())
    with transaction.atomic():
        enqueue("invoice.refunded", {})

    deploy(send_to)
    publish()
    deploy(send_to, ROUTES=routes)
    run(*shlex.split(replay))
    publish()
    assert Delivery.objects.filter(destination__name="refunds").count() == 1
