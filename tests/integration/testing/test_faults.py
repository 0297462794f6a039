"""Deliveries that ``outbox.drain`` breaks on purpose, on every database."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.databases import on_every_database
from tests.testapp.models import LedgerEntry

pytestmark = on_every_database


@pytest.fixture
def calls(database):
    """Three events of one aggregate wait for a consumer that books each, and notes that it was called."""
    called = []
    with isolated_registry():

        @consumer("a.b", name="ledger")
        def book(message):
            called.append(message)
            LedgerEntry.objects.create(account="ledger", reference=message.payload["n"])

        with transaction.atomic():
            for number in range(3):
                enqueue("a.b", {"n": number}, aggregate=("invoice", 1))
        yield called


def numbers(messages):
    return [message.payload["n"] for message in messages]


def test_what_arrives_twice_is_handled_once(calls):
    assert numbers(Outbox().drain(twice=True)) == [0, 1, 2]
    assert numbers(calls) == [0, 1, 2]


def test_a_publisher_is_given_everything_twice(calls):
    publisher = ScriptedPublisher()
    Outbox().drain(publisher, twice=True)
    assert numbers(publisher.received) == [0, 0, 1, 1, 2, 2]


def test_what_fails_the_first_time_has_its_effect_once(calls):
    assert numbers(Outbox().drain(failing_first=True)) == [0, 1, 2]
    assert numbers(calls) == [0, 0, 1, 1, 2, 2]
    assert LedgerEntry.objects.count() == 3


def test_the_last_may_arrive_first(calls):
    Outbox().drain(out_of_order=True)
    assert numbers(calls) == [2, 1, 0]


def test_messages_may_be_late(calls):
    Outbox().drain(late=timedelta(days=1))
    assert timezone.now() - calls[0].created_at >= timedelta(days=1)


def test_faults_come_together(calls):
    Outbox().drain(out_of_order=True, twice=True, failing_first=True, late=timedelta(days=1))
    assert numbers(calls) == [2, 1, 0, 2, 1, 0]
    assert LedgerEntry.objects.count() == 3
