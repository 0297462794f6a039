"""The dashboard: what is stuck, why, and what to do about it."""

from __future__ import annotations

import json
import re
import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import RequestFactory
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from prometheus_client import CollectorRegistry

from django_outbox.contrib.health.views import HealthView
from django_outbox.contrib.prometheus import OutboxCollector
from django_outbox.models import CallState, ExternalCall, OutboxMessage, RelayProcess, Status
from django_outbox.operations.messages.states import blocking_the_oldest
from django_outbox.operations.monitoring import stats
from tests.integration.admin.conftest import LIST, hours, in_flight, make, one_in_every_state
from tests.support.bulk_rows import fill
from tests.support.databases import on_every_database, on_mysql
from tests.support.plans import explained
from tests.support.status import deliver, process
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed

DASHBOARD = f"{LIST}dashboard/"


def relay(**fields: Any) -> RelayProcess:
    return RelayProcess.objects.create(**{"name": "host:1", "topics": "#", **fields})


def text_of(page: Any) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]+>", " ", page.content.decode()))


def problems(page: Any) -> dict[str, Any]:
    return {each.code: each for each in page.context["diagnoses"]}


@on_every_database
def test_it_shows_counts_failures_and_relays(browse):
    one_in_every_state()
    make(topic="invoice.issued", last_error="no queue is bound")
    relay()
    shown = text_of(browse("view").get(DASHBOARD))
    for words in ("2 dead", "Published 1", "1 running", "no queue is bound", "host:1 running"):
        assert words in shown
    assert "2 dead messages" in shown


@on_every_database
def test_it_takes_few_statements_and_so_does_its_panel(browse):
    one_in_every_state()
    client = browse("view")
    for path in (DASHBOARD, f"{DASHBOARD}panel/", f"{DASHBOARD}panel/?brief=1"):
        with CaptureQueriesContext(connection) as queries:
            assert client.get(path).status_code == 200
        ours = [q["sql"] for q in queries if "django_outbox_" in q["sql"]]
        assert 0 < len(ours) <= 20


def test_each_failure_leads_to_the_list_of_its_messages(browse):
    for _ in range(3):
        make(topic="invoice.issued", last_error="no queue is bound for its topic: 312 NO_ROUTE")
    make(topic="invoice.issued", last_error="nack")
    client = browse("view")
    page = client.get(DASHBOARD).content.decode()
    link = re.search(r'href="([^"]*)" aria-label="3 dead, invoice.issued"', page)
    assert link is not None
    assert client.get(link[1].replace("&amp;", "&")).context["cl"].result_count == 3


def test_a_broker_that_is_down_is_named_with_its_reason_and_since_when(browse):
    since = timezone.now() - hours(2)
    outage = {"reason": "the broker cannot be reached", "since": since.isoformat()}
    relay(breakers={"default": outage})
    page = browse("view").get(DASHBOARD)
    assert problems(page)["broker_down"].subject == "default"
    assert f"{since:%H:%M:%S} UTC: the broker cannot be reached" in text_of(page)


def test_without_a_relay_it_says_what_to_start(browse):
    assert problems(browse("view").get(DASHBOARD))["no_relay"].level == "info"
    make(Status.PENDING, available_at=timezone.now() - timedelta(minutes=1))
    page = browse("view").get(DASHBOARD)
    assert problems(page)["no_relay"].level == "error"
    assert "1 message" in problems(page)["no_relay"].summary
    assert problems(page)["no_relay"].summary in text_of(page)


def test_more_than_are_counted_are_not_told_more_exactly(browse, monkeypatch):
    monkeypatch.setattr(stats, "COUNTED", 2)
    monkeypatch.setattr("django_outbox.operations.monitoring.figures.COUNTED", 2)
    for _ in range(3):
        make(Status.PENDING)
    page = browse("view").get(DASHBOARD)
    assert "2+" in problems(page)["no_relay"].summary
    assert "2+ due" in text_of(page)


