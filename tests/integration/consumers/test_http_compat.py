"""Canaries for idempotency/compat.py. If one fails, a library has changed a private API that the module uses."""

import asyncio
from contextvars import copy_context
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import transaction
from django.http import HttpResponse
from django.template import engines
from django.template.response import SimpleTemplateResponse
from django.test import RequestFactory
from ninja import NinjaAPI, Router
from rest_framework.response import Response
from rest_framework.views import APIView

from django_outbox.idempotency import compat

pytestmark = pytest.mark.canary


def changed(what):
    return f"{what} has changed: adapt django_outbox/idempotency/compat.py"


@pytest.fixture
def posted():
    request = RequestFactory().post("/", b"content", "text/plain")
    yield request
    request.close()


def test_a_request_keeps_its_body_and_knows_that_it_was_read(posted):
    def state():
        return compat.cached_body(posted), compat.has_read_started(posted)

    assert state() == (None, False)
    assert posted.body == b"content"
    assert state() == (b"content", True), changed("HttpRequest._body or _read_started")


def test_a_request_reads_from_the_stream_that_it_is_given(posted):
    assert hasattr(posted, "_stream"), changed("HttpRequest._stream")
    stream = compat.seekable_stream(posted)
    stream.seek(3)
    assert posted.read() == b"tent", changed("HttpRequest._stream")
    posted.close()
    assert stream.closed


def test_a_view_shows_that_it_is_not_atomic():
    view = transaction.non_atomic_requests(using="other")(lambda request: HttpResponse())
    found = [compat.is_non_atomic(view, alias) for alias in ("other", "default")]
    assert found == [True, False], changed("The attribute _non_atomic_requests")


def test_rest_framework_wraps_the_request_and_finalizes_through_the_view(posted):
    finalized = []

    class View(APIView):
        authentication_classes = ()

        def post(self, request):
            assert compat.django_request(request) is posted, changed("Request._request")
            response = compat.finalize(request, Response([1])).render()
            compat.skip_finalizing(request, response)
            return response

        def finalize_response(self, request, response, *args, **kwargs):
            finalized.append(response)
            return super().finalize_response(request, response, *args, **kwargs)

    response = View.as_view()(posted)
    assert (response.content, finalized) == (b"[1]", [response]), changed("APIView.dispatch()")


def test_a_lazy_response_keeps_its_callbacks():
    response = SimpleTemplateResponse(engines["django"].from_string("unused"))
    response.add_post_render_callback(lambda done: HttpResponse(done.content.upper()))
    final = compat.finish_rendering(response, "text")
    assert final.content == b"TEXT", changed("SimpleTemplateResponse._post_render_callbacks")


def test_a_task_outlives_the_executor_of_async_to_sync():
    async def outlive():
        outside = copy_context()

        async def start():
            with compat.sparing_background_tasks(outside):
                return asyncio.create_task(sync_to_async(int)("7"))

        task = await sync_to_async(async_to_sync(start))()
        return await task

    assert asyncio.run(outlive()) == 7, changed("AsyncToSync.executors")


def test_ninja_runs_its_checks_in_one_method_of_an_operation(posted):
    def order(request):
        return {}

    api = NinjaAPI(urls_namespace="canary", auth=lambda request: None)
    api.post("order")(order)
    view = next(each.callback for each in api.urls[0] if each.name == "order")
    assert compat.is_ninja_view(view), changed("The module of PathView")
    run, function = compat.ninja_functions(view)
    assert (compat.is_ninja_view(run), function) == (True, order), changed("PathView.operations")
    assert run.__self__._run_checks(posted).status_code == 401, changed("Operation._run_checks()")


def test_ninja_gives_no_functions_for_a_view_that_is_not_its_own():
    class Paths:
        @property
        def operations(self):
            pytest.fail("The project's own object was inspected.")

        def view(self, request):
            return HttpResponse()

    assert list(compat.ninja_functions(Paths().view)) == []
    assert list(compat.ninja_functions(partial(Paths.view, Paths()))) == []


def test_ninja_marks_the_functions_that_it_registers():
    def operation(request):
        return {}

    assert not compat.is_ninja_operation(operation)
    Router().post("/")(operation)
    assert compat.is_ninja_operation(operation), changed("The attribute _ninja_operation")
