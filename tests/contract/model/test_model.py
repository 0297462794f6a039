"""Random sequences of everything that touches a delivery, against the model in ``reference.py``.

By default, a few seeded sequences run. After you change how deliveries work, run more::

    TEST_SEQUENCES=2000 TEST_SEED=1 pytest tests/contract/model -k "together and postgresql" --timeout 0
"""

import logging
import os
from math import inf

import pytest
from django.db import connection
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries import gate, source
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.lifecycle import Lifecycle
from django_outbox.webhooks.outgoing import sender
from tests.conftest import EVERY_DATABASE
from tests.contract.model import loops
from tests.contract.model.machine import HAS_TASKS, HOUR, Outbox
from tests.contract.model.reference import BROKER, CONSUMER
from tests.support.webhooks import LOOPBACK, event_types

SEQUENCES = int(os.environ.get("TEST_SEQUENCES", "6"))
SEED = int(os.environ.get("TEST_SEED", "0"))


@pytest.fixture(autouse=True)
def project(database, settings, outbox_settings, monkeypatch):
    retries = {"MAX_ATTEMPTS": 100, "BACKOFF_BASE": 600, "BACKOFF_CAP": 600}
    outbox_settings(
        PUBLISHERS={
            "default": {"BACKEND": DATABASE_PUBLISHER},
            BROKER: {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"},
            "webhooks": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"},
        },
        ROUTES=[("order.#", {"publisher": ["default", BROKER, "webhooks"]}), ("#", {})],
        LEASE=HOUR / 2,
        CONSUMERS=retries,
        RETENTION={"published": HOUR / 2, "discarded": HOUR / 2},
    )
    settings.OUTBOX_WEBHOOKS = {**LOOPBACK, "RETRY_DELAYS": [loops.RETRY_DELAY]}
    # Real time must not decide anything, or a sequence could not be repeated.
    monkeypatch.setattr(Pace, "rows", 3)
    monkeypatch.setattr(Pace, "record", lambda *arguments: None)
    monkeypatch.setattr(source, "LONGEST_HOLD", inf)
    monkeypatch.setattr(gate, "_SEARCH_INTERVAL", inf)
    monkeypatch.setattr(sender, "_SWEEP", inf)
    # A loop that waits for the second connection fails instead of hanging.
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("SET lock_timeout = '20s'; SET synchronous_commit = off")
        elif connection.vendor == "mysql":
            cursor.execute("SET innodb_lock_wait_timeout = 20")
    logging.disable(logging.CRITICAL)
    with event_types(), isolated_registry():
        consumer("order.#", name=CONSUMER, retry=[loops.RETRY_DELAY], max_attempts=100)(
            loops.ledger
        )
        if HAS_TASKS:
            from django_outbox.django_tasks.running import register_consumer

            backend = "django_outbox.django_tasks.OutboxBackend"
            settings.TASKS = {"default": {"BACKEND": backend}}
            register_consumer()
        yield
    logging.disable(logging.NOTSET)


def explore(sequences, *, shrinks):
    limits = settings(
        max_examples=sequences,
        stateful_step_count=25,
        database=None,
        deadline=None,
        phases=[Phase.generate, *[Phase.shrink] * shrinks],
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
    )
    run_state_machine_as_test(seed(SEED)(lambda: Outbox()), settings=limits)


@pytest.mark.parametrize("database", EVERY_DATABASE, indirect=True)
def test_the_features_keep_their_promises_together():
    explore(SEQUENCES, shrinks="TEST_SHRINK" in os.environ)


def sender_starts_nothing(monkeypatch):
    start = gate.DeliveryGate.start

    def start_unless_webhook(self, deliveries, *, is_counted=True):
        return start(self, deliveries) if is_counted else deliveries

    monkeypatch.setattr(gate.DeliveryGate, "start", start_unless_webhook)


def locked_rows_count_as_restored(monkeypatch):
    restore, create = Lifecycle.restore, gate.DeliveryGate.__init__

    def without_search(self, *arguments):
        create(self, *arguments)
        self._searches_at = inf

    monkeypatch.setattr(gate.DeliveryGate, "__init__", without_search)
    monkeypatch.setattr(
        Lifecycle, "restore", lambda *arguments: restore(*arguments)._replace(is_complete=True)
    )


def claims_ignore_a_stop(monkeypatch):
    monkeypatch.setattr(source.DatabaseSource, "_end_stopped", lambda self, held: None)


@pytest.mark.deep
@pytest.mark.timeout(0)
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("fault", "violation"),
    [
        (sender_starts_nothing, "cancelled|dropped after"),
        (locked_rows_count_as_restored, "was lost"),
    ],
)
def test_the_model_finds_a_fault_that_is_put_back(fault, violation, monkeypatch):
    fault(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        explore(2000, shrinks=False)


def webhook_is_cancelled_while_it_is_sent(machine):
    machine.enqueue("order.placed", None, 1)
    machine.run_until_idle("relay", loops.SUCCEED)
    machine.step(("sender", 0), loops.SUCCEED, 2)
    machine.cancel(0)


def topic_is_resumed_during_a_request(machine):
    machine.begin("order.placed", None, {"topic": "order.#"}, ["worker"], holds=True)


def stopped_handler_fails_by_itself(machine):
    machine.enqueue("order.placed", None, 1)
    machine.run_until_idle("relay", loops.SUCCEED)
    machine.step(("worker", 0), loops.FAIL, 2)
    machine.stop(0, prefers_running=True)
    machine.step(("worker", 0), loops.FAIL, 1)


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("fault", "sequence", "violation"),
    [
        (sender_starts_nothing, webhook_is_cancelled_while_it_is_sent, "was cancelled"),
        (locked_rows_count_as_restored, topic_is_resumed_during_a_request, "was lost"),
        (claims_ignore_a_stop, stopped_handler_fails_by_itself, "ran again"),
    ],
)
def test_the_reference_notices_a_fault_that_is_put_back(fault, sequence, violation, monkeypatch):
    def run():
        machine = Outbox()
        try:
            sequence(machine)
        finally:
            machine.teardown()

    run()
    fault(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        run()
