"""The status says which queue and which task is behind, wherever the calls are stored."""

import json

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_outbox.contrib.prometheus.gauges import gauges
from django_outbox.history.figures import Figures, Series
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.merging import by_cause
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_every_database
from tests.support.history import store, this_minute
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running, worker

__all__ = ["browse"]
pytestmark = pytest.mark.usefixtures("durable")


def problems(code):
    return [each for each in diagnose(collect_status(with_brokers=False)) if each.code == code]


@pytest.mark.parametrize("queue", ["mail", "other"])
def test_max_age_covers_calls_that_wait_for_a_worker(queue):
    worker("celery@one", queue)
    delivered(available_at=timezone.now() - HOUR)
    run("outbox_stats", "--max-age", "2h")
    with pytest.raises(CommandError) as raised:
        run("outbox_stats", "--max-age", "5m")
    assert raised.value.returncode == 2
    run("outbox_pause", "--consumer", "celery-tasks", "--reason", "upgrade")
    run("outbox_stats", "--max-age", "5m")


@on_every_database
def test_calls_without_a_delivery_count_for_their_task_and_queue():
    delivered()
    in_outbox(number=2, available_at=timezone.now() - HOUR)
    in_outbox(number=4, available_at=timezone.now() + HOUR)
    in_outbox(number=5, is_paused=True)
    tallies = collect_status(with_brokers=False).tallies["task", "shop.mail"]
    assert [tallies[each].count.number for each in ("due", "postponed", "paused")] == [3, 4, 5]
    [problem] = problems("no_consumer")
    assert problem.level == "error"
    assert "'mail', and 3 calls" in problem.summary


def test_the_status_and_the_metrics_have_the_same_queues():
    worker("celery@one", "mail", "idle")
    worker("celery@two", "mail")
    delivered(number=2, **running())
    delivered("shop.news", 3, available_at=timezone.now() - HOUR)
    in_outbox(queue="unread")
    queues = json.loads(run("outbox_stats", "--json"))["task_queues"]
    assert [
        (it["name"], it["due"]["number"], it["running"]["number"], it["workers"]) for it in queues
    ] == [
        ("mail", 3, 2, ["celery@one", "celery@two"]),
        ("unread", 1, 0, []),
        ("idle", 0, 0, ["celery@one"]),
    ]
    assert "mail: 2 running, 3 due" in run("outbox_stats")
    metrics = {each.name: each.values for each in gauges(collect_status(with_brokers=False))}
    assert metrics["task_queue_calls"]["mail", "due"] == 3
    assert metrics["task_queue_oldest_seconds"]["mail",] >= 3600
    assert metrics["task_queue_workers"] == {("mail",): 2, ("unread",): 0, ("idle",): 1}
    [problem] = problems("consumer_behind")
    assert (problem.subject, problem.task) == ("celery-tasks", "shop.news")
    assert "'mail'" in problem.summary


def test_problems_name_the_task_with_the_most_failures():
    now = timezone.now()
    for task, number in [("shop.a", 2), ("shop.b", 9)]:
        delivered(task, number, status="dead")
        delivered(
            task,
            number,
            attempts=1,
            last_cause="raised",
            started_at=now - HOUR,
            available_at=now + HOUR,
        )
    assert [each.task for each in problems("retrying")] == ["shop.b", "shop.a"]
    assert "'shop.b' has 9" in problems("dead_letters")[0].summary


@pytest.mark.parametrize("others", [3, 25])
def test_a_flood_is_listed_first_with_its_workers_and_rates(browse, others):
    worker("celery@one", "mail")
    worker("celery@two", "other")
    for number in range(others):
        delivered(f"shop.a{number}", status="dead")
    delivered("shop.news", 150)
    for ago in range(-2, 3):
        store(this_minute() - ago, {Series("task", "shop.news"): Figures(30, 2)})
    for page in ("dashboard/", "consumers/", "consumers/?queue=mail"):
        steps = browse("view").get(LIST + page).context["steps"]
        row = next(each.flow for each in steps if each.kind == "task")
        assert (row.name, row.attached) == ("shop.news", 1)
        assert (row.handled_per_minute, row.failed_per_minute) == (30, 2)


def test_a_queue_without_a_worker_does_not_explain_a_slow_one():
    worker("celery@one", "mail")
    for queue in ("mail", "unread"):
        delivered(queue=queue, available_at=timezone.now() - HOUR)
    assert len(by_cause(problems("no_consumer") + problems("consumer_behind"))) == 2
