"""The view gets along with middleware, with chunked bodies, and with the verifiers of a project."""

import io
import json

import pytest
from django.http import HttpResponse
from django.test import RequestFactory

from django_outbox.models import OutboxMessage
from django_outbox.webhooks.incoming import GitHub, Verifier, webhook_view
from tests.integration.incoming_webhooks.conftest import SECRET

pytestmark = pytest.mark.slow

BODY = b"payload=%7B%7D"
FORM = "application/x-www-form-urlencoded"
SIGNED = GitHub().sign(BODY, SECRET, event_id="1", event_type="push", timestamp=0)
view = webhook_view("github")


def signed_request(**extra):
    return RequestFactory().post("/", BODY, FORM, headers=SIGNED, **extra)


@pytest.mark.parametrize("before", [None, lambda request: (request.body, request.read())])
@pytest.mark.canary
def test_the_body_can_be_read_before_and_after_the_view(client, before):
    """This is also the canary for the private attributes in ``compat``."""
    request = signed_request()
    if before:
        before(request)
    assert view(request).status_code == 200
    assert (request.body, request.POST["payload"], request.read()) == (BODY, "{}", BODY)


def test_a_consumed_body_is_not_blamed_on_the_secret(client):
    request = signed_request()
    request.read()
    assert (view(request).status_code, request.body) == (400, b"")


@pytest.mark.parametrize(
    ("is_terminated", "limit", "status"), [(True, 100, 200), (True, 5, 413), (False, 100, 411)]
)
def test_a_chunked_body_is_read_if_the_server_passes_it_on(
    client, configure, is_terminated, limit, status
):
    configure(MAX_BYTES=limit)
    server = {"wsgi.input": io.BytesIO(BODY), "wsgi.input_terminated": is_terminated}
    request = signed_request(CONTENT_LENGTH="", HTTP_TRANSFER_ENCODING="chunked", **server)
    assert request.body == b""  # as a middleware sees it
    assert view(request).status_code == status


def test_a_verifier_that_ignores_the_url_needs_no_allowed_host(client):
    assert view(signed_request(HTTP_HOST="unknown.example")).status_code == 200


class InBody(Verifier):
    http_methods = ("GET", "POST")

    def is_signed(self, request, secret):
        return self.equal(secret, request.json["proof"]["token"])

    def timestamp(self, request):
        return request.json.get("at")

    def event_id(self, request):
        return request.json["id"].lower()

    def event_type(self, request):
        return "a"

    def answer_unsigned_handshake(self, request, secrets):
        if request.method == "GET" and any(self.equal(each, request.form["t"]) for each in secrets):
            return HttpResponse(request.url, content_type="text/plain")
        return None


@pytest.mark.parametrize(
    ("body", "status"),
    [
        *((each, 401) for each in ([], None, {"proof": None}, {"proof": {"token": 7}})),
        ({"proof": {"token": SECRET}, "at": 10**400, "id": "a"}, 401),
        ({"proof": {"token": SECRET}, "at": float("nan"), "id": "a"}, 401),
        ({"proof": {"token": SECRET}, "id": 7}, 400),
    ],
)
def test_an_odd_body_is_refused(client, configure, body, status):
    configure(VERIFIER=InBody)
    assert client.post("/github/", json.dumps(body), "application/json").status_code == status


def test_the_account_can_be_chosen_by_the_body(client, configure):
    configure(VERIFIER=InBody, SECRETS_FROM=lambda request: {json.loads(request.body)["id"]: ["s"]})
    for body, status in (([], 401), ({"id": "a", "proof": {"token": "s"}}, 200)):
        assert client.post("/github/", body, "application/json").status_code == status


def test_a_verifier_can_answer_an_unsigned_get_request(client, configure):
    assert client.get("/github/").status_code == 405
    configure(VERIFIER=InBody)
    path = f"/accounts/a%40b/?t={SECRET}"
    assert client.get(path, RAW_URI=path).text == f"http://testserver{path}"
    assert client.get("/github/?t=wrong").status_code == 401
    assert not OutboxMessage.objects.exists()
