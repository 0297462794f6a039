"""The dashboard while a consumer waits for a service."""

from datetime import timedelta

import pytest

from django_outbox.consumers import consumer, outages
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import AuditEntry, Outage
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
