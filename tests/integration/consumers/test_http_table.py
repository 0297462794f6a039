"""What @idempotent_request commits, and who gets which response, in each kind of view."""

import hashlib
import json
import threading
from datetime import timedelta
from itertools import product
from types import SimpleNamespace
from uuid import uuid4

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth import authenticate, get_user_model
from django.contrib.auth.decorators import login_required
from django.contrib.auth.signals import user_login_failed
from django.core.cache import cache
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.http import Http404, HttpResponse, JsonResponse
from django.test import Client, RequestFactory
from django.urls import path
from django.utils import timezone
from ninja import NinjaAPI
from ninja.decorators import decorate_view
from rest_framework.request import Request
from rest_framework.views import APIView

from django_outbox.consumers import idempotent_request
from django_outbox.idempotency.identity import fingerprint
from django_outbox.idempotency.reservation import REPLAYED
from django_outbox.models import StoredResponse
from tests.support.databases import on_every_database, on_postgresql, on_postgresql_and_mysql
from tests.support.guarded_views import DATABASE_CACHE, serve, write
from tests.support.idempotent_apis import Refused
from tests.support.threads import Worker, wait_for
from tests.testapp.models import Balance, LedgerEntry

pytestmark = [pytest.mark.slow, pytest.mark.urls(__name__), pytest.mark.usefixtures("database")]

#: What a test adds to the authentication and to the view.
hooks = SimpleNamespace()


def identify(request):
    """Count the attempt, and return the user of a token such as "jane 1", an API key, or True."""
    write("attempt")
    hooks.in_checks()
    if token := request.headers.get("Authorization") or request.headers.get("X-Api-Key"):
        return get_user_model().objects.filter(username=token.split()[0]).first() or token
    return True


def act(request):
    write("view")
    return hooks.in_view() or JsonResponse({"receipt": str(uuid4())}, status=201)


async def async_act(request):
    return await sync_to_async(act)(request)


class Tokens:
    def authenticate(self, request):
        found = identify(request)
        if isinstance(found, get_user_model()):
            return found, None
        user = request._request.user
        return (user, None) if user.is_authenticated else None


class Api(APIView):
    authentication_classes = (Tokens,)

    def post(self, request):
        return act(request)


class Inside(Api):
    post = idempotent_request(Api.post)


def ninja_view(function, auth):
    api = NinjaAPI(urls_namespace=f"table-{uuid4()}", auth=auth)
    api.post("order", url_name="order")(function)
    return next(each.callback for each in api.urls[0] if each.name == "order")


VIEWS = {
    "plain": idempotent_request(act),
    "plain-async": idempotent_request(async_act),
    "rest": idempotent_request(Api.as_view()),
    "ninja": idempotent_request(ninja_view(lambda request: act(request), identify)),
    "ninja-async": idempotent_request(ninja_view(async_act, sync_to_async(identify))),
    "rest-inside": Inside.as_view(),
    "ninja-operation": ninja_view(
        decorate_view(idempotent_request)(lambda request: act(request)), identify
    ),
}
urlpatterns = [path(name, view) for name, view in VIEWS.items()]
#: The views in which the decorator surrounds a framework's checks.
AROUND_CHECKS = ["rest", "ninja", "ninja-async", "ninja-operation"]


@pytest.fixture(autouse=True)
def _users(database):
    hooks.in_checks = hooks.in_view = lambda: None
    for name in ("jane", "john"):
        get_user_model().objects.create(username=name)


def post(view, key, client=None, item="tea", **headers):
    if key:
        headers["Idempotency-Key"] = key
    client = client or Client(raise_request_exception=False)
    return client.post(f"/{view}", {"item": item}, "application/json", headers=headers)


def committed():
    """Return how many views and attempts were committed since the last call, with their callbacks."""
    accounts = list(LedgerEntry.objects.values_list("account", flat=True))
    LedgerEntry.objects.all().delete()
    for account in ("view", "attempt"):
        assert accounts.count(account) == accounts.count(f"{account} committed")
    return accounts.count("view"), accounts.count("attempt")


def raising(error):
    def hook():
        raise error

    return hook


