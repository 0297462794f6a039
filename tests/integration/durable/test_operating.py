"""Operators see and handle each durable task under its Celery name."""

import json
from dataclasses import asdict
from datetime import timedelta
from io import StringIO
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from django_outbox.celery_workers.heartbeats import job_reports
from django_outbox.conf import celery_app_path
from django_outbox.consumers.registry import consumer
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import StopRefused
from django_outbox.models import (
    ConsumerProcess,
    Delivery,
    Destination,
    OutboxMessage,
    Pause,
    ProcessedMessage,
    Quota,
)
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.operations.stopping import StopOutcome, stop
from tests.integration.admin.conftest import LIST, browse, hidden
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import Crash, book, booked, outcomes
from tests.support.key_service import NEW_KEY
from tests.support.rows import rewind
from tests.support.stored_calls import delivered
from tests.support.tenants import HOOK, active, tenant

pytestmark = pytest.mark.slow

__all__ = ["browse"]

SECRET = "reset-token-4711"
RELAY = "django_outbox.tasks.relay"


def run(*arguments):
    output = StringIO()
    call_command(*map(str, arguments), stdout=output, stderr=output)
    return output.getvalue()


def problems(*levels):
    found = diagnose(collect_status(with_brokers=False))
    found = [each for each in found if each.code != "no_relay"]
    return [each for each in found if each.level in (levels or ("error", "warning"))]


def start_worker(durable, *queues):
    """Store the heartbeat that a worker of these queues sends."""
    durable.app.amqp.queues.select([durable.shop.queue, *queues])
    worker = SimpleNamespace(app=durable.app, pool=SimpleNamespace(num_processes=1))
    reports = [asdict(each) for each in job_reports.JobActivity(worker).reports()]
    ConsumerProcess.objects.all().delete()
    ConsumerProcess.objects.create(name="host:1", reports=reports, is_connected=True)


def an_hour_passes(*columns):
    Delivery.objects.update(**{each: F(each) - timedelta(hours=1) for each in columns})


def page_of(client, result):
    message = OutboxMessage.objects.get(correlation_id=result.id)
    return client.get(f"{LIST}{message.pk}/change/")


@pytest.fixture
def pay(durable):
    return durable.task("shop.pay")(lambda amount: book(amount))


@pytest.fixture
def failing(durable):
    """Two tasks, with three dead letters and with one."""
    tasks = [durable.task(f"shop.{name}")(lambda *_: 1 / 0) for name in ("ping", "mail")]
    results = [tasks[number].delay(SECRET) for number in (0, 0, 0, 1)]
    durable.work()
    return results


# The status.


def test_each_task_has_its_own_figures(durable, pay, failing):
    pay.delay(1)
    durable.work()
    found = json.loads(run("outbox_stats", "--json"))["deliveries"]
    assert {each["name"]: each["dead"]["number"] for each in found} == {
        "celery-tasks": 4,
        "shop.mail": 1,
        "shop.pay": 0,
        "shop.ping": 3,
    }


@pytest.mark.parametrize("has_setting", [True, False])
def test_a_queue_without_a_worker_is_named(durable, pay, has_setting):
    for queue in ("mail", "reports"):
        pay.apply_async([1], queue=queue)
    if not has_setting:
        durable.configure()
    durable.later()
    an_hour_passes("available_at")
    start_worker(durable, "mail")
    Delivery.objects.filter(queue="mail").update(available_at=DatabaseNow())
    [problem] = problems()
    assert (problem.code, problem.level, problem.task) == ("no_consumer", "error", "shop.pay")
    assert "'reports', and 1 call is waiting" in problem.summary
    assert f"celery -A {celery_app_path()} worker -Q reports" in problem.advice
    start_worker(durable, "mail", "reports")
    [problem] = problems()
    assert problem.code == "consumer_behind"
    assert problem.advice.startswith("If a project with another database also reads the queue")


