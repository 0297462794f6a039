"""Limits, order and recovery, with several senders."""

import threading
from itertools import pairwise

import pytest
from django.core.management import call_command
from django.db import connection
from django.test import override_settings
from django.utils import timezone

from django_outbox import webhooks
from django_outbox.models import Delivery, Destination
from django_outbox.relay.loop import Relay
from django_outbox.webhooks.models import Attempt, Endpoint
from django_outbox.webhooks.outgoing import sender
from tests.support.children import Child
from tests.support.databases import on_every_database
from tests.support.threads import wait_until
from tests.support.webhooks import LOOPBACK, place, send, senders

pytestmark = pytest.mark.slow


def wait_until_done():
    wait_until(lambda: not Delivery.objects.open().exists(), "everything is delivered")


@pytest.mark.slow
@on_every_database
def test_the_concurrency_limit_holds_across_senders(endpoint, receiver):
    is_full = threading.Event()

    def answer(request, out):
        if receiver.at_once["/"] == 3:
            is_full.set()
        is_full.wait(60 if len(receiver.requests) > 2 else 0)
        return 200

    receiver.answers["/"] = answer
    endpoint(max_concurrency=3)
    for n in range(60):
        place(n=n)
    Relay().drain()
    with senders(3):
        wait_until_done()
    assert receiver.most_at_once["/"] == 3
    assert sorted(each.data["n"] for each in receiver.requests) == list(range(60))


def test_the_rate_limit_holds_across_senders_and_turns(endpoint):
    made = endpoint(rate_limit=20)
    with senders(2):
        for _ in range(3):
            place(), place(), Relay().drain()
            wait_until_done()
    times = made.attempts.order_by("started_at").values_list("started_at", flat=True)
    # A busy machine delays a request after its slot was taken, so only the total is certain.
    assert (times[5] - times[1]).total_seconds() >= 3 / 20


def test_a_slow_rate_limit_frees_the_sender(endpoint):
    endpoint(rate_limit=1 / 600), place(), place()
    assert (send(), send()) == (1, 0)
    assert Destination.objects.get().lease_token is None


@on_every_database
def test_an_ordered_endpoint_gets_each_aggregate_in_order_despite_failures(
    endpoint, receiver, configure
):
    configure(RETRY_DELAYS=[0.02])

    def answer(request, out):
        n = request.data["n"]
        is_first = [each.data["n"] for each in receiver.requests].count(n) == 1
        return 500 if n == 4 or (is_first and n % 3 == 0) else 200

    receiver.answers["/"] = answer
    endpoint(ordered=True)
    for n in range(12):
        place(n=n, aggregate=("order", str(n % 2)))
    Relay().drain()
    with senders(2):
        wait_until_done()
    for aggregate in (0, 1):
        seen = [each.data["n"] for each in receiver.requests if each.data["n"] % 2 == aggregate]
        assert all(one <= other for one, other in pairwise(seen))
        assert len(set(seen)) == 6
    assert Delivery.objects.dead().count() == 1


def test_without_order_a_failure_blocks_nothing(endpoint, receiver):
    receiver.answers["/"] = 500
    endpoint(), place(aggregate=("order", "1")), place(aggregate=("order", "1"))
    assert send() == 2


@pytest.mark.slow
def test_a_running_sender_notices_a_pause_and_a_new_url(endpoint, receiver):
    made = endpoint(rate_limit=10)
    for n in range(100):
        place(n=n)
    Relay().drain()
    with senders():
        wait_until(lambda: receiver.requests, "sending has begun")
        webhooks.pause_endpoint(made)
        wait_until(lambda: Destination.objects.get().lease_token is None, "the sender lets go")
        before = len(receiver.requests)
        assert Delivery.objects.due().count() == 100 - before > 0
        webhooks.update_endpoint(made, url=receiver.url("/new"), rate_limit=None)
        webhooks.resume_endpoint(made)
        wait_until_done()
    assert len(receiver.at("/new")) == 100 - before


def test_an_endpoint_can_be_deleted_during_a_request(endpoint, receiver):
    receiver.answers["/"] = lambda request, out: receiver.hang(request, out) and 500
    made, _ = endpoint(), endpoint("/other", owner="b")
    place(), place(), Relay().drain()
    with senders():
        wait_until(lambda: receiver.requests, "sending has begun")
        webhooks.delete_endpoint(made)
        receiver.released.set()
        place("b"), Relay().drain()
        wait_until(lambda: receiver.at("/other"), "the sender goes on")
    assert Delivery.objects.count() == Endpoint.objects.count() == 1


def test_results_outlast_a_database_outage(endpoint, receiver, monkeypatch):
    record, failures = sender.record, [1, 2]

    def unreliable(store, *args):
        if failures and failures.pop():
            store.database.connection.ensure_connection()
            store.database.connection.connection.close()
        return record(store, *args)

    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no connection to lose")
    monkeypatch.setattr(sender, "record", unreliable)
    endpoint(), place(), place(), send()
    assert failures == []
    assert len(receiver.requests) == Attempt.objects.count() == Delivery.objects.done().count() == 2


def send_forever(say):
    with override_settings(OUTBOX_WEBHOOKS=LOOPBACK):
        call_command("outbox_webhooks", skip_checks=True)


@pytest.mark.thorough
def test_another_sender_takes_over_from_one_that_was_killed(endpoint, receiver):
    receiver.answers["/"] = receiver.hang
    endpoint()
    ids = {str(place()) for _ in range(3)}
    Relay().drain()
    with Child(send_forever) as child:
        wait_until(lambda: receiver.requests, "the child sends")
        child.kill()
    receiver.released.set()
    assert send() == 0

    for model in (Destination, Delivery):
        model.objects.exclude(lease_token=None).update(lease_expires_at=timezone.now())

    assert send() == 3
    assert {each.headers["webhook-id"] for each in receiver.requests} == ids


def test_the_command_sends_what_is_due(endpoint, receiver, tmp_path):
    endpoint(), place(), Relay().drain()
    call_command("outbox_webhooks", "--once", "--liveness-file", tmp_path / "alive", verbosity=0)
    assert len(receiver.requests) == 1
    assert not (tmp_path / "alive").exists()


def test_one_process_can_relay_and_send(endpoint, receiver):
    endpoint(), place()
    call_command("outbox_consume", "--relay", "--once", verbosity=0)
    assert len(receiver.requests) == 1
