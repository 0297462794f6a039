"""What counts as published on Redis and SQS, and whether the relay connects and routes as the app does."""

from __future__ import annotations

import json
import ssl
from collections import UserDict
from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pytest
from botocore.exceptions import ClientError
from kombu import Connection, Exchange, Queue

from django_outbox.brokers.celery import kombu_sender
from django_outbox.brokers.celery.kombu_sender import KombuTaskSender
from django_outbox.causes import Cause
from django_outbox.publishers.base import Outcome
from tests.integration.publishers.celery_publishers import app_on, publisher
from tests.support.publishing import make_message, make_messages, outcomes
from tests.support.redis_server import redis_sentinel
from tests.support.sqs import sqs

pytestmark = pytest.mark.slow

__all__ = ["app_on", "publisher", "redis_sentinel", "sqs"]

EVENTS = Exchange("events", "topic")
BOUND = [Queue("ledger", EVENTS, "invoice.#"), Queue("audit", EVENTS, "invoice.issued")]


def test_an_exchange_on_redis_reaches_each_bound_queue_even_after_a_flush(
    redis_server, publisher, app_on
):
    made = publisher(APP=app_on(redis_server.url, task_queues=BOUND), EXCHANGE="events")
    for _ in range(2):
        assert outcomes(made.publish(make_messages(2))) == {Outcome.CONFIRMED: 2}
        assert [redis_server.client.llen(name) for name in ("ledger", "audit")] == [2, 2]
        redis_server.client.flushdb()


@pytest.mark.parametrize("queues", [BOUND, None])
def test_an_event_that_no_queue_on_redis_takes_is_unroutable(
    redis_server, publisher, app_on, queues
):
    options = {"APP": app_on(redis_server.url, task_queues=queues), "EXCHANGE": "events"}
    unbound = [make_message(topic="order.placed")]
    [receipt] = publisher(**options).publish(unbound)
    assert (receipt.outcome, receipt.is_unroutable) == (Outcome.REJECTED, True)
    assert receipt.cause == Cause.RETURNED
    assert outcomes(publisher(**options, MANDATORY=False).publish(unbound)) == {
        Outcome.CONFIRMED: 1
    }


def test_a_queue_that_the_redis_user_may_not_write_uses_no_attempt(redis_server, publisher, app_on):
    redis_server.client.execute_command("ACL", "SETUSER", "default", "resetkeys", "~_kombu*")
    [receipt] = publisher(APP=app_on(redis_server.url), QUEUE="ledger").publish([make_message()])
    assert (receipt.is_unroutable, receipt.cause) == (True, Cause.ACCESS_REFUSED)


@pytest.mark.parametrize(
    "route",
    [
        {"priority": 7},
        {"routing_key": "invoice.paid"},
        {"queue": "audit", "priority": 4},
        {"queue": "direct"},
        {"queue": "audit", "exchange_type": "direct"},
        {"exchange": EVENTS, "routing_key": "invoice.paid"},
    ],
)
@pytest.mark.parametrize("default", ["ledger", "direct"])
def test_an_event_is_routed_like_a_call_of_its_task(
    redis_server, publisher, app_on, route, default
):
    path = app_on(
        redis_server.url,
        task_queues=[*BOUND, Queue("direct", Exchange("direct"), "direct")],
        task_default_queue=default,
        task_routes={"ledger.book": route},
    )
    made, client = publisher(APP=path), redis_server.client

    def arrivals():
        lists = [key for key in sorted(client.keys()) if client.type(key) == b"list"]
        return [(key, json.loads(client.rpop(key))["properties"]["priority"]) for key in lists]

    assert outcomes(made.publish([make_message()])) == {Outcome.CONFIRMED: 1}
    ours, app = arrivals(), made._app
    with app.connection_for_write() as connection:
        for queue in app.amqp.queues.values():  # As a worker does.
            queue(connection).declare()
        app.send_task("ledger.book", connection=connection)
    assert ours == arrivals() != []


@pytest.mark.filterwarnings("ignore:.*PROTOCOL_TLS")
def test_the_relay_expects_the_apps_name_in_the_certificate(rabbitmq_node, publisher, app_on):
    url = f"amqps://127.0.0.1:{rabbitmq_node.tls_port}/"
    tls = {"ca_certs": str(rabbitmq_node.authority.path), "cert_reqs": ssl.CERT_REQUIRED}
    for name, is_trusted in (("localhost", True), ("other.example", False)):
        path = app_on(url, broker_use_ssl={**tls, "server_hostname": name})
        assert (publisher(APP=path).probe() == "") is is_trusted


