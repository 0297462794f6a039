"""A consumer gets another name: what is reported, and how the two names are merged."""

import re
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from io import StringIO

import pytest
from celery import Celery
from django.core.management import CommandError, call_command
from django.core.management.sql import emit_post_migrate_signal
from django.db.models import F
from django.utils import timezone

from django_outbox.consumers import consumer, once_outside, process_once
from django_outbox.consumers.registry import isolated_registry, register_declared
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import CallRefused, RejectMessage
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import ConsumerProcess, Delivery, Destination, ProcessedMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.testing import make_message
from tests.support.databases import on_every_database
from tests.support.deliveries import book, booked, consume, make_due, send, states
from tests.support.pages import section
from tests.support.status import ago, process, running
from tests.support.tenants import tenant

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transport")]
PAGE = "howto/rename-a-consumer.md"
OLD, NEW = "shop.tasks.points", "loyalty.points"


@contextmanager
def release(*names, handler=book, topic="order.*", **options):
    """Deploy code that has these consumers, a minute after the previous code."""
    Destination.objects.update(created_at=F("created_at") - timedelta(minutes=1))
    with isolated_registry():
        for name in names:
            consumer(topic, name=name, **options)(handler)
        store_consumers()
        yield


def deploy(*names, **options):
    with release(*names, **options):
        return [(each.old, each.new) for each in collect_status().renames]


def run(*arguments):
    call_command(*arguments, stdout=(output := StringIO()), stderr=output)
    return output.getvalue()


def merge(*more, gone=OLD, kept=NEW):
    return run("outbox_consumers", "--merge", gone, "--into", kept, *more)


def test_the_old_name_is_advised_only_until_the_new_one_has_handled_an_event():
    deploy(OLD)
    with release(NEW):
        emit_post_migrate_signal(0, False, "default", stdout=(output := StringIO()))
        assert f'name="{OLD}"' in output.getvalue()
        assert f'name="{OLD}"' in run("outbox_consumers")
        send(1)
        consume()
        ConsumerProcess.objects.all().delete()
        problem = diagnose(collect_status())[0]
        assert (problem.code, problem.level) == ("consumer_renamed", "error")
        assert f"--merge {OLD} --into {NEW}" in problem.advice
        assert "name=" not in problem.advice
    with release(OLD):
        assert f"--merge {NEW} --into {OLD}" in diagnose(collect_status())[0].advice


def test_each_task_of_a_moved_module_is_paired_with_itself():
    deploy("a.book", "a.mail", "a.stays")
    found = deploy("b.mail", "b.bookings", "a.stays")
    assert sorted(found) == [("a.book", "b.bookings"), ("a.mail", "b.mail")]


def test_every_successor_of_a_split_consumer_is_named():
    deploy("shop.stays")
    deploy("shop.fulfil", "shop.stays")
    with release("shop.stock", "shop.receipt", "shop.points", "shop.stays"):
        [problem] = [it for it in diagnose(collect_status()) if it.code == "consumer_renamed"]
        emit_post_migrate_signal(0, False, "default", stdout=(output := StringIO()))
    for text in (problem.summary, output.getvalue()):
        assert all(f"'shop.{each}'" in text for each in ("fulfil", "stock", "receipt", "points"))
        assert "stays" not in text


def test_the_recipe_for_a_split_has_each_effect_once():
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
        assert not collect_status().renames
        send(5, topic="order.paid")
        names["SPLIT_AT"] = send(6, topic="order.paid")[0].created_at
        run("outbox_dead_letters", "--requeue", "--all")
        consume()
        run("outbox_replay", "--all")
        consume()
    assert sorted(booked("stock")) == sorted(booked("mail")) == [1, 2, 3, 4, 5, 6]


def test_added_and_removed_consumers_are_no_rename():
    deploy("ledger", "mail")
    assert deploy("ledger") == []
    assert deploy("refunds", topic="refund.*") == []
    assert deploy("ledger", "mail", "search") == []
    assert deploy("ledger", "mail") == []  # The old code's view during that deployment.
    reports = [{"transport": "database", "consumer": each} for each in ("mail", "search")]
    worker = ConsumerProcess.objects.create(name="host:1", reports=reports)
    assert deploy("ledger", "search") == []
    worker.delete()
    Destination.objects.update(created_at=F("created_at") - timedelta(days=8))
    assert deploy("ledger", "search") == []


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
        make_due()
        consume()
        assert (states(NEW), len(reactions)) == ([("dead", 1)], 1)
        run("outbox_requeue", "--consumer", NEW, "--topic", "order.placed")
        consume()
    assert (len(requests), len(reactions)) == (1, 2)


@on_every_database
def test_a_merge_repeats_no_request_that_only_the_remaining_name_was_refused():
    requests = []

    def request(key):
        requests.append(key)
        if len(requests) == 2:
            raise CallRefused("busy")

    def pay(message):
        once_outside(message, request)
        raise RejectMessage("no account")

    options = {"handler": pay, "mode": "seen", "retry": [60]}
    deploy(NEW, **options)
    with release(OLD, **options):
        send(1)
        consume()
    with release(NEW, **options):
        consume()
        merge()
        make_due()
        consume()
    assert (states(NEW), len(requests)) == ([("dead", 2)], 2)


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
