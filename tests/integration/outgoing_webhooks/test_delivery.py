"""Who receives an event, and what the request contains."""

import json
import time
from datetime import timedelta
from uuid import uuid4

import sentry_sdk
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from sentry_sdk.integrations.aiohttp import AioHttpIntegration
from standardwebhooks import Webhook, WebhookVerificationError

from django_outbox import enqueue, webhooks
from django_outbox.encryption.erasure.erasing import erase
from django_outbox.event_types.registry import event_type, find_event_type
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from django_outbox.webhooks.models import Attempt, DeclaredEvent
from django_outbox.webhooks.outgoing.publisher import store_declarations
from tests.integration.erasure.conftest import rings
from tests.support.databases import on_every_database
from tests.support.webhooks import OUTBOX, place, send

__all__ = ["rings"]

PERSON = {
    "account": "a",
    "email": "zoë@example.com",
    "phones": ["1", "2"],
    "people": [{"name": "Zoë", "role": "buyer"}],
}


def add_person():
    with transaction.atomic():
        return enqueue("person.added", PERSON)


def verifies(secret, request):
    try:
        Webhook(secret).verify(request.body, request.headers)
    except WebhookVerificationError:
        return False
    return True


@on_every_database
def test_a_request_follows_standard_webhooks_and_is_logged(endpoint, receiver):
    made = endpoint("/hook?token=a%2Fb%7E")
    message_id = place(n="ü", aggregate=("order", "7"), sequence=3)

    assert send() == 1

    [request] = receiver.requests
    body = Webhook(made.secret).verify(request.body, request.headers)
    created = OutboxMessage.objects.get().created_at
    assert body == {
        "id": str(message_id),
        "type": "order.placed",
        "timestamp": created.isoformat().replace("+00:00", "Z"),
        "version": 1,
        "sequence": 3,
        "data": {"account": "a", "n": "ü"},
    }
    assert (request.path, request.headers["webhook-id"]) == (
        "/hook?token=a%2Fb%7E",
        str(message_id),
    )
    attempt = made.attempts.get()
    assert (attempt.message_id, attempt.number, attempt.status_code) == (message_id, 1, 200)
    assert (attempt.error, attempt.response) == ("", None)
    assert abs(attempt.started_at - created) < timedelta(minutes=10)
    assert Delivery.objects.get().status == "done"
    assert send() == 0


@on_every_database
def test_an_event_reaches_only_the_subscribed_endpoints_of_its_owner(endpoint, receiver):
    uid = uuid4()
    endpoint("/all"), endpoint("/paid", topics=["order.paid"])
    for path, owner in {"/A": "A", "/space": "a ", "/7": 7, "/uid": uid, "/True": "True"}.items():
        endpoint(path, owner=owner)
    for n, account in enumerate(
        ["a", 7, uid, None, "", True, ["a"], {"a": 1}, 7.0, "a\u00e9" * 200]
    ):
        place(account, n)
    place("a", 20, "order.paid")
    place("a", 21, "order.audited")
    with transaction.atomic():
        enqueue("untyped", {"account": "a", "n": 22})
        with transaction.atomic():
            place("a", 23)
            transaction.set_rollback(True)

    send()

    received = sorted((each.path, each.data["n"]) for each in receiver.requests)
    assert received == [("/7", 1), ("/all", 0), ("/all", 20), ("/paid", 20), ("/uid", 2)]
    waiting = OutboxMessage.objects.pending().exclude(unroutable_since=None)
    assert {each.topic for each in waiting} == {"order.audited", "untyped"}


def test_events_without_opt_in_can_be_dropped(endpoint, outbox_settings):
    options = {**OUTBOX["PUBLISHERS"]["default"], "WITHOUT_OPT_IN": "confirm"}
    outbox_settings(PUBLISHERS={"default": options})
    endpoint(), place(topic="order.audited")
    assert (send(), OutboxMessage.objects.get().status) == (0, "published")


def test_a_route_can_name_webhooks_beside_a_broker(endpoint, outbox_settings):
    broker = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
    outbox_settings(
        PUBLISHERS={"broker": broker, "hooks": OUTBOX["PUBLISHERS"]["default"]},
        ROUTES=[("#", {"publisher": ["broker", "hooks"]})],
    )
    endpoint(), place(), place(topic="order.audited")
    assert (send(), len(locmem.outbox)) == (1, 2)


def test_enqueue_stays_one_insert(endpoint):
    endpoint()
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        enqueue("order.placed", {"account": "a"})
    assert len(queries) == 1


def test_a_repeated_fan_out_sends_nothing_twice(endpoint):
    endpoint(), place()
    assert send() == 1
    OutboxMessage.objects.update(status="pending", published_at=None)
    assert send() == 0


