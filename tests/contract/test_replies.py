"""In a handler, ``on_conflict="ignore"`` skips a duplicate, but never drops a different event."""

from datetime import UTC, datetime, timedelta
from io import StringIO
from uuid import uuid4, uuid5

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.registry import isolated_registry
from django_outbox.context import context
from django_outbox.databases.clock import DatabaseNow
from django_outbox.event_types import event_type
from django_outbox.exceptions import ConflictingEvent, RejectMessage
from django_outbox.models import Delivery, MessageKey, OutboxMessage, Reply
from django_outbox.operations.prune import prune
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume, make_due, send
from tests.support.publishing import make_message
from tests.support.registries import forget_event_type

pytestmark = pytest.mark.usefixtures("database")
REPLY_ID = uuid4()
FIRST = {"state": "rejected", "name": "Ada", "rates": [0.1, 1e22, 2**70]}


@pytest.fixture(autouse=True)
def personal_name():
    fields = {"state": {}, "rates": {}, "name": {"type": "string", "x-gdpr-sensitive": True}}
    event_type("entry.booked")(type("Booked", (), {"schema": {"properties": fields}}))
    yield
    forget_event_type("entry.booked", 1)


def one(topic, payload):
    enqueue(topic, payload, message_id=REPLY_ID, on_conflict="ignore")


def many(topic, payload):
    enqueue_many([Event(topic, payload, message_id=REPLY_ID)], on_conflict="ignore")


def in_context(topic, payload):
    with context(correlation_id="other"):
        one(topic, payload)


def reply(payload, how=one, topic="entry.booked"):
    process_once("ledger", make_message(), lambda message: how(topic, payload))


@on_every_database
@pytest.mark.parametrize("how", [one, many])
def test_an_equal_reply_is_a_duplicate(how):
    reply(FIRST)
    reply(dict(reversed(FIRST.items())), how)
    assert OutboxMessage.objects.count() == 1


@on_every_database
@pytest.mark.parametrize("how", [one, many, in_context])
def test_a_corrected_reply_fails_the_attempt(how):
    reply(FIRST)
    for change in ({"state": "accepted"}, {"name": "Eve"}):
        with pytest.raises(ConflictingEvent, match="another payload"):
            reply(FIRST | change, how)
    with pytest.raises(ConflictingEvent, match="another topic"):
        reply(FIRST, how, topic="stock.checked")


@on_every_database
def test_a_reply_has_a_row_until_its_message_is_deleted_and_the_inbox_forgets():
    reply(FIRST)
    assert Reply.objects.values_list("sender", "message_id").get() == ("ledger", REPLY_ID)
    assert not MessageKey.objects.exists()
    Reply.objects.update(last_run_at=DatabaseNow() - timedelta(days=8))
    assert prune().others["replies"] == 0
    OutboxMessage.objects.all().delete()
    assert prune().others["replies"] == 1


def test_a_time_equals_the_milliseconds_that_an_earlier_release_has_stored():
    at = datetime(2026, 1, 2, 3, 4, 5, 123456, UTC)
    reply(FIRST | {"state": "2026-01-02T03:04:05.123Z"})
    reply(FIRST | {"state": at})
    with pytest.raises(ConflictingEvent):
        reply(FIRST | {"state": at.replace(microsecond=124456)})
    OutboxMessage.objects.all().delete()
    reply(FIRST | {"state": at})
    with pytest.raises(ConflictingEvent):
        reply(FIRST | {"state": at.replace(microsecond=123457)})


def test_outside_a_handler_the_first_event_wins():
    reply(FIRST)
    with transaction.atomic():
        one("entry.booked", FIRST | {"state": "accepted"})
    assert OutboxMessage.objects.get().payload["state"] == "rejected"


class Ledger:
    """A consumer whose replies have ids that are derived from their content. ``!`` makes it fail."""

    def __init__(self, name="ledger", **options):
        self.name = name
        self.results = ""
        consumer("order.placed", name=name, **options)(self.handle)

    def handle(self, message, results=None):
        for result in results or self.results:
            if result == "!":
                raise RejectMessage("failed")
            topic = "entry.made" if result.isupper() else "entry.refused"
            reply_id = uuid5(message.id, result)
            enqueue_in_transaction(topic, {"n": result}, message_id=reply_id, on_conflict="ignore")

    def run(self, results):
        """Handle the message again, and return the error."""
        self.results = results
        delivery = Delivery.objects.filter(destination__name=self.name)
        if delivery.dead().exists():
            call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
        elif delivery.exists():
            options = ["--topic=order.placed", f"--consumer={self.name}", "--force"]
            call_command("outbox_replay", *options, stdout=StringIO())
        make_due()
        consume()
        consume()
        return "" if delivery.done().exists() else delivery.get().last_error


enqueue_in_transaction = transaction.atomic(enqueue)
REPLACED = "Another reply to this message has been sent since"


@pytest.fixture
def placed(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        consumer("entry.#", name="billing")(lambda message: None)
        send(1)
        yield


@on_every_database
@pytest.mark.parametrize("options", [{}, {"mode": "seen"}])
def test_a_return_to_a_replaced_reply_fails_each_attempt(placed, options):
    ledger = Ledger(**options)
    assert [ledger.run(each) for each in "ABB"] == ["", "", ""]
    assert REPLACED in ledger.run("A")
    assert REPLACED in ledger.run("A")
    assert ledger.run("C") == ""


@pytest.mark.parametrize("runs", ["A b A", "XA XB XA", "AX BX AY"])
def test_a_replaced_reply_is_found_among_others(placed, runs):
    ledger = Ledger()
    *earlier, last = runs.split()
    assert [ledger.run(each) for each in earlier] == ["", ""]
    assert REPLACED in ledger.run(last)


@pytest.mark.parametrize("runs", ["ABC CAB ABC", "XA XB XB BX", "AB A A", "A AB AB", "AB! AC! AD"])
def test_retries_and_unchanged_replies_are_not_refused(placed, runs):
    ledger = Ledger(mode="seen")
    for each in runs.split():
        assert bool(ledger.run(each)) == each.endswith("!")


def test_the_reply_of_another_consumer_replaces_nothing(placed):
    ledger = Ledger()
    other = Ledger("other")
    other.results = "O"
    assert [ledger.run("A"), other.run("P"), ledger.run("A")] == ["", "", ""]


def test_on_give_up_cannot_return_to_a_replaced_reply(placed):
    results = list("ABBA")
    ledger = Ledger(on_give_up=lambda message, cause: ledger.handle(message, results.pop(0)))
    reaction = Delivery.objects.filter(destination__name="ledger.on_give_up")
    for _ in "ABB":
        ledger.run("!")
        assert reaction.done().exists()
    ledger.run("!")
    assert REPLACED in reaction.dead().get().last_error


@pytest.mark.parametrize(("options", "is_refused"), [({}, True), ({"mode": "seen"}, False)])
def test_on_give_up_replaces_the_reply_of_a_handler_with_a_transaction(placed, options, is_refused):
    ledger = Ledger(on_give_up=lambda message, cause: ledger.handle(message, "f"), **options)
    ledger.run("A")
    ledger.run("!")
    assert (REPLACED in ledger.run("A")) is is_refused


def test_on_give_up_cannot_drop_a_corrected_reply(placed):
    reply(FIRST)
    Ledger(on_give_up=lambda message, cause: one("entry.booked", {"state": "lost"})).run("!")
    reaction = Delivery.objects.get(destination__name="ledger.on_give_up")
    assert "another payload" in reaction.last_error
