"""A real Celery worker whose queues on RabbitMQ are missing, or differ from the settings."""

from __future__ import annotations

from urllib.parse import unquote, urlsplit
from uuid import uuid4

import pytest

from django_outbox.brokers.rabbitmq.topology import declare
from django_outbox.models import Delivery, KnownQueue
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.called import BOOK, called, on_brokers
from tests.support.dead_letters import dead
from tests.support.rabbitmq import rabbitmqctl
from tests.support.receiving import foreign
from tests.support.services import do_without
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["called", "workers"]

pytestmark = on_brokers("rabbitmq")


@pytest.fixture
def plant(called):
    return called.plant


@pytest.fixture
def start(called):
    def start(url=called.plant.broker.url, **more):
        called.outbox["TOPOLOGY"] = {**called.plant.settings, "URL": url}
        called.conf["worker_enable_remote_control"] = False
        return called.worker("--concurrency", "1", url=url, **more)

    return start


@pytest.fixture
def restricted_url(plant):
    """The URL of a user who may create only the queue of the ordinary tasks."""
    name, url = f"outbox-{uuid4().hex[:8]}", urlsplit(plant.broker.url)
    if not rabbitmqctl("add_user", name, name):
        do_without("rabbitmqctl cannot make a user")
    rabbitmqctl("set_permissions", "-p", unquote(url.path[1:]), name, "^woken", ".*", ".*")
    yield url._replace(netloc=f"{name}:{name}@{plant.broker.host}:{plant.broker.port}").geturl()
    rabbitmqctl("delete_user", name)


def wait_for_problem(level, code="queue_misconfigured"):
    def found():
        return [each for each in diagnose(collect_status()) if each.code == code]

    wanted = [level] if level else []
    wait_until(lambda: [it.level for it in found()] == wanted, f"the level is {level}", every=0.3)


def test_a_queue_that_celery_has_made_loses_no_event_and_is_reported(called, plant, start):
    plant.remove()
    plant.broker.channel.queue_declare(plant.queue, durable=True)
    # The sender was deployed before the first consumer task.
    worker = start(CHILD_NO_CONSUMERS="1")
    ids = called.call(foreign({"name": "Lovelace"}))
    called.call(foreign({"name": "Lovelace"}), eta="yesterday")
    wait_until(lambda: Delivery.objects.exists() and dead.exists(), "both are in the database")
    wait_for_problem("warning")
    assert worker.stop() == 0
    assert worker.text.count("WARNING/MainProcess] The queue") == 1
    assert "Channel.Close" not in worker.text, "pika is quiet"
    assert "Lovelace" not in worker.text
    start()
    called.wait(lambda: called.booked() == ids, "the task has got the event")


@pytest.mark.full
def test_the_queues_are_created_whenever_the_worker_connects(plant, start, workers):
    plant.remove()
    with plant.broker.proxy() as proxy:
        proxy.refuse()
        worker = start(plant.broker.through(proxy), ready="Trying again")
        proxy.accept()
        worker.wait_for_line(" ready.")
        assert plant.broker.count(plant.dead_letter_queue) == 0
        plant.call(first := foreign(), BOOK)
        worker.wait_for_line(f"[{first.id}] succeeded")
        assert "was deleted" not in worker.text, "the first creation is no loss"
        plant.broker.channel.queue_delete(plant.queue)
        worker.wait_for_line("have been created")
        plant.call(message := foreign(), BOOK)
        workers.diary.wait_for("handled", message.id)
        wait_for_problem("warning", "queue_missing")


@pytest.mark.full
def test_a_broker_that_was_emptied_between_two_workers_is_reported_after_both(plant, start):
    first = start()
    wait_until(KnownQueue.objects.filter(queue=plant.queue).exists, "the queue is known")
    first.stop()
    plant.remove()
    second = start()
    second.wait_for_line("was deleted, and this worker has created it again")
    second.stop()
    wait_for_problem("warning", "queue_missing")


@pytest.mark.full
def test_a_worker_that_may_not_create_its_queues_needs_only_the_work_queue(
    called, plant, start, restricted_url
):
    plant.remove()
    worker = start(restricted_url)
    assert "does not read the queue" in worker.text
    plant.broker.channel.queue_declare(plant.queue, durable=True)
    called.call(failing := foreign({"do": "raise"}))
    called.call(foreign(), eta="yesterday")
    ids = called.call(foreign())
    assert called.handled(1) == ids
    wait_until(lambda: Delivery.objects.dead().exists() and dead.exists(), "both are dead letters")
    assert called.attempts(failing) == [1, 2, 3]
    wait_for_problem("warning")

    list(declare(plant.topology, plant.connection))
    wait_for_problem("info")