def test_an_older_relay_leaves_an_event_type_that_it_does_not_know(endpoint):
    DeclaredEvent.objects.create(topic="order.audited", version=1)
    place(topic="order.audited")
    Relay().drain()
    message = OutboxMessage.objects.get()
    assert (message.status, message.unroutable_since) == ("pending", None)

    store_declarations(using="default")
    stored = set(DeclaredEvent.objects.values_list("topic", flat=True))
    assert stored == {"order.placed", "order.paid", "person.added"}


def test_no_header_trace_or_cookie_leaves_the_project(endpoint, receiver):
    endpoint(max_concurrency=1)
    receiver.answers["/"] = (200, {"Set-Cookie": "seen=1"}, b"")
    headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "internal": "private-value"}
    for _ in range(2):
        place(headers=headers, correlation_id="private-value", aggregate=("t", "private-value"))
    client = sentry_sdk.Client(
        dsn="http://key@127.0.0.1/1",
        transport=type("Nowhere", (sentry_sdk.Transport,), {"capture_envelope": lambda *_: None}),
        default_integrations=False,
        integrations=[AioHttpIntegration()],
    )
    sentry_sdk.get_global_scope().set_client(client)
    try:
        assert send() == 2
    finally:
        sentry_sdk.get_global_scope().set_client(None)
        client.close()

    request = receiver.requests[1]
    assert set(request.headers) == {
        *("host", "accept", "accept-encoding", "content-type", "content-length", "user-agent"),
        *("webhook-id", "webhook-timestamp", "webhook-signature"),
    }
    assert b"private-value" not in request.body


def test_personal_fields_are_sent_only_where_they_are_granted(endpoint, receiver):
    endpoint("/none"), endpoint("/all", personal_fields=["*"])
    endpoint("/some", personal_fields=["/people/*/name", "/phones/1"])
    add_person()

    send()

    bare = {"account": "a", "phones": [None, None], "people": [{"role": "buyer"}]}
    assert {each.path: each.data for each in receiver.requests} == {
        "/none": bare,
        "/all": PERSON,
        "/some": {**bare, "phones": [None, "2"], "people": PERSON["people"]},
    }


def test_a_revoked_grant_applies_to_waiting_events(endpoint, receiver):
    made = endpoint(personal_fields=["*"])
    add_person()
    Relay().drain()
    webhooks.update_endpoint(made, personal_fields=[])
    send()
    assert "email" not in receiver.requests[0].data


def test_the_fields_of_an_erased_person_are_sent_as_null(endpoint, receiver, rings):
    definition = find_event_type("person.added", 1).definition
    event_type("person.added", subject=("customer", "/account"))(definition)
    endpoint(personal_fields=["/email"])
    add_person(), send()
    add_person(), erase("customer:a"), send()
    assert [each.data["email"] for each in receiver.requests] == [PERSON["email"], None]


def test_a_corrupt_field_or_a_missing_message_stops_no_other_event(endpoint, receiver):
    endpoint(personal_fields=["*"])
    first, second, gone = add_person(), add_person(), place()
    Relay().drain()
    OutboxMessage.objects.filter(pk=first.pk).update(payload=second.payload)
    OutboxMessage.objects.filter(message_id=gone).delete()

    assert send() == 1

    assert receiver.requests[0].headers["webhook-id"] == str(second.message_id)
    assert Delivery.objects.dead().count() == 2


def test_an_endpoint_that_cannot_be_decrypted_stops_no_other(endpoint, receiver):
    broken, _ = endpoint("/broken"), endpoint("/fine")
    with connection.cursor() as cursor:
        table = broken._meta.db_table
        cursor.execute(f"UPDATE {table} SET url = secret WHERE destination_id = %s", [broken.pk])
    place()
    send()
    assert [each.path for each in receiver.requests] == ["/fine"]
    assert Delivery.objects.open().get().attempts == 0


def test_both_secrets_sign_during_the_overlap(endpoint, receiver, monkeypatch):
    made = endpoint()
    first = made.secret
    second = webhooks.rotate_secret(made, overlap=timedelta(seconds=100))
    place(), send()
    now = time.time
    with monkeypatch.context() as later:
        later.setattr(time, "time", lambda: now() + 101)
        place(), send()
    third = webhooks.rotate_secret(made, overlap=timedelta(0))
    place(), send()

    accepted = [[verifies(s, each) for s in (first, second, third)] for each in receiver.requests]
    assert accepted == [[True, True, False], [False, True, False], [False, False, True]]


def test_the_start_of_an_answer_can_be_kept_encrypted(endpoint, receiver, configure):
    configure(RESPONSE_BYTES=14)
    receiver.answers["/"] = (500, {}, b"echo-reply\x00\xff: personal")
    endpoint(), place(), send()
    assert Attempt.objects.get().response == "echo-reply\ufffd\ufffd: "
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT response FROM {Attempt._meta.db_table}")
        assert "echo-reply" not in json.dumps(cursor.fetchall())
