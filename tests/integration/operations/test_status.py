"""The figures of queues and consumers, and the problems that are diagnosed from them."""

from __future__ import annotations

import logging
from dataclasses import asdict, replace
from datetime import timedelta
from io import StringIO
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from django.core.management import call_command
from django.db import OperationalError, connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox.admin import steps
from django_outbox.causes import Cause
from django_outbox.consumers.activity import Activity, ActivityReport, Attempted, Unfinished
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.consumers.registry import consumer, isolated_registry
from django_outbox.exceptions import RejectMessage
from django_outbox.messages.routing import DJANGO_TASKS
from django_outbox.models import (
    ConsumerProcess,
    Delivery,
    OutboxMessage,
    Pause,
    RelayProcess,
)
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses import Diagnosis, Level, diagnose
from django_outbox.operations.messages.changes import REQUEUE
from django_outbox.operations.monitoring import backlog, stats, status, subscriptions
from django_outbox.operations.monitoring.extensions import (
    Gauge,
    StatusExtension,
    _extensions,
    add_extension,
)
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.stats import Count
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse, hours, make
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
)
from tests.support.messages import received
from tests.support.plants import Plant, plant
from tests.support.relay_children import rabbitmq_outbox
from tests.support.status import deliver, health, problems, process, relay, scraped
from tests.support.threads import wait_until

__all__ = ["browse", "plant", "relay"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
MINUTE = timedelta(minutes=1)


@on_every_database
def test_each_consumer_has_its_own_figures():
    now = timezone.now()
    deliver(number=2, available_at=now - hours(1))
    deliver(status="blocked", ordering_key=1)
    deliver(attempts=2, available_at=now + hours(1))
    deliver(available_at=now + hours(1))
    deliver(
        is_running=True,
        attempts=1,
        lease_token=uuid4(),
        lease_expires_at=now + hours(1),
        available_at=now - hours(9),
    )
    deliver(number=4, status="dead", finished_at=now, last_cause=Cause.INVALID)
    deliver(status="done", finished_at=now)
    deliver("mail", 0)
    process(recently_handled=30, recently_failed=10, window=30)
    ledger, mail = collect_status().flow
    assert (ledger.backlog, ledger.retrying, ledger.dead) == (Count(3), Count(1), Count(4))
    assert hours(1) - MINUTE < ledger.oldest < hours(2)
    assert (ledger.attached, ledger.handled_per_minute, ledger.failure_ratio) == (1, 60, 0.25)
    assert (mail.backlog, mail.oldest, mail.attached) == (Count(0), timedelta(0), 0)
    found = {each.code: each for each in diagnose(collect_status())}
    assert found["dead_letters"].advice == advice_for(Cause.INVALID)
    assert found["consumer_behind"].level is Level.ERROR
    assert "no_consumer" not in found


def test_a_large_backlog_is_a_lower_bound_and_hides_no_other(monkeypatch):
    monkeypatch.setattr(stats, "COUNTED", 5)
    monkeypatch.setattr("django_outbox.operations.monitoring.figures.COUNTED", 5)
    deliver(number=20)
    deliver("mail", 2)
    assert [str(row.backlog) for row in collect_status().flow] == ["5+", "2"]


def test_the_dashboard_needs_no_more_queries_for_more_data(browse):
    client, counts = browse("view"), []
    for size in (1, 25):
        for number in range(size):
            name = f"consumer {size} {number}"
            deliver(name, 3)
            deliver(name, status="dead")
            process(name, consumer=name)
            make(topic=f"topic.{number}", last_error=name)
            RelayProcess.objects.create(name=name)
        with CaptureQueriesContext(connection) as queries:
            assert name in client.get(f"{LIST}dashboard/").content.decode()
        counts.append(len(queries))
    assert counts[0] == counts[1]


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ({"recently_handled": 50}, []),
        ({"recently_failed": 2, "streak": 2}, []),
        ({"recently_handled": 500, "recently_failed": 5}, []),
        ({"streak": 9}, []),  # The failures are old, and nothing waits.
        ({"running_for": 900}, []),  # Nothing waits for this long task.
        ({"recently_handled": 20, "recently_failed": 5}, [("consumer_failing", "warning")]),
        ({"recently_handled": 4, "recently_failed": 5}, [("consumer_failing", "error")]),
        ({"recently_failed": 3, "streak": 3}, [("consumer_failing", "error")]),
        ({"recently_failed": 1, "cause": "missing_key"}, [("missing_key", "error")]),
        ({"recently_failed": 1, "cause": "keys_unreachable"}, [("missing_key", "error")]),
    ],
)
def test_the_diagnosis_of_a_running_consumer(report, expected):
    deliver(number=0)
    process(**report)
    assert problems() == [(*each, "ledger") for each in expected]


