"""A new tenant with a deleted tenant's name inherits nothing from it. See also life.py."""

import io
import os
import signal
import threading
from contextlib import closing
from itertools import product
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import InterfaceError
from django.http import HttpResponse

from django_outbox import KeyOutcome, Unique, enqueue
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import GiveUp, Processed
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.databases import database_for
from django_outbox.databases.clock import read_clock
from django_outbox.idempotency.calls import once_outside
from django_outbox.idempotency.http import idempotent_request
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.audit import audited, entries
from django_outbox.operations.messages.changes import REQUEUE
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag, stop_on_signals
from django_outbox.runtime.threads import in_parallel, start_thread
from django_outbox.tenants import TENANT_HEADER, current_tenant
from tests.support.databases import WITH_MONGODB, on_every_database
from tests.support.messages import received
from tests.support.tenants import HOOK, OWN_TABLES, SharedTables, active, retire, tenant
from tests.support.threads import wait_for


@pytest.fixture(autouse=True)
def with_tenants(database, settings):
    settings.OUTBOX_TENANTS = HOOK
    with isolated_registry():
        yield


def enqueued(name, **options):
    with tenant(name), database_for("default").atomic():
        return enqueue("invoice.issued", {}, **options)


def now_in(name, **changes):
    return received(headers={TENANT_HEADER: name}, created_at=read_clock("default"), **changes)


@pytest.mark.parametrize(
    ("database", "use_tz"),
    list(product(WITH_MONGODB, [True, False])),
    indirect=["database"],
)
def test_waiting_messages_stay_dead_and_block_nothing(settings, use_tz, caplog):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Tokyo"
    backend = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
    settings.OUTBOX = {"PUBLISHERS": {"default": backend}, "ROUTES": [("#", {"on_dead": "block"})]}
    same = {"message_id": uuid4(), "aggregate": ("invoice", 7)}
    old, other = enqueued("acme", **same), enqueued("beta", **same)

    assert retire("acme").messages == 1
    new = enqueued("acme", **same)
    Relay().drain()
    assert REQUEUE.apply(OutboxMessage.objects.all()).changed == 1
    Relay().drain()

    assert [each.id for each in locmem.outbox] == [other.message_id, new.message_id]
    assert OutboxMessage.objects.dead().get(last_cause="tenant_retired").pk == old.pk
    assert "discard it" in caplog.text
    assert "outbox_requeue" not in caplog.text


def test_a_message_on_a_broker_is_dead_lettered_without_an_attempt():
    calls = []
    consumer("#", name="notes")(calls.append)
    old = now_in("acme")
    retire("acme")

    refusal = deliver(consumer_named("notes"), old)

    assert isinstance(refusal, GiveUp)
    assert (refusal.cause, calls) == ("tenant_retired", [])
    assert process_once("notes", now_in("acme")) is Processed.HANDLED


def test_the_identifiers_of_the_old_tenant_are_free_again(rf):
    same, effects = uuid4(), []
    consumer("#", name="notes")(lambda message: None)
    view = idempotent_request(lambda request: effects.append("view") or HttpResponse())

    def act():
        message = now_in("acme", id=same)
        effects.append(process_once("notes", message))
        effects.append(enqueued("acme", key=Unique("reminder")).key_outcome)
        with tenant("acme"):
            once_outside(message, lambda key: effects.append("call"))
            view(rf.post("/", headers={"Idempotency-Key": "one"}))

    act()
    retire("acme")
    act()
    act()

    fresh = [Processed.HANDLED, KeyOutcome.NEW, "call", "view"]
    assert effects == [*fresh, *fresh, Processed.DUPLICATE, KeyOutcome.DROPPED]