#: How a view ends after its write: the status, and the effects of two attempts with and without a key.
ENDINGS = {
    "succeeds": (lambda: None, 201, 1, 2),
    "returns 400": (lambda: HttpResponse(str(uuid4()), status=400), 400, 1, 2),
    "returns 409": (lambda: HttpResponse(str(uuid4()), status=409), 409, 1, 2),
    "raises 404": (raising(Http404), 404, 0, 0),
    "returns 503": (lambda: HttpResponse(status=503), 503, 0, 0),
    "crashes": (raising(ZeroDivisionError), 500, 0, 0),
}


@on_every_database
@pytest.mark.parametrize(
    ("view", "is_atomic"), [*product(VIEWS, [False]), *product(list(VIEWS)[:5], [True])]
)
def test_what_two_attempts_commit(view, is_atomic, monkeypatch):
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", is_atomic)
    attempts = 0 if view.startswith("plain") else 2
    for ending, (hooks.in_view, status, with_key, without_key) in ENDINGS.items():
        for key, effects in (str(uuid4()), with_key), (None, without_key):
            first, second = (post(view, key, Authorization="jane 1") for _ in range(2))
            assert (first.status_code, second.status_code) == (status, status), (ending, key)
            assert committed() == (effects, attempts), (ending, key)
            assert (REPLAYED in second) == (effects == 1), (ending, key)
            assert effects != 1 or second.content == first.content, ending


def outcome(first, second):
    effects, _attempts = committed()
    assert first.status_code == 201
    if second.status_code == 201:
        return {(1, True): "replayed", (2, False): "own"}[effects, first.content == second.content]
    assert (effects, second.status_code) == (1, 422)
    return second.json()["code"].removeprefix("idempotency_key_")


#: Two equal requests with one key: the second one's outcome in a plain view, and with a framework.
CLIENTS = [
    ("Authorization", "jane 1", "jane 1", "replayed", "replayed"),
    ("Authorization", "jane 1", "jane 2", "other_client", "replayed"),
    ("Authorization", "jane 1", "john 1", "other_client", "own"),
    ("Authorization", "machine 1", "machine 1", "replayed", "replayed"),
    ("Authorization", "machine 1", "machine 2", "other_client", "other_client"),
    ("Authorization", "machine 1", "", "other_client", "other_client"),
    ("Authorization", "Api-Key 1", "Api-Key 2", "own", "own"),
    ("X-Api-Key", "jane", "john", "own", "own"),
    ("X-Api-Key", "north", "south", "own", "own"),
    ("X-Api-Key", "north", "north", "replayed", "replayed"),
    ("X-Client-Id", "north", "south", "other_client", "other_client"),
    ("X-Request-Id", "1", "2", "replayed", "replayed"),
    ("Cookie", "sessionid=guest-one", "sessionid=guest-two", "other_client", "other_client"),
    ("Cookie", "cart=1", "cart=2", "other_client", "other_client"),
    ("Cookie", "cart=1; _ga=1", "_ga=2; cart=1", "replayed", "replayed"),
    ("X-Partner", "north", "south", "other_client", "other_client"),
    ("X-Partner", "", "south", "other_client", "other_client"),
    ("X-Forwarded-User", "north", "south", "other_client", "other_client"),
    ("X-Forwarded-For", "192.0.2.1", "192.0.2.2", "replayed", "replayed"),
    ("X-Retry-Count", "0", "1", "replayed", "replayed"),
    ("Traceparent", "1", "2", "replayed", "replayed"),
]


@pytest.mark.parametrize("view", VIEWS)
def test_who_gets_which_response(view):
    for header, one, other, plain, with_framework in CLIENTS:
        key = str(uuid4())
        found = outcome(post(view, key, **{header: one}), post(view, key, **{header: other}))
        assert found == (plain if view.startswith("plain") else with_framework), (one, other)
    jane, john = Client(), Client()
    jane.force_login(get_user_model().objects.get(username="jane"))
    john.force_login(get_user_model().objects.get(username="john"))
    assert outcome(post(view, "a", jane), post(view, "a", john)) == "own"
    assert outcome(post(view, "b", jane), post(view, "b", jane)) == "replayed"
    tea = post(view, "c", Authorization="machine 1")
    assert outcome(tea, post(view, "c", item="coffee", Authorization="machine 2")) == "own"