def test_a_killed_process_is_missing_until_it_is_replaced_but_a_stopped_one_is_not():
    deliver(number=0)
    long_ago = {"started_at": timezone.now() - hours(2)}
    gone = {**long_ago, "seen_at": timezone.now() - MINUTE}
    process("running:1", long_ago)
    process("stopped:1", {**gone, "stopped_at": gone["seen_at"]})
    assert problems() == []
    process("killed:1", gone)
    assert problems() == [("consumer_missing", "warning", "")]
    process("new:1")
    assert problems() == []


def test_the_health_view_reports_consumers_and_names_no_host_or_error():
    deliver(status="dead")
    process("secret-host:1", recently_failed=5, streak=5, error="secret error")
    assert health(whole_flow=False) == {}
    assert list(health(max_dead=None)) == ["consumer_failing"]
    assert list(health()) == ["consumer_failing", "dead_letters"]
    assert "secret" not in str(health(whole_flow=True))


def test_a_report_of_a_newer_version_is_read_and_its_text_stays_text(browse):
    reports = [
        {
            "consumer": "<b>ledger",
            "streak": 3,
            "recently_failed": 3,
            "error": "<script>\x1b[2J",
            "new": 1,
        }
    ]
    row = ConsumerProcess.objects.create(name="<i>", reports=reports, problem="<u>")
    client, processes = (
        browse("view", "view_consumerprocess"),
        "/admin/django_outbox/consumerprocess/",
    )
    for path in (f"{LIST}dashboard/", processes, f"{processes}{row.pk}/change/"):
        page = client.get(path).content.decode()
        assert "&lt;script&gt;" in page
        assert not any(tag in page for tag in ("<b>", "<i>", "<u>", "<script>"))
    call_command("outbox_stats", stdout=(printed := StringIO()))
    assert "\x1b" not in printed.getvalue()


@on_every_database_and_mongodb
def test_requeueing_old_messages_does_not_fail_the_health_check():
    make(aggregate_type="invoice", aggregate_id="7", created_at=timezone.now() - hours(72))
    REQUEUE.apply(OutboxMessage.objects.all())
    assert health() == {}
    make("pending", available_at=timezone.now() - hours(1))
    assert list(health()) == ["too_old"]
    OutboxMessage.objects.filter(aggregate_id="").delete()
    OutboxMessage.objects.update(requeued_at=timezone.now() - hours(1))
    assert list(health()) == ["too_old"]


def test_a_message_that_waits_long_for_a_queue_is_an_error(database, rabbitmq, outbox_settings):
    def problems():
        return {each.code: each.advice for each in diagnose(collect_status())}

    exchange = rabbitmq.exchange()
    rabbitmq.queue(exchange, max_length=0, overflow="reject-publish")
    outbox_settings(**rabbitmq_outbox(rabbitmq.url, exchange, MAX_ATTEMPTS=1, BACKOFF_BASE=60))
    make("pending")
    for _ in range(3):
        OutboxMessage.objects.update(available_at=timezone.now() - hours(1))
        assert Relay().run_once().retried == 1
    assert problems()["retrying"] == advice_for(Cause.NACKED)
    assert "too_old" not in problems()
    OutboxMessage.objects.update(created_at=timezone.now() - hours(1))
    assert problems()["too_old"] == advice_for(Cause.NACKED)


def test_a_message_that_waits_long_for_a_missing_exchange_fails_the_health_check(
    rabbitmq, outbox_settings
):
    outbox_settings(**rabbitmq_outbox(rabbitmq.url, "missing", BACKOFF_BASE=60))
    make("pending")
    assert Relay().drain().published == 0
    assert health() == {}
    OutboxMessage.objects.update(created_at=timezone.now() - hours(1))
    assert list(health()) == ["too_old"]


