"""The project's own consumers of the topics in ``SEND_TO``, on every database."""

import sys
from collections import defaultdict

import pytest
from celery import Celery
from django.db import connections, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox import enqueue
from django_outbox.checks.send_to import check_consumers
from django_outbox.consumers.registry import Consumer
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.models import Delivery, OutboxMessage, UnsentEvent
from django_outbox.publishers.registry import publisher_for
from django_outbox.relay.loop import Relay
from django_outbox.testing import ScriptedPublisher
from tests.support.databases import on_every_database

pytestmark = [pytest.mark.slow, on_every_database]

INVOICES = {"invoices": ["invoice.*"]}


@pytest.fixture
def app(monkeypatch):
    app = Celery("billing", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "billing", app, raising=False)
    return app


@pytest.fixture
def send_to(database, outbox_settings, app):
    def send_to(queues, **others):
        celery = {"APP": f"{__name__}:billing", "SEND_TO": queues}
        publishers = {"default": {"BACKEND": DATABASE_PUBLISHER}}
        outbox_settings(CELERY=celery, PUBLISHERS=publishers, **others)

    return send_to


@pytest.fixture
def queues():
    return defaultdict(ScriptedPublisher)


@pytest.fixture
def relay(queues):
    def find(alias):
        return publisher_for(alias) if alias == "default" else queues[alias]

    return lambda: Relay(publisher_for=find)


def put(*topics):
    with transaction.atomic():
        for topic in topics:
            enqueue(topic, {}, aggregate=("invoice", "1"))


def handle(message):
    pass


def store(name, *patterns):
    store_consumers([Consumer(name=name, patterns=patterns, handler=handle)])


def delivered_to(name):
    rows = Delivery.objects.filter(destination__name=name).order_by("id")
    return list(rows.values_list("topic", flat=True))


def topics_in(queue):
    return [message.topic for message in queue.received]


def test_a_sender_without_consumers_reads_and_writes_nothing_for_them(send_to, relay, queues):
    send_to(INVOICES)
    running = relay()
    running.drain()
    put("invoice.issued")
    with CaptureQueriesContext(connections[outbox_alias()]) as queries:
        running.publish_due()
    assert topics_in(queues["invoices"]) == ["invoice.issued"]
    others = [each["sql"] for each in queries if "django_outbox_outboxmessage" not in each["sql"]]
    assert not [sql for sql in others if "_destination" in sql or "_delivery" in sql]


def test_a_consumer_of_other_topics_causes_no_deliveries(send_to, relay, queues):
    send_to(INVOICES)
    store("ship", "order.*")
    put("invoice.issued")
    relay().drain()
    assert topics_in(queues["invoices"]) == ["invoice.issued"]
    assert not Delivery.objects.exists()


def test_a_running_relay_serves_a_consumer_that_only_a_newer_worker_knows(send_to, relay, queues):
    send_to(INVOICES)
    running = relay()
    put("invoice.drafted")
    running.drain()
    store("mail", "invoice.issued", "order.*")
    topics = ["order.placed", "invoice.issued", "order.shipped", "invoice.paid"]
    put(*topics)
    running.publish_due()
    assert delivered_to("mail") == topics[:3]
    assert topics_in(queues["invoices"]) == ["invoice.drafted", "invoice.issued", "invoice.paid"]


def test_consumers_continue_while_the_queue_is_down(send_to, relay, queues):
    send_to(INVOICES)
    queues["invoices"].is_down = True
    running = relay()
    put("invoice.issued")
    running.drain()
    store("mail", "invoice.*")
    put("invoice.paid")
    running.drain()
    assert delivered_to("mail") == ["invoice.issued", "invoice.paid"]
    queues["invoices"].is_down = False
    relay().drain()
    assert topics_in(queues["invoices"]) == ["invoice.issued", "invoice.paid"]


def test_an_event_that_nobody_gets_is_still_unroutable(send_to, relay):
    send_to(INVOICES)
    store("mail", "invoice.*")
    put("invoice.issued", "misspelt.topic")
    relay().drain()
    assert [each.topic for each in OutboxMessage.objects.pending()] == ["misspelt.topic"]


def test_a_route_that_names_only_the_queue_leaves_consumers_out(send_to, relay, queues, app):
    app.task(handle, base=ConsumerTask, name="audit", topics=["#"], shared=False)
    send_to(INVOICES, ROUTES=[("invoice.*", {"publisher": "invoices"}), ("#", {})])
    assert not list(check_consumers())
    store_consumers()
    put("invoice.issued", "order.placed")
    relay().drain()
    assert delivered_to("audit") == ["order.placed"]
    assert topics_in(queues["invoices"]) == ["invoice.issued"]


def test_a_task_that_the_queue_calls_gets_no_delivery_too(send_to, relay, queues, app):
    for name, options in {"book": {"consumer_name": "old"}, "mail": {}}.items():
        options |= {"base": ConsumerTask, "name": name, "topics": ["invoice.*"], "shared": False}
        app.task(handle, **options)
    send_to({"invoices": {"invoice.*": "book"}})
    assert not list(check_consumers())
    store_consumers()
    put("invoice.issued")
    relay().drain()
    assert (delivered_to("old"), delivered_to("mail")) == ([], ["invoice.issued"])
    assert topics_in(queues["invoices"]) == ["invoice.issued"]


def test_a_topic_s_first_queue_gets_the_events_of_an_old_relay(send_to, relay, queues):
    send_to(INVOICES)
    store("mail", "invoice.*")
    put("invoice.issued")
    send_to({})
    relay().drain()
    send_to(INVOICES)
    put("invoice.paid")
    relay().drain()
    assert delivered_to("mail") == ["invoice.issued", "invoice.paid"]
    assert topics_in(queues["invoices"]) == ["invoice.issued", "invoice.paid"]
    assert not UnsentEvent.objects.exists()


def test_drain_runs_the_consumer_through_its_delivery(send_to, app, outbox):
    seen = []

    @app.task(base=ConsumerTask, name="mail", topics=["invoice.issued"], shared=False)
    def mail(message):
        seen.append(message.topic)

    send_to(INVOICES)
    put("invoice.issued", "invoice.paid")
    published = outbox.drain()
    assert [message.topic for message in published] == ["invoice.issued", "invoice.paid"]
    assert seen == delivered_to("mail") == ["invoice.issued"]
