"""A verified webhook is stored once, and reaches exactly the consumers that ask for it."""

import io
import json
import logging
from dataclasses import replace
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings as django_settings
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.utils import timezone
from prometheus_client import CollectorRegistry

from django_outbox import conf, enqueue
from django_outbox.consumers import consumer
from django_outbox.contrib.prometheus import ProcessMetrics
from django_outbox.exceptions import NoRoute
from django_outbox.messages.routing import EVENT_KINDS
from django_outbox.models import Delivery, Destination, OutboxMessage
from django_outbox.operations.prune import prune
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from django_outbox.signals import webhook_received
from django_outbox.testing import Outbox
from django_outbox.webhooks.incoming import IncomingWebhook, webhook_view
from django_outbox.webhooks.incoming.testing import post_webhook
from django_outbox.webhooks.models import ReceivedWebhook
from tests.integration.incoming_webhooks.conftest import SENDERS
from tests.support.databases import needs_postgresql, on_every_database, on_postgresql
from tests.support.ports import free_port
from tests.support.rows import rewind
from tests.support.tenants import HOOK, active, tenant
from tests.support.threads import Worker

rows = OutboxMessage.objects.order_by("id")


def run(*words):
    call_command(*words, stdout=io.StringIO(), stderr=io.StringIO())


def work():
    run("outbox_relay", "--once")
    run("outbox_consume", "--once")


@on_every_database
def test_each_senders_event_is_handled_once(client, handled, caplog):
    caplog.set_level(logging.DEBUG, "django_outbox")
    for sender in [*SENDERS, *SENDERS]:
        shop = {"X-Shopify-Shop-Domain": "lovelace.example", "Cookie": "a=b"}
        response = post_webhook(
            client, f"/{sender}/", "orders.paid", {"name": "Lovelace"}, event_id="7", headers=shop
        )
        assert response.status_code == 200
    work()
    assert [(each.sender, each.topic, each.event_id, each.payload["name"]) for each in handled] == [
        (sender, f"incoming-webhook.{sender}.orders.paid", "7", "Lovelace") for sender in SENDERS
    ]
    assert all(isinstance(each, IncomingWebhook) for each in handled)
    assert handled[-1].request_headers["x-shopify-shop-domain"] == "lovelace.example"
    assert "cookie" not in handled[-1].request_headers
    assert "ovelace" not in f"{list(rows.values())} {caplog.text} {handled}"
    assert locmem.outbox == []


@needs_postgresql
def test_a_webhook_whose_row_id_is_taken_is_no_duplicate(client):
    post_webhook(client, "/stripe/", "a", event_id="1")
    rewind(ReceivedWebhook)
    client.raise_request_exception = False
    assert post_webhook(client, "/stripe/", "a", event_id="2").status_code >= 500
    assert post_webhook(client, "/stripe/", "a", event_id="2").content == b"stored"


@on_every_database
def test_simultaneous_duplicates_store_one_message(client):
    workers = [
        Worker(lambda: post_webhook(Client(), "/stripe/", "a", event_id="1")) for _ in range(5)
    ]
    assert sorted(each.result().content for each in workers) == [*[b"duplicate"] * 4, b"stored"]
    assert rows.count() == 1


@pytest.mark.slow
def test_consumers_retry_and_die_separately(client, handled):
    attempts = []

    @consumer("incoming-webhook.stripe.invoice.*", name="failing", max_attempts=2, retry=[3600])
    def failing(message):
        attempts.append(message.attempt)
        enqueue("invoice.booked", {})
        raise KeyError

    post_webhook(client, "/stripe/", "invoice.paid")
    work()
    Delivery.objects.update(available_at=timezone.now() - timedelta(hours=1))
    work()
    assert (attempts, len(handled), rows.count()) == ([1, 2], 1, 1)
    assert dict(Delivery.objects.values_list("destination__name", "status")) == {
        "all-webhooks": "done",
        "failing": "dead",
    }


def test_a_batch_consumer_gets_webhooks_and_its_events_name_their_cause(client):
    seen = []
    consumer("incoming-webhook.stripe.#", name="batch", batch=10)(lambda batch: seen.extend(batch))
    consumer("incoming-webhook.stripe.a", name="one")(lambda message: enqueue("x.y", {}))
    for event_type in "ab":
        post_webhook(client, "/stripe/", event_type, event_id=f"evt_{event_type}")
    work()
    assert [each.event_id for each in seen] == ["evt_a", "evt_b"]
    assert (rows.last().causation_id, rows.last().correlation_id) == (
        str(rows.first().message_id),
        "evt_a",
    )


