"""What operators can do with received events, without asking their sender."""

import json
from datetime import timedelta
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.management import CommandError, call_command
from django.db import IntegrityError, transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.deliveries import receiving
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.exceptions import ImportStopped, RejectMessage
from django_outbox.foundation.migrating.rollback import RollbackRefused
from django_outbox.keys import Cancellation
from django_outbox.models import (
    ConsumerProcess,
    Delivery,
    Destination,
    OutboxMessage,
    ProcessedMessage,
)
from django_outbox.models import paused as state
from django_outbox.operations import merging
from django_outbox.operations.archive import _line
from django_outbox.operations.import_rows import import_rows
from django_outbox.operations.prune import prune
from django_outbox.operations.stopping import StopOutcome, stop
from django_outbox.producer.cancelling import cancel
from django_outbox.tenants import TENANT_HEADER
from tests.integration.admin.conftest import LIST, browse, hidden, to_the_end
from tests.support import tenants
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import QUEUE, STORING, foreign, receive
from tests.support.stored_calls import run
from tests.support.tables import empty_tables

__all__ = ["browse", "shop"]

pytestmark = pytest.mark.slow

TEXT_ID = uuid5(NAMESPACE_URL, "order 7")
archived = []


def archive(rows):
    archived.extend(rows)


@pytest.fixture(autouse=True)
def _storing(shop, outbox_settings, monkeypatch):
    monkeypatch.setattr(state, "INTERVAL", 0)
    sending = {"SEND_TO": {"audit": {"#": "audit.record"}}}
    outbox_settings(CELERY={"APP": PATH, **STORING, **sending})


class Handled(list):
    """The ids of the messages that a task has handled."""

    is_failing = False


def declare(shop, name="ledger", **options):
    handled = Handled()

    def handle(message):
        if handled.is_failing:
            raise RejectMessage("closed")
        handled.append(message.id)

    shop.task(name, **options)(handle)
    store_consumers()
    return handled


def ids(*messages):
    return [each.id for each in messages]


def discard(name, *filters):
    return run("outbox_discard", "--consumer", name, "--status", "pending", *filters or ["--all"])


def restore(name):
    return run("outbox_requeue", "--consumer", name, "--status", "discarded", "--all")


def replay(shop, *arguments):
    """Replay, and check that the dry run has announced the same."""
    announced = run("outbox_replay", *arguments, "--dry-run")
    output = run("outbox_replay", *arguments)
    number = announced.partition("Would replay ")[2].split()[0]
    assert f"Replayed {number} " in output or (number == "0" and "Nothing to" in output)
    assert announced.lower().count("skip") == output.lower().count("skip")
    assert not OutboxMessage.objects.filter(kind="received").exclude(status="published").exists()
    shop.tick()
    assert not shop.take("audit")
    return output


def age(days=40):
    past = timezone.now() - timedelta(days=days)
    OutboxMessage.objects.update(created_at=past, published_at=past)
    Destination.objects.update(created_at=past - timedelta(days=1))
    Delivery.objects.exclude(finished_at=None).update(finished_at=past)
    ProcessedMessage.objects.update(processed_at=past)


@on_every_database
def test_a_replay_reaches_all_matching_consumers_or_the_tasks_that_have_had_the_event(shop):
    ledger, plain = declare(shop), declare(shop, "plain", topics=())
    first, second, named = foreign(aggregate=7), foreign(aggregate=7), foreign()
    plain.is_failing = True
    receive(first, second)
    receive(named, consumer="plain")
    shop.tick()
    plain.is_failing = False
    later = declare(shop, "later")
    assert "Replayed 3" in replay(shop, "--all")
    assert ledger == later == ids(first, second)
    assert plain == ids(named)
    replay(shop, "--consumer", "later", "--id", named.id)
    assert later == ids(first, second, named)


