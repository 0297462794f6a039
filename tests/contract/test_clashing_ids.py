"""An event with the id of a different one becomes a dead letter, and a true duplicate is skipped."""

from io import StringIO
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.causes import Cause
from django_outbox.consumers import Processed, consumer, process_once
from django_outbox.consumers.inbox import remembered
from django_outbox.consumers.registry import consumer_named
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.duplicates import ClashingEvent
from django_outbox.deliveries.loading import messages_of
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.jwe import erased_member, seal_member, wrap
from django_outbox.encryption.keys.keyrings import parse_keyring
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.key_service import NEW_KEY
from tests.support.origins import origin
from tests.support.receiving import STORING, foreign, receive

__all__ = ["origin", "shop"]

pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture(autouse=True)
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})


class Locking(ConsumerTask):
    """Skips its handler for payments, as a class with a lock may."""

    def __call__(self, message):
        return None if message.topic == "order.paid" else super().__call__(message)


def declare(shop, kind="task"):
    """Declare the consumer ``ledger``, and return the list of the topics that it handles."""
    handled = []

    def handle(given):
        handled.extend(each.topic for each in (given if kind == "batch" else [given]))

    if kind == "task":
        shop.task(autoretry_for=(Exception,))(handle)
    elif kind == "locking":
        shop.task(base=Locking)(handle)
    elif kind == "batch":
        consumer("order.*", name="ledger", batch=10)(handle)
    else:
        consumer("order.*", name="ledger", mode="seen")(handle)
    store_consumers()
    return handled


def states():
    return dict(Delivery.objects.values_list("topic", "status"))


def clash(shop):
    same = uuid4()
    events = [foreign(topic=topic, event_id=same) for topic in ("order.placed", "order.paid")]
    receive(*events, foreign(topic="order.closed"))
    shop.tick()
    return events


@pytest.mark.parametrize("kind", ["task", "locking", "batch", "seen", "cache"])
def test_the_second_event_is_a_dead_letter_that_names_the_first(shop, outbox_settings, kind):
    if kind == "cache":
        outbox_settings(CONSUMERS={"SEEN_IN": "cache"})
    handled = declare(shop, kind)
    events = clash(shop)
    receive(*events)
    shop.tick()
    assert handled == ["order.placed", "order.closed"]
    assert states() == {"order.placed": "done", "order.paid": "dead", "order.closed": "done"}
    dead = Delivery.objects.dead().get()
    assert (dead.last_cause, dead.attempts) == (Cause.ID_CLASH, 1)
    assert "order.placed" in dead.last_error


def test_the_projects_own_event_can_be_the_second(shop):
    handled = declare(shop)
    with transaction.atomic():
        own = enqueue("order.paid", {})
    process_once("ledger", foreign(event_id=own.message_id))
    shop.tick()
    assert handled == ["order.placed"]
    assert Delivery.objects.dead().get().last_cause == Cause.ID_CLASH


@pytest.mark.parametrize("topic", ["order.placed", ""])
def test_a_duplicate_is_skipped_if_the_inbox_has_its_topic_or_none(shop, origin, topic):
    handled = declare(shop)
    same = uuid4()
    ProcessedMessage.objects.create(consumer="ledger", message_id=same, topic=topic)
    origin.send("order.placed", {}, message_id=same)
    shop.tick()
    assert handled == []
    assert states() == {"order.placed": "done"}


def test_a_direct_receiver_goes_by_the_id_alone(shop):
    declare(shop)
    first = foreign()
    process_once("ledger", first)
    second = foreign(topic="order.paid", event_id=first.id)
    assert process_once("ledger", second) is Processed.DUPLICATE


def test_a_requeue_fails_again_and_a_forced_replay_runs_the_event(shop):
    handled = declare(shop)
    clash(shop)
    paid = messages_of(OutboxMessage.objects.filter(topic="order.paid"))
    assert remembered(consumer_named("ledger"), paid) == set()

    options = {"stdout": StringIO()}
    call_command("outbox_dead_letters", "--requeue", "--all", **options)
    shop.tick()
    assert states()["order.paid"] == "dead"

    call_command(
        "outbox_replay", "--consumer", "ledger", "--topic", "order.paid", "--force", **options
    )
    shop.tick()
    assert handled == ["order.placed", "order.closed", "order.paid"]


@pytest.mark.parametrize(
    "second",
    [
        {"payload": {"n": 2}},
        {"payload": {"n": True}},
        {"payload": {"n": 1, "more": None}},
        {"payload": {"n": 2}, "source": "/other"},
        {"aggregate": 8},
        {"sequence": 2},
    ],
    ids=str,
)
def test_a_different_event_with_a_stored_id_and_topic_is_refused(shop, second):
    declare(shop)
    first = {"payload": {"n": 1}, "event_id": uuid4(), "aggregate": 7, "sequence": 1}
    with pytest.raises(ClashingEvent):
        receive(foreign(**first), foreign(**first | second))
    assert not OutboxMessage.objects.exists()
    receive(foreign(**first))
    for named in ("", "other-task"):
        with pytest.raises(ClashingEvent):
            receive(foreign(**first | second), consumer=named)
    assert Delivery.objects.count() == 1


@pytest.mark.parametrize("same", [uuid4(), uuid5(NAMESPACE_URL, "1001")], ids=["random", "derived"])
def test_a_received_event_is_compared_with_the_projects_own(shop, same):
    handled = declare(shop)
    with transaction.atomic():
        enqueue("order.placed", {"n": 1}, message_id=same)
    with pytest.raises(ClashingEvent):
        receive(foreign({"n": 2}, event_id=same, source="/tests"))
    receive(foreign({"n": 1}, event_id=same, source="/tests"))
    shop.tick()
    assert handled == ["order.placed"]


def test_a_duplicate_may_differ_in_its_spelling_source_time_and_headers(shop):
    declare(shop)
    same = uuid4()
    body = '{"z": [1.0, 1e23, 0.30000000000000004, 123456789012345678901234], "a": "\\u00e9"}'
    receive(foreign(body=body, event_id=same, aggregate=7, sequence=1))
    receive(foreign(body=body, event_id=same, aggregate=7, sequence=1))
    respelt = '{"a":"é","z":[1,1e+23,0.30000000000000004,123456789012345678901234]}'
    receive(foreign(body=respelt, event_id=same, source="/replayer", headers={"again": "yes"}))
    assert Delivery.objects.count() == 1


def test_encrypted_fields_are_compared_by_their_plaintext_if_that_is_readable(shop):
    declare(shop)
    same = uuid4()
    place = {"topic": "order.placed", "message_id": same, "pointer": "/email"}

    def with_email(token):
        return foreign({"email": wrap(token)}, event_id=same)

    receive(with_email(seal_member('"ann"', keyring=keyring(), **place)))
    unknown = parse_keyring(NEW_KEY)
    receive(
        with_email(seal_member('"ann"', keyring=keyring(), **place)),
        with_email(seal_member('"ann"', keyring=unknown, **place)),
        with_email(erased_member(keyring=keyring(), **place)),
        foreign({"email": "ann"}, event_id=same),
    )
    assert Delivery.objects.count() == 1
    with pytest.raises(ClashingEvent):
        receive(with_email(seal_member('"bob"', keyring=keyring(), **place)))