@pytest.mark.parametrize("view", ["plain", "rest"])
@pytest.mark.parametrize("headers", [{}, {"X-App-Version": "3"}])
def test_guests_at_two_addresses_do_not_share_a_key_that_is_not_random(view, headers):
    def send(key, address, item="tea", proxy="10.0.0.1"):
        forwarded = {"X-Forwarded-For": f"{address}, {proxy}"}
        return post(view, key, Client(REMOTE_ADDR=proxy), item, **headers, **forwarded)

    assert outcome(send("1", "192.0.2.1"), send("1", "192.0.2.2")) == "other_client"
    assert outcome(send("2", "192.0.2.1"), send("2", "192.0.2.2", "coffee")) == "own"
    assert outcome(send("3", "192.0.2.1"), send("3", "192.0.2.1", proxy="10.0.0.2")) == "replayed"
    for key in (str(uuid4()), uuid4().hex):
        assert outcome(send(key, "192.0.2.1"), send(key, "192.0.2.2")) == "replayed"


def logged_in(name):
    client = Client()
    client.force_login(get_user_model().objects.get(username=name))
    return client


@on_every_database
@pytest.mark.parametrize("view", ["plain", "rest", "rest-inside"])
def test_a_client_that_is_logged_in_for_one_attempt_takes_effect_once(view):
    for cookie in ("", "cart=1"):
        guest = Client(headers={"Cookie": cookie})
        for clients in (guest, logged_in("jane")), (logged_in("jane"), guest):
            key = str(uuid4())
            assert outcome(*(post(view, key, client) for client in clients)) == "other_client"
    jane = logged_in("jane")
    first = post(view, "key", jane)
    jane.session.flush()  # The retry has the same cookie.
    assert outcome(first, post(view, "key", jane)) == "other_client"
    assert post(view, "key", item="coffee").status_code == 201


@pytest.mark.parametrize("cookie", ["", "cart=1"])
def test_a_redirected_guest_can_log_in_and_retry_unless_the_view_has_written(settings, cookie):
    serve(settings, idempotent_request(login_required(act)), VIEWS["plain"])
    assert post(0, "key", Cookie=cookie).status_code == 302
    assert post(0, "key", logged_in("jane")).status_code == 201
    hooks.in_view = lambda: HttpResponse(status=302)
    assert post(1, "key", Cookie=cookie).status_code == 302
    assert post(1, "key", logged_in("jane")).status_code == 422
    assert committed()[0] == 2


@on_postgresql_and_mysql
@pytest.mark.parametrize(
    ("one", "other", "status"), [("jane", "", 409), ("", "jane", 409), ("jane", "john", 201)]
)
def test_equal_requests_run_at_once_only_for_two_users(one, other, status):
    statuses = []

    def send_other():
        hooks.in_view = lambda: None
        second = Worker(lambda: post("rest", "key", Authorization=other))
        statuses.append(second.result().status_code)

    hooks.in_view = send_other
    assert post("rest", "key", Authorization=one).status_code == 201
    assert statuses == [status]


def test_what_hosting_platforms_and_scripts_add_does_not_name_a_guest():
    headers = ["Connect-Time", "Total-Route-Time", "Rndr-Id", "X-Timer", "X-Client-Port"]
    headers += ["Client-IP", "X-Appengine-Request-Log-Id"]
    cookies = ["ARRAffinity", "ARRAffinitySameSite", "__stripe_sid", "OptanonConsent"]

    def attempt(value):
        cookie = "; ".join(f"{name}={value}" for name in cookies)
        return post("plain", "key", Cookie=cookie, **dict.fromkeys(headers, value))

    assert outcome(attempt("1"), attempt("2")) == "replayed"


def test_a_user_with_only_an_id_can_renew_its_token(settings):
    class Stateless:
        def authenticate(self, request):
            name, _number = request.headers["Authorization"].split()
            return SimpleNamespace(id=name, is_authenticated=True), None

    serve(settings, idempotent_request(Api.as_view(authentication_classes=[Stateless])))
    for other, expected in ("jane 2", "replayed"), ("john 1", "own"):
        key = str(uuid4())
        first = post(0, key, Authorization="jane 1")
        assert outcome(first, post(0, key, Authorization=other)) == expected


