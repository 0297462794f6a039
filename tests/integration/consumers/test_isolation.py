"""Whatever a project's code raises affects only its own message, and an outage counts no attempt."""

from __future__ import annotations

import asyncio
import pickle
from dataclasses import replace

import pytest
from django.db import transaction

from django_outbox.consumers import Consumer, Processed
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.policy import Ack, GiveUp, Postpone, RetryLater
from django_outbox.consumers.registry import Mode
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import KeyringError, provider_outage
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery
from django_outbox.signals import consumer_failed
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database_and_mongodb
from tests.support.deliveries import states
from tests.support.key_service import key_provider_down
from tests.support.messages import received
from tests.support.ports import free_port
from tests.support.storing_worker import worker

__all__ = ["shop", "worker"]

pytestmark = pytest.mark.slow


HANDLED = Ack(Processed.HANDLED)
ESCAPING = [
    SystemExit(1),
    GeneratorExit(),
    asyncio.CancelledError(),
    BaseExceptionGroup("tasks", [asyncio.CancelledError(), ValueError()]),
]


def kind(error):
    return type(error).__name__


def throw(error):
    raise error


def ledger(handler, **options):
    return Consumer(name="ledger", handler=handler, **options)


def events(caplog):
    return [getattr(record, "event", None) for record in caplog.records]


@pytest.mark.parametrize("error", ESCAPING, ids=kind)
def test_any_exception_of_a_handler_fails_only_its_message(database, error):
    assert isinstance(deliver(ledger(lambda message: throw(error)), received()), RetryLater)
    good, bad = received(), received()

    def handle(messages):
        if bad.id in [each.id for each in messages]:
            raise error

    first, second = deliver_batch(ledger(handle, batch=10), [bad, good])
    assert (type(first), second) == (RetryLater, HANDLED)


@pytest.mark.parametrize("error", ESCAPING, ids=kind)
def test_any_exception_of_a_signal_receiver_is_logged(database, error, caplog):
    def receive(**kwargs):
        raise error

    consumer_failed.connect(receive)
    try:
        assert isinstance(deliver(ledger(lambda message: 1 / 0), received()), RetryLater)
    finally:
        consumer_failed.disconnect(receive)
    assert "signal_receiver_failed" in events(caplog)


@pytest.mark.parametrize("error", [ValueError(), RejectMessage("no"), *ESCAPING], ids=kind)
def test_a_failed_on_commit_callback_does_not_fail_the_committed_message(database, error, caplog):
    def handle(argument):
        transaction.on_commit(lambda: throw(error))

    assert deliver(ledger(handle, max_attempts=1), received()) == HANDLED
    batch = ledger(handle, max_attempts=1, batch=10)
    assert deliver_batch(batch, [received(), received()]) == [HANDLED, HANDLED]
    assert events(caplog).count("on_commit_failed") == 2


@on_every_database_and_mongodb
def test_a_failed_on_commit_callback_is_not_a_failed_attempt_on_any_database(database):
    consumer = ledger(lambda message: transaction.on_commit(lambda: 1 / 0), max_attempts=1)
    message = received()
    assert deliver(consumer, message) == HANDLED
    assert deliver(consumer, message) == Ack(Processed.DUPLICATE)
    assert isinstance(deliver(replace(consumer, handler=lambda _: 1 / 0), received()), GiveUp)


def wrapping(argument):
    try:
        keyring()
    except KeyringError as error:
        raise RuntimeError from error


def grouping(argument):
    try:
        keyring()
    except KeyringError as error:
        caught = error
    raise ExceptionGroup("tasks", [caught])


@pytest.mark.parametrize("handler", [lambda argument: keyring(), wrapping, grouping])
def test_an_unreachable_key_provider_is_an_outage(database, handler):
    with key_provider_down():
        dispositions = [
            deliver(ledger(handler, max_attempts=1), received()),
            *deliver_batch(ledger(handler, max_attempts=1, batch=10), [received(), received()]),
        ]
    assert [(type(each), each.is_outage) for each in dispositions] == [(Postpone, True)] * 3


def test_a_keyring_that_is_not_configured_is_a_failure_and_not_an_outage(database, settings):
    settings.OUTBOX_ENCRYPTION = {}
    assert isinstance(deliver(ledger(wrapping, max_attempts=1), received()), GiveUp)


def test_an_outage_of_the_key_provider_survives_pickling():
    with key_provider_down(), pytest.raises(KeyringError) as raised:
        keyring()
    assert provider_outage(pickle.loads(pickle.dumps(raised.value)))


def test_an_outage_of_the_cache_in_seen_mode_counts_no_attempt(database, settings, outbox_settings):
    backend = "django.core.cache.backends.redis.RedisCache"
    settings.CACHES = {
        "default": {"BACKEND": backend, "LOCATION": f"redis://127.0.0.1:{free_port()}"}
    }
    outbox_settings(CONSUMERS={"SEEN_IN": "cache"})
    consumer = ledger(lambda message: None, mode=Mode.SEEN, max_attempts=1)
    assert isinstance(deliver(consumer, received()), Postpone)


@pytest.fixture
def call_in_celery(shop, worker):
    """Return a function that sends a call to a task with a handler, and lets a worker handle it."""

    def call(handler, **options):
        shop.task(max_attempts=1, **options)(lambda message: handler(message)).delay({})
        worker.read()
        shop.work()

    return call


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}], ids=["plain", "auto"])
def test_celery_counts_no_attempt_while_the_key_provider_is_down(call_in_celery, options):
    def handler(message):  # The worker has needed the keys before, to store the call.
        with key_provider_down():
            wrapping(message)

    call_in_celery(handler, **options)
    assert states() == [("pending", 0)]


@pytest.mark.parametrize("error", ESCAPING[1:], ids=kind)
def test_celery_counts_a_cancelled_handler_as_a_failed_attempt(call_in_celery, error):
    call_in_celery(lambda message: throw(error))
    assert states() == [("dead", 1)]
    assert kind(error) in Delivery.objects.get().last_error
