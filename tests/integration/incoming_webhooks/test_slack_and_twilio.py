"""Requests that the libraries of Slack and Twilio have signed are received, also behind a proxy."""

import http.client
import json
import ssl
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from time import time
from urllib.parse import urlencode
from wsgiref.simple_server import make_server

import pytest
import trustme
from django import urls
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections
from django.http import QueryDict
from django.test import Client
from slack_sdk.signature import SignatureVerifier
from twilio.request_validator import RequestValidator

from django_outbox.models import OutboxMessage
from django_outbox.testing import Outbox
from django_outbox.webhooks.incoming import webhook_view
from django_outbox.webhooks.incoming.senders import read_sender
from django_outbox.webhooks.incoming.testing import post_webhook
from tests.integration.incoming_webhooks.conftest import PACKAGE, SECRET

pytestmark = pytest.mark.slow


FORM, JSON = "application/x-www-form-urlencoded", "application/json"
SMS = "MessageSid=SM1&SmsStatus=received&Body=Gr%C3%BC%C3%9Fe+%26+a%2Bb&To=&Media=b&Media=a"
MENTION = json.dumps(
    {"type": "event_callback", "event_id": "Ev1", "event": {"type": "app_mention"}}
)
twilio = RequestValidator(SECRET)
urlpatterns = [urls.path(f"{name}/", webhook_view(name)) for name in ("slack", "twilio")]


@pytest.fixture(autouse=True)
def senders(configure, settings):
    settings.ROOT_URLCONF = __name__
    settings.ALLOWED_HOSTS = ["testserver", "shop.example", "127.0.0.1"]
    for name in ("Slack", "Twilio"):
        entry = {"VERIFIER": f"{PACKAGE}.{name}", "SECRETS": [SECRET]}
        settings.OUTBOX_WEBHOOKS["INCOMING"][name.lower()] = entry
    return settings.OUTBOX_WEBHOOKS["INCOMING"]


def slack_headers(body, secret=SECRET, age=0):
    at = str(int(time()) - age)
    signature = SignatureVerifier(secret).generate_signature(timestamp=at, body=body)
    return {"X-Slack-Signature": signature, "X-Slack-Request-Timestamp": at}


def from_slack(client, body, content_type=JSON, **options):
    return client.post("/slack/", body, content_type, headers=slack_headers(body, **options))


def twilio_headers(url, body=""):
    return {"X-Twilio-Signature": twilio.compute_signature(url, QueryDict(body))}


def test_slack_events_commands_and_interactions_get_an_empty_answer(client, handled):
    command = urlencode({"token": "t", "command": "/order", "text": "ü=1", "trigger_id": "1.2"})
    click = urlencode({"payload": json.dumps({"type": "block_actions", "trigger_id": "3.4"})})
    for body, content_type in [(MENTION, JSON), (command, FORM), (click, FORM)] * 2:
        response = from_slack(client, body, content_type)
        assert (response.status_code, response.content) == (200, b"")
    Outbox().drain()
    assert [(each.event_type, each.event_id) for each in handled] == [
        ("app_mention", "Ev1"),
        ("command.order", "1.2"),
        ("block_actions", "3.4"),
    ]
    assert handled[1].payload["text"] == "ü=1"


def test_the_handshakes_of_slack_are_answered_and_not_stored(client):
    challenge = json.dumps({"type": "url_verification", "challenge": "abc"})
    assert from_slack(client, challenge).content == b"abc"
    assert from_slack(client, challenge, secret="wrong").status_code == 401
    assert from_slack(client, challenge, age=600).content == b"stale"
    assert client.post("/slack/", "ssl_check=1&token=t", FORM).status_code == 200
    assert client.post("/slack/", b"\xff", FORM).status_code == 401
    assert not OutboxMessage.objects.exists()


def test_each_status_of_a_twilio_message_is_one_event(client, handled):
    statuses = [f"MessageSid=SM2&MessageStatus={each}" for each in ("sent", "delivered")]
    for body in [SMS, *statuses] * 2:
        headers = twilio_headers("http://testserver/twilio/?a=%2F+b", body)
        response = client.post("/twilio/?a=%2F+b", body, FORM, headers=headers)
        assert (response["Content-Type"], response.content) == ("text/xml", b"<Response/>")
    Outbox().drain()
    types = ["message.received", "message.sent", "message.delivered"]
    assert [each.event_type for each in handled] == types
    assert (handled[0].payload["Body"], handled[0].payload["Media"]) == ("Grüße & a+b", ["b", "a"])


@pytest.mark.parametrize(
    ("verifier", "receipt"), [("Twilio", "READ"), ("TwilioMessaging", "message.read")]
)
def test_the_verifier_decides_the_type_of_a_whatsapp_receipt(
    client, handled, senders, verifier, receipt
):
    senders["twilio"]["VERIFIER"] = f"{PACKAGE}.{verifier}"
    for body in ("MessageStatus=read&EventType=READ", "EventType=onMessageAdded", SMS):
        client.post(
            "/twilio/", body, FORM, headers=twilio_headers("http://testserver/twilio/", body)
        )
    Outbox().drain()
    assert [each.event_type for each in handled] == [receipt, "onMessageAdded", "message.received"]


