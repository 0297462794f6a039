"""The status says which queue and which task is behind, wherever the calls are stored."""

import json
from dataclasses import replace
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox.admin import lists
from django_outbox.admin import steps as admin_steps
from django_outbox.consumers.history.figures import Figures, Series
from django_outbox.contrib.prometheus.gauges import gauges
from django_outbox.management.commands.outbox_stats import stats_text
from django_outbox.models import BEAT_RELAY, Delivery, OutboxMessage, RelayProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.merging import by_cause
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_every_database
from tests.support.history import store, this_minute
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running, worker

__all__ = ["browse"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("durable")]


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
    assert "mail: 2 running, 3 due" in run("outbox_stats", "-v", "2")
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
    delivered("shop.a", status="dead", last_cause="raised")
    Delivery.objects.dead().update(last_cause="raised")
    Delivery.objects.dead().filter(topic__endswith=".b").update(finished_at=now - HOUR)
    assert "shop.b" in problems("dead_letters")[0].details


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


def test_the_text_names_the_wait_for_which_max_age_fails(outbox_settings):
    outbox_settings(ALERT_LAG=7200, ALERT_AGE=7200)
    worker("celery@one", "mail")
    RelayProcess.objects.create(name=BEAT_RELAY)
    delivered(available_at=timezone.now() - HOUR)
    assert "Nothing is stuck" in run("outbox_stats")
    with pytest.raises(CommandError):
        call_command("outbox_stats", "--max-age=5m", stdout=(output := StringIO()))
    assert "oldest due    1 h" in output.getvalue()
    assert "error    The queue 'mail'" in output.getvalue()


@on_every_database
def test_a_call_keeps_its_age_when_it_gets_its_delivery(durable, browse):
    def wait():
        return collect_status(with_brokers=False).task_queues[0].wait

    durable.task("shop.mail")(lambda: None).delay()
    OutboxMessage.objects.update(available_at=timezone.now() - HOUR * 2)
    Relay().drain()
    assert Delivery.objects.count() == 1
    assert wait() > HOUR
    [line] = browse("view").get(f"{LIST}consumers/task/?name=shop.mail").context["lines"]
    assert OutboxMessage.objects.get().available_at.isoformat() in line["age"]
    run("outbox_discard", "--task=shop.mail", "--status=pending")
    run("outbox_requeue", "--task=shop.mail", "--status=discarded")
    assert wait() < HOUR


@pytest.mark.parametrize("column", ["requeued_at", "published_at"])
def test_the_time_before_a_resume_or_a_replay_is_no_wait(column):
    delivered()
    then = timezone.now() - HOUR * 2
    time = timezone.now() if column == "requeued_at" else then
    OutboxMessage.objects.update(available_at=then, **{column: time})
    assert collect_status(with_brokers=False).task_queues[0].wait < HOUR


def test_without_workers_the_advice_names_only_the_queue_that_has_calls():
    assert "-Q" not in problems("no_relay")[0].advice
    in_outbox(available_at=timezone.now() - HOUR)
    [problem] = by_cause(diagnose(collect_status(with_brokers=False)))
    assert "-Q mail." in problem.first.advice
    worker("celery@one", "mail")
    assert "-Q" not in problems("no_relay")[0].advice


def test_each_queue_that_is_behind_is_judged_by_its_own_workers():
    now = timezone.now()
    for queue, hours, idle in [("mail", 3, 0.1), ("reports", 2, 40)]:
        worker(f"celery@{queue}", queue, busy_for=90, recently_handled=60, last_result_ago=idle)
        delivered(f"shop.{queue}", 20, queue, available_at=now - HOUR * hours)
        delivered(f"shop.long_{queue}", 1, queue, last_attempted_at=now - HOUR * hours, **running())
    overloaded, blocked = (each.summary for each in problems("consumer_behind"))
    assert "overloaded, and handle 60 " in overloaded
    assert "busy, and 'shop.long_reports'" in blocked


def test_a_queue_shows_every_call_that_waits(browse):
    delivered(number=2, attempts=1, available_at=timezone.now() + HOUR)
    in_outbox(number=3, is_paused=True)
    assert "also waiting: 2 retrying, 3 paused" in run("outbox_stats", "-v", "2")
    mail = browse("view").get(f"{LIST}dashboard/").context["queues"][0].step
    assert (mail.number("retrying"), [each.number for each in mail.held]) == (2, [3])


