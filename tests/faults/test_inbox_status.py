"""What the status says about real workers that store the events of a real queue."""

import pytest
from django.core.management import call_command

from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.merging import by_cause
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_postgresql
from tests.support.receiving import foreign, receiver
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["browse", "receiver", "workers"]

pytestmark = on_postgresql

READING = "This worker stores the events"


def wait_for(*expected):
    """Wait until the status has exactly these codes and levels, and return their diagnoses."""
    found = []

    def is_reported():
        found[:] = [each.first for each in by_cause(diagnose(collect_status()))]
        return [(each.code, each.level) for each in found] == list(expected)

    try:
        wait_until(is_reported, f"the status reports {expected}", every=0.3)
    except AssertionError:
        pytest.fail(f"Expected {expected}, but the status reports {found}.")
    return found


def test_the_status_follows_a_queue_from_unread_to_healthy(receiver, browse):
    sender = receiver.sender
    call_command("outbox_topology")
    sender.send(foreign(), foreign())
    [problem] = wait_for(("no_consumer", "error"))
    assert sender.queue in problem.advice
    assert "relay" not in problem.advice
    rows = browse("view").get(f"{LIST}dashboard/").context["queues"]
    [row] = [each for each in rows if each.step.name == sender.queue]
    assert (row.step.number("due"), row.workers) == (2, 0)

    other = sender.broker.channel.basic_consume(sender.queue, lambda *args: None)
    first = receiver.worker()
    [problem] = wait_for(("reader_standing_by", "error"))
    assert "another program" in problem.summary
    sender.broker.channel.basic_cancel(other)
    sender.broker.channel.basic_recover(requeue=True)
    receiver.handled(2)
    second = receiver.worker()
    second.wait_for_line("Another process reads the queue")
    wait_for()
    first.stop()
    second.wait_for_line(READING)
    wait_for()

    sender.broker.channel.queue_delete(f"{sender.queue}.dead")
    sender.send(foreign(), task="plain")
    [problem] = wait_for(("reader_failing", "warning"))
    assert "it holds a dead letter" in problem.details
