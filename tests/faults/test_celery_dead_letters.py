"""The dead letters of consumer tasks in the table, with real prefork workers."""

from __future__ import annotations

import json
import re
import sys
from io import StringIO
from uuid import uuid4

import pytest
from celery import Celery
from django.core.management import CommandError, call_command

from django_outbox.publishers.base import Outcome
from django_outbox.publishers.celery import CeleryPublisher
from tests.integration.admin.conftest import LIST, browse
from tests.support.celery_messages import call_of, send
from tests.support.dead_letters import QUICKLY_INTO_TABLE, dead
from tests.support.messages import received
from tests.support.plants import Plant
from tests.support.proxy import TcpProxy
from tests.support.publishing import outcomes
from tests.support.sqs import sqs
from tests.support.threads import wait_until
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["browse", "sqs", "workers"]

PAGE = f"{LIST}dead-letters/"
#: The ways in which a task can fail, with the task that does so.
FAILURES = {
    **dict.fromkeys(["raise", "reject", "retry", "Reject", "die"], "fragile"),
    "hook": "unprepared",
}
TASKS = {f"{task}.#": f"ledger.{task}" for task in ("fragile", "unprepared", "picky", "renamed")}


@pytest.fixture
def broken(tmp_path):
    path = tmp_path / "broken"
    path.touch()
    return path


def failing(broken, do, task="fragile"):
    body = json.dumps({"do": do, "broken": str(broken), "name": "Lovelace"})
    return received(topic=f"{task}.event", body=body)


