"""Relays whose routes or topics differ from those of other processes, on every database."""

import random
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue, enqueue_many
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.messages.routing import TopicSelection
from django_outbox.models import Delivery, OutboxMessage, UnsentEvent
from django_outbox.operations.diagnoses import Level, diagnose
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.story import story_of
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.prune import prune
from django_outbox.producer import Event
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database, on_every_database_and_mongodb

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
sent = {}
refused = set()


class Broker(InProcessPublisher):
    """Notes the numbers of its messages in ``sent``, except for those in ``refused``."""

    def publish(self, messages):
        receipts = []
        for message in messages:
            if (self.alias, message.payload["n"]) in refused:
                receipts.append(Receipt(message.id, Outcome.FAILED, "refused"))
            else:
                sent.setdefault(self.alias, []).append(message.payload["n"])
                receipts.append(Receipt(message.id, Outcome.CONFIRMED))
        return receipts


@pytest.fixture
def release(database, outbox_settings):
    """Return a function that changes the settings to those of a release with these publishers."""
    sent.clear()
    refused.clear()

    def release(*aliases, **others):
        publishers = {
            alias: {"BACKEND": DATABASE_PUBLISHER if alias == "own" else f"{__name__}.Broker"}
            for alias in aliases
        }
        defaults = {"ROUTES": [("#", {"publisher": list(aliases)})]}
        options = {"BACKOFF_BASE": HOUR, "BACKOFF_CAP": HOUR, **defaults, **others}
        outbox_settings(PUBLISHERS=publishers, **options)

    return release


def put(*numbers, topic="order.placed", aggregate="x"):
    with database_for(outbox_alias()).atomic():
        for number in numbers:
            enqueue(topic, {"n": number}, aggregate=("order", aggregate))


def problems():
    found = diagnose(collect_status(with_brokers=False))
    return {(each.code, each.subject, each.level) for each in found if each.code != "no_relay"}


def age_unsent_events(age):
    UnsentEvent.objects.update(created_at=read_clock(outbox_alias()) - age)


@on_every_database
def test_an_event_waits_for_a_relay_that_knows_its_new_publisher(release):
    release("a", "b")
    put(1)
    with transaction.atomic():
        enqueue_many([Event("order.placed", {"n": 2}, aggregate=("order", "x"))])
    release("a")
    put(3)
    assert Relay().drain().is_clean
    assert sent == {"a": [1, 2, 3]}

    release("a", "b")
    assert problems() == {("relay_outdated", "b", Level.INFO)}
    story = story_of(OutboxMessage.objects.order_by("id").first(), outbox_alias())
    assert [each.state for each in story.receivers if each.name == "b"] == [MessageState.WAITING]
    age_unsent_events(HOUR)
    assert problems() == {("relay_outdated", "b", Level.ERROR)}

    put(4)
    Relay().drain()
    assert sent == {"a": [1, 2, 3, 4], "b": [1, 2, 4]}
    assert problems() == set()


@on_every_database_and_mongodb
def test_a_running_relay_sends_what_another_has_left_out_before_later_events(release):
    release("b")
    new = Relay()
    new.drain()
    put(1, 2)
    release("a")
    Relay().drain()
    release("b")
    put(3)
    new.publish_due()
    assert sent == {"a": [1, 2], "b": [1, 2, 3]}
    assert not UnsentEvent.objects.exists()
    assert OutboxMessage.objects.published().count() == 3


@on_every_database
def test_consumers_get_the_events_that_an_old_relay_sent_only_to_the_broker(release):
    release("a", "own")
    store_consumers([Consumer(name="ledger", patterns=("order.#",), handler=print)])
    put(1, 2)
    release("a")
    Relay().drain()
    release("a", "own")
    put(3)
    Relay().drain()
    delivered = Delivery.objects.filter(destination__name="ledger").order_by("id")
    events = OutboxMessage.objects.order_by("id")
    assert [each.message_id for each in delivered] == [each.message_id for each in events]
    assert sent == {"a": [1, 2, 3]}


