"""A consumer gets another name or another's topics: what is refused, and how they are merged."""

import re
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from io import StringIO

import pytest
from celery import Celery
from django.core.management import CommandError, call_command
from django.db.migrations import Migration
from django.db.models import F
from django.utils import timezone

from django_outbox.celery_workers.passes.on_commit import wake_on_commit
from django_outbox.consumers import consumer, once_outside, process_once
from django_outbox.consumers.failures import traceback_in
from django_outbox.consumers.registry import isolated_registry, register_declared
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.deliveries.destinations import store_consumers, store_destinations
from django_outbox.exceptions import RejectMessage
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages.routing import INCOMING_WEBHOOKS, TASK_CONSUMER
from django_outbox.models import (
    ConsumerProcess,
    Delivery,
    Destination,
    ExternalCall,
    Pause,
    ProcessedMessage,
    StoredFailure,
)
from django_outbox.testing import make_message
from tests.support.databases import on_every_database
from tests.support.deliveries import book, booked, consume, make_due, send, states
from tests.support.end_migrate import begin_migrate, end_migrate
from tests.support.pages import section
from tests.support.status import ago, process, running
from tests.support.tenants import tenant

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transport")]
PAGE = "howto/rename-a-consumer.md"
OLD, NEW = "shop.tasks.points", "loyalty.points"


@contextmanager
def code(*names, handler=book, topic="order.*", **options):
    """Declare these consumers, without storing them."""
    with isolated_registry():
        for name in names:
            consumer(topic, name=name, **options)(handler)
        yield


@contextmanager
def release(*names, **options):
    """Deploy code that has these consumers, a minute after the previous code."""
    Destination.objects.update(created_at=F("created_at") - timedelta(minutes=1))
    with code(*names, **options):
        store_consumers()
        yield


def deploy(*names, **options):
    with code(*names, **options):
        begin_migrate()
        end_migrate()


@contextmanager
def topics(layout, **options):
    """Declare consumers with these space-separated patterns. Each books on the account of its name."""
    with isolated_registry():
        for name, patterns in layout.items():
            consumer(*patterns.split(), name=name, **options)(partial(book, account=name))
        yield


def migrate(layout):
    with topics(layout):
        begin_migrate()
        end_migrate()


def follow_advice(layout, option="--merge"):
    """See that migrate refuses the code, run the commands with this option that it names, and migrate."""
    with topics(layout):
        with pytest.raises(CommandError) as refusal:
            begin_migrate()
        for line in re.findall(f"manage.py (outbox_consumers {option} .+)", str(refusal.value)):
            run(*line.split())
    migrate(layout)


def stored():
    return sorted(Destination.objects.values_list("name", flat=True))


def run(*arguments):
    call_command(*arguments, stdout=(output := StringIO()), stderr=output)
    return output.getvalue()


def merge(*more, gone=OLD, kept=NEW):
    return run("outbox_consumers", "--merge", gone, "--into", kept, *more)


@pytest.mark.parametrize(
    "start",
    [
        begin_migrate,
        end_migrate,
        partial(run, "outbox_consume", "--once"),
        partial(run, "outbox_consume", "--once", "--relay"),
        partial(run, "outbox_consumers", "--store"),
    ],
    ids=["before", "after", "worker", "with-relay", "store"],
)
def test_a_new_name_for_the_topics_of_a_missing_consumer_is_refused(outside_tests, start):
    deploy(OLD)
    send(1)
    with code(NEW, topic="*.placed"), pytest.raises(CommandError) as refusal:
        start()
    for advice in (f'name="{OLD}"', f"--merge {OLD} --into {NEW}", f"--remove {OLD}"):
        assert advice in str(refusal.value)
    assert stored() == [OLD]
    assert booked() == []