def command(*arguments):
    call_command("outbox_dead_letters", *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def dead_in_stats(queue):
    call_command("outbox_stats", "--json", stdout=(output := StringIO()))
    rows = json.loads(output.getvalue())["flow"]
    return [row["dead"]["number"] for row in rows if row["name"] == queue and row["dead"]]


@pytest.fixture(params=["redis", "rabbitmq"])
def broker(request, monkeypatch):
    """The broker's URL, the queue, the options of the publisher and the other settings."""
    if request.param == "redis":
        url = request.getfixturevalue("redis_server").url
        app = Celery("project", broker=url, set_as_current=False)
        app.conf.broker_transport_options = {"global_keyprefix": "shop:"}
        monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
        yield url, "ledger", {"APP": f"{__name__}:app"}, {}
        return
    plant = Plant(request.getfixturevalue("rabbitmq"), TYPE="classic")
    url = plant.settings["URL"]
    yield url, plant.queue, {"URL": url}, {"TOPOLOGY": plant.settings}
    plant.remove()


@pytest.mark.full_except("redis")
def test_every_rejected_message_is_stored_and_takes_effect_once_when_requeued(
    browse, broker, workers, broken, outbox_settings
):
    url, queue, connecting, settings = broker
    options = {**connecting, "QUEUE": queue, "TASKS": TASKS}
    backend = "django_outbox.publishers.celery.CeleryPublisher"
    outbox_settings(
        **QUICKLY_INTO_TABLE, **settings, PUBLISHERS={"default": {"BACKEND": backend, **options}}
    )
    assert f"No dead letters in {queue}.dead" in command()
    more = {"CHILD_QUEUE_TYPE": "classic"} if settings else {"CHILD_KEY_PREFIX": "shop:"}
    worker = workers.celery({**QUICKLY_INTO_TABLE, **settings}, url, queue, **more)
    fixable = {do: failing(broken, do, task) for do, task in FAILURES.items()}
    others = {task: failing(broken, "", task) for task in ("picky", "renamed")}
    messages = fixable | others
    publisher = CeleryPublisher("tasks", options)
    assert outcomes(publisher.publish(list(messages.values()))) == {Outcome.CONFIRMED: 8}
    publisher.close()

    wait_until(lambda: dead.count() == len(messages), "all are stored")
    causes = {name: dead.get(message_id=each.id).cause for name, each in messages.items()}
    assert (causes["raise"], causes["reject"]) == ("raised", "handler_rejected")
    assert causes["die"] == "crashed"
    assert (causes["renamed"], causes["hook"]) == ("unhandled", "raised")
    assert "consumer_name='ledger.renamed'" in dead.get(message_id=others["renamed"].id).reason
    assert "consumer_name" not in dead.get(message_id=fixable["raise"].id).reason
    assert "Lovelace" not in str(list(dead.values())) + worker.text
    assert all("parts" not in row.content for row in dead.all()), "the content is encrypted"
    client = browse("view", "requeue")
    assert f"{queue}.dead&#x27; has 8 dead letters" in client.get(f"{LIST}dashboard/panel/").text
    wait_until(lambda: dead_in_stats(queue) == [8], "the queue's row counts them", every=0.5)
    first = fixable["raise"].id
    assert "&quot;do&quot;: &quot;raise&quot;" in client.get(PAGE, {"id": first}).text

    # A requeued message gets all its attempts, and can become a dead letter again.
    command("--requeue", "--id", str(first))
    wait_until(dead.filter(message_id=first).exists, "it has failed again")
    assert [each["attempt"] for each in workers.diary.entries("handling", first)] == [1, 2, 1, 2]

    broken.unlink()
    form = {"action": "requeue", "_selected_action": str(first), "reason": "fixed", "confirmed": 1}
    assert client.post(f"{PAGE}?queue={queue}.dead", form, follow=True).status_code == 200
    wait_until(LedgerEntry.objects.exists, "the admin has requeued it")
    assert "Requeued 7 messages" in command("--queue", queue, "--requeue", "--all")
    wait_until(lambda: LedgerEntry.objects.count() >= len(fixable), "the rest is handled")
    wait_until(lambda: dead.count() == len(others), "the others have failed again")
    assert worker.stop() == 0
    booked = LedgerEntry.objects.values_list("reference", flat=True)
    assert sorted(booked) == sorted(str(each.id) for each in fixable.values())


@pytest.mark.full
def test_a_dead_letter_waits_on_redis_until_the_database_takes_it(
    database, redis_server, workers, broken, outbox_settings, monkeypatch
):
    """The service has no publisher, so only the table knows the name of the queue."""
    outbox_settings(**QUICKLY_INTO_TABLE)
    url, client, address = redis_server.url, redis_server.client, database.connection.settings_dict
    rejected, unhandled = failing(broken, ""), call_of(received(), "ledger.picky")
    ordinary = ({"task": "ledger.plain", "id": "1"}, [[], {}, {}])
    malformed = (call_of(received())[0], "no task")
    with TcpProxy(address["HOST"] or "127.0.0.1", int(address["PORT"] or 5432)) as proxy:
        through = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        worker = workers.celery(QUICKLY_INTO_TABLE, url, "ledger", database=through)
        proxy.refuse()
        send(url, "ledger", ordinary, malformed, unhandled, call_of(rejected, "ledger.unprepared"))
        wait_until(lambda: client.llen("ledger.dead") == 3, "three are kept on Redis")
        worker.wait_for_line("Could not move every dead letter")
        wait_until(lambda: not client.exists("unacked"), "all are rejected")
        worker.close()
    assert not dead.exists()
    client.lpush("ledger.dead", "written by another program")
    workers.celery(QUICKLY_INTO_TABLE, url, "ledger")
    wait_until(lambda: client.llen("ledger.dead") == 1, "they are moved")
    assert sorted(dead.values_list("cause", flat=True)) == [
        "handler_rejected",
        "malformed",
        "raised",
    ]

    broken.unlink()
    app = Celery("project", broker=url, set_as_current=False)
    monkeypatch.setattr("django_outbox.brokers.celery.events.redis_dead_letters.current_app", app)
    command("--requeue", "--id", str(rejected.id))
    wait_until(LedgerEntry.objects.exists, "it is handled")


def test_a_message_is_not_rejected_if_redis_refuses_its_dead_letter(
    database, redis_server, workers, broken
):
    redis_server.client.set("ledger.dead", "not a list")
    worker = workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger")
    send(redis_server.url, "ledger", call_of(failing(broken, "reject"), "ledger.fragile"))
    worker.wait_for_line("could not be dead-lettered")
    assert worker.stop() == 0
    assert redis_server.client.llen("ledger") == 1


@pytest.mark.full
@pytest.mark.parametrize("place", ["table", "broker"])
def test_the_dead_letters_of_two_tasks_for_one_event_are_told_apart(
    browse, rabbitmq, workers, broken, outbox_settings, request, place
):
    """The project compresses its task messages, and so the dead letters that the worker publishes."""
    plant = Plant(rabbitmq, TYPE="classic")
    request.addfinalizer(plant.remove)
    outbox = {"CONSUMERS": {**QUICKLY_INTO_TABLE["CONSUMERS"], "DEAD_LETTERS_IN": place}}
    outbox["TOPOLOGY"] = plant.settings
    outbox_settings(**outbox)
    url, queue, tasks = plant.settings["URL"], plant.queue, ["ledger.clumsy", "ledger.fragile"]
    conf = json.dumps({"task_compression": "bzip2" if place == "table" else "gzip"})
    worker = workers.celery(outbox, url, queue, CHILD_QUEUE_TYPE="classic", CHILD_CELERY=conf)
    body = {"do": "raise", "broken": str(broken), "where": "", "failures": 9}
    message = received(topic="invoice.paid", body=json.dumps(body))
    send(url, queue, *(call_of(message, task) for task in tasks))
    wait_until(lambda: worker.text.count("DeadLettered") == 2, "both tasks have given up")
    wait_until(lambda: place == "broker" or dead.count() == 2, "both are moved")
    assert worker.stop() == 0

    def listed():
        printed = command("--topic", "invoice.*")
        return [task for task in tasks if task in printed]

    assert listed() == tasks
    assert '"do": "raise"' in command("--id", str(message.id))
    with pytest.raises(CommandError, match=re.escape("--task ledger.clumsy")):
        command("--discard", "--id", str(message.id), "--reason", "done by hand")
    hinted = ["--id", str(message.id), "--task", "ledger.clumsy"]
    assert "Would discard 1 message" in command("--discard", "--dry-run", *hinted)

    client, page = browse("view", "discard"), f"{PAGE}?queue={queue}.dead"
    for text in (client.get(f"{page}&id={message.id}").text, client.get(page).text):
        keys = re.findall(r'type="checkbox" name="_selected_action" value="(.*?)"', text)
        assert len(set(keys)) == 2
    first = min(tasks, key=text.index)
    form = {"action": "discard", "_selected_action": keys[0], "reason": "done by hand"}
    form["confirmed"] = 1
    assert client.post(page, form, follow=True).status_code == 200
    assert listed() == [task for task in tasks if task != first]


@pytest.mark.full
def test_on_sqs_only_a_redrive_policy_ends_the_repetitions(database, sqs, workers, broken):
    queue = uuid4().hex
    dead_url = sqs.client.create_queue(QueueName="dead")["QueueUrl"]
    arn = sqs.client.get_queue_attributes(QueueUrl=dead_url, AttributeNames=["QueueArn"])
    policy = {"deadLetterTargetArn": arn["Attributes"]["QueueArn"], "maxReceiveCount": 3}
    attributes = {"VisibilityTimeout": "2", "RedrivePolicy": json.dumps(policy)}
    sqs.client.create_queue(QueueName=queue, Attributes=attributes)
    app = Celery("project", broker=sqs.url, set_as_current=False)
    app.conf.broker_transport_options = sqs.options
    with app.connection_for_write() as connection:
        headers, body = call_of(failing(broken, "reject"), "ledger.fragile")
        connection.Producer().publish(body, routing_key=queue, headers=headers)
    conf = json.dumps({"broker_transport_options": sqs.options})
    workers.celery({}, sqs.url, queue, CHILD_CELERY=conf)
    wait_until(lambda: sqs.length(dead_url) == 1, "SQS has moved it", every=0.2)
    workers.diary.wait_for("handling", times=3)