def test_where_nothing_is_stuck_it_says_so(browse):
    relay()
    make(Status.PUBLISHED)
    assert "Nothing is stuck" in text_of(browse("view").get(DASHBOARD))


def test_nothing_is_stuck_is_not_said_where_something_is(browse, capsys):
    """Twenty-eight calls without a known outcome and a relay that was killed: every page and probe says it."""
    minutes = timedelta(minutes=1)
    relay(started_at=timezone.now() - 90 * minutes)
    killed = relay(name="killed:1", started_at=timezone.now() - 90 * minutes)
    RelayProcess.objects.filter(pk=killed.pk).update(seen_at=timezone.now() - 9 * minutes)
    for _ in range(28):
        call = {"consumer": "payments", "message_id": uuid.uuid4(), "state": CallState.UNKNOWN}
        ExternalCall.objects.create(**call, updated_at=timezone.now() - hours(20))
    client = browse("view", "view_externalcall")
    page = client.get(DASHBOARD)
    assert "Nothing is stuck" not in text_of(page)
    summary = problems(page)["calls_unresolved"].summary
    assert re.search(r"\b28\b.* 20 h", summary)
    assert summary in text_of(page)
    assert "killed:1" in problems(page)["relay_missing"].details
    [calls] = re.findall(r'href="([^"]+)" data-key="calls_unresolved', page.content.decode())
    assert client.get(calls).context["cl"].result_count == 28

    with pytest.raises(CommandError, match="20 h") as raised:
        call_command("outbox_stats", "--max-age", "15m")
    assert raised.value.returncode == 2
    said = " ".join(capsys.readouterr().out.split())
    assert all(word in said for word in ("[calls_unresolved]", "[relay_missing]", "killed:1"))

    health = HealthView.as_view()(RequestFactory().get("/"))
    codes = [each["code"] for each in json.loads(health.content)["troubles"]]
    assert (health.status_code, codes) == (503, ["relay_missing", "calls_unresolved"])

    registry = CollectorRegistry()
    registry.register(OutboxCollector())
    assert registry.get_sample_value("django_outbox_calls_unresolved") == 28
    assert registry.get_sample_value("django_outbox_relays_missing") == 1
    assert registry.get_sample_value("django_outbox_oldest_unresolved_call_seconds") >= 72_000


def test_an_unresolved_call_is_a_warning_until_it_exceeds_the_alert_age(browse, outbox_settings):
    call = {"consumer": "payments", "message_id": uuid.uuid4(), "state": CallState.UNKNOWN}
    ExternalCall.objects.create(**call, updated_at=timezone.now() - hours(2))
    client = browse("view")
    for alert_age, level in ((hours(3), "warning"), (hours(1), "error")):
        outbox_settings(ALERT_AGE=alert_age)
        assert problems(client.get(DASHBOARD))["calls_unresolved"].level == level


def test_a_message_that_is_due_for_too_long_is_told(browse, outbox_settings):
    relay()
    outbox_settings(ALERT_AGE=hours(5))
    make(Status.PENDING, available_at=timezone.now() - hours(4))
    client = browse("view")
    assert "too_old" not in problems(client.get(DASHBOARD))
    outbox_settings(ALERT_AGE=hours(3))
    assert "4 h" in problems(client.get(DASHBOARD))["too_old"].summary


def waiting(status=Status.PENDING, **fields: Any) -> OutboxMessage:
    """One that has been due for a day, or was tried a day ago, of an aggregate of its own."""
    aggregate = {"aggregate_type": "invoice", "aggregate_id": "7"}
    return make(status, **{"available_at": timezone.now() - hours(24), **aggregate, **fields})