def test_a_task_that_no_worker_knows_is_named(durable, pay):
    pay.delay(1)
    pay.apply_async([2], queue="reports", countdown=3600)
    durable.app.tasks.unregister("shop.pay")
    durable.work()
    start_worker(durable)
    [problem] = problems()
    assert (problem.code, problem.task) == ("unknown_to_workers", "shop.pay")
    run(*problem.advice.partition("manage.py ")[2].rstrip(".").split())
    assert [status for status, _ in outcomes()] == ["discarded"]
    assert OutboxMessage.objects.latest("id").status == "pending"


def test_what_is_normal_in_celery_is_no_error(durable, pay):
    @durable.task("shop.poll", bind=True, max_retries=None)
    def poll(self, has_error):
        raise self.retry(countdown=60, exc=OSError() if has_error else None)

    order = {"headers": {"outbox-order-key": "export 7"}}
    poll.apply_async([False], **order)
    poll.delay(True)
    pay.apply_async([1], **order)
    pay.apply_async([2], expires=-1)
    for _ in range(3):
        pay.delay(3).revoke()
    durable.work()
    for _ in range(4):
        durable.later()
    pay.apply_async([4], countdown=86400)
    an_hour_passes("created_at", "started_at")
    Delivery.objects.filter(status="blocked").update(available_at=F("created_at"))
    start_worker(durable)
    process = ConsumerProcess.objects.get()
    for each in process.reports:
        each.update(failed=9, recently_failed=9, streak=9, failing_for=3600, cause="raised")
    process.save()
    assert not booked()
    assert problems("error") == []


def test_a_task_may_run_for_an_hour(durable):
    seen = []

    @durable.task("shop.export")
    def export():
        an_hour_passes("created_at", "started_at", "last_attempted_at", "available_at")
        seen.extend((each.code, each.level) for each in problems("error", "warning", "info"))

    start_worker(durable)
    export.delay()
    durable.work()
    assert seen == [("handler_hangs", "info")]


def test_limits_and_outages_name_the_task(durable):
    slow = durable.task("shop.slow", max_rate="1/h")(lambda: None)

    @durable.task("shop.call", outage_on=ConnectionError)
    def call():
        raise ConnectionError

    for each in (slow, slow, call):
        each.delay()
    durable.work()
    start_worker(durable)
    found = {each.code: each for each in problems("error", "warning", "info")}
    assert (found["at_limit"].consumer, found["at_limit"].task) == ("celery-tasks", "shop.slow")
    assert (found["service_down"].consumer, found["service_down"].task) == (
        "celery-tasks",
        "shop.call",
    )
    # On a busy machine, the first short wait would be over by now.
    waiting = Delivery.objects.filter(last_cause="service_down")
    waiting.update(available_at=DatabaseNow() + timedelta(hours=1))
    command = found["service_down"].advice.partition("manage.py ")[2].rstrip(".")
    assert "1 call" in run(*command.split())


def test_a_project_without_the_setting_is_told_of_its_calls(durable, pay, failing):
    pay.apply_async([1], countdown=3600)
    durable.configure()
    consumer("#", name="archive")(lambda message: None)
    store_consumers()
    stats = collect_status(with_brokers=False)
    assert (stats.counts["scheduled"].number, stats.counts["other_kind"].number) == (1, 0)
    assert "task shop.ping" in run("outbox_dead_letters")
    with pytest.raises(CommandError, match="4 dead"):
        run("outbox_consumers", "--remove", "celery-tasks")
    run("outbox_dead_letters", "--discard", "--all", "--reason", "gone")
    durable.later()
    run("outbox_consumers", "--remove", "celery-tasks")
    assert booked() == [1]
    assert not Destination.objects.filter(kind="consumer", name="celery-tasks").exists()


def test_many_tasks_take_no_more_queries(durable, browse):
    client, counts = browse("view"), []
    pages = (
        "dashboard/",
        "consumers/",
        "dead-letters/",
        "?state=waiting",
        "consumers/task/?name=shop.t1",
    )
    for numbers in (range(2), range(2, 200)):
        for number in numbers:
            durable.task(f"shop.t{number}")(lambda: 1 / 0).apply_async(queue="other")
        durable.later()
        for each in pages:
            client.get(LIST + each)
        with CaptureQueriesContext(connection) as queries:
            assert all(client.get(LIST + each).status_code == 200 for each in pages)
        counts.append(len(queries))
    assert counts[1] <= counts[0]


