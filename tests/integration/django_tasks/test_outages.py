"""A task fails for good at the moment when the database goes down."""

from contextlib import ExitStack

import pytest
from django.db import connection

from django_outbox.consumers.registry import consumer_named
from django_outbox.django_tasks import non_atomic
from django_outbox.exceptions import RejectMessage
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from django_outbox.transports import Worker
from django_outbox.transports.memory import InMemorySource
from tests.support.outages import database_away
from tests.support.tasks import task

from .tasks import FAILED, RUNNING

outage = ExitStack()


@task
@non_atomic
def reject_in_an_outage():
    outage.enter_context(database_away())
    raise RejectMessage("no such account")


class StopOnWait:
    is_set = False

    def wait(self, seconds):
        self.is_set = True
        return True


@pytest.fixture
def received(project, outbox_settings):
    """The task's result, and a source that holds its message as a broker would."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server that could be down")
    publishers = {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    outbox_settings(PUBLISHERS=publishers, BREAKER_CAP=0.01)
    result, source = reject_in_an_outage.enqueue(), InMemorySource()
    Relay().drain()
    source.send(locmem.outbox[0])
    with outage:
        yield result, source


def test_the_worker_waits_until_it_can_store_the_failure(received):
    result, source = received

    # The worker calls on_turn while it waits, which ends the outage.
    Worker(source, [consumer_named("django-tasks")], on_turn=outage.close).run(max_messages=1)

    outage.close()
    result.refresh()
    assert (result.status, len(source)) == (FAILED, 0)
    assert result.finished_at is not None


def test_a_worker_that_is_stopped_first_leaves_the_message_to_another(received):
    result, source = received

    Worker(source, [consumer_named("django-tasks")]).run(StopOnWait(), max_messages=1)

    outage.close()
    result.refresh()
    assert (result.status, len(source)) == (RUNNING, 1)
