"""What test_tenant_layouts.py runs inside its projects, which have the tenants "acme" and "beta"."""

from contextlib import closing

from django.conf import settings
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue, webhooks
from django_outbox.databases import outbox_alias
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import OutboxMessage
from django_outbox.operations.prune import prune
from django_outbox.webhooks.models import Attempt
from tests.support.webhook_receiver import Receiver
from tests.support.webhooks import event_types

NAMES = ("acme", "beta")


def everywhere(*words):
    is_shared = "django_outbox" in getattr(settings, "SHARED_APPS", ())
    call_command(*(words if is_shared else ("outbox_tenant", "--all", *words)))


def run():
    tenant = configured().activate
    with event_types(with_tenant=True), closing(Receiver()) as receiver:
        call_command("check", fail_level="ERROR")
        for name in NAMES:
            receiver.answers[f"/{name}/gone"] = 410
            with tenant(name), transaction.atomic(using=outbox_alias()):
                for path, owner in {"a": "a", "gone": "a", "own": webhooks.TENANT}.items():
                    url = receiver.url(f"/{name}/{path}")
                    webhooks.create_endpoint(
                        owner=owner, url=url, topics=["#"], personal_fields=["*"]
                    )
                enqueue("person.added", {"account": "a", "email": name})
                enqueue("plan.changed", {"email": name})
        everywhere("outbox_relay", "--once")
        everywhere("outbox_webhooks", "--once")
        received = sorted((each.path, each.data["email"]) for each in receiver.requests)
        assert received == [(f"/{n}/{path}", n) for n in NAMES for path in ("a", "gone", "own")]

        for name in NAMES:
            with tenant(name):
                disabled = OutboxMessage.objects.filter(topic="webhook-endpoint.disabled")
                assert [each.headers["outbox-tenant"] for each in disabled].count(name) == 1
                gone = webhooks.endpoints_of("a").get(state="disabled")
                webhooks.resume_endpoint(gone)
                assert webhooks.replay_events(gone) == 1
        receiver.answers.clear()
        everywhere("outbox_consume", "--relay", "--once")
        assert len(receiver.requests) == 8

        for name in NAMES:
            with tenant(name):
                Attempt.objects.update(started_at="2020-01-01T00:00Z")
        assert prune().others["webhook_attempts"] == 8


def delete_and_create_again(model):
    tenant = configured().activate
    with event_types(with_tenant=True), closing(Receiver()) as receiver:
        with tenant("acme"):
            webhooks.create_endpoint(owner=webhooks.TENANT, url=receiver.url(), topics=["#"])
        with transaction.atomic():
            with tenant("acme"):
                enqueue("plan.changed", {"n": "closed"})
            model.objects.get(schema_name="acme").delete(force_drop=True)
        model(schema_name="acme").save(verbosity=0)
        with tenant("acme"), transaction.atomic():
            assert not webhooks.endpoints_of(webhooks.TENANT).exists()
            enqueue("plan.changed", {"n": "opened"})
        everywhere("outbox_relay", "--once")
        everywhere("outbox_webhooks", "--once")
        assert [each.data["n"] for each in receiver.requests] == ["closed"]
        assert webhooks.orphaned_endpoints() == []
