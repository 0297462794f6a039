"""A list in ``SEND_TO`` sends CloudEvents to a queue of a real RabbitMQ."""

import json
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import call_command

from django_outbox.messages.amqp import from_amqp
from django_outbox.models import OutboxMessage, Status
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.transports import woken_app

__all__ = ["workers"]


@pytest.fixture
def sender(request, database, workers, outbox_settings, monkeypatch, rabbitmq):
    """A project that sends ``parcel.*`` to the queue ``plain``, and ``parcel.paid`` to a task in ``named`` too."""
    plain, named = (f"{name}-{uuid4().hex[:8]}" for name in ("plain", "named"))
    send_to = {plain: ["parcel.*"], named: {"parcel.*": "ledger.book"}}
    request.param = "rabbitmq"
    for project in project_of(
        woken_app, request, workers, outbox_settings, monkeypatch, SEND_TO=send_to
    ):
        project.outbox["LEASE"] = 30
        outbox_settings(LEASE=30)
        project.plain, project.named = plain, named
        for queue in send_to:
            rabbitmq.channel.queue_declare(queue, durable=True)
        yield project
    for queue in send_to:
        rabbitmq.channel.queue_delete(queue)


def taken(rabbitmq, queue):
    """Empty the queue with plain pika, and return the properties and the body of each message."""
    found = []
    while (got := rabbitmq.channel.basic_get(queue, auto_ack=True))[0]:
        found.append(got[1:])
    return found


def run(*arguments):
    call_command(*arguments, stdout=(output := StringIO()), stderr=output)
    return output.getvalue()


def relay():
    run("outbox_relay", "--once")


@on_postgresql
@pytest.mark.parametrize("in_worker", [False, True])
def test_a_relay_sends_cloudevents_in_order_beside_celery_messages(sender, rabbitmq, in_worker):
    aggregate = ("parcel", 7)
    ids = sender.send("parcel.issued", *({"n": n} for n in range(5)), aggregate=aggregate)
    ids += sender.send("parcel.paid", {"n": 5}, aggregate=aggregate)
    if in_worker:
        sender.worker("--pool", "solo")
        wait_until(lambda: sender.waiting(sender.plain) == 6, "all are in the queue", every=0.1)
        wait_until(lambda: sender.waiting(sender.named), "the task has its message", every=0.1)
    else:
        relay()
    events = taken(rabbitmq, sender.plain)
    assert [properties.headers["ce-id"] for properties, _ in events] == ids
    assert [json.loads(body) for _, body in events] == [{"n": n} for n in range(6)]
    properties, _ = events[0]
    assert properties.headers["ce-type"] == "parcel.issued"
    assert properties.content_type == "application/json"
    assert properties.delivery_mode == 2
    assert "task" not in properties.headers
    [(call, _), *_] = taken(rabbitmq, sender.named)
    assert call.headers["task"] == "ledger.book"


@on_postgresql
def test_events_stay_in_the_outbox_while_the_queue_is_missing(sender, rabbitmq):
    rabbitmq.channel.queue_delete(sender.plain)
    sender.send("parcel.issued", {})
    relay()
    message = OutboxMessage.objects.get()
    assert message.status == Status.PENDING
    assert message.last_error
    assert "in the project that receives" in run("outbox_topology")


@on_postgresql
def test_a_receiver_gets_the_headers_that_celery_must_not_see(sender, rabbitmq):
    headers = {"task": "plain", "id": 3, "lang": "de", "outbox-header-id": 4, "compression": "no"}
    sender.send("parcel.issued", {}, headers=headers)
    relay()
    [(properties, body)] = taken(rabbitmq, sender.plain)
    assert properties.headers["task"] != "plain"
    assert from_amqp(properties, body).headers == headers
