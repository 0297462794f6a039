"""A row, a preview and its action agree on the consumers, in the admin and in the commands."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.admin import actions, choosing, confirming
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.selected import audience
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, in_flight, make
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


@pytest.fixture
def client(database, outbox_settings, browse):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("points"), consumer("warehouse")):
        yield browse("view", "requeue", "discard", "replay")


def rows_in(client, query):
    found = client.get(LIST + query).context["cl"].result_list
    return [(each.summary.state, each.summary.errors) for each in found]


@on_every_database
def test_each_tab_shows_the_state_and_the_error_of_its_own_consumers(client):
    publish(1)
    end(to("points"), "dead", error="KeyError")
    retry_later(to("warehouse"))
    dead, retrying = (
        [("dead", ["points: KeyError"])],
        [("retrying", ["warehouse: ConnectionError"])],
    )
    assert rows_in(client, "") == dead
    assert rows_in(client, "?state=dead") == dead
    for query in ("?state=waiting", "?state=retrying", "?error=connection"):
        assert rows_in(client, query) == retrying
    for query in ("?state=handled", "?state=discarded", "?state=dead&error=connection"):
        assert rows_in(client, query) == []
    end(to("warehouse"), "done")
    assert rows_in(client, "?state=handled") == []


@on_every_database
@pytest.mark.parametrize("how", ["ticked", "all", "too many to remember"])
def test_a_discard_uses_only_the_deliveries_of_its_tab(client, monkeypatch, how):
    [event] = publish(1)
    end(to("points"), "dead")
    retry_later(to("warehouse"))
    if how == "too many to remember":
        monkeypatch.setattr(choosing, "REMEMBERED", 0)
    if how == "ticked":
        page = ticked(client, "discard", "?state=retrying", event)
    else:
        page = matching(client, "discard", "?state=retrying")
    assert told(page) == {"dropped": "warehouse (1)", "stays_dead": "points (1)"}
    assert confirm(client, page) == "1 message discarded."
    assert (statuses("points"), statuses("warehouse")) == (["dead"], ["discarded"])


def test_a_consumer_that_the_preview_has_spared_keeps_its_event(client):
    [event] = publish(1)
    retry_later(to("points"))
    page = ticked(client, "discard", "", event)
    assert told(page) == {"dropped": "points (1)", "still_runs": "warehouse (1)"}
    end(to("points"), "done")
    confirm(client, page)
    assert statuses("warehouse") == ["pending"]


@pytest.mark.parametrize("where", ["messages", "consumer"])
def test_a_counted_retry_is_discarded_although_it_has_become_due(client, where):
    publish(1)
    retry_later(to("points"))
    page = matching(client, "discard", "?state=retrying")
    if where == "consumer":
        form = {"kind": "consumer", "name": "points", "state": "retrying", "everything": "1"}
        page = client.post(f"{LIST}deliveries/discard/", form)
    assert told(page) == {"dropped": "points (1)", "still_runs": "warehouse (1)"}
    to("points").update(available_at=timezone.now() - timedelta(minutes=1))
    confirm(client, page)
    assert (statuses("points"), statuses("warehouse")) == (["discarded"], ["pending"])


def test_an_event_that_is_published_after_the_preview_is_discarded_for_all_whom_it_named(client):
    with transaction.atomic():
        event = enqueue("order.placed", {})
    page = ticked(client, "discard", "", event)
    assert told(page) == {"dropped": "points (1), warehouse (1)"}
    Relay().drain()
    retry_later(to("points"))
    assert confirm(client, page) == "1 message discarded."
    assert statuses("points") == statuses("warehouse") == ["discarded"]


@on_every_database
def test_a_discarded_replay_counts_once(client):
    events = publish(1, 2)
    end(to("points"), "dead")
    handle("warehouse")
    run("outbox_replay", "--all")
    page = ticked(client, "discard", "", *events)
    assert told(page) == {"dropped": "points (2)", "handled": "warehouse (2)"}
    assert confirm(client, page) == "2 messages discarded."
    assert statuses("points") == ["discarded"] * 2


def test_a_ticked_message_that_the_preview_skips_is_not_discarded(client):
    busy = in_flight()
    page = ticked(client, "discard", "", make(), busy)
    OutboxMessage.objects.filter(pk=busy.pk).update(lease_token=None, lease_expires_at=None)
    assert confirm(client, page).startswith("1 message discarded. 1 is in another state")


def test_counting_all_matches_leaves_out_those_that_match_later(client, monkeypatch):
    later = make("pending")
    make(), make(), make("pending")
    monkeypatch.setattr(actions, "MOST", 1)
    page = client.post(f"{LIST}act/discard/", {"filters": "?state=dead", "count_all": "1"})
    OutboxMessage.objects.filter(pk=later.pk).update(status="dead")
    assert confirm(client, page) == "2 messages discarded."


def test_a_command_does_not_call_deliveries_messages(client):
    ids = [publish(1)[0].message_id, make().message_id]
    end(Delivery.objects.all(), "dead")
    said = run("outbox_discard", *(f"--id={each}" for each in ids))
    assert "Discarded 3 messages and deliveries" in said


@pytest.fixture
def discards(client):
    """Discard one failed event of the warehouse, and then two more. The points have been given."""
    for numbers, reason in (([7], "OPS-1"), ([8, 9], "OPS-12")):
        publish(*numbers)
        end(to("warehouse").filter(status="pending"), "dead", error="KeyError")
        run("outbox_dead_letters", "--discard", "--all", "--reason", reason)
    handle("points")
    return {"discarded: OPS-1": 1, "discarded: OPS-12": 2}


@on_every_database
def test_whatever_undoes_a_discard_shows_its_reasons(client, discards):
    events = OutboxMessage.objects.all()
    form = {"kind": "consumer", "name": "warehouse", "state": "discarded", "everything": "1"}
    for page in (
        ticked(client, "restore", "", *events),
        matching(client, "restore", "?state=discarded"),
        client.post(f"{LIST}deliveries/requeue/", form),
    ):
        assert page.context["preview"].audience.discards == discards
        assert "OPS-12" in page.text
        assert told(page) == {"runs": "warehouse (3)", "handled": "points (3)"}
    _note, _number, only_the_first = page.context["preview"].discards[1]
    confirm(client, client.post(f"{LIST}deliveries/requeue/", dict(only_the_first)))
    assert statuses("warehouse") == ["pending", "discarded", "discarded"]


@pytest.mark.parametrize("options", ["", "--consumer warehouse", "--consumer warehouse --force"])
def test_no_replay_undoes_the_discard_of_a_failure(discards, options):
    line = f"outbox_replay --all {options}".split()
    assert "Will run for: warehouse" not in run(*line, "--dry-run")
    run(*line)
    Relay().drain()
    assert statuses("warehouse") == ["discarded"] * 3


def test_a_replay_in_the_admin_keeps_the_discard_of_a_failure(client, discards):
    page = ticked(client, "replay", "", *OutboxMessage.objects.all())
    assert told(page) == {"handled": "points (3)", "stays_discarded": "warehouse (3)"}
    confirm(client, page)
    Relay().drain()
    assert statuses("warehouse") == ["discarded"] * 3


def test_a_command_that_undoes_a_discard_shows_its_reasons(discards):
    line = "outbox_requeue --all --consumer warehouse --status discarded"
    said = run(*line.split(), "--dry-run")
    assert "Will run for: warehouse (3).\nAlready handled by: points (3)." in said
    for output in (said, run(*line.split())):
        assert "2 discarded: OPS-12\n1 discarded: OPS-1\n" in output


def test_a_replay_leaves_out_a_discard_before_the_first_attempt(client):
    publish(1)
    handle("points")
    run("outbox_discard", "--all", "--consumer=warehouse", "--status=pending", "--reason=fraud")
    said = run("outbox_replay", "--all", "--dry-run")
    assert "Stays discarded for: warehouse (1)." in said
    assert "fraud" not in said
    assert "Will run" not in said
    forced = run("outbox_replay", "--all", "--consumer=points", "--force", "--dry-run")
    assert "Will run for: points (1)." in forced


def test_a_dry_run_combines_the_dead_letters_of_all_consumers(client):
    publish(1)
    end(Delivery.objects.all(), "dead")
    line = ("outbox_dead_letters", "--discard", "--all", "--dry-run")
    assert "Will not run for: points (1), warehouse (1).\nSelected" in run(*line)
    assert "Stays dead for: warehouse (1)." in run(*line, "--queue", "points")


def test_a_sender_names_its_queues_and_tasks(database, outbox_settings):
    queues = {"audit": ["order.*"], "books": {"order.*": "books.record"}}
    outbox_settings(CELERY={"APP": "tests.support.celery_shop:no_app", "SEND_TO": queues})
    make(topic="order.placed")
    said = run("outbox_requeue", "--all", "--dry-run")
    assert "Will run for: books.record (1), the consumers behind “audit” (1)" in said
    make("published", topic="order.placed")
    said = run("outbox_replay", "--all", "--consumer=audit", "--dry-run")
    assert "Will run for: the consumers behind “audit” (1)." in said


def test_a_tab_of_some_consumers_offers_no_replay_to_all(client):
    publish(1)
    assert "replay_selected" in client.get(LIST).text
    assert "replay_selected" not in client.get(f"{LIST}?state=waiting").text


def test_a_preview_that_stops_early_still_names_each_consumer(client, discards, monkeypatch):
    monkeypatch.setattr(audience, "INSPECTED", 1)
    page = matching(client, "restore", "?state=discarded")
    assert told(page) == {"runs": "warehouse (3)", "may_run": "points", "handled": "points (1)"}
    monkeypatch.setattr(confirming, "AUDIENCE_SECONDS", 0)
    monkeypatch.setattr("django_outbox.operations.selected.outbox.chunks", lambda ids: zip(ids))
    page = ticked(client, "replay", "", *OutboxMessage.objects.all())
    assert told(page)["may_run"] == "points, warehouse"


def test_the_page_of_a_dead_event_begins_with_the_cause_and_the_payload(client):
    [event] = publish(1)
    end(to("warehouse"), "dead", error="KeyError")
    handle("points")
    page = client.get(f"{LIST}{event.pk}/change/").text.partition('id="content-main"')[2]
    order = ["KeyError", "Requeue for warehouse", "Payload", "points", "Replay…", "Timeline"]
    assert sorted(order, key=page.index) == order
    assert page.count(">dead<") == 1
    for absent in ("Dead:", "is dead", ">default<", "Correlation id", "Caused", "Aggregate"):
        assert absent not in page


def test_the_first_button_of_a_blocked_event_leads_to_the_earlier_one(client):
    first, second = publish(1, 2, aggregate=("order", "7"))
    page = client.get(f"{LIST}{second.pk}/change/").text.partition('id="content-main"')[2]
    assert page.partition('class="button')[2].startswith(f'" href="{LIST}id/{first.message_id}/"')
