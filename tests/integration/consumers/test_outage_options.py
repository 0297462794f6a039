"""Declaring ``outage_on`` and ``on_give_up``, and what they do without the database transport."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery

from django_outbox.causes import Cause
from django_outbox.consumers import Consumer, Mode, consumer, once_outside
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.outages import local_outages
from django_outbox.consumers.policy import Ack, GiveUp, Postpone, RetryLater
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.encryption import JournalError
from django_outbox.exceptions import (
    CallRefused,
    ImproperlyConfiguredOutbox,
    PostponeMessage,
    RetryMessage,
)
from django_outbox.models import OutboxMessage
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.testing import Outbox
from django_outbox.transports import Worker
from django_outbox.transports.memory import InMemorySource
from tests.support.deliveries import send
from tests.support.messages import received


@pytest.fixture(autouse=True)
def fresh_process():
    with isolated_registry():
        yield
    local_outages.clear()


def raising(error, **options):
    def handle(message):
        if message.topic != "fine":
            raise error

    return Consumer(name="ledger", handler=handle, **options)


def react(message, cause):
    return cause


async def react_later(message, cause):
    return cause


@pytest.mark.parametrize(
    "options",
    [
        {"outage_on": "requests.Nothing"},
        {"outage_on": OSError, "fail_on": OSError},
        {"outage_on": OSError, "retry_on": OSError},
        {"on_give_up": lambda message: None},
        {"on_give_up": react_later},
        {"on_give_up": "shop.nothing"},
        {"on_give_up": react, "name": "n" * 95},
    ],
)
def test_the_error_for_an_invalid_option_names_the_option(options):
    with pytest.raises(ImproperlyConfiguredOutbox, match=next(iter(options))):
        consumer("order.#", **{"name": "ledger", **options})(print)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"outage_on": ConnectionError, "fail_on": OSError}, Postpone),
        ({"outage_on": ConnectionError, "retry_on": KeyError}, Postpone),
        ({"outage_on": OSError, "fail_on": ConnectionError}, GiveUp),
        ({"outage_on": OSError, "retry_on": ConnectionError}, RetryLater),
    ],
)
def test_the_option_that_lists_the_nearest_base_class_of_an_exception_applies(
    database, options, expected
):
    assert isinstance(deliver(raising(ConnectionResetError(), **options), received()), expected)


def test_on_a_broker_outage_delays_grow_and_an_attempt_counts_once_another_message_succeeds(
    database,
):
    ledger, now = raising(ConnectionError(), outage_on=ConnectionError), datetime.now(UTC)
    message = received(created_at=now + timedelta(hours=1))
    young = deliver(ledger, message)
    old = deliver(ledger, replace(message, created_at=now - timedelta(hours=1)))
    assert (young.delay, old.delay) == (timedelta(seconds=1), timedelta(minutes=1))
    assert (type(old), old.cause) == (Postpone, Cause.SERVICE_DOWN)
    assert isinstance(deliver(ledger, received(topic="fine")), Ack)
    assert [type(deliver(ledger, message)) for _ in range(2)] == [RetryLater, Postpone]


def test_on_a_broker_a_handler_that_makes_no_request_does_not_end_the_outage(database):
    def request(key):
        raise CallRefused from ConnectionError()

    def pay(message):
        if message.topic != "free":
            once_outside(message, request)

    ledger = Consumer(name="pay", handler=pay, mode=Mode.SEEN, outage_on=ConnectionError)
    messages = [message := received(), received(topic="free"), message]
    assert [type(deliver(ledger, each)) for each in messages] == [Postpone, Ack, Postpone]


def test_the_status_shows_the_outage_that_a_brokers_worker_reports(database):
    source = InMemorySource("orders")
    source.send(received(created_at=datetime(2001, 1, 1, tzinfo=UTC)))
    ledger = raising(ConnectionError(), patterns=("#",), outage_on=ConnectionError)
    Worker(source, [ledger]).run(max_messages=1)
    [outage] = collect_status(with_brokers=False).outages
    assert (outage.name, outage.error, outage.holds_back) == ("ledger", "ConnectionError", False)


def test_an_outage_counts_no_attempt_with_the_local_publisher(database):
    @consumer("order.#", name="ledger", outage_on=ConnectionError)
    def handle(message):
        raise ConnectionError

    send(1)
    Outbox().drain(allow_failures=True)
    assert list(OutboxMessage.objects.values_list("status", "attempts")) == [("pending", 0)]


def celery_task(error=ConnectionError, **options):
    app = Celery("project", broker="memory://", set_as_current=False)

    @app.task(base=ConsumerTask, name="ledger.book", shared=False, **options)
    def book(message):
        raise error from ConnectionError()

    return app.tasks["ledger.book"]


def test_a_celery_task_has_limits_and_refuses_a_malformed_one():
    limits = celery_task(max_concurrency=2, max_rate="5/s").for_deliveries.options_for(None).limits
    assert (limits.max_concurrency, limits.max_rate) == (2, "5/s")
    with pytest.raises(ImproperlyConfiguredOutbox, match="max_rate"):
        celery_task(max_rate="fast")


@pytest.mark.parametrize("error", [ConnectionError, CallRefused])
def test_outage_on_takes_precedence_over_celerys_autoretry_for(database, error):
    task = celery_task(error, outage_on=ConnectionError, autoretry_for=(Exception,), max_retries=0)
    disposition = deliver(task.for_deliveries, received())
    assert (type(disposition), disposition.cause) == (Postpone, Cause.SERVICE_DOWN)


def test_celerys_autoretry_for_spends_no_attempt_on_a_journal_error(database):
    task = celery_task(JournalError("unreadable."), autoretry_for=(Exception,), max_retries=3)
    assert isinstance(deliver(task.for_deliveries, received()), Postpone)


@pytest.mark.parametrize("given", [react, lambda self, message, cause: cause])
def test_on_give_up_of_a_celery_task_can_be_a_function_or_a_method(given):
    task = celery_task(on_give_up=given, topics=["order.#"])
    assert task.for_deliveries.on_give_up(received(), Cause.RAISED) is Cause.RAISED


@pytest.mark.parametrize("kind", [RetryMessage, PostponeMessage])
def test_a_delay_can_be_a_datetime_and_an_unsupported_type_is_a_type_error(kind):
    assert kind(datetime(2001, 1, 1, tzinfo=UTC), "early").delay == timedelta(0)
    assert kind(datetime(2999, 1, 1, tzinfo=UTC), "early").delay == kind(1e12, "early").delay
    with pytest.raises(TypeError, match="delay must be"):
        kind(ValueError(), "early")
