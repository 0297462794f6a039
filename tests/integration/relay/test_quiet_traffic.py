"""A relay that is woken for each single message."""

from contextlib import closing, contextmanager
from math import inf

import pytest

from django_outbox.publishers.base import Outcome
from django_outbox.relay import policy, process
from django_outbox.relay.claim import MessageClaimer
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import ScriptedPublisher
from tests.integration.relay.relays import enqueued, relay_to, rows
from tests.support.databases import on_postgresql
from tests.support.threads import Worker, elsewhere, wait_until

pytestmark = on_postgresql


@pytest.fixture(autouse=True)
def never_busy(monkeypatch, outbox_settings):
    """Keep the relay listening on a slow machine, and keep it from finding anything by polling."""
    monkeypatch.setattr(process, "_LONG_WORK", inf)
    monkeypatch.setattr(process, "_BUSY_WITHIN", 0)
    monkeypatch.setattr(policy, "SLOW_CLAIM", inf)
    outbox_settings(POLL_INTERVAL=(600, 600))


@contextmanager
def relaying(publisher):
    with closing(StopFlag()) as stop:
        worker = Worker(relay_to(publisher).run, stop)
        try:
            yield
        finally:
            stop.set()
            worker.result()


def wait_for_published(count):
    wait_until(lambda: rows().published().count() == count, f"{count} are published")


def test_a_message_needs_only_one_claim(database, monkeypatch):
    claims = []
    claim = MessageClaimer.claim
    monkeypatch.setattr(MessageClaimer, "claim", lambda *it: claims.append(1) or claim(*it))
    with relaying(ScriptedPublisher()):
        for count in range(1, 21):
            enqueued()
            wait_for_published(count)
    assert len(claims) < 30


def test_a_message_that_is_committed_while_the_relay_works_is_not_left_waiting(database):
    def enqueue_next(message):
        if rows().count() < 6:
            elsewhere(enqueued)
        return Outcome.CONFIRMED

    with relaying(ScriptedPublisher(enqueue_next)):
        enqueued()
        wait_for_published(6)
