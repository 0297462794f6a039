"""What test_layouts.py runs inside its projects, which have the tenants "acme" and "beta"."""

import io
import json
import os
from datetime import timedelta
from uuid import uuid4

import pika
import pytest
from django.apps import apps
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, connections, transaction
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.failures import traceback_in
from django_outbox.consumers.history.figures import RELAYS, TOTAL
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import outbox_alias
from django_outbox.databases.claims import Lease
from django_outbox.databases.outboxes import outbox_for_tenant
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption import rotation as keys
from django_outbox.encryption.exceptions import StillInUse
from django_outbox.foundation.orm.tenancy import detected
from django_outbox.idempotency.http import idempotent_request
from django_outbox.models import (
    AuditedMessage,
    AuditEntry,
    Delivery,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    StoredDeadLetter,
    StoredResponse,
)
from django_outbox.operations.audit import audited, entries
from django_outbox.operations.dead_letters.mover import move_queue
from django_outbox.operations.dead_letters.queues import dead_letter_queues
from django_outbox.operations.messages.states import with_state
from django_outbox.operations.messages.story import story_of
from django_outbox.operations.monitoring.charts import history_of
from django_outbox.publishers import locmem
from django_outbox.tenants import TENANT_HEADER, UnknownTenant, in_served_outbox, scoped_id
from tests.support.history import recorded
from tests.support.messages import received
from tests.support.plants import Plant
from tests.support.rabbitmq import Broker
from tests.support.receiving import foreign, receive
from tests.support.stored_calls import delivered, in_outbox

