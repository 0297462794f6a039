"""Real Celery workers that store the events of a real queue."""

import json
import signal
from datetime import timedelta

import pika
import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.utils import timezone

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.messages import event_identity
from django_outbox.messages.amqp import to_amqp
from django_outbox.models import Delivery, OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters.inboxes import Inboxes
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.backlog import close_monitors
from django_outbox.operations.monitoring.status import collect_status
from tests.support.costs import execute
from tests.support.databases import on_mysql, on_postgresql
from tests.support.proxy import TcpProxy
from tests.support.receiving import Sender, foreign, receiver
from tests.support.threads import wait_until
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["receiver", "workers"]

READING = "This worker stores the events"
STANDING_BY = "Another process reads the queue"


def events(number, **options):
    return [foreign(aggregate=7, **options) for _ in range(number)]


@pytest.mark.full_except("prefork", "threads")
@pytest.mark.parametrize(
    ("pool", "receiver", "database"),
    [
        ("prefork", "classic", "postgresql"),
        ("threads", "quorum", "mysql"),
        ("solo", "classic", "sqlite"),
        ("gevent", "quorum", "postgresql"),
    ],
    indirect=["receiver", "database"],
)
def test_events_take_effect_once_and_in_order_and_bad_ones_hold_up_nothing(receiver, pool):
    sender = receiver.sender
    receiver.worker("--pool", pool, CHILD_NAMED="named").wait_for_line(READING)
    first, *later = [foreign({"do": "raise", "until": 2}, aggregate=7), *events(3)]
    clashing = foreign({"other": True}, event_id=first.id, aggregate=8)
    ids = sender.send(first, clashing, first)
    deep = json.loads("[" * 40 + "]" * 40)
    sender.publish("{", to_amqp(foreign()).headers)
    sender.send(foreign(deep), foreign({"note": "\0"}), foreign(topic="durable-task.plain"))
    sender.send(foreign(), task="plain")
    sender.send(foreign(), task="celery-tasks")
    ids[1:] = sender.send(*later, task="order")
    assert receiver.handled(4) == ids
    [named] = sender.send(foreign(topic="anything"), task="named")
    assert receiver.handled(5)[-1] == named
    wait_until(lambda: StoredDeadLetter.objects.count() == 7, "the bad ones are in the table")
    assert StoredDeadLetter.objects.filter(cause="id_clash").count() == 1
    assert LedgerEntry.objects.count() == OutboxMessage.objects.count() == 5


@pytest.mark.full_except("event")
@on_postgresql
@pytest.mark.parametrize("task", ["", "order"], ids=["event", "call"])
def test_later_events_wait_until_the_readers_dead_letter_is_requeued_or_discarded(receiver, task):
    sender = receiver.sender
    call_command("outbox_topology")
    requeued = [foreign({"note": "x" * 100_000}, aggregate=7), foreign(aggregate=7)]
    discarded = [foreign(body='{"tiny": 1e-20000}', aggregate=8), foreign(aggregate=8)]
    sender.send(*discarded)
    ids = sender.send(*requeued, foreign(aggregate=9), task=task)
    roomy, receiver.outbox = receiver.outbox, receiver.outbox | {"MAX_MESSAGE_BYTES": 2000}
    worker = receiver.worker()
    wait_until(lambda: StoredDeadLetter.objects.count() == 2, "both are in the table")
    assert receiver.handled(1) == ids[2:]
    assert Delivery.objects.blocked().count() == 2
    worker.stop()
    receiver.outbox = roomy
    receiver.worker().wait_for_line(READING)
    call_command(
        "outbox_dead_letters", "--discard", "--id", str(discarded[0].id), "--reason", "bad"
    )
    assert receiver.handled(2)[1] == str(discarded[1].id)
    call_command("outbox_dead_letters", "--requeue", "--all")
    assert receiver.handled(4)[2:] == ids[:2]
    assert not Delivery.objects.dead().exists()


