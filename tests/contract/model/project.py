"""The settings, consumers and tasks of the project in which the sequences run."""

import logging
from contextlib import contextmanager
from math import inf
from random import SystemRandom

from django.conf import settings
from django.db import connection
from django.test import override_settings

from django_outbox.consumers import consumer, outages
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries import gate, lifecycle, limits, source
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.deliveries.dispatch import Pace
from django_outbox.webhooks.outgoing import sender
from tests.contract.model import loops
from tests.contract.model.machine import DESTINATIONS, HAS_TASKS, HOUR, OWN_SOURCE
from tests.contract.model.reference import (
    BROKER,
    CONSUMER,
    ENDPOINT,
    MAX_ATTEMPTS,
    TASKS,
)
from tests.support.webhooks import LOOPBACK, event_types


def _settings():
    retries = {"MAX_ATTEMPTS": MAX_ATTEMPTS, "BACKOFF_BASE": 1800, "BACKOFF_CAP": 1800}
    locmem = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
    aliases = {CONSUMER: "default", BROKER: BROKER, ENDPOINT: "webhooks"}
    routes = [
        (pattern, {"publisher": [aliases[each] for each in places] or "direct", "on_dead": on_dead})
        for family, places in DESTINATIONS.items()
        if TASKS not in places
        for pattern, on_dead in [(f"{family}.paid", "block"), (f"{family}.#", "pass")]
    ]
    outbox = dict(
        SOURCE=OWN_SOURCE,
        PUBLISHERS={
            "default": {"BACKEND": DATABASE_PUBLISHER},
            BROKER: locmem,
            "direct": locmem,
            "webhooks": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"},
        },
        # The last route is that of tasks, whose locks must ignore it.
        ROUTES=[*routes, ("#", {"on_dead": "block"})],
        BATCH_SIZE=3,
        **retries,
        LEASE=HOUR / 2,
        CONSUMERS=retries,
        RETENTION={"published": HOUR / 2, "discarded": HOUR / 2},
    )
    return override_settings(
        OUTBOX=settings.OUTBOX | outbox,
        OUTBOX_WEBHOOKS={**LOOPBACK, "RETRY_DELAYS": [loops.RETRY_DELAY]},
        TASKS={"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
        if HAS_TASKS
        else {},
    )


@contextmanager
def project(monkeypatch):
    # Neither chance nor real time may decide anything, or a sequence could not be repeated.
    monkeypatch.setattr(SystemRandom, "uniform", lambda self, low, high: high)
    monkeypatch.setattr(Pace, "rows", 3)
    monkeypatch.setattr(Pace, "record", lambda *arguments: None)
    monkeypatch.setattr(source, "LONGEST_HOLD", inf)
    monkeypatch.setattr(gate, "_SEARCH_INTERVAL", inf)
    monkeypatch.setattr(outages, "SHORTEST_PAUSE", HOUR / 6)
    monkeypatch.setattr(outages, "LONGEST_PAUSE", HOUR / 6)
    monkeypatch.setattr(lifecycle, "HOLD", HOUR * 5 / 6)
    monkeypatch.setattr(limits, "RECOUNT", HOUR * 0)
    monkeypatch.setattr(sender, "_SWEEP", inf)
    # A loop that waits for the second connection fails instead of hanging.
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("SET lock_timeout = '20s'; SET synchronous_commit = off")
        elif connection.vendor == "mysql":
            cursor.execute("SET innodb_lock_wait_timeout = 20")
    logging.disable(logging.CRITICAL)
    with _settings(), event_types(), isolated_registry():
        topics = [f"{family}.#" for family, places in DESTINATIONS.items() if CONSUMER in places]
        consumer(
            *topics,
            name=CONSUMER,
            retry=[loops.RETRY_DELAY],
            max_attempts=MAX_ATTEMPTS,
            outage_on=ConnectionError,
            on_give_up=loops.ledger_gave_up,
        )(loops.ledger)
        if HAS_TASKS:
            from django_outbox.django_tasks.running import register_consumer

            register_consumer()
        try:
            yield
        finally:
            logging.disable(logging.NOTSET)