@on_every_database
@pytest.mark.parametrize("is_on", [True, False])
def test_a_task_without_topics_is_forced_only_for_its_own_events(shop, outbox_settings, is_on):
    plain = declare(shop, "plain", topics=())
    own = foreign(event_id=TEXT_ID, created_at=None)
    receive(own, consumer="plain")
    receive(foreign())
    shop.tick()
    Delivery.objects.done().delete()
    if not is_on:
        outbox_settings(CELERY={"APP": PATH, "RECEIVE_FROM": [QUEUE]})
        declare(shop, "other", topics=["refund.*"])  # The tasks are discovered again.
    assert "Skipped 1" in replay(shop, "--consumer", "plain", "--all", "--force")
    assert plain == ids(own, own)


def test_a_new_task_without_topics_gets_the_events_that_are_chosen_for_it(shop):
    declare(shop)
    receive(event := foreign(), consumer="ledger")
    plain = declare(shop, "plain", topics=())
    assert "--topic or --id" in replay(shop, "--new-consumer", "plain", "--all")
    assert not plain
    replay(shop, "--new-consumer", "plain", "--topic", "order.*")
    assert plain == ids(event)


def test_a_replay_says_that_an_event_has_no_consumer_any_more(shop):
    receive(foreign(), consumer="gone")
    run("outbox_consumers", "--remove", "gone", "--delete-deliveries")
    assert "no consumer handles" in replay(shop, "--all")


@on_every_database
@pytest.mark.parametrize("kind", ["random", "derived", "spare"])
def test_old_events_keep_their_inbox_rows_and_are_skipped_without_them(shop, kind):
    ledger = declare(shop)
    event = foreign(event_id=TEXT_ID if kind == "derived" else uuid4(), created_at=None)
    if kind == "spare":
        receive(foreign(topic="refund.issued", event_id=event.id))
    receive(event)
    shop.tick()
    OutboxMessage.objects.filter(topic="refund.issued").delete()
    age()
    Delivery.objects.done().update(finished_at=timezone.now())
    prune()
    assert "Replayed 1" in replay(shop, "--all")

    ProcessedMessage.objects.all().delete()
    later = declare(shop, "later")
    assert "older than" in replay(shop, "--all")
    assert "older than" in replay(shop, "--consumer", "ledger", "--all")
    assert ledger == later == ids(event)
    replay(shop, "--all", "--include-forgotten")
    assert ledger == ids(event, event)

    age()
    prune()
    assert not OutboxMessage.objects.exists()
    assert not ProcessedMessage.objects.exists()


@on_every_database
@pytest.mark.parametrize(("place", "task"), [(f"unhandled:{QUEUE}", ""), ("ledger", "ledger")])
def test_a_discard_outlasts_both_replays_until_it_is_undone(shop, place, task):
    events = foreign(aggregate=7), foreign(aggregate=7)
    receive(*events, consumer=task)
    assert "2 open" in run("outbox_consumers")
    with pytest.raises(CommandError, match=r"outbox_discard|--delete-deliveries"):
        run("outbox_consumers", "--remove", place)
    assert "Discarded 2" in discard(place)
    ledger = declare(shop)
    receive(*events, consumer=task)
    assert "were discarded" in replay(shop, "--all")
    assert not ledger
    restore(place)
    DurableInbox("default").release_waiting()
    shop.tick()
    assert ledger == ids(*events)


def test_a_dead_event_is_requeued_and_a_discarded_replay_counts_as_handled(shop):
    ledger = declare(shop)
    ledger.is_failing = True
    receive(event := foreign(event_id=TEXT_ID))
    shop.tick()
    ledger.is_failing = False
    run("outbox_dead_letters", "--queue", "consumer:ledger", "--requeue", "--all")
    shop.tick()
    run("outbox_replay", "--consumer", "ledger", "--all", "--force")
    discard("ledger")
    assert Delivery.objects.get().status == "done"
    replay(shop, "--all")
    assert ledger == ids(event)


def test_the_admin_discards_restores_and_replays(shop, browse):
    client = browse("view", "discard", "requeue", "replay", "view_destination")
    receive(event := foreign())

    def act(action):
        chosen = {"action": action, ACTION_CHECKBOX_NAME: OutboxMessage.objects.get().pk}
        form = hidden(client.post(f"{LIST}act/{action}/", chosen))
        form |= {"reason": "test", "confirmed": "1"}
        return to_the_end(client, client.post(f"{LIST}act/{action}/", form, follow=True)).text

    assert "1 message discarded" in act("discard")
    assert QUEUE in client.get("/admin/django_outbox/destination/").text
    assert "1 message restored" in act("restore")
    ledger = declare(shop)
    DurableInbox("default").release_waiting()
    later = declare(shop, "later")
    assert "1 message replayed" in act("replay")
    shop.tick()
    assert ledger == later == ids(event)