def test_an_upgrade_is_refused_only_once_the_commands_of_the_advice_can_run(outside_tests):
    deploy(OLD)
    with code(NEW):
        with pytest.raises(CommandError):
            begin_migrate(plan=[(Migration("0002_more", "shop"), False)])
        begin_migrate(plan=[(Migration("0099_more", "django_outbox"), False)])
        with pytest.raises(CommandError, match=f"--merge {OLD} --into {NEW}"):
            end_migrate()
    assert stored() == [OLD]


def test_a_name_that_a_received_message_has_mentioned_is_still_new(outside_tests):
    deploy(OLD)
    store_destinations("consumer", {NEW: ()})
    with pytest.raises(CommandError, match=OLD):
        deploy(NEW)
    with code(NEW):
        merge()
    assert list(Destination.objects.values_list("name", "patterns")) == [(NEW, ["order.*"])]


def test_every_successor_of_a_split_consumer_is_named(outside_tests):
    deploy("shop.fulfil", "shop.stays")
    with pytest.raises(CommandError, match="Split a consumer") as refusal:
        deploy("shop.stock", "shop.receipt", "shop.stays")
    assert all(f"'shop.{each}'" in str(refusal.value) for each in ("fulfil", "stock", "receipt"))
    assert "stays" not in str(refusal.value)


def test_adding_removing_and_rolling_back_are_not_refused(outside_tests):
    deploy("ledger")
    deploy("ledger", "mail")
    deploy("ledger")  # A rollback, or an old worker that restarts during the deployment.
    deploy("mail")
    deploy("refunds", topic="refund.*")
    assert stored() == ["ledger", "mail", "refunds"]


def test_a_wildcard_does_not_succeed_the_consumers_of_tasks_or_webhooks(outside_tests):
    store_destinations("consumer", {TASK_CONSUMER: ("#",), "stripe": (f"{INCOMING_WEBHOOKS}.#",)})
    deploy("archive", topic="#")
    assert "archive" in stored()


@pytest.mark.parametrize(
    ("arguments", "names"),
    [(["--add", NEW], [NEW, OLD]), (["--remove", OLD, "--delete-deliveries"], [NEW])],
)
def test_a_replacement_is_accepted_once_the_operator_says_so(outside_tests, arguments, names):
    deploy(OLD)
    with code(NEW):
        run("outbox_consumers", *arguments)
    deploy(NEW)
    assert stored() == names


def test_eager_development_logs_the_advice_without_a_traceback(outside_tests, monkeypatch, caplog):
    app = Celery(set_as_current=False, task_always_eager=True)
    monkeypatch.setattr(f"{wake_on_commit.__module__}.project_app", lambda: app)
    deploy(OLD)
    with code(NEW):
        wake_on_commit(send(1))
    assert "Do one of these:\n  - To keep the stored name" in caplog.text
    assert "Traceback" not in caplog.text


def test_a_kept_test_database_is_not_refused():
    deploy(OLD)
    deploy(NEW)
    assert stored() == [NEW, OLD]


@on_every_database
def test_after_a_rename_each_event_takes_effect_once(outside_tests):
    with release(OLD):
        [handled] = send(1, aggregate=7)
        consume()
        send(2, 3, aggregate=7)
        run("outbox_relay", "--once")
    with code(NEW):
        merge("--dry-run")
        assert stored() == [OLD]
        merge()
    deploy(NEW)
    with code(NEW):
        send(4, aggregate=7)
        consume()
        process_once(NEW, make_message(handled))  # As after a replay.
    assert booked() == [1, 2, 3, 4]
    with pytest.raises(CommandError, match=f"--merge {NEW} --into {OLD}"):
        deploy(OLD)


def test_a_rename_keeps_the_pause_and_the_owed_reactions(outside_tests):
    def reject(message):
        raise RejectMessage("no account")

    reactions = []
    with release(OLD, handler=reject, on_give_up=lambda message, cause: 1 / 0):
        send(1)
        consume()
        run("outbox_pause", "--consumer", OLD, "--reason", "Repairs")
    with code(NEW, on_give_up=lambda message, cause: reactions.append(cause)):
        merge()
        send(2)
        consume()
        assert booked() == []
        run("outbox_resume", "--consumer", NEW)
        make_due()
        consume()
    assert booked() == [2]
    assert len(reactions) == 1


