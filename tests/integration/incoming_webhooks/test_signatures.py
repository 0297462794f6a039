"""The verifiers accept what the senders' own libraries and published vectors produce, and nothing else."""

import time
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest
import standardwebhooks
import stripe
from django.utils.datastructures import CaseInsensitiveMapping

from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import OutboxMessage
from django_outbox.testing import Outbox
from django_outbox.webhooks.incoming import (
    GitHub,
    Shopify,
    StandardWebhooks,
    Stripe,
    WebhookRequest,
)
from django_outbox.webhooks.incoming.testing import post_webhook
from django_outbox.webhooks.models import ReceivedWebhook
from tests.integration.incoming_webhooks.conftest import OLD_SECRET, SECRET, SENDERS

pytestmark = pytest.mark.slow


BODY = '{"id": "evt_1",  "type": "invoice.paid", "name": "Zoë"}'


def post(client, sender, headers, body=BODY):
    return client.post(
        f"/{sender}/", body.encode(), "application/json", headers=headers
    ).status_code


def is_empty():
    return not OutboxMessage.objects.exists() and not ReceivedWebhook.objects.exists()


@pytest.mark.parametrize(
    ("verifier", "secret", "body", "headers"),
    [
        (  # from GitHub's "Validating webhook deliveries"
            GitHub,
            "It's a Secret to Everybody",
            b"Hello, World!",
            {
                "x-hub-signature-256": "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
            },
        ),
        (  # from Svix's "Verifying webhooks manually"
            StandardWebhooks,
            SECRET,
            b'{"test": 2432232314}',
            {
                "svix-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
                "svix-timestamp": "1614265330",
                "svix-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
            },
        ),
        (  # Shopify publishes no vector. This is test case 2 of RFC 4231, in base64.
            Shopify,
            "Jefe",
            b"what do ya want for nothing?",
            {"x-shopify-hmac-sha256": "W9zBRr9gdU5qBCQmCJV1x1oAPwidJzmDnexYuWTsOEM="},
        ),
    ],
)
def test_published_vectors(verifier, secret, body, headers):
    headers = CaseInsensitiveMapping(headers)
    assert verifier().is_signed(WebhookRequest(headers, body), secret)
    assert not verifier().is_signed(WebhookRequest(headers, body + b" "), secret)


@pytest.mark.parametrize("secret", [SECRET, OLD_SECRET])
def test_stripes_library_agrees_in_both_directions(client, handled, secret):
    header = stripe.WebhookSignature.generate_signature_header(BODY, secret)
    header = header.replace(",", ",v1=00,v0=11,secret=whsec_**,") + ",unknown"
    assert post(client, "stripe", {"Stripe-Signature": header}, BODY + " ") == 401
    assert post(client, "stripe", {"Stripe-Signature": header.replace("v1", "v0")}) == 401
    assert post(client, "stripe", {"Stripe-Signature": header}) == 200
    Outbox().drain()
    assert [(each.event_id, each.body) for each in handled] == [("evt_1", BODY)]
    ours = Stripe().sign(
        BODY.encode(), secret, event_id="", event_type="", timestamp=int(time.time())
    )
    assert stripe.WebhookSignature.verify_header(BODY, ours["Stripe-Signature"], secret, 300)


@pytest.mark.parametrize("prefix", ["webhook", "svix"])
def test_the_standard_webhooks_library_agrees(client, handled, prefix):
    now = datetime.now(UTC)
    signature = standardwebhooks.Webhook(OLD_SECRET).sign("msg_1", now, BODY)
    headers = {
        f"{prefix}-id": "msg_1",
        f"{prefix}-timestamp": str(int(now.timestamp())),
        f"{prefix}-signature": f"v1a,AAAA v1,AAAA {signature}",
    }
    assert post(client, "standard", {**headers, f"{prefix}-id": "msg_2"}) == 401
    assert post(client, "standard", headers) == 200
    Outbox().drain()
    assert [(each.event_id, each.event_type) for each in handled] == [("msg_1", "invoice.paid")]


def test_github_may_send_a_form(client, handled):
    body = urlencode({"payload": '{"action": "opened", "title": "a + b & ü"}'}).encode()
    headers = GitHub().sign(body, SECRET, event_id="1", event_type="issues", timestamp=0)
    form = "application/x-www-form-urlencoded"
    assert client.post("/github/", body, form, headers=headers).status_code == 200
    Outbox().drain()
    assert (handled[0].event_type, handled[0].payload["title"]) == ("issues.opened", "a + b & ü")


@pytest.mark.parametrize("sender", SENDERS)
def test_a_wrong_or_malformed_signature_stores_nothing(client, sender):
    assert post_webhook(client, f"/{sender}/", "a", secret="whsec_d3Jvbmc=").status_code == 401
    assert post(client, sender, {}) == 401
    names = ["Stripe-Signature", "X-Hub-Signature-256", "X-Shopify-Hmac-SHA256"]
    names += ["webhook-id", "webhook-timestamp", "webhook-signature"]
    for junk in (
        "",
        ",",
        "=",
        "t=",
        "t=x,v1=y",
        "t=1,v1=ü",
        f"t={'9' * 5000},v1=0",
        "v1,ü",
        "sha256=",
    ):
        assert post(client, sender, dict.fromkeys(names, junk)) == 401
    assert client.get(f"/{sender}/").status_code == 405
    assert is_empty()


@pytest.mark.parametrize("sender", ["stripe", "standard"])
@pytest.mark.parametrize("offset", [-600, 600])
def test_a_stale_signature_stores_nothing(client, configure, sender, offset):
    at = int(time.time()) + offset
    assert post_webhook(client, f"/{sender}/", "a", timestamp=at).status_code == 401
    assert is_empty()
    configure(TOLERANCE=3600)
    assert post_webhook(client, f"/{sender}/", "a", timestamp=at).status_code == 200


ACCOUNTS = {"acme": [f"{OLD_SECRET}-acme\r\n"], "beta": ["first", "second"], "new": []}


def secrets_of_account(request):
    name = request.resolver_match.kwargs["account"]
    return {name: ACCOUNTS[name]} if name in ACCOUNTS else None


def test_secrets_can_depend_on_the_request(client, configure):
    configure(SECRETS_FROM=f"{__name__}.secrets_of_account")
    secret = f"{OLD_SECRET}-acme"
    for name, status in {"beta": 401, "new": 401, "unknown": 401, "acme": 200}.items():
        assert post_webhook(client, f"/accounts/{name}/", "a", secret=secret).status_code == status


def test_each_account_has_its_own_event_ids(client, configure, handled):
    configure(SECRETS_FROM=lambda request: {7: ["seven"], **ACCOUNTS})
    answers = [
        post_webhook(client, "/stripe/", "a", event_id="1", secret=secret).content
        for secret in ("seven", "first", SECRET, "second", OLD_SECRET)
    ]
    assert answers == [*[b"stored"] * 3, *[b"duplicate"] * 2]
    Outbox().drain()
    assert [each.account for each in handled] == ["7", "beta", ""]


@pytest.mark.parametrize(
    "found", [["private"], {"": ["private"]}, {None: ["private"]}, {1: "private"}]
)
def test_secrets_without_an_account_are_a_mistake(client, configure, found):
    configure(SECRETS_FROM=lambda request: found)
    with pytest.raises(ImproperlyConfiguredOutbox, match="SECRETS_FROM") as raised:
        post_webhook(client, "/stripe/", "a", secret="private")
    assert "private" not in str(raised.value)
