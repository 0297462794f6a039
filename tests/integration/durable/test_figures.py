"""A wait lasts until the work runs, and paused work is not due, wherever it is stored."""

from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_outbox.admin.badges import shown_state
from django_outbox.celery_workers.heartbeats.datagrams import fitting_error
from django_outbox.consumers.history.figures import Series
from django_outbox.contrib.health.views import stats_and_problems
from django_outbox.contrib.prometheus.gauges import gauges
from django_outbox.models import (
    BEAT_RELAY,
    ConsumerProcess,
    Delivery,
    Destination,
    Outage,
    OutboxMessage,
    RelayProcess,
)
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring import figures, stats
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_every_database
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running, worker

__all__ = ["browse"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("durable")]


def status():
    return collect_status(with_brokers=False)


def relayed_late(kind, **columns):
    """Store a delivery of shop.mail whose message has waited for two hours in the outbox."""
    [message] = delivered(**columns)
    OutboxMessage.objects.filter(pk=message.pk).update(available_at=timezone.now() - HOUR * 2)
    if kind == "consumer":
        own, _ = Destination.objects.get_or_create(
            name="shop.mail", defaults={"patterns": ["order.*"]}
        )
        rows = Delivery.objects.filter(message_id=message.message_id)
        rows.update(destination=own, topic="order.placed", queue="")


@on_every_database
@pytest.mark.parametrize("kind", ["task", "consumer"])
@pytest.mark.parametrize("past", ["none", "prefetched", "outage", "flood"])
def test_a_wait_continues_until_the_work_runs(kind, past, monkeypatch):
    now = timezone.now()
    columns = {
        "prefetched": {"lease_token": uuid4(), "lease_expires_at": now + HOUR},
        "outage": {"last_cause": "service_down", "created_at": now - HOUR},
    }
    if past == "flood":
        monkeypatch.setattr(figures, "COUNTED", 1)
    for _ in range(2):
        relayed_late(kind, **columns.get(past, {}))
    worker("celery@one", "mail")
    metrics = {each.name: each.values for each in gauges(status())}
    assert metrics["deliveries_oldest_seconds"][kind, "shop.mail", "due"] > 7000
    assert measure("default")[Series(kind, "shop.mail")].wait > 7000
    _, failing = stats_and_problems(None, HOUR, None, False, True)
    assert {"consumer_behind", "no_consumer"} & {each.code for each in failing}
    with pytest.raises(CommandError, match=r"shop\.mail"):
        run("outbox_stats", "--max-age=5m")


def test_a_new_call_that_got_its_delivery_first_does_not_hide_an_old_one():
    delivered()
    relayed_late("task")
    assert status().task_queues[0].wait > HOUR


@pytest.mark.parametrize("past", ["raised", "handler_postponed", "service_down", "countdown"])
def test_an_intended_delay_is_no_wait(past):
    then = timezone.now() - HOUR * 2
    if past == "countdown":
        delivered()
        OutboxMessage.objects.update(created_at=then)
    else:
        relayed_late("task", created_at=then, last_cause=past, attempts=int(past == "raised"))
    if past == "service_down":
        Outage.objects.create(destination=Destination.objects.get(name="celery-tasks"), since=then)
    assert status().tallies["task", "shop.mail"]["due"].oldest < HOUR


def test_a_worker_that_lacks_the_task_does_not_restart_the_wait():
    relayed_late("task", unroutable_since=timezone.now(), available_at=timezone.now() + HOUR)
    with pytest.raises(CommandError, match="do not know the task"):
        run("outbox_stats", "--max-age=5m")


def test_the_charts_of_tasks_include_their_calls_in_the_outbox():
    in_outbox(number=2, available_at=timezone.now() - HOUR * 2)
    found = measure("default")
    for series in (Series("task", "shop.mail"), Series("consumer", "celery-tasks")):
        assert (found[series].backlog, found[series].wait > 7000) == (2, True)


@on_every_database
@pytest.mark.parametrize("target", ["--task=shop.mail", "--topic=#.mail"])
def test_a_pause_counts_before_any_worker_has_seen_it(browse, monkeypatch, target):
    monkeypatch.setattr(stats, "SAMPLE", 2)
    then = timezone.now() - HOUR
    own = delivered(number=2, available_at=then) + in_outbox(number=5, available_at=then)
    delivered(**running())
    others = delivered("shop.mailer") + in_outbox("shop.mailer")
    run("outbox_pause", target, "--reason=upgrade")
    found, client = status(), browse("view")
    task = found.tallies["task", "shop.mail"]
    assert [task[each].count.number for each in ("due", "paused", "running")] == [0, 7, 1]
    assert [found.counts[each].number for each in ("ready", "paused")] == [1, 5]
    run("outbox_stats", "--max-age=5m")
    for state, number in [("due", 0), ("paused", 7)]:
        page = client.get(f"{LIST}consumers/task/?name=shop.mail&state={state}")
        assert len(page.context["lines"]) == number
    for outcome, calls in [("ready", others), ("paused", own)]:
        listed = client.get(f"{LIST}?state={outcome}").context["cl"].result_list
        assert {(it, shown_state(it).value) for it in listed} == {(it, outcome) for it in calls}


def test_a_worker_is_not_idle_and_overloaded_at_once():
    RelayProcess.objects.create(name=BEAT_RELAY)
    relayed_late("consumer")
    delivered("shop.news", 20, available_at=timezone.now() - HOUR)
    worker("celery@one", "mail", recently_handled=10, last_result_ago=0.1)
    [calls] = ConsumerProcess.objects.get().reports
    events = calls | {"consumer": "shop.mail", "recently_handled": 0}
    ConsumerProcess.objects.update(reports=[calls, events])
    texts = [it.summary + it.advice for it in diagnose(status()) if it.code == "consumer_behind"]
    assert [("overloaded" in each, "idle" in each) for each in texts] == [(True, False)] * 2


@pytest.mark.parametrize("store", [delivered, in_outbox])
def test_the_advice_about_a_topic_key_is_whole(store):
    topic = "billing.invoices.invoice.issued"
    error = (
        "UnknownKey: key '2026a' belongs to 'https://billing.example.com' and is missing here. Ask that"
        f" service to run manage.py outbox_keys export --topic {topic} --kid 2026a --for NAME, and add"
        f' the output to OUTBOX_ENCRYPTION["TOPIC_KEYS"]["{topic}"].'
    )
    store(attempts=1, last_cause="missing_key", last_error=error)
    [problem] = [each for each in diagnose(status()) if each.code == "missing_key"]
    assert error in problem.details
    assert "TOPIC_KEYS" in problem.advice
    assert fitting_error(error) == error
