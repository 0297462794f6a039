"""The admin and ``outbox_stats --id`` while a service, a broker or a mail server is down."""

import re
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_outbox.causes import Cause
from django_outbox.consumers import consumer, outages
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import AuditEntry, Delivery, Outage, OutboxMessage, RelayProcess, Status
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, hours, make
from tests.support.databases import on_every_database_and_mongodb
from tests.support.deliveries import SETTINGS, consume, send

pytestmark = pytest.mark.slow


def printed(message):
    out = StringIO()
    call_command("outbox_stats", "--id", str(message.message_id), stdout=out)
    return out.getvalue()


def test_try_now_makes_one_probe_and_needs_the_permission(browse, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(outages, "SHORTEST_PAUSE", timedelta(minutes=1))
    calls, operator, viewer = [], browse("view", "requeue"), browse("view")
    with isolated_registry():

        @consumer("order.#", name="ledger", outage_on=ConnectionError)
        def handle(message):
            calls.append(message.id)
            raise ConnectionResetError

        send(*range(6))
        consume()
        address = f"{LIST}try-now/{Outage.objects.get().pk}/"
        page = operator.get(f"{LIST}dashboard/").content.decode()
        assert address in page
        assert "ConnectionResetError" in page
        assert address not in viewer.get(f"{LIST}dashboard/").content.decode()
        assert viewer.post(address).status_code == 403
        assert operator.get(address).status_code == 200
        consume()
        assert len(calls) == 3
        assert operator.post(address).status_code == 302
        consume()
    assert len(set(calls)) == len(calls) == 4
    assert AuditEntry.objects.get().count == 1


def test_events_that_wait_for_a_service_are_retrying_and_say_why(
    browse, outbox_settings, monkeypatch
):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(outages, "SHORTEST_PAUSE", timedelta(minutes=1))
    with isolated_registry():

        @consumer("order.#", name="ledger", outage_on=ConnectionError)
        def handle(message):
            raise ConnectionResetError

        send(*range(6))
        consume()
        stats = collect_status()
        tallies = stats.tallies["consumer", "ledger"]
        assert tallies["retrying"].count.number == 6
        assert tallies["postponed"].count.number == 0
        assert [row.retrying.number for row in stats.flow] == [6]
        assert {each.code for each in diagnose(stats)} <= {
            "service_down",
            "no_relay",
            "no_consumer",
        }
        client = browse("view")
        assert client.get(LIST, {"state": "retrying"}).context["cl"].result_count == 6
        assert client.get(LIST, {"state": "scheduled"}).context["cl"].result_count == 0
        untried = Delivery.objects.filter(started_at=None).first()
        message = OutboxMessage.objects.get(message_id=untried.message_id)
        assert "seems to be down" in client.get(f"{LIST}{message.pk}/change/").text
        assert "waits for an outage to end" in printed(message)
        assert "ledger: waits for an outage to end" in client.get(LIST, {"state": "retrying"}).text


def test_a_message_names_the_outage_of_its_broker_before_it_offers_a_discard(browse):
    waiting = make(Status.PENDING)
    unaffected = [make(Status.PENDING, available_at=timezone.now() + hours(1)), make(Status.DEAD)]
    RelayProcess.objects.create(name="host:1", breakers={"default": {"reason": "it is <gone>"}})
    client = browse("view", "discard")
    page = client.get(f"{LIST}{waiting.pk}/change/").text
    assert "is not accepting messages" in page
    assert "it is &lt;gone&gt;" in page
    assert re.findall(r'class="button[^>]*>([^<]+)', page) == ["Open the dashboard", "Discard…"]
    assert "is not accepting messages. it is <gone>" in printed(waiting)
    for message in unaffected:
        assert "is not accepting" not in client.get(f"{LIST}{message.pk}/change/").text
    RelayProcess.objects.update(stopped_at=timezone.now())
    assert "is not accepting" not in printed(waiting)


@on_every_database_and_mongodb
def test_a_message_that_the_relay_has_postponed_for_an_outage_is_retrying(database):
    soon = timezone.now() + timedelta(minutes=5)
    held = make(
        Status.PENDING, available_at=soon, last_cause=Cause.MAIL_ACCOUNT, last_error="quota"
    )
    delayed = make(Status.PENDING, available_at=soon)
    stats = collect_status()
    assert stats.counts["retrying"].number == 1
    assert stats.counts["scheduled"].number == 1
    assert [each.error for each in stats.failures] == ["quota"]
    for state, message in {"retrying": held, "scheduled": delayed}.items():
        batches = Selection(state=MessageState(state)).search().batches()
        assert [match.id for batch in batches for match in batch.matches] == [message.pk]
        assert f"outbox: {state}" in printed(message)
