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
from typing import Any

from asgiref.sync import sync_to_async
from django.http import HttpRequest

from django_outbox.idempotency import compat

_ATTRIBUTE = "_outbox_watch"


@dataclass(slots=True)
class Watch:
    """What the frameworks have done with one request."""

    converted: list[Any] = field(default_factory=list)
    """The responses that were made from exceptions."""
    after_checks: dict[str, Callable[..., None]] = field(default_factory=dict)
    """For each database alias, the function to call with ``is_refused`` when the checks have ended."""
    have_checks_begun: bool = False
    """Whether the checks have begun. Before that, a decorator or an override of the project is running."""

    def end_checks(self, *, is_refused: bool) -> None:
        """Call each waiting function once, so that a view that this view calls has no effect on it."""
        while self.after_checks:
            _alias, function = self.after_checks.popitem()
            function(is_refused=is_refused)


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


def _rest_framework_checks(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def initial(view: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        watched = _begin_checks(request)
        is_refused = True
        try:
            result = original(view, request, *args, **kwargs)
            is_refused = False
            return result
        finally:
            if watched:
                watched.end_checks(is_refused=is_refused)

    return initial


def _begin_checks(request: Any) -> Watch | None:
    watched: Watch | None = getattr(request, _ATTRIBUTE, None)
    if watched:
        watched.have_checks_begun = True
    return watched


@cache
def _patch_rest_framework() -> None:
    from rest_framework.views import APIView  # The framework is optional.

    original = APIView.initialize_request

    @wraps(original)
    def initialize_request(view: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        if watched := getattr(request, _ATTRIBUTE, None):
            view.handle_exception = _recording(watched, view.handle_exception)
        return original(view, request, *args, **kwargs)

    APIView.initialize_request = initialize_request
    # What an override of initial() does around this method is the view's work.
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


def _ninja_checks(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run_checks(operation: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        watched = _begin_checks(request)
        is_refused = True
        try:
            refusal = original(operation, request, *args, **kwargs)
            is_refused = refusal is not None
            return refusal
        finally:
            if watched:
                watched.end_checks(is_refused=is_refused)

    return run_checks


def _async_ninja_checks(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def run_checks(operation: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        watched = _begin_checks(request)
        is_refused = True
        try:
            refusal = await original(operation, request, *args, **kwargs)
            is_refused = refusal is not None
            return refusal
        finally:
            if watched:
                await sync_to_async(watched.end_checks)(is_refused=is_refused)

    return run_checks
