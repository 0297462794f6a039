"""Notice what Django REST framework and django-ninja do between the decorator and the view.

A decorator around such a view sees only the response. It sees neither the end of the framework's
checks (authentication, permissions and throttles), nor that an exception became the response.
django-ninja does not mark such a response, and REST framework's mark is missing if the view overrides
``handle_exception()``. So methods of both frameworks are wrapped. The wrappers do nothing for a
request that is not being watched.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, wraps
from http import HTTPStatus
from typing import Any, Protocol

from asgiref.sync import sync_to_async
from django.http import HttpRequest, HttpResponse

from django_outbox.idempotency import compat

_ATTRIBUTE = "_outbox_watch"


class Answered(Exception):
    """The decorator answers the request itself, and discards what the framework returns."""


class Waiter(Protocol):
    """What is told about the checks, in this order. The last two steps need checks that pass."""

    def begin_checks(self) -> None: ...
    def end_checks(self) -> None: ...
    def pass_checks(self) -> None: ...
    def begin_view(self, request: Any) -> None: ...


@dataclass(slots=True)
class Watch:
    """What the frameworks have done with one request."""

    converted: list[Any] = field(default_factory=list)
    """The responses that were made from exceptions."""
    waiting: dict[str, Waiter] = field(default_factory=dict)
    """The transactions that wait for the checks, by database alias."""


def watch(request: HttpRequest) -> Watch:
    """Return the request's ``Watch``, and start watching if there is none yet."""
    if "rest_framework.views" in sys.modules:
        _patch_rest_framework()
    if "ninja" in sys.modules:
        _patch_ninja()
    found: Watch = vars(compat.django_request(request)).setdefault(_ATTRIBUTE, Watch())
    return found


def is_entry(view: Any, instance: object = None) -> bool:
    """Return whether calling the view starts a framework's checks.

    ``instance`` is the object that the view is a method of, if any.
    """
    if compat.is_ninja_view(view):
        return True
    views = sys.modules.get("rest_framework.views")
    if views is None:
        return False
    view_class = getattr(view, "cls", type(instance))
    return isinstance(view_class, type) and issubclass(view_class, views.APIView)


def _recording(watched: Watch, convert: Callable[..., Any]) -> Callable[..., Any]:
    def record(*args: Any, **kwargs: Any) -> Any:
        response = convert(*args, **kwargs)
        watched.converted.append(response)
        return response

    return record


def _waiters(request: Any) -> list[Waiter]:
    watched = getattr(request, _ATTRIBUTE, None)
    return list(watched.waiting.values()) if watched else []


def _begin_checks(request: Any) -> list[Waiter]:
    """Take the waiting transactions, so that a view that this view calls has no effect on them."""
    if waiters := _waiters(request):
        getattr(request, _ATTRIBUTE).waiting.clear()
    for waiter in waiters:
        waiter.begin_checks()
    return waiters


def _end_checks(waiters: list[Waiter], *, have_passed: bool) -> None:
    for waiter in waiters:
        waiter.end_checks()
        if have_passed:
            waiter.pass_checks()


def _rest_framework_checks(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def initial(view: Any, request: Any, *args: Any, **kwargs: Any) -> None:
        waiters = _begin_checks(request)
        have_passed = False
        try:
            original(view, request, *args, **kwargs)
            have_passed = True
        finally:
            _end_checks(waiters, have_passed=have_passed)

    return initial


def _watch_view(view: Any, watched: Watch) -> None:
    """Wrap the methods of this one view, which includes the project's overrides of them."""
    from rest_framework.response import Response

    own_initial = view.initial
    convert = _recording(watched, view.handle_exception)

    def initial(request: Any, *args: Any, **kwargs: Any) -> None:
        waiters = _waiters(request)
        own_initial(request, *args, **kwargs)
        watched.waiting.clear()
        for waiter in waiters:
            waiter.pass_checks()  # The override may have caught a refusal.
            waiter.begin_view(request)

    def handle_exception(exc: Exception) -> Any:
        if isinstance(exc, Answered):  # The view's finalize_response() may need to clean up.
            return Response({"detail": "The request is a repeat."}, status=HTTPStatus.CONFLICT)
        return convert(exc)

    view.initial = initial
    view.handle_exception = handle_exception


@cache
def _patch_rest_framework() -> None:
    from rest_framework.views import APIView  # The framework is optional.

    # Not initialize_request(), which calls this method, because adrf replaces that one.
    original = APIView.get_parser_context

    @wraps(original)
    def get_parser_context(view: Any, http_request: Any) -> Any:
        watched = getattr(http_request, _ATTRIBUTE, None)
        if watched and "initial" not in vars(view):
            _watch_view(view, watched)
        return original(view, http_request)

    APIView.get_parser_context = get_parser_context
    # What an override of initial() writes around this method is the view's work.
    APIView.initial = _rest_framework_checks(APIView.initial)


@cache
def _patch_ninja() -> None:
    from ninja import NinjaAPI  # The framework is optional.
    from ninja.operation import AsyncOperation, Operation

    original = NinjaAPI.on_exception

    @wraps(original)
    def on_exception(api: Any, request: Any, exc: Any) -> Any:
        watched = getattr(request, _ATTRIBUTE, None)
        convert = _recording(watched, original) if watched else original
        return convert(api, request, exc)

    NinjaAPI.on_exception = on_exception  # type: ignore[assignment,method-assign]  # a patch
    compat.wrap_ninja_checks(Operation, _ninja_checks)
    compat.wrap_ninja_checks(AsyncOperation, _async_ninja_checks)


def _end_ninja_checks(waiters: list[Waiter], request: Any, refusal: Any) -> Any:
    """Return the response that ends the operation, or None to let its function run."""
    _end_checks(waiters, have_passed=refusal is None)
    if refusal is None:
        try:
            for waiter in waiters:
                waiter.begin_view(request)
        except Answered:
            return HttpResponse(status=HTTPStatus.CONFLICT)
    return refusal


def _ninja_checks(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run_checks(operation: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        waiters = _begin_checks(request)
        try:
            refusal = original(operation, request, *args, **kwargs)
        except Exception:
            _end_checks(waiters, have_passed=False)
            raise
        return _end_ninja_checks(waiters, request, refusal)

    return run_checks


def _async_ninja_checks(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def run_checks(operation: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        if not (waiters := _begin_checks(request)):
            return await original(operation, request, *args, **kwargs)
        try:
            refusal = await original(operation, request, *args, **kwargs)
        except Exception:
            await sync_to_async(_end_checks)(waiters, have_passed=False)
            raise
        return await sync_to_async(_end_ninja_checks)(waiters, request, refusal)

    return run_checks
