"""How the durable inbox stores the events of other services, and what their handlers get."""

from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta, timezone
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from celery.exceptions import Ignore
from django.db import transaction

from django_outbox import Event, Message, enqueue, enqueue_many
from django_outbox.conf import DATABASE_PUBLISHER
from django_outbox.deliveries import receiving
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.exceptions import DuplicateMessageId, RejectMessage, RetryMessage
from django_outbox.models import Delivery, DestinationKind, OutboxMessage
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import STORING, foreign, receive

__all__ = ["shop"]

pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture(autouse=True)
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})


def declare(shop, name="ledger", **options):
    """Declare and store a task, and return the list of the messages that it handles."""
    handled = []

    def handle(message):
        if message.payload == {"fails": name}:
            raise RetryMessage(timedelta(hours=1))
        handled.append(message)

    shop.task(name, **options)(handle)
    store_consumers()
    return handled


def ids(messages):
    return [each.id for each in messages]


@pytest.mark.parametrize(
    "created_at",
    [
        None,
        datetime(1, 1, 1, tzinfo=UTC),
        datetime(2026, 5, 1, 12, 0, 0, 7, tzinfo=timezone(timedelta(hours=2))),
    ],
)
def test_the_handler_gets_the_message_that_has_arrived(shop, created_at):
    handled = declare(shop)
    event = foreign(
        {"total": 12345678901234567890, "note": "né 🙂"},
        event_id="order 7 🙂",
        aggregate=7,
        sequence=3,
        schema_version=2,
        headers={"region": "north", "rate": 0.5},
        correlation_id="request-1",
        causation_id="cause-1",
        created_at=created_at,
    )
    receive(event)
    shop.tick()
    [got] = handled
    assert type(got) is Message
    assert got.payload == event.payload
    assert asdict(replace(got, body="")) == asdict(replace(event, body="", is_received=True))


@pytest.mark.parametrize("body", ["null", "7", '"text"', "[]"])
def test_any_json_value_is_a_payload(shop, body):
    handled = declare(shop)
    receive(foreign(body=body))
    shop.tick()
    assert [each.body for each in handled] == [body]


def test_a_cloudevent_goes_to_every_matching_consumer_and_a_celery_message_to_one(shop):
    ledger, audit = declare(shop), declare(shop, "audit")
    plain = declare(shop, "plain", topics=())
    for_all, for_audit, for_plain = foreign(), foreign(), foreign()
    receive(for_all)
    receive(for_audit, consumer="audit")
    receive(for_plain, consumer="plain")
    shop.tick()
    assert ids(ledger) == [for_all.id]
    assert ids(audit) == [for_all.id, for_audit.id]
    assert ids(plain) == [for_plain.id]


def test_a_task_without_topics_reacts_to_its_dead_letter(shop):
    causes = []

    @shop.task("plain", topics=(), on_give_up=lambda message, cause: causes.append(message.source))
    def reject(message):
        raise RejectMessage("closed")

    receive(foreign(), consumer="plain")
    shop.tick()
    shop.tick()
    assert causes == ["/billing"]


def test_stored_events_are_handled_after_the_setting_is_turned_off(shop, outbox_settings):
    event = foreign()
    receive(event, consumer="plain")
    outbox_settings(CELERY={"APP": PATH, "RECEIVE_FROM": STORING["RECEIVE_FROM"]})
    handled = declare(shop, "plain", topics=())
    shop.tick()
    assert [(each.id, each.source) for each in handled] == [(event.id, "/billing")]


@pytest.mark.parametrize("status", ["done", "dead", "discarded", "pending"])
@pytest.mark.parametrize("consumer", ["", "ledger"])
def test_a_duplicate_changes_nothing(shop, status, consumer):
    declare(shop)
    event = foreign()
    receive(event, event, consumer=consumer)
    Delivery.objects.update(status=status)
    before = list(Delivery.objects.values()), list(OutboxMessage.objects.values())
    declare(shop, "later")
    receive(event, consumer=consumer)
    assert (list(Delivery.objects.values()), list(OutboxMessage.objects.values())) == before
    assert len(before[0]) == 1


def test_a_duplicate_adds_the_delivery_of_another_named_task(shop):
    ledger, audit = declare(shop), declare(shop, "audit")
    event = foreign()
    receive(event, consumer="ledger")
    shop.tick()
    receive(event, consumer="audit")
    shop.tick()
    assert ids(ledger) == ids(audit) == [event.id]


def test_the_same_text_id_from_two_sources_is_two_events(shop):
    handled = declare(shop)
    event_id = uuid5(NAMESPACE_URL, "order 7")
    events = [foreign(event_id=event_id, source=each) for each in ("/billing", "/warehouse")]
    receive(*events)
    shop.tick()
    assert ids(handled) == ids(events)