def test_a_rename_keeps_the_pause_of_the_reaction():
    options = {"on_give_up": lambda message, cause: None}
    with release(OLD, **options):
        run("outbox_pause", "--consumer", f"{OLD}.on_give_up", "--reason", "Repairs")
    with code(NEW, **options):
        merge()
    assert Pause.objects.active().get().name == f"{NEW}.on_give_up"


WIDE = {"a": "order.*"}
SPLIT = {"a": "order.placed", "b": "order.paid"}


@on_every_database
@pytest.mark.full_except("narrowed", "swapped")
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (WIDE, SPLIT),
        ({"a": "order.placed order.paid"}, SPLIT),
        (SPLIT, {"a": "order.placed order.paid"}),
        (SPLIT, {"a": "order.paid", "b": "order.placed"}),
        (WIDE, {"b": "order.placed", "c": "order.paid"}),
        (WIDE, {"a": "order.sent", "b": "order.placed", "c": "order.paid"}),
    ],
    ids=["narrowed", "listed", "folded", "swapped", "replaced", "three"],
)
def test_moved_topics_take_effect_once_also_after_a_rollback(outside_tests, before, after):
    sent = []

    def sell():
        for topic in ("order.paid", "order.placed"):
            sent.extend(send(len(sent), topic=topic, aggregate=7))
        run("outbox_relay", "--once")

    migrate(before)
    for running_code, next_code in ((before, after), (after, before), (before, after)):
        with topics(running_code):
            sell()
            consume()
            sell()
        follow_advice(next_code)
    with topics(after):
        sell()
        consume()
        assert not Delivery.objects.open().exists()
        Delivery.objects.done().delete()  # As after pruning, so that only the inbox is left.
        run("outbox_replay", "--all")
        consume()
    assert sorted(booked("a") + booked("b") + booked("c")) == list(range(len(sent)))
    assert not Delivery.objects.dead().exists()


def test_a_fold_leaves_the_topics_that_both_had(outside_tests):
    migrate({"a": "order.placed", "b": "order.*"})
    send(1)
    send(2, topic="order.paid")
    run("outbox_relay", "--once")
    with topics({"b": "order.*"}):
        consume()
    follow_advice(WIDE)
    with topics(WIDE):
        consume()
    assert (booked("a"), booked("b")) == ([1], [1, 2])


@pytest.mark.parametrize(
    "releases",
    [
        [WIDE, {**WIDE, "b": "order.paid"}, WIDE],
        [{**WIDE, "b": "user.*"}, {**WIDE, "b": "user.* order.paid"}, {**WIDE, "b": "user.*"}],
        [{**WIDE, "b": "order.*"}, {"a": "order.placed", "b": "order.#"}, WIDE],
        [WIDE, {"a": "order.placed", "b": "order.placed"}, WIDE],
        [WIDE, {"a": "order.placed"}, {"a": "order.placed", "b": "#"}],
    ],
    ids=["consumer", "topic", "both-had-it", "kept-part", "narrowed-earlier"],
)
def test_topics_that_have_not_moved_are_not_refused(outside_tests, releases):
    for layout in releases:
        migrate(layout)
    assert stored() == ["a", "b"]


def test_a_lost_topic_that_still_gets_deliveries_is_refused(outside_tests):
    migrate(WIDE)
    migrate({"a": "order.placed"})
    send(1, topic="order.paid")
    run("outbox_relay", "--once")
    follow_advice(SPLIT)
    with topics(SPLIT):
        consume()
    assert booked("b") == [1]