@pytest.mark.parametrize("fault", ["no exchange", "no queue", "full queue"])
def test_a_delivery_that_one_of_several_publishers_keeps_refusing_fails_the_health_check(
    rabbitmq, outbox_settings, fault
):
    exchange = "missing" if fault == "no exchange" else rabbitmq.exchange()
    if fault == "full queue":
        rabbitmq.queue(exchange, max_length=0, overflow="reject-publish")
    publishers = rabbitmq_outbox(rabbitmq.url, exchange)["PUBLISHERS"]
    outbox_settings(
        PUBLISHERS={
            **publishers,
            "other": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"},
        },
        ROUTES=[("#", {"publisher": ["default", "other"]})],
        BACKOFF_BASE=60,
    )
    make("pending")
    Relay().drain()
    refused = Delivery.objects.filter(status="pending")
    assert refused.count() == 1
    assert [each.level for each in diagnose(collect_status()) if each.code == "retrying"] == [
        Level.WARNING
    ]
    assert health(whole_flow=True) == {}
    refused.update(started_at=timezone.now() - hours(1), available_at=timezone.now() - hours(1))
    Relay().drain()
    assert list(health(whole_flow=True)) == ["too_old"]


@on_every_database_and_mongodb
def test_advice_follows_the_stored_cause_and_not_the_words_of_the_error(outbox_settings):
    def reject(message):
        raise RejectMessage("amount too large")

    local = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
    outbox_settings(PUBLISHERS=local, MAX_ATTEMPTS=1)
    with isolated_registry():
        consumer("order.*", name="rejecting")(reject)
        make("pending", topic="order.placed")
        Relay().drain()
    (group,) = collect_status().failures
    assert group.cause == Cause.HANDLER_REJECTED
    call_command("outbox_stats", stdout=(printed := StringIO()))
    assert advice_for(Cause.HANDLER_REJECTED) in " ".join(printed.getvalue().split())


@on_every_database_and_mongodb
def test_the_workers_of_a_process_share_one_row_which_says_why_it_ended():
    first, second = Activity("memory", [("", "ledger")]), Activity("memory", [("", "mail")])

    def work() -> None:
        with heartbeat(first):
            with heartbeat(second):
                second.count("", "mail")
                second.set_connected(True)
                wait_until(
                    lambda: [each.state for each in collect_status().consumers] == ["running"],
                    "it runs",
                    0.05,
                )
                assert collect_status().consumers[0].consumes == ["ledger", "mail"]
            first.count("", "ledger", Cause.RAISED, "NUL \x00 and \ud800")
            raise LookupError("Jeannette Doe")

    with pytest.raises(LookupError):
        work()
    (seen,) = collect_status().consumers
    assert (seen.state, seen.handled, seen.failed) == ("stopped", 1, 1)
    assert "LookupError" in seen.problem
    assert "Jeannette" not in seen.problem
    ConsumerProcess.objects.update(seen_at=timezone.now() - hours(25))
    prune()
    assert not ConsumerProcess.objects.exists()


def test_an_extension_reaches_every_front_end(browse, request):
    class Hooks(StatusExtension):
        def extend(self, stats, database):
            paused = [replace(row, paused="maintenance") for row in stats.flow]
            own = FlowRow(kind="webhooks", name="partners", backlog=Count(7))
            return replace(stats, flow=(*paused, own), extra={"disabled": 2})

        def diagnose(self, stats, limits):
            if stats.extra:
                yield Diagnosis("endpoints_disabled", Level.WARNING, "", "Endpoints are disabled.")
                yield Diagnosis("paused", Level.INFO, "ledger", "The ledger is paused.")

        def gauges(self, stats):
            yield Gauge(
                "endpoints_disabled", "Disabled endpoints.", (), {(): stats.extra["disabled"]}
            )

    add_extension(hooks := Hooks())
    request.addfinalizer(lambda: _extensions.pop(type(hooks)))
    deliver(available_at=timezone.now() - hours(1))
    assert problems() == [("endpoints_disabled", "warning", ""), ("paused", "info", "ledger")]
    assert "partners" in browse("view").get(f"{LIST}dashboard/").content.decode()
    assert (list(health()), list(health(whole_flow=True))) == ([], ["endpoints_disabled"])
    assert scraped("endpoints_disabled") == {(): 2}
    assert scraped("flow_backlog")["webhooks", "partners", "", ""] == 7
    assert ("webhooks", "partners", "", "") not in scraped("flow_attached")


