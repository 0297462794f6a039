"""A stored event whose id the consumer's inbox has with another topic becomes a dead letter."""

from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.causes import Cause
from django_outbox.consumers import Processed, consumer, process_once
from django_outbox.consumers.celery import ConsumerTask
from django_outbox.consumers.inbox import remembered
from django_outbox.consumers.registry import consumer_named
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.loading import messages_of
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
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