@on_every_database
@pytest.mark.parametrize("status", [Status.PENDING, Status.DEAD])
def test_what_waits_behind_a_failed_message_leads_to_that_one(browse, outbox_settings, status):
    outbox_settings(ROUTES=[("#", {"on_dead": "block"})])
    relay()
    later = timezone.now() + hours(1)
    failed = waiting(status, attempts=3, available_at=later, last_error="no queue is bound")
    waiting()
    client = browse("view")
    with CaptureQueriesContext(connection) as queries:
        page = client.get(DASHBOARD)
    assert problems(page)["too_old"].button.args == (failed.pk,)
    assert f'href="{LIST}{failed.pk}/change/"' in page.content.decode()
    assert "keep up" not in text_of(page)
    assert len([q for q in queries if "django_outbox_" in q["sql"]]) <= 22


@on_mysql
def test_the_failed_message_is_found_without_walking_through_the_published(database):
    fill(40_000, "CONCAT('', n)", status="'published'", published_at="UTC_TIMESTAMP(6)")
    failed = waiting(attempts=3, available_at=timezone.now() + hours(1))
    fill(20_000, "'7'")
    fill(3_000, "CONCAT('other ', n)", attempts="1")
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE TABLE django_outbox_outboxmessage")
    with explained() as statements:
        assert blocking_the_oldest(OutboxMessage.objects.all()) == failed
    whole = re.compile(r"django_outbox_outboxmessage (ALL|index) ")
    assert [each for each in statements if whole.search(each.plan)] == []


@on_every_database
def test_what_waits_for_a_message_in_flight_is_the_relays_to_send(browse):
    relay()
    in_flight(aggregate_type="invoice", aggregate_id="7")
    waiting()
    found = problems(browse("view").get(DASHBOARD))
    assert list(found) == ["too_old"]
    assert found["too_old"].button.selection.state == "ready"


def test_an_error_is_explained_beside_its_number(browse):
    make(last_error="no queue is bound for its topic: 312 NO_ROUTE", last_cause="returned")
    assert "outbox_topology" in text_of(browse("view").get(DASHBOARD))


def test_the_panel_is_never_kept(browse):
    assert "no-store" in browse("view").get(f"{DASHBOARD}panel/")["Cache-Control"]


@pytest.mark.slow
def test_pages_hold_neither_inline_script_nor_inline_style(browse):
    dead = make(last_error="nack")
    client = browse("view", "requeue", "reveal")
    pages = [
        DASHBOARD,
        f"{DASHBOARD}panel/",
        LIST,
        f"{LIST}?state=dead",
        f"{LIST}{dead.pk}/change/",
    ]
    texts = [client.get(path).content.decode() for path in pages]
    texts.append(
        client.post(f"{LIST}act/requeue/", {"_selected_action": [dead.pk]}).content.decode()
    )
    for text in texts:
        assert not re.search(r"<style|\sstyle=|\son\w+=|javascript:", text)
        assert all(re.search(r"\ssrc=", tag) for tag in re.findall(r"<script[^>]*>", text))


def test_one_cause_is_one_problem_and_missing_workers_come_first(browse, outbox_settings, capsys):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    relay()
    names = [f"task-{number}" for number in range(6)]
    with deployed(*map(consumer, names)):
        for number, name in enumerate(names, 1):
            deliver(name, number, status="dead", last_cause="raised", finished_at=timezone.now())
            process(f"killed:{number}", {"seen_at": timezone.now() - hours(0.1)}, consumer=name)
        page = browse("view").get(DASHBOARD)
        call_command("outbox_stats")
    workers, dead = page.context["problems"]
    assert (workers.diagnosis.code, workers.level) == ("no_consumer", "warning")
    assert (workers.diagnosis.summary, len(workers.affected)) == ("No worker is running.", 6)
    assert (dead.diagnosis.subject, dead.links[0][1]) == ("task-5", f"{LIST}dead-letters/")
    assert page.context["sentence"] == f"{workers.diagnosis.summary} There is 1 more problem."
    assert page.context["level"] == "error"
    assert page.text.count(workers.diagnosis.summary) == 1
    assert " ".join(capsys.readouterr().out.split()).count(dead.diagnosis.advice) == 1
