"""A list in ``SEND_TO`` sends CloudEvents to a queue of a real RabbitMQ."""

import json
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_outbox.messages.amqp import from_amqp, safe_from_celery
from django_outbox.models import OutboxMessage, Status, StoredDeadLetter
from tests.support.called import called, on_brokers
from tests.support.databases import on_postgresql
from tests.support.receiving import Sender, foreign, receiver
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.transports import woken_app

__all__ = ["called", "receiver", "workers"]


@pytest.fixture
def sender(request, database, workers, outbox_settings, monkeypatch, rabbitmq):
    """A project that sends ``parcel.*`` to the queue ``plain``, and ``parcel.paid`` to a task in ``named`` too."""
    plain, named = (f"{name}-{uuid4().hex[:8]}" for name in ("plain", "named"))
    send_to = {plain: ["parcel.*"], named: {"parcel.paid": "ledger.book"}}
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
    ids = []
    for n, topic in enumerate(["parcel.issued", "parcel.issued", "parcel.paid"] * 2):
        ids += sender.send(topic, {"n": n}, aggregate=aggregate)
    if in_worker:
        sender.worker("--pool", "solo")
        wait_until(lambda: sender.waiting(sender.plain) == 6, "all are in the queue", every=0.1)
        wait_until(lambda: sender.waiting(sender.named) == 2, "the task has two", every=0.1)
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
    calls = [properties.headers for properties, _ in taken(rabbitmq, sender.named)]
    assert [each["id"] for each in calls] == ids[2::3]
    assert calls[0]["task"] == "ledger.book"


@on_postgresql
def test_events_stay_in_the_outbox_while_the_queue_is_missing(sender, rabbitmq, outbox_settings):
    outbox_settings(CELERY={"APP": woken_app.PATH, "SEND_TO": {sender.plain: ["parcel.*"]}})
    rabbitmq.channel.queue_delete(sender.plain)
    sender.send("parcel.issued", {})
    with pytest.raises(CommandError, match="could not be published"):
        relay()
    message = OutboxMessage.objects.get()
    assert message.status == Status.PENDING
    assert message.last_cause == "returned"
    assert "parcel.issued" in run("outbox_stats")
    assert "in the project that receives" in run("outbox_topology")


@on_postgresql
def test_a_receiver_gets_the_headers_that_celery_must_not_see(sender, rabbitmq):
    headers = {"task": "plain", "id": 3, "lang": "de", "outbox-header-id": 4, "compression": "no"}
    sender.send("parcel.issued", {}, headers=headers)
    relay()
    [(properties, body)] = taken(rabbitmq, sender.plain)
    assert properties.headers["task"] != "plain"
    assert from_amqp(properties, body).headers == headers


@on_postgresql
def test_a_replay_names_the_queue_and_sends_old_events_only_to_a_new_one(sender, rabbitmq):
    old, recent = sender.send("parcel.issued", {}, {})
    relay()
    taken(rabbitmq, sender.plain)
    long_ago = timezone.now() - timedelta(days=400)
    OutboxMessage.objects.filter(message_id=old).update(created_at=long_ago, published_at=long_ago)

    def replayed(*options):
        run("outbox_replay", "--all", *options)
        return [properties.message_id for properties, _ in taken(rabbitmq, sender.plain)]

    assert replayed("--consumer", sender.plain) == [recent]
    assert replayed("--new-consumer", sender.plain) == [old, recent]
    for options in (
        ["--new-consumer", "ledger.audit", "--queue", sender.plain],
        ["--new-consumer", "ledger.audit"],
        ["--queue", sender.plain],
    ):
        with pytest.raises(CommandError, match=f"Use --consumer {sender.plain}, or --new-consumer"):
            replayed(*options)
    with pytest.raises(CommandError, match="--force in the receiving service"):
        replayed("--consumer", sender.plain, "--force")
    assert not taken(rabbitmq, sender.plain)


@pytest.mark.full
@on_postgresql
@on_brokers("rabbitmq")
def test_a_queue_that_is_not_in_receive_from_keeps_each_event_as_a_dead_letter(
    called, outbox_settings
):
    events = [
        foreign(),
        foreign(headers={"task": "plain"}),
        foreign({"args": ["a"]}, headers={"task": "plain", "id": "1", "lang": "py"}),
        foreign(headers={"compression": "application/x-gzip"}),
        foreign({"task": "plain", "id": "1", "args": [], "kwargs": {}}),
        foreign({"task": "water the plants"}),
        foreign({"a": {"__type__": "unknown", "__value__": 1}}),
    ]
    worker = called.worker("--pool", "solo")
    ids = Sender(called.plant.broker, called.events).send(*map(safe_from_celery, events))
    wait_until(lambda: StoredDeadLetter.objects.count() == len(ids), "all are in the table")
    assert all("RECEIVE_FROM" in each.reason for each in StoredDeadLetter.objects.all())
    assert worker.stop() == 0

    outbox_settings(CELERY=called.outbox["CELERY"] | {"RECEIVE_FROM": [called.events]})
    assert f"Requeued {len(ids)} messages" in run("outbox_dead_letters", "--requeue", "--all")
    stored = dict(OutboxMessage.objects.values_list("event_id", "headers"))
    assert stored == {each.event_id: each.headers for each in events}


@pytest.mark.full
@on_postgresql
def test_a_worker_does_not_start_with_a_route_into_a_stored_queue(receiver):
    receiver.conf["task_annotations"] = {"order": {"queue": receiver.sender.queue}}
    worker = receiver.worker("--pool", "solo", ready="django_outbox.E364")
    assert worker.wait() != 0
