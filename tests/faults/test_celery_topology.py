"""A real Celery worker whose queues on RabbitMQ are missing, or differ from the settings."""

from __future__ import annotations

import json
from urllib.parse import unquote, urlsplit
from uuid import uuid4

import pytest
from pika.exceptions import ChannelClosedByBroker

from django_outbox.brokers.rabbitmq.topology import declare
from django_outbox.models import WakeUpCount
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.backlog import close_monitors
from django_outbox.operations.monitoring.status import collect_status
from tests.support.messages import received
from tests.support.plants import Plant, reason_of
from tests.support.rabbitmq import rabbitmqctl
from tests.support.services import do_without
from tests.support.threads import wait_until
from tests.support.workers import QUICKLY, workers
from tests.testapp.models import Balance

__all__ = ["workers"]

BOOK = "ledger.book"


@pytest.fixture
def plant(request, database, rabbitmq, outbox_settings):
    made = Plant(rabbitmq, TYPE=getattr(request, "param", "classic"))
    outbox_settings(**made.outbox)
    Balance.objects.create(account="sales")
    yield made
    close_monitors()
    made.remove()


@pytest.fixture
def start(plant, workers):
    def start(url=plant.broker.url, timeout=1800, **more):
        outbox = {**plant.outbox, "TOPOLOGY": {**plant.settings, "URL": url}}
        outbox["CONSUMERS"]["CONSUMER_TIMEOUT"] = timeout
        arguments = ["--concurrency", "1"]
        if plant.topology.queues[0].kind == "quorum":
            arguments += ["-Q", plant.queue]
        app = "tests.transports.queueapp"
        return workers.celery(outbox, url, plant.queue, *arguments, app=app, **QUICKLY, **more)

    return start


@pytest.fixture
def restricted_url(plant):
    """The URL of a user who may create only the queue of the ordinary tasks."""
    name, url = f"outbox-{uuid4().hex[:8]}", urlsplit(plant.broker.url)
    if not rabbitmqctl("add_user", name, name):
        do_without("rabbitmqctl cannot make a user")
    rabbitmqctl("set_permissions", "-p", unquote(url.path[1:]), name, "^tasks", ".*", ".*")
    yield url._replace(netloc=f"{name}:{name}@{plant.broker.host}:{plant.broker.port}").geturl()
    rabbitmqctl("delete_user", name)


def order(**payload):
    return received(body=json.dumps(payload))


def attempts(workers, message):
    return [entry["attempt"] for entry in workers.diary.entries("handling", message.id)]


def wait_for_problem(level, code="queue_misconfigured"):
    def found():
        return [each for each in diagnose(collect_status()) if each.code == code]

    wanted = [level] if level else []
    wait_until(lambda: [it.level for it in found()] == wanted, f"the level is {level}", every=0.3)


def test_a_queue_that_celery_has_made_loses_no_event_and_is_reported(plant, start):
    plant.remove()
    plant.broker.channel.queue_declare(plant.queue, durable=True)
    worker = start(CHILD_IMPORTS="")  # The sender was deployed before the first consumer task.
    message = order(name="Lovelace")
    plant.call(message, BOOK)
    plant.send(b"no task", None)  # Through an exchange, so it does not name its queue.
    [(first, body), (_, junk)] = plant.dead_letters(at_least=2)
    assert first.headers["id"] == str(message.id)
    assert first.headers["x-outbox-cause"] == "unhandled"
    assert b"Lovelace" in body
    assert junk == b"no task"
    wait_for_problem("warning")
    assert worker.text.count("WARNING/MainProcess] The queue") == 1
    assert "Channel.Close" not in worker.text, "pika is quiet"
    assert "Lovelace" not in worker.text


@pytest.fixture
def own_dead_letters(plant):
    """A queue behind the project's own dead-letter exchange, which the settings give the work queue."""
    name = f"own.{plant.queue}"
    plant.settings["QUEUES"][plant.queue]["ARGUMENTS"] = {"x-dead-letter-exchange": name}
    plant.broker.channel.exchange_declare(name, "fanout")
    plant.broker.channel.queue_declare(name, durable=True)
    plant.broker.channel.queue_bind(name, name)
    yield name
    plant.broker.channel.queue_delete(name)
    plant.broker.channel.exchange_delete(name)


def test_a_dead_letter_goes_to_the_projects_own_exchange_only_if_the_queue_has_it(
    plant, start, own_dead_letters
):
    plant.remove()
    plant.broker.channel.queue_declare(plant.queue, durable=True)
    worker = start()
    plant.call(message := order(), "unknown")
    [(copy, _)] = plant.dead_letters(at_least=1)  # RabbitMQ would have deleted a rejected message.
    assert copy.headers["id"] == str(message.id)
    worker.stop()

    plant.remove()
    start()
    plant.call(order(), "unknown")
    wait_until(lambda: plant.broker.count(own_dead_letters) == 1, "it is rejected", every=0.05)
    assert plant.broker.count(plant.dead_letter_queue) == 0


