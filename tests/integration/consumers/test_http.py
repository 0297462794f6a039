from __future__ import annotations

import gzip
import hmac
import threading
from collections.abc import Iterator
from datetime import timedelta
from io import RawIOBase
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth import get_user_model
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import DataError, connections
from django.http import HttpResponse, UnreadablePostError
from django.test import AsyncClient, Client, RequestFactory, TestCase, override_settings
from django.test.client import encode_multipart
from django.views import View

from django_outbox.consumers import idempotent_request
from django_outbox.exceptions import (
    EffectUndone,
    ImproperlyConfiguredOutbox,
    ResponseNotStorable,
)
from django_outbox.idempotency.http import IdempotencyPolicy
from django_outbox.idempotency.reservation import REPLAYED
from django_outbox.models import StoredResponse
from tests.support.databases import (
    on_every_database,
    on_postgresql_and_mysql,
    on_sqlite,
)
from tests.support.error_reports import reported
from tests.support.threads import Worker, wait_for
from tests.testapp.models import Balance, LedgerEntry

pytestmark = [pytest.mark.slow, pytest.mark.urls("tests.support.idempotent_views")]

KEY = "8e03978e-40d5-43e8-bc93-6894a57f9324"


def post(
    url: str,
    body: str = '{"item": 1}',
    *,
    key: str | None = KEY,
    client: Client | None = None,
    headers: dict[str, str] | None = None,
) -> Any:
    sent = dict(headers or {})
    if key is not None:
        sent["Idempotency-Key"] = key
    client = client or Client()
    return client.post(url, body, content_type="application/json", headers=sent)


def booked() -> int:
    return LedgerEntry.objects.count()


def assert_problem(response: Any, status: int, code: str) -> None:
    assert response.status_code == status
    assert response["Content-Type"] == "application/problem+json"
    problem = response.json()
    assert problem["status"] == status
    assert problem["code"] == f"idempotency_key_{code}"
    assert KEY not in response.text


@pytest.fixture(autouse=True)
def _plaintext(outbox_settings):
    """These tests read the stored columns. test_sealed_answers.py covers their encryption."""
    outbox_settings(SEAL_RESPONSES=False)


@pytest.fixture
def atomic_requests(database: Any) -> Iterator[None]:
    settings = connections["default"].settings_dict
    before = settings["ATOMIC_REQUESTS"]
    settings["ATOMIC_REQUESTS"] = True
    yield
    settings["ATOMIC_REQUESTS"] = before


@pytest.mark.parametrize("url", ["/order", "/class", "/required", "/async", "/async-class"])
def test_the_same_request_again_gets_the_stored_response(database, url):
    first, second = post(url), post(url)
    assert first.status_code == second.status_code == 201
    assert first.content == second.content
    assert REPLAYED not in first
    assert second[REPLAYED] == "true"
    assert booked() == 1


@on_every_database
def test_what_describes_the_answer_is_replayed_and_cookies_are_not(database):
    first, second = post("/order"), post("/order")
    assert second["Content-Type"] == first["Content-Type"]
    assert second["Location"] == first["Location"]
    assert "X-Request-Cost" not in second
    assert first.cookies
    assert not second.cookies
    assert "secret" not in repr(list(StoredResponse.objects.values()))
    assert StoredResponse.objects.get(body__isnull=False).headers == {
        "Content-Type": "application/json",
        "Location": first["Location"],
    }


def test_a_retry_may_have_the_cookies_of_the_first_response_but_no_others(database):
    post("/order")
    assert post("/order", headers={"Cookie": "tracking=secret"})[REPLAYED] == "true"
    assert post("/order", headers={"Cookie": "tracking=other"}).status_code == 422
    assert booked() == 1


def test_other_headers_are_kept_by_choice(database):
    post("/keeping")
    assert post("/keeping")["X-Request-Cost"] == "3"


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"keep_headers": ["Set-Cookie"]}, "cookies"),
        ({"keep_headers": "X-Order-Id"}, "keep_headers.*X-Order-Id"),
        ({"methods": "POST"}, "methods.*POST"),
        ({"methods": ["post"]}, "methods.*POST"),
        ({"lease": timedelta(0)}, "timedelta"),
        ({"expires": timedelta(seconds=-1)}, "timedelta"),
    ],
)
def test_options_that_would_undo_the_promise_are_refused(options, why):
    with pytest.raises(ImproperlyConfiguredOutbox, match=why):
        IdempotencyPolicy(**options)