@pytest.mark.full
@on_mysql
def test_an_event_above_max_allowed_packet_holds_up_neither_events_nor_dead_letters(receiver):
    [(limit,)] = execute("SELECT @@max_allowed_packet")
    if limit > 16 * 1024 * 1024:
        pytest.skip("RabbitMQ 4 accepts no message that is large enough for this server")
    receiver.outbox["MAX_MESSAGE_BYTES"] = limit
    call_command("outbox_topology")
    good = events(4)
    receiver.sender.send(*good[:2], foreign("'" * (limit // 2)), foreign(body="{"), *good[2:])
    receiver.worker().wait_for_line("max_allowed_packet")
    assert receiver.handled(4) == [str(each.id) for each in good]
    wait_until(StoredDeadLetter.objects.exists, "the small dead letter is in the table")


@pytest.mark.full
@on_postgresql
def test_a_value_that_only_the_database_refuses_is_the_only_dead_letter(receiver):
    call_command("outbox_topology")
    good = events(4)
    receiver.sender.send(*good[:2], foreign(body='{"tiny": 1e-20000}'), *good[2:])
    receiver.worker()
    assert receiver.handled(4) == [str(each.id) for each in good]
    wait_until(StoredDeadLetter.objects.exists, "it is in the table")
    assert "database cannot store it" in StoredDeadLetter.objects.get().reason


@pytest.mark.full_except("quorum")
@on_postgresql
@pytest.mark.parametrize("receiver", ["classic", "quorum"], indirect=True)
def test_a_second_reader_waits_for_one_that_hangs_and_then_gets_its_messages_first(receiver):
    sender = receiver.sender
    first = receiver.worker("-Q", sender.queue)
    first.wait_for_line(READING)
    first.signal(signal.SIGSTOP)
    ids = sender.send(*events(210))  # More than the reader takes.
    second = receiver.worker()
    second.wait_for_line(STANDING_BY)
    assert not OutboxMessage.objects.exists()
    first.close()
    stored = OutboxMessage.objects.order_by("id").values_list("event_id", flat=True)
    wait_until(lambda: stored.count() == len(ids), "all are stored")
    assert list(stored) == ids
    assert receiver.handled(3)[:3] == ids[:3]


@pytest.mark.full
@on_postgresql
def test_a_reader_gives_way_to_another_consumer_and_other_workers_run_none(receiver):
    sender = receiver.sender
    elsewhere = receiver.worker("-Q", receiver.queue)
    reader = receiver.worker("-Q", sender.queue)
    reader.wait_for_line(READING)
    channel = sender.broker.channel
    tag = channel.basic_consume(sender.queue, lambda *delivery: None)
    reader.wait_for_line(STANDING_BY)
    ids = sender.send(foreign(), task="order")
    assert not OutboxMessage.objects.exists()
    channel.basic_cancel(tag)  # pika returns what it has not passed on.
    assert receiver.handled(1) == ids
    assert "the queue" not in elsewhere.text


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("exists", [False, True], ids=["new", "existing"])
def test_a_new_queue_is_a_quorum_queue_and_an_existing_classic_one_stays(
    receiver, outbox_settings, exists
):
    sender, ids = receiver.sender, []
    if exists:
        call_command("outbox_topology")
        ids += sender.send(*events(2))
    del receiver.outbox["TOPOLOGY"]["QUEUES"][sender.queue]["TYPE"]
    receiver.outbox["CELERY"].pop("DURABLE_INBOX", None)
    outbox_settings(TOPOLOGY=receiver.outbox["TOPOLOGY"], CELERY=receiver.outbox["CELERY"])
    worker = receiver.worker()
    worker.wait_for_line(READING)
    ids += sender.send(*events(2))
    assert receiver.handled(len(ids)) == ids
    assert "outbox_topology" not in worker.text
    try:
        assert "queue_misconfigured" not in {each.code for each in diagnose(collect_status())}
    finally:
        close_monitors()
    call_command("outbox_topology")

    receiver.outbox["TOPOLOGY"]["QUEUES"][sender.queue]["TYPE"] = "classic" if exists else "quorum"
    outbox_settings(TOPOLOGY=receiver.outbox["TOPOLOGY"])
    call_command("outbox_topology")
    receiver.outbox["TOPOLOGY"]["QUEUES"][sender.queue]["TYPE"] = "quorum" if exists else "classic"
    outbox_settings(TOPOLOGY=receiver.outbox["TOPOLOGY"])
    with pytest.raises(CommandError):
        call_command("outbox_topology")


@on_postgresql
@pytest.mark.parametrize("receiver", ["quorum"], indirect=True)
def test_a_reader_keeps_its_messages_while_the_database_is_down(receiver, outbox_settings):
    sender, address = receiver.sender, connection.settings_dict
    receiver.outbox["TOPOLOGY"]["QUEUES"][sender.queue]["DELIVERY_LIMIT"] = 1
    with TcpProxy(address["HOST"], int(address["PORT"] or 5432)) as proxy:
        worker = receiver.worker(database={"HOST": "127.0.0.1", "PORT": proxy.port})
        worker.wait_for_line(READING)
        proxy.refuse()
        proxy.cut()
        ids = sender.send(*events(3))
        worker.wait_for_line("the database is unavailable")
        assert sender.consumers() == 1
        proxy.accept()
        assert receiver.handled(3) == ids
    assert "connection to RabbitMQ ended" not in worker.text


@pytest.mark.full
@on_postgresql
def test_a_reader_comes_back_after_its_queue_and_its_dead_letter_queue_were_deleted(receiver):
    sender = receiver.sender
    worker = receiver.worker()
    worker.wait_for_line(READING)
    sender.broker.channel.queue_delete(f"{sender.queue}.dead")
    sender.publish("{", to_celery(foreign(), "order").headers)
    ids = sender.send(foreign())
    assert receiver.handled(1) == ids
    worker.wait_for_line("it holds a dead letter")
    starts = worker.text.count(READING)
    sender.broker.channel.queue_delete(sender.queue)
    wait_until(lambda: worker.text.count(READING) > starts, "it reads again")
    ids += sender.send(foreign())
    assert receiver.handled(2) == ids
    worker.wait_for_line("was deleted, and this worker has created it again")
    assert "Channel.Close" not in worker.text, "pika is quiet"

    def is_reported():
        found = diagnose(collect_status())
        return ("queue_missing", "warning") in [(each.code, each.level) for each in found]

    try:
        wait_until(is_reported, "the status says so", every=0.3)
    finally:
        close_monitors()


@pytest.mark.full
@on_postgresql
def test_events_wait_for_a_task_that_is_deployed_later(receiver):
    worker = receiver.worker()
    worker.wait_for_line(READING)
    ids = receiver.sender.send(foreign(topic="refund.issued"))
    ids += receiver.sender.send(foreign(topic="refund.issued"), task="named")
    wait_until(lambda: Delivery.objects.count() == 2, "both wait")
    worker.wait_for_line("wait for the task 'named', which this worker does not know")
    worker.stop()
    task = json.dumps({"name": "refunds", "topics": ["refund.*"]})
    receiver.worker(CHILD_TASK=task, CHILD_NAMED="named")
    assert sorted(receiver.handled(2)) == sorted(ids)


@pytest.mark.full
@on_postgresql
def test_a_call_that_is_not_due_runs_after_a_requeue_and_its_id_is_not_logged(receiver):
    sender = receiver.sender
    worker = receiver.worker()
    worker.wait_for_line(READING)
    early = foreign(event_id="ada@example.com")
    call = to_celery(early, "order")
    due = timezone.now() + timedelta(seconds=5)
    sender.publish(call.body, {**call.headers, "eta": due.isoformat(), "argsrepr": "()"})
    wait_until(StoredDeadLetter.objects.exists, "it is in the table")
    letter = StoredDeadLetter.objects.get()
    assert "countdown" in letter.reason
    assert letter.cause == ""  # The advice for a malformed message would be to discard it.
    worker.wait_for_line(f"Message '{letter.message_id}' from the queue")
    wait_until(lambda: timezone.now() > due, "it is due")
    call_command("outbox_dead_letters", "--requeue", "--all")
    assert receiver.handled(1) == [str(early.id)]

    whole = {"specversion": "1.0", "id": "7", "source": "/shop", "type": "order.placed", "data": {}}
    for message_id in "ab":
        properties = pika.BasicProperties(message_id=message_id)
        sender.broker.channel.basic_publish("", sender.queue, json.dumps(whole), properties)
    [last] = sender.send(foreign())
    assert sorted(receiver.handled(3)[1:]) == sorted([str(event_identity("/shop", "7")), last])


@pytest.mark.full
@on_postgresql
def test_dead_letters_from_before_the_move_and_from_the_reader_can_be_requeued(receiver):
    sender = receiver.sender
    call_command("outbox_topology")
    ids = Sender(sender.broker, f"{sender.queue}.dead").send(foreign(), task="order")
    ids += sender.send(foreign({"note": "x" * 3000}))
    roomy, receiver.outbox = receiver.outbox, receiver.outbox | {"MAX_MESSAGE_BYTES": 2000}
    worker = receiver.worker()
    wait_until(lambda: StoredDeadLetter.objects.count() == 2, "both are in the table")
    worker.stop()
    receiver.outbox = roomy
    assert Inboxes(f"{sender.queue}.dead", timezone.now())._consumers("order.placed", "")
    call_command("outbox_dead_letters", "--requeue", "--all")
    receiver.worker()
    assert sorted(receiver.handled(2)) == sorted(ids)
    assert OutboxMessage.objects.filter(kind="received").count() == 2
