"""A reason that a handler gives is stored and logged without the personal values of its message."""

import logging

import pytest
from celery import Celery
from celery.exceptions import Reject
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import Consumer, consumer, process_once
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.event_types import event_type
from django_outbox.exceptions import (
    PostponeConsumer,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
)
from django_outbox.models import Delivery, StoredFailure
from tests.integration.event_types.receiving import travelled
from tests.support.deliveries import SETTINGS, consume
from tests.support.registries import forget_event_type

TOPIC = "customer.registered"
KEY = "ViH1cIZhaByRskHXdEwbcC/ihLuaMwu7j3wdF3W6uYs="
EMAIL = "Zyxwvut@example.com"
SCHEMA = {
    "type": "object",
    "properties": {"plan": {"type": "string"}, "person": {"x-gdpr-sensitive": True}},
}


@pytest.fixture(autouse=True)
def registered(settings, outbox_settings, database):
    keyrings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "default": f"2026a:primary:{KEY}"}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings}
    outbox_settings(**SETTINGS)
    event_type(TOPIC)(type("CustomerRegistered", (), {"schema": SCHEMA}))
    with isolated_registry():
        yield
    forget_event_type(TOPIC, 1)


def enqueued(person=EMAIL):
    with transaction.atomic():
        return enqueue(TOPIC, {"plan": "gold", "person": person})


def reason_in(message):
    return "no {plan} for {person}".format(**message.payload)


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (RejectMessage, {}),
        (RejectMessage, {"mode": "seen"}),
        (RejectMessage, {"batch": 2}),
        (lambda reason: RetryMessage(60, reason), {}),
        (lambda reason: PostponeMessage(60, reason), {}),
        (lambda reason: PostponeConsumer(60, reason), {}),
    ],
)
def test_a_personal_value_in_a_reason_is_masked(error, options, caplog):
    @consumer(TOPIC, name="crm", **options)
    def handle(message):
        raise error(reason_in(message[0] if "batch" in options else message))

    caplog.set_level(logging.DEBUG, "django_outbox")
    enqueued()
    consume()
    assert Delivery.objects.get().last_error.startswith("no gold for ••••••")
    assert StoredFailure.objects.get().reason == "no gold for ••••••"
    assert "no gold for" in caplog.text
    assert EMAIL not in caplog.text


def test_the_reason_of_celerys_reject_is_masked():
    app = Celery("project", broker="memory://", set_as_current=False)

    @app.task(base=ConsumerTask, name="crm", shared=False)
    def handle(message):
        raise Reject(reason_in(message), requeue=False)

    with pytest.raises(Reject) as raised:
        handle(travelled(enqueued()))
    assert raised.value.args == ("no gold for ••••••", False)


@pytest.mark.parametrize(
    ("person", "reason", "masked"),
    [
        (EMAIL, f"to:{EMAIL.lower()}s", "to:••••••s"),
        ({"names": ["Ada", "Ada King"], "vip": None}, "Ada King, None", "••••••, None"),
        ("Jörg\nMüller", r"'Jörg\nMüller' J\u00f6rg\nM\u00fcller", "'••••••' ••••••"),
        (" Ada ", "name=Ada", "name=••••••"),
        (4, "HTTP 404 for size 4", "HTTP 404 for size ••••••"),
        ("李明", "找不到李明", "找不到••••••"),
        ("", "no such account", "no such account"),
    ],
)
def test_other_spellings_are_masked_and_the_rest_is_kept(person, reason, masked):
    def handle(message):
        message.payload.clear()
        raise RejectMessage(reason)

    with pytest.raises(RejectMessage) as raised:
        process_once(Consumer(name="crm", handler=handle), travelled(enqueued(person)))
    assert raised.value.reason == masked
    assert str(raised.value) == masked
