"""Diagnoses, metrics, pruning, erasure, and capturing webhooks in tests."""

import re
from contextlib import closing
from datetime import timedelta
from importlib import import_module
from types import SimpleNamespace

import pytest
from django.apps import apps
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.urls import reverse
from django.utils import timezone
from prometheus_client import CollectorRegistry
from standardwebhooks import Webhook

from django_outbox import webhooks
from django_outbox.contrib import prometheus
from django_outbox.models import ConsumerProcess, Delivery, Destination, OutboxMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import Outbox
from django_outbox.webhooks.models import Attempt, Endpoint
from django_outbox.webhooks.outgoing.sender import Sender
from tests.support.databases import on_every_database
from tests.support.threads import Worker, wait_until
from tests.support.webhooks import OUTBOX, place, send

pytestmark = pytest.mark.slow


def ago(**duration):
    return timezone.now() - timedelta(**duration)


def problems():
    return [each.code for each in diagnose(collect_status()) if each.code != "no_relay"]


@on_every_database
def test_a_missing_or_slow_sender_is_diagnosed(endpoint):
    endpoint(), place(), Relay().drain()
    assert problems() == []
    Destination.objects.update(due_at=ago(hours=1))
    assert problems() == ["no_webhook_sender"]
    Destination.objects.update(not_before=ago(seconds=1))
    assert problems() == []
    Delivery.objects.update(available_at=ago(hours=1))
    assert problems() == ["webhooks_behind"]
    send()
    assert problems() == []


def test_a_sender_has_a_heartbeat_and_is_reported_if_it_is_killed(endpoint):
    def senders():
        return [row.attached for row in collect_status().flow]

    endpoint()
    with closing(StopFlag()) as stop:
        thread = Worker(lambda: Sender().run(stop))
        try:
            wait_until(lambda: senders() == [1], "the sender is seen", every=0.1)
        finally:
            stop.set()
            thread.result()
    assert (senders(), problems()) == ([0], [])
    ConsumerProcess.objects.update(stopped_at=None, seen_at=ago(minutes=2))
    assert problems() == ["webhook_sender_missing"]
    place(), Relay().drain()
    Destination.objects.update(due_at=ago(minutes=1))
    assert problems() == ["no_webhook_sender"]


@on_every_database
def test_all_endpoints_share_one_row_of_the_flow(endpoint, receiver, client):
    receiver.answers = {"/failing": 500}
    endpoint(), endpoint("/other"), endpoint("/failing")
    place(), send()
    place(), Relay().drain()
    Delivery.objects.filter(pk=Delivery.objects.latest("pk").pk).update(status="dead")
    client.force_login(User.objects.create(is_staff=True, is_superuser=True))

    page = client.get(reverse("admin:django_outbox_outboxmessage_dashboard"))

    [row] = [each.flow for each in page.context["steps"] if each.flow]
    assert (row.kind, row.name) == ("outgoing", "webhooks")
    assert [each.number for each in (row.backlog, row.retrying, row.dead)] == [2, 1, 1]
    assert (row.handled_per_minute, row.failed_per_minute) == (2, 1)


def test_the_links_in_the_row_of_the_flow_have_targets(endpoint, receiver, client):
    receiver.answers = {"/": 500}
    endpoint(), place(), send()
    client.force_login(User.objects.create(is_staff=True, is_superuser=True))
    page = client.get(reverse("admin:django_outbox_outboxmessage_dashboard")).text
    row = page.partition('data-step="outgoing webhooks"')[2].partition("</tr>")[0]

    links = dict(re.findall(r'data-label="(Workers|Failed per minute)"><a href="(.*?)"', row))

    assert links == {
        "Workers": reverse("admin:django_outbox_consumerprocess_changelist"),
        "Failed per minute": reverse("admin:django_outbox_webhooks_attempt_changelist"),
    }


def test_the_dashboard_links_to_the_endpoints_that_get_nothing(endpoint, receiver, client):
    receiver.answers = {"/gone": 410, "/failing": 500}
    gone, failing, paused, unreadable = map(endpoint, ("/gone", "/failing", "/paused", "/"))
    webhooks.pause_endpoint(paused)
    Endpoint.objects.filter(pk=failing.pk).update(failures=1, failing_since=ago(hours=1))
    place(), send(), send()
    Endpoint.objects.filter(pk=unreadable.pk).update(last_cause="unreadable")
    client.force_login(User.objects.create(is_staff=True, is_superuser=True))

    page = client.get(reverse("admin:django_outbox_outboxmessage_dashboard"))

    linked = {
        each.diagnosis.code.removeprefix("webhook_endpoints_"): list(
            client.get(url).context["cl"].result_list
        )
        for each in page.context["problems"]
        if each.diagnosis.code != "no_relay"
        for _label, url in each.links
    }
    assert linked == {
        "unreadable": [unreadable],
        "failing": [failing],
        "disabled": [gone],
        "paused": [paused],
    }
    place(), send()
    assert "webhook_endpoints_unreadable" not in problems()