def test_a_copy_in_a_clone_does_not_drop_the_clones_own_message(settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    enqueued("acme", key=Unique("reminder"))

    first, second = (enqueued("beta", key=Unique("reminder")) for _ in "12")

    assert (first.key_outcome, first.headers[TENANT_HEADER]) == (KeyOutcome.NEW, "beta")
    assert (second.key_outcome, second.pk) == (KeyOutcome.DROPPED, first.pk)


@on_every_database
@pytest.mark.parametrize("options", [{}, {"batch": 5}])
def test_a_handler_can_delete_its_own_tenant(settings, options):
    backend = {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}
    settings.OUTBOX = {"PUBLISHERS": {"default": backend}}
    calls = []

    @consumer("#", name="close", **options)
    def close(message):
        calls.append(message)
        if len(calls) == 1:  # A repetition must fail the test, and not hang it.
            retire("acme")

    enqueued("acme")
    call_command("outbox_consume", "--relay", "--once", stdout=io.StringIO())

    assert (len(calls), Delivery.objects.get().status) == (1, "done")
    assert entries().filter(action="tenants.retire").exists()


def test_a_thread_ends_quietly_if_its_tenant_was_deleted(monkeypatch):
    seen = []
    monkeypatch.setattr(threading, "excepthook", seen.append)

    with tenant("acme"):
        monkeypatch.setattr(SharedTables, "names", lambda self: [])
        start_thread(lambda: seen.append("work"), "outbox lease").join()

    assert seen == []


@pytest.mark.parametrize("outage_ends", [True, False])
def test_a_thread_waits_if_an_outage_keeps_it_from_activating_its_tenant(monkeypatch, outage_ends):
    seen, failed = [], threading.Event()
    monkeypatch.setattr(threading, "excepthook", seen.append)

    def names(self):
        if outage_ends and failed.is_set():
            return ["acme"]
        failed.set()
        raise InterfaceError

    def first():
        wait_for(failed, "the other thread has found the database down")
        if not outage_ends:
            stop.set()

    with tenant("acme"), closing(StopFlag()) as stop:
        monkeypatch.setattr(SharedTables, "names", names)
        in_parallel([first, lambda: seen.append(current_tenant())], stop)

    assert seen == ["acme"] * outage_ends


def test_the_audit_log_of_the_old_tenant_is_hidden():
    with tenant("acme"), audited("pause", "old"):
        pass
    retire("acme")

    with tenant("acme"):
        assert not entries().exists()
    assert entries().get(action="tenants.retire").selection == "acme"


@pytest.mark.parametrize("words", [["acme"], [""], ["a\0"], ["gone", "outbox_stats"]])
def test_the_command_refuses_a_living_tenant_and_bad_input(words):
    enqueued("acme")

    with pytest.raises(CommandError):
        call_command("outbox_tenant", "--retire", *words)
    assert OutboxMessage.objects.pending().exists()


def test_the_command_retires_a_tenant(monkeypatch):
    enqueued("acme")
    monkeypatch.setattr(SharedTables, "names", lambda self: ["beta"])

    call_command("outbox_tenant", "--retire", "acme", stdout=io.StringIO())

    assert OutboxMessage.objects.dead().exists()


def test_the_command_says_if_it_finds_nothing_under_a_name():
    output = io.StringIO()

    call_command("outbox_tenant", "--retire", "acmee", stdout=output)

    assert "Check the spelling" in output.getvalue()


def test_a_handler_that_leaves_its_tenant_is_recorded_in_it():
    consumer("#", name="notes", mode="seen")(lambda message: active.set(None))
    message = now_in("acme")

    assert [process_once("notes", message) for _ in "12"] == [
        Processed.HANDLED,
        Processed.DUPLICATE,
    ]


@pytest.mark.parametrize(
    "command", ["outbox_relay", "outbox_consume --relay", "outbox_stats --watch 1"]
)
def test_all_refuses_a_command_that_keeps_running(command):
    with pytest.raises(CommandError, match="--name"):
        call_command("outbox_tenant", "--all", *command.split())


def test_all_starts_no_further_tenant_after_a_signal(monkeypatch):
    served = []

    def handle(self, *args, **options):
        served.append(current_tenant())
        with stop_on_signals() as stop:
            os.kill(os.getpid(), signal.SIGTERM)
            assert stop.wait(30)

    monkeypatch.setattr("django.core.management.commands.check.Command.handle", handle)

    with pytest.raises(CommandError, match="beta"):
        call_command("outbox_tenant", "--all", "check", stderr=io.StringIO())
    assert served == ["acme"]
