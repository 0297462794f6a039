"""No requeue sends an old event to another service, whose inbox may have forgotten it."""

import re
import sys
from datetime import timedelta
from html import unescape
from io import StringIO

import pytest
from celery import Celery
from django.core.management import call_command
from django.db.models import F
from django.utils import timezone

from django_outbox.causes import Cause
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.requeue import requeue
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_every_database
from tests.support.deliveries import send

__all__ = ["browse"]

pytestmark = pytest.mark.slow

SEND_TO = {
    "invoices": {"order.*": "ledger.book", "invoice.*": "ledger.book"},
    "audit": {"order.*": "audit.record"},
}
audit = Delivery.objects.filter(destination__name="audit").order_by("id")


@pytest.fixture(autouse=True)
def sent(database, settings, monkeypatch):
    """A function that empties the queue of the service "audit", and returns how many messages it had."""
    app = Celery("shop", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:shop", "SEND_TO": SEND_TO}}

    def take(queue="audit"):
        Relay().drain()
        with app.connection_for_write() as connection:
            return connection.default_channel.queue_purge(queue)

    take()
    take("invoices")
    yield take
    take()
    take("invoices")


def command(*arguments):
    call_command(*arguments, stdout=(output := StringIO()), stderr=StringIO())
    return output.getvalue()


def age():
    OutboxMessage.objects.update(created_at=F("created_at") - timedelta(days=8))


@pytest.fixture
def dead(sent):
    """Two events that are dead for "audit". The first one is old."""
    send(1)
    age()
    send(2)
    sent()
    audit.update(status="dead")


def confirm(client, url, form, **answers):
    """Return the text of the confirmation page, and that of the page after it."""
    page = client.post(url, form).text
    hidden = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page)
    fields = {"reason": "fixed", **answers}
    for name, value in hidden:
        fields.setdefault(name, []).append(unescape(value))
    return page, client.post(url, fields, follow=True).text


@on_every_database
def test_a_replay_to_a_task_ends_the_deliveries_that_would_send_its_events_again(sent):
    send(1, 2, 3)
    sent()
    tomorrow = timezone.now() + timedelta(days=1)
    for pk, status in zip(audit.values_list("pk"), ("dead", "discarded", "pending"), strict=True):
        audit.filter(pk=pk[0]).update(status=status, available_at=tomorrow)
    Delivery.objects.filter(destination__name="invoices").update(status="dead")

    command("outbox_replay", "--new-consumer", "audit.record", "--all")
    assert sent() == 2
    assert sorted(audit.values_list("status", flat=True)) == ["discarded", "done", "done"]
    assert Delivery.objects.dead().count() == 3


@on_every_database
@pytest.mark.parametrize(
    ("status", "line"),
    [
        ("dead", "outbox_dead_letters --requeue"),
        ("dead", "outbox_requeue --consumer publisher:audit"),
        ("discarded", "outbox_requeue --consumer publisher:audit --status discarded"),
        ("dead", "outbox_replay"),
    ],
)
def test_a_command_skips_an_old_delivery_unless_it_is_named(dead, sent, status, line):
    audit.update(status=status)
    assert "Would skip 1 message" in command(*line.split(), "--all", "--dry-run")
    assert "Skipped 1 message" in command(*line.split(), "--all")
    assert sent() == 1
    assert audit.first().status == status

    command(*line.split(), "--id", str(audit.first().message_id))
    assert sent() == 1


def test_old_dead_deliveries_can_be_included_or_discarded(dead, sent):
    command("outbox_dead_letters", "--requeue", "--all", "--include-forgotten")
    assert sent() == 2
    audit.update(status="dead")
    command("outbox_discard", "--consumer", "publisher:audit", "--all", "--reason", "delivered")
    assert not audit.dead().exists()


@pytest.mark.parametrize("page", ["ticked", "filtered", "publisher"])
def test_the_admin_asks_before_it_requeues_an_old_delivery(dead, sent, browse, page):
    ticked = list(OutboxMessage.objects.values_list("pk", flat=True))
    whole = {"kind": "publisher", "name": "audit", "state": "dead", "everything": "1"}
    url, form = {
        "ticked": (f"{LIST}act/requeue/", {"_selected_action": ticked}),
        "filtered": (f"{LIST}act/requeue/", {"filters": "state=dead"}),
        "publisher": (f"{LIST}deliveries/requeue/", whole),
    }[page]
    client = browse("view", "requeue")

    asked, told = confirm(client, url, form)
    assert "1 message will be changed" in asked
    assert 'name="include_forgotten"' in asked
    assert "Skipped: 1 message older" in told
    assert sent() == 1

    confirm(client, url, form, include_forgotten="1")
    assert sent() == 1


@on_every_database
@pytest.mark.parametrize(
    "has_left", [{"replayed_at": F("created_at")}, {"last_cause": "abandoned"}]
)
def test_an_old_message_that_is_dead_in_the_outbox_is_skipped_only_if_it_may_have_left(
    sent, browse, has_left
):
    send(1, 2, topic="invoice.issued")
    age()
    messages = OutboxMessage.objects.order_by("id")
    messages.update(status="dead", last_cause=Cause.RETURNED)
    first = messages.first()
    messages.filter(pk=first.pk).update(**has_left)

    assert "Would skip 1 message" in command("outbox_requeue", "--all", "--dry-run")
    done = requeue(messages)
    assert (done.requeued, done.forgotten, done.not_failed) == (1, 1, 0)
    assert "Skipped 1 message" in command("outbox_requeue", "--all")
    client = browse("view", "requeue")
    asked, told = confirm(client, f"{LIST}act/requeue/", {"_selected_action": first.pk})
    assert 'name="include_forgotten"' in asked
    assert "Skipped: 1 message older" in told
    assert sent("invoices") == 1

    command("outbox_requeue", "--id", str(first.message_id))
    assert sent("invoices") == 1
