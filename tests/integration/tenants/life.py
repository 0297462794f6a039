"""A tenant's whole life under running workers. test_layouts.py runs this inside its projects.

Each note's text starts with a label of the tenant that wrote it, so a leak is a note with a foreign
label. A name that is used again gets a new label.
"""

import os
import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch
from uuid import UUID

import pytest
from django.apps import apps
from django.conf import settings
from django.core import mail
from django.core.management import CommandError
from django.db import connections, transaction
from django.utils import timezone

from django_outbox import Unique, enqueue
from django_outbox.consumers import process_once
from django_outbox.databases import outbox_alias
from django_outbox.encryption import Subject
from django_outbox.encryption.erasure.erasing import erase
from django_outbox.encryption.erasure.keys import is_erased
from django_outbox.encryption.keys.persons import key_rows
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.tenants import retire_tenant
from django_outbox.tenants import TENANT_HEADER, UnknownTenant
from tests.integration.tenants.scenarios import Note, run, tenant
from tests.support import forks
from tests.support.messages import received
from tests.support.threads import wait_until

HAS_SCHEMAS = apps.is_installed("django_tenants")
IS_SHARED = HAS_SCHEMAS and "django_outbox" not in settings.TENANT_APPS
HAS_COMMON_OUTBOX = not HAS_SCHEMAS or "django_outbox" in settings.SHARED_APPS
Customer = apps.get_model("shop", "Customer")


def create(name, *, clone_of=None):
    if HAS_SCHEMAS:
        from django_tenants.clone import CloneSchema

        client = apps.get_model("customers", "Client")(schema_name=name)
        client.auto_create_schema = clone_of is None
        client.save(verbosity=0)
        if clone_of:
            CloneSchema().clone_schema(clone_of, name)
        return
    with (
        closing(sqlite3.connect(f"{clone_of or 'empty'}.sqlite3")) as source,
        closing(sqlite3.connect(f"{name}.sqlite3")) as target,
    ):
        source.backup(target)


def delete(name):
    if HAS_SCHEMAS:
        apps.get_model("customers", "Client").objects.get(schema_name=name).delete(force_drop=True)
        return
    connections[name].close()
    Path(f"{name}.sqlite3").rename(f"deleted-{name}.sqlite3")
    retire_tenant(name)


@contextmanager
def worker(name):
    chosen = ["outbox_tenant", "--name", name] if name else []
    words = [sys.executable, "-m", "django", *chosen, "outbox_consume", "--relay"]
    with forks.Popen(words, env=os.environ) as process:
        try:
            yield process
        finally:
            process.kill()


def work(name, label):
    """Enqueue work whose identifiers are the same in every tenant, and return the notes to expect."""
    with tenant(name), transaction.atomic(using=outbox_alias()):
        same = {"message_id": UUID(int=7, version=4), "aggregate": ("order", 7), "sequence": 1}
        enqueue("order.placed", {"text": f"{label} event"}, **same)
        enqueue("order.placed", {"text": f"{label} keyed"}, key=Unique("reminder"))
        from shop.jobs import note_and_leave

        note_and_leave.enqueue(f"{label} task")
        mail.send_mail(f"{label} mail", "", "a@example.com", ["b@example.com"])
    return [f"{label} {kind}" for kind in ("event", "keyed", "mail", "ordered", "task")]


def leave_waiting(name, label):
    """Leave scheduled messages, and a delivery that blocks its aggregate."""
    later = timezone.now() + timedelta(days=1)
    with tenant(name):
        with transaction.atomic(using=outbox_alias()):
            enqueue("order.held", {"text": f"{label} held"}, aggregate=("order", 7), sequence=2)
        wait_until(
            lambda: Delivery.objects.open().exclude(last_error="").exists(),
            "it is postponed",
            0.1,
            60,
        )
        with transaction.atomic(using=outbox_alias()):
            enqueue(
                "order.placed",
                {"text": f"{label} late"},
                key=Unique("reminder"),
                available_at=later,
            )
            mail.send_mail(f"{label} late mail", "", "a@example.com", ["b@example.com"])
            OutboxMessage.objects.pending().update(available_at=later)


def hurry(name):
    """Do what an operator might: make everything due, whatever has become of it."""
    with tenant(None if IS_SHARED else name):
        OutboxMessage.objects.pending().update(available_at=timezone.now())
        Delivery.objects.open().update(available_at=timezone.now())
        run("outbox_requeue", "--all")
        run("outbox_dead_letters", "--requeue", "--all")


def notes_when_idle(name):
    with tenant(name):
        due = (OutboxMessage.objects.pending(), Delivery.objects.open())
        soon = {"available_at__lt": timezone.now() + timedelta(minutes=30)}
        wait_until(
            lambda: not any(each.filter(**soon).exists() for each in due), "all is done", 0.1, 60
        )
        return sorted(note.text for note in Note.objects.all())


def causes(name):
    with tenant(name):
        dead = (OutboxMessage.objects.dead(), Delivery.objects.dead())
        return [sorted(each.values_list("last_cause", flat=True)) for each in dead]


