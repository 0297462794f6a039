"""``make_message()`` gives one consumer what a delivery would give it."""

from dataclasses import replace
from decimal import Decimal
from uuid import uuid1

import pytest
from django.db import transaction
from pydantic import BaseModel, Field

from django_outbox import Event, enqueue
from django_outbox.consumers import process_once
from django_outbox.event_types import event_type
from django_outbox.exceptions import InvalidReceivedPayload
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.testing import Outbox, make_message
from tests.support.celery_shop import shop
from tests.support.registries import forget_event_type

__all__ = ["shop"]


class Paid(BaseModel):
    total: Decimal
    email: str = Field(json_schema_extra={"x-gdpr-sensitive": True})


PAID = Paid(total=Decimal("9.90"), email="ada@example.com")
PAYLOAD = {"total": "9.90", "email": "ada@example.com"}


@pytest.fixture
def task(shop):
    event_type("order.paid")(Paid)
    received = []
    yield shop.task(received=received)(lambda message: received.append(message))
    forget_event_type("order.paid", 1)


def test_a_payload_an_instance_and_an_event_each_reach_the_task_once(task):
    for given in [("order.paid", PAYLOAD), (PAID,), (Event(PAID),)]:
        message = make_message(*given, attempt=3)
        assert [task(message), task(message)] == ["handled", "duplicate"]
    assert [(each.payload, each.attempt) for each in task.received] == [(PAYLOAD, 3)] * 3
    assert not OutboxMessage.objects.exists()


def test_the_message_equals_the_one_that_is_delivered(task):
    options = {"aggregate": ("order", 7), "sequence": 2, "message_id": uuid1(), "headers": {"a": 1}}
    with transaction.atomic():
        row = enqueue(PAID, **options)
    Outbox().drain()
    made = [make_message(row), make_message(Delivery.objects.get()), make_message(PAID, **options)]
    for number, message in enumerate(made):
        process_once(f"shell{number}", message, task.received.append)
    delivered, *others = [
        (replace(it, created_at=None, body=""), it.payload) for it in task.received
    ]
    assert others == [delivered] * 3

    Outbox().clear()
    with pytest.raises(LookupError, match="pruned"):
        make_message(row)


def test_an_invalid_payload_is_left_for_the_consumer_to_refuse(task):
    message = make_message("order.paid", {})
    with pytest.raises(InvalidReceivedPayload):
        task(message)


def test_a_new_message_needs_no_route_and_no_database(outbox_settings):
    outbox_settings(ROUTES=[("own.#", {})])
    assert make_message("foreign.event", {"n": Decimal(1)}).payload == {"n": "1"}


@pytest.mark.parametrize("given", [({"n": 1},), ("a.b",), (Event("a.b", {}), {})])
def test_a_missing_or_surplus_argument_is_refused(given):
    with pytest.raises(TypeError, match="payload"):
        make_message(*given)
