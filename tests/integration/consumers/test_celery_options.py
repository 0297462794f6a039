"""Celery's options and methods in a consumer task."""

from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from typing import Optional
from uuid import UUID

import pytest
from celery.contrib.django.task import DjangoTask
from django.db import transaction
from pydantic import BaseModel

from django_outbox import Message
from django_outbox.consumers import process_once
from django_outbox.exceptions import MalformedMessage, RejectMessage
from django_outbox.models import Delivery
from django_outbox.testing import make_message
from tests.support.celery_shop import shop
from tests.support.databases import on_mysql
from tests.support.deliveries import book, booked, make_due, send, states
from tests.support.early_commits import commit_early
from tests.support.messages import received
from tests.support.storing_worker import worker

__all__ = ["shop", "worker"]

pytestmark = pytest.mark.slow


@pytest.fixture
def mail(shop):
    """An ordinary task, whose messages go to the queue that has its name."""
    name = f"mail-{shop.queue}"
    shop.app.conf.task_routes = {name: {"queue": name}}
    return shop.task(name, DjangoTask, ())(lambda: None)


def test_replace_commits_the_handlers_changes(shop, mail):
    @shop.task(bind=True, autoretry_for=[Exception])
    def ledger(self, message):
        with transaction.atomic():
            book(message)
        self.replace(mail.si())
        book(message)

    send(1)
    shop.work()
    assert (states(), booked(), len(shop.take(mail.name))) == ([("done", 1)], [1], 1)


@pytest.mark.parametrize("mode", ["transactional", "seen"])
def test_replace_is_refused_inside_the_handlers_own_transaction(shop, mail, mode):
    @shop.task(bind=True, autoretry_for=[Exception], mode=mode)
    def ledger(self, message):
        with transaction.atomic():
            book(message)
            self.replace(mail.si())

    send(1)
    shop.work()
    assert "Call it after the block" in Delivery.objects.get().last_error
    with pytest.raises(RejectMessage, match="Call it after the block"):
        ledger(make_message("order.placed", {"n": 2}))
    assert (states(), booked(), len(shop.take(mail.name))) == ([("dead", 1)], [], 0)


def test_a_stored_call_is_retried_without_a_message_and_can_be_replaced(shop, mail, worker):
    @shop.task(bind=True, topics=())
    def ledger(self, message):
        book(message)
        raise self.replace(mail.si()) if self.request.retries else self.retry(countdown=600)

    ledger.delay({"n": 1})
    worker.read()
    shop.work()
    assert (states(), booked()) == ([("pending", 1)], [])
    assert worker.read() == []
    make_due()
    shop.tick()
    assert (booked(), len(shop.take(mail.name))) == ([1], 1)


def test_process_once_explains_a_wrong_argument(shop):
    ledger = shop.task("ledger")(book)
    with pytest.raises(TypeError, match="the consumer's name"):
        process_once(ledger, received())
    with pytest.raises(TypeError, match="make_message"):
        process_once("ledger", {"n": 1})


class Order(BaseModel):
    n: int


class Envelope(BaseModel, from_attributes=True):
    payload: Order


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [(Order, Order), (Optional[Order], Order), (Message, Message), (Envelope, Envelope)],  # noqa: UP045 - Celery 5.5 knows only this form
)
def test_pydantic_validates_the_payload(shop, annotation, expected):
    seen = []

    def ledger(self, order: annotation):
        seen.append(type(order))

    shop.task(bind=True, pydantic=True, autoretry_for=[KeyError])(ledger)
    send(1)
    shop.work()
    assert seen == [expected]


def test_the_projects_time_limit_applies_to_each_event(shop):
    shop.app.conf.task_time_limit = 7
    assert shop.task()(book).for_deliveries.timeout == timedelta(seconds=7)


def test_options_for_messages_and_results_do_not_disturb_an_event(shop):
    options = {"serializer": "pickle", "compression": "zlib", "expires": 0, "track_started": True}

    @shop.task(bind=True, throws=(KeyError,), typing=False, trail=False, **options)
    def ledger(self, message):
        self.send_event("task-progress")
        with pytest.raises(ValueError, match="chord"):
            self.add_to_chord(self.s())
        book(message)

    send(1)
    shop.work()
    assert booked() == [1]


def test_a_direct_call_with_a_payload_names_the_helper(shop):
    with pytest.raises(MalformedMessage, match="make_message"):
        shop.task()(book)({"n": 1})


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [([], {}), ([], {"n": 1}), ([], {"message": received()}), ([1, 2], {}), ([Order(n=1)], {})],
)
def test_a_direct_call_with_other_arguments_names_the_helper(shop, args, kwargs):
    with pytest.raises(MalformedMessage, match="make_message"):
        shop.task()(book)(*args, **kwargs)


def test_replace_ends_the_handler_without_a_worker_too(shop, mail, outbox):
    @shop.task(bind=True)
    def ledger(self, message):
        book(message)
        raise self.replace(mail.si())

    send(1)
    outbox.drain()
    assert (states(), booked()) == ([("done", 1)], [1])


def test_an_assertion_about_a_consumer_task_is_referred_to_its_topics(shop, outbox):
    ledger = shop.task()(book)
    with pytest.raises(TypeError) as refused:
        outbox.assert_nothing_enqueued(ledger)
    assert repr(ledger.topics[0]) in str(refused.value)


@on_mysql
@pytest.mark.parametrize("is_called", [False, True])
def test_autoretry_does_not_repeat_a_task_that_has_committed_early(
    database, shop, worker, is_called
):
    @shop.task(autoretry_for=(Exception,))
    def ledger(message):
        commit_early()
        raise ValueError

    if is_called:
        ledger.delay({"n": 1})
        worker.read()
    else:
        send(1)
    shop.work()
    assert states() == [("dead", 1)]
    assert Delivery.objects.get().last_cause == "partly_committed"


def test_a_delivery_is_rolled_back_and_retried_although_the_handler_catches_the_retry(shop):
    @shop.task(bind=True)
    def ledger(self, message):
        book(message)
        with suppress(Exception):
            raise self.retry(countdown=600)

    send(1)
    shop.work()
    assert booked() == []
    assert list(Delivery.objects.values_list("status", "attempts")) == [("pending", 1)]


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (lambda message: {"kwargs": {"page": 2}}, "dead"),
        (lambda message: {"args": [message, 2]}, "dead"),
        (lambda message: {"args": [{"page": 2}]}, "dead"),
        (lambda message: {"args": [message], "kwargs": {}}, "pending"),
        (lambda message: {"args": [], "kwargs": {"message": message}}, "pending"),
    ],
)
def test_a_retry_with_other_arguments_is_refused(shop, arguments, status):
    @shop.task(bind=True)
    def ledger(self, message, page=1):
        book(message)
        raise self.retry(countdown=600, **arguments(message))

    send(1)
    shop.work()
    assert booked() == []
    assert states() == [(status, 1)]


@pytest.mark.parametrize("is_eager", [False, True])
def test_delay_writes_typed_values_as_enqueue_does(shop, worker, is_eager):
    payloads = []
    ledger = shop.task()(lambda message: payloads.append(message.payload))
    argument = {"id": UUID(int=7), "total": Decimal("1.10"), "day": date(2026, 5, 1)}
    if is_eager:
        ledger.apply([argument]).get()
    else:
        ledger.delay(argument)
        worker.read()
        shop.work()
    assert payloads == [{"id": str(UUID(int=7)), "total": "1.10", "day": "2026-05-01"}]
