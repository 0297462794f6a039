"""What the status says about Celery's queues on Redis, with real workers."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.utils import timezone

from django_outbox.models import ConsumerProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.called import BOOK, called
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["called", "workers"]


@pytest.fixture
def app(called):
    called.events = "calls"
    called.use_transport_options(global_keyprefix="shop:")
    return called.app


@pytest.fixture
def start(app, called):
    return lambda: called.worker("--pool", "solo")


def queue_row():
    return next((row for row in collect_status().flow if row.name == "calls"), None)


def problems():
    found = diagnose(collect_status(), max_age=timedelta(0))
    return {each.code: each for each in found if each.subject == "calls"}


def test_a_queue_that_its_worker_has_stopped_reading_is_reported(app, start):
    start()
    wait_until(lambda: getattr(queue_row(), "attached", 0) == 1, "the worker has reported")
    app.control.cancel_consumer("calls")
    wait_until(lambda: queue_row().attached == 0, "the worker has stopped reading")

    def is_reported():
        # The worker may still get the answer to a read that it has begun.
        app.send_task(BOOK, [{}], queue="calls", priority=5)
        return "no_consumer" in problems()

    wait_until(is_reported, "the backlog is found behind the key prefix", every=0.2)
    assert problems()["no_consumer"].level == "error"
    assert "add_consumer calls" in problems()["no_consumer"].advice
    app.control.add_consumer("calls")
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
            app.send_task(BOOK, [{}], queue="calls", countdown=1800)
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