@pytest.mark.parametrize("backend", ["local.LocalPublisher", "database.DatabasePublisher"])
def test_catch_alls_get_no_webhook_and_an_unwanted_one_is_no_failure(
    client, outbox_settings, backend
):
    outbox_settings(PUBLISHERS={"default": {"BACKEND": f"django_outbox.publishers.{backend}"}})
    seen = []
    consumer("#", "*.stripe.#", name="audit")(lambda message: seen.append(message.topic))
    run("outbox_consume", "--once")
    post_webhook(client, "/stripe/", "invoice.paid")
    with transaction.atomic():
        enqueue("invoice.paid", {})
    work()
    assert seen == ["invoice.paid"]
    assert rows.published().count() == 2
    assert Destination.objects.exists() is backend.startswith("database")


def test_neither_an_older_relay_nor_debezium_nor_enqueue_touches_the_topics(
    client, outbox_settings
):
    post_webhook(client, "/stripe/", "a")
    current = conf.outbox_settings()
    assert (
        Relay(settings=replace(current, routes=current.routes.of_kind(*EVENT_KINDS)))
        .drain()
        .claimed
        == 0
    )
    outbox_settings(ROUTES=[("#", {"published_by": "debezium"})])
    post_webhook(client, "/stripe/", "a")
    assert [(row.kind, row.status) for row in rows.all()] == [("incoming_webhook", "pending")] * 2
    with transaction.atomic(), pytest.raises(NoRoute):
        enqueue("incoming-webhook.stripe.a", {})


@pytest.mark.slow
@on_every_database
def test_any_valid_json_is_accepted(client, handled, outbox_settings):
    outbox_settings(REQUIRE_EVENT_TYPES=True)
    bodies = [
        r'{"id": "\u0000\ud800", "type": "\u0000\ud800 é", "a": "\u0000 \udc00 😀"}',
        json.dumps({"id": "x" * 5000, "type": "y" * 5000}),
        '{"type": "..django-task.#", "content": {"$jwe": "a.b.c.d.e"}, "a": 1, "a": 2}',
        '{"id": {}, "type": [1], "n": 1e999}',
        '{"id": 5, "n": %s}' % ("9" * 5000),
        "[" * 300 + "]" * 300,
        "[" * 100_000 + "]" * 100_000,
        "null",
        json.dumps({"text": "x" * 3_000_000}),
    ]
    for body in [*bodies, "\ufeff{}"]:
        assert post_webhook(client, "/stripe/", "", body.encode()).content == b"stored"
    work()
    assert [each.body for each in handled] == [*bodies, "{}"]
    assert all(each.topic.startswith("incoming-webhook.stripe.") for each in handled)
    assert handled[0].payload == json.loads(bodies[0])
    assert handled[4].payload["n"] > 0


@pytest.mark.parametrize("body", [b"", b"<xml/>", b'"\xff"'])
def test_a_signed_body_that_is_not_json_is_refused(client, body):
    assert post_webhook(client, "/shopify/", "a", body).status_code == 400
    assert not rows.exists()


def test_an_oversized_body_is_refused_unread(client, configure):
    configure(MAX_BYTES=100)
    assert post_webhook(client, "/github/", "a", b'"%b"' % (b"x" * 98)).status_code == 200
    request = RequestFactory().post("/", b"x" * 101, "application/json")
    assert webhook_view("github")(request).status_code == 413
    assert len(request.read()) == 101
    request = RequestFactory().post("/", b"x" * 101, "application/json")
    del request.META["CONTENT_LENGTH"]  # as for a chunked body under ASGI
    assert webhook_view("github")(request).status_code == 413


def test_a_failure_between_the_two_writes_remembers_no_id(client):
    def failing(execute, sql, *args):
        if "INSERT" in sql and OutboxMessage._meta.db_table in sql:
            raise OperationalError
        return execute(sql, *args)

    with connection.execute_wrapper(failing):
        assert post_webhook(client, "/stripe/", "a", event_id="1").status_code == 503
    assert post_webhook(client, "/stripe/", "a", event_id="1").content == b"stored"