def test_a_class_is_told_how_it_is_decorated():
    with pytest.raises(ImproperlyConfiguredOutbox, match="method_decorator"):
        idempotent_request(View)


def test_an_encoded_body_comes_back_with_its_encoding(database):
    def view(request: Any) -> HttpResponse:
        return HttpResponse(
            gzip.compress(b"text"),
            headers={"Content-Encoding": "gzip", "Cache-Control": "no-store"},
        )

    decorated = idempotent_request(view)
    decorated(request())
    replayed = decorated(request())
    assert replayed["Content-Encoding"] == "gzip"
    assert replayed["Cache-Control"] == "no-store"
    assert gzip.decompress(replayed.content) == b"text"


def test_another_key_is_another_request(database):
    assert post("/order").json() != post("/order", key="another").json()
    assert booked() == 2


def test_without_a_key_nothing_is_stored_where_none_is_required(database):
    post("/order", key=None)
    assert post("/order", key=None).status_code == 201
    assert booked() == 2
    assert not StoredResponse.objects.exists()


@on_every_database
def test_a_missing_key_is_refused_where_one_is_required(database):
    for url in ("/required", "/async-class"):
        assert_problem(post(url, key=None), 400, "missing")
    assert booked() == 0


@pytest.mark.parametrize("key", ["", '"', "x" * 256, '"a","b"', "two words", "ü"])
def test_a_malformed_key_is_refused(database, key):
    request = RequestFactory().post("/order", headers={})
    request.META["HTTP_IDEMPOTENCY_KEY"] = key
    response = idempotent_request(lambda request: HttpResponse("never"))(request)
    assert response.status_code == 400
    assert b"idempotency_key_malformed" in response.content


def test_quoted_and_bare_are_the_same_key(database):
    post("/order", key=KEY)
    assert post("/order", key=f'"{KEY}"')[REPLAYED] == "true"


@on_every_database
def test_the_same_key_for_another_body_is_refused(database):
    post("/order", '{"item": 1}')
    assert_problem(post("/order", '{"item": 2}'), 422, "reused")
    assert booked() == 1


def test_the_same_key_with_another_query_or_content_type_is_refused(database):
    post("/order")
    assert_problem(post("/order?express=1"), 422, "reused")
    response = Client().post(
        "/order", '{"item": 1}', content_type="text/plain", headers={"Idempotency-Key": KEY}
    )
    assert_problem(response, 422, "reused")


def test_the_same_key_at_another_address_is_another_request(database):
    post("/order")
    assert post("/other-order").status_code == 201
    assert booked() == 2


@pytest.mark.parametrize("method", ["get", "head", "options"])
def test_safe_methods_pass_by(database, method):
    for _ in range(2):
        getattr(Client(), method)("/order", headers={"Idempotency-Key": KEY})
    assert booked() == 2
    assert not StoredResponse.objects.exists()


@pytest.mark.parametrize("method", ["put", "delete"])
@pytest.mark.parametrize("url", ["/required", "/async"])
def test_put_and_delete_may_have_a_key_but_need_none(database, method, url):
    send = getattr(Client(), method)
    assert send(url).status_code == 201
    assert REPLAYED not in send(url, headers={"Idempotency-Key": KEY})
    assert REPLAYED in send(url, headers={"Idempotency-Key": KEY})
    assert booked() == 2


@pytest.mark.parametrize(("method", "runs"), [("put", 1), ("delete", 2)])
def test_the_methods_can_be_chosen(database, method, runs):
    for _ in range(2):
        getattr(Client(), method)("/put-too", b"x", headers={"Idempotency-Key": KEY})
    assert booked() == runs


@pytest.mark.parametrize("is_user", [True, False])
def test_a_response_is_not_replayed_for_another_host(database, is_user):
    client = Client()
    if is_user:
        client.force_login(get_user_model().objects.create(username="ada"))
    post("/redirect", client=client, headers={"Host": "a.example"})
    assert_problem(post("/redirect", client=client, headers={"Host": "b.example"}), 422, "reused")
    assert REPLAYED in post("/redirect", client=client, headers={"Host": "A.example.:8443"})
    assert booked() == 1