NAMES = ("acme", "beta")
LOCMEM = {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
Note = apps.get_model("shop", "Note")
OLD = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"]
NEW = "b:primary:ViH1cIZhaByRskHXdEwbcC/ihLuaMwu7j3wdF3W6uYs="


def tenant(name):
    return detected().activate(name)


def ring(entries):
    return override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": {"default": entries}})


def run(*words):
    out = io.StringIO()
    call_command(*words, stdout=out, stderr=io.StringIO())
    return out.getvalue()


def relay():
    if "acme" in connections:
        for name in NAMES:
            run("outbox_relay", "--once", "--database", name)
    elif "django_outbox" in settings.SHARED_APPS:
        run("outbox_relay", "--once")
    else:
        run("outbox_tenant", "--all", "outbox_relay", "--once")


def take_notes(name):
    with tenant(name):
        texts = [note.text for note in Note.objects.order_by("pk")]
        Note.objects.all().delete()
    return texts


def create_schemas():
    for name in NAMES:
        apps.get_model("customers", "Client")(schema_name=name).save(verbosity=0)
    run("check", "--database", "default")


def events(relay=relay):
    same = {"message_id": uuid4(), "aggregate": ("order", 7), "sequence": 1}
    for name in NAMES:
        with tenant(name), transaction.atomic(using=outbox_alias()):
            enqueue("order.placed", {"text": name}, **same)
    relay()
    for name in NAMES:
        with tenant(name):
            assert ProcessedMessage.objects.filter(consumer__startswith="notes").exists()
        assert take_notes(name) == [name]


def tasks(relay=relay):
    from shop.jobs import note

    from tests.support.tasks import TaskResultDoesNotExist

    results = {}
    for name in NAMES:
        with tenant(name):
            results[name] = note.enqueue(name).id
    relay()
    for name in NAMES:
        assert take_notes(name) == [name]
        with tenant(name):
            assert note.get_result(results[name]).return_value == name
    with tenant("beta"), pytest.raises(TaskResultDoesNotExist):
        note.get_result(results["acme"])


def database_transport():
    """Consumers, tasks and their threads run in each message's tenant."""
    backend = {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
    consume = ("outbox_consume", "--relay", "--once")
    if "acme" in connections:
        commands = [(*consume, "--database", name) for name in NAMES]
    elif "django_outbox" in settings.SHARED_APPS:
        commands = [consume]
    else:
        commands = [("outbox_tenant", "--all", *consume)]
    with override_settings(OUTBOX={**getattr(settings, "OUTBOX", {}), "PUBLISHERS": backend}):
        for check in (events, tasks):
            check(lambda: [run(*each, "--concurrency", "2") for each in commands])
            check(lambda: [run(*each) for each in commands])  # One connection serves every tenant.
        for name in NAMES:
            with tenant(name):
                assert Delivery.objects.done().exists()
                assert not Delivery.objects.open().exists()
    for name in NAMES:
        with tenant(name):
            for model in (Delivery, OutboxMessage, apps.get_model("django_outbox", "TaskRun")):
                model.objects.all().delete()


def received_events():
    """An event of another service is stored in its tenant's outbox, and handled and replayed there."""
    backend = {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
    has_shared = "acme" in connections or "django_outbox" in settings.SHARED_APPS
    has_own = "acme" in connections or not has_shared
    assert (outbox_for_tenant("nobody") is not None) is has_shared
    assert outbox_for_tenant("nobody") == outbox_for_tenant(None) == outbox_for_tenant("a\0")
    event_id = uuid4()
    with override_settings(OUTBOX={**getattr(settings, "OUTBOX", {}), "PUBLISHERS": backend}):
        for name in NAMES:
            outbox = outbox_for_tenant(name)
            assert outbox.tenant == (name if has_own else None)
            with outbox.served(), in_served_outbox():
                store_consumers()
                receive(foreign({"text": name}, event_id=event_id, headers={TENANT_HEADER: name}))
        each = ("outbox_tenant", "--all") if has_own else ()
        for _ in range(2):
            run(*each, "outbox_consume", "--once")
            assert [take_notes(name) for name in NAMES] == [[name] for name in NAMES]
            run(*each, "outbox_replay", "--consumer", "notes", "--force", "--all")
    for name in NAMES:
        with tenant(name):
            for model in (Delivery, OutboxMessage):
                model.objects.all().delete()


def call_claims():
    """One connection claims the durable calls of every tenant, although its statements are prepared."""
    lease = Lease.new(timedelta(minutes=1), "test")
    for name in NAMES:
        with tenant(name):
            for message in in_outbox() + delivered():
                call, _ = store_for().claim_call(message.message_id, "mail", 0, lease, starts=True)
                assert call.message.id == message.message_id
                assert Delivery.objects.get(message_id=message.message_id).is_running
            Delivery.objects.all().delete()
            OutboxMessage.objects.all().delete()


def history():
    """A tenant sees the history of its own outbox, and nothing of an outbox that tenants share."""

    def published(name):
        with tenant(name):
            return recorded(RELAYS, outbox_alias()).handled or 0

    before = [published(name) for name in NAMES]
    with tenant("acme"), transaction.atomic(using=outbox_alias()):
        enqueue("note.wanted", {"text": "history"})
    with override_settings(OUTBOX={**getattr(settings, "OUTBOX", {}), "PUBLISHERS": LOCMEM}):
        relay()
    is_shared = "django_outbox" in getattr(settings, "SHARED_APPS", ())
    assert [published(name) for name in NAMES] == [before[0] + 1, before[1] + is_shared]
    with tenant("acme"):
        assert bool(history_of(TOTAL)) != is_shared
        OutboxMessage.objects.all().delete()


def stored_topics():
    destinations = apps.get_model("django_outbox", "Destination").objects
    for alias in ("default", "beta"):
        assert destinations.using(alias).get(name="notes").patterns == ["order.placed"]


def adoption():
    """Each tenant's outbox refuses another source, until one command has adopted them all."""
    with override_settings(OUTBOX={**getattr(settings, "OUTBOX", {}), "SOURCE": "/staging"}):
        for name in NAMES:
            with tenant(name), pytest.raises(CommandError, match="--adopt-tables"):
                run("outbox_relay", "--once")
        run("outbox_consumers", "--adopt-tables")
        for name in NAMES:
            with tenant(name):
                run("outbox_relay", "--once")
    run("outbox_consumers", "--adopt-tables")


def story():
    """Two tenants send the same id. Each message has its own story, whichever tenant is active."""

    def only_acme(message):
        if message.payload["text"] == "beta":
            raise ValueError("not for beta")

    same, rows = uuid4(), {}
    with isolated_registry():
        consumer("order.placed", name="notes")(only_acme)
        for name in NAMES:
            with tenant(name), transaction.atomic(using=outbox_alias()):
                rows[name] = enqueue("order.placed", {"text": name}, message_id=same)
        relay()
        for name, progress in zip(NAMES, ("handled", "retrying"), strict=True):
            is_shared = "django_outbox" in getattr(settings, "SHARED_APPS", ())
            with tenant(None if is_shared else name):
                row = with_state(OutboxMessage.objects.filter(pk=rows[name].pk)).get()
                found = story_of(row, outbox_alias()).receivers
                [notes] = [each for each in found if each.name == "notes"]
                assert notes.state == progress
                assert (notes.failure is not None) == (name == "beta")
                if notes.failure:
                    assert "not for beta" in traceback_in(notes.failure)
                row.delete()
    for name in NAMES:
        with tenant(name):
            Delivery.objects.all().delete()
            apps.get_model("django_outbox", "StoredFailure").objects.all().delete()


def one_worker():
    """The effect rolls back with the inbox row, in a process that serves every tenant."""

    def crash(message):
        Note.objects.create(text="lost")
        raise RuntimeError

    message = received(headers={TENANT_HEADER: "acme"}, body='{"text": "kept"}')
    with pytest.raises(RuntimeError):
        process_once("notes", message, crash)
    process_once("notes", message)
    process_once("notes", message)
    assert take_notes("acme") == ["kept"]
    assert not ProcessedMessage.objects.using("default").exists()


def requests():
    view = idempotent_request(lambda request: HttpResponse())
    with tenant("acme"):
        view(RequestFactory().post("/", headers={"Idempotency-Key": "one"}))
    assert [each for each in connections if StoredResponse.objects.using(each).exists()] == ["acme"]


def pruning():
    long_ago = timezone.now() - timedelta(days=900)
    due = set()
    for name in NAMES:
        with tenant(name):
            OutboxMessage.objects.update(published_at=long_ago)
            Delivery.objects.update(finished_at=long_ago)
            ProcessedMessage.objects.update(processed_at=long_ago)
            due |= set(OutboxMessage.objects.values_list("headers__outbox-tenant", "message_id"))
            if "acme" in connections:
                run("outbox_stats", "--database", name)
    assert f" {len(due)} published" in run("outbox_prune", "--dry-run")
    with override_settings(OUTBOX={"RETENTION": {"published": 3600}}):
        for name in NAMES:
            with tenant(name):
                apps.get_model("django_outbox", "TaskRun").objects.update(
                    last_attempted_at=long_ago
                )
        run("outbox_prune")
    for name in NAMES:
        with tenant(name):
            assert not OutboxMessage.objects.exists()
            assert not ProcessedMessage.objects.exists()


@override_settings(
    OUTBOX={
        "PUBLISHERS": {
            "default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"},
            "broker": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"},
        },
        "ROUTES": [("#", {"publisher": ["default", "broker"]})],
        "RETENTION": {"published": 0},
    }
)
def deliveries():
    """Fan-out, forwarding, dead letters, a forced replay and pruning."""
    is_shared = "django_outbox" in getattr(settings, "SHARED_APPS", ())

    def everywhere(*words):
        return run(*words) if is_shared else run("outbox_tenant", "--all", *words)

    everywhere("outbox_consumers", "--store")
    for name in NAMES:
        with tenant(name), transaction.atomic(using=outbox_alias()):
            enqueue("order.placed", {"text": name})
    relay()
    assert sorted(each.payload["text"] for each in locmem.outbox) == list(NAMES)
    for name in NAMES:
        with tenant(name):
            Delivery.objects.open().update(status="dead", finished_at=timezone.now())
    assert "consumer:notes" in everywhere("outbox_dead_letters")
    run("outbox_prune")
    everywhere("outbox_dead_letters", "--requeue", "--all")
    everywhere("outbox_consume", "--once")
    everywhere("outbox_replay", "--all", "--consumer", "notes", "--force")
    everywhere("outbox_consume", "--once")
    run("outbox_prune")
    for name in NAMES:
        assert take_notes(name) == [name, name]
        with tenant(name):
            assert not OutboxMessage.objects.exists()
            assert not Delivery.objects.exists()


def decryption():
    for name in NAMES:
        with tenant(name):
            Note.objects.create(text=name)
    listed = {**settings.OUTBOX_ENCRYPTION, "WRITE_PLAINTEXT": ["shop.note.text"]}
    with override_settings(OUTBOX_ENCRYPTION=listed):
        run("outbox_decrypt", "shop")
        for name in NAMES:
            with tenant(name), connections[Note.objects.db].cursor() as cursor:
                cursor.execute("SELECT text FROM shop_note")
                assert list(cursor.fetchall()) == [(name,)]
            assert take_notes(name) == [name]


def rotation():
    for name in NAMES:
        with tenant(name):
            Note.objects.create(text=name)
    with ring(f"{NEW} {OLD.replace('primary', 'retired')}"):
        counts = json.loads(run("outbox_keys", "status", "--json"))["values"]["shop.note.text"]
        assert [each["kids"] for each in counts.values() if each["kids"]] == [{"a": 1}] * 2
        with (
            tenant("acme"),
            pytest.raises(StillInUse, match=r"shop\.note\.text 1 .*acme.*text 1 .*beta"),
        ):
            keys.destroy("default", "a", lambda seconds: None)
        run("outbox_reencrypt")
        keys.destroy("default", "a", lambda seconds: None)
    with ring(NEW):
        for name in NAMES:
            with tenant(name):
                assert Note.objects.get().text == name


def wrong_key():
    for name in (None, *NAMES):
        with tenant(name):
            apps.get_model("django_outbox_encryption", "KeyFingerprint").objects.all().delete()
    alias = "beta" if "beta" in connections else "default"
    with ring(OLD.replace("a:primary", "b:primary")):
        for words in (
            ["outbox_keys", "status"],
            ["outbox_reencrypt"],
            ["check", "--database", alias],
        ):
            with pytest.raises(CommandError, match="beta"):
                run(*words)


def dropped_schema():
    with connection.cursor() as cursor:
        cursor.execute("DROP SCHEMA beta CASCADE")
    with pytest.raises(UnknownTenant):
        process_once("notes", received(headers={TENANT_HEADER: "beta"}))
    assert connection.schema_name == "public"


def schema_without_tenant():
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM customers_client")
    with ring(f"{OLD.replace('a:', 'c:', 1)} {NEW.replace('primary', 'retired')}"):
        with pytest.raises(StillInUse, match="--ignore acme"):
            keys.destroy("default", "b", lambda seconds: None)
        run("outbox_keys", "status", "--ignore", "acme")


def unreachable_tenant():
    connections["acme"].close()
    connections["acme"].settings_dict["NAME"] = "no/such/directory.sqlite3"
    with ring(NEW), pytest.raises(CommandError):
        run("outbox_keys", "status")
    with tenant("beta"):
        process_once("other", received(), lambda message: None)
        ProcessedMessage.objects.update(processed_at=timezone.now() - timedelta(days=900))
        # The requeue in an earlier scenario would keep its inbox row.
        AuditedMessage.objects.update(changed_at=timezone.now() - timedelta(days=900))
    with pytest.raises(CommandError) as failure:
        run("outbox_prune")
    assert isinstance(failure.value.__cause__, OperationalError)
    assert not ProcessedMessage.objects.using("beta").exists()


def relay_without_hook():
    from tenancy import DatabaseTenants

    consumer("team.made", name="teams")(lambda message: Note.objects.using("acme").create(text="x"))
    with DatabaseTenants().activate("acme"), transaction.atomic(using="acme"):
        enqueue("team.made", {})
    run("outbox_relay", "--once", "--database", "acme")
    assert ProcessedMessage.objects.using("acme").count() == 1
    assert not ProcessedMessage.objects.using("default").exists()
    long_ago = timezone.now() - timedelta(days=900)
    OutboxMessage.objects.using("acme").update(published_at=long_ago)
    Delivery.objects.using("acme").update(finished_at=long_ago)
    run("outbox_prune", "--database", "acme")
    assert not OutboxMessage.objects.using("acme").exists()


def dead_letters():
    """Each dead letter of a shared queue reaches its tenant's table, and a resolved call requeues it."""
    plant = Plant(Broker(os.environ["BROKER_URL"]), TYPE="classic")
    is_shared = "django_outbox" in getattr(settings, "SHARED_APPS", ())
    outbox = {"TOPOLOGY": plant.settings, "CONSUMERS": {"DEAD_LETTERS_IN": "table"}}
    ids = {name: uuid4() for name in ("gone", *NAMES)}
    for name, message_id in ids.items():
        headers = {TENANT_HEADER: name}
        given = pika.BasicProperties(message_id=str(message_id), type="a.b", headers=headers)
        body = b"not JSON" if name == "acme" else b"{}"
        plant.send_to_queue(body, given, plant.dead_letter_queue)
    plant.wait_for_dead(3)
    with override_settings(OUTBOX=outbox):
        with tenant("beta"):
            visit = move_queue(dead_letter_queues()[plant.dead_letter_queue])
        # The unknown tenant's letter needs a table that belongs to no tenant.
        has_common_table = is_shared or "acme" in connections
        assert (visit.moved, visit.refused.total()) == ((3, 0) if has_common_table else (2, 1))
        for name in NAMES:
            with tenant(name):
                stored = set(StoredDeadLetter.objects.values_list("message_id", flat=True))
                assert stored == (set(ids.values()) if is_shared else {ids[name]})
        with tenant("beta"):
            of_beta = StoredDeadLetter.objects.get(message_id=ids["beta"])
            call_id = scoped_id(ids["beta"], "beta")
            ExternalCall.objects.create(consumer="notes", message_id=call_id, state="unknown")
            with tenant(None if is_shared else "beta"):
                run("outbox_calls", "--consumer", "notes", "--no-effect", "--requeue")
            assert StoredDeadLetter.objects.get(status="requeued").message_id == ids["beta"]
        if not is_shared:  # A clone's copy of a dead letter is not sent back.
            with tenant("acme"):
                StoredDeadLetter.objects.all().delete()
                StoredDeadLetter.objects.bulk_create([of_beta])
                with pytest.raises(CommandError, match="another tenant"):
                    # This leaves out the unknown tenant's letter, which may still be on the broker.
                    run("outbox_dead_letters", "--requeue", "--all")
    assert (count := plant.broker.count(plant.queue)) == 1, count
    plant.remove()
    plant.broker.disconnect()


def audit_log():
    """A tenant sees its own actions. An action without a tenant is in the shared log, or in each tenant's."""
    for name in NAMES:
        with tenant(name):
            is_shared = detected().is_shared(AuditEntry)
            with audited("test", name):
                pass
    with audited("test", "all") as entry:
        entry.count = 2
    for name in NAMES:
        with tenant(name):
            seen = set(entries().filter(action="test").values_list("selection", "count"))
        assert seen - {("all", 2)} == {(name, 0)}
        assert not (is_shared and ("all", 2) in seen)
    if ("all", 2) not in seen:
        assert entries().get(selection="all").count == 2
