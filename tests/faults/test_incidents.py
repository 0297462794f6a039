"""Incidents staged with real processes, and what the person on call is told about them."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from io import StringIO
from typing import Any
from uuid import UUID, uuid4

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django.db.models import F
from django.test import Client, RequestFactory
from prometheus_client import CollectorRegistry

from django_outbox import enqueue
from django_outbox.consumers.history.figures import TOTAL, Series
from django_outbox.consumers.history.table import HOUR
from django_outbox.consumers.registry import consumer, isolated_registry
from django_outbox.contrib.health.views import HealthView
from django_outbox.contrib.prometheus import OutboxCollector
from django_outbox.deliveries.destinations import store_destinations
from django_outbox.event_types import event_type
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
from django_outbox.operations.monitoring.running_times import running_times
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay
from tests.support.called import BOOK, called_project
from tests.support.history import recorded
from tests.support.plants import Plant, plant
from tests.support.registries import forget_event_type
from tests.support.threads import PATIENCE, elsewhere, wait_until
from tests.support.woken import woken
from tests.support.workers import QUICKLY, Process, Workers, workers
from tests.transports.events import InvoiceSent

try:
    from tests.support.kafka import Group, kafka
except ImportError:
    kafka = pytest.fixture(lambda: pytest.skip("there is no Kafka broker to start"), name="kafka")

__all__ = ["kafka", "plant", "woken", "workers"]

pytestmark = pytest.mark.usefixtures("database")

DATABASE = {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
RETRIES = {"BACKOFF_BASE": 0.02, "BACKOFF_CAP": 0.1}
ISSUED, SENT, INVOICE = "invoice.issued", "invoice.sent", ("invoice", "7")


deep = partial(pytest.param, marks=pytest.mark.deep)


def everywhere(*transports: Any) -> Any:
    """Run the test on these transports, or on all that handle events in their own way.

    With ``"woken"``, Celery's workers run the deliveries. With ``"celery"``, they first store the events, which a
    ``CeleryPublisher`` sends. Celery uses Redis unless the name says otherwise.
    """
    chosen = transports or ("database", "rabbitmq", "kafka", "woken")
    return pytest.mark.parametrize("stage", chosen, indirect=True)


@dataclass
class Stage:
    """A transport with one queue or consumer, and the way to start a process for it."""

    transport: str
    outbox: dict[str, Any]
    """The settings of the next process that is started."""
    launch: Callable[..., Process]
    served: str
    """The queue, or the consumer if the transport has no queues."""
    consumer: str = "ledger"
    wake: Callable[[], object] = lambda: None
    """Tells the workers that the test's own relay has published."""

    def send(self, *payloads: dict[str, Any], topic: str = ISSUED, **more: Any) -> UUID:
        """Publish the events, and return the id of the first."""
        with transaction.atomic():
            sent = [enqueue(topic, payload, **more) for payload in payloads]
        Relay().drain()
        self.wake()
        return sent[0].message_id

    def running(self, *arguments: str) -> Process:
        process = self.launch(self.outbox, *arguments)

        def is_connected() -> bool:
            seen = (each for each in collect_status().consumers if each.state == "running")
            return any(each.name.endswith(f":{process.pid}") for each in seen)

        wait_until(is_connected, "the consumer is connected", every=0.1)
        return process

    def row(self) -> FlowRow:
        return next(each for each in collect_status().flow if each.name == self.served)


@pytest.fixture
def stage(request: Any, workers: Workers, outbox_settings: Any) -> Iterator[Stage]:
    transport = getattr(request, "param", "database")
    if transport == "woken":
        woken = request.getfixturevalue("woken")
        del woken.outbox["LEASE"], woken.outbox["CONFIRM_TIMEOUT"]
        woken.outbox["CONSUMERS"] = RETRIES
        outbox_settings(CONSUMERS=RETRIES)

        def worker(outbox: dict[str, Any], *more: str) -> Process:
            return woken.worker(*more, **QUICKLY)

        yield Stage(transport, woken.outbox, worker, "ledger", wake=woken.tick)
        return
    if transport.startswith("celery"):
        yield from celery_stage(request, transport, outbox_settings)
        return
    outbox, served, arguments = {"PUBLISHERS": DATABASE}, "ledger", ["--consumers", "ledger"]
    with ExitStack() as stack:
        if transport == "kafka":
            group = Group(request.getfixturevalue("kafka"), partitions=1)
            outbox, served = group.outbox, group.queue
        elif transport == "rabbitmq":
            made = Plant(
                request.getfixturevalue("rabbitmq"), TYPE="classic", BINDINGS=[ISSUED, SENT]
            )
            stack.callback(made.remove)
            outbox, served = made.outbox, made.queue
        if transport != "database":
            arguments += ["--queue", served, "--prefetch", "2"]
        outbox = {**outbox, "CONSUMERS": RETRIES}

        def consume(outbox: dict[str, Any], *more: str) -> Process:
            return workers.outbox_consume(outbox, *arguments, *more, **QUICKLY)

        outbox_settings(**outbox, ALERT_LAG=1)
        yield Stage(transport, outbox, consume, served)


