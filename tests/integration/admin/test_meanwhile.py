"""Workers and other operators carry on between a preview and its confirmation."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.admin import choosing, delivery_actions
from django_outbox.models import AuditEntry, Delivery, OutboxMessage
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, make
from tests.integration.admin.previews import (
    confirm,
    handle,
    matching,
    retry_later,
    statuses,
    ticked,
    told,
)
from tests.support.databases import on_every_database
from tests.support.stored_calls import run
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

pytestmark = pytest.mark.slow

TOO_LATE = "Contrary to the preview, the discard came too late for some consumers."


@pytest.fixture
def client(database, outbox_settings, browse):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("points"), consumer("warehouse")):
        yield browse("view", "requeue", "discard", "replay")


def start(name):
    later = timezone.now() + timedelta(hours=1)
    to(name).update(is_running=True, lease_expires_at=later)


@on_every_database
@pytest.mark.parametrize("where", ["ticked", "all", "consumer"])
@pytest.mark.parametrize("fate", ["Already handled by", "Is running now for"])
def test_a_discard_names_the_consumer_that_was_faster(client, where, fate):
    [event] = publish(1)
    retry_later(to("warehouse"))
    if where == "ticked":
        page = ticked(client, "discard", "?state=waiting", event)
    elif where == "all":
        page = matching(client, "discard", "?state=waiting")
    else:
        form = {"kind": "consumer", "name": "warehouse", "state": "retrying", "everything": "1"}
        page = client.post(f"{LIST}deliveries/discard/", form)
    (handle if fate == "Already handled by" else start)("warehouse")
    warning = f"{TOO_LATE} {fate}: warehouse (1)."
    assert confirm(client, page).endswith(warning)
    assert AuditEntry.objects.get().details == warning


def test_a_discard_does_not_warn_of_what_its_preview_has_said(client):
    [event] = publish(1)
    retry_later(to("points"))
    handle("warehouse")
    assert confirm(client, ticked(client, "discard", "", event)) == "1 message discarded."
    [event] = publish(2)
    retry_later(to("points").filter(status="pending"))
    page = ticked(client, "discard", "?state=retrying", event)
    handle("warehouse")
    assert confirm(client, page) == "1 message discarded."


def test_a_discard_names_the_consumer_of_an_event_that_was_published_meanwhile(client):
    with transaction.atomic():
        event = enqueue("order.placed", {})
    page = ticked(client, "discard", "", event)
    Relay().drain()
    handle("points")
    said = confirm(client, page)
    assert said == f"1 message discarded. {TOO_LATE} Already handled by: points (1)."
    assert statuses("warehouse") == ["discarded"]


@on_every_database
def test_a_discard_names_the_queue_that_has_got_an_event_meanwhile(
    database, outbox_settings, browse
):
    sending = {"APP": "tests.support.celery_shop:no_app", "SEND_TO": {"audit": ["order.*"]}}
    outbox_settings(CELERY=sending)
    operator = browse("view", "discard")
    sent, _other = (make("pending", topic="order.placed") for _ in range(2))
    page = matching(operator, "discard", "?state=waiting")
    later = timezone.now() + timedelta(seconds=1)
    OutboxMessage.objects.filter(pk=sent.pk).update(status="published", published_at=later)
    said = confirm(operator, page)
    assert f"{TOO_LATE} Already sent to: the consumers behind “audit” (1)" in said


@pytest.mark.parametrize("where", ["all", "consumer"])
def test_a_discard_of_very_many_takes_only_what_it_has_counted(client, monkeypatch, where):
    for module in (choosing, delivery_actions):
        monkeypatch.setattr(module, "REMEMBERED", 1)
    publish(1, 2, 3)
    first, joining, last = (to("points").filter(pk=each.pk) for each in to("points"))
    retry_later(first | last)
    if where == "all":
        page = matching(client, "discard", "?state=retrying")
    else:
        form = {"kind": "consumer", "name": "points", "state": "retrying", "everything": "1"}
        page = client.post(f"{LIST}deliveries/discard/", form)
    retry_later(joining)
    assert confirm(client, page).startswith("2 messages")
    assert statuses("points") == ["discarded", "pending", "discarded"]


@pytest.mark.parametrize("packed", ["x", "é", "eJw=", "eJyrAAAAeQB5"])
def test_a_damaged_list_of_very_many_is_refused(client, packed):
    form = {"filters": "state=dead", "packed": packed, "confirmed": "1", "reason": "junk"}
    assert client.post(f"{LIST}act/discard/", form).status_code == 400


def test_a_discard_of_very_many_says_how_many_have_left_its_list(client, monkeypatch):
    monkeypatch.setattr(choosing, "REMEMBERED", 0)
    publish(1, 2)
    retry_later(to("points"))
    page = matching(client, "discard", "?state=retrying")
    end(to("points")[:1], "done")
    assert confirm(client, page).endswith("had left the list, and may have run: 1.")


@on_every_database
@pytest.mark.parametrize("status", ["pending", "dead"])
@pytest.mark.parametrize("others", [0, 1])
def test_a_replay_keeps_a_discard_that_is_newer_than_its_preview(client, status, others):
    events = publish(*range(1 + others))
    end(Delivery.objects.all(), status, error="KeyError")
    page = ticked(client, "replay", "", *events)
    run("outbox_discard", f"--id={events[0].message_id}", f"--status={status}", "--reason=fraud")
    said = confirm(client, page)
    assert said.startswith(f"{others} message")
    assert "Skipped: 1 message that must not reach a consumer" in said
    Relay().drain()
    assert statuses("warehouse") == ["discarded", *["pending"] * others]


@pytest.mark.parametrize("where", ["ticked", "all", "consumer"])
def test_a_restore_keeps_a_discard_that_was_repeated_since(client, where):
    again, once = publish(1, 2)
    run("outbox_discard", "--all", "--status=pending", "--consumer=warehouse")
    if where == "ticked":
        page = ticked(client, "restore", "?state=discarded", again, once)
    elif where == "all":
        page = matching(client, "restore", "?state=discarded")
    else:
        form = {"kind": "consumer", "name": "warehouse", "state": "discarded", "everything": "1"}
        page = client.post(f"{LIST}deliveries/requeue/", form)
    only = (f"--id={again.message_id}", "--consumer=warehouse")
    run("outbox_requeue", *only, "--status=discarded")
    run("outbox_discard", *only, "--status=pending")
    confirm(client, page)
    assert statuses("warehouse") == ["discarded", "pending"]


def test_a_restore_of_very_many_keeps_a_newer_discard(client, monkeypatch):
    monkeypatch.setattr(choosing, "REMEMBERED", 0)
    old, new = publish(1, 2)
    run("outbox_discard", f"--id={old.message_id}", "--status=pending")
    page = matching(client, "restore", "?state=discarded")
    run("outbox_discard", f"--id={new.message_id}", "--status=pending")
    confirm(client, page)
    assert statuses("points") == ["pending", "discarded"]


def test_a_preview_points_to_stop_for_a_running_handler(client):
    [event] = publish(1)
    start("warehouse")
    page = ticked(client, "discard", "?state=waiting", event)
    assert told(page) == {"dropped": "points (1)", "running": "warehouse (1)"}
    assert "choose Stop" in page.text
    assert "in the tab Waiting" not in page.text


def test_a_preview_explains_a_pause_and_a_consumer_in_two_lines(client):
    events = publish(1, 2)
    end(to("points")[:1], "dead")
    end(to("warehouse"), "dead")
    run("outbox_pause", "--consumer=warehouse", "--reason=stocktaking")
    page = ticked(client, "requeue", "?state=dead", *events)
    dry_run = run("outbox_requeue", *(f"--id={it.message_id}" for it in events), "--dry-run")
    for said in (page.text, dry_run):
        assert "they count different messages" in said
        assert "Paused, so nothing runs until resumed: warehouse." in said