def test_a_preview_names_the_consumers_that_then_run(shop):
    ledger, mail = declare(shop), declare(shop, "mail")
    ledger.is_failing = True
    receive(event := foreign())
    shop.tick()
    run("outbox_dead_letters", "--discard", "--all", "--reason", "booked by hand")
    ledger.is_failing = False
    later = declare(shop, "later")
    said = run("outbox_replay", "--all", "--dry-run")
    assert "Will run for: later (1).\nAlready handled by: mail (1)." in said
    assert "Stays discarded for: ledger (1)." in said
    replay(shop, "--all")
    replay(shop, "--all", "--consumer", "ledger", "--force")
    assert ledger == []
    run("outbox_requeue", "--all", "--consumer", "ledger", "--status", "discarded")
    shop.tick()
    assert ledger == mail == later == ids(event)


def test_a_new_consumer_gets_no_event_that_was_discarded_while_it_was_unhandled(shop):
    receive(foreign())
    run("outbox_discard", "--id", str(OutboxMessage.objects.get().message_id), "--status=pending")
    later = declare(shop, "later")
    replay(shop, "--all", "--consumer", "later")
    assert later == []


def test_an_event_can_be_stopped_but_not_cancelled(shop):
    plain = declare(shop, "plain", topics=())
    receive(event := foreign(event_id=TEXT_ID), consumer="plain")
    assert cancel(event.id) is Cancellation.TOO_LATE
    assert stop(event.id, by="ada") is StopOutcome.NOT_STARTED
    replay(shop, "--all")
    replay(shop, "--consumer", "plain", "--all")
    assert not plain
    replay(shop, "--consumer", "plain", "--id", str(OutboxMessage.objects.get().message_id))
    assert plain == ids(event)
    Delivery.objects.update(status="discarded", last_cause="stopped")
    assert stop(event.id, by="ada") is StopOutcome.FINISHED


@pytest.mark.parametrize(
    "target", [("--task", "plain"), ("--consumer", "plain"), ("--topic", "order.*")]
)
def test_a_pause_holds_received_events(shop, outbox_settings, target):
    outbox_settings(CELERY={"APP": PATH, **STORING}, ROUTES=[("entry.*", {})])
    plain = declare(shop, "plain", topics=())
    before_the_move = {"transport": "celery", "queue": QUEUE, "consumer": "plain"}
    ConsumerProcess.objects.create(name="host:1", reports=[before_the_move])
    events = foreign(aggregate=7), foreign(aggregate=7)
    receive(*events, consumer="plain")
    assert "Warning" not in run("outbox_pause", *target, "--reason", "test") + run("outbox_pause")
    shop.tick()
    assert not plain
    run("outbox_resume", *target)
    shop.tick()
    assert plain == ids(*events)


def test_the_pause_of_a_topic_holds_the_events_that_arrive_later(shop):
    ledger = declare(shop)
    assert "still handled" not in run("outbox_pause", "--topic", "order.*", "--reason", "test")
    events = foreign(aggregate=7), foreign(aggregate=7), foreign()
    for event in events:
        receive(event)
        shop.tick()
    assert not ledger
    run("outbox_resume", "--topic", "order.*")
    shop.tick()
    assert sorted(ledger) == sorted(ids(*events))


def test_the_pause_of_a_stored_queue_is_refused_with_a_command_that_works(shop):
    ledger, plain = declare(shop), declare(shop, "plain", topics=())
    with pytest.raises(CommandError) as refusal:
        run("outbox_pause", "--queue", QUEUE, "--reason", "test")
    advice = str(refusal.value).rpartition("outbox_pause")[2].rstrip(".")
    run("outbox_pause", *advice.split(), "--reason", "test")
    receive(foreign())
    receive(foreign(), consumer="plain")
    shop.tick()
    assert ledger == plain == []