# Brokers.


def test_rabbitmq_reports_its_queues_and_scrapes_share_one_connection(
    plant: Plant, outbox_settings, caplog
):
    outbox_settings(**plant.outbox)
    for _ in range(3):
        plant.publish(received())
    plant.send_to_queue(b"", None, plant.dead_letter_queue)
    plant.wait_for_dead(1)
    wait_until(lambda: collect_status().flow[0].backlog == Count(3), "the messages have arrived")
    (row,) = collect_status().flow
    assert (row.retrying, row.dead, row.attached) == (Count(0), Count(1), 0)
    assert problems() == [
        ("no_consumer", "error", plant.queue),
        ("dead_letters", "error", plant.dead_letter_queue),
    ]
    caplog.clear()
    with caplog.at_level(logging.DEBUG, "django_outbox"):
        for _ in range(3):
            assert scraped("flow_backlog") == {("queue", plant.queue, "", "rabbitmq"): 3}
    assert caplog.records == []


def test_a_broker_that_hangs_makes_its_figures_unknown_and_not_zero(
    plant: Plant, outbox_settings, browse, monkeypatch
):
    with plant.broker.proxy() as proxy:
        outbox_settings(TOPOLOGY={**plant.settings, "URL": plant.broker.through(proxy)})
        assert scraped("broker_up") == {("TOPOLOGY",): 1}
        proxy.stall()
        with monkeypatch.context() as patched:
            patched.setattr(backlog, "BROKER_TIMEOUT", 0.05)
            assert problems() == [("broker_unreachable", "error", "TOPOLOGY")]
            assert scraped("flow_backlog") == scraped("dead_letters") == {}
            assert scraped("broker_up") == {("TOPOLOGY",): 0}
            page = browse("view").get(f"{LIST}dashboard/").content
            assert page.count(b"outbox-unknown") >= 7
            assert b"Broker RabbitMQ" in page
            assert b"TOPOLOGY" not in page
        proxy.flow()
        assert scraped("broker_up") == {("TOPOLOGY",): 1}
        backlog.close_monitors()


def test_a_queue_that_does_not_exist_has_no_backlog(plant: Plant, outbox_settings):
    outbox_settings(TOPOLOGY={**plant.settings, "QUEUES": {"absent": {"BINDINGS": ["#"]}}})
    assert collect_status().flow[0].backlog is None
    assert problems() == [("queue_missing", "error", "absent")]
    outbox_settings(TOPOLOGY={**plant.settings, "QUEUES": {}})  # It was removed on purpose.
    process(row={"stopped_at": timezone.now()}, transport="rabbitmq", queue="absent")
    assert problems() == [("queue_unknown", "warning", "absent")]


def test_a_queue_that_only_a_killed_process_named_is_still_watched(plant: Plant, outbox_settings):
    outbox_settings(TOPOLOGY={**plant.settings, "QUEUES": {}})
    plant.publish(received())
    process(row={"seen_at": timezone.now() - MINUTE}, transport="rabbitmq", queue=plant.queue)
    wait_until(
        lambda: problems() == [("no_consumer", "error", plant.queue)], "its backlog is seen", 0.05
    )


def test_a_transport_that_reports_no_backlog_is_not_called_healthy():
    process(transport="sqs", queue="orders")
    assert problems() == [("queue_unknown", "info", "orders")]
    ConsumerProcess.objects.update(seen_at=timezone.now() - MINUTE)
    assert problems()[0] == ("no_consumer", "warning", "orders")


@pytest.mark.parametrize(("last_result_ago", "is_stuck"), [(2, False), (100, True), (None, True)])
def test_a_long_task_is_no_problem_while_others_finish(last_result_ago, is_stuck):
    deliver()
    process(running_for=100, last_result_ago=last_result_ago)
    assert problems() == [("consumer_behind", "warning", "ledger")] * is_stuck