@on_every_database
@pytest.mark.parametrize("page", ["dashboard/", "consumers/", "consumers/task/?name=shop.mail"])
def test_more_calls_than_are_counted_take_no_more_queries(durable, browse, monkeypatch, page):
    monkeypatch.setattr("django_outbox.operations.monitoring.stats.COUNTED", 3)
    client, counts = browse("view"), []
    for _ in range(2):
        delivered(number=2)
        client.get(LIST + page)
        with CaptureQueriesContext(connections[Delivery.objects.db]) as queries:
            assert client.get(LIST + page).status_code == 200
        counts.append(len(queries))
    assert counts[1] == counts[0] > 5


# Dead letters and the page of a call.


@on_every_database
def test_dead_letters_are_grouped_and_selected_by_task(durable, failing, browse):
    client = browse("view", "requeue")
    rows = client.get(f"{LIST}dead-letters/").context["rows"]
    assert [(it.group.name, it.group.number) for it in rows] == [("shop.ping", 3), ("shop.mail", 1)]
    assert len(client.get(rows[0].url).context["lines"]) == 3
    [(_, address)] = rows[0].actions
    client.post(address, hidden(client.get(address)) | {"reason": "fixed"}, follow=True)
    assert [status for status, _ in outcomes()] == ["pending", "pending", "pending", "dead"]
    durable.later()
    run("outbox_dead_letters", "--task", "shop.mail", "--requeue")
    assert [status for status, _ in outcomes()] == ["dead", "dead", "dead", "pending"]


@on_postgresql
def test_a_finished_call_is_no_dead_letter_if_its_inbox_id_is_taken(database, durable, pay, caplog):
    pay.delay(1)
    durable.work()
    rewind(ProcessedMessage)
    (pay.si(2) | pay.si(3)).delay()
    durable.work()
    assert [status for status, _ in outcomes()] == ["done"] * 3
    assert booked() == [1, 2, 3]
    assert "sqlsequencereset" in caplog.text


def test_the_commands_lead_from_a_task_id_to_its_dead_letter(durable, failing):
    assert "consumer:celery-tasks" in run("outbox_dead_letters", "--id", failing[0].id)
    run("outbox_requeue", "--id", failing[0].id)
    assert [status for status, _ in outcomes()] == ["pending", "dead", "dead", "dead"]


def test_the_page_of_a_call_offers_no_replay(durable, failing, browse):
    text = page_of(browse("view", "requeue", "replay"), failing[0]).text
    assert "Requeue for shop.ping" in text
    assert "Replay…" not in text


def test_an_interrupted_call_warns_of_its_effect(durable, browse):
    @durable.task("shop.pay")
    def pay():
        raise Crash

    result, client = pay.delay(), browse("view")
    durable.work()
    [row] = client.get(f"{LIST}dead-letters/").context["rows"]
    assert "interrupted" in row.group.fault.error
    [problem] = (each for each in problems() if each.code == "dead_letters")
    for text in (page_of(client, result).text, client.get(row.url).text, problem.advice):
        assert "a requeue would repeat them" in text


def test_the_page_of_a_call_tells_its_story(durable, pay, browse):
    @durable.task("shop.flaky", autoretry_for=[OSError], max_retries=2)
    def flaky():
        raise OSError

    client, retried, revoked = browse("view"), flaky.delay(), pay.delay(1)
    expired = pay.apply_async([2], expires=-1)
    revoked.revoke()
    durable.work()
    assert "waits for a retry" in page_of(client, retried).text
    durable.later()
    durable.later()
    page = page_of(client, retried)
    [line] = (each for each in page.context["receivers"] if each.name == "shop.flaky")
    assert (line.receiver.attempts, line.failure.row.exception) == (3, "OSError")
    assert "3 of 1" not in page.text + run("outbox_dead_letters", "-v2")
    assert "was revoked" in page_of(client, revoked).context["meaning"]
    assert "has expired" in str(page_of(client, expired).context["meaning"])
    found = client.post(f"{LIST}search/", {"text": retried.id}, follow=True)
    assert f"{page.context['message'].pk}/change/" in found.text


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("is_encrypted", [True, False])
def test_arguments_need_their_permission(durable, browse, monkeypatch, serializer, is_encrypted):
    monkeypatch.setattr("django_outbox.durable.storing.has_keyring", lambda: is_encrypted)
    durable.app.conf.accept_content = ["json", "pickle"]
    result = durable.task("shop.mail", serializer=serializer)(lambda _: 1 / 0).delay(SECRET)
    durable.work()
    message = OutboxMessage.objects.get()
    monkeypatch.setattr("kombu.serialization.registry._decoders", {})
    address = f"{LIST}{message.pk}/reveal/"
    assert SECRET not in page_of(browse("view"), result).text
    assert SECRET not in browse("view", "reveal").post(address).text
    assert SECRET not in run("outbox_dead_letters", "--id", message.message_id)
    assert SECRET in browse("view", "reveal", "reveal_arguments_outboxmessage").post(address).text


