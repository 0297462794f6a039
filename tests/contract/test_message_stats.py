"""``outbox_stats --id`` shows one message's state for each consumer, and changes nothing."""

import json
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.messages import received_ids
from tests.integration.admin.conftest import make
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.receiving import STORING, foreign, receive

__all__ = ["shop"]

pytestmark = pytest.mark.slow


@pytest.fixture
def receiver(shop, outbox_settings):
    def reject(message):
        raise RejectMessage("not wanted")

    outbox_settings(CELERY={"APP": PATH, **STORING})
    shop.task("ledger")(lambda message: None)
    shop.task("warehouse")(reject)
    store_consumers()
    return shop


def stats(*arguments):
    out = StringIO()
    call_command("outbox_stats", *arguments, stdout=out)
    return out.getvalue()


def shown(text):
    return json.loads(stats("--json", f"--id={text}"))["messages"]


@on_every_database
def test_each_consumer_has_its_state_and_no_payload_is_shown(receiver):
    with transaction.atomic():
        message_id = enqueue("order.placed", {"order": "SO-88213"}).message_id
    receiver.tick()
    before = list(Delivery.objects.order_by("id").values())
    [message] = shown(message_id)
    states = {it["name"]: it["state"] for it in message["receivers"] if it["kind"] == "consumer"}
    assert states == {"ledger": "handled", "warehouse": "dead"}
    text = stats("--id", str(message_id))
    assert "consumer ledger: handled" in text
    assert "consumer warehouse: dead, 1 attempt" in text
    assert "SO-88213" not in f"{text} {message}"
    assert list(Delivery.objects.order_by("id").values()) == before


@on_every_database_and_mongodb
def test_an_id_may_be_short_or_pasted(database):
    row = make(last_error="no route\x1b[2J")
    for text in (row.message_id.hex[-8:], f" “{row.message_id.hex.upper()}”, "):
        assert [each["id"] for each in shown(text)] == [str(row.message_id)]
    assert "outbox: dead\n    no route\\u001b" in stats("--id", str(row.message_id))


@pytest.mark.parametrize("recent", [100, 0])
@pytest.mark.parametrize("event_id", ["order 7", "12345678"])
def test_a_received_event_is_found_by_either_id(receiver, monkeypatch, recent, event_id):
    monkeypatch.setattr(received_ids, "_RECENT", recent)
    event = foreign(event_id=event_id)
    receive(event, foreign(event_id=event_id, source="/crm"), foreign())
    assert [each["source"] for each in shown(event_id)] == ["/billing", "/crm"]
    assert [each["source"] for each in shown(event.id)] == ["/billing"]
    assert "outbox: received\n  consumer ledger: waiting" in stats("--id", event_id)
    with pytest.raises(CommandError, match="No message has"):
        shown("order 8")


@on_every_database
def test_an_event_whose_id_was_taken_is_shown_too(receiver):
    taken = make().message_id
    receive(foreign(event_id=taken))
    spare = OutboxMessage.objects.latest("id").message_id
    assert [each["id"] for each in shown(taken)] == [str(taken), str(spare)]
    assert [each["id"] for each in shown(spare)] == [str(spare)]


@on_every_database_and_mongodb
def test_a_wrong_id_is_an_error(database):
    for text in ("", "order 7", "\0"):
        with pytest.raises(CommandError, match="not a valid message id"):
            shown(text)
    for text in (uuid4(), "abcdef12"):
        with pytest.raises(CommandError, match="No message has"):
            shown(text)
    with pytest.raises(CommandError, match="--max-age"):
        stats("--id", str(make().message_id), "--max-age", "1m")
