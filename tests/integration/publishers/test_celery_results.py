"""Calls through the outbox in an app whose broker and result backend are one Redis."""

from __future__ import annotations

import gc

import pytest
from celery import chain, group
from django.db import transaction

from django_outbox.contrib.celery import OutboxCelery
from django_outbox.models import OutboxMessage
from tests.support.celery_apps import no_app_stays

__all__ = ["no_app_stays"]


@pytest.fixture
def remind(database, redis_server, no_app_stays):
    app = OutboxCelery(
        "shop", broker=redis_server.url, backend=redis_server.url, set_as_current=False, fixups=[]
    )
    app.conf.result_backend_transport_options = {"retry_policy": {"max_retries": 1}}

    @app.task(name="remind", shared=False)
    def task(*args):
        pass

    yield task
    app.backend.result_consumer.stop()
    app.backend.result_consumer.subscribed_to.clear()
    app.close()


def test_calls_are_stored_while_redis_is_down(remind, redis_server):
    with transaction.atomic():
        earlier = remind.delay()
    remind.backend.mark_as_done(earlier.id, 1)
    assert earlier.get(timeout=60) == 1  # The process now has a connection for subscriptions.
    redis_server.stop()
    with transaction.atomic():
        remind.delay()
        remind.app.send_task("remind")
        chain(remind.s(), remind.s())()
        group(remind.s(), remind.s())()
        gc.collect()  # A deleted result must not contact Redis either.
    assert OutboxMessage.objects.count() == 6
    assert remind.backend.result_consumer.wanted == set()


def test_results_can_still_be_awaited(remind, redis_server):
    with transaction.atomic():
        finished, running = group(remind.s(), remind.s())(), remind.delay()
    for number, each in enumerate(finished.results):
        remind.backend.mark_as_done(each.id, number)
    assert finished.get(timeout=60) == [0, 1]

    def finish():
        remind.backend.mark_as_done(running.id, "later")

    assert running.get(timeout=60, on_interval=finish) == "later"


def test_a_callback_gets_a_result_that_was_stored_before_anybody_waited(remind):
    with transaction.atomic():
        result = remind.delay()
    called = []
    result.then(called.append)
    remind.backend.mark_as_done(result.id, 1)
    remind.backend.result_consumer.drain_events(timeout=0.01)  # As gevent's background loop does.
    assert called == [result]