def test_twilio_can_send_a_query_or_json_and_sign_with_sha256(client, handled):
    path = f"/twilio/?{SMS}"
    assert client.get(path, headers=twilio_headers(f"http://testserver{path}")).status_code == 200
    path = f"/twilio/?bodySHA256={twilio.compute_hash('[1]')}"
    headers = {
        "X-Twilio-Signature": twilio.compute_signature(
            f"http://testserver{path}", {}, "HMAC_SHA256"
        ),
        "X-Twilio-Webhooks-Signature-Settings": "algorithm=HMAC_SHA256",
    }
    assert client.post(path, "[2]", JSON, headers=headers).status_code == 401
    assert client.post(path, "[1]", JSON, headers=headers).status_code == 200
    Outbox().drain()
    assert (handled[0].payload["MessageSid"], handled[1].payload) == ("SM1", [1])


@pytest.mark.parametrize(
    ("url", "body", "status"),
    [
        ("https://testserver/twilio/", SMS, 200),
        ("https://testserver:443/twilio/", SMS, 200),
        ("https://other.example/twilio/", SMS, 401),
        ("https://testserver/twilio/?a=1", SMS, 401),
        ("https://testserver/twilio/", f"{SMS}&From=1", 401),
        ("https://testserver/twilio/", "", 401),
    ],
)
def test_twilio_must_have_signed_this_url_and_form(client, caplog, url, body, status):
    response = client.post("/twilio/", SMS, FORM, headers=twilio_headers(url, body))
    assert (response.status_code, "BASE_URL" in caplog.text) == (status, status == 401)


def test_the_test_helper_signs_as_the_libraries_expect(client, handled):
    events = [("slack", "app_mention"), ("slack", "command.order"), ("twilio", "message.received")]
    for name, event_type in events:
        response = post_webhook(
            Client(headers={"Host": "shop.example"}), f"/{name}/", event_type, {"a": "ü"}
        )
        request = response.wsgi_request
        if name == "slack":
            assert SignatureVerifier(SECRET).is_valid_request(request.body, request.headers)
        else:
            signature = request.headers["X-Twilio-Signature"]
            assert twilio.validate(request.build_absolute_uri(), request.POST, signature)
    assert post_webhook(client, "/twilio/?a=1", "", [1]).status_code == 200
    Outbox().drain()
    assert [(each.sender, each.event_type, each.payload["a"]) for each in handled[:3]] == [
        (*each, "ü") for each in events
    ]


@pytest.mark.parametrize("url", ["shop.example", "https://a:b@shop.example", "https://a/?b", 1])
def test_an_invalid_base_url_is_reported(senders, url):
    senders["twilio"]["BASE_URL"] = url
    [(problem, _)] = read_sender("twilio")[1]
    assert "BASE_URL" in problem


@contextmanager
def serving(server):
    def serve():
        server.serve_forever(0.01)
        connections.close_all()

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    with server:
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("proxy", ["keeps the host", "sets forwarded headers", "hides the URL"])
def test_both_work_behind_a_proxy_that_ends_tls(client, settings, senders, proxy):
    prefix = "/hooks" if proxy == "hides the URL" else ""

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self):
            headers = dict(self.headers)
            if proxy != "keeps the host":
                headers |= {"X-Forwarded-Host": headers.pop("Host"), "X-Forwarded-Proto": "https"}
            body = self.rfile.read(int(headers["Content-Length"]))
            with closing(http.client.HTTPConnection("127.0.0.1", inner)) as upstream:
                upstream.request("POST", self.path.removeprefix(prefix), body, headers)
                self.send_response(upstream.getresponse().status)
            self.end_headers()

    def post(path, body, headers):
        with closing(http.client.HTTPSConnection("127.0.0.1", outer, context=trusting)) as caller:
            caller.request("POST", prefix + path, body, {"Host": "shop.example", **headers})
            return caller.getresponse().status

    if proxy == "sets forwarded headers":
        settings.SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
        settings.USE_X_FORWARDED_HOST = True
    elif proxy == "hides the URL":
        senders["twilio"]["BASE_URL"] = "https://shop.example/hooks/"
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(trusting)
    front = HTTPServer(("127.0.0.1", 0), Proxy)
    front.socket = tls.wrap_socket(front.socket, server_side=True)
    back = make_server("127.0.0.1", 0, WSGIHandler())
    with serving(back) as inner, serving(front) as outer:
        signed = twilio_headers(f"https://shop.example{prefix}/twilio/?shop=1", SMS)
        assert post("/twilio/?shop=1", SMS, signed) == 200
        assert post("/twilio/?shop=2", SMS, signed) == 401
        assert post("/slack/", MENTION, slack_headers(MENTION)) == 200
    assert OutboxMessage.objects.count() == 2
