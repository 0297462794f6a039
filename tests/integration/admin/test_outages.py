"""The dashboard while a consumer waits for a service."""

from datetime import timedelta

import pytest

from django_outbox.consumers import consumer, outages
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import AuditEntry, Delivery, Outage, OutboxMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST
from tests.support.deliveries import SETTINGS, consume, send

pytestmark = pytest.mark.slow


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
