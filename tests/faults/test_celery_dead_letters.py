"""The dead letters of events that arrive as calls of consumer tasks, with real prefork workers."""

import json
import re
from base64 import b64encode
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.models import Delivery
from tests.integration.admin.conftest import LIST, browse
from tests.support.called import BOOK, called, on_brokers
from tests.support.dead_letters import dead
from tests.support.receiving import foreign
from tests.support.sqs import sqs
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["browse", "called", "sqs", "workers"]

PAGE = f"{LIST}dead-letters/"


def command(*arguments):
    call_command("outbox_dead_letters", *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def place_of(called):
    """Return the name under which the rows are shown. On RabbitMQ, ``QUEUE.dead`` is the broker's own queue."""
    return f"{'celery-on-amqp:' if called.plant else ''}{called.events}.dead"


def dead_in_stats(queue):
    call_command("outbox_stats", "--json", stdout=(output := StringIO()))
    rows = json.loads(output.getvalue())["flow"]
    return [row["dead"]["number"] for row in rows if row["name"] == queue and row["dead"]]


def large(**options):
    """Return an event that ``strict_worker()`` cannot store, although the test's own process can."""
    return foreign({"name": "Lovelace", "note": "x" * 100_000}, **options)


def strict_worker(called):
    called.outbox = called.outbox | {"MAX_MESSAGE_BYTES": 2000}
    return called.worker()


@pytest.mark.full_except("redis")
@on_brokers("redis", "rabbitmq")
def test_a_message_that_cannot_be_stored_blocks_its_aggregate_until_it_is_requeued_or_discarded(
    browse, called, outbox_settings
):
    queue = called.events
    worker = strict_worker(called)
    by_admin, by_command, discarded = (
        called.call(large(aggregate=number), foreign(aggregate=number)) for number in range(3)
    )
    ids = called.call(foreign(aggregate=9))
    assert called.handled(1) == ids
    wait_until(lambda: dead.count() == 3, "all are in the table")
    assert Delivery.objects.blocked().count() == 3
    assert {each.cause for each in dead.all()} == {"too_large"}
    assert "Lovelace" not in str(list(dead.values())) + worker.text
    assert all("parts" not in row.content for row in dead.all()), "the content is encrypted"
    client = browse("view", "requeue")
    assert (
        f"{place_of(called)}&#x27; has 3 dead letters" in client.get(f"{LIST}dashboard/panel/").text
    )
    if not called.plant:
        wait_until(lambda: dead_in_stats(queue) == [3], "the queue's row counts them", every=0.5)
    assert "&quot;Lovelace&quot;" in client.get(PAGE, {"id": by_admin[0]}).text

    form = {"action": "requeue", "_selected_action": by_admin[0], "reason": "fixed", "confirmed": 1}
    assert client.post(f"{PAGE}?queue={place_of(called)}", form, follow=True).status_code == 200
    called.wait(lambda: called.booked() == ids + by_admin, "the admin has requeued it")
    command("--discard", "--id", discarded[0], "--reason", "done by hand")
    ids += by_admin + discarded[1:]
    called.wait(lambda: called.booked() == ids, "the discarded one blocks nothing")
    assert "Requeued 1 message" in command("--queue", queue, "--requeue", "--all")
    called.wait(lambda: called.booked() == ids + by_command, "the command has requeued it")
    assert not dead.exists()
    assert not Delivery.objects.dead().exists()


@pytest.mark.full
def test_an_event_whose_task_fails_in_any_way_takes_effect_once_when_requeued(called, tmp_path):
    (broken := tmp_path / "broken").touch()
    worker = called.worker()
    failing = {}
    for do in ("raise", "reject", "retry", "Reject", "die", "hook"):
        failing[do] = foreign({"do": do, "broken": str(broken), "name": "Lovelace"})
        called.call(failing[do], task="ledger.unprepared" if do == "hook" else "ledger.fragile")
    given_up = Delivery.objects.dead()
    called.wait(lambda: given_up.count() == len(failing), "all are dead letters")
    assert called.attempts(failing["raise"]) == [1, 2]
    assert "Lovelace" not in str(list(given_up.values())) + worker.text

    broken.unlink()
    command("--requeue", "--all")
    called.wait(lambda: len(called.booked()) >= len(failing), "all have taken effect")
    assert worker.stop() == 0
    assert sorted(called.booked()) == sorted(str(each.id) for each in failing.values())


def entry_of_0_10(message, queue):
    """Return what a worker of release 0.10.0 has appended to the Redis list ``QUEUE.dead``."""
    call = to_celery(message, BOOK)
    added = {
        "x-outbox-reason": "ValueError, attempt 3 of 3",
        "x-outbox-queue": queue,
        "x-outbox-cause": "raised",
        "x-outbox-dead-at": timezone.now().isoformat(timespec="seconds"),
    }
    entry = {
        "id": uuid4().hex,
        "app": "shop",
        "headers": {**call.headers, "retries": 2, "eta": timezone.now().isoformat()},
        "added": added,
        "properties": {"correlation_id": call.correlation_id, "delivery_mode": 2},
        "priority": 0,
        "content_type": call.content_type,
        "content_encoding": call.content_encoding,
        "body": b64encode(call.body.encode()).decode(),
    }
    return json.dumps(entry)


def test_the_redis_lists_of_0_10_move_to_the_table_and_can_be_requeued(called, redis_server):
    called.use_transport_options(global_keyprefix="shop:")
    client, key = redis_server.client, f"shop:{called.events}.dead"
    messages = [foreign({"name": "Lovelace"}, aggregate=7) for _ in range(2)]
    first, second = (entry_of_0_10(each, called.events) for each in messages)
    client.rpush(key, first, "written by another program", second)
    worker = called.worker()
    wait_until(lambda: client.llen(key) == 1, "they are moved")
    assert worker.stop() == 0
    # The rows that 0.10.0 has moved itself have this key too, and the same content.
    rows = dead.values_list("queue", "cause")
    assert list(rows) == [(f"celery-on-redis:{called.events}.dead", "raised")] * 2

    client.rpush(key, first)  # As if the worker had been killed before it removed the entry.
    worker = called.worker()
    wait_until(lambda: client.llen(key) == 1, "it is removed")
    assert "Requeued 2 messages" in command("--requeue", "--all")
    called.wait(lambda: len(called.booked()) >= 2, "both have taken effect")
    assert called.booked() == [str(each.id) for each in messages]
    assert [called.attempts(each) for each in messages] == [[1], [1]]
    assert "Lovelace" not in worker.text


@pytest.mark.full_except("table")
@pytest.mark.parametrize("place", ["table", "broker"])
@on_brokers("rabbitmq")
def test_dead_letters_and_retries_of_0_10_on_rabbitmq_are_stored_when_they_return(
    called, outbox_settings, place
):
    called.outbox["CONSUMERS"]["DEAD_LETTERS_IN"] = place
    outbox_settings(CONSUMERS=called.outbox["CONSUMERS"])
    plant, given_up, retried = called.plant, foreign(), foreign()
    notes = {"x-outbox-reason": "ValueError", "x-outbox-queue": plant.queue}
    plant.call(given_up, BOOK, plant.dead_letter_queue, retries=2, **notes)
    plant.call(retried, BOOK, f"{plant.queue}.retry.1s", retries=1)
    called.worker()
    assert called.handled(1) == [str(retried.id)]
    wait_until(lambda: place == "broker" or dead.exists(), "the worker has moved it")
    assert "Requeued 1 message" in command("--requeue", "--all")
    assert called.handled(2) == [str(retried.id), str(given_up.id)]


@pytest.mark.full
@on_brokers("rabbitmq")
def test_the_dead_letters_of_two_tasks_for_one_event_are_told_apart(browse, called):
    tasks, message = ["ledger.autoretry", "ledger.fragile"], large(topic="invoice.paid")
    worker = strict_worker(called)
    for task in tasks:
        called.call(message, task=task)
    wait_until(lambda: dead.count() == 2, "both are in the table")
    assert worker.stop() == 0

    def listed():
        printed = command("--topic", "invoice.*")
        return [task for task in tasks if task in printed]

    assert listed() == tasks
    assert '"name": "Lovelace"' in command("--id", str(message.id))
    with pytest.raises(CommandError, match=re.escape(f"--task {tasks[0]}")):
        command("--discard", "--id", str(message.id), "--reason", "done by hand")
    hinted = ["--id", str(message.id), "--task", tasks[0]]
    assert "Would discard 1 message" in command("--discard", "--dry-run", *hinted)

    client, page = browse("view", "discard"), f"{PAGE}?queue={place_of(called)}"
    for text in (client.get(f"{page}&id={message.id}").text, client.get(page).text):
        keys = re.findall(r'type="checkbox" name="_selected_action" value="(.*?)"', text)
        assert len(set(keys)) == 2
    first = min(tasks, key=text.index)
    form = {"action": "discard", "_selected_action": keys[0], "reason": "done by hand"}
    form["confirmed"] = 1
    assert client.post(page, form, follow=True).status_code == 200
    assert listed() == [task for task in tasks if task != first]


@pytest.mark.full
@on_brokers("sqs")
def test_on_sqs_a_message_that_cannot_be_stored_needs_no_redrive_policy(called, sqs):
    url = sqs.client.create_queue(QueueName=called.events)["QueueUrl"]
    strict_worker(called)
    ids = called.call(foreign(), large())
    assert called.handled(1) == ids[:1]
    wait_until(lambda: dead.exists() and not sqs.length(url), "it is in the table", every=0.2)
    command("--requeue", "--all")
    called.wait(lambda: called.booked() == ids, "it has taken effect")