@pytest.mark.full
def test_the_queues_are_created_whenever_the_worker_connects(plant, start, workers):
    plant.remove()
    with plant.broker.proxy() as proxy:
        proxy.refuse()
        worker = start(plant.broker.through(proxy), ready="Trying again")
        proxy.accept()
        worker.wait_for_line(" ready.")
        assert plant.broker.count(plant.dead_letter_queue) == 0
        plant.call(first := order(), BOOK)
        worker.wait_for_line(f"[{first.id}] succeeded")
        assert "was deleted" not in worker.text, "the first creation is no loss"
        plant.broker.channel.queue_delete(plant.queue)
        worker.wait_for_line("have been created")
        plant.call(message := order(), BOOK)
        workers.diary.wait_for("handled", message.id)
        wait_for_problem("warning", "queue_missing")


@pytest.mark.full
def test_a_broker_that_was_emptied_between_two_workers_is_reported_after_both(plant, start):
    first = start()
    wait_until(WakeUpCount.objects.filter(job=f"seen {plant.queue}").exists, "the queue is known")
    first.stop()
    plant.remove()
    second = start()
    second.wait_for_line("was deleted, and this worker has created it again")
    second.stop()
    wait_for_problem("warning", "queue_missing")


@pytest.mark.full_except("quorum")
@pytest.mark.parametrize("plant", ["classic", "quorum"], indirect=True)
def test_deleted_retry_and_dead_letter_queues_cost_no_event_and_no_attempt(plant, start, workers):
    start()
    for task, expected in ((BOOK, [1, 2, 3]), ("ledger.autoretry", [1, 2]), ("unknown", [])):
        plant.broker.channel.queue_delete(f"{plant.queue}.retry.1s")
        plant.broker.channel.queue_delete(plant.dead_letter_queue)
        plant.call(message := order(do="raise"), task)
        wait_until(lambda: has_dead_letter(plant), "it is dead-lettered", every=0.1)
        [(dead, _)] = plant.dead_letters()
        assert dead.headers["id"] == str(message.id)
        assert reason_of(dead)
        assert attempts(workers, message) == expected


@pytest.mark.full
def test_a_wait_queue_that_returns_nothing_and_a_full_dead_letter_queue_lose_no_event(
    plant, start, workers
):
    channel, full = plant.broker.channel, {"x-max-length": 0, "x-overflow": "reject-publish"}
    channel.queue_delete(f"{plant.queue}.retry.1s")
    channel.queue_declare(f"{plant.queue}.retry.1s", durable=True)
    channel.queue_delete(plant.dead_letter_queue)
    channel.queue_declare(plant.dead_letter_queue, durable=True, arguments=full)
    start()
    plant.call(message := order(do="raise"), BOOK)
    wait_for_problem("error")
    plant.broker.channel.queue_delete(plant.dead_letter_queue)
    plant.broker.channel.queue_delete(f"{plant.queue}.retry.1s")
    wait_for_problem(None)
    [(dead, _)] = plant.dead_letters(at_least=1)
    assert reason_of(dead) == "ValueError, attempt 3 of 3"
    assert attempts(workers, message) == [1, 2, 3]


def has_dead_letter(plant):
    try:
        return plant.broker.count(plant.dead_letter_queue)
    except ChannelClosedByBroker:
        return False


@pytest.mark.full
def test_a_worker_that_may_not_create_its_queues_holds_failed_messages(
    plant, start, workers, restricted_url
):
    plant.remove()
    worker = start(restricted_url, timeout=2)  # A held message must go back after a second.
    assert "does not read the queue" in worker.text
    plant.broker.channel.queue_declare(plant.queue, durable=True)
    failing, unknown, waiting, good = order(do="raise"), order(), order(countdown=600), order()
    plant.call(failing, BOOK)
    plant.call(unknown, "unknown")
    plant.call(waiting, "ledger.own_retry")
    plant.call(good, BOOK)
    workers.diary.wait_for("handled", good.id)
    wait_for_problem("error")
    for each in (failing, unknown, waiting):
        line = f"'{each.id}' stays unacknowledged"
        wait_until(lambda line=line: worker.text.count(line) > 3, "it has been redelivered")

    list(declare(plant.topology, plant.connection))
    dead = plant.dead_letters(at_least=2)
    assert {each.headers["id"] for each, _ in dead} == {str(failing.id), str(unknown.id)}
    wait_for_problem("info")
    assert attempts(workers, failing) == [1, 2, 3]
    assert attempts(workers, waiting) == [1]
