"""Workers and commands get the right times, in whatever time zone Django reads the database."""

import re
from datetime import UTC, datetime, timedelta
from io import StringIO

import pytest
from django.core.management import call_command

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.loading import messages_of
from django_outbox.exceptions import PostponeConsumer, RejectMessage
from django_outbox.models import OutboxMessage, Quota
from tests.support.databases import on_databases
from tests.support.deliveries import SETTINGS, book, booked, consume, send
from tests.support.limits import pass_minutes
from tests.support.time_zones import other_zone

__all__ = ["other_zone"]

pytestmark = [pytest.mark.slow, on_databases("mysql", "sqlite")]


@pytest.fixture(autouse=True)
def transport(other_zone, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield


def raising(error):
    def handle(message):
        raise error

    consumer("order.#", name="ledger")(handle)


def test_a_rate_is_kept():
    consumer("order.#", name="ledger", max_rate="1/m")(book)
    send(0, 1)
    consume()
    assert booked() == [0]
    pass_minutes(1.1)
    consume()
    assert booked() == [0, 1]


def test_a_consumer_is_postponed_for_as_long_as_it_asks():
    raising(PostponeConsumer(600))
    send(0)
    consume()
    period = (DatabaseNow() + timedelta(minutes=5), DatabaseNow() + timedelta(minutes=15))
    assert Quota.objects.filter(held_until__range=period).exists()


def test_a_dead_letter_has_its_real_age():
    raising(RejectMessage("no"))
    send(0)
    consume()
    output = StringIO()
    call_command("outbox_dead_letters", stdout=output)
    assert re.search(r"\d (ms|s|min) ago", output.getvalue()), output.getvalue()


def test_a_loaded_message_has_its_real_time():
    send(0)
    [message] = messages_of(OutboxMessage.objects.all())
    assert abs(message.created_at - datetime.now(UTC)) < timedelta(hours=1)
