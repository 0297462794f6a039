"""The dashboard and ``outbox_stats`` show each cause once, and all that waits in each queue."""

import json
from dataclasses import replace

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox import enqueue
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.models import (
    BEAT_RELAY,
    ConsumerProcess,
    Delivery,
    OutboxMessage,
    RelayProcess,
)
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.merging import across_outboxes, by_cause
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.status import MINUTE, ago, deliver, process
from tests.support.stopped_workers import QUEUES, TASKS, store_backlog
from tests.support.stored_calls import delivered, in_outbox, run, worker

__all__ = ["browse"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("durable")]
DASHBOARD = f"{LIST}dashboard/"


@pytest.fixture
def backlog(durable):
    """Two calls in each queue, and three events in ``billing``."""
    durable.shop.task(queue="billing")(lambda message: None)
    deliver("ledger", 3, available_at=ago(3))
    for queue in QUEUES:
        in_outbox(f"shop.{queue}", 2, queue, available_at=ago(2))


def diagnoses():
    return diagnose(collect_status(with_brokers=False))


def causes():
    return [each.first.summary for each in by_cause(diagnoses())]


def test_no_worker_is_one_problem_in_the_text_but_not_in_json(backlog):
    text = " ".join(run("outbox_stats").split())
    assert causes() == ["No worker is running."]
    assert (text.count("[no_consumer]"), text.count("Start one"), "Also:" in text) == (1, 1, False)
    assert all(f"queue '{each}'" in text for each in QUEUES)
    found = json.loads(run("outbox_stats", "--json"))["problems"]
    assert [each["code"] for each in found] == ["no_relay", *["no_consumer"] * 6]


def test_unread_queues_are_one_problem_and_a_slow_one_is_another(backlog):
    RelayProcess.objects.create(name=BEAT_RELAY)
    worker("celery@one", "billing")
    process("host:9", celery_queue="billing")
    unread, slow = causes()
    assert unread == "No Celery worker reads the queues 'celery', 'mail', 'reports', 'search'."
    assert "'billing' is falling behind" in slow


def test_workers_without_a_connection_are_not_called_stopped(backlog):
    worker("celery@one", *QUEUES)
    ConsumerProcess.objects.update(is_connected=False)
    [cause] = causes()
    assert "no running worker is connected" in cause


def test_a_consumer_that_no_worker_would_run_is_a_problem_of_its_own(backlog):
    deliver("removed", available_at=ago(3))
    workers, removed = (each.first for each in by_cause(diagnoses()))
    assert (workers.summary, removed.subject) == ("No worker is running.", "removed")


def test_the_advice_names_the_queue_of_a_consumer_whose_events_no_relay_has_reached(durable):
    durable.shop.task(queue="billing")(lambda message: None)
    deliver("ledger", 0)
    in_outbox(available_at=ago(2))
    assert "-Q billing,mail." in by_cause(diagnoses())[0].first.advice


def test_several_outboxes_without_workers_are_one_problem(backlog):
    own = diagnoses()
    in_outbox(queue="another", available_at=ago(2))
    [problem] = across_outboxes(own, {"eu": diagnoses()})
    assert problem.others[-1].summary == "In eu: No worker is running."


def test_a_queue_counts_events_and_calls_and_leads_to_both(backlog, browse):
    client = browse("view")
    page = client.get(DASHBOARD).context
    billing = page["queues"][0]
    assert (billing.step.name, billing.step.number("due")) == ("billing", 5)
    assert [text for text, _ in billing.contents] == ["2 calls", "3 events"]
    assert not any(each.level for each in page["steps"])
    steps = client.get(billing.step.figures["due"].url).context["steps"]
    assert [each.name for each in steps] == ["ledger", "shop.billing"]
    assert "billing: 0 running, 5 due" in run("outbox_stats", "-v", "2")


def test_without_celery_the_table_has_the_queues_of_brokers_and_django_tasks(
    browse, settings, monkeypatch
):
    settings.OUTBOX = {key: it for key, it in settings.OUTBOX.items() if key != "CELERY"}
    RelayProcess.objects.create(name="relay:1")
    deliver("django-tasks", 2, queue="images", available_at=ago(2))
    Delivery.objects.update(topic="django-task.images.shop.resize")
    unread = {"kind": "queue", "transport": "rabbitmq", "backlog": Count(7), "attached": 0}
    stats = collect_status(with_brokers=False)
    stats = replace(stats, flow=(*stats.flow, *(FlowRow(name=it, **unread) for it in "ab")))
    monkeypatch.setattr("django_outbox.admin.steps.collect_status", lambda **options: stats)
    page = browse("view").get(DASHBOARD).context
    rows = [(it.step.name, it.step.number("due"), it.workers) for it in page["queues"]]
    assert rows == [("Outbox", 0, 1), ("images", 2, 0), ("a", 7, 0), ("b", 7, 0)]
    assert page["sentence"] == "No worker is running."