def test_a_database_worker_does_not_list_the_consumers_of_a_broker():
    deliver(number=0)
    offered = [
        asdict(ActivityReport(transport="database", consumer=each)) for each in ("ledger", "stock")
    ]
    ConsumerProcess.objects.create(name="host:1", reports=offered, is_connected=True)
    found = collect_status()
    assert [row.name for row in found.flow] == found.consumers[0].consumes == ["ledger"]
    assert problems() == []


# What workers on a broker report about single messages.

MESSAGE = Attempted(str(uuid4()), "invoice.issued", 1)


def on_broker(name: str = "host:1", row: Any = None, **report: Any) -> None:
    process(name, row, **{"transport": "rabbitmq", "queue": "work", **report})


def waiting(first_at: float, due_at: float, **fields: Any) -> dict[str, Any]:
    usual = {"cause": Cause.HANDLER_POSTPONED, "error": "", "is_blocking": False}
    times = {"first_at": first_at, "last_at": min(due_at, 0) - 1, "due_at": due_at}
    return {"unfinished": (Unfinished(**{**MESSAGE._asdict(), **usual, **times, **fields}),)}


def of_ledger() -> list[tuple[str, str]]:
    return [(code, level) for code, level, subject in problems() if subject == "ledger"]


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ({"running_for": 200}, []),
        ({"running_for": 900}, [("handler_hangs", "warning")]),
        ({"running_for": 900, "time_limit": 1000}, []),
        ({"running_for": 900, "running_message": None}, []),  # Another Celery task.
        ({"running_for": 200, "prefetched_for": 10}, []),
        ({"running_for": 200, "prefetched_for": 100}, [("handler_hangs", "warning")]),
        ({"running_for": 900, "prefetched_for": 800}, [("handler_hangs", "error")]),
        (waiting(-200, 3600), []),
        (waiting(-900, 3600), [("postponed", "warning")]),
        (waiting(-900, -10), [("postponed", "warning")]),
        (waiting(-900, -100), []),  # Another worker has handled it.
        (waiting(-310, -20), []),  # It may have been handled in time.
        ({**waiting(-100, 5, is_blocking=True), "prefetched": 1}, []),
        (
            {**waiting(-100, 5, is_blocking=True), "prefetched": 2},
            [("consumer_blocked", "warning")],
        ),
        (waiting(-10, 5, cause=Cause.RAISED), []),
        (waiting(-100, 5, cause=Cause.RAISED), [("retrying", "warning")]),
        (waiting(-100, 5, cause=Cause.RAISED, attempt=5), [("retrying", "warning")]),
        (waiting(-10, 5, cause=Cause.RAISED, attempt=5), [("retrying", "warning")]),
        (
            {**waiting(-100, 5, cause=Cause.RAISED, attempt=5), "recently_handled": 9},
            [("retrying", "warning")],
        ),
        (waiting(-1, 5, cause=Cause.CRASHED), []),
        (waiting(-1, 5, cause=Cause.CRASHED, attempt=2), [("worker_killed", "error")]),
        (waiting(-900, 5, id="not a UUID"), [("postponed", "warning")]),
    ],
)
def test_the_diagnosis_of_a_message_on_a_broker(report, expected):
    on_broker(**{"running_message": MESSAGE, **report})
    assert of_ledger() == expected


def test_a_postponement_counts_from_the_first_attempt_of_any_process_but_not_during_a_pause():
    on_broker("new:1", **waiting(-5, 5))
    assert of_ledger() == []
    stopped_at = timezone.now() - 10 * MINUTE
    hung = {"running_message": MESSAGE, "running_for": 900}
    on_broker("old:1", {"seen_at": stopped_at, "stopped_at": stopped_at}, **waiting(-5, 5), **hung)
    assert of_ledger() == [("postponed", "warning")]
    Pause.objects.create(kind="queue", name="work")
    assert of_ledger() == []


def test_a_tenant_does_not_see_the_messages_that_shared_workers_report(monkeypatch):
    on_broker(running_message=MESSAGE, running_for=900)
    assert MESSAGE.id in str(diagnose(steps.visible_status()))
    monkeypatch.setattr(steps, "confined_tenant", lambda: "acme")
    assert MESSAGE.id not in str(diagnose(steps.visible_status()))