def live():
    with ExitStack() as workers:
        common = workers.enter_context(worker(None)) if IS_SHARED else None

        def start(name):
            return common or workers.enter_context(worker(name))

        # A tenant works, and is cloned while some of its work waits.
        create("acme")
        of_acme = start("acme")
        first = work("acme", "one")
        assert notes_when_idle("acme") == first
        leave_waiting("acme", "one")
        create("beta", clone_of="acme")
        of_beta = start("beta")
        if not IS_SHARED:
            hurry("beta")
            assert notes_when_idle("beta") == first
            assert causes("beta") == [["other_tenant"] * 2, ["other_tenant"]]
        assert notes_when_idle("acme") == first

        # It is deleted. Its own worker ends, and leaves the outbox without a tenant alone.
        with tenant("acme"):
            for number in (1, 2):
                Customer.objects.create(number=number, email="one@example.com")
            erase(Subject("customer", 1))
        on_broker = received(headers={TENANT_HEADER: "acme"}, created_at=timezone.now())
        if HAS_COMMON_OUTBOX and not IS_SHARED:
            with transaction.atomic():
                enqueue("order.placed", {"text": "nobody's"})
        delete("acme")
        if IS_SHARED:
            assert causes(None) == [["tenant_retired"] * 2, ["tenant_retired"]]
            with transaction.atomic():  # A request that was still running.
                later = timezone.now() + timedelta(days=1)
                stray = {"headers": {TENANT_HEADER: "acme"}, "available_at": later}
                enqueue("order.placed", {"text": "one stray"}, **stray)
        else:
            assert of_acme.wait(60) == 1
        if HAS_COMMON_OUTBOX and not IS_SHARED:
            assert OutboxMessage.objects.values_list("status", "leased_by").get() == ("pending", "")

        # Another customer gets the name.
        create("acme")
        of_acme = start("acme")
        second = work("acme", "two")
        assert notes_when_idle("acme") == second
        hurry("acme")
        if HAS_COMMON_OUTBOX:
            with pytest.raises(UnknownTenant, match="deleted"):
                process_once("notes", on_broker)
        assert notes_when_idle("acme") == second
        assert notes_when_idle("beta") == first
        assert of_acme.poll() is of_beta.poll() is None
    if HAS_SCHEMAS:
        with pytest.raises(CommandError, match="public schema"):
            run("outbox_tenant", "--retire", "public")
    persons()
    if IS_SHARED:
        kept_schema()
    else:
        kept_outbox()


def persons():
    """The new tenant has its own persons, and the old keys last until a command destroys them."""
    with tenant("acme"):
        for number in (1, 2):
            Customer.objects.create(number=number, email="two@example.com")
    if HAS_SCHEMAS:
        living = key_rows().exclude(wrapped="")
        assert living.count() == 3
        run("outbox_erase", "--deleted-tenant", "acme", "--noinput")
        assert [row.tenant for row in living.all()] == ["acme", "acme"]
    with tenant("acme"):
        assert [each.email for each in Customer.objects.all()] == ["two@example.com"] * 2
    if HAS_SCHEMAS:
        delete("acme")
        run("outbox_erase", "customer:2", "--tenant", "acme", "--noinput")
        assert [row.subject for row in living.all()] == ["customer:1"]
        for wrong in (["customer:3", "--tenant", "acme"], ["--deleted-tenant", "beta"]):
            with pytest.raises(CommandError, match="Nothing was erased"):
                run("outbox_erase", *wrong, "--noinput")
        assert run("outbox_erase", "--again").startswith("0 erasures were repeated, and 0 ")


def kept_schema():
    """A schema that outlives its tenant keeps its persons' keys, until somebody drops it."""
    clients = apps.get_model("customers", "Client").objects
    with tenant("beta"):
        erase(Subject("customer", 9))
    for is_dropped in (False, True):
        clients.filter(schema_name="beta").delete()
        if is_dropped:
            connections["default"].cursor().execute("DROP SCHEMA beta CASCADE")
        create("beta")
        with tenant("beta"):
            assert is_erased("customer:9") is not is_dropped


def kept_outbox():
    """An outbox that outlives its tenant gives no work to the next one, and does not block it."""

    def send(text):
        with tenant("beta"), transaction.atomic(using=outbox_alias()):
            enqueue("order.placed", {"text": text}, aggregate=("order", 8) if HAS_SCHEMAS else None)

    def serve():
        with suppress(CommandError):  # It reports the messages that it has refused.
            run("outbox_tenant", "--name", "beta", "outbox_consume", "--relay", "--once")

    before = notes_when_idle("beta")
    send("old delivery")
    run("outbox_tenant", "--name", "beta", "outbox_relay", "--once")
    send("old message")
    if HAS_SCHEMAS:
        apps.get_model("customers", "Client").objects.filter(schema_name="beta").delete()
        create("beta")
    else:
        with patch.object(type(configured()), "names", lambda self: []):
            retire_tenant("beta")
    send("new")
    serve()
    assert notes_when_idle("beta") == sorted([*before, "new"])
    hurry("beta")
    serve()
    assert notes_when_idle("beta") == sorted([*before, "new"])
