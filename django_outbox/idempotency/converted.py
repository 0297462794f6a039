"""Notice when Django REST framework or django-ninja converts a view's exception into a response.

A decorator around such a view sees only the response. django-ninja does not mark that response, and
REST framework's mark is missing if the view overrides ``handle_exception()``. So one method of each
framework is wrapped. The wrappers do nothing for a request that is not being watched.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from django.http import HttpRequest

from django_outbox.idempotency import compat

_ATTRIBUTE = "_outbox_converted"


def watch(request: HttpRequest) -> list[Any]:
    """Return a list to which each response is added that is made from this request's exceptions."""
    if "rest_framework.views" in sys.modules:
        _patch_rest_framework()
    if "ninja" in sys.modules:
        _patch_ninja()
    responses: list[Any] = vars(compat.django_request(request)).setdefault(_ATTRIBUTE, [])
    return responses


def _recording(request: Any, convert: Callable[..., Any]) -> Callable[..., Any]:
    def record(*args: Any, **kwargs: Any) -> Any:
        response = convert(*args, **kwargs)
        getattr(request, _ATTRIBUTE).append(response)
        return response

    return record


@cache
def _patch_rest_framework() -> None:
    from rest_framework.views import APIView  # The framework is optional.

    original = APIView.initialize_request

    @wraps(original)
    def initialize_request(view: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        if hasattr(request, _ATTRIBUTE):
            view.handle_exception = _recording(request, view.handle_exception)
        return original(view, request, *args, **kwargs)

    APIView.initialize_request = initialize_request


@cache
def _patch_ninja() -> None:
    from ninja import NinjaAPI  # The framework is optional.

    original = NinjaAPI.on_exception

    @wraps(original)
    def on_exception(api: Any, request: Any, exc: Any) -> Any:
        convert = _recording(request, original) if hasattr(request, _ATTRIBUTE) else original
        return convert(api, request, exc)

    NinjaAPI.on_exception = on_exception  # type: ignore[assignment,method-assign]  # a patch