def test_nothing_is_published_to_a_master_that_sentinel_replaces(redis_sentinel, publisher, app_on):
    path = app_on(redis_sentinel.url, broker_transport_options={"master_name": "shop"})
    during, after = (publisher(APP=path, QUEUE=name) for name in ("during", "after"))
    for made in (during, after):
        assert outcomes(made.publish(make_messages(1))) == {Outcome.CONFIRMED: 1}
    redis_sentinel.begin_failover()
    confirmed = outcomes(during.publish(make_messages(5))).get(Outcome.CONFIRMED, 0)
    assert redis_sentinel.old.client.llen("during") == 1
    redis_sentinel.wait_for_new_master()
    assert outcomes(after.publish(make_messages(5))) == {Outcome.CONFIRMED: 5}
    assert redis_sentinel.new.client.llen("during") == 1 + confirmed
    assert redis_sentinel.new.client.llen("after") == 1 + 5


def test_a_batch_during_which_the_master_changes_is_sent_again(redis_sentinel, publisher, app_on):
    made = publisher(
        APP=app_on(redis_sentinel.url, broker_transport_options={"master_name": "shop"})
    )

    class FailingOver(UserDict):
        def __iter__(self):
            redis_sentinel.begin_failover()
            redis_sentinel.wait_for_new_master()
            return super().__iter__()

    call = made.call_of(make_message())
    with closing(KombuTaskSender(made._app, 60)) as sender:
        receipts = sender.publish([replace(call, headers=FailingOver(call.headers))])
    assert outcomes(receipts) == {Outcome.BROKER_DOWN: 1}


def test_on_sqs_an_error_concerns_the_account_the_queue_or_the_message(sqs, publisher, app_on):
    name = f"{uuid4().hex}.fifo"
    url = sqs.client.create_queue(QueueName=name, Attributes={"FifoQueue": "true"})["QueueUrl"]
    keys = {"access_key_id": "key", "secret_access_key": "secret"}
    queues = {name: {"url": url, **keys}, "deleted": {"url": f"{url}-deleted", **keys}}
    path = app_on(sqs.url, broker_transport_options={**sqs.options, "predefined_queues": queues})
    made = publisher(APP=path, QUEUE=name)

    good = made.call_of(make_message())
    bad = replace(good, properties={**good.properties, "MessageGroupId": 7})
    large = replace(good, body=b"Lovelace" * 200_000)
    with closing(KombuTaskSender(made._app, 60)) as sender:
        receipts = sender.publish([bad, large, good])
    assert [each.outcome for each in receipts] == [Outcome.FAILED] * 2 + [Outcome.CONFIRMED]
    assert "Lovelace" not in str(receipts)

    for queue in ("deleted", "unlisted"):
        [receipt] = publisher(APP=path, QUEUE=queue).publish([make_message()])
        assert (receipt.is_unroutable, receipt.cause) == (True, Cause.NO_DESTINATION)

    sqs.accept_keys(False)
    assert outcomes(made.publish(make_messages(2))) == {Outcome.BROKER_DOWN: 2}
    sqs.accept_keys(True)
    assert outcomes(made.publish(make_messages(2))) == {Outcome.CONFIRMED: 2}
    assert sqs.length(url) == 3


@pytest.mark.parametrize(
    ("status", "code", "outcome"),
    [
        (400, "RequestThrottled", Outcome.BROKER_DOWN),
        (400, "ExpiredToken", Outcome.BROKER_DOWN),
        (400, "KmsDisabled", Outcome.BROKER_DOWN),
        (403, "AccessDenied", Outcome.REJECTED),
        (400, "InvalidMessageContents", Outcome.FAILED),
    ],
)
def test_the_errors_of_sqs_that_moto_never_answers(status, code, outcome):
    answer = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    error = ClientError(answer, "SendMessage")
    assert kombu_sender._receipt_for(uuid4(), error, Connection("memory://")).outcome is outcome


@pytest.mark.parametrize("limit", ["proto-max-bulk-len", "client-query-buffer-limit"])
@pytest.mark.parametrize("size", [900_000, 8_000_000])
def test_a_message_that_is_too_large_for_redis_fails_alone(
    redis_server, publisher, app_on, limit, size
):
    redis_server.client.config_set(limit, "1mb")
    made = publisher(APP=app_on(redis_server.url), QUEUE="ledger")
    large = replace(make_message(), body=json.dumps({"text": "x" * size}))
    receipts = made.publish([make_message(), large, make_message()])
    assert outcomes(receipts) == {Outcome.CONFIRMED: 2, Outcome.FAILED: 1}
    assert redis_server.client.llen("ledger") == 2
    redis_server.stop()
    assert outcomes(made.publish([large])) == {Outcome.BROKER_DOWN: 1}
