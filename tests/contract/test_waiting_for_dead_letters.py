"""With default settings, later events wait for a dead letter, and the status counts them."""

from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pika
import pytest
from django.utils.encoding import force_bytes

from django_outbox.brokers.celery.events.arrivals import outline_of
from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.brokers.rabbitmq.frames import encoded_properties, parse_properties
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.celery_workers.events.reader_intake import ReaderIntake
from django_outbox.consumers import consumer
from django_outbox.databases.outboxes import outbox_for_tenant
from django_outbox.deliveries import placeholders
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.exceptions import RejectMessage
from django_outbox.messages.amqp import to_amqp
from django_outbox.models import Delivery, OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters.content import content_of
from django_outbox.operations.dead_letters.placeholders import aggregates_of
from django_outbox.operations.dead_letters.queues import dead_letter_queues
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.transports.dead_letters import Decision
from tests.integration.admin.conftest import LIST, browse
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.deliveries import send
from tests.support.origins import origin
from tests.support.receiving import QUEUE, STORING, foreign, receive
from tests.support.stored_calls import run

__all__ = ["browse", "origin", "shop"]

pytestmark = [pytest.mark.slow, on_every_database]


class Ledger:
    def __init__(self):
        self.handled = []
        self.rejected = set()

    def handle(self, message):
        if message.payload["n"] in self.rejected:
            raise RejectMessage("the books are closed")
        self.handled.append(message.payload["n"])


@pytest.fixture
def ledger(database, shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})
    ledger = Ledger()
    consumer("order.*", name="ledger")(lambda message: ledger.handle(message))
    store_consumers()
    return ledger


def problem(code):
    [found] = [it for it in diagnose(collect_status(with_brokers=False)) if it.code == code]
    return found


@pytest.mark.parametrize(("action", "handled"), [("requeue", [1, 2, 3]), ("discard", [2, 3])])
def test_one_action_releases_the_events_that_the_status_counts(
    origin, ledger, shop, browse, action, handled
):
    ledger.rejected = {1}
    dead, *_ = [origin.send("order.changed", {"n": n}, aggregate=("order", 7)) for n in (1, 2, 3)]
    origin.send("order.changed", {"n": 0}, aggregate=("order", 8))
    shop.tick()
    assert ledger.handled == [0]
    assert problem("dead_letters").summary.endswith("2 later events are waiting.")
    assert f"2 for {dead}" in problem("dead_letters").details
    assert "2 later events wait" in run("outbox_dead_letters", "--queue", "ledger")
    page = browse("view_outboxmessage").get(f"{LIST}consumers/consumer/?name=ledger&state=dead")
    assert "2 later events wait" in page.content.decode()
    ledger.rejected = set()
    run(f"outbox_{action}", "--id", str(dead), "--reason", "fixed")
    shop.tick()
    assert ledger.handled == [0, *handled]


def test_a_received_topic_without_a_route_waits_too(ledger, shop, outbox_settings):
    outbox_settings(ROUTES=[("own.#", {})])
    ledger.rejected = {1}
    receive(*(foreign({"n": n}, aggregate=7) for n in (1, 2)), foreign({"n": 0}, aggregate=8))
    shop.tick()
    assert ledger.handled == [0]


def test_the_status_counts_the_events_behind_a_dead_message_of_the_relay(ledger):
    dead, *_ = send(1, 2, 3, aggregate="7")
    send(4, aggregate="8")
    OutboxMessage.objects.filter(pk=dead.pk).update(status="dead")
    assert problem("dead").summary.endswith("2 later events are waiting.")
    assert f"2 for {dead.message_id}" in problem("dead").details