def test_all_durable_tasks_add_up_and_no_call_is_in_a_total_twice(browse, monkeypatch):
    own = delivered(number=2) + in_outbox("shop.news", 3)
    stats, client = collect_status(with_brokers=False), browse("view", "discard")
    with_one_plain_call = FlowRow(kind="queue", name="mail", transport="celery", backlog=Count(6))
    stats = replace(stats, flow=(*stats.flow, with_one_plain_call))
    monkeypatch.setattr(admin_steps, "collect_status", lambda **options: stats)
    page = client.get(f"{LIST}dashboard/").context
    assert [(it.step.name, it.step.number("due")) for it in page["queues"]] == [("mail", 6)]
    steps = client.get(f"{LIST}consumers/").context["steps"]
    [due] = [each.figures["due"] for each in steps if each.runs_tasks]
    assert (due.number, page["totals"][0].number) == (5, 6)
    assert (
        stats_text(stats, is_detailed=True).partition("durable tasks (database)")[2].split()[0]
        == "5"
    )
    page = client.get(due.url).context
    assert [line["event"] for line in page["lines"]] == own
    asked = client.post(f"{LIST}act/discard/", {"filters": page["message_filters"]})
    assert asked.context["preview"].number == 5


def test_the_workers_relay_is_not_called_beat_except_in_json(browse):
    RelayProcess.objects.create(name=BEAT_RELAY)
    for text in (run("outbox_stats", "-v", "2"), browse("view").get(f"{LIST}dashboard/").text):
        assert ("Celery workers" in text, BEAT_RELAY in text) == (True, False)
    assert json.loads(run("outbox_stats", "--json"))["relays"][0]["name"] == "Celery beat"


def test_a_list_says_how_far_it_has_looked_without_another_query(browse, monkeypatch):
    own, client, numbers = delivered(number=3), browse("view"), []
    for most in (10, 10, 2):
        monkeypatch.setattr(lists, "COUNTED", most)
        with CaptureQueriesContext(connection) as queries:
            page = client.get(f"{LIST}?state=ready")
        numbers.append(len(queries))
    assert page.context["cl"].looked_back_to == own[1].created_at
    assert numbers[1] == numbers[2]


@pytest.mark.parametrize("problem", [{"queue": "unread"}, {"queue": "mail"}, {"status": "dead"}])
def test_a_shared_problem_lists_its_tasks_but_they_inherit_no_badge_from_a_queue(browse, problem):
    worker("celery@one", "mail")
    delivered("shop.fine", status="done")
    for task in ("shop.a", "shop.b"):
        delivered(task, available_at=timezone.now() - HOUR, **problem)
    steps = browse("view").get(f"{LIST}consumers/?state=problems").context["steps"]
    levels = {each.name: each.level for each in steps if each.kind == "task"}
    assert levels == dict.fromkeys(["shop.a", "shop.b"], None if "queue" in problem else "error")
    if queue := problem.get("queue"):
        first = browse("view").get(f"{LIST}dashboard/").context["problems"][0]
        assert first.links == [("View the queue", f"{LIST}consumers/?queue={queue}")]


@pytest.mark.parametrize("follower", ["shop.mail", "shop.other"])
@pytest.mark.parametrize("is_running", [False, True])
def test_max_age_covers_calls_that_wait_for_an_earlier_one(follower, is_running):
    worker("celery@one", "mail")
    then = timezone.now() - HOUR
    retrying = {"attempts": 1, "last_cause": "raised", "available_at": then + HOUR * 2}
    first = (running() if is_running else retrying) | {
        "started_at": then,
        "last_attempted_at": then,
    }
    delivered(ordering_key=1, **first)
    run("outbox_stats", "--max-age=5m")
    delivered(follower, status="blocked", ordering_key=1, available_at=then)
    run("outbox_stats", "--max-age=2h")
    with pytest.raises(CommandError, match=r"'shop\.mail'"):
        run("outbox_stats", "--max-age=5m")
