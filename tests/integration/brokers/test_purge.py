"""Purging Celery's tasks leaves the events of other services in their queue."""

import sys
from importlib import import_module
from uuid import uuid4

import pytest
from celery.bin.celery import celery as celery_command
from click.testing import CliRunner

from tests.support.threads import wait_until

pytestmark = pytest.mark.slow

# Importing it does what a celery.py does that calls django.setup().
MODULE = """
from celery import Celery
from django_outbox.brokers.celery.events.queues import add_received_queues

app = Celery("ledger", broker={url!r}, set_as_current=False, fixups=[])
app.conf.task_default_queue = {tasks!r}
add_received_queues()
"""


@pytest.fixture
def queues(rabbitmq, outbox_settings, tmp_path, monkeypatch):
    """The queue of tasks and the queue of events, each with one message."""
    tasks, events = (f"{kind}.{uuid4().hex[:8]}" for kind in ("tasks", "events"))
    (tmp_path / "purged_ledger.py").write_text(MODULE.format(url=rabbitmq.url, tasks=tasks))
    monkeypatch.syspath_prepend(tmp_path)
    outbox_settings(CELERY={"APP": "purged_ledger:app", "RECEIVE_FROM": [events]})
    for name in (tasks, events):
        rabbitmq.channel.queue_declare(name, durable=True)
        rabbitmq.channel.basic_publish("", name, b"{}")
        wait_until(lambda name=name: rabbitmq.count(name), "the message is in its queue")
    yield tasks, events
    sys.modules.pop("purged_ledger", None)
    for name in (tasks, events):
        rabbitmq.channel.queue_delete(name)
    rabbitmq.channel.exchange_delete(tasks)


def purge(*options):
    result = CliRunner().invoke(celery_command, ["-A", "purged_ledger", "purge", "-f", *options])
    assert result.exit_code == 0, result.output


def test_the_command_purges_the_events_only_if_it_names_their_queue(queues, rabbitmq):
    tasks, events = queues
    purge()
    assert rabbitmq.count(tasks) == 0
    assert rabbitmq.count(events) == 1
    purge("-Q", events)
    assert rabbitmq.count(events) == 0


def test_the_method_purges_only_the_tasks(queues, rabbitmq):
    tasks, events = queues
    app = import_module("purged_ledger").app
    with app:
        assert app.control.purge() == 1
    assert rabbitmq.count(tasks) == 0
    assert rabbitmq.count(events) == 1