@pytest.mark.parametrize("header", ["X-Org", "X-Tenant-ID", "Stripe-Account"])
def test_a_users_response_is_not_replayed_for_another_organisation(database, header):
    client = Client()
    client.force_login(get_user_model().objects.create(username="ada"))
    post("/redirect", client=client, headers={header: "north"})
    assert_problem(post("/redirect", client=client, headers={header: "south"}), 422, "reused")
    assert REPLAYED in post(
        "/redirect", client=client, headers={header: "north", "Sec-Fetch-Site": "none"}
    )
    assert booked() == 1


@pytest.mark.parametrize(
    ("url", "hosts"),
    [
        ("/scoped", ["a.example", "b.example"]),
        ("/order", ["10.0.0.1", "10.0.0.2:8000"]),
        ("/order", ["[::1]", "a.example"]),
    ],
)
def test_the_host_does_not_count_with_a_scope_or_if_it_is_an_address(database, url, hosts):
    first, second = (post(url, headers={"Host": host, "X-Tenant": "t"}) for host in hosts)
    assert (second[REPLAYED], second.content) == ("true", first.content)


def test_a_response_that_was_stored_without_its_host_is_replayed(database):
    post("/order")
    content = b'["", "application/json"]{"item": 1}'
    StoredResponse.objects.update(fingerprint=hmac.new(KEY.encode(), content, "sha256").hexdigest())
    assert REPLAYED in post("/order")
    assert booked() == 1


class Slow:
    """A view that books and then stands still until it is let go."""

    def __init__(self) -> None:
        self.entered = threading.Event()
        self.let_go = threading.Event()

    def __call__(self, request: Any) -> HttpResponse:
        LedgerEntry.objects.create(account="orders")
        self.entered.set()
        wait_for(self.let_go, "the view is let go")
        return HttpResponse("done", status=201)


def request(body: bytes = b"1") -> Any:
    return RequestFactory().post(
        "/x", body, content_type="text/plain", headers={"Idempotency-Key": KEY}
    )


@on_postgresql_and_mysql
def test_while_a_request_is_in_progress_its_repetition_is_told_to_wait(database):
    slow = Slow()
    view = idempotent_request(slow)
    first = Worker(view, request())
    wait_for(slow.entered, "the view is entered")
    second = view(request())
    assert (second.status_code, second["Retry-After"]) == (409, "1")
    assert view(request(b"2")).status_code == 409
    slow.let_go.set()
    assert first.result().status_code == 201
    assert view(request(b"2")).status_code == 422
    assert view(request())[REPLAYED] == "true"
    assert booked() == 1


@on_sqlite
def test_on_sqlite_a_repetition_waits_for_the_first(database):
    slow = Slow()
    view = idempotent_request(slow)
    first = Worker(view, request())
    wait_for(slow.entered, "the view is entered")
    second = Worker(view, request())
    slow.let_go.set()
    statuses = {first.result().status_code, second.result().status_code}
    assert statuses <= {201, 409}
    assert booked() == 1


@on_postgresql_and_mysql
def test_many_repetitions_at_once_take_effect_once(database):
    def send() -> int:
        return post("/order").status_code

    statuses = [worker.result() for worker in [Worker(send) for _ in range(8)]]
    assert set(statuses) <= {201, 409}
    assert 201 in statuses
    assert booked() == 1


@on_every_database
@pytest.mark.parametrize("url", ["/failing", "/async-failing"])
def test_what_a_view_raises_is_rolled_back_and_may_be_tried_again(database, url):
    assert post(url).status_code == 404
    assert booked() == 0
    assert not StoredResponse.objects.exists()


@on_every_database
def test_a_transaction_that_the_view_rolls_back_stores_nothing(database):
    for _ in range(2):
        response = post("/rolled-back")
        assert (response.status_code, REPLAYED in response) == (400, False)
    assert booked() == 0
    assert not StoredResponse.objects.exists()


