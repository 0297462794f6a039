"""A soft time limit that breaks the connection during a query is not an outage."""

import signal
import threading
from contextlib import suppress

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connection

from django_outbox.models import Delivery
from tests.support import deliveries
from tests.support.celery_shop import shop
from tests.support.databases import on_postgresql_and_mysql
from tests.support.durable_shop import book, booked
from tests.support.durable_steps import script

__all__ = ["shop"]

pytestmark = [pytest.mark.slow, on_postgresql_and_mysql]


def slow_query():
    """Raise the limit from a signal while the server runs the query, as the prefork pool does."""
    function = "pg_sleep" if connection.vendor == "postgresql" else "sleep"
    alarm = threading.Timer(0.3, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    handler = signal.signal(signal.SIGUSR1, script(SoftTimeLimitExceeded))
    try:
        with connection.cursor() as cursor:
            alarm.start()
            cursor.execute(f"SELECT {function}(1.5)")
    finally:
        alarm.join()
        signal.signal(signal.SIGUSR1, handler)


def only_catches(*args):
    with suppress(SoftTimeLimitExceeded):
        slow_query()


def cleans_up(*args):
    only_catches()
    book(1)


def wraps(*args):
    try:
        slow_query()
    except Exception as error:
        raise RuntimeError from error


@pytest.mark.parametrize(
    ("mode", "handler", "status"),
    [
        ("transactional", only_catches, "dead"),
        ("transactional", cleans_up, "dead"),
        ("transactional", wraps, "dead"),
        ("seen", only_catches, "done"),
        ("seen", cleans_up, "dead"),
        ("seen", wraps, "dead"),
    ],
)
def test_a_consumer_uses_an_attempt(shop, mode, handler, status):
    shop.task(mode=mode, max_attempts=1)(handler)
    deliveries.send(1)
    shop.work()
    assert deliveries.states() == [(status, 1)]


@pytest.mark.parametrize("function", [only_catches, cleans_up, wraps])
def test_an_atomic_task_is_not_repeated(durable, worker, function):
    durable.task("shop.export", atomic=True)(function).delay()
    worker.take().run().report()
    assert Delivery.objects.get().status == "dead"
    assert booked() == []


def test_a_task_can_call_the_next_one(durable, worker):
    rest = durable.task("shop.rest")(book)

    @durable.task("shop.export")
    def export():
        only_catches()
        rest.delay(2)

    export.delay()
    worker.take().run().report()
    worker.take().run().report()
    assert booked() == [2]


def test_the_limit_of_an_ordinary_task_does_not_fail_the_next_handler(shop):
    shop.task(max_attempts=1)(deliveries.book)
    deliveries.send(1)
    shop.work()
    only_catches()
    connection.close()
    deliveries.send(2)
    shop.work()
    assert deliveries.states() == [("done", 1), ("done", 1)]
