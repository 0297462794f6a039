"""What happens when an endpoint answers badly, slowly or not at all."""

import socket
import ssl
import threading
from contextlib import closing
from datetime import timedelta

import pytest
import trustme
from django.utils import timezone

from django_outbox import webhooks
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import Delivery, Destination, OutboxMessage
from django_outbox.relay.loop import Relay
from django_outbox.webhooks.models import Attempt, Endpoint
from tests.support.databases import on_every_database
from tests.support.threads import wait_until
from tests.support.webhook_receiver import Receiver
from tests.support.webhooks import place, send, senders

pytestmark = pytest.mark.slow


def retry_now():
    Delivery.objects.update(available_at=timezone.now() - timedelta(seconds=1))
    Destination.objects.update(not_before=None)
    return send()


def has_failed_for(**duration):
    Endpoint.objects.update(failing_since=timezone.now() - timedelta(**duration))


def health_events():
    events = OutboxMessage.objects.filter(topic__startswith="webhook-endpoint.").order_by("id")
    return [each.topic.split(".")[1] for each in events]


def errors():
    return list(Attempt.objects.order_by("endpoint_id", "id").values_list("error", flat=True))


@pytest.mark.slow
@on_every_database
def test_retries_follow_the_schedule_under_one_id_and_then_end(endpoint, receiver, configure):
    configure(RETRY_DELAYS=[timedelta(hours=1), timedelta(days=2)])
    receiver.answers["/"] = 404
    endpoint(), place()
    for delay in timedelta(hours=1), timedelta(days=2):
        assert retry_now() == 1
        delivery = Delivery.objects.get()
        waits = delivery.available_at - delivery.last_attempted_at
        assert delay <= waits <= delay * 1.1 + timedelta(minutes=1)
        assert Destination.objects.get().due_at == delivery.available_at
        assert send() == 0

    assert (retry_now(), retry_now()) == (1, 0)

    delivery = Delivery.objects.get()
    assert (delivery.status, delivery.attempts, delivery.last_error) == ("dead", 3, "HTTP 404")
    assert len({each.headers["webhook-id"] for each in receiver.requests}) == 1


def test_retry_after_holds_back_the_whole_endpoint_within_bounds(endpoint, receiver, configure):
    configure(MAX_RETRY_AFTER=600)
    receiver.answers["/"] = (429, {"Retry-After": "9" * 50}, b"")
    endpoint(), place(), place()

    assert send() == 1

    waits = Destination.objects.get().not_before - Attempt.objects.get().started_at
    assert timedelta(seconds=599) < waits < timedelta(seconds=700)
    place()
    assert send() == 0
    assert sorted(Delivery.objects.values_list("attempts", flat=True)) == [0, 0, 1]


def test_a_refused_event_does_not_hold_back_the_others(endpoint, receiver):
    receiver.answers["/"] = lambda request, out: 400 if request.data["n"] == 0 else 200
    endpoint(), place(n=0), place(n=1)
    assert send() == 2
    assert Endpoint.objects.get().failures == 0


@pytest.mark.slow
@on_every_database
def test_410_disables_and_what_was_missed_can_be_replayed_by_period(endpoint, receiver):
    made, receiver.answers["/"] = endpoint(ordered=True), 410
    ids = [place(n=n, aggregate=("order", "1")) for n in range(3)]
    assert send() == 1
    ids.append(place(n=3))
    assert send() == 0
    made.refresh_from_db()
    assert (made.state, made.disabled_reason) == ("disabled", "gone")
    assert health_events() == ["disabled"]
    assert Delivery.objects.dead().count() == 4

    del receiver.answers["/"], receiver.requests[:]
    webhooks.resume_endpoint(made)
    assert send() == 0
    now = timezone.now()
    for message_id, days in zip(ids, (9, 5, 4, 1), strict=True):
        Delivery.objects.filter(message_id=message_id).update(created_at=now - timedelta(days))
    assert webhooks.replay_events(made, since=now - timedelta(6), until=now - timedelta(2)) == 2
    send()
    assert [each.data["n"] for each in receiver.requests] == [1, 2]
    assert health_events() == ["disabled", "recovered"]
    assert webhooks.replay_events(made) == 2
    assert send() == 2
    assert webhooks.replay_events(made, include_delivered=True) == 4


@pytest.mark.slow
def test_failing_and_recovery_are_each_announced_once(endpoint, receiver):
    made, receiver.answers["/"] = endpoint(), 500
    place(), send()
    assert health_events() == []
    has_failed_for(minutes=6)
    retry_now(), retry_now()
    assert health_events() == ["failing"]
    payload = OutboxMessage.objects.get(topic="webhook-endpoint.failing").payload
    assert (payload["endpoint_id"], payload["owner"]) == (made.pk, "a")

    receiver.answers["/"] = 204
    retry_now(), place(), send()

    assert health_events() == ["failing", "recovered"]
    assert not OutboxMessage.objects.pending().exists()
    made.refresh_from_db()
    assert (made.failures, made.failing_since, made.is_failing) == (0, None, False)


@pytest.mark.parametrize("is_routed", [True, False])
def test_days_without_success_disable(endpoint, receiver, outbox_settings, is_routed):
    outbox_settings(REQUIRE_EVENT_TYPES=True, ROUTES=[("#" if is_routed else "order.*", {})])
    made, receiver.answers["/"] = endpoint(), 500
    place(), send(), has_failed_for(days=5, minutes=1), retry_now()
    made.refresh_from_db()
    assert (made.state, made.disabled_reason) == ("disabled", "failing")
    assert health_events() == ["disabled"] * is_routed
    assert Delivery.objects.get().status == "dead"