def test_old_workers_can_restart_after_different_work_was_accepted(outside_tests):
    migrate(WIDE)
    follow_advice(SPLIT, "--add")
    send(1, topic="order.paid")
    for layout in (WIDE, {**WIDE, "b": "order.paid"}):
        with topics(layout):
            consume()
    assert (booked("a"), booked("b")) == ([1], [1])


def test_removing_a_wide_pattern_keeps_the_narrower_one_that_is_not_stored_yet():
    migrate(WIDE)
    with topics(SPLIT):
        run("outbox_consumers", "--remove", "a", "--pattern", "order.*")
    assert Destination.objects.get().patterns == ["order.placed"]


def test_topics_are_not_moved_from_a_running_or_paused_consumer():
    migrate(WIDE)
    process(consumer="a")
    with topics(SPLIT):
        with pytest.raises(CommandError, match="Stop it"):
            merge(gone="a", kept="b")
        ConsumerProcess.objects.all().delete()
        run("outbox_pause", "--consumer", "a", "--reason", "Repairs")
        with pytest.raises(CommandError, match="is paused"):
            merge(gone="a", kept="b")
        run("outbox_pause", "--consumer", "b", "--reason", "Merging")
        merge("--dry-run", gone="a", kept="b")
        assert stored() == ["a"]
        merge(gone="a", kept="b")
    assert stored() == ["a", "b"]


def test_a_rename_is_refused_while_an_old_worker_runs(outside_tests):
    deploy(OLD)
    process(consumer=OLD)
    with code(NEW), pytest.raises(CommandError, match="Stop it"):
        merge()
    assert stored() == [OLD]


def test_the_recipe_for_a_split_has_each_effect_once(outside_tests):
    [recipe] = re.findall(r"```python\n(.+?)```", section(PAGE, "Split a consumer"), re.S)
    parts = {
        "reserve": partial(book, account="stock"),
        "send_receipt": partial(book, account="mail"),
    }

    def old_code(message):
        if message.payload["n"] == 2:
            raise RejectMessage("a bug")
        for part in parts.values():
            part(message)

    @contextmanager
    def new_code():
        with isolated_registry():
            task = partial(Celery(set_as_current=False).task, shared=False)
            imported = {"shared_task": task, "ConsumerTask": ConsumerTask, "__name__": "shop.tasks"}
            exec(recipe, names := imported | parts)
            for each in ("fulfil_order", "stock", "receipts"):  # consume() skips Celery's tasks.
                register_declared(replace(names[each].for_deliveries, is_celery_task=False))
            names["SPLIT_AT"] = timezone.now() + timedelta(hours=1)
            store_consumers()
            yield names

    with release("fulfil-order", handler=old_code):
        send(1, 2, topic="order.paid")
        consume()
        send(3, topic="order.paid")
        run("outbox_relay", "--once")
        with new_code():  # migrate has run, but the old workers are still there.
            send(4, topic="order.paid")
        consume()
    with new_code() as names:
        send(5, topic="order.paid")
        names["SPLIT_AT"] = send(6, topic="order.paid")[0].created_at
        run("outbox_dead_letters", "--requeue", "--all")
        consume()
        run("outbox_replay", "--all")
        consume()
    assert sorted(booked("stock")) == sorted(booked("mail")) == [1, 2, 3, 4, 5, 6]


@on_every_database
@pytest.mark.parametrize(("gone", "kept"), [(OLD, NEW), (NEW, OLD)])
def test_after_a_merge_only_what_neither_name_has_handled_is_handled(gone, kept):
    def handle(name, *rows):
        Delivery.objects.update(available_at=ago(-60))
        Delivery.objects.filter(message_id__in=[it.message_id for it in rows]).update(
            available_at=ago(1)
        )
        with release(name):
            consume()

    deploy(OLD)
    send(1, 2, aggregate=7)
    run("outbox_relay", "--once")
    deploy(NEW)
    send(3, 4, aggregate=7)
    by_old, by_new, by_both = send(10, 20, 30)
    run("outbox_relay", "--once")
    handle(OLD, by_old, by_both)
    handle(NEW, by_new, by_both)
    with release(kept):
        assert merge("--dry-run", gone=gone, kept=kept).count("both names") == 1
        assert str(by_both.message_id) in merge(gone=gone, kept=kept)
        make_due()
        consume()
        for row in (by_old, by_new):  # As after a replay.
            process_once(kept, make_message(row))
    assert booked() == [10, 30, 20, 30, 1, 2, 3, 4]
    assert Destination.objects.get().name == kept