def test_only_a_forced_replay_runs_a_finished_call_again(durable, pay, browse):
    result = pay.delay(1)
    durable.work()
    message, client = OutboxMessage.objects.get(), browse("view", "replay")
    for which in (["--id", message.message_id], ["--correlation-id", result.id], ["--all"]):
        assert "--consumer celery-tasks --force" in run("outbox_replay", *which)
    for chosen in ({"_selected_action": message.pk}, {"filters": "topic=durable-task.shop.pay"}):
        client.post(f"{LIST}act/replay/", {**chosen, "confirmed": "1", "reason": "x"}, follow=True)
    forced = ("outbox_replay", "--task", "shop.pay", "--consumer", "celery-tasks")
    assert "repeats their effects" in run(*forced)
    assert OutboxMessage.objects.get().status == "published"
    run(*forced, "--force")
    durable.later()
    assert booked() == [1, 1]


# Pausing and stopping.


def test_a_command_pauses_one_task(durable, pay):
    other = durable.task("shop.pay.later")(lambda: book(2))
    assert "Warning" not in run("outbox_pause", "--task", "shop.pay", "--reason", "bank is down")
    pay.delay(1)
    other.delay()
    durable.work()
    assert booked() == [2]
    run("outbox_resume", "--task", "shop.pay")
    durable.shop.tick()
    durable.work()
    assert booked() == [2, 1]


def test_the_admin_pauses_a_task_that_has_no_calls_yet(durable, pay, browse):
    client = browse("view", "operate_pause")
    steps = client.get(f"{LIST}consumers/").context["steps"]
    [step] = (each for each in steps if each.kind == "task")
    chosen = {"selected": "task:shop.pay", "confirmed": "1", "reason": "bank is down"}
    client.post(f"{LIST}selected/pause/", chosen)
    assert [each.name for each in Pause.objects.active()] == ["durable-task.shop.pay"]
    assert client.get(step.url).context["is_paused"]
    client.post(f"{LIST}selected/resume/", chosen | {"shown": Pause.objects.active().get().pk})
    assert not Pause.objects.active().exists()


def test_stopping_a_call_that_waits_for_its_countdown_names_its_message(durable, pay):
    result = pay.apply_async([1], countdown=60)
    with pytest.raises(StopRefused, match=f"{OutboxMessage.objects.get().message_id}.*discard"):
        stop(result.id, by="ann", timeout=0)


@pytest.mark.parametrize(
    ("atomic", "outcome"), [(False, StopOutcome.PARTLY_DONE), (True, StopOutcome.ROLLED_BACK)]
)
def test_a_call_is_stopped_by_its_celery_id(durable, atomic, outcome):
    @durable.task("shop.poll", bind=True, atomic=atomic)
    def poll(self):
        raise self.retry(countdown=60)

    result = poll.delay()
    durable.work()
    assert stop(result.id, by="ann", timeout=0) is outcome
    assert outcomes() == [("discarded", "stopped")]


# Retention.