def test_a_redirect_is_a_failure_and_is_not_followed(endpoint, receiver):
    for status in (302, 307):
        receiver.answers[f"/{status}"] = (status, {"Location": receiver.url("/other")}, b"")
        endpoint(f"/{status}")
    place(), send()
    assert (errors(), receiver.at("/other")) == (["redirect"] * 2, [])


@pytest.mark.slow
def test_one_deadline_covers_the_request_and_an_answer_is_read_in_part(
    endpoint, receiver, configure
):
    configure(TIMEOUT=1)

    def forever(start, piece, pause):
        def answer(request, out):
            out.write(start)
            while not receiver.released.wait(pause):
                out.write(piece)

        return answer

    long = b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n"
    receiver.answers = {
        "/silent": receiver.hang,
        "/headers": forever(b"HTTP/1.1 200 OK\r\nX: ", b"x", 0.05),
        "/body": forever(long, b"x", 0.05),
        "/endless": forever(long, b"x" * 65536, 0),
        "/garbage": lambda request, out: out.write(b"220 mail\r\n\r\n") and None,
        "/closed": lambda request, out: None,
    }
    for path in receiver.answers:
        endpoint(path)
    place()
    Relay().drain()
    with senders():
        wait_until(lambda: Attempt.objects.count() >= 6, "every request has ended")

    first = Attempt.objects.filter(number=1).order_by("endpoint_id")
    assert [each.error for each in first] == [
        "timeout",
        "",
        "",
        "",
        "protocol",
        "connection",
    ]


def test_endpoints_that_do_not_answer_delay_no_other(endpoint, receiver, configure):
    configure(TIMEOUT=120, CONCURRENCY=8)
    for number in range(6):
        receiver.answers[f"/{number}"] = receiver.hang
        endpoint(f"/{number}")
    endpoint("/fine")
    for n in range(30):
        place(n=n)
    Relay().drain()
    with senders():
        wait_until(lambda: len(receiver.at("/fine")) == 30, "the healthy endpoint has everything")
        assert [receiver.most_at_once[f"/{number}"] for number in range(6)] == [1] * 6
        receiver.released.set()


def test_failing_endpoints_get_half_of_a_sender(endpoint, receiver, configure):
    configure(TIMEOUT=120, CONCURRENCY=4)
    receiver.answers["/dead"] = receiver.hang
    for _ in range(6):
        endpoint("/dead")
    Endpoint.objects.update(failures=3)
    endpoint("/fine", owner="b"), place("a"), Relay().drain(), place("b"), Relay().drain()
    with senders():
        wait_until(lambda: len(receiver.requests) >= 3, "the healthy endpoint is served")
        assert sorted(each.path for each in receiver.requests) == ["/dead", "/dead", "/fine"]
        receiver.released.set()


def test_a_slow_name_server_delays_no_other_endpoint(endpoint, receiver, configure, monkeypatch):
    configure(TIMEOUT=120)
    resolve, answers = socket.getaddrinfo, threading.Event()

    def slowly(host, *args, **kwargs):
        if host == "slow.test":
            answers.wait(120)
        return resolve(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    for host in ["slow.test"] * 33 + ["hooks.test"]:
        webhooks.create_endpoint(owner=host, url=receiver.url(host=host), topics=["#"])
    place("slow.test"), Relay().drain(), place("hooks.test"), Relay().drain()
    with senders():
        try:
            wait_until(lambda: receiver.requests, "the healthy endpoint is served")
        finally:
            answers.set()
    assert set(errors()) == {"dns", ""}


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "hooks.test"])
def test_loopback_is_refused_however_it_is_named(database, receiver, configure, host):
    webhooks.create_endpoint(owner="a", url=receiver.url(host=host), topics=["#"])
    configure(ALLOWED_NETWORKS=[])
    place(), send()
    assert (errors(), receiver.connections) == (["not_allowed"], 0)


def test_https_verifies_the_certificate(database, configure, tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("hooks.test").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    configure(ALLOW_HTTP=False)
    with closing(Receiver(context)) as server:
        for host in ("hooks.test", "127.0.0.1"):
            webhooks.create_endpoint(owner="a", url=server.url(host=host), topics=["#"])
        place(), send()
        configure(CA_FILE=tmp_path / "ca.pem")
        retry_now()
    assert errors() == ["tls", "", "tls", "tls"]


@pytest.mark.parametrize("content", [None, "no certificate"])
def test_a_sender_does_not_start_with_an_unusable_ca_file(database, configure, tmp_path, content):
    if content:
        (tmp_path / "ca.pem").write_text(content)
    configure(CA_FILE=tmp_path / "ca.pem")
    with pytest.raises(ImproperlyConfiguredOutbox, match="CA_FILE"):
        send()


def test_only_the_configured_proxy_is_used(database, receiver, configure, monkeypatch):
    with closing(Receiver()) as proxy:
        monkeypatch.setenv("http_proxy", proxy.url(""))
        monkeypatch.setenv("no_proxy", "")
        url = receiver.url(host="hooks.test")
        webhooks.create_endpoint(owner="a", url=url, topics=["#"])
        place(), send()
        assert (len(receiver.requests), proxy.requests) == (1, [])

        configure(PROXY=proxy.url(""), ALLOWED_NETWORKS=[])
        tunnel = f"hooks.test:{receiver.server_port}"
        proxy.answers[tunnel] = 403
        webhooks.create_endpoint(owner="a", url=f"https://{tunnel}/", topics=["#"])
        place(), send()
        assert {each.path for each in proxy.requests} == {url, tunnel}
    assert (len(receiver.requests), errors()) == (1, ["", "", "proxy"])
