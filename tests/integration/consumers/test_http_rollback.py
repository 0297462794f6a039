"""@idempotent_request rolls back the view's work, and nothing that the framework did before it."""

import asyncio
from contextlib import suppress
from uuid import uuid4

import pytest
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.core.management import call_command
from django.db import DatabaseError, connection, connections, transaction
from django.http import Http404, HttpResponse
from django.template import engines
from django.template.response import TemplateResponse
from django.test import Client, RequestFactory
from rest_framework.response import Response
from rest_framework.views import APIView

from django_outbox.consumers import idempotent_request
from django_outbox.exceptions import EffectUndone, TransactionMisused
from django_outbox.models import StoredResponse
from tests.support.databases import on_every_database, on_mysql, on_postgresql_and_mysql
from tests.support.early_commits import commit_early
from tests.support.guarded_views import DATABASE_CACHE, serve
from tests.testapp.models import Balance, LedgerEntry

pytestmark = [
    pytest.mark.slow,
    pytest.mark.urls("tests.support.guarded_views"),
    pytest.mark.usefixtures("database"),
]

OUTERMOST = ["/function", "/as-view", "/dispatch", "/own-dispatch", "/viewset", "/twice", "/atomic"]
OUTERMOST += ["/whole-api/order"]
LOGIN = ["login", "login committed"]


@pytest.fixture(params=[True, False], ids=["key", "no key"])
def post(request):
    def send(url, *, raises=False):
        headers = {"Idempotency-Key": str(uuid4())} if request.param else {}
        return Client(raise_request_exception=raises).post(url, headers=headers)

    return send


@pytest.fixture
def atomic_requests(database, monkeypatch):
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)


def take_entries():
    accounts = sorted(LedgerEntry.objects.values_list("account", flat=True))
    LedgerEntry.objects.all().delete()
    return accounts


def assert_only_the_view_is_rolled_back(post, urls):
    for url in urls:
        for query, status in ("wrong", 402), ("do=raise", 400), ("do=crash", 500), ("do=503", 503):
            assert post(f"{url}?{query}").status_code == status, (url, query)
            assert take_entries() == LOGIN, (url, query)
    assert not StoredResponse.objects.exists()
    for url in urls:
        assert post(url).status_code == 200, url
        assert take_entries() == [*LOGIN, "view", "view committed"], url


def test_a_write_after_the_checks_of_an_overridden_initial_is_rolled_back(post):
    assert post("/in-initial?do=raise").status_code == 400
    assert take_entries() == LOGIN


@on_every_database
def test_a_write_before_the_checks_is_rolled_back_and_their_count_is_kept(post):
    for query in ("do=raise", "wrong"):
        post(f"/in-dispatch?{query}")
        assert take_entries() == ["login"]


@on_every_database
def test_the_work_of_an_authentication_is_kept(post):
    assert_only_the_view_is_rolled_back(post, [*OUTERMOST, "/ninja/sync", "/ninja/async"])


@on_every_database
def test_it_is_kept_under_atomic_requests_too(post, atomic_requests):
    assert_only_the_view_is_rolled_back(post, OUTERMOST)


def test_an_exception_handler_can_count_a_refused_login(post):
    assert post("/handler?wrong").status_code == 402
    assert take_entries() == [*LOGIN, "refusal", "refusal committed"]


def test_a_view_that_calls_a_frameworks_view_is_rolled_back_as_a_whole(post):
    assert post("/delegating?do=raise").status_code == 400
    assert take_entries() == []


@pytest.mark.parametrize("url", ["/dispatch", "/ninja/throttled"])
def test_a_throttle_in_the_database_cache_counts_failed_requests(post, settings, url):
    settings.CACHES = DATABASE_CACHE
    call_command("createcachetable", database="default")
    try:
        statuses = [post(f"{url}?throttle&do=raise").status_code for _ in range(4)]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE throttles")
    assert statuses == [400, 400, 400, 429]


@on_postgresql_and_mysql
def test_a_row_that_the_checks_have_locked_stays_locked_for_the_view(post):
    Balance.objects.create(account="locked")
    assert post("/function?lock&do=look").json()["unlocked"] == 0
    take_entries()
    assert post("/function?lock&do=raise").status_code == 400
    assert take_entries() == LOGIN


@on_postgresql_and_mysql
@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_checks_share_the_views_transaction(post, monkeypatch, is_atomic):
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", is_atomic)
    assert post("/function?do=look").json()["logins"] == 0


@on_mysql
@pytest.mark.parametrize("query", ["", "&lock"])
def test_a_deadlock_that_the_view_catches_is_no_success_but_may_be_a_refusal(post, query):
    Balance.objects.create(account="locked")
    assert post(f"/function?do=deadlock&status=409{query}").status_code == 409
    with pytest.raises(EffectUndone):
        post(f"/function?do=deadlock&status=200{query}", raises=True)


# Lazy responses without a key.


def api_view(data):
    class View(APIView):
        def post(self, request):
            LedgerEntry.objects.create(account="view")
            return Response(data)

    return View


def inside(view_class):
    return type("Inside", (view_class,), {"post": idempotent_request(view_class.post)})