def test_a_client_that_is_no_row_does_not_own_the_keys_of_the_user_with_its_pk(settings):
    jane = get_user_model().objects.get(username="jane")

    class UserOrPartner:
        def authenticate(self, request):
            partner = SimpleNamespace(pk=jane.pk, is_authenticated=True)
            return (jane if request.headers["Authorization"] == "user" else partner), None

    serve(settings, idempotent_request(Api.as_view(authentication_classes=[UserOrPartner])))
    for other, expected in ("partner 2", "replayed"), ("user", "own"):
        key = str(uuid4())
        first = post(0, key, Authorization="partner 1")
        assert outcome(first, post(0, key, Authorization=other)) == expected


def test_a_scope_sees_the_authenticated_user(settings):
    by_user = idempotent_request(scope=lambda request: str(request.user.pk))
    serve(settings, by_user(Api.as_view()))
    for other, expected in ("jane 2", "replayed"), ("john 1", "own"):
        key = str(uuid4())
        first = post(0, key, Authorization="jane 1")
        assert outcome(first, post(0, key, Authorization=other)) == expected


def test_a_scope_keeps_the_user_of_a_session_that_the_framework_ignores(settings):
    by_user = idempotent_request(scope=lambda request: str(request.user.pk))
    serve(settings, by_user(Api.as_view(authentication_classes=[])))
    clients = [Client(), Client()]
    for client, user in zip(clients, get_user_model().objects.all(), strict=True):
        client.force_login(user)
    assert outcome(*(post(0, "key", client) for client in clients)) == "own"


@pytest.mark.parametrize("view", AROUND_CHECKS)
@pytest.mark.parametrize("header", ["Authorization", "X-Partner"])
def test_a_refused_request_gets_the_response_only_if_it_is_a_copy_of_the_first(view, header):
    first = post(view, "key", **{header: "jane 1"})
    hooks.in_checks = raising(Refused(401))
    assert post(view, "key", **{header: "jane 1"}).content == first.content
    assert post(view, "key", **{header: "jane 2"}).status_code == 401
    assert post(view, "key", item="coffee", **{header: "jane 1"}).status_code == 401
    assert post(view, "key").status_code == 401
    elsewhere = post(view, "key", Client(REMOTE_ADDR="192.0.2.1"), **{header: "jane 1"})
    assert elsewhere.status_code == (201 if header == "Authorization" else 401)
    assert committed() == (1, 6)


@on_every_database
@pytest.mark.parametrize("check", ["check_permissions", "check_throttles"])
@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_retry_gets_its_response_after_the_quota_is_used(settings, monkeypatch, check, is_atomic):
    def once(self, request):
        if LedgerEntry.objects.filter(account="view").exists():
            raise Refused(429)

    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", is_atomic)
    serve(settings, idempotent_request(type("Once", (Api,), {check: once}).as_view()))
    first = post(0, "key", Authorization="jane 1")
    assert post(0, "key", Authorization="john 1").status_code == 429
    assert outcome(first, post(0, "key", Authorization="jane 2")) == "replayed"


def test_a_scope_gives_no_response_to_a_client_that_only_claims_it(settings):
    class Members(Api):
        def check_permissions(self, request):
            if request.user.username != "jane":
                raise Refused(403)

    by_company = idempotent_request(scope=lambda request: request.headers["Company"])
    serve(settings, by_company(Members.as_view()))
    assert post(0, "key", Authorization="jane 1", Company="north").status_code == 201
    assert post(0, "key", Authorization="john 1", Company="north").status_code == 403


@pytest.mark.parametrize(
    "token", [lambda n: SimpleNamespace(application_id=n), lambda n: {"azp": n}]
)
def test_the_applications_of_one_user_have_their_own_keys(settings, token):
    class OAuth:
        def authenticate(self, request):
            return identify(request), token(request.headers["Authorization"].split()[1])

    serve(settings, idempotent_request(Api.as_view(authentication_classes=[OAuth])))
    for other, expected in ("jane shop 2", "replayed"), ("jane bank 1", "own"):
        key = str(uuid4())
        first = post(0, key, Authorization="jane shop 1")
        assert outcome(first, post(0, key, Authorization=other)) == expected


