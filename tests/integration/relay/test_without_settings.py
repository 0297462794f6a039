"""The default publisher, and the relays that also handle its deliveries if nothing else would."""

from datetime import timedelta
from functools import partial

import pytest

from django_outbox import conf, enqueue, tasks
from django_outbox.conf import DATABASE_PUBLISHER, LOCAL_PUBLISHER
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import RejectMessage
from django_outbox.models import ConsumerProcess, Delivery, OutboxMessage, RelayProcess
from django_outbox.operations.diagnoses import Level, diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database, on_mongodb
from tests.support.deliveries import book, booked, running, send, states
from tests.support.stored_calls import run
from tests.support.threads import wait_until

__all__ = ["shop"]

pytestmark = pytest.mark.slow

LOCMEM = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
BESIDE_A_BROKER = {
    "PUBLISHERS": {"broker": LOCMEM},
    "ROUTES": [("refund.#", {"publisher": "broker"}), ("#", {})],
}
once = partial(run, "outbox_relay", "--once")
RELAYS = {
    "once": once,
    "topics": partial(once, "--topics", "order.*"),
    "no tasks": partial(once, "--no-tasks"),
    "beat": tasks.relay,
}
with_each_relay = pytest.mark.parametrize("relay", RELAYS.values(), ids=RELAYS)


@pytest.fixture(autouse=True)
def project(database, settings):
    settings.OUTBOX = {}
    with isolated_registry():
        yield


@pytest.fixture
def ledger(project):
    consumer("order.*", name="ledger")(book)


def default_backend():
    return conf.outbox_settings().publishers["default"].backend


@on_every_database
def test_the_default_publisher_is_the_database(ledger):
    assert default_backend() == DATABASE_PUBLISHER
    send(1)
    once()
    assert states() == [("done", 1)]


@on_mongodb
@pytest.mark.parametrize("outbox", [{}, BESIDE_A_BROKER], ids=["alone", "beside a broker"])
def test_the_default_publisher_on_mongodb_calls_the_consumers(database, settings, outbox):
    got = []
    settings.OUTBOX = outbox
    consumer("order.*", name="ledger")(got.append)
    assert default_backend() == LOCAL_PUBLISHER
    with database.atomic():
        enqueue("order.placed", {"n": 1})
    once()
    assert [each.payload for each in got] == [{"n": 1}]


def test_a_route_can_use_the_default_publisher_beside_other_aliases(ledger, settings):
    settings.OUTBOX = BESIDE_A_BROKER
    send(1)
    send(2, topic="refund.paid")
    once()
    assert states() == [("done", 1)]
    assert [each.topic for each in locmem.outbox] == ["refund.paid"]


@with_each_relay
def test_a_relay_stores_the_consumers_and_handles_their_deliveries(ledger, relay):
    send(1, 2, aggregate="a")
    relay()
    assert booked() == [1, 2]
    assert states() == [("done", 1)] * 2


def test_a_running_relay_handles_deliveries(ledger, settings):
    settings.OUTBOX = {"POLL_INTERVAL": (0.02, 0.05)}
    with running(command="outbox_relay"):
        send(1, 2, aggregate="a")
        wait_until(lambda: booked() == [1, 2], "both events are booked")
    assert states() == [("done", 1)] * 2


@with_each_relay
def test_one_run_also_handles_the_events_that_a_handler_enqueues(relay):
    consumer("order.paid", name="ledger")(book)
    consumer("order.placed", name="till")(lambda message: enqueue("order.paid", message.payload))
    send(1)
    relay()
    assert booked() == [1]


@with_each_relay
def test_a_rejected_event_is_a_dead_delivery_and_no_failure_of_the_relay(ledger, relay):
    @consumer("order.*", name="mail")
    def mail(message):
        raise RejectMessage("no template")

    send(1)
    relay()
    assert states("mail") == [("dead", 1)]
    assert booked() == [1]
    assert OutboxMessage.objects.get().status == "published"


def test_a_relay_of_some_topics_leaves_the_other_consumers_alone(ledger):
    consumer("refund.*", name="refunds")(lambda message: book(message, "refunds"))
    store_consumers()
    send(1)
    send(2, topic="refund.paid")
    Relay().drain()
    once("--topics", "order.*")
    assert states() == [("done", 1)]
    assert states("refunds") == [("pending", 0)]


@with_each_relay
def test_a_relay_only_publishes_if_the_settings_name_the_publisher(ledger, settings, relay):
    settings.OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": DATABASE_PUBLISHER}}}
    store_consumers()
    send(1)
    relay()
    assert states() == [("pending", 0)]


@with_each_relay
def test_a_relay_leaves_the_deliveries_to_the_workers_of_a_celery_app(shop, relay):
    consumer("order.*", name="ledger")(book)
    store_consumers()
    send(1)
    relay()
    assert states() == [("pending", 0)]
    shop.work()
    assert booked() == [1]


def test_outbox_consume_works_in_a_project_without_settings(ledger):
    store_consumers()
    send(1)
    Relay().drain()
    run("outbox_consume", "--once")
    assert booked() == [1]


def problems():
    return {each.code: each for each in diagnose(collect_status())}


def test_the_status_is_green_between_two_runs_of_the_beat_task(ledger):
    send(1)
    tasks.relay()
    assert problems() == {}
    send(2)
    Relay().drain()
    assert states() == [("done", 1), ("pending", 0)]
    assert problems() == {}


def test_the_status_says_to_start_a_relay_if_deliveries_wait_without_one(ledger):
    tasks.relay()
    send(1)
    Relay().drain()
    long_ago = DatabaseNow() - timedelta(hours=1)
    RelayProcess.objects.update(seen_at=long_ago)
    ConsumerProcess.objects.update(seen_at=long_ago)
    Delivery.objects.update(created_at=long_ago, available_at=long_ago)
    found = problems()
    assert "Celery beat" in found["no_relay"].advice
    assert found["no_consumer"].level == Level.ERROR
    assert "outbox_relay" in found["no_consumer"].advice
    tasks.relay()
    assert problems() == {}
