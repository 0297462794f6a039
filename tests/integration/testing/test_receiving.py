"""``outbox.receive()``, and what the other helpers do with the events of another service."""

import json
import os
from datetime import timedelta
from uuid import NAMESPACE_URL, uuid5

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer, process_once
from django_outbox.encryption.jwe import exported_jwk, member_kid
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.event_types import event_type
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MalformedMessage
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.testing import Outbox, ScriptedPublisher, make_message
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import STORING
from tests.support.registries import forget_event_type
from tests.testapp.models import LedgerEntry

__all__ = ["shop"]

pytestmark = pytest.mark.slow
outbox = Outbox()


@pytest.fixture(autouse=True)
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})


def declare(shop, name="ledger", **options):
    handled = []

    def handle(message):
        handled.append(message)
        LedgerEntry.objects.create(account=name, reference=str(message.id))

    shop.task(name, **options)(handle)
    return handled


@on_every_database
def test_a_cloudevent_reaches_every_matching_consumer_once_inside_a_transaction(shop):
    ledger, audit = declare(shop), []
    consumer("order.#", name="audit")(lambda message: audit.append(message))
    with transaction.atomic():
        message = outbox.receive("order.placed", {"n": 1}, source="/billing", aggregate=("o", "7"))
        outbox.receive(message)
        assert outbox.drain() == []
    for [got] in (ledger, audit):
        assert (got.id, got.source, got.aggregate_id) == (message.id, "/billing", "7")
        assert got.payload == {"n": 1}


@pytest.mark.parametrize("options", [{}, {"twice": True}, {"publisher": ScriptedPublisher()}])
def test_a_celery_message_reaches_only_its_task(shop, options):
    ledger = declare(shop)
    plain = declare(shop, "tasks.plain", topics=(), consumer_name="plain")
    outbox.receive("order.placed", {}, task="tasks.plain")
    outbox.drain(**options)
    assert [each.source for each in plain] == ["/another-service"]
    assert ledger == []


def test_the_assertions_see_only_the_projects_own_events(shop):
    shop.task()(lambda message: enqueue("receipt.printed", {}))
    outbox.receive("order.placed", {})
    outbox.assert_nothing_enqueued()
    with pytest.raises(AssertionError, match="Nothing was enqueued"):
        outbox.assert_enqueued("order.placed")
    assert [each.topic for each in outbox.drain()] == ["receipt.printed"]
    assert outbox.messages == [outbox.assert_enqueued("#", count=1)]


def test_a_failure_fails_the_test_and_its_retry_waits_for_make_due(shop):
    attempts = []

    @shop.task()
    def fail_once(message):
        attempts.append(message.attempt)
        if len(attempts) == 1:
            raise ZeroDivisionError

    outbox.receive("order.placed", {})
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        outbox.drain()
    outbox.drain()
    assert attempts == [1]
    outbox.make_due()
    outbox.drain()
    assert attempts == [1, 2]


def test_an_event_without_a_consumer_fails_the_test_and_waits(shop):
    outbox.receive("order.placed", {})
    with pytest.raises(AssertionError, match="no consumer handles"):
        outbox.drain()
    handled = declare(shop)
    outbox.drain()
    assert len(handled) == 1


@pytest.mark.parametrize(
    ("option", "calls"),
    [("twice", [0, 1]), ("out_of_order", [1, 0]), ("failing_first", [0, 1, 0, 1])],
)
def test_delivery_problems_are_simulated(shop, option, calls):
    handled = declare(shop)
    for number in range(2):
        outbox.receive("order.placed", number, aggregate=("order", "7"))
    outbox.drain(**{option: True})
    assert [each.payload for each in handled] == calls
    assert LedgerEntry.objects.count() == 2
    assert not Delivery.objects.open().exists()


def test_a_late_event_is_older(shop):
    handled = declare(shop)
    message = outbox.receive("order.placed", {})
    outbox.drain(late=timedelta(days=1))
    assert [each.created_at for each in handled] == [message.created_at - timedelta(days=1)]


@pytest.mark.parametrize("has_imported_key", [True, False])
def test_personal_fields_are_stored_encrypted(
    shop, settings, request, monkeypatch, has_imported_key
):
    schema = {"type": "object", "properties": {"name": {"x-gdpr-sensitive": True}}}
    event_type("order.placed")(type("Placed", (), {"schema": schema}))
    request.addfinalizer(lambda: forget_event_type("order.placed", 1))
    if has_imported_key:
        key = exported_jwk(
            Keyring.of("default", [Key.of("theirs", os.urandom(32))]), "order.placed"
        )
        monkeypatch.setenv("ORDER_KEYS", json.dumps(key))
        settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {"order.placed": "ORDER_KEYS"}}
    handled = declare(shop)
    outbox.receive("order.placed", {"name": "Ada"}, message_id=uuid5(NAMESPACE_URL, "7"))
    row = OutboxMessage.objects.get()
    assert (member_kid(row.payload["name"]["$jwe"]) == "theirs") is has_imported_key
    process_once("ledger", make_message(row))
    outbox.drain()
    assert [each.payload for each in handled] == [{"name": "Ada"}]


def test_mistakes_are_refused(shop, outbox_settings):
    with pytest.raises(LookupError, match="misspelt"):
        outbox.receive("order.placed", {}, task="misspelt")
    with pytest.raises(MalformedMessage):
        outbox.receive(make_message("order.placed", "x" * 5_000_000))
    with pytest.raises(TypeError):
        outbox.receive(make_message("order.placed", {}), source="/billing")
    with pytest.raises(TypeError):
        make_message(OutboxMessage(), source="/billing")
    outbox_settings(CELERY={"APP": PATH})
    with pytest.raises(ImproperlyConfiguredOutbox, match="RECEIVE_FROM"):
        outbox.receive("order.placed", {})
    assert not OutboxMessage.objects.exists()
