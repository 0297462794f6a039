"""People read one message for each cause, and nothing that says nothing."""

import re
import sys
from dataclasses import replace
from uuid import uuid4

import pytest
from celery import Celery

from django_outbox.management.commands.outbox_stats import stats_text
from django_outbox.models import (
    BEAT_RELAY,
    ConsumerProcess,
    Delivery,
    Destination,
    OutboxMessage,
    RelayProcess,
    Status,
)
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.merging import by_cause
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.status import ago, deliver, process
from tests.support.stored import scheduled, stored
from tests.support.stored_calls import run

__all__ = ["browse"]

pytestmark = pytest.mark.slow


REFUSED = "127.0.0.1:5672: connection refused"
QUEUES = ("invoices", "replies")


@pytest.fixture(autouse=True)
def billing(database, settings, monkeypatch):
    app = Celery("billing", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
    send_to = {queue: ["invoice.*"] for queue in QUEUES}
    settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:app", "SEND_TO": send_to}}


def relay(name="relay:1", down=()):
    breakers = {alias: {"reason": REFUSED} for alias in down}
    RelayProcess.objects.create(name=name, breakers=breakers)


def wait_for(*publishers):
    for name in publishers:
        destination = Destination.objects.create(kind="publisher", name=name)
        Delivery.objects.create(
            destination=destination, message_id=uuid4(), topic="invoice.sent", available_at=ago(9)
        )


def status(**changes):
    return replace(collect_status(with_brokers=False), **changes)


def causes(stats=None):
    return [each.first for each in by_cause(diagnose(stats or status()))]


def test_a_healthy_and_busy_project_fits_into_twelve_lines():
    relay()
    stored(Status.PUBLISHED)
    scheduled()
    for number in range(20):
        deliver(f"consumer-{number}")
        process(f"host:{number}", consumer=f"consumer-{number}", recently_handled=5, window=60)
    queue = FlowRow(kind="queue", name="orders", backlog=Count(3), attached=1)
    stats = status()
    text = stats_text(replace(stats, flow=(*stats.flow, queue)))
    for figure in ("1 scheduled", "20 due", "3 waiting", "100 a minute", "Nothing is stuck."):
        assert figure in text
    *short, hint = run("outbox_stats", "--database", "default").splitlines()
    assert "-v 2" in hint
    assert len([*text.splitlines(), hint]) <= 12
    assert "consumer-7" not in str(short)
    assert "consumer-7" in run("outbox_stats", "-v", "2")


def test_a_broker_that_is_down_is_one_problem_but_alerts_get_each_symptom():
    relay(down=QUEUES)
    wait_for(*QUEUES)
    stored(available_at=ago(9))
    deliver(available_at=ago(9))
    process(row={"is_connected": False})
    stats = status(brokers={"celery-task": "Celery's broker raised OSError"})
    [cause] = causes(stats)
    assert cause.details == f"{REFUSED}; Celery's broker raised OSError"
    text = " ".join(stats_text(stats).split())
    assert "Also:" not in text
    assert "none running, 1 not connected" in text
    assert {each.code for each in diagnose(stats)} == {
        *("broker_down", "broker_unreachable"),
        *("no_consumer", "too_old", "consumer_behind"),
    }


@pytest.mark.parametrize(("dead_cause", "problems"), [("", 1), ("raised", 1), ("malformed", 2)])
def test_a_failing_consumer_explains_the_dead_letters_of_its_queue(dead_cause, problems):
    relay()
    process(
        transport="rabbitmq", queue="pay", streak=9, recently_failed=9, cause="raised", window=60
    )
    stats = status(dead_letters={"pay.dead": 9})
    [consumer] = (each for each in stats.flow if each.kind == "consumer")
    queue = FlowRow(
        kind="queue",
        name="pay",
        backlog=Count(0),
        attached=1,
        dead_letter_queue="pay.dead",
        dead_cause=dead_cause,
    )
    stats = replace(stats, flow=(consumer, queue))
    assert len(causes(stats)) == problems
    assert "manage.py outbox_dead_letters" in stats_text(stats)


def test_an_outage_does_not_explain_another_publisher_or_a_stopped_worker():
    relay(down=["invoices"])
    wait_for(*QUEUES)
    deliver(available_at=ago(9))
    assert {(each.code, each.subject) for each in causes()} == {
        ("broker_down", "invoices"),
        ("consumer_behind", "replies"),
        ("no_consumer", "ledger"),
    }


@pytest.mark.parametrize("row", [{"is_connected": False}, {"stopped_at": ago(9)}, {}])
def test_celerys_broker_is_the_one_problem_whatever_its_workers_report(row):
    process(row=row, celery_queue="celery")
    wait_for(*QUEUES)
    stored(available_at=ago(9))
    [cause] = causes(status(brokers={"celery-task": REFUSED}))
    assert cause.summary == "The broker of the Celery queues is unreachable."


@pytest.mark.parametrize("has_just_ticked", [False, True])
def test_workers_without_a_connection_point_to_a_broker_that_is_not_checked(has_just_ticked):
    if has_just_ticked:
        relay(BEAT_RELAY)
    process(row={"is_connected": False}, celery_queue="celery")
    stored(available_at=ago(9))
    deliver(status="done")
    diagnoses = diagnose(status())
    [problem] = by_cause(diagnoses)
    assert problem.first.summary.startswith("Celery's broker seems to be unreachable")
    assert problem.level == "error"
    assert "broker_unreachable" not in [each.code for each in diagnoses]


def test_a_broker_that_answers_is_not_blamed_for_workers_without_a_connection():
    process(row={"is_connected": False}, celery_queue="celery")
    stored(available_at=ago(9))
    assert "broker_unreachable" not in [
        each.code for each in causes(status(brokers={"celery-task": ""}))
    ]


def test_a_receiver_without_its_broker_has_one_problem():
    process(row={"is_connected": False})
    [cause] = causes(status(brokers={"TOPOLOGY": REFUSED, "celery-task": REFUSED}))
    assert (cause.code, cause.details) == ("broker_unreachable", REFUSED)


@pytest.mark.parametrize("has_just_ticked", [False, True])
def test_workers_that_were_the_relay_explain_what_waits_for_it(has_just_ticked):
    if has_just_ticked:
        relay(BEAT_RELAY)
    wait_for(*QUEUES)
    stored(available_at=ago(9))
    [cause] = causes()
    assert cause.summary == "No worker is running."


def test_a_missing_relay_explains_the_publishers_that_are_behind():
    process(celery_queue="celery")
    wait_for(*QUEUES)
    [cause] = causes()
    assert cause.code == "no_relay"


def test_stopped_workers_of_a_receiver_have_one_remedy(settings):
    settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:app", "RECEIVE_FROM": ["orders"]}}
    process(celery_queue="celery", celery_queues=("celery",))
    ConsumerProcess.objects.update(seen_at=ago(9))
    queue = FlowRow(kind="queue", name="orders", transport="rabbitmq", backlog=Count(3), attached=0)
    [cause] = causes(status(flow=(queue,)))
    assert cause.advice == (
        f"Start one with: celery -A {__name__}:app worker -Q celery,orders. No messages are lost."
    )


def test_a_queue_that_has_left_the_settings_needs_no_more_relays():
    relay()
    wait_for("audit")
    [cause] = causes()
    assert "back into OUTBOX['CELERY']['SEND_TO']" in cause.advice
    run(*cause.advice.partition("manage.py ")[2].removesuffix(".").split())
    assert causes() == []


@pytest.mark.parametrize("due_in", [-9, 9])
def test_a_queue_that_has_left_the_settings_has_one_remedy_for_its_failed_messages(due_in):
    relay()
    wait_for("audit")
    failed = {"attempts": 2, "started_at": ago(9), "last_attempted_at": ago(9)}
    Delivery.objects.update(available_at=ago(-due_in), last_cause="returned", **failed)
    destination = Destination.objects.get()
    Delivery.objects.create(destination=destination, message_id=uuid4(), status="dead", **failed)
    assert {"retrying", "too_old", "dead_letters"} <= {each.code for each in diagnose(status())}
    [cause] = causes()
    assert cause.summary.startswith("Messages for 'audit' have waited for 9 min")
    run(*cause.advice.partition("manage.py ")[2].removesuffix(".").split())
    assert causes() == []


def test_a_topic_that_has_lost_its_only_queue_has_one_remedy(settings):
    settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:app"}}
    relay()
    failed = {"attempts": 2, "last_cause": "unhandled", "last_error": "no consumer"}
    stored(aggregate=("invoice", "1"), available_at=ago(-1), **failed)
    stored(aggregate=("invoice", "1"), available_at=ago(9))
    stored(Status.DEAD, **failed)
    assert {each.code for each in diagnose(status())} == {"too_old", "dead", "retrying", "blocked"}
    [cause] = causes()
    assert cause.summary.startswith("No consumer handles 'invoice.issued'.")
    text = " ".join(stats_text(status()).split())
    assert text.count("SEND_TO") == 1
    assert "Declare a consumer" not in text


def suggested(*options):
    found = re.findall(r"(\w+): manage.py (.*)", run("outbox_stats", *options))
    return {purpose: command.split() for purpose, command in found}


@pytest.mark.parametrize("purpose", ["Requeue", "Discard"])
def test_the_commands_for_dead_messages_list_and_clear_them(purpose):
    relay()
    stored(Status.DEAD)
    commands = suggested()
    assert "invoice.issued" in run(*commands["List"])
    [cause] = causes()
    assert "manage.py" not in cause.advice  # The dashboard has a button instead.
    run(*commands[purpose])
    assert causes() == []


@pytest.mark.parametrize("purpose", ["Requeue", "Discard"])
def test_the_commands_for_dead_letters_list_and_clear_them(purpose):
    relay()
    message_id = stored(Status.PUBLISHED).message_id
    deliver(status="dead")
    Delivery.objects.update(message_id=message_id)
    commands = suggested("--database", "default")
    assert commands[purpose][-2:] == ["--database", "default"]
    assert "ledger" in run(*commands["List"])
    run(*(str(message_id) if each == "ID" else each for each in commands[purpose]))
    assert not Delivery.objects.filter(status="dead").exists()


@pytest.mark.parametrize("kind", ["consumer", "queue"])
def test_a_missed_topic_is_not_replayed_as_if_its_consumer_were_new(kind):
    relay()
    row = FlowRow(kind=kind, name="ledger", backlog=Count(0), unsubscribed=("order.*",))
    [cause] = causes(status(flow=(row,)))
    assert "outbox_replay --consumer " in cause.advice


def test_the_dashboard_leaves_out_what_says_nothing(browse):
    client = browse("view")
    page = client.get(f"{LIST}dashboard/").text
    for text in ("not checked", "recent messages", "Published per minute", "Last seen"):
        assert text not in page
    relay(down=["replies"])
    stored(Status.PUBLISHED)
    page = client.get(f"{LIST}dashboard/").text
    assert "Published per minute" in page
    assert "<dt>Publisher replies</dt>" in page
    assert "Publisher invoices" not in page


@pytest.mark.parametrize(("topic", "is_late"), [("invoice.issued", True), ("page.viewed", False)])
def test_a_returned_event_is_too_old_only_if_send_to_names_its_queue(settings, topic, is_late):
    celery = {"APP": f"{__name__}:app", "SEND_TO": {"ledger": ["invoice.*"]}}
    settings.OUTBOX = {"SOURCE": "/shop", "CELERY": celery}
    relay()
    failed = {"attempts": 2, "last_cause": "returned", "last_error": "no queue"}
    stored(available_at=ago(-1), **failed)
    OutboxMessage.objects.update(topic=topic, created_at=ago(60))
    assert ("too_old" in {each.code for each in diagnose(status())}) is is_late
