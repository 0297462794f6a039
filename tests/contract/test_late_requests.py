"""A request is never made after ``find_call()`` has answered ``NOT_MADE``, nor under another one's key."""

import json
from contextlib import suppress
from datetime import timedelta
from functools import partial
from io import StringIO
from uuid import uuid7

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import (
    NOT_MADE,
    Found,
    consumer,
    find_call,
    once_outside,
    process_once,
    same_key_again,
)
from django_outbox.consumers.registry import isolated_registry
from django_outbox.context import context
from django_outbox.encryption import Erased
from django_outbox.exceptions import AmbiguousCall, CallClosed, CallRefused, RejectMessage
from django_outbox.models import Delivery, OutboxMessage
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume, make_due, send, states
from tests.support.publishing import make_message


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield


def run(command, *arguments):
    call_command(command, *arguments, stdout=StringIO())
    make_due()
    consume()


class Shop:
    def __init__(self):
        self.errors = []
        self.payments = []
        self.answers = []
        consumer("order.placed", name="pay", mode="seen")(self.pay)
        consumer("order.cancelled", name="refund")(self.refund)

    def charge(self, key):
        if self.errors:
            raise self.errors.pop()
        self.payments.append(key)
        return 7

    def pay(self, message):
        once_outside(message, self.charge)

    def refund(self, message):
        self.answers.append(find_call(message.payload["n"], consumer="pay"))

    def cancel(self, placed):
        send(str(placed.message_id), topic="order.cancelled")
        consume()


@on_every_database
def test_a_refund_waits_for_a_paused_payment():
    shop = Shop()
    consume()
    run("outbox_pause", "--consumer=pay", "--reason=x")
    shop.cancel(*send(1))
    assert "waits until 'pay'" in Delivery.objects.get(destination__name="refund").last_error
    run("outbox_resume", "--consumer=pay")
    make_due()
    consume()
    assert shop.answers == [Found(7)]


@on_every_database
def test_a_refund_does_not_wait_for_a_scheduled_payment_but_prevents_it():
    shop = Shop()
    with transaction.atomic():
        placed = enqueue("order.placed", {}, delay=timedelta(days=7))
    shop.cancel(placed)
    assert shop.answers == [NOT_MADE]
    OutboxMessage.objects.pending().update(available_at=placed.created_at)
    send(2)
    consume()
    assert len(shop.payments) == 1
    assert Delivery.objects.dead().get().message_id == placed.message_id


def test_a_refund_waits_for_a_retry_until_the_payment_is_discarded():
    shop = Shop()
    shop.errors = [CallRefused] * 9
    shop.cancel(*send(1))
    assert shop.answers == []
    run("outbox_discard", "--all", "--consumer=pay", "--status=pending", "--reason=x")
    assert shop.answers == [NOT_MADE]


@on_every_database
@pytest.mark.parametrize("has_tried", [False, True])
def test_a_dead_letter_pays_after_the_answer_only_if_an_operator_insists(has_tried):
    def pay(message):
        if is_down:
            with suppress(CallRefused):
                if has_tried:
                    once_outside(message, refuse)
            raise RejectMessage("down")
        once_outside(message, payments.append)

    def refuse(key):
        raise CallRefused

    payments = []
    is_down = True
    consumer("order.placed", name="pay", mode="seen")(pay)
    [placed] = send(1)
    consume()
    for _ in range(2):
        assert find_call(placed.message_id, consumer="pay") is NOT_MADE
    is_down = False
    run("outbox_dead_letters", "--requeue", "--all")
    assert "--repeat-requests" in Delivery.objects.dead().get().last_error
    assert payments == []
    options = ["--consumer=pay", "--force", "--repeat-requests"]
    run("outbox_replay", f"--id={placed.message_id}", *options)
    assert len(payments) == 1


def test_a_message_that_is_still_on_a_broker_makes_no_request():
    message = make_message(id=uuid7())
    with context(consumer="refund"):
        assert find_call(message.id, consumer="pay") is NOT_MADE
    with context(consumer="pay"), pytest.raises(CallClosed):
        once_outside(message, pytest.fail)


def test_a_handler_may_ask_about_its_own_message():
    @consumer("order.placed", name="pay", mode="seen")
    def pay(message):
        assert find_call(message, consumer="pay") is NOT_MADE
        once_outside(message, str)

    send(1)
    consume()
    assert states("pay") == [("done", 1)]


def test_a_handler_does_not_wait_for_a_message_that_it_blocks():
    @consumer("order.placed", name="pay", mode="seen")
    def pay(message):
        if message.payload["n"] == 1:
            assert find_call(later.message_id, consumer="pay") is NOT_MADE
        else:
            once_outside(message, str)

    _, later = send(1, 2, aggregate=1)
    consume()
    assert states("pay") == [("done", 1), ("dead", 1)]


def test_the_dead_letter_for_an_erased_value_in_a_request_names_the_cure():
    @consumer("order.placed", name="file", mode="seen")
    def file(message):
        once_outside(message, lambda key: json.dumps(None if is_fixed else Erased()))

    is_fixed = False
    [placed] = send(1)
    consume()
    assert "outbox_calls --no-effect --requeue" in Delivery.objects.dead().get().last_error
    is_fixed = True
    run("outbox_calls", f"--id={placed.message_id}", "--no-effect", "--requeue")
    assert Delivery.objects.get().status == "done"


@pytest.mark.parametrize("bind", [partial, lambda function, item: lambda key: function(item, key)])
def test_a_loop_may_retry_a_request_but_not_give_its_key_to_the_next(bind):
    def ship(item, key):
        sent.append(item)
        raise TimeoutError

    def handle(message):
        for item in ({"n": 1}, {"n": 1}, {"n": 2}):
            with suppress(TimeoutError):
                once_outside(message, bind(ship, item), look_up=same_key_again)

    sent = []
    consumer("order.placed", name="ship", mode="seen")(handle)
    with pytest.raises(AmbiguousCall):
        process_once("ship", make_message())
    assert sent == [{"n": 1}, {"n": 1}]