@pytest.mark.parametrize("is_noticed", [True, False])
def test_a_view_that_builds_its_own_request_takes_effect_once(settings, is_noticed):
    runs = []

    class Own(Api):
        def initialize_request(self, request):  # As in adrf.
            context = self.get_parser_context(request) if is_noticed else {}
            return Request(request, authenticators=[Tokens()], parser_context=context)

    serve(settings, idempotent_request(Own.as_view()))
    for ending, (end, status, with_key, without_key) in ENDINGS.items():
        hooks.in_view = lambda end=end: runs.append(1) or end()
        for key, effects in (str(uuid4()), with_key), (None, without_key):
            runs.clear()
            assert [post(0, key).status_code for _ in range(2)] == [status, status], (ending, key)
            assert committed()[0] == effects, (ending, key)
            assert not is_noticed or len(runs) == (effects or 2), (ending, key)


def test_a_replay_passes_the_views_own_checks_and_repeats_none_of_its_writes(settings):
    finalized = []

    class Own(Api):
        def dispatch(self, request):
            write("view")
            return super().dispatch(request)

        def initial(self, request):
            super().initial(request)
            if "Revoked" in request.headers:
                raise Refused(402)

        def finalize_response(self, request, response):
            finalized.append(response.status_code)
            assert response.status_code != 409, "This override expects the view's own response."
            return super().finalize_response(request, response)

    serve(settings, idempotent_request(Own.as_view()))
    first = post(0, "key")
    assert post(0, "key").content == first.content
    assert post(0, "key", Revoked="yes").status_code == 402
    assert LedgerEntry.objects.filter(account="view").count() == 2  # In dispatch() and in post().
    assert LedgerEntry.objects.filter(account="attempt").count() == 3
    assert len(finalized) == 3


def test_a_view_that_bypasses_the_frameworks_checks_takes_effect_once(settings):
    class Own(Api):
        def dispatch(self, request):
            return HttpResponse(status=403) if "Revoked" in request.headers else act(request)

    serve(settings, idempotent_request(Own.as_view()))
    assert outcome(post(0, "key"), post(0, "key")) == "replayed"
    assert post(0, "key", Revoked="yes").status_code == 403


