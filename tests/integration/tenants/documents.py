"""What test_documents.py runs in its projects to send e-mail and to receive webhooks."""

from django.conf import settings
from django.core import mail
from django.db import connections
from django.test import RequestFactory
from django.utils import timezone

from django_outbox.consumers import consumer
from django_outbox.webhooks.incoming import GitHub, webhook_view
from django_outbox.webhooks.models import ReceivedWebhook
from tests.integration.tenants.scenarios import NAMES, Note, relay, run, take_notes, tenant


def consume():
    if "acme" in connections:
        for name in NAMES:
            run("outbox_consume", "--once", "--database", name)
    elif "django_outbox" in settings.SHARED_APPS:
        run("outbox_consume", "--once")
    else:
        run("outbox_tenant", "--all", "outbox_consume", "--once")


def webhook_causes_mail():
    @consumer("incoming-webhook.github.push", name="pushes")
    def thank(webhook):
        Note.objects.create(text=webhook.payload)
        mail.send_mail(webhook.payload, "Thanks", None, ["ada@example.com"])

    for name in NAMES * 2:
        body = f'"{name}"'.encode()
        headers = GitHub().sign(body, "s", event_id="same", event_type="push", timestamp=0)
        request = RequestFactory().post("/", body, "application/json", headers=headers)
        with tenant(name):
            assert webhook_view("github")(request).status_code == 200
    relay()
    consume()
    relay()
    assert sorted(each.subject for each in mail.outbox) == list(NAMES)
    for name in NAMES:
        assert take_notes(name) == [name]
        with tenant(name):
            assert ReceivedWebhook.objects.update(expires_at=timezone.now().replace(year=2001))
    run("outbox_prune")
    for name in NAMES:
        with tenant(name):
            assert not ReceivedWebhook.objects.exists()
