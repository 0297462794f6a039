"""Wrappers for the private framework APIs that ``@idempotent_request`` uses.

The APIs belong to Django, Django REST framework and django-ninja. Each use has a test in
tests/integration/consumers/test_http_compat.py, which fails when a new release changes what this
module relies on.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from tempfile import SpooledTemporaryFile
from typing import IO, Any

from django.conf import settings
from django.http import HttpRequest, UnreadablePostError

_CHUNK = 64 * 1024


class BodyTooLarge(Exception):
    """The body of a request is larger than the view allows."""


def django_request(candidate: object) -> HttpRequest | None:
    """Return the object if it is an ``HttpRequest``, or unwrap a REST framework request.

    Return None for any other object.
    """
    request = (
        candidate if isinstance(candidate, HttpRequest) else getattr(candidate, "_request", None)
    )
    return request if isinstance(request, HttpRequest) else None


def is_non_atomic(view: Callable[..., Any], alias: str) -> bool:
    """Return whether ``non_atomic_requests`` has been applied to the view for this database."""
    return alias in getattr(view, "_non_atomic_requests", ())


def is_ninja_operation(view: Callable[..., Any]) -> bool:
    """Return whether django-ninja has already registered the function, as ``@api.post()`` does."""
    return hasattr(view, "_ninja_operation")


def cached_body(request: HttpRequest) -> bytes | None:
    """Return ``request.body`` if it has been read already, or else None."""
    return getattr(request, "_body", None)


def has_read_started(request: HttpRequest) -> bool:
    """Return whether anything has read from the request's stream."""
    return bool(getattr(request, "_read_started", False))


def seekable_stream(request: Any, limit: int | None = None) -> IO[bytes]:
    """Return the unread part of the body as a seekable file. The caller must restore its position.

    ``request.body`` is not suitable, because it loads the body into memory and is limited by
    ``DATA_UPLOAD_MAX_MEMORY_SIZE``. Under ASGI, the request's stream is already a temporary file.
    Under WSGI, the stream is replaced by a temporary file, and Django still treats it as unread.
    Copying stops with ``BodyTooLarge`` after ``limit`` bytes, because middleware may have replaced
    the stream with one that is longer than ``Content-Length`` says.
    """
    __traceback_hide__ = True
    stream: IO[bytes] = request._stream
    if getattr(stream, "seekable", bool)():
        return stream
    copy = SpooledTemporaryFile(  # noqa: SIM115 - closed with the request
        max_size=max(settings.FILE_UPLOAD_MAX_MEMORY_SIZE, 1), dir=settings.FILE_UPLOAD_TEMP_DIR
    )
    close_copy, close_request = weakref.finalize(request, copy.close), request.close

    def close() -> None:
        close_copy()
        close_request()

    request.close = close
    try:
        while chunk := stream.read(_CHUNK):
            if limit is not None and copy.tell() + len(chunk) > limit:
                raise BodyTooLarge
            copy.write(chunk)
    except OSError as error:
        raise UnreadablePostError(
            *error.args
        ) from None  # The cause's frames hold parts of the body.
    if copy.tell() and "wsgi.input" in request.META:
        request.META["wsgi.input"] = copy
    copy.seek(0)
    request._stream = copy
    return copy


def finalize(request: Any, response: Any) -> Any:
    """Call the REST framework view's ``finalize_response()``, so the response can be rendered."""
    view = request.parser_context["view"]
    return view.finalize_response(request, response, *view.args, **view.kwargs)


def skip_finalizing(request: Any, finished: Any) -> None:
    """Stop the request's REST framework view from finalizing the response ``finished``.

    Otherwise, an overridden ``finalize_response()`` would run twice, or would receive a replayed
    response, which has no ``data`` attribute.
    """
    view = request.parser_context["view"]
    finalize_response = view.finalize_response

    def unless_finished(request: Any, response: Any, *args: Any, **kwargs: Any) -> Any:
        if response is finished:
            return response
        return finalize_response(request, response, *args, **kwargs)

    view.finalize_response = unless_finished
