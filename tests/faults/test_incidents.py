"""Incidents staged with real processes, and what the person on call is told about them."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from io import StringIO
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django.db.models import F
from django.test import Client, RequestFactory
from prometheus_client import CollectorRegistry

from django_outbox import enqueue
from django_outbox.contrib.health.views import HealthView
from django_outbox.contrib.prometheus import OutboxCollector
from django_outbox.event_types import event_type
from django_outbox.event_types.registry import forget_event_type
from django_outbox.history.figures import TOTAL, Series
from django_outbox.models import (
    CONSUMER_SILENCE,
    SILENCE,
    ConsumerProcess,
    OutboxMessage,
    RelayProcess,
)
from django_outbox.operations.diagnoses import Diagnosis, diagnose
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay
from tests.support import services
from tests.support.history import recorded
from tests.support.plants import plant
from tests.support.threads import wait_until
from tests.support.workers import Process, Workers, workers
from tests.transports.events import InvoiceSent

try:
    from tests.support.kafka import Group, kafka
except ImportError:
    kafka = pytest.fixture(lambda: pytest.skip("there is no Kafka broker to start"), name="kafka")

__all__ = ["kafka", "plant", "workers"]

pytestmark = pytest.mark.usefixtures("database")

QUICKLY = {"CHILD_HEARTBEAT": "0.3", "CHILD_EVENTS": "1"}
DATABASE = {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
RETRIES = {"BACKOFF_BASE": 0.02, "BACKOFF_CAP": 0.1}


deep = partial(pytest.param, marks=pytest.mark.deep)


@dataclass
class Stage:
    """A transport with one queue or consumer, and the way to start a process for it."""

    start: Callable[[], Process]
    served: str
    """The queue, or the consumer if the transport has no queues."""
    consumer: str = "ledger"

    def send(self, *payloads: dict[str, Any], topic: str = "invoice.issued") -> None:
        with transaction.atomic():
            for payload in payloads:
                enqueue(topic, payload)
        Relay().drain()

    def running(self) -> Process:
        process = self.start()
        wait_until(lambda: "running" in states(), "a consumer is connected", every=0.1)
        return process

    def row(self) -> FlowRow:
        return next(each for each in collect_status().flow if each.name == self.served)


@pytest.fixture
def stage(
    request: Any, workers: Workers, outbox_settings: Any, monkeypatch: Any
) -> Iterator[Stage]:
    transport = getattr(request, "param", "database")
    if transport == "celery":
        with services.own_redis() as url:
            queue = f"ledger.{uuid4().hex[:8]}"
            app = Celery("project", broker=url, set_as_current=False)
            monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
            options = {"APP": f"{__name__}:app", "QUEUE": queue, "TASKS": {"#": "ledger.book"}}
            backend = "django_outbox.publishers.celery.CeleryPublisher"
            outbox_settings(PUBLISHERS={"default": {"BACKEND": backend, **options}}, ALERT_LAG=1)
            yield Stage(
                partial(workers.celery, {"CONSUMERS": RETRIES}, url, queue, **QUICKLY),
                queue,
                "ledger.book",
            )
        return
    outbox, served, arguments = {"PUBLISHERS": DATABASE}, "ledger", ["--consumers", "ledger"]
    if transport != "database":
        is_kafka = transport == "kafka"
        made = (
            Group(request.getfixturevalue("kafka"), partitions=1)
            if is_kafka
            else request.getfixturevalue("plant")
        )
        outbox, served = made.outbox, made.queue
        arguments += ["--queue", served, "--prefetch", "2"]
    outbox = {**outbox, "CONSUMERS": RETRIES}
    outbox_settings(**outbox, ALERT_LAG=1)
    yield Stage(partial(workers.outbox_consume, outbox, *arguments, **QUICKLY), served)


def states() -> list[str]:
    return [each.state for each in collect_status().consumers]


def diagnosed(code: str, level: str = "") -> Diagnosis:
    """Wait for the problem, and return it."""
    found: list[Diagnosis] = []

    def is_found() -> bool:
        now = diagnose(collect_status())
        found.extend(each for each in now if each.code == code and level in ("", each.level))
        return bool(found)

    wait_until(is_found, f"{code} is diagnosed", every=0.1)
    return found[0]


def health(**options: Any) -> set[str]:
    response = HealthView.as_view(require_relay=False, **options)(RequestFactory().get("/"))
    return {each["code"] for each in json.loads(response.content)["troubles"]}


def assert_told_everywhere(code: str) -> None:
    """The admin, the command, the metrics and, only with its option, the health view report the problem."""
    client = Client()
    client.force_login(User.objects.create_superuser(uuid4().hex))
    page = client.get("/admin/django_outbox/outboxmessage/dashboard/")
    assert f'data-code="{code}"' in page.content.decode()
    call_command("outbox_stats", stdout=(printed := StringIO()))
    assert f"[{code}]" in printed.getvalue()
    registry = CollectorRegistry()
    registry.register(OutboxCollector())
    (problems,) = (each for each in registry.collect() if each.name == "django_outbox_problems")
    assert code in {sample.labels["code"] for sample in problems.samples}
    assert code in health(whole_flow=True)
    assert not health()


def let_silence_pass(model: Any, silence: timedelta) -> None:
    """Skip the wait after which a process counts as gone. A living process would be seen again."""
    model.objects.update(seen_at=F("seen_at") - silence)


@pytest.mark.parametrize("stage", ["database", "rabbitmq", deep("kafka"), "celery"], indirect=True)
def test_a_handler_fails_then_hangs_and_then_its_process_is_killed(stage: Stage, workers: Workers):
    process = stage.running()
    stage.send({"do": "raise", "name": "Jane Doe"}, {"do": "raise", "name": "Jane Doe"})
    if stage.row().transport == "database":
        diagnosed("dead_letters")  # From then on, only the heartbeat reports the failures.
    failing = diagnosed("consumer_failing", "error")
    assert failing.subject == stage.consumer
    assert "ValueError" in failing.details
    assert "Jane" not in str(ConsumerProcess.objects.values().get())
    assert_told_everywhere("consumer_failing")
    wait_until(
        lambda: ConsumerProcess.objects.get().failed == 6, "every attempt is counted", every=0.1
    )
    assert stage.row().failed_per_minute > 0

    stage.send(*[{"do": "wait", "file": str(workers.folder / "never")}] * 30)
    assert diagnosed("consumer_behind").subject == stage.served
    seen_at = ConsumerProcess.objects.get().seen_at
    wait_until(
        lambda: ConsumerProcess.objects.get().seen_at > seen_at, "the heartbeat goes on", every=0.1
    )
    assert stage.row().attached == 1

    process.close()
    let_silence_pass(ConsumerProcess, CONSUMER_SILENCE)
    dead = diagnosed("no_consumer", "error")
    assert dead.subject == stage.served
    assert f":{process.pid} " in dead.details
    assert states() == ["killed"]
    # The Kafka broker of the tests reports the end of a partition as if its last batch had one record.
    assert stage.row().backlog.number >= (1 if stage.row().transport == "kafka" else 20)
    assert_told_everywhere("no_consumer")


@pytest.mark.parametrize("stage", ["database", deep("rabbitmq")], indirect=True)
def test_a_slow_consumer_falls_behind_and_is_then_stopped(stage: Stage):
    process = stage.running()
    stage.send(*[{"do": "sleep", "seconds": 0.2}] * 300)
    assert diagnosed("consumer_behind", "warning").subject == stage.served
    row = stage.row()
    assert row.oldest > timedelta(seconds=1)
    assert row.handled_per_minute > 0
    assert row.failed_per_minute == 0
    assert_told_everywhere("consumer_behind")

    assert process.stop() == 0
    assert states() == ["stopped"]
    assert ConsumerProcess.objects.get().handled > 0


@pytest.mark.parametrize("stage", ["database", "rabbitmq", deep("kafka"), "celery"], indirect=True)
def test_the_history_has_the_attempts_of_a_worker_and_the_backlog_after_it(stage: Stage):
    process = stage.running()
    stage.send({}, {}, {"do": "raise"})
    wait_until(
        lambda: ConsumerProcess.objects.values_list("handled", "failed").get() == (2, 3),
        "every attempt is made",
        every=0.1,
    )
    assert process.stop() == 0
    assert recorded(TOTAL)[:2] == recorded(Series("consumer", stage.consumer))[:2] == (2, 3)

    stage.send({})
    served = Series(stage.row().kind, stage.served)
    wait_until(lambda: measure("default")[served].backlog == 1, "the message waits", every=0.1)
    assert measure("default")[TOTAL].backlog == 1


@pytest.mark.parametrize("stage", [deep("celery")], indirect=True)
def test_a_celery_worker_that_shuts_down_is_stopped_and_not_killed(stage: Stage, workers: Workers):
    process = stage.running()
    stage.send({})
    workers.diary.wait_for("handled")
    assert process.stop() == 0
    assert states() == ["stopped"]
    assert ConsumerProcess.objects.get().handled == 1


@pytest.mark.parametrize("stage", ["database", deep("rabbitmq")], indirect=True)
def test_a_consumer_lacks_the_key_that_the_producer_uses(stage: Stage, settings: Any, request: Any):
    event_type("invoice.sent")(InvoiceSent)
    request.addfinalizer(partial(forget_event_type, "invoice.sent", 1))
    keyrings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    newer = "2027a:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {**keyrings, "default": newer}}
    stage.running()
    stage.send({"to": "Jane Doe"}, topic="invoice.sent")
    # While it is retried, the problem comes from the delivery, and afterwards from the next heartbeat.
    diagnosed("dead_letters")
    found = diagnosed("missing_key", "error")
    assert found.subject == "ledger"
    assert "2027a" in found.details
    assert_told_everywhere("missing_key")


def test_a_relay_is_killed(workers: Workers):
    outbox = {
        "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    }
    relay = workers.outbox_relay(outbox)
    wait_until(RelayProcess.objects.exists, "the relay is running", every=0.1)
    assert diagnose(collect_status()) == []
    relay.kill()
    let_silence_pass(RelayProcess, SILENCE)
    with transaction.atomic():
        enqueue("invoice.issued", {})
    assert f":{relay.pid} " in diagnosed("no_relay", "warning").details
    OutboxMessage.objects.update(available_at=F("available_at") - SILENCE)
    assert f":{relay.pid} " in diagnosed("no_relay", "error").details
    assert [each.state for each in collect_status().relays] == ["killed"]


def test_the_broker_becomes_unreachable_while_nothing_is_sent(
    plant: Any, workers: Workers, outbox_settings: Any
):
    with plant.broker.proxy() as proxy:
        url = plant.broker.through(proxy)
        producer = {
            "PUBLISHERS": {"default": {**plant.outbox["PUBLISHERS"]["default"], "URL": url}}
        }
        outbox = {**producer, "TOPOLOGY": {k: v for k, v in plant.settings.items() if k != "URL"}}
        outbox_settings(**outbox)
        workers.outbox_relay(outbox, **QUICKLY)
        consumer = workers.outbox_consume(outbox, "--queue", plant.queue, **QUICKLY)

        def is_all_well() -> bool:
            stats = collect_status()
            return not diagnose(stats) and stats.relays[0].probes == {"default": ""}

        wait_until(is_all_well, "nothing is wrong", every=0.1)
        proxy.refuse()
        proxy.cut()
        assert diagnosed("broker_unreachable", "error").subject == "default"
        wait_until(lambda: states() == ["disconnected"], "the consumer says so", every=0.1)
        (queue, *_) = collect_status().flow
        assert (queue.backlog, queue.retrying, queue.dead) == (None, None, None)
        assert_told_everywhere("broker_unreachable")

        # A service without queues learns it from the relay alone.
        consumer.kill()
        ConsumerProcess.objects.all().delete()
        outbox_settings(TOPOLOGY={})
        assert collect_status().brokers == {}
        diagnosed("broker_unreachable", "error")
        proxy.accept()
        wait_until(is_all_well, "nothing is wrong again", every=0.1)