def test_a_django_task_on_a_broker_is_named():
    call = MESSAGE._replace(topic=f"{DJANGO_TASKS}.default.shop.tasks.export")
    on_broker(consumer="django-tasks", running_message=call, running_for=900)
    (found,) = (each for each in diagnose(collect_status()) if each.code == "handler_hangs")
    assert (found.task, str(found.message)) == ("shop.tasks.export", call.id)


def test_a_topic_that_workers_may_not_bind_is_reported_until_the_command_has_bound_it(
    plant: Plant, outbox_settings, monkeypatch, caplog
):
    def release(*patterns: str) -> None:
        plant.settings["QUEUES"][plant.queue]["BINDINGS"] = list(patterns)
        outbox_settings(**plant.outbox)
        ConsumerProcess.objects.all().delete()
        on_broker(queue=plant.queue, consumer="", bindings=dict.fromkeys(patterns, False))

    release("order.placed")
    assert problems() == [("queue_unknown", "info", plant.queue)]
    call_command("outbox_topology", stdout=StringIO())
    assert problems() == []
    release("order.placed", "order.cancelled")
    assert problems() == [("subscription_missing", "error", plant.queue)]
    with monkeypatch.context() as patched:
        patched.setattr(subscriptions, "store_destinations", Mock(side_effect=OperationalError))
        call_command("outbox_topology", stdout=StringIO())
    assert "bindings_not_recorded" in [getattr(each, "event", "") for each in caplog.records]
    call_command("outbox_topology", stdout=StringIO())
    assert problems() == []


def test_the_dashboard_counts_the_messages_in_a_worker_of_a_broker(browse):
    on_broker(running=3, running_message=MESSAGE, running_for=1, prefetched=17)
    page = browse("view").get(f"{LIST}dashboard/")
    assert "and 17 prefetched" in page.content.decode()
    assert {each.state: each.number for each in page.context["totals"]}["running"] == 3


def test_the_rates_include_processes_that_were_replaced_within_the_last_minute():
    now = timezone.now()
    deliver()
    process("host:1", {"stopped_at": now}, recently_handled=4, recently_failed=3, window=2)
    process("host:2", {"stopped_at": now, "seen_at": now - hours(1)}, recently_handled=9, window=2)
    process("host:3")
    [ledger] = collect_status().flow
    assert (ledger.handled_per_minute, ledger.failed_per_minute) == (4, 3)


@pytest.fixture
def queue_is(monkeypatch):
    """Let the broker report these figures for the queue ``work``."""

    def report(**figures: Any) -> None:
        row = FlowRow(kind="queue", name="work", transport="rabbitmq", **figures)
        monkeypatch.setattr(status, "read_brokers", lambda _: backlog.BrokerReadings([row]))

    return report


@pytest.mark.parametrize("cause", [Cause.HANDLER_POSTPONED, Cause.RAISED])
def test_an_old_failure_beside_a_postponed_message_is_no_lack_of_progress(queue_is, cause):
    queue_is(backlog=Count(0), retrying=Count(2), attached=1)
    on_broker(streak=3, failing_for=900, **waiting(-20, 5, cause=cause))
    assert (("consumer_behind", "error", "work") in problems()) == (cause == Cause.RAISED)


def test_the_advice_for_an_unread_queue_of_celery_names_a_celery_worker(queue_is, outbox_settings):
    def advice() -> str:
        return next(e.advice for e in diagnose(collect_status()) if e.code == "no_consumer")

    queue_is(backlog=Count(1), attached=0)
    assert "outbox_consume" in advice()
    on_broker(row={"seen_at": timezone.now() - MINUTE}, transport="celery")
    assert "Celery" in advice()
    ConsumerProcess.objects.all().delete()
    backend = "django_outbox.publishers.celery.CeleryPublisher"
    options = {"URL": "amqp://127.0.0.1:1", "QUEUE": "work", "TASKS": {"#": "ledger.book"}}
    outbox_settings(PUBLISHERS={"default": {"BACKEND": backend, **options}})
    assert "Celery" in advice()