def celery_stage(request: Any, transport: str, outbox_settings: Any) -> Iterator[Stage]:
    broker = "rabbitmq" if transport.endswith("rabbitmq") else "redis"
    with called_project(request, broker, BINDINGS=[ISSUED, SENT]) as called:
        called.outbox["LEASE"] = 60
        publisher = {"BACKEND": "django_outbox.publishers.celery.CeleryPublisher"}
        if called.plant:
            publisher |= {"URL": called.plant.broker.url, "EXCHANGE": called.plant.exchange}
        else:
            publisher |= {"APP": called.outbox["CELERY"]["APP"], "QUEUE": called.events}
        called.outbox["PUBLISHERS"] = {"default": {**publisher, "TASKS": {"#": BOOK}}}
        outbox_settings(PUBLISHERS=called.outbox["PUBLISHERS"], LEASE=60)

        def worker(outbox: dict[str, Any], *more: str) -> Process:
            return called.worker(*more, **QUICKLY)

        yield Stage(transport, called.outbox, worker, called.events, BOOK)


def problems() -> list[str]:
    """The codes of the errors and warnings. Other tests' transactions can block PostgreSQL's vacuum."""
    found = (each for each in diagnose(collect_status()) if each.level != "info")
    return [each.code for each in found if each.code != "vacuum_blocked"]


def states() -> list[str]:
    return [each.state for each in collect_status().consumers]


def diagnosed(code: str, level: str = "", subject: str = "") -> Diagnosis:
    """Wait for the problem, and return it."""
    found: list[Diagnosis] = []

    def is_found() -> bool:
        now = [each for each in diagnose(collect_status()) if subject in ("", each.subject)]
        found.extend(each for each in now if each.code == code and level in ("", each.level))
        return bool(found)

    wait_until(is_found, f"{code} is diagnosed", every=0.1)
    return found[0]


def health(**options: Any) -> set[str]:
    response = HealthView.as_view(require_relay=False, **options)(RequestFactory().get("/"))
    return {each["code"] for each in json.loads(response.content)["troubles"]}


def assert_told_everywhere(code: str) -> None:
    """The admin, the command, the metrics and the health view report the problem."""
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
    assert code not in health(whole_flow=False)


def let_silence_pass(model: Any, silence: timedelta) -> None:
    """Skip the wait after which a process counts as gone. A living process would be seen again."""
    model.objects.update(seen_at=F("seen_at") - silence)


@pytest.mark.full_except("woken")
@everywhere("database", "rabbitmq", deep("kafka"), "woken")
def test_a_handler_hangs_in_one_of_two_threads(stage: Stage, workers: Workers, outbox_settings):
    outbox_settings(ALERT_AGE=2)
    process, released = stage.running("--concurrency", "2"), workers.folder / "released"
    hanging = stage.send({"do": "wait", "file": str(released)}, aggregate=INVOICE)
    found = diagnosed("handler_hangs", "warning")
    assert (found.subject, found.message) == (stage.consumer, hanging)
    pid = workers.diary.entries("handling")[0]["pid"] if stage.transport == "woken" else process.pid
    assert f":{pid}" in found.details
    assert_told_everywhere("handler_hangs")
    assert stage.row().running == 1
    assert "consumer_behind" not in problems()  # Nothing waits yet.

    for _ in range(4):
        stage.send({}, aggregate=INVOICE)
    assert diagnosed("handler_hangs", "error").message == hanging

    released.touch()
    workers.diary.wait_for("handled", times=5)
    wait_until(lambda: not problems(), "nothing is wrong any more", every=0.1)


