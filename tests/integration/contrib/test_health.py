"""Health for probes: the JSON view and the check for django-health-check agree, and name what is wrong."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta
from typing import Any

import pytest
from django.core.handlers.base import BaseHandler
from django.db import connections
from django.test import RequestFactory
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.utils import timezone
from health_check.views import HealthCheckView

from django_outbox.contrib.health.checks import Outbox
from django_outbox.contrib.health.views import HealthView
from django_outbox.models import OutboxMessage, RelayProcess
from django_outbox.operations.pauses import pause
from tests.support.databases import on_every_database, on_postgresql, on_postgresql_and_mysql
from tests.support.journeys import produce
from tests.support.outages import UNKNOWN_USER, database_away, login_refused
from tests.support.status import ago, deliver, process
from tests.support.threads import elsewhere

pytestmark = pytest.mark.slow


urlpatterns = [path("health/", HealthView.as_view())]


def view(**options: Any) -> tuple[int, Any]:
    response = HealthView.as_view(**options)(RequestFactory().get("/"))
    assert response["Cache-Control"] == "no-store"
    return response.status_code, json.loads(response.content)


def check(**options: Any) -> str:
    """What django-health-check finds; empty: all is well."""
    error = elsewhere(lambda: asyncio.run(Outbox(**options).get_result())).result(60).error
    return "" if error is None else error.message


def codes(answer: Any) -> list[str]:
    return [trouble["code"] for trouble in answer["troubles"]]


@pytest.fixture
def relay(database):
    return RelayProcess.objects.create(name="host-1:7")


@on_every_database
def test_an_outbox_with_a_relay_and_nothing_late_is_well(database, relay):
    produce()
    assert view() == (200, {"status": "ok", "troubles": []})
    assert check() == ""


def test_a_failed_check_is_no_error_report(database, client, settings, caplog):
    settings.ROOT_URLCONF = __name__
    assert client.get("/health/").status_code == 503
    assert [each.levelname for each in caplog.records if each.name == "django.request"] == [
        "WARNING"
    ]


def test_without_a_relay_it_fails_unless_none_is_required(database):
    status, answer = view()
    assert (status, codes(answer)) == (503, ["no_relay"])
    assert check() == "no_relay"
    assert "outbox_relay" in check(whole_flow=True)
    assert view(require_relay=False)[0] == 200
    assert check(require_relay=False) == ""


def test_where_debezium_publishes_everything_no_relay_is_missed(database, outbox_settings):
    outbox_settings(ROUTES=[("#", {"published_by": "debezium"})])
    assert "no_relay" not in codes(view()[1])
    assert view(whole_flow=False)[0] == 200


def test_a_message_that_waits_for_too_long_is_trouble(database, relay, outbox_settings):
    produce()
    OutboxMessage.objects.update(available_at=timezone.now() - timedelta(minutes=6))
    status, answer = view()
    assert (status, codes(answer)) == (503, ["too_old"])
    assert "5 min" in check(whole_flow=True)
    assert view(max_age=timedelta(hours=1))[0] == 200
    outbox_settings(ALERT_AGE=3600)
    assert view()[0] == 200
    assert view(max_age=timedelta(0))[0] == 503, "none at all is not the default"


def test_a_broker_that_is_down_is_named_by_its_publisher_alone(database, relay):
    relay.breakers = {"default": {"reason": "mq-1.internal refused", "since": "2026-01-01"}}
    relay.save()
    status, answer = view()
    assert (status, codes(answer)) == (503, ["broker_down"])
    assert "'default'" in check(whole_flow=True)
    assert "internal" not in str(view(whole_flow=True)) + check(whole_flow=True)


def test_dead_messages_are_trouble_unless_a_limit_allows_them(database, relay):
    produce()
    OutboxMessage.objects.update(status="dead")
    assert view() == (503, {"status": "failing", "troubles": [{"code": "dead"}]})
    assert check() == "dead"
    assert view(max_dead=None)[0] == 200
    assert not check(max_dead=1)


def test_dead_letters_of_consumers_are_reported_by_their_code_alone(database, relay):
    deliver("ledger", status="dead")
    deliver("mail", status="dead")
    assert view() == (503, {"status": "failing", "troubles": [{"code": "dead_letters"}]})
    assert "ledger" in str(view(whole_flow=True))
    assert view(whole_flow=False)[0] == 200


def test_work_without_a_worker_is_trouble_unless_it_is_paused(database, relay):
    deliver(available_at=ago(2), created_at=ago(2))
    assert codes(view()[1]) == ["no_consumer"]
    pause(consumer="ledger", by="ada", reason="maintenance")
    assert view()[0] == 200


def test_a_clean_restart_of_the_workers_is_no_trouble(database, relay):
    deliver(available_at=ago(2), created_at=ago(2))
    process(row={"started_at": ago(60), "stopped_at": ago(0)})
    assert view()[0] == 200


@pytest.mark.parametrize(("minutes", "expected"), [(1, []), (6, ["unknown_to_workers"])])
def test_old_workers_are_trouble_only_after_the_time_for_a_deployment(
    database, relay, minutes, expected
):
    process()
    deliver(unroutable_since=ago(minutes), available_at=ago(-1), last_cause="unhandled")
    assert codes(view()[1]) == expected


@on_postgresql
def test_a_database_that_is_away_is_an_answer(database):
    with database_away():
        status, answer = view(show_stats=True)
        assert (status, codes(answer)) == (503, ["database"])
        assert answer["stats"] is None
        assert "cannot be read (OperationalError)" in check(whole_flow=True)


@on_postgresql_and_mysql
def test_a_refused_login_is_named_without_its_user(database):
    with login_refused():
        status, answer = view(whole_flow=True)
    assert (status, codes(answer)) == (503, ["database"])
    assert "refused the login" in answer["troubles"][0]["text"]
    assert UNKNOWN_USER not in json.dumps(answer)


def test_no_database_s_transaction_is_opened_for_the_view(database, monkeypatch):
    for alias in connections:
        monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)
    asked = HealthView.as_view()
    assert BaseHandler().make_view_atomic(asked) is asked


def test_numbers_and_names_are_shown_only_where_they_are_asked_for(database, relay):
    assert "host-1" not in json.dumps(view()[1])
    assert view(show_stats=True)[1]["stats"]["relays"][0]["name"] == "host-1:7"


def test_a_look_at_publishing_costs_at_most_ten_statements(database, relay):
    produce()
    with CaptureQueriesContext(connections["default"]) as queries:
        view(whole_flow=False)
    assert len([each for each in queries if "django_outbox_" in each["sql"]]) <= 10


def test_it_is_no_page_to_post_to(database):
    response = HealthView.as_view()(RequestFactory().post("/"))
    assert response.status_code == 405


def test_it_takes_part_in_the_page_of_django_health_check(database):
    path = "django_outbox.contrib.health.checks.Outbox"
    page = HealthCheckView.as_view(checks=[(path, {"require_relay": False})])

    def ask() -> Any:
        return asyncio.run(page(RequestFactory().get("/", {"format": "json"})))

    response = elsewhere(ask).result(60)
    assert response.status_code == 200
    assert list(json.loads(response.content).values()) == ["OK"]
