"""What the status says about Celery's queues on Redis, with real workers."""

from __future__ import annotations

from datetime import timedelta

import pytest
from celery import Celery, current_app
from django.utils import timezone

from django_outbox.models import ConsumerProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.backlog import close_monitors
from django_outbox.operations.monitoring.status import collect_status
from tests.support.threads import wait_until
from tests.support.workers import QUICKLY, workers

__all__ = ["workers"]


@pytest.fixture
def app(database, redis_server):
    before = current_app._get_current_object()
    with Celery("project", broker=redis_server.url, fixups=[]) as made:
        made.conf.broker_transport_options = {"global_keyprefix": "shop:"}
        yield made
    close_monitors()
    before.set_current()


@pytest.fixture
def start(app, redis_server, workers):
    more = {**QUICKLY, "CHILD_KEY_PREFIX": "shop:"}
    return lambda: workers.celery({}, redis_server.url, "ledger", "--pool", "solo", **more)


def queue_row():
    return next((row for row in collect_status().flow if row.name == "ledger"), None)


def problems():
    found = diagnose(collect_status(), max_age=timedelta(0))
    return {each.code: each for each in found if each.subject == "ledger"}


def test_a_queue_that_its_worker_has_stopped_reading_is_reported(app, start):
    start()
    wait_until(lambda: getattr(queue_row(), "attached", 0) == 1, "the worker has reported")
    app.control.cancel_consumer("ledger")
    wait_until(lambda: queue_row().attached == 0, "the worker has stopped reading")

    def is_reported():
        # The worker may still get the answer to a read that it has begun.
        app.send_task("django_outbox.tasks.relay", [0], queue="ledger", priority=5)
        return "no_consumer" in problems()

    wait_until(is_reported, "the backlog is found behind the key prefix", every=0.2)
    assert problems()["no_consumer"].level == "error"
    assert "add_consumer ledger" in problems()["no_consumer"].advice
    app.control.add_consumer("ledger")
    wait_until(lambda: queue_row().attached == 1 and not queue_row().backlog.number, "it reads")
    assert "no_consumer" not in problems()


@pytest.mark.full
def test_the_messages_of_a_killed_worker_are_reported_but_not_those_of_a_running_one(
    app, start, redis_server
):
    client = redis_server.client

    def hold(number):
        """Make a worker hold tasks with a countdown, which it took long ago."""
        expected = client.hlen("shop:unacked") + number
        for _ in range(number):
            app.send_task("ledger.book", [{}], queue="ledger", countdown=1800)
        wait_until(lambda: client.hlen("shop:unacked") == expected, "the worker holds them")
        for tag in client.zrange("shop:unacked_index", 0, -1):
            client.zincrby("shop:unacked_index", -100, tag)

    def is_holding(number):
        process = ConsumerProcess.objects.order_by("started_at").last()
        return process and sum(each["prefetched"] for each in process.reports) == number

    first = start()
    hold(3)
    wait_until(lambda: is_holding(3), "the worker has reported")
    assert (queue_row().stranded, problems()) == (0, {})
    first.close()
    ConsumerProcess.objects.update(seen_at=timezone.now() - timedelta(minutes=2))
    start()
    hold(2)
    wait_until(lambda: is_holding(2), "the new worker has reported its own")
    assert queue_row().stranded == 3
    assert "3 messages" in problems()["consumer_missing"].summary
