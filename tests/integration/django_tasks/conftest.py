"""A project whose tasks go through the outbox, and are run by its relay."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import Database
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.models import Delivery, OutboxMessage
from tests.support import journeys
from tests.support.deliveries import SETTINGS, consume
from tests.support.threads import PATIENCE

BACKEND = "django_outbox.django_tasks.OutboxBackend"
LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
#: The settings allow two attempts. Tasks with their own options have fewer or more.
TWO = {"MAX_ATTEMPTS": 2, "BACKOFF_BASE": 10**5, "BACKOFF_CAP": 10**5}


@pytest.fixture
def project(
    database: Database, settings: Any, outbox_settings: Any
) -> Iterator[Callable[..., None]]:
    """The settings of such a project; call it for other options of the backend."""

    def configure(**options: Any) -> None:
        settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": options}}

    configure()
    outbox_settings(PUBLISHERS=LOCAL)
    with isolated_registry():
        from django_outbox.django_tasks.running import register_consumer

        register_consumer()
        yield configure


@pytest.fixture(params=["database", "relay"])
def run(request, project, outbox_settings):
    """Return a function that runs the due tasks, and returns the rows that wait for a retry."""
    if request.param == "database":
        outbox_settings(**SETTINGS, CONSUMERS={**TWO, "TIMEOUT": PATIENCE})
        store_consumers()
        return lambda: (consume(), list(Delivery.objects.open()))[1]
    outbox_settings(PUBLISHERS=LOCAL, **TWO, CONSUMERS={"TIMEOUT": PATIENCE})
    return lambda: (journeys.relay_all(), list(OutboxMessage.objects.pending()))[1]