@on_every_database
def test_an_old_relay_does_not_overtake_the_deliveries_of_a_new_one(release):
    release("a", "b")
    put(1)
    refused.add(("a", 1))
    Relay().drain()
    put(2)
    put(9, aggregate="other")
    release("a")
    Relay().drain()
    assert sent["a"] == [9]
    refused.clear()
    Delivery.objects.update(available_at=read_clock(outbox_alias()) - HOUR)
    Relay().drain()
    assert sent["a"] == [9, 1, 2]


@on_every_database
def test_old_and_new_relays_that_take_turns_keep_the_order_at_every_publisher(release):
    chance = random.Random(1)
    release("a", BATCH_SIZE=2)
    old = Relay()
    release("a", "b", BATCH_SIZE=2)
    new = Relay()
    for number in range(0, 30, 3):
        release("a", "b")
        put(number, number + 1, number + 2)
        relay, aliases = chance.choice([(old, "a"), (new, "ab")])
        release(*aliases)
        relay.publish_due(once=True)
    release("a", "b")
    new.drain()
    assert sent == {"a": [*range(30)], "b": [*range(30)]}


@on_every_database_and_mongodb
def test_a_renamed_publisher_strands_nothing(release):
    release("a")
    put(1, 2)
    release("b", RETENTION={"published": 0})
    assert Relay().drain().is_clean
    assert sent == {"b": [1, 2]}
    assert problems() == set()

    prune()
    assert OutboxMessage.objects.count() == 2  # The release may still be rolled back.
    age_unsent_events(25 * HOUR)
    assert prune().others["unsent_events"] == 2
    assert not OutboxMessage.objects.exists()


@on_every_database
def test_a_release_that_is_rolled_back_and_deployed_again_loses_nothing(release):
    release("a", "b")
    put(1)
    release("a")
    Relay().drain()
    assert problems() == set()
    assert not Delivery.objects.exists()

    release("a", "b", RETENTION={"published": 0})
    age_unsent_events(1000 * HOUR)
    prune()
    Relay().drain()
    assert sent == {"a": [1], "b": [1]}


@on_every_database
def test_an_event_that_fails_at_its_only_new_publisher_is_a_dead_letter(release):
    release("b")
    put(1)
    release("a")
    Relay().drain()
    release("b", MAX_ATTEMPTS=1)
    refused.add(("b", 1))
    put(2)
    Relay().drain()
    assert "b" not in sent
    refused.clear()
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
    Relay().drain()
    assert sent["b"] == [1, 2]


@on_every_database
def test_an_event_without_stored_publishers_follows_the_relay(release):
    release("a")
    put(1)
    OutboxMessage.objects.update(routed_to=None)
    release("b")
    Relay().drain()
    assert sent == {"b": [1]}
    assert not UnsentEvent.objects.exists()


def relay_of(pattern):
    return Relay(topics=TopicSelection.only([pattern]))


@on_every_database_and_mongodb
def test_relays_with_different_topics_keep_the_order_of_an_aggregate(release):
    release("a")
    put(1)
    put(2, topic="payment.made")
    put(3)
    put(9, topic="payment.made", aggregate="other")
    relay_of("payment.*").drain()
    assert sent == {"a": [9]}
    for pattern in ("order.*", "payment.*", "order.*"):
        relay_of(pattern).drain()
    assert sent == {"a": [9, 1, 2, 3]}


@on_every_database_and_mongodb
@pytest.mark.parametrize("reason", ["publisher", "ordering", "delay"])
def test_a_relay_does_not_wait_for_an_event_that_promises_no_order(release, reason):
    options = {"publisher": {"publisher": "b"}, "ordering": {"ordering": "none"}}.get(reason, {})
    routes = [("order.*", {"publisher": "a", **options}), ("#", {"publisher": "a"})]
    release("a", "b", ROUTES=routes)
    with database_for(outbox_alias()).atomic():
        delay = HOUR if reason == "delay" else None
        enqueue("order.placed", {"n": 1}, aggregate=("order", "x"), delay=delay)
    put(2, topic="payment.made")
    relay_of("payment.*").drain()
    assert sent == {"a": [2]}
