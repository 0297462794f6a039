"""Durable tasks in real Celery workers, which are killed, limited and watched."""

import threading

import pytest
from celery.exceptions import TimeLimitExceeded
from django.db import transaction
from redis import Redis

from django_outbox.models import Delivery
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry
from tests.transports import durable_app

__all__ = ["workers"]


@pytest.fixture
def project(request, database, workers, outbox_settings, monkeypatch, tmp_path):
    for each in project_of(
        durable_app, request, workers, outbox_settings, monkeypatch, DURABLE=["#"]
    ):
        each.conf["result_backend"] = each.app.conf.result_backend = f"file://{tmp_path}"
        each.tasks, each.go = each.app.tasks, tmp_path / "go"
        yield each


def names(project, what):
    return sorted(each["name"] for each in project.diary.entries(what))


def outcomes():
    return {it.topic.partition(".")[2]: (it.status, it.last_cause) for it in Delivery.objects.all()}


def settle(project, calls):
    """Send ticks until this many calls have ended."""

    def has_ended():
        project.tick()
        return Delivery.objects.exclude(finished_at=None).count() == calls

    wait_until(has_ended, "the calls have ended", every=0.5)


@pytest.mark.full_except("prefork", "gevent")
@pytest.mark.parametrize(
    ("pool", "project", "database"),
    [
        ("prefork", "rabbitmq", "mysql"),
        ("solo", "redis", "sqlite"),
        ("threads", "redis", "postgresql"),
        ("gevent", "rabbitmq", "postgresql"),
    ],
    indirect=["project", "database"],
)
def test_a_chain_a_countdown_and_a_retry_need_no_tick(project, pool):
    project.worker("--pool", pool)
    plain, atomic = project.tasks["plain"], project.tasks["atomic"]
    with transaction.atomic():
        result = (atomic.s("first") | plain.s()).delay()
        plain.apply_async(["later"], countdown=1)
        project.tasks["retry"].delay()
    project.diary.wait_for("began", times=5)
    wait_until(lambda: Delivery.objects.done().count() == 4, "the calls are done")
    assert (result.get(timeout=60), names(project, "ended")) == ("first", ["first"] * 2 + ["later"])


@on_postgresql
def test_after_a_flush_and_a_kill_each_call_is_done_or_a_dead_letter(project):
    first = project.worker("--concurrency", "3", "--prefetch-multiplier", "1")
    for count, name in enumerate(["plain", "late", "atomic"], 1):
        project.tasks[name].delay(name, str(project.go))
        project.diary.wait_for("began", times=count)
    project.tasks["alone"].delay("alone")
    first.close()
    Redis.from_url(project.app.conf.broker_url).flushdb()
    project.go.touch()
    project.worker()
    settle(project, 4)
    effects = sorted(LedgerEntry.objects.values_list("account", flat=True))
    assert effects == ["alone", "atomic", "late", "late", "plain"]
    dead = {name: cause for name, (status, cause) in outcomes().items() if status != "done"}
    assert dead == {"plain": "crashed"}


@pytest.mark.full
@on_postgresql
def test_each_call_has_its_own_time_limits_and_may_outlast_those_of_consumers(project):
    project.conf |= {"task_soft_time_limit": 1, "task_time_limit": 2}
    project.outbox["CONSUMERS"] = {"TIMEOUT": 1, "CONSUMER_TIMEOUT": 1}
    project.worker("--concurrency", "3")
    never = str(project.go.with_name("never"))
    project.tasks["plain"].apply_async(["long", str(project.go)], soft_time_limit=99, time_limit=99)
    project.diary.wait_for("began")
    project.tasks["atomic"].delay("soft", never)
    hard = project.tasks["stuck"].delay()
    settle(project, 2)
    project.go.touch()
    settle(project, 3)
    timed_out = dict.fromkeys(["atomic", "stuck"], ("dead", "timed_out"))
    assert outcomes() == {"plain": ("done", ""), **timed_out}
    assert (names(project, "soft"), len(names(project, "began"))) == (["soft"], 3)
    with pytest.raises(TimeLimitExceeded):
        hard.get(timeout=60)


@on_postgresql
def test_a_worker_hears_a_revoke_from_another_app_and_a_terminated_call_never_runs_again(project):
    project.worker()
    late, plain = project.tasks["late"], project.tasks["plain"]
    running = late.delay("running", str(project.go.with_name("never")))
    chained = (plain.s("first", str(project.go)) | plain.si("second")).delay()
    project.diary.wait_for("began", times=2)
    for task_id, terminate in [(chained.id, False), (running.id, True)]:
        arguments = {"task_id": task_id, "terminate": terminate}
        assert project.app.control.broadcast("revoke", arguments, reply=True, limit=1, timeout=60)
    project.go.touch()
    settle(project, 3)
    # The result is stored after the row, and its file is empty while Celery writes it.
    wait_until(lambda: running.state == chained.state == "REVOKED", "both results say so")
    assert (names(project, "began"), Delivery.objects.dead().count()) == (["first", "running"], 0)


@pytest.mark.full
@on_postgresql
def test_monitors_see_a_call_under_its_own_name(project):
    state, is_listening = project.app.events.State(), threading.Event()
    project.conf["worker_send_task_events"] = project.app.conf.task_send_sent_event = True
    project.worker()
    with project.app.connection_for_read() as connection:
        receiver = project.app.events.Receiver(connection, {"*": state.event})
        receiver.on_consume_ready = lambda *args, **kwargs: is_listening.set()
        listening = threading.Thread(target=receiver.capture, daemon=True)
        listening.start()
        wait_until(is_listening.is_set, "the monitor listens")
        task_id = project.tasks["plain"].delay("seen").id
        wait_until(lambda: getattr(state.tasks.get(task_id), "succeeded", None), "it has succeeded")
        receiver.should_stop = True
        listening.join()
    seen = state.tasks[task_id]
    assert (seen.name, seen.result, seen.worker.hostname[:6]) == ("plain", "'seen'", "worker")
    assert all([seen.sent, seen.received, seen.started])


@pytest.mark.full
@on_postgresql
def test_each_call_gets_a_session_of_its_own_and_at_most_one_new_connection(project):
    with transaction.atomic():
        for _ in range(20):
            project.tasks["session"].delay()
    project.worker("--concurrency", "1")
    project.diary.wait_for("session", times=20)
    sessions = project.diary.entries("session")
    assert [each["left"] for each in sessions] == [None] * 20
    own = [it for it in project.diary.entries("connected") if it["pid"] == sessions[0]["pid"]]
    assert 20 <= len(own) < 30  # The process also connects for its passes.


@on_postgresql
def test_max_concurrency_holds_across_processes(project):
    project.worker()
    for name in ("one", "two"):
        project.tasks["alone"].delay(name, str(project.go))
    project.diary.wait_for("began")
    project.tasks["plain"].delay("free")
    project.diary.wait_for("ended")
    assert names(project, "began") == ["free", "one"]
    project.go.touch()
    settle(project, 3)