def test_an_event_with_the_id_of_another_one_is_stored_beside_it(shop):
    orders, refunds = declare(shop), declare(shop, "refunds", topics=["refund.*"])
    with transaction.atomic():
        own = enqueue("order.placed", {"of": "ours"})
    first = foreign({"of": "first"}, event_id=uuid4())
    replies = [
        foreign({"of": "reply"}, "refund.issued", event_id=each)
        for each in (own.message_id, first.id)
    ]
    receive(first, *replies)
    receive(*replies)
    shop.tick()
    assert sorted(each.payload["of"] for each in orders) == ["first", "ours"]
    assert [(each.id, each.payload["of"]) for each in refunds] == [
        (own.message_id, "reply"),
        (first.id, "reply"),
    ]
    assert OutboxMessage.objects.count() == 4


@pytest.mark.parametrize("on_conflict", ["raise", "ignore"])
def test_enqueuing_under_a_received_id_is_refused(shop, on_conflict):
    declare(shop)
    receive(event := foreign())
    with transaction.atomic():
        with pytest.raises(DuplicateMessageId, match="received from another service"):
            enqueue("order.booked", {}, message_id=event.id, on_conflict=on_conflict)
        events = [Event("order.booked", {}), Event("order.booked", {}, message_id=event.id)]
        with pytest.raises(DuplicateMessageId, match="received from another service"):
            enqueue_many(events, on_conflict=on_conflict)
    assert OutboxMessage.objects.count() == 1


def test_an_unhandled_event_waits_until_a_tick_finds_its_consumer(shop):
    receive(event := foreign())
    shop.tick()
    assert Delivery.objects.get().destination.kind == DestinationKind.UNHANDLED
    handled = declare(shop)
    inbox = DurableInbox("default")
    assert inbox.release_waiting()
    assert not inbox.release_waiting()
    shop.tick()
    assert ids(handled) == [event.id]
    assert Delivery.objects.get().destination.name == "ledger"


def test_a_new_event_does_not_overtake_those_that_have_waited_for_a_consumer(shop, monkeypatch):
    monkeypatch.setattr(receiving, "RELEASE_ROWS", 2)
    inbox, events = DurableInbox("default"), [foreign(aggregate=7) for _ in range(6)]
    receive(*events[:5], foreign(topic="refund.issued"), inbox=inbox)
    handled = declare(shop)
    receive(events[5], inbox=inbox)
    shop.tick()
    assert ids(handled) == ids(events[:2])
    while inbox.release_waiting():
        shop.tick()
    assert ids(handled) == ids(events)


def test_a_project_can_drop_unhandled_events_as_it_does_its_own(outbox_settings):
    options = {"BACKEND": DATABASE_PUBLISHER, "WITHOUT_CONSUMER": "confirm"}
    outbox_settings(PUBLISHERS={"default": options})
    receive(foreign())
    assert not Delivery.objects.exists()


def test_incoming_webhooks_do_not_make_a_project_drop_unhandled_events(settings):
    verifier = "django_outbox.webhooks.incoming.GitHub"
    settings.OUTBOX_WEBHOOKS = {"INCOMING": {"github": {"VERIFIER": verifier, "SECRETS": ["s"]}}}
    receive(foreign())
    assert Delivery.objects.get().destination.kind == DestinationKind.UNHANDLED


@pytest.mark.parametrize(
    "default", [DATABASE_PUBLISHER, "django_outbox.publishers.locmem.LocMemPublisher"]
)
def test_a_publisher_drops_only_the_received_events_of_its_own_topics(outbox_settings, default):
    dropping = {"BACKEND": DATABASE_PUBLISHER, "WITHOUT_CONSUMER": "confirm"}
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": default}, "clicks": dropping},
        ROUTES=[("click.*", {"publisher": "clicks"}), ("#", {})],
    )
    receive(foreign(topic="order.placed"), foreign(topic="click.counted"))
    waiting = Delivery.objects.get()
    assert waiting.topic == "order.placed"
    assert waiting.destination.kind == DestinationKind.UNHANDLED


def test_the_log_names_the_task_of_each_handled_event(shop, caplog):
    declare(shop, "ledger.book", consumer_name="ledger")
    receive(event := foreign({"name": "private"}))
    with caplog.at_level("INFO", "django_outbox"):
        shop.tick()
    [line] = [it.getMessage() for it in caplog.records if it.event == "task_succeeded"]
    assert line.startswith(f"Task ledger.book[{event.id}] succeeded in ")
    assert "private" not in caplog.text


def test_the_log_does_not_call_an_ignored_event_handled(shop, caplog):
    @shop.task("ledger")
    def ignore(message):
        raise Ignore

    store_consumers()
    receive(foreign())
    with caplog.at_level("INFO", "django_outbox"):
        shop.tick()
    [line] = [it.getMessage() for it in caplog.records if it.event == "task_succeeded"]
    assert line.endswith("'ignored'")