@on_every_database
def test_the_dead_letters_of_chosen_tasks_expire(durable, pay, failing, settings):
    periods = {"dead_tasks": {"*.ping": timedelta(minutes=30)}, "published": 0}
    settings.OUTBOX = {**settings.OUTBOX, "RETENTION": periods}
    found = [(it.task, it.level) for it in problems() if it.code == "dead_letters"]
    assert found == [("shop.mail", "error"), ("shop.ping", "warning")]
    pay.apply_async([1], queue="unread")
    durable.later()
    run("outbox_prune")
    assert OutboxMessage.objects.count() == 5
    an_hour_passes("finished_at")
    run("outbox_prune")
    topics = OutboxMessage.objects.order_by("id").values_list("topic", flat=True)
    assert list(topics) == ["durable-task.shop.mail", "durable-task.shop.pay"]


# Keys and tenants.


def test_key_rotation_covers_waiting_and_dead_calls(durable, settings):
    is_fixed = False
    mail = durable.task("shop.mail")(lambda amount: book(amount) if is_fixed else 1 / 0)
    mail.delay(1)
    mail.apply_async([2], queue="other")
    durable.later()
    mail.apply_async([3], countdown=60)
    old = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"]
    new = "calls:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
    both = f"{new},{old.replace('primary', 'retired')}"
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": both}}
    assert list(PayloadSource().census(connection.alias).kids.values()) == [3]
    run("outbox_reencrypt", "--database", connection.alias)
    assert PayloadSource().census(connection.alias).kids == {"calls": 3}
    settings.OUTBOX_ENCRYPTION, is_fixed = {"KEYRINGS": {"default": new}}, True
    run("outbox_dead_letters", "--requeue", "--all")
    durable.later()
    durable.work("other")
    assert sorted(booked()) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("had_keyring", [True, False])
def test_reencryption_covers_finished_discarded_and_offered_calls(durable, settings, had_keyring):
    if not had_keyring:
        settings.OUTBOX_ENCRYPTION = {}
    old = settings.OUTBOX_ENCRYPTION.get("KEYRINGS", {}).get("default", "")
    mail = durable.task("shop.mail")(lambda amount: book(amount))
    mail.delay(1)
    durable.work()
    reminder = ["--correlation-id", mail.apply_async([2], countdown=90 * 86400).id]
    run("outbox_discard", *reminder, "--status", "pending", "--reason", "a mistake")
    mail.delay(3)
    settings.OUTBOX_ENCRYPTION = {
        "KEYRINGS": {"default": f"{NEW_KEY} {old.replace('primary', 'retired')}"}
    }
    assert PayloadSource().census("default").keyless == (0 if had_keyring else 3)
    run("outbox_reencrypt", "django_outbox.outboxmessage")
    assert PayloadSource().census("default").kids == {"2027a": 3}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": NEW_KEY}}
    run("outbox_requeue", *reminder, "--status", "discarded")
    durable.later()
    assert sorted(booked()) == [1, 2, 3]


def test_a_call_in_a_shared_outbox_has_no_tenant_as_in_celery(durable, settings):
    settings.OUTBOX_TENANTS, seen = HOOK, []
    visit = durable.task("shop.visit")(lambda: seen.append(active.get()) or 1 / (len(seen) - 1))
    with tenant("acme"):
        visit.delay()
    durable.work()
    run("outbox_dead_letters", "--task", "shop.visit", "--requeue")
    durable.later()
    run("outbox_replay", "--all", "--consumer", "celery-tasks", "--force")
    durable.later()
    assert seen == [None] * 3


# Limits.


def test_a_limited_task_has_its_own_lane_and_follows_the_deployed_code(durable, pay):
    def deploy(**options):
        durable.app.tasks.pop("shop.sms", None)
        return durable.task("shop.sms", **options)(lambda amount: book(amount))

    sms = deploy(max_rate="1/h")
    for amount in (1, 2, 3):
        sms.delay(amount)
    durable.shop.take()
    pay.delay(10)
    durable.app.tasks[RELAY].apply(throw=True)
    lanes = Delivery.objects.order_by("id").values_list("limited_task", flat=True)
    assert list(lanes) == ["shop.sms", "shop.sms", "shop.sms", ""]
    durable.work()
    assert sorted(booked()) == [1, 10]
    deploy().delay(4)
    Quota.objects.update(not_before=DatabaseNow())
    durable.later()
    assert sorted(booked()) == [1, 2, 3, 4, 10]
