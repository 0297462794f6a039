"""A task without a transaction can outlast its tenant."""

import io

import pytest
from django.core.mail import EmailMessage
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.django_tasks import non_atomic
from django_outbox.django_tasks.running import register_consumer
from django_outbox.mail import EmailBackend
from django_outbox.models import Delivery, OutboxMessage
from tests.support.tasks import task
from tests.support.tenants import HOOK, SharedTables, retire, tenant

pytestmark = pytest.mark.slow


@task
def follow_up():
    pass


@task
@non_atomic
def export(kind, meanwhile):
    if meanwhile != "nothing":
        retire("acme")
    with pytest.MonkeyPatch.context() as patch, transaction.atomic():
        if meanwhile == "deleted":
            patch.setattr(SharedTables, "names", lambda self: [])
        if kind == "event":
            enqueue("export.finished", {})
        elif kind == "task":
            follow_up.enqueue()
        else:
            EmailBackend().send_messages([EmailMessage("Done", "", to=["a@example.com"])])


@pytest.mark.parametrize("kind", ["event", "task", "mail"])
@pytest.mark.parametrize(("meanwhile", "stored"), [("nothing", 1), ("deleted", 1), ("reused", 0)])
def test_it_does_not_enqueue_in_a_new_tenant(database, settings, kind, meanwhile, stored):
    backend = {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}
    mail = {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}
    settings.OUTBOX = {"PUBLISHERS": {"default": backend}, "MAIL": mail}
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
    settings.OUTBOX_TENANTS = HOOK
    retire("acme")  # An earlier use of the name must not matter.

    with isolated_registry():
        register_consumer()
        store_consumers()
        with tenant("acme"):
            result = export.enqueue(kind, meanwhile)
        call_command("outbox_relay", "--once", stdout=io.StringIO())
        call_command("outbox_consume", "--once", stdout=io.StringIO())

    assert OutboxMessage.objects.exclude(message_id=result.id).count() == stored
    assert Delivery.objects.get().status == ("done" if stored else "dead")