def template_view(text, **context):
    @idempotent_request
    def view(request):
        LedgerEntry.objects.create(account="view")
        return TemplateResponse(request, engines["django"].from_string(text), context)

    return view


def test_a_response_that_fails_to_render_rolls_the_view_back(post, settings):
    failing = api_view({"discount": float("nan")})
    views = [idempotent_request(failing.as_view()), inside(failing).as_view()]
    serve(settings, *views, template_view("{% url 'missing' %}"))
    assert [post(f"/{number}").status_code for number in range(3)] == [500, 500, 500]
    assert take_entries() == []


def test_without_a_key_a_response_is_rendered_once_and_its_callbacks_run():
    numbers = iter(range(9))
    response = template_view("{{ next }}", next=lambda: next(numbers))(RequestFactory().post("/"))
    response.add_post_render_callback(lambda done: HttpResponse(done.content + b"!"))
    assert response.render().content == b"0!"


@pytest.mark.parametrize("kind", [list, iter])
def test_without_a_key_a_caller_can_still_change_the_data(settings, kind):
    class Extended(inside(api_view({"order": {"items": kind([1])}}))):
        def post(self, request):
            response = super().post(request)
            response.data["order"]["paid"] = True
            return response

    serve(settings, Extended.as_view())
    response = Client().post("/0")
    assert response.json() == {"order": {"items": [1], "paid": True}}
    assert "Accept" in response["Vary"]


@pytest.mark.urls("tests.support.idempotent_apis")
def test_without_a_key_an_overridden_finalize_response_runs_once():
    response = Client().post("/drf/enveloped", {"item": "tea"}, content_type="application/json")
    assert response.json()["envelopes"] == 1


def test_without_a_key_a_template_gets_what_middleware_adds(settings):
    settings.MIDDLEWARE = ["tests.support.guarded_views.AddsTheBase"]
    serve(settings, template_view("{% extends base %}"))
    assert Client().post("/0").content == b"the base"


# Background tasks.


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "key"}], ids=["no key", "key"])
def test_a_background_task_of_an_async_view_can_use_the_database_afterwards(headers):
    is_answered = asyncio.Event()
    tasks = []

    async def later():
        await is_answered.wait()
        try:
            await LedgerEntry.objects.acreate(account="later")
        finally:
            await sync_to_async(connections.close_all)()

    @idempotent_request
    async def view(request):
        tasks.append(asyncio.create_task(later()))
        return HttpResponse()

    async def serve_one():
        async with ThreadSensitiveContext():  # As in Django's ASGIHandler.
            await view(RequestFactory().post("/", headers=headers))
            await sync_to_async(connections.close_all)()
        is_answered.set()
        await tasks[0]

    asyncio.run(serve_one())
    assert take_entries() == ["later"]


@on_mysql
@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": str(uuid4())}], ids=["no key", "key"])
@pytest.mark.parametrize("ending", [201, 400, 503, Http404])
def test_a_view_that_commits_early_fails_and_logs_the_cause(database, headers, ending, caplog):
    @idempotent_request
    def view(request):
        commit_early()
        LedgerEntry.objects.create(account="after", amount=1)
        if ending is Http404:
            raise Http404
        transaction.set_rollback(ending == 400)  # As REST framework does with ATOMIC_REQUESTS.
        return HttpResponse(status=ending)

    with pytest.raises(TransactionMisused):
        view(RequestFactory().post("/", headers=headers))
    assert [each.event for each in caplog.records] == ["view_partly_committed"]
    assert take_entries() == []
    assert not StoredResponse.objects.exists()


@on_mysql
def test_a_statement_that_would_commit_a_part_of_the_view_is_refused(database):
    @idempotent_request
    def view(request):
        LedgerEntry.objects.create(account="before", amount=1)
        with connection.cursor() as cursor:
            cursor.execute(f"TRUNCATE {Balance._meta.db_table}")

    with pytest.raises(TransactionMisused):
        view(RequestFactory().post("/", headers={"Idempotency-Key": str(uuid4())}))
    assert take_entries() == []


@pytest.mark.parametrize("status", [403, 409])
def test_a_returned_refusal_keeps_its_callback_and_leaves_the_key_unused(status):
    alerts = []

    @idempotent_request
    def view(request):
        transaction.on_commit(lambda: alerts.append("sent"))
        return HttpResponse(status=status)

    headers = {"Idempotency-Key": str(uuid4())}
    for _attempt in range(2):
        request = RequestFactory().post("/x", b"1", content_type="text/plain", headers=headers)
        assert view(request).status_code == status
    assert alerts == ["sent", "sent"]


@on_postgresql_and_mysql
def test_a_refusal_keeps_its_writes_after_an_error_that_a_savepoint_has_contained():
    @idempotent_request
    def view(request):
        LedgerEntry.objects.create(account="before")
        with suppress(DatabaseError), transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT missing_column")
        LedgerEntry.objects.create(account="after")
        return HttpResponse(status=409)

    headers = {"Idempotency-Key": str(uuid4())}
    for _attempt in range(2):
        view(RequestFactory().post("/x", b"1", content_type="text/plain", headers=headers))
    assert take_entries() == ["after", "before"]
