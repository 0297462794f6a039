"""Rows that the status is collected from, and its problems as each front end reports them."""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from django.test import RequestFactory
from django.utils import timezone

from django_outbox.consumers.activity import ActivityReport
from django_outbox.consumers.registry import is_registered
from django_outbox.contrib.health.views import HealthView
from django_outbox.contrib.prometheus import OutboxCollector
from django_outbox.models import ConsumerProcess, Delivery, Destination, RelayProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status

MINUTE = timedelta(minutes=1)


@pytest.fixture(autouse=True)
def relay(database: Any) -> None:
    RelayProcess.objects.create(name="relay:1")


def deliver(name: str = "ledger", number: int = 1, **fields: Any) -> None:
    # Without code or patterns, it would be taken for an unknown task that a Celery message has named.
    defaults = {} if is_registered(name) else {"patterns": ["a.b"]}
    destination, _ = Destination.objects.get_or_create(name=name, defaults=defaults)
    Delivery.objects.bulk_create(
        Delivery(destination=destination, message_id=uuid4(), topic="a.b", **fields)
        for _ in range(number)
    )


def process(name: str = "host:1", row: Any = None, **report: Any) -> None:
    reports = [asdict(ActivityReport(**{"transport": "database", "consumer": "ledger", **report}))]
    ConsumerProcess.objects.create(
        name=name, reports=reports, **{"is_connected": True, **(row or {})}
    )


def problems() -> list[tuple[str, str, str]]:
    return [(each.code, each.level, each.subject) for each in diagnose(collect_status())]


def scraped(name: str, collector: Any = None) -> dict[tuple[str, ...], float]:
    families = (collector or OutboxCollector()).collect()
    samples = [
        sample
        for each in families
        for sample in each.samples
        if sample.name == f"django_outbox_{name}"
    ]
    return {tuple(sample.labels.values()): sample.value for sample in samples}


def health(**options: Any) -> dict[str, str]:
    response = HealthView.as_view(**options)(RequestFactory().get("/"))
    return {each["code"]: each.get("text", "") for each in json.loads(response.content)["troubles"]}


def ago(minutes):
    return timezone.now() - minutes * MINUTE


def running(minutes, attempts=1):
    return {
        "is_running": True,
        "attempts": attempts,
        "started_at": ago(minutes),
        "last_attempted_at": ago(minutes),
        "lease_token": uuid4(),
        "lease_expires_at": ago(-60),
        "leased_by": "host:1",
    }