def store_events(number, topic="order.placed", minutes=60):
    with transaction.atomic():
        for _ in range(number):
            enqueue(topic, {})
    OutboxMessage.objects.filter(topic=topic).update(available_at=ago(minutes))
    store_consumers()


def due_by_queue(page):
    """Return the due messages of each row, after checking that the rows add up to the tiles."""
    for tile in page["totals"]:
        assert tile.number == sum(each.step.number(tile.state) for each in page["queues"]), tile
    return {each.step.name: each.step.number("due") for each in page["queues"]}


def test_events_without_a_delivery_wait_in_the_queue_of_their_consumer(durable, browse):
    durable.shop.task(queue="billing")(lambda message: None)
    store_events(12)
    client = browse("view")
    page = client.get(DASHBOARD).context
    assert due_by_queue(page) == {"billing": 12}
    [problem], [ledger] = page["problems"], page["steps"]
    assert problem.diagnosis.since == "Work has waited for 1 h."
    assert [name for _, name, _ in problem.affected] == ["events for queue 'billing'", "the outbox"]
    assert len(client.get(ledger.figures["due"].url).context["cl"].result_list) == 12
    assert "12 due" in client.get(ledger.url).text
    assert "billing: 0 running, 12 due" in run("outbox_stats", "-v", "2")


def test_the_outbox_has_only_what_no_queue_counts(backlog, browse):
    store_events(4)
    store_events(1, "nobody.listens", minutes=5)
    page = browse("view").get(DASHBOARD).context
    assert due_by_queue(page) == {**dict.fromkeys(QUEUES, 2), "Outbox": 1, "billing": 9}
    assert page["queues"][0].step.figures["due"].oldest.seconds // 60 == 5


@pytest.mark.parametrize(
    ("option", "name", "due", "note"),
    [
        ("--consumer", "ledger", 10, "The consumer 'ledger'"),
        ("--consumer", "celery-tasks", 7, "All durable tasks"),
        ("--topic", "order.#", 13, "The topic 'order.#'"),
        ("--topic", "durable-task.shop.mail", 15, "The task 'shop.mail'"),
    ],
)
def test_the_rows_add_up_during_a_pause(backlog, browse, option, name, due, note):
    store_events(4)
    run("outbox_pause", option, name, "--reason", "maintenance")
    page = browse("view").get(DASHBOARD).context
    assert sum(due_by_queue(page).values()) == due
    assert sum(each.number for each in page["totals"]) == 17
    assert page["problems"][-1].diagnosis.summary.startswith(note)


def test_the_messages_of_a_paused_broker_queue_are_paused(durable, browse, monkeypatch):
    durable.shop.task()(lambda message: None)
    row = FlowRow(kind="queue", name="a", backlog=Count(40), paused="Yes", without_progress=MINUTE)
    stats = replace(collect_status(with_brokers=False), flow=(row,))
    monkeypatch.setattr("django_outbox.admin.steps.collect_status", lambda **options: stats)
    page = browse("view").get(DASHBOARD)
    assert due_by_queue(page.context) == {"a": 0}
    assert "40 paused" in page.text
    assert "without progress" not in page.text
    assert "no running process reports it" in page.text


@pytest.mark.parametrize("calls", [1, 100])
def test_an_outage_does_not_hide_failures(browse, calls):
    failed = {"last_cause": "raised", "started_at": ago(70), "last_attempted_at": ago(65)}
    delivered("shop.charge", 4, "billing", status="dead", attempts=3, **failed)
    delivered("shop.build", 3, "reports", attempts=1, available_at=ago(-9), **failed)
    for task in list(TASKS)[:21]:
        in_outbox(task, calls, available_at=ago(42.3))
    worker("celery@one", "idle")
    ConsumerProcess.objects.update(seen_at=ago(50), stopped_at=ago(50))
    page = browse("view").get(DASHBOARD)
    workers, *others = (each.diagnosis for each in page.context["problems"])
    assert "-Q billing,idle,mail,reports." in workers.advice
    assert {each.task for each in others} == {"shop.charge", "shop.build"}
    assert {each.name for each in page.context["steps"]} > {"shop.charge", "shop.build"}
    for text in ("Last seen 50 min ago.", f"{21 * calls:,} due now", "<circle", ">42 min<"):
        assert text in page.text
    assert ">unknown<" not in page.text


def test_the_queries_do_not_grow_with_tasks_queues_or_rows(browse):
    client, numbers = browse("view"), []
    for tasks in (dict(list(TASKS.items())[:13]), TASKS):
        store_backlog(tasks)
        client.get(DASHBOARD)
        with CaptureQueriesContext(connection) as queries:
            client.get(DASHBOARD)
        numbers.append(len(queries))
    assert numbers[0] == numbers[1]
