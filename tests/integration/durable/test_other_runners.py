"""What ``drain()``, the commands and ``PUBLISH_ON_COMMIT`` do with the calls of durable tasks."""

from datetime import date
from io import StringIO

import pytest
from celery import chain, chord
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers.registry import consumer
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.relay import on_commit
from django_outbox.signals import message_enqueued
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.databases import on_every_database
from tests.support.durable_shop import book, booked, outcomes

pytestmark = pytest.mark.slow


BROKER = {
    "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
    "URL": "amqp://127.0.0.1:1/",
}


@pytest.fixture
def pay(durable):
    return durable.task("shop.pay")(lambda amount, **_: book(amount) or amount + 1)


@pytest.fixture
def rolled_back(durable):
    """The transaction of a ``TestCase``."""
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


@on_every_database
@pytest.mark.parametrize("atomic", [False, True])
def test_drain_runs_chains_chords_and_retries(durable, pay, rolled_back, atomic, monkeypatch):
    # Celery 5.6 gives a chain that begins with a chord to the current app.
    monkeypatch.setattr("celery._state._tls.current_app", durable.app)

    @durable.task("shop.poll", bind=True, atomic=atomic)
    def poll(self, amounts):
        if not self.request.retries:
            raise self.retry(countdown=60)
        raise self.replace(pay.s(sum(amounts)))

    outbox = Outbox()
    result = chain(chord([pay.s(1), pay.s(2)], poll.s()), pay.s()).delay()
    outbox.drain()
    assert booked() == [1, 2]
    outbox.make_due()
    outbox.drain()
    assert (booked(), result.get(timeout=1)) == ([1, 2, 5, 6], 7)
    assert durable.shop.take() == []


@pytest.mark.parametrize("options", [{}, {"autoretry_for": [ZeroDivisionError]}])
def test_drain_fails_with_the_exception_of_a_task(durable, rolled_back, options):
    durable.task("shop.divide", **options)(lambda: 1 / 0).delay()
    with pytest.raises(AssertionError, match=r"shop\.divide") as raised:
        Outbox().drain()
    assert isinstance(raised.value.__cause__, ZeroDivisionError)


@pytest.mark.parametrize("options", [{}, {"twice": True}, {"publisher": ScriptedPublisher()}])
def test_drain_needs_no_broker_for_events(durable, pay, settings, rolled_back, options):
    settings.OUTBOX = {**settings.OUTBOX, "PUBLISHERS": {"default": BROKER}}
    consumer("order.*", name="orders")(lambda message: pay.delay(2))
    pay.delay(1)
    enqueue("order.placed", {})
    assert [each.topic for each in Outbox().drain(**options)] == ["order.placed"]
    assert booked() == ([1] if "publisher" in options else [1, 2])


def test_assertions_find_a_call(durable, pay):
    outbox, day = Outbox(), date(2030, 1, 31)
    outbox.assert_nothing_enqueued(pay)
    pay.delay(1, day=day)
    outbox.assert_enqueued(pay, args=(1,), kwargs={"day": day}, count=1)
    outbox.assert_enqueued("shop.*")
    with pytest.raises(AssertionError, match=r"'shop\.pay' should have been enqueued"):
        outbox.assert_enqueued(pay, args=[2])


def test_publishing_on_commit_leaves_calls_to_the_workers(durable, pay, settings):
    settings.DEBUG, settings.OUTBOX = True, {**settings.OUTBOX, "PUBLISH_ON_COMMIT": True}
    consumer("order.*", name="orders")(lambda message: book(2))
    on_commit.publish_on_commit()
    try:
        with transaction.atomic():
            enqueue("order.placed", {})
            pay.delay(1)
    finally:
        message_enqueued.disconnect(dispatch_uid=on_commit.__name__)
    assert booked() == [2]
    durable.work()
    assert booked() == [2, 1]


def test_an_eager_call_beside_an_event_is_not_stored(durable, pay):
    durable.app.conf.task_always_eager = True
    consumer("order.*", name="orders")(lambda message: pay.delay(1))
    with transaction.atomic():
        enqueue("order.placed", {})
    assert (booked(), OutboxMessage.objects.count()) == ([1], 1)


def test_the_relay_command_wakes_the_workers_and_the_consume_command_leaves_calls(durable, pay):
    consumer("order.*", name="orders")(lambda message: None)
    pay.apply_async([1], headers={"outbox-order-key": "invoice 7"})
    durable.shop.take()
    call_command("outbox_relay", "--once", stdout=StringIO())
    call_command("outbox_consume", "--once", stdout=StringIO())
    assert outcomes() == [("pending", "")]
    durable.work()
    assert booked() == [1]


def test_the_consume_command_still_means_the_broker(durable, settings):
    settings.OUTBOX = {**settings.OUTBOX, "PUBLISHERS": {"default": BROKER}}
    consumer("order.*", name="orders")(lambda message: None)
    with pytest.raises(CommandError, match="queue"):
        call_command("outbox_consume", "--once", stdout=StringIO())
    assert not Delivery.objects.exists()