@on_every_database
def test_no_success_is_reported_for_what_an_error_that_was_caught_has_undone(database):
    Balance.objects.create(account="taken")
    with pytest.raises(EffectUndone):
        post("/undone")
    assert booked() == 0
    Balance.objects.all().delete()
    assert post("/undone").status_code == 201
    assert booked() == 1


@pytest.mark.parametrize(
    "status", [200, 202, 204, 302, 400, 401, 403, 404, 409, 410, 422, 425, 429]
)
def test_the_answer_of_a_view_that_has_written_is_stored(database, status):
    post(f"/status/{status}")
    response = post(f"/status/{status}")
    assert (response.status_code, response[REPLAYED]) == (status, "true")
    assert booked() == 1


@pytest.mark.parametrize("status", [500, 502, 503])
def test_a_server_error_is_rolled_back_and_not_stored(database, status):
    assert post(f"/status/{status}").status_code == status
    assert booked() == 0
    assert not StoredResponse.objects.exists()


@on_every_database
def test_an_expired_response_is_forgotten_and_the_key_is_new(database):
    post("/short-lived")
    StoredResponse.objects.update(expires_at="2020-01-01T00:00:00Z")
    assert set(StoredResponse.objects.expired()) == set(StoredResponse.objects.all())
    assert REPLAYED not in post("/short-lived", '{"item": 2}')
    assert booked() == 2
    assert StoredResponse.objects.filter(body__isnull=False).count() == 1


@on_every_database
def test_a_request_that_never_ended_had_no_effect_and_may_be_made_again(database):
    def die(request: Any) -> HttpResponse:
        LedgerEntry.objects.create(account="orders")
        raise SystemExit

    with pytest.raises(SystemExit):
        idempotent_request(die)(request())
    assert (booked(), StoredResponse.objects.count()) == (0, 0)


def test_a_streaming_response_is_refused_and_rolled_back(database):
    with pytest.raises(ResponseNotStorable, match="StreamingHttpResponse"):
        post("/streaming")
    assert booked() == 0
    assert not StoredResponse.objects.exists()


def test_a_body_too_long_to_store_is_given_once_and_the_effect_stays_single(database):
    first, second = post("/large"), post("/large")
    assert len(first.content) == 1000
    assert (second.status_code, second.content) == (201, b"")
    assert second[REPLAYED] == "true"
    assert second["Location"] == first["Location"]
    assert "Content-Type" not in second
    assert booked() == 1
    assert StoredResponse.objects.get().body is None


def test_bodies_stay_out_of_the_table_by_choice(database):
    first, second = post("/without-body"), post("/without-body")
    assert first.content
    assert (second.status_code, second.content) == (201, b"")
    assert second["Location"] == first["Location"]
    assert {row.body for row in StoredResponse.objects.all()} == {None}
    assert not any("Content-Type" in row.headers for row in StoredResponse.objects.all())


def test_a_template_response_is_rendered_and_stored(database):
    first, second = post("/template"), post("/template")
    assert first.content == second.content
    assert second[REPLAYED] == "true"


def test_a_redirect_is_replayed_as_one(database):
    first, second = post("/redirect"), post("/redirect")
    assert (second.status_code, second["Location"]) == (302, first["Location"])


@on_every_database
def test_a_binary_body_comes_back_byte_for_byte(database):
    first, second = post("/binary"), post("/binary")
    assert second.content == first.content == bytes(range(256))


@on_every_database
def test_the_table_holds_neither_key_nor_body_of_the_request(database):
    post("/order", '{"card": "4111111111111111"}')
    text = repr(list(StoredResponse.objects.values()))
    assert "key_digest" in text
    assert KEY not in text
    assert "4111111111111111" not in text


def upload(content: bytes = b"text", name: str = "Jane") -> Any:
    file = SimpleUploadedFile("a.txt", content, content_type="text/plain")
    return Client().post("/form", {"name": name, "file": file}, headers={"Idempotency-Key": KEY})