def test_a_count_that_stops_at_its_limit_says_so(ledger, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.monitoring.blocking._LETTERS", 2)
    for aggregate in "789":
        dead, _ = send(1, 2, aggregate=aggregate)
        OutboxMessage.objects.filter(pk=dead.pk).update(status="dead")
    assert problem("dead").summary.endswith("2+ later events are waiting.")


# Events that the reader could not store.


@pytest.fixture(params=["", "ledger"], ids=["cloud event", "celery message"])
def named(request):
    return request.param


@pytest.fixture
def refused(ledger, shop, named):
    """The second of three events of an aggregate."""
    first, second, third = (foreign({"n": n}, aggregate=7) for n in (1, 2, 3))
    receive(first, consumer=named)
    for _ in range(2):  # The reader may die before it has made the dead letter.
        DurableInbox("default").keep_place(Arrival(second, QUEUE, named), second.id)
    receive(third, consumer=named)
    shop.tick()
    assert ledger.handled == [1]
    return second


def test_a_refused_event_takes_its_place_once_it_is_stored(refused, ledger, shop, named):
    assert problem("dead_letters").summary.endswith("1 later event is waiting.")
    receive(foreign({"n": 4}, aggregate=7), refused, refused, consumer=named)
    shop.tick()
    assert ledger.handled == [1, 2, 3, 4]
    assert Delivery.objects.count() == Delivery.objects.done().count() == 4


def test_the_discard_of_a_refused_event_releases_the_later_ones(refused, ledger, shop):
    placeholders.discard("default", [placeholders.Letter(refused.id, refused.topic, QUEUE)])
    shop.tick()
    assert ledger.handled == [1, 3]
    assert not Delivery.objects.dead().exists()


def test_the_hints_lead_from_a_placeholder_to_its_dead_letter(refused):
    placeholder = Delivery.objects.dead().get()
    listing = ("outbox_dead_letters", "--queue", "consumer:ledger")
    for selection in (f"--id={placeholder.message_id}", "--aggregate=order:7"):
        assert f"the dead letter {refused.id}" in run(*listing, "--requeue", selection)
    assert str(refused.id) not in run(*listing, "--aggregate=order:8")
    assert "order:7  (1 later event waits)" in run(*listing)


def test_a_placeholder_can_only_be_discarded(refused, ledger, shop, browse):
    placeholder = Delivery.objects.dead().get()
    client = browse("view_outboxmessage")
    page = client.get(f"{LIST}consumers/consumer/?name=ledger&state=dead")
    assert str(refused.id) in page.content.decode()
    run("outbox_requeue", "--consumer", "ledger", "--all")
    shop.tick()
    assert ledger.handled == [1]
    run("outbox_discard", "--id", str(placeholder.message_id), "--reason", "it was purged")
    shop.tick()
    assert ledger.handled == [1, 3]


# The same, with their dead letters in the table.


def plant(event, task="", cause="too_large"):
    headers, body = to_amqp(event).headers, event.body.encode()
    if task:
        call = to_celery(event, task)
        headers, body = call.headers, force_bytes(call.body)
    properties = b"".join(pika.BasicProperties("application/json", headers=dict(headers)).encode())
    raw = [("exchange", b""), ("key", b""), ("properties", properties), ("body", body)]
    fingerprint = uuid4().hex
    return StoredDeadLetter.objects.create(
        fingerprint=fingerprint,
        queue=dead_letter_queues()[f"{QUEUE}.dead"].key,
        original_queue=QUEUE,
        message_id=event.id,
        topic=event.topic,
        cause=cause,
        content=content_of(raw, fingerprint),
        dead_at=event.created_at,
        changed_at=event.created_at,
    )


def discard(row):
    selection = Selection(letter_keys=(f"{row.message_id}:{row.pk}",))
    DeadLetterTable("default").change(f"{QUEUE}.dead", selection, Decision.DISCARD)


@pytest.fixture
def new_reader(ledger, shop, outbox_settings):
    """A function that returns the inbox of a reader that has just taken the queue."""
    topology = {"URL": "amqp://127.0.0.1/", "QUEUES": {QUEUE: {}}}  # Nothing connects to it.
    outbox_settings(CONSUMERS={"DEAD_LETTERS_IN": "table"}, TOPOLOGY=topology)

    def start():
        with closing(ReaderIntake(QUEUE, shop.app.tasks, lambda: None)) as intake:
            return intake._inbox_of(outbox_for_tenant(None))

    return start


@pytest.mark.parametrize("aggregate", [7, None])
def test_a_discard_holds_when_the_event_returns_until_it_is_restored(
    new_reader, ledger, shop, named, aggregate
):
    event, later = (foreign({"n": n}, aggregate=aggregate) for n in (2, 3))
    row = plant(event, named)
    inbox = new_reader()
    receive(later, consumer=named, inbox=inbox)
    shop.tick()
    assert ledger.handled == ([] if aggregate else [3])
    discard(row)
    restore = ("outbox_requeue", "--status=discarded", f"--id={event.id}")
    assert "let its sender replay" in run(*restore)
    for each in (inbox, new_reader()):
        receive(event, consumer=named, inbox=each)
        shop.tick()
        assert ledger.handled == [3]
    run(*restore)
    shop.tick()
    assert ledger.handled == [3, 2]
    assert Delivery.objects.count() == Delivery.objects.done().count() == 2


@pytest.mark.parametrize("other", ["ledger", "index"])
def test_a_discard_leaves_the_events_other_dead_letter_alone(new_reader, ledger, shop, other):
    consumer("order.*", name="index")(lambda message: None)
    event = foreign({"n": 2}, aggregate=7)
    plant(event, "ledger")
    row = plant(event, other)
    inbox = new_reader()
    discard(row)
    receive(foreign({"n": 3}, aggregate=7), event, consumer="ledger", inbox=inbox)
    shop.tick()
    assert ledger.handled == [2, 3]


@pytest.mark.parametrize(("cause", "status"), [("too_large", "handled"), ("id_clash", "dead")])
def test_a_dead_letter_ends_once_its_event_was_handled(new_reader, ledger, shop, cause, status):
    event = foreign({"n": 2}, aggregate=7)
    plant(event, cause=cause)
    inbox = new_reader()
    assert list(aggregates_of(Delivery.objects.all()).values()) == ["order:7"]
    receive(event, inbox=inbox)
    shop.tick()
    new_reader()
    assert not Delivery.objects.dead().exists()
    DeadLetterTable("default").end_handled()
    assert StoredDeadLetter.objects.get().status == status


def test_a_route_can_let_later_events_pass_a_refused_one(ledger, outbox_settings):
    outbox_settings(ROUTES=[("#", {"on_dead": "pass"})])
    event = foreign(aggregate=7)
    DurableInbox("default").keep_place(Arrival(event, QUEUE), event.id)
    assert not Delivery.objects.exists()


@pytest.mark.parametrize("body", [b"{", b"\xff"])
def test_the_aggregate_of_an_unreadable_body_is_read_from_the_headers(database, body):
    def outline(event):
        properties = parse_properties(encoded_properties(event))
        return outline_of(AmqpDelivery(None, 1, QUEUE, "", QUEUE, False, properties, body), {})

    event = foreign(aggregate=7)
    found = outline(event).message
    assert (found.source, found.aggregate_type, found.aggregate_id) == ("/billing", "order", "7")
    assert outline(replace(event, aggregate_type="", aggregate_id="")) is None