@on_postgresql
def test_an_outage_gets_503_even_with_atomic_requests(client, monkeypatch):
    outcomes = []

    def record(name, outcome, **kwargs):
        outcomes.append((name, outcome))

    webhook_received.connect(record)
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)
    with monkeypatch.context() as down:
        connection.close()
        down.setitem(connection.settings_dict, "HOST", "127.0.0.1")
        down.setitem(connection.settings_dict, "PORT", free_port())
        assert post_webhook(client, "/stripe/", "a").status_code == 503
        assert post_webhook(client, "/stripe/", "a", secret="wrong").status_code == 401
    assert post_webhook(client, "/stripe/", "a").status_code == 200
    assert outcomes == [("stripe", each) for each in ("unavailable", "bad_signature", "stored")]


def test_requests_are_counted_by_outcome(client, configure):
    registry = CollectorRegistry()
    metrics = ProcessMetrics(registry)
    metrics.connect()
    configure(MAX_BYTES=1)
    try:
        post_webhook(client, "/stripe/", "a")
        labels = {"sender": "stripe", "outcome": "too_large"}
        assert registry.get_sample_value("django_outbox_webhooks_received_total", labels) == 1
    finally:
        metrics.disconnect()


def test_it_works_under_asgi(client):
    async def post():
        return await post_webhook(AsyncClient(enforce_csrf_checks=True), "/standard/", "a")

    assert async_to_sync(post)().status_code == 200
    assert rows.count() == 1


@pytest.mark.parametrize(
    "filters", [["--topic", "incoming-webhook.stripe.#"], ["--all"], ["--since", "2h"]]
)
def test_a_new_consumer_can_be_given_earlier_webhooks(client, filters):
    post_webhook(client, "/stripe/", "a", event_id="1")
    run("outbox_relay", "--once")
    seen = []
    consumer("incoming-webhook.stripe.a", name="late")(
        lambda message: seen.append(message.event_id)
    )
    for _ in range(2):
        run("outbox_replay", *filters, "--consumer", "late")
        work()
        assert seen == ["1"]


def test_a_web_process_stores_no_renamed_consumer_and_loses_no_webhook(client, outside_tests):
    Destination.objects.create(
        kind="consumer", name="former", patterns=["incoming-webhook.stripe.a"]
    )
    consumer("incoming-webhook.stripe.*", name="renamed")(print)
    assert post_webhook(client, "/stripe/", "a", event_id="1").status_code == 200
    client.raise_request_exception = False
    assert post_webhook(client, "/stripe/", "b", event_id="2").status_code >= 500
    run("outbox_relay", "--once")
    assert Delivery.objects.get().destination == Destination.objects.get(kind="consumer")


def test_ids_outlive_their_messages_and_are_then_pruned(client):
    post_webhook(client, "/stripe/", "a", event_id="1")
    assert ReceivedWebhook.objects.get().expires_at > timezone.now() + timedelta(days=30)
    run("outbox_relay", "--once")
    rows.update(published_at=timezone.now() - timedelta(days=8))
    assert prune().published == 1
    assert post_webhook(client, "/stripe/", "a", event_id="1").content == b"duplicate"
    ReceivedWebhook.objects.update(expires_at=timezone.now() - timedelta(hours=1))
    prune()
    assert not ReceivedWebhook.objects.exists()


@pytest.mark.slow
def test_key_rotation_covers_a_webhook_that_waits_for_its_consumer(client, handled):
    def keyring(entries):
        return override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": {"default": entries}})

    old = django_settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"]
    new = "hooks:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
    post_webhook(client, "/stripe/", "a")
    run("outbox_relay", "--once")
    with keyring(f"{new},{old.replace('primary', 'retired')}"):
        run("outbox_reencrypt", "--database", "default")
    with keyring(new):
        work()
    assert len(handled) == 1


@pytest.mark.parametrize("finish", [work, lambda: Outbox().drain(twice=True)])
def test_tenants_may_receive_equal_ids(client, settings, finish):
    settings.OUTBOX_TENANTS = HOOK
    seen = []
    consumer("incoming-webhook.#", name="all")(lambda message: seen.append(active.get()))
    for name in ("acme", "beta", "acme", None):
        with tenant(name):
            post_webhook(client, "/stripe/", "a", event_id="1", headers={"outbox-tenant": "beta"})
    finish()
    assert sorted(seen, key=str) == [None, "acme", "beta"]
