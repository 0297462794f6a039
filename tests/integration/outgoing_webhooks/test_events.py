"""The list of an endpoint's events, and what ends the wait of those that have not been delivered."""

import pytest
from django.core.exceptions import ValidationError
from django.db import transaction

from django_outbox import webhooks
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.threads import wait_until
from tests.support.webhooks import place, send, senders

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("long_delays")]


@pytest.fixture
def long_delays(configure):
    configure(RETRY_DELAYS=[3600, 3600])


def listed(made):
    return [(each.status, each.attempts, each.error) for each in webhooks.events_of(made)]


@on_every_database
def test_each_event_has_a_status(endpoint, receiver):
    made, _ = endpoint(), endpoint("/other", owner="b")
    place(), place("b"), send()
    webhooks.disable_endpoint(made), place(), send(), webhooks.resume_endpoint(made)
    receiver.answers["/"] = 500
    failed, _ = place(), send()
    place(), Relay().drain()
    assert listed(made) == [
        ("waiting", 0, ""),
        ("retrying", 1, "HTTP 500"),
        ("missed", 0, "the endpoint was disabled"),
        ("delivered", 1, ""),
    ]
    retrying = webhooks.events_of(made).get(status="retrying")
    assert retrying.message_id == failed
    assert (retrying.next_attempt_at - retrying.created_at).total_seconds() >= 3600
    assert webhooks.events_of(made).filter(next_attempt_at=None).count() == 3


@on_every_database
def test_retry_now_ends_the_waits_of_one_endpoint(endpoint, receiver):
    made, _ = endpoint(), endpoint()
    receiver.answers["/"] = (503, {"Retry-After": "3600"}, b"")
    place(), send()
    receiver.answers.clear()
    assert (send(), webhooks.retry_now(made), send()) == (0, 1, 1)
    assert listed(made) == [("delivered", 2, "")]
    assert webhooks.retry_now(made) == 0
    webhooks.disable_endpoint(made)
    with pytest.raises(ValidationError):
        webhooks.retry_now(made)


def test_only_a_different_url_retries_at_once(endpoint, receiver):
    made, receiver.answers["/wrong"] = endpoint("/wrong"), 404
    place(), send()
    webhooks.update_endpoint(made, url=made.url, description="unchanged")
    assert send() == 0
    with transaction.atomic():
        webhooks.update_endpoint(made, url=receiver.url("/right"))
    assert (send(), len(receiver.at("/right"))) == (1, 1)


@pytest.mark.parametrize(
    ("limit", "sent"), [(None, 2), (1 / 1800, 1), (1 / 3600, 0), (1 / 7200, 0)]
)
def test_a_higher_rate_limit_ends_the_wait(endpoint, limit, sent):
    made = endpoint(rate_limit=1 / 3600)
    place(), place(), place()
    assert send() == 1
    webhooks.update_endpoint(made, rate_limit=limit)
    assert send() == sent


def test_a_410_from_the_previous_url_does_not_end_the_event(endpoint, receiver):
    def answer(request, out):
        receiver.hang(request, out)
        return 410

    made, receiver.answers["/"] = endpoint(), answer
    place(), Relay().drain()
    with senders():
        wait_until(lambda: receiver.requests, "the request has started")
        webhooks.update_endpoint(made, url=receiver.url("/right"))
        receiver.released.set()
        ended = webhooks.events_of(made).filter(status__in=["delivered", "missed"])
        wait_until(ended.exists, "the event has ended")
    assert listed(made) == [("delivered", 2, "")]


@pytest.mark.parametrize("corrects_url", [False, True])
def test_a_change_during_a_request_ends_the_wait_too(endpoint, receiver, corrects_url):
    def answer(request, out):
        receiver.hang(request, out)
        return (503, {"Retry-After": "3600"}, b"") if corrects_url else 200

    made, receiver.answers["/"] = endpoint(rate_limit=None if corrects_url else 1 / 3600), answer
    place(), place(), Relay().drain()
    with senders():
        wait_until(lambda: receiver.requests, "the first request has started")
        change = {"url": receiver.url("/right")} if corrects_url else {"rate_limit": None}
        webhooks.update_endpoint(made, **change)
        receiver.released.set()
        delivered = webhooks.events_of(made).filter(status="delivered")
        wait_until(lambda: delivered.count() == 2, "both events are delivered")