def test_a_reworded_error_does_not_change_whether_an_endpoint_is_unreadable(endpoint):
    broken = endpoint()
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE {Endpoint._meta.db_table} SET url = secret")
    place(), send()
    Endpoint.objects.update(last_error="in other words")
    assert "webhook_endpoints_unreadable" in problems()
    Endpoint.objects.filter(pk=broken.pk).update(last_cause="", last_error="unreadable")
    assert "webhook_endpoints_unreadable" not in problems()


@pytest.mark.parametrize("text", ["in other words", ""])
def test_a_success_at_a_new_url_clears_the_last_error_whatever_it_says(endpoint, receiver, text):
    receiver.answers["/old"] = 500
    moved = endpoint("/old")
    place(), send()
    Endpoint.objects.update(last_error=text)
    webhooks.update_endpoint(moved, url=moved.url.replace("/old", "/new"))
    assert Endpoint.objects.get().last_cause == "request_failed"
    assert send() == 1
    assert Endpoint.objects.values_list("last_cause", "last_error").get() == ("", "")


@on_every_database
def test_the_upgrade_gives_each_endpoints_error_a_cause(endpoint, monkeypatch):
    for error in ("HTTP 500", "", "unreadable", "timeout"):
        Endpoint.objects.filter(pk=endpoint().pk).update(last_error=error)
    migration = import_module("django_outbox.webhooks.migrations.0006_causes_of_errors")
    monkeypatch.setattr(migration, "BATCH", 1)
    for _ in range(2):
        migration.give_causes(apps, SimpleNamespace(connection=connection))
    causes = Endpoint.objects.order_by("pk").values_list("last_cause", flat=True)
    assert list(causes) == ["request_failed", "", "unreadable", "request_failed"]


def test_metrics_count_requests_and_endpoints(endpoint, receiver):
    receiver.answers["/gone"] = 410
    endpoint(), endpoint("/gone"), place()
    registry = CollectorRegistry()
    prometheus.install(registry)
    try:
        send()
        value = registry.get_sample_value
        for outcome in ("succeeded", "status"):
            labels = {"topic": "order.placed", "outcome": outcome}
            assert value("django_outbox_webhook_attempts_total", labels) == 1
            assert value("django_outbox_webhook_seconds_count", {"outcome": outcome}) == 1
        assert value("django_outbox_webhook_endpoints", {"state": "disabled"}) == 1
    finally:
        prometheus.uninstall(registry)


@on_every_database
def test_missed_events_and_attempts_have_a_retention_of_their_own(endpoint, receiver, configure):
    configure(HEALTH_EVENTS=False)
    receiver.answers["/"] = 410
    made, expired, kept = endpoint(), place(), place()
    send()
    OutboxMessage.objects.update(published_at=ago(days=40))
    Delivery.objects.update(finished_at=ago(days=29))
    assert sum(prune().others.values()) == 0
    Delivery.objects.filter(message_id=expired).update(finished_at=ago(days=31))
    Attempt.objects.update(started_at=ago(days=8))

    pruned = prune().others
    prune()

    assert (pruned["webhook_attempts"], pruned["missed_webhooks"]) == (1, 1)
    assert OutboxMessage.objects.get().message_id == kept
    webhooks.resume_endpoint(made)
    assert webhooks.replay_events(made) == 1


@on_every_database
@pytest.mark.parametrize("has_consumers", [False, True])
def test_drain_captures_webhooks_without_sending(
    endpoint, receiver, outbox_settings, has_consumers
):
    if has_consumers:
        database = {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}
        outbox_settings(
            PUBLISHERS={**OUTBOX["PUBLISHERS"], "database": database},
            ROUTES=[("#", {"publisher": ["database", "default"]})],
        )
    outbox = Outbox()
    outbox.clear()
    with transaction.atomic():
        made, paused, disabled = endpoint(ordered=True, rate_limit=0.01), endpoint(), endpoint()
        webhooks.pause_endpoint(paused), webhooks.disable_endpoint(disabled), endpoint(owner="b")
        for n in range(3):
            place(n=n, aggregate=("order", "1"))

        outbox.drain(twice=True), outbox.drain()

        assert [(each.endpoint_id, each.data["n"]) for each in outbox.webhooks] == [
            (made.pk, n) for n in range(3)
        ]
        first = outbox.webhooks[0]
        assert Webhook(made.secret).verify(first.body, first.headers)["type"] == first.topic
        webhooks.resume_endpoint(paused), webhooks.send_test_event(made), outbox.drain()
        assert len(outbox.webhooks) == 7
    assert receiver.connections == 0
    outbox.clear()
    assert outbox.webhooks == []
