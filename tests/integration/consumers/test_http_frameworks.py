"""@idempotent_request works, or says where it belongs, wherever it is put in a view."""

import pytest
from django.db import connections
from django.test import Client
from django.test.client import encode_multipart

from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.idempotency.reservation import REPLAYED
from django_outbox.models import StoredResponse
from tests.testapp.models import LedgerEntry

pytestmark = [
    pytest.mark.slow,
    pytest.mark.urls("tests.support.idempotent_apis"),
    pytest.mark.usefixtures("database"),
]


def post(url, item="tea", **headers):
    headers = {"Idempotency-Key": "key", **headers}
    return Client().post(url, {"item": item}, content_type="application/json", headers=headers)


def assert_handled_once(url):
    first, second = post(url), post(url)
    assert first.json()["item"] == "tea"
    assert (second.status_code, second.content) == (first.status_code, first.content)
    assert second["Content-Type"] == first["Content-Type"]
    assert second[REPLAYED] == "true"
    assert post(url, "coffee").json()["code"] == "idempotency_key_reused"
    assert LedgerEntry.objects.count() == 1


@pytest.fixture
def atomic_requests(database, monkeypatch):
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)


@pytest.mark.parametrize(
    "url",
    [
        "/method",
        "/async-method",
        "/async-dispatch",
        "/drf/above",
        "/drf/below",
        "/drf/post",
        "/drf/named-post",
        "/drf/twice",
        "/drf/enveloped",
        "/drf/orders",
        "/drf/orders/1/below",
        "/drf/orders/1/above",
        "/ninja/decorate-view",
        "/ninja/async-decorate-view",
        "/ninja/above",
        "/ninja/async-above",
        "/ninja/below",
        "/ninja/async-below",
        "/ninja/router/order",
        "/whole-api/order",
    ],
)
def test_a_repeated_request_is_handled_once(url):
    assert_handled_once(url)


@pytest.mark.parametrize("url", ["/drf/above", "/drf/twice", "/whole-api/order"])
def test_the_outermost_view_works_under_atomic_requests(atomic_requests, url):
    assert_handled_once(url)


@pytest.mark.parametrize("url", ["/drf/below", "/drf/orders", "/ninja/decorate-view"])
def test_an_inner_view_works_under_atomic_requests(atomic_requests, url):
    assert post(url, "raise 409").status_code == 409
    assert_handled_once(url)
    assert Client().post(url, {"item": "tea"}, content_type="application/json").status_code < 300


@pytest.mark.parametrize(
    ("url", "remedy"), [("/ninja/no-response", "decorate_view"), ("/drf/no-handler", "dispatch")]
)
def test_a_function_that_is_not_a_view_is_refused_without_an_effect(url, remedy):
    with pytest.raises(ImproperlyConfiguredOutbox, match=remedy):
        post(url)
    assert not LedgerEntry.objects.exists()
    assert not StoredResponse.objects.exists()


def test_a_response_is_finalized_once_and_stored_as_it_is_sent():
    first = post("/drf/enveloped")
    assert (first.json()["envelopes"], first["Envelopes"]) == (1, "1")


def test_inside_a_view_permissions_are_checked_before_a_replay():
    assert post("/drf/guarded").status_code == 201
    assert post("/drf/guarded", Revoked="yes").status_code == 403


def test_inside_a_view_an_api_exception_rolls_back_and_frees_the_key():
    assert post("/drf/invalid").status_code == 400
    assert not LedgerEntry.objects.exists()
    assert not StoredResponse.objects.exists()


@pytest.mark.parametrize(
    "url",
    [
        "/drf/above",
        "/drf/below",
        "/drf/twice",
        "/drf/own-errors",
        "/drf/orders/1/above",
        "/ninja/decorate-view",
        "/ninja/async-decorate-view",
        "/ninja/above",
        "/ninja/async-above",
        "/ninja/below",
        "/ninja/async-below",
        "/ninja/router/order",
        "/whole-api/order",
    ],
)
def test_an_exception_that_becomes_a_response_is_rolled_back(url):
    for status in (302, 400, 403, 409, 429):
        assert post(url, f"raise {status}").status_code == status
    Client().post(url, {"item": "raise 409"}, content_type="application/json")
    assert not LedgerEntry.objects.exists()
    assert not StoredResponse.objects.exists()


@pytest.mark.parametrize("url", ["/drf/above", "/drf/own-errors", "/whole-api/order"])
def test_such_an_exception_is_rolled_back_under_atomic_requests(atomic_requests, url):
    assert post(url, "raise 409").status_code == 409
    keyless = Client().post(url, {"item": "raise 409"}, content_type="application/json")
    assert keyless.status_code == 409
    assert not LedgerEntry.objects.exists()


@pytest.mark.parametrize(
    ("url", "status"), [("/drf/conflict", 409), ("/ninja/conflict", 409), ("/drf/recover", 200)]
)
def test_a_status_that_the_view_returns_itself_is_committed(url, status):
    assert post(url).status_code == status
    assert LedgerEntry.objects.count() == 1


@pytest.mark.parametrize("url", ["/ninja/no-response", "/ninja/async-above"])
def test_without_a_key_the_framework_may_build_the_response(url):
    assert Client().post(url, {"item": "tea"}, content_type="application/json").status_code == 200
    assert LedgerEntry.objects.count() == 1


@pytest.mark.parametrize("url", ["/drf/parsing", "/drf/parsing-inside", "/drf/parsed-early"])
@pytest.mark.parametrize("is_form", [True, False], ids=["form", "text"])
def test_the_views_own_parser_reads_the_body(url, is_form):
    def send(item, boundary):
        body, content_type = item, "text/plain"
        if is_form:
            body = encode_multipart(boundary, {"item": item})
            content_type = f"multipart/form-data; boundary={boundary}"
        return Client().generic("POST", url, body, content_type, headers={"Idempotency-Key": "key"})

    assert send("tea", "one").json()["item"] == ("TEA" if is_form else "tea")
    assert send("tea", "two")[REPLAYED] == "true"
    assert send("coffee", "one").status_code == 422