def test_a_form_is_recognised_by_its_parts_and_not_by_its_boundary(database, monkeypatch):
    first = upload()
    monkeypatch.setattr("django.test.client.BOUNDARY", "AnotherBoundary")
    monkeypatch.setattr(
        "django.test.client.MULTIPART_CONTENT", "multipart/form-data; boundary=AnotherBoundary"
    )
    second = Client().post(
        "/form",
        {"name": "Jane", "file": SimpleUploadedFile("a.txt", b"text", content_type="text/plain")},
        content_type="multipart/form-data; boundary=AnotherBoundary",
        headers={"Idempotency-Key": KEY},
    )
    assert first.json() == {"name": "Jane", "files": {"file": "text"}}
    assert second.content == first.content
    assert second[REPLAYED] == "true"


@pytest.mark.parametrize("changed", [{"content": b"other"}, {"name": "John"}])
def test_a_form_with_other_parts_is_another_request(database, changed):
    upload()
    assert_problem(upload(**changed), 422, "reused")


def test_a_form_that_is_sent_by_patch_is_recognised_as_well(database):
    def patch(item: str, boundary: str) -> Any:
        return Client().patch(
            "/order",
            encode_multipart(boundary, {"item": item}),
            content_type=f"multipart/form-data; boundary={boundary}",
            headers={"Idempotency-Key": KEY},
        )

    assert patch("1", "one").status_code == 201
    assert patch("1", "two")[REPLAYED] == "true"
    assert_problem(patch("2", "one"), 422, "reused")


def test_users_have_keys_of_their_own(database):
    clients = []
    for name in ("jane", "john"):
        client = Client()
        client.force_login(get_user_model().objects.create_user(name))
        clients.append(client)
    answers = [post("/order", client=client).json() for client in clients]
    assert answers[0] != answers[1]
    assert post("/order", client=clients[0]).json() == answers[0]
    assert_problem(post("/order"), 422, "other_client")  # A session may have expired.
    assert booked() == 2


def test_credentials_tell_clients_apart_where_there_is_no_user(database):
    jane, john = {"Authorization": "Bearer jane"}, {"Authorization": "Bearer john"}
    assert post("/order", headers=jane).json() != post("/order", "{}", headers=john).json()
    assert post("/order", headers=jane)[REPLAYED] == "true"
    assert booked() == 2


@pytest.mark.parametrize("how", ["Authorization", "scope"])
def test_credentials_get_into_no_error_report(how):
    """Also where the request's body breaks off, which any client can bring about."""

    class Broken(RawIOBase):
        def read(self, size=-1):
            raise ConnectionResetError

    options = {"scope": lambda request: request.headers["X-Api-Key"]} if how == "scope" else {}
    view = idempotent_request(**options)(lambda request: HttpResponse())
    headers = {"Idempotency-Key": KEY, "Authorization": "Bearer s3cr3t", "X-Api-Key": "s3cr3t"}
    request = RequestFactory().post(
        "/order", "{}", "application/json", headers=headers, **{"wsgi.input": Broken()}
    )
    with pytest.raises(UnreadablePostError) as refused:
        view(request)
    assert "s3cr3t" not in reported(refused)


def test_an_answer_that_cannot_be_stored_gets_into_no_error_report(database):
    """The database may give up at any statement; here it takes no NUL in JSON."""

    @idempotent_request
    def view(request: Any) -> HttpResponse:
        return HttpResponse("s3cr3t", headers={"Location": "/\0"})

    request = RequestFactory().post("/order", headers={"Idempotency-Key": KEY})
    with pytest.raises(DataError) as failed:
        view(request)
    assert "s3cr3t" not in reported(failed)
    assert not StoredResponse.objects.exists()


def test_the_scope_can_be_anything_of_the_request(database):
    post("/scoped", headers={"X-Tenant": "1"})
    assert REPLAYED not in post("/scoped", headers={"X-Tenant": "2"})
    assert post("/scoped", headers={"X-Tenant": "1"})[REPLAYED] == "true"


@on_every_database
@pytest.mark.parametrize("url", ["/order", "/class", "/in-a-transaction", "/async"])
def test_it_works_under_atomic_requests(database, atomic_requests, url):
    first, second = post(url), post(url)
    assert first.content == second.content
    assert second[REPLAYED] == "true"
    assert booked() == 1


def test_without_a_key_atomic_requests_hold_as_before(database, atomic_requests):
    assert post("/in-a-transaction", key=None).json()["open"] is True
    assert post("/failing", key=None).status_code == 404
    assert booked() == 1