@on_every_database
def test_a_merge_keeps_the_highest_sequence():
    for name, sequences in ((OLD, (5, 1)), (NEW, (1, 5))):
        with release(name, drop_stale=True):
            for aggregate, sequence in enumerate(sequences, 1):
                send(0, aggregate=aggregate, sequence=sequence)
            consume()
    with release(NEW, drop_stale=True):
        merge()
        for aggregate in (1, 2):
            send(3, aggregate=aggregate, sequence=3)
            send(6, aggregate=aggregate, sequence=6)
        consume()
    assert booked()[4:] == [6, 6]


def test_a_merge_keeps_dead_letters_their_requests_and_their_reactions():
    requests, reactions = [], []

    def pay(message):
        once_outside(message, requests.append)
        raise RejectMessage("no account")

    options = {"handler": pay, "mode": "seen", "retry": [60]}
    with release(OLD, **options, on_give_up=lambda message, cause: 1 / 0):
        send(1)
        consume()
    with release(NEW, **options, on_give_up=lambda message, cause: reactions.append(cause)):
        merge()
        assert "no account" in traceback_in(StoredFailure.objects.get(consumer=NEW))
        make_due()
        consume()
        assert (states(NEW), len(reactions)) == ([("dead", 1)], 1)
        run("outbox_requeue", "--consumer", NEW, "--topic", "order.placed")
        consume()
    assert (len(requests), len(reactions)) == (1, 2)


@on_every_database
def test_a_merge_repeats_no_request_that_only_the_remaining_name_was_refused():
    requests = []

    def pay(message):
        once_outside(message, requests.append)
        raise RejectMessage("no account")

    options = {"handler": pay, "mode": "seen", "retry": [60]}
    deploy(NEW, **options)
    with release(OLD, **options):
        send(1)
        consume()
    # Earlier releases let both names send the key.
    ExternalCall.objects.create(consumer=NEW, message_id=requests[0], state="failed")
    with release(NEW, **options):
        merge()
        make_due()
        consume()
    assert (states(NEW), len(requests)) == ([("dead", 1)], 1)


def test_a_merge_into_an_unrelated_consumer_is_refused():
    deploy(OLD)
    with release(NEW, topic="refund.*"), pytest.raises(CommandError, match="no topic in common"):
        merge()


def test_a_merge_moves_the_inbox_of_each_tenant(settings):
    settings.OUTBOX_TENANTS = "tests.support.tenants.SharedTables"
    deploy(OLD)
    with release(NEW):
        name = next(iter(configured().names()))
        with tenant(name):
            message = make_message("order.placed", {"n": 1})
        process_once(OLD, message, book)
        merge()
    assert ProcessedMessage.objects.get().consumer == f"{NEW}@{name}"


def test_a_merge_is_refused_while_either_name_can_run():
    deploy(OLD)
    with release(NEW):
        with pytest.raises(CommandError, match="must declare"):
            merge(gone=NEW, kept=OLD)
        for name, advice in ((OLD, "Stop it"), (NEW, "outbox_pause")):
            process(consumer=name)
            with pytest.raises(CommandError, match=advice):
                merge()
            ConsumerProcess.objects.all().delete()
        send(1)
        run("outbox_relay", "--once")
        Delivery.objects.update(**running(1))
        with pytest.raises(CommandError, match="still running"):
            merge()