@pytest.mark.full
@everywhere("database", "rabbitmq", deep("kafka"), "woken")
def test_a_message_is_postponed_without_end(stage: Stage, outbox_settings):
    outbox_settings(ALERT_AGE=2)
    process = stage.running()
    postponed = stage.send({"do": "postpone", "seconds": 0.5}, aggregate=INVOICE)
    found = diagnosed("postponed", "warning")
    assert (found.subject, found.message) == (stage.consumer, postponed)
    assert "too early" in found.details
    assert_told_everywhere("postponed")
    assert not {"consumer_failing", "consumer_blocked"} & set(problems())

    if stage.transport in ("database", "kafka", "woken"):  # These keep the order.
        stage.send({}, aggregate=INVOICE)
        assert diagnosed("consumer_blocked", "error").message == postponed

    assert process.stop() == 0
    assert diagnosed("postponed").message == postponed


@pytest.mark.full_except("woken", "rabbitmq")
@everywhere()
def test_a_poison_message_dies_and_only_a_second_one_makes_its_consumer_failing(stage: Stage):
    stage.running()
    stage.send({"do": "raise", "name": "Jeannette Doe"})
    wait_until(
        lambda: ConsumerProcess.objects.get().failed == 3, "every attempt is counted", every=0.1
    )
    diagnosed("dead_letters", "error")
    assert "consumer_failing" not in problems()
    stage.send({"do": "raise", "name": "Jeannette Doe"})
    failing = diagnosed("consumer_failing", "error")
    assert failing.subject == stage.consumer
    assert "ValueError" in failing.details
    assert "Jeannette" not in str(ConsumerProcess.objects.values().get())
    assert_told_everywhere("consumer_failing")
    assert stage.row().failed_per_minute > 0


@pytest.mark.full
@everywhere("rabbitmq")
def test_an_unwanted_message_is_a_dead_letter_whose_advice_stops_the_next(stage: Stage, rabbitmq):
    exchange = stage.outbox["TOPOLOGY"]["EXCHANGE"]
    rabbitmq.channel.queue_bind(stage.served, exchange, "refund.viewed")
    stage.outbox["CONSUMERS"] = {**RETRIES, "MAX_ATTEMPTS": 3}
    stage.running()
    stage.send({}, topic="refund.viewed")
    wait_until(
        lambda: ConsumerProcess.objects.get().failed == 3, "every attempt is counted", every=0.1
    )
    assert "WITHOUT_CONSUMER" in diagnosed("dead_letters", "error").advice
    assert "consumer_failing" not in problems()


@everywhere(*map(deep, ["database", "rabbitmq", "kafka", "woken"]))
def test_a_poison_message_kills_its_worker(stage: Stage):
    stage.outbox["CONSUMERS"] = {"BACKOFF_BASE": 4}
    if stage.transport in ("database", "woken"):
        stage.outbox |= {"LEASE": 6, "CONFIRM_TIMEOUT": 2}
    process = stage.running()
    poison = stage.send({"do": "die"})
    process.restart_until(lambda: "worker_killed" in problems(), "the crashes are reported")
    found = diagnosed("worker_killed", "error")
    assert (found.subject, found.message) == (stage.consumer, poison)


@pytest.mark.full_except("database")
@everywhere("database", "rabbitmq", "kafka", "celery", "woken")
def test_no_worker_is_left(stage: Stage):
    process = stage.running()
    process.close()
    let_silence_pass(ConsumerProcess, CONSUMER_SILENCE)
    assert states() == ["killed"]
    stage.send({})
    found = diagnosed("no_consumer", "error", stage.served)
    assert f":{process.pid} " in found.details
    assert stage.row().backlog.number == 1
    assert_told_everywhere("no_consumer")


@pytest.mark.full_except("database")
@everywhere("database", "rabbitmq", "kafka", "celery on rabbitmq")
def test_a_release_adds_a_topic_and_nobody_subscribes_it(
    stage: Stage, workers: Workers, outbox_settings
):
    with isolated_registry():
        consumer("invoice.*", name="ledger")(lambda message: None)
        if stage.transport == "database":
            store_destinations("consumer", {"ledger": (ISSUED,)})
        elif stage.transport != "kafka":
            call_command("outbox_topology", stdout=StringIO())
            assert not problems()
            stage.outbox["TOPOLOGY"]["QUEUES"][stage.served]["BINDINGS"] = ["invoice.*"]
            outbox_settings(TOPOLOGY=stage.outbox["TOPOLOGY"])

        if stage.transport == "kafka":  # It keeps the event for a group that subscribes later.
            paid = stage.send({}, topic="invoice.paid")
            stage.running()
        else:
            found = diagnosed("subscription_missing", "error")
            assert (found.subject, "invoice.*" in found.summary) == (stage.served, True)
            assert_told_everywhere("subscription_missing")
            stage.running()
            paid = stage.send({}, topic="invoice.paid")
        workers.diary.wait_for("handled", paid)
        wait_until(lambda: not problems(), "nothing is wrong any more", every=0.1)