@on_every_database
@pytest.mark.parametrize("url", ["/in-a-transaction", "/async"])
def test_without_a_key_the_view_runs_in_a_transaction(database, url):
    assert post(url, key=None).json()["open"] is True
    assert booked() == 1


@pytest.mark.parametrize(
    ("url", "kept"),
    [
        ("/failing", 0),
        ("/async-failing", 0),
        ("/status/503", 0),
        ("/status/409", 1),
        ("/streaming", 1),
    ],
)
def test_without_a_key_only_a_failed_view_is_rolled_back(database, url, kept):
    post(url, key=None)
    assert booked() == kept


@on_every_database
def test_without_a_key_no_success_is_reported_for_undone_changes(database):
    Balance.objects.create(account="taken")
    with pytest.raises(EffectUndone):
        post("/undone", key=None)


def test_a_view_that_is_exempt_from_atomic_requests_reports_undone_changes(
    database, atomic_requests
):
    Balance.objects.create(account="taken")
    with pytest.raises(EffectUndone):
        post("/non-atomic-undone", key=None)


def test_without_a_key_atomic_requests_still_allow_a_dry_run(database, atomic_requests):
    assert post("/rolled-back?status=200", key=None).status_code == 200
    assert booked() == 0


def test_on_a_method_under_atomic_requests_it_works(database, atomic_requests):
    post("/method")
    assert post("/method")[REPLAYED] == "true"
    assert booked() == 1


def test_on_a_method_without_atomic_requests_it_works(database):
    post("/method")
    assert post("/method")[REPLAYED] == "true"


@on_every_database
@pytest.mark.parametrize("url", ["/async", "/async-class", "/order", "/class"])
def test_it_works_on_an_asynchronous_server(database, url):
    async def send_twice() -> list[Any]:
        client = AsyncClient()
        return [
            await client.post(
                url, "{}", content_type="application/json", headers={"Idempotency-Key": KEY}
            )
            for _ in range(2)
        ]

    first, second = async_to_sync(send_twice)()
    assert (first.status_code, second.status_code) == (201, 201)
    assert first.content == second.content
    assert second[REPLAYED] == "true"
    assert booked() == 1


@on_every_database
def test_an_async_views_database_calls_are_in_the_transaction(database):
    async def send(url: str) -> Any:
        return await AsyncClient().post(
            url, "{}", content_type="application/json", headers={"Idempotency-Key": KEY}
        )

    assert async_to_sync(send)("/async").json()["open"] is True
    assert async_to_sync(send)("/async-failing").status_code == 404
    assert booked() == 1


def test_an_async_class_answers_requests_without_a_key(database):
    async def read() -> Any:
        return await AsyncClient().get("/async-class")

    assert async_to_sync(read)().content == b"read"
    assert Client().get("/async-class").content == b"read"


def test_csrf_protection_stays(database):
    client = Client(enforce_csrf_checks=True)
    assert post("/csrf-protected", client=client).status_code == 403
    assert not StoredResponse.objects.exists()


def test_the_view_keeps_its_name():
    def named(request: Any) -> HttpResponse:
        """Says so."""
        return HttpResponse()

    decorated = idempotent_request(named)
    assert (decorated.__name__, decorated.__doc__) == ("named", "Says so.")


@on_every_database
def test_it_works_inside_the_transaction_of_a_test_case(database):
    class Inside(TestCase):
        databases = {"default"}

        def test(self) -> None:
            with override_settings(ROOT_URLCONF="tests.support.idempotent_views"):
                assert post("/order").content == post("/order").content
                assert post("/failing").status_code == 404
                assert booked() == 1

    result = Inside("test").run()
    assert result is not None
    assert result.wasSuccessful(), result.errors + result.failures


def test_an_unknown_option_is_refused():
    with pytest.raises(TypeError, match="requierd"):
        idempotent_request(requierd=True)


def test_responses_expire_by_the_databases_clock(database):
    post("/order")
    row = StoredResponse.objects.get(body__isnull=False)
    assert timedelta(hours=23) < row.expires_at - row.created_at <= timedelta(hours=24)
