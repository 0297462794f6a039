"""A call reaches the broker that its caller has named, and is stored only if that is the app's."""

from contextlib import suppress

import pytest
from celery import Celery
from django.db import transaction
from kombu import Connection

from django_outbox import Unique
from django_outbox.consumers import process_once
from django_outbox.contrib.celery import OutboxCelery, send_with_key
from django_outbox.durable.calls.other_broker import is_for_other_broker
from django_outbox.exceptions import CallNotCommitted, CallNotStored
from django_outbox.models import OutboxMessage
from tests.support.celery_apps import no_app_stays
from tests.support.durable_shop import book
from tests.support.messages import received

__all__ = ["no_app_stays"]

pytestmark = pytest.mark.slow


@pytest.fixture
def other(tmp_path):
    """A connection to a second broker. Those in memory would share their queues."""
    folders = dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], str(tmp_path))
    with Connection("filesystem://", transport_options=folders) as connection:
        yield connection


def arrived(connection):
    messages = iter(lambda: connection.default_channel.basic_get("far", no_ack=True), None)
    return sorted(each.decode()[0][0] for each in messages)


@pytest.fixture(params=["durable", "unknown", "OutboxCelery"])
def app(request, durable, no_app_stays):
    if request.param == "OutboxCelery":
        return OutboxCelery(broker="memory://", set_as_current=False, fixups=[])
    if request.param == "durable":
        durable.task("shop.pay")(book)
    return durable.app


@pytest.fixture(params=["connection", "producer"])
def call(request, app, other):
    options = {request.param: other if request.param == "connection" else other.Producer()}
    return lambda value: app.send_task("shop.pay", [value], queue="far", **options)


def test_the_call_is_sent_at_once_or_after_the_commit(call, other):
    call([1])
    assert arrived(other) == [[1]]
    with transaction.atomic():
        call(changing := [2])
        changing.clear()
        with suppress(KeyError), transaction.atomic():
            call([3])
            raise KeyError
        assert arrived(other) == []
    assert arrived(other) == [[2]]
    assert not OutboxMessage.objects.exists()


def test_only_the_attempt_of_a_handler_that_commits_sends_it(call, other):
    with pytest.raises(ZeroDivisionError):
        process_once("ledger", received(), lambda message: (call(1), 1 / 0))
    process_once("ledger", received(), lambda message: call(2))
    assert arrived(other) == [2]
    assert not OutboxMessage.objects.exists()


def test_the_apps_own_connections_are_stored(app):
    with app.connection_for_read() as connection, app.producer_or_acquire() as producer:
        app.send_task("shop.pay", [1], connection=connection)
        app.send_task("shop.pay", [2], producer=producer)
    assert OutboxMessage.objects.count() == 2


def test_a_call_survives_a_failed_transaction_like_other_durable_calls(durable, other):
    with transaction.atomic():
        transaction.set_rollback(True)
        durable.app.send_task("far.report", [1], queue="far", connection=other)
    assert arrived(other) == [1]


def test_what_only_a_stored_call_has_is_refused(durable, other):
    with pytest.raises(CallNotStored, match=r"another broker.*atomic=True"):
        durable.task("shop.pay", atomic=True)(book).apply_async([1], queue="far", connection=other)
    keyed = durable.task("shop.book")(book).s(1).set(queue="far", connection=other)
    with pytest.raises(CallNotStored, match="its key"):
        send_with_key(keyed, Unique("a"))
    assert arrived(other) == []


@pytest.mark.parametrize("is_elsewhere", [False, True])
@pytest.mark.parametrize("is_in_handler", [False, True])
def test_waiting_before_the_commit_works_as_the_error_says(
    durable, other, is_elsewhere, is_in_handler
):
    options = {"connection": other} if is_elsewhere else {}

    def ask(message=None):
        result = durable.app.send_task("far.price", [1], queue="far", **options)
        if arrived(other) or durable.shop.take("far"):
            durable.app.backend.store_result(result.id, 42, "SUCCESS")
        assert result.get(timeout=30) == 42

    def run():
        if is_in_handler:
            process_once("ledger", received(), ask)
        else:
            transaction.atomic(ask)()

    with pytest.raises(CallNotCommitted, match="EXCLUDE"):
        run()
    durable.configure(DURABLE=["#"], EXCLUDE=["far.price"])
    run()


@pytest.mark.parametrize(
    ("settings", "url", "options", "is_other"),
    [
        ({"broker_url": "amqp://"}, "pyamqp://u:p@127.0.0.1:5672//", {}, False),
        ({"broker_url": "amqp://a"}, "amqp://a/billing", {}, True),
        ({"broker_url": "amqp://a"}, "amqp://a:5673", {}, True),
        ({"broker_url": "amqp://a;amqp://b"}, "amqp://b", {}, False),
        ({"broker_url": ["amqp://a", "amqp://b"]}, "amqp://b;amqp://a", {}, False),
        ({"broker_url": "amqp://a;amqp://b"}, "amqp://c;amqp://d", {}, True),
        ({"broker_write_url": "amqp://a", "broker_read_url": "amqp://b"}, "amqp://a", {}, False),
        ({"broker_write_url": "amqp://a", "broker_read_url": "amqp://b"}, "amqp://b", {}, False),
        ({"broker_url": "redis://a"}, "redis://a:6379/0", {}, False),
        ({"broker_url": "redis://a"}, "redis://a/1", {}, True),
        ({"broker_url": "redis://a"}, "redis://a", {"socket_timeout": 1}, False),
        ({"broker_url": "redis://a"}, "redis://a", {"global_keyprefix": "billing"}, True),
        ({"broker_url": "sentinel://a;sentinel://b"}, "sentinel://b", {}, False),
        ({"broker_url": "sentinel://a"}, "sentinel://a", {"master_name": "billing"}, True),
        ({"broker_url": "sqs://"}, "sqs://", {"region": "eu-west-1"}, True),
    ],
)
def test_which_connections_lead_to_another_broker(settings, url, options, is_other):
    app = Celery(set_as_current=False, fixups=[])
    app.conf.update(settings)
    unopened = Connection(url, transport_options=options)
    assert is_for_other_broker(app, "shop.pay", unopened) is is_other
    assert is_for_other_broker(app, "shop.pay", unopened.clone()) is is_other