@on_every_database
def test_a_merge_keeps_the_order_the_inbox_and_what_arrives_meanwhile(shop, monkeypatch):
    plain = declare(shop, "plain", topics=())
    known, *events = [foreign(aggregate=7) for _ in range(5)]
    ProcessedMessage.objects.create(consumer="former", message_id=known.id)
    receive(known, events[0], consumer="former")
    receive(events[1], consumer="plain")
    receive(events[2], consumer="former")
    remove_source = merging._remove_source

    def after_an_arrival(*both):
        receive(events[3], consumer="former")
        return remove_source(*both)

    monkeypatch.setattr(merging, "_remove_source", after_an_arrival)
    run("outbox_consumers", "--merge", "former", "--into", "plain")
    shop.tick()
    assert plain == ids(*events)
    assert set(OutboxMessage.objects.values_list("named_consumer", flat=True)) == {"plain"}


def test_an_event_is_not_stored_without_the_task_that_was_just_removed(monkeypatch):
    new_deliveries = receiving.new_deliveries

    def after_a_removal(*arguments, **options):
        Destination.objects.filter(name="former").delete()
        return new_deliveries(*arguments, **options)

    monkeypatch.setattr(receiving, "new_deliveries", after_a_removal)
    with pytest.raises(IntegrityError):
        receive(foreign(), consumer="former")
    assert not OutboxMessage.objects.exists()


def test_the_archive_keeps_the_source_and_an_import_refuses_the_event(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING}, ARCHIVE=f"{__name__}.archive")
    archived.clear()
    declare(shop)
    receive(foreign(event_id="order 7"), waiting := foreign(topic="refund.issued"))
    with pytest.raises(ImportStopped, match="received from another service"):
        import_rows(OutboxMessage.objects.all(), id, id)
    with transaction.atomic():
        enqueue("order.placed", {})
    shop.tick()
    age()
    prune()
    received, own = (json.loads(_line(each)) for each in archived)
    assert (received["source"], received["event_id"]) == ("/billing", "order 7")
    assert "source" not in own
    assert OutboxMessage.objects.get().message_id == waiting.id


@on_every_database
def test_waiting_events_survive_a_dump(shop, tmp_path):
    events = foreign(event_id="order 7"), foreign(body="null", created_at=None)
    receive(events[0], consumer="ledger")
    receive(events[1])
    call_command("dumpdata", "django_outbox", output=(path := str(tmp_path / "dump.json")))
    empty_tables("default")
    ledger = declare(shop)
    call_command("loaddata", path, verbosity=0)
    DurableInbox("default").release_waiting()
    shop.tick()
    assert ledger == ids(*events)


@pytest.mark.parametrize("options", [{}, {"created_at": None}])
def test_a_retired_tenants_events_never_reach_its_successor(shop, settings, options):
    settings.OUTBOX_TENANTS = tenants.HOOK
    event_id = uuid4()
    gone, kept = (
        foreign(event_id=event_id, headers={TENANT_HEADER: name}, **options)
        for name in ("acme", "beta")
    )
    receive(gone, kept)
    assert tenants.retire("acme").deliveries == 1
    ledger = declare(shop)
    DurableInbox("default").release_waiting()
    replay(shop, "--consumer", "ledger", "--all")
    assert ledger == ids(kept)
    age()
    Delivery.objects.done().update(finished_at=timezone.now())
    prune()
    assert ProcessedMessage.objects.get().consumer == "ledger@beta"


@pytest.mark.thorough
def test_the_columns_are_not_dropped_while_an_event_needs_them():
    def migrate(*target):
        call_command("migrate", *target, verbosity=0, skip_checks=True)

    receive(foreign())
    try:
        with pytest.raises(RollbackRefused, match="received events with waiting or dead"):
            migrate("django_outbox", "0032")
        discard(f"unhandled:{QUEUE}")
        migrate("django_outbox", "0032")
    finally:
        migrate()
    assert "Replayed 0 messages" in run("outbox_replay", "--all")