@on_postgresql
@pytest.mark.parametrize("view", AROUND_CHECKS)
def test_what_the_authentication_sets_for_the_transaction_lasts_for_the_view(view):
    def run(sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone() if cursor.description else None

    run(
        "CREATE OR REPLACE FUNCTION pg_temp.act_for(text) RETURNS text LANGUAGE sql"
        " AS $$ SELECT set_config('app.tenant', $1, true) $$"
    )
    hooks.in_checks = lambda: run("SELECT pg_temp.act_for('north')")
    hooks.in_view = lambda: HttpResponse(run("SELECT current_setting('app.tenant')"))
    assert [post(view, key).content for key in ("key", None)] == [b"north", b"north"]


@on_postgresql_and_mysql
@pytest.mark.parametrize("view", ["plain", "rest", "ninja"])
def test_a_simultaneous_retry_is_told_to_wait_and_other_keys_are_not(view):
    entered, let_go = threading.Event(), threading.Event()

    def stand_still():
        hooks.in_view = lambda: None
        entered.set()
        wait_for(let_go, "the view is let go")

    hooks.in_view = stand_still
    first = Worker(lambda: post(view, "key", Authorization="jane 1"))
    try:
        wait_for(entered, "the view is entered")
        renewed = post(view, "key", Authorization="jane 2")
        other = post(view, "other", Authorization="jane 1")
    finally:
        let_go.set()
    assert (first.result().status_code, renewed.status_code, other.status_code) == (201, 409, 201)
    assert committed()[0] == 2


def store_as_before(view, key, scope, **columns):
    """Store a row as 0.10.0 did."""
    request = RequestFactory().post("/", {"item": "tea"}, "application/json")
    digest = hashlib.sha256(json.dumps([scope, "POST", f"/{view}", key]).encode()).hexdigest()
    StoredResponse.objects.create(
        key_digest=digest,
        fingerprint=fingerprint(request, key),
        expires_at=timezone.now() + timedelta(hours=1),
        **(columns or {"status_code": 201, "body": b"before"}),
    )


@pytest.mark.parametrize("view", ["plain", "rest", "ninja"])
def test_a_key_from_before_the_upgrade_still_protects(view):
    store_as_before(view, "token", "credentials jane 1")
    assert post(view, "token", Authorization="jane 1").content == b"before"
    store_as_before(view, "shared", "anybody")
    for api_key in ("jane", "north"):
        refused = post(view, "shared", **{"X-Api-Key": api_key})
        assert refused.json()["code"] == "idempotency_key_other_client"
    assert committed()[0] == 0
    assert post(view, "shared", item="coffee", **{"X-Api-Key": "john"}).status_code == 201


@on_every_database
@pytest.mark.parametrize("view", ["plain", "rest"])
def test_a_reservation_from_before_the_upgrade_holds_until_its_lease_ends(view):
    soon = timezone.now() + timedelta(hours=1)
    store_as_before(view, "key", "credentials jane 1", lease_expires_at=soon)
    assert post(view, "key", Authorization="jane 1").status_code == 409
    assert not StoredResponse.objects.expired().exists()
    StoredResponse.objects.update(lease_expires_at="2020-01-01T00:00:00Z")
    first, second = (post(view, "key", Authorization="jane 1") for _ in range(2))
    assert outcome(first, second) == "replayed"


@on_postgresql_and_mysql
@pytest.mark.parametrize("view", ["plain", "rest"])
def test_a_view_is_rolled_back_if_another_response_was_stored_meanwhile(view):
    key = str(uuid4())
    hooks.in_view = lambda: Worker(store_as_before, view, key, "anybody").result()
    assert post(view, key).status_code == 409
    assert post(view, key).content == b"before"
    assert committed()[0] == 0


@on_every_database
def test_a_large_response_is_replayed_whole():
    body = bytes(range(256)) * 2048
    hooks.in_view = lambda: HttpResponse(body)
    assert [post("plain", "key").content == body for _ in range(2)] == [True, True]
    assert committed()[0] == 1


@on_every_database
@pytest.mark.parametrize("status", [401, 403, 408, 409, 423, 425, 429])
def test_a_request_to_come_again_leaves_the_key_free_if_nothing_has_changed(settings, status):
    def refuse(request):
        Balance.objects.filter(account="missing").update(amount=1)
        with transaction.atomic():
            write("view")
            transaction.set_rollback(True)
        return HttpResponse(status=status) if "Busy" in request.headers else act(request)

    serve(settings, idempotent_request(refuse))
    assert post(0, "key", Busy="yes").status_code == status
    assert post(0, "key").status_code == 201
    assert committed()[0] == 1


@pytest.mark.parametrize("view", ["plain", "plain-async", "rest", "ninja"])
def test_a_failed_login_in_the_view_is_counted_once(view):
    def count(**kwargs):
        LedgerEntry.objects.create(account="failed login")

    user_login_failed.connect(count)
    try:
        for (ending, (end, *_)), has_key in product(ENDINGS.items(), [True, False]):
            hooks.in_view = lambda end=end: authenticate(token="wrong") or end()
            post(view, str(uuid4()) if has_key else None)
            assert LedgerEntry.objects.filter(account="failed login").delete()[0] == 1, ending
    finally:
        user_login_failed.disconnect(count)


@on_every_database
@pytest.mark.parametrize("view", ["plain", "rest"])
def test_a_count_that_the_view_keeps_in_the_database_cache_survives(view, settings):
    settings.CACHES = DATABASE_CACHE
    call_command("createcachetable", database="default")
    try:
        for (end, *_), has_key in product(ENDINGS.values(), [True, False]):
            hooks.in_view = lambda end=end: cache.set("count", cache.get("count", 0) + 1) or end()
            post(view, str(uuid4()) if has_key else None)
        assert cache.get("count") == 2 * len(ENDINGS)
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE throttles")