@pytest.mark.full
@everywhere("celery on rabbitmq")
def test_a_celery_worker_whose_binding_is_refused_works_anyway(stage: Stage, workers: Workers):
    topology = stage.outbox["TOPOLOGY"]
    # With this virtual host, the worker cannot create the exchange.
    stage.outbox["TOPOLOGY"] = {
        **topology,
        "EXCHANGE": "absent",
        "URL": f"{topology['URL']}-absent",
    }
    stage.running()
    workers.diary.wait_for("handled", stage.send({}))
    assert ISSUED in diagnosed("queue_unknown", "info").summary


@pytest.mark.full_except("woken")
@everywhere("database", "rabbitmq", deep("kafka"), "celery", "woken")
def test_nothing_is_reported_for_healthy_work_during_a_deployment(
    stage: Stage, workers: Workers, outbox_settings
):
    outbox_settings(ALERT_LAG=120)
    seen, has_ended = set(), threading.Event()

    def watch() -> None:
        while not has_ended.wait(0.2):
            seen.update(problems())

    watching = elsewhere(watch)
    try:
        old = stage.running()
        stage.send({"do": "raise", "until": 2}, {"do": "sleep", "seconds": 0.5}, {})
        workers.diary.wait_for("handled", times=3)
        assert old.stop() == 0
        stage.send({})
        new = stage.running()
        workers.diary.wait_for("handled", times=4)
        assert new.stop() == 0
    finally:
        has_ended.set()
        watching.result(PATIENCE)
    assert seen == set()
    assert states() == ["stopped", "stopped"]
    assert sum(ConsumerProcess.objects.values_list("handled", flat=True)) >= 4


@pytest.mark.full
@everywhere("database", deep("rabbitmq"))
def test_a_slow_consumer_falls_behind_and_is_then_stopped(stage: Stage):
    process = stage.running()
    stage.send(*[{"do": "sleep", "seconds": 0.2}] * 300)
    assert diagnosed("consumer_behind", "warning").subject == stage.served
    row = stage.row()
    assert row.oldest > timedelta(seconds=1)
    wait_until(lambda: stage.row().handled_per_minute > 0, "a heartbeat has the rate", every=0.1)
    assert stage.row().failed_per_minute == 0
    assert_told_everywhere("consumer_behind")

    assert process.stop() == 0
    assert states() == ["stopped"]
    assert ConsumerProcess.objects.get().handled > 0


@pytest.mark.full
@everywhere("database", "rabbitmq", deep("kafka"), "woken")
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
    assert running_times(HOUR)[Series("consumer", stage.consumer)].calls == 5

    stage.send({})
    served = Series(stage.row().kind, stage.served)
    wait_until(lambda: measure("default")[served].backlog == 1, "the message waits", every=0.1)
    assert measure("default")[TOTAL].backlog == 1


@pytest.mark.full
@everywhere("database", deep("rabbitmq"))
def test_a_consumer_lacks_the_key_that_the_producer_uses(stage: Stage, settings: Any, request: Any):
    event_type("invoice.sent")(InvoiceSent)
    request.addfinalizer(partial(forget_event_type, "invoice.sent", 1))
    keyrings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    newer = "2027a:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {**keyrings, "default": newer}}
    stage.running()
    stage.send({"to": "Jeannette Doe"}, topic=SENT)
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


@pytest.mark.full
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


@pytest.mark.full
def test_the_advice_tells_an_unread_queue_from_busy_workers_and_needs_no_beat(woken, workers):
    woken.worker("--concurrency", "1")
    woken.send("routed.changed", {})
    found = diagnosed("no_consumer", "error")
    assert (found.subject, f"-Q {woken.queue}-apart" in found.advice) == ("routed", True)
    rows = collect_status().flow
    assert len({each.name for each in rows}) == len(rows)
    assert {(each.kind, each.backlog is None, each.attached is None) for each in rows} == {
        ("consumer", False, False)
    }

    def advice(code):
        return next((each.advice for each in diagnose(collect_status()) if each.code == code), "")

    ConsumerProcess.objects.update(started_at=F("started_at") - timedelta(minutes=2))
    wait_until(lambda: collect_status().relays_alive, "the worker has searched", every=0.1)
    assert "no_relay" not in problems()

    released = workers.folder / "released"
    woken.send("order.changed", {"do": "wait", "file": str(released)}, {})
    wait_until(lambda: "are busy" in advice("consumer_behind"), "the worker is blamed", every=0.1)
    released.touch()
    woken.handled(2)
    assert states() == ["running"]
