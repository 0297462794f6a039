"""Problems that are diagnosed from stored rows, and situations that must raise no alarm."""

import json
import re
import sys
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from celery import Celery
from django.core.management import CommandError, call_command
from django.db.models import F

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.django_tasks import task_options
from django_outbox.exceptions import PostponeMessage
from django_outbox.models import (
    ConsumerProcess,
    Delivery,
    OutboxMessage,
    ProcessedMessage,
    RelayProcess,
)
from django_outbox.operations.diagnoses import Diagnosis, Level, diagnose
from django_outbox.operations.monitoring.extensions import (
    StatusExtension,
    _extensions,
    add_extension,
)
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses import pause
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import make
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
)
from tests.support.deliveries import SETTINGS, consume, make_due, send
from tests.support.messages import received
from tests.support.plants import plant
from tests.support.status import MINUTE, ago, deliver, health, problems, process, running, scraped
from tests.support.tasks import task
from tests.support.threads import wait_until

__all__ = ["plant"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.fixture(autouse=True)
def project(database, outbox_settings):
    """Limits that are so long that the speed of the machine does not matter."""
    outbox_settings(ALERT_LAG=10 * MINUTE, ALERT_AGE=30 * MINUTE)
    RelayProcess.objects.create(name="relay:1")
    with isolated_registry():
        yield


def problem(code):
    (found,) = (each for each in diagnose(collect_status()) if each.code == code)
    return found


def failed(minutes, **fields):
    times = {"started_at": ago(minutes), "last_attempted_at": ago(minutes)}
    return {"attempts": 1, "last_cause": "raised", "available_at": ago(-60), **times, **fields}


def let_pass(minutes):
    columns = ("started_at", "last_attempted_at", "finished_at", "available_at")
    Delivery.objects.update(**{each: F(each) - minutes * MINUTE for each in columns})


def stopped(minutes):
    return {"started_at": ago(600), "seen_at": ago(minutes), "stopped_at": ago(minutes)}


def printed(*arguments):
    call_command("outbox_stats", *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def book(message):
    raise KeyError("Jeannette Doe")


# What is stuck.


def test_a_consumer_without_progress_leads_to_the_messages_that_wait():
    process(running_for=900, busy_for=900)
    deliver(ordering_key=1, **running(15))
    deliver(ordering_key=1, status="blocked", available_at=ago(15))
    assert problem("consumer_behind").state == "blocked"


def test_the_command_that_is_advised_for_a_queue_names_the_queue():
    process(row={"started_at": ago(9), "seen_at": ago(5)}, transport="memory", queue="orders")
    assert "outbox_consume --queue orders" in problem("no_consumer").advice


@pytest.fixture
def app_path(monkeypatch):
    app = Celery("shop", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    return f"{__name__}:shop"


@pytest.mark.parametrize("queues", [["orders"], ["orders", "invoices"]])
def test_a_celery_worker_is_advised_for_a_received_queue(settings, app_path, queues):
    settings.OUTBOX = {"CELERY": {"APP": app_path, "RECEIVE_FROM": queues}}
    for queue in queues:
        row = {"started_at": ago(9), "seen_at": ago(5)}
        process(queue, row, transport="memory", queue=queue)
    output = " ".join(printed().split())
    assert set(queues) <= set(re.findall(r"worker -Q ([\w,]+)", output)[0].split(","))
    assert "outbox_consume" not in output


def test_a_misspelt_pattern_leads_to_send_to(settings, app_path):
    settings.OUTBOX = {"CELERY": {"APP": app_path, "SEND_TO": {"orders": {"odrer.*": "book"}}}}
    make("pending")
    with pytest.raises(CommandError):
        call_command("outbox_relay", "--once", stdout=StringIO())
    assert "SEND_TO" in OutboxMessage.objects.get().last_error
    assert "SEND_TO" in problem("retrying").advice


def test_a_consumer_whose_only_message_waits_for_a_retry_is_neither_failing_nor_behind():
    deliver(**failed(2, attempts=3))
    process(streak=3, repeats=3, failed_message="a", failing_for=3600, last_result_ago=120)
    assert problems() == [("retrying", "warning", "ledger")]
    deliver(**failed(2))
    assert ("consumer_failing", "error", "ledger") in problems()


@pytest.mark.parametrize(
    ("other", "is_failing"),
    [
        ({"recently_handled": 9}, False),
        ({"streak": 2, "recently_failed": 2, "repeats": 2, "failed_message": "a"}, False),
        ({"streak": 1, "repeats": 1, "failed_message": "long ago"}, False),
        ({"streak": 2, "recently_failed": 2, "repeats": 2, "failed_message": "b"}, True),
        ({"streak": 2, "recently_failed": 2, "repeats": 1, "failed_message": "a"}, True),
    ],
)
def test_one_dead_message_does_not_make_its_consumer_failing(other, is_failing):
    deliver(status="dead")
    process(streak=5, recently_failed=5, repeats=5, failed_message="a")
    process("other:2", **other)
    codes = {code for code, *_ in problems()}
    assert codes == ({"consumer_failing", "dead_letters"} if is_failing else {"dead_letters"})


def test_a_success_in_another_process_is_progress():
    deliver(**failed(2))
    deliver(**failed(2))
    process(streak=2, failing_for=3600, last_result_ago=120)
    assert problem("consumer_behind").level == "error"
    process("other:2", handled=1, last_result_ago=90)
    assert "consumer_behind" not in [code for code, _, _ in problems()]


@pytest.mark.slow
@on_every_database
def test_a_handler_that_hangs_is_named_while_other_threads_make_progress():
    consumer("a.b", name="ledger")(book)
    process(recently_handled=50, last_result_ago=1)
    deliver(ordering_key=1, **running(0))
    deliver(number=5, ordering_key=1, status="blocked", available_at=ago(0))
    assert problems() == []
    let_pass(15)
    assert problems() == [("handler_hangs", "warning", "ledger")]
    let_pass(20)
    found, hanging = problem("handler_hangs"), Delivery.objects.get(is_running=True)
    assert (found.level, found.consumer, found.state) == ("error", "ledger", "running")
    assert found.message == hanging.message_id
    assert f"{__name__}.book, in the worker host:1" in found.details
    assert str(hanging.message_id) not in str(health(whole_flow=True))


@pytest.mark.parametrize(("timeout", "expected"), [(None, ["handler_hangs"]), (7200, [])])
def test_a_long_call_that_delays_nothing_is_a_warning_unless_its_time_limit_allows_it(
    timeout, expected
):
    consumer("a.b", name="ledger", timeout=timeout)(book)
    process()
    deliver(**running(15))
    assert problems() == []
    let_pass(30)
    assert problems() == [(code, "warning", "ledger") for code in expected]


@task
@task_options(timeout=7200)
def export():
    pass


def test_a_task_may_run_until_its_own_time_limit():
    process(consumer="django-tasks")
    deliver("django-tasks", queue="default", **running(45))
    Delivery.objects.update(topic=f"django-task.default.{export.module_path}")
    assert problems() == []
    let_pass(90)
    assert problem("handler_hangs").task == export.module_path


def test_tasks_behind_a_long_retry_are_said_to_wait_for_a_lock():
    deliver("django-tasks", queue="default", ordering_key=1, **failed(40))
    deliver("django-tasks", queue="default", ordering_key=1, status="blocked", available_at=ago(35))
    Delivery.objects.update(topic="django-task.default.shop.sync")
    assert "a lock that 'shop.sync' holds" in problem("consumer_blocked").summary


@on_every_database
def test_messages_behind_a_long_retry_name_the_message_that_blocks_them():
    process(recently_handled=50)
    deliver(ordering_key=2, **failed(90))
    deliver(ordering_key=1, **failed(40))
    deliver(number=2, ordering_key=1, status="blocked", available_at=ago(35))
    assert problems() == [
        ("consumer_blocked", "error", "ledger"),
        ("retrying", "warning", "ledger"),
    ]
    blocker = Delivery.objects.get(ordering_key=1, status="pending")
    assert problem("consumer_blocked").message == blocker.message_id

    Delivery.objects.filter(pk=blocker.pk).update(
        status="dead", blocks_when_dead=True, finished_at=ago(1)
    )
    assert problem("consumer_blocked").state == "dead"
    pause(consumer="ledger", reason="a fix is coming", by="operator")
    assert [code for code, *_ in problems()] == ["dead_letters", "paused"]


@pytest.mark.slow
@on_every_database
def test_a_consumer_is_failing_without_any_heartbeat_until_it_succeeds(outbox_settings):
    outbox_settings(**SETTINGS)
    consumer("order.*", name="ledger", retry=[3600])(lambda m: m.payload["n"] and book(m))
    first, *_ = send(1, 2, 3)
    consume()
    process()  # The worker after a restart.
    found = problem("consumer_failing")
    assert (found.level, found.state, found.message) == ("error", "retrying", first.message_id)
    assert "KeyError" in found.details
    assert "Jeannette" not in printed()
    assert not re.search("broker|Debezium|TOPOLOGY", printed())

    send(0)
    consume()
    assert problems() == []
    let_pass(15)
    assert problems() == [("retrying", "warning", "ledger")]


def test_a_requeued_message_has_not_failed_again():
    process()
    deliver(number=5, **failed(90, attempts=0, available_at=ago(0)))
    deliver(number=5, last_cause="raised", **running(0))
    assert problems() == []


def test_the_failures_on_a_queue_outlast_a_restart(plant, outbox_settings):
    outbox_settings(**plant.outbox)
    plant.publish(received())
    report = {"transport": "rabbitmq", "queue": plant.queue}
    process("old:1", stopped(1), failed=9, streak=9, cause="raised", **report)
    process("new:1", **report)
    wait_until(lambda: ("consumer_failing", "error", "ledger") in problems(), "it fails", 0.05)
    process("newer:1", handled=1, **report)
    assert "consumer_failing" not in [code for code, *_ in problems()]


def test_a_failing_task_has_its_own_name_and_keeps_the_subject_of_all_tasks():
    process(consumer="django-tasks", recently_handled=500)
    deliver("django-tasks", 3, queue="default", **failed(2))
    Delivery.objects.update(topic="django-task.default.shop.tasks.charge")
    deliver("django-tasks", status="done", finished_at=ago(0), last_attempted_at=ago(0))
    stats = json.loads(printed("--json"))
    (found,) = stats["problems"]
    assert (found["subject"], found["task"]) == ("django-tasks", "shop.tasks.charge")
    assert "'shop.tasks.charge' is failing" in found["summary"]
    assert [row["name"] for row in stats["flow"]] == ["django-tasks"]
    retrying = {each["name"]: each["retrying"]["number"] for each in stats["deliveries"]}
    assert retrying["shop.tasks.charge"] == retrying["django-tasks"] == 3
    assert scraped("deliveries")["task", "shop.tasks.charge", "retrying"] == 3
    assert ("task", "shop.tasks.charge", "due") not in scraped("deliveries_oldest_seconds")


@pytest.mark.slow
def test_a_message_that_is_postponed_again_and_again_is_named_in_every_state(outbox_settings):
    @consumer("order.*", name="ledger")
    def postpone(message):
        raise PostponeMessage(timedelta(hours=2), "the row is locked")

    outbox_settings(**SETTINGS, ALERT_LAG=10 * MINUTE, ALERT_AGE=30 * MINUTE)
    (message,) = send(1)
    consume()
    process()
    assert problems() == []
    let_pass(35)
    make_due()
    assert problems() == [("postponed", "warning", "ledger")]
    consume()
    found = problem("postponed")
    assert (found.state, found.message) == ("postponed", message.message_id)
    assert "the row is locked" in found.details
    Delivery.objects.update(is_running=True, attempts=1, lease_expires_at=ago(-60))
    assert problems() == [("postponed", "warning", "ledger")]


@pytest.mark.parametrize(
    ("attempts", "is_leased", "is_reported"),
    [(1, False, False), (2, True, False), (2, False, True), (3, True, True), (40, True, True)],
)
def test_a_message_is_named_once_it_has_lost_two_workers(attempts, is_leased, is_reported):
    process()
    deliver(**running(0, attempts), was_interrupted=attempts > 1)
    Delivery.objects.update(lease_expires_at=ago(-60 if is_leased else 1))
    assert problems() == [("worker_killed", "error", "ledger")] * is_reported
    if is_reported:
        assert problem("worker_killed").message == Delivery.objects.get().message_id


@pytest.mark.slow
@on_every_database_and_mongodb
def test_pruning_that_does_not_run_is_reported_until_it_has_run(outbox_settings):
    make("published", published_at=ago(60 * 24 * 13))
    assert problems() == []
    make("published", published_at=ago(60 * 24 * 90))
    assert problems() == [("not_pruned", "warning", "")]
    assert health(whole_flow=True) == {}
    prune()
    assert problems() == []
    ProcessedMessage.objects.create(message_id=uuid4(), processed_at=ago(60 * 24 * 400))
    assert problems() == [("not_pruned", "warning", "")]
    outbox_settings(RETENTION={"processed": None})
    assert problems() == []


def test_a_message_that_pruning_must_keep_is_not_reported():
    kept = make("published", published_at=ago(60 * 24 * 90))
    deliver(status="dead", finished_at=ago(60 * 24 * 90))
    Delivery.objects.update(message_id=kept.message_id)
    assert problems() == [("dead_letters", "error", "ledger")]


def test_a_live_outage_comes_before_dead_letters(request):
    class Outage(StatusExtension):
        def diagnose(self, stats, limits):
            yield Diagnosis("no_webhook_sender", Level.ERROR, "webhooks", "No sender is running.")

    add_extension(outage := Outage())
    request.addfinalizer(lambda: _extensions.pop(type(outage)))
    make("dead")
    deliver(status="dead")
    assert [code for code, *_ in problems()] == ["no_webhook_sender", "dead", "dead_letters"]


# What is no problem.


@pytest.mark.slow
@pytest.mark.parametrize("row", [None, "stopped", "starting"])
def test_a_missing_worker_is_no_problem_until_a_message_has_waited(row):
    deliver(number=0)
    if row:
        process(row=stopped(300) if row == "stopped" else {"is_connected": False})
        ConsumerProcess.objects.update(started_at=ago(600))
    assert problems() == []
    deliver(**failed(1))
    deliver(available_at=ago(1))
    assert problems() == [("no_consumer", "info", "ledger")]
    assert health(whole_flow=True) == {}
    let_pass(10)
    assert problems()[0] == ("no_consumer", "error", "ledger")


def test_a_restart_does_not_turn_an_earlier_backlog_into_an_outage():
    process(row=stopped(1))
    deliver(available_at=ago(15))
    assert problems() == [
        ("consumer_behind", "warning", "ledger"),
        ("no_consumer", "info", "ledger"),
    ]
    let_pass(20)
    assert problems() == [("no_consumer", "error", "ledger")]


def test_a_delivery_that_only_a_worker_can_unblock_waits_for_one():
    deliver(status="blocked", ordering_key=1, available_at=ago(15))
    assert problems() == [("no_consumer", "error", "ledger")]


@pytest.mark.slow
def test_a_queue_without_a_worker_has_waited_since_its_backlog_was_published(
    plant, outbox_settings
):
    outbox_settings(**plant.outbox, ALERT_LAG=10 * MINUTE, ALERT_AGE=30 * MINUTE)
    make("published", topic="invoice.issued", published_at=ago(600))
    send(1, 2, topic="invoice.issued")
    Relay().drain()
    wait_until(lambda: collect_status().flow[0].backlog.number == 2, "they have arrived", 0.05)
    assert problems() == [("no_consumer", "info", plant.queue)]
    OutboxMessage.objects.update(published_at=F("published_at") - 15 * MINUTE)
    assert problems() == [("no_consumer", "error", plant.queue)]


def test_a_missing_relay_is_no_problem_until_a_message_has_waited():
    RelayProcess.objects.update(**stopped(1))
    make("pending", available_at=ago(1))
    assert (problems(), health()) == ([("no_relay", "info", "")], {})
    RelayProcess.objects.update(**stopped(300))
    assert (problems(), list(health())) == ([("no_relay", "info", "")], ["no_relay"])
    OutboxMessage.objects.update(available_at=ago(15))
    assert problems() == [("no_relay", "error", "")]


@pytest.mark.parametrize(("started", "is_missing"), [(1, False), (6, False), (60, True)])
def test_a_killed_process_may_have_been_replaced_shortly_before(started, is_missing):
    old = {"started_at": ago(600), "seen_at": ago(5)}
    deliver(number=0)
    process("old:1", old)
    process("new:1", {"started_at": ago(started)})
    RelayProcess.objects.update(started_at=ago(started))
    RelayProcess.objects.create(name="old:2", **old)
    assert [code for code, *_ in problems()] == ["relay_missing", "consumer_missing"] * is_missing


# What is told.


def test_the_mail_thread_of_a_relay_is_no_second_relay_and_its_server_is_no_broker():
    down = {"django-mail.default": {"reason": "refused"}}
    RelayProcess.objects.create(name="relay:1 django-mail.default", breakers=down)
    assert scraped("relays_alive") == {(): 1}
    found = problem("broker_down")
    assert "mail server" in found.summary
    assert "broker" not in found.summary + found.advice
    RelayProcess.objects.update(seen_at=ago(5))
    assert scraped("relays_missing") == {(): 1}


def test_a_worker_without_a_connection_does_not_know_the_waiting_time():
    process(row={"is_connected": False, "problem": "refused"}, queue="orders", wait=0.0)
    row = collect_status().flow[0]
    assert (row.name, row.oldest, row.without_progress) == ("orders", None, None)


@pytest.mark.slow
def test_a_deleted_queue_is_an_error_and_its_advice_restores_the_messages(plant, outbox_settings):
    queues = {**plant.settings["QUEUES"], (name := f"{plant.queue}.stock"): {"BINDINGS": ["#"]}}
    outbox_settings(**{**plant.outbox, "TOPOLOGY": {**plant.settings, "QUEUES": queues}})
    consumer("#", name="stock")(book)
    send(1, topic="invoice.issued")
    Relay().drain()
    (found,) = (each for each in diagnose(collect_status()) if each.subject == name)
    assert (found.code, found.level) == ("queue_missing", "error")

    replay = re.search(r"outbox_replay .*? TIME", found.advice)[0]
    call_command("outbox_topology", stdout=StringIO())
    arguments = replay.replace("NAME", "stock").replace("TIME", "2020-01-01").split()
    call_command(*arguments, stdout=StringIO())

    def backlog():
        return next(row.backlog.number for row in collect_status().flow if row.name == name)

    wait_until(lambda: backlog() == 1, "the message is back", 0.05)
