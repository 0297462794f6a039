"""Wrappers for the private framework APIs that ``@idempotent_request`` uses.

The APIs belong to Django, asgiref, Django REST framework and django-ninja. Each use has a test in
tests/integration/consumers/test_http_compat.py, which fails when a new release changes what this
module relies on.
"""

from __future__ import annotations

import asyncio
import inspect
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import Context
from tempfile import SpooledTemporaryFile
from typing import IO, Any

from asgiref.sync import AsyncToSync, sync_to_async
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


def add_renderer(request: Any, response: Any) -> bool:
    """Give a response the renderer of the request's REST framework view, and return True.

    Return False if there is no such view, or if it overrides ``finalize_response()``, which must not
    run twice.
    """
    view = getattr(request, "parser_context", {}).get("view")
    if view is None or overrides_finalizing(type(view)):
        return False
    headers = dict(view.headers)
    type(view).finalize_response(view, request, response)
    view.headers = headers  # Finalizing removes Vary, which the view's final response needs.
    return True


def overrides_finalizing(view_class: type | None) -> bool:
    """Return whether this is a REST framework view with a ``finalize_response()`` of its own."""
    owners = [
        each for each in getattr(view_class, "__mro__", ()) if "finalize_response" in vars(each)
    ]
    return len(owners) > 1


def finish_rendering(response: Any, content: Any) -> Any:
    """Do the same as ``SimpleTemplateResponse.render()``, with content that is computed already."""
    __traceback_hide__ = True
    response.content = content
    final = response
    for callback in response._post_render_callbacks:
        replacement = callback(final)
        if replacement is not None:
            final = replacement
    return final


def is_ninja_view(view: Any) -> bool:
    """Return whether this is django-ninja's view of a URL pattern, or an operation's ``run()``."""
    return getattr(view, "__module__", None) == "ninja.operation"


def ninja_functions(view: Any) -> Iterator[Any]:
    """Yield ``run()`` and the project's function for each operation behind django-ninja's view."""
    if not is_ninja_view(view):
        return
    function = inspect.unwrap(view)
    paths = getattr(function, "__self__", None)
    if paths is None:
        paths = inspect.getclosurevars(function).nonlocals.get("self")
    for operation in getattr(paths, "operations", ()):
        yield operation.run
        yield operation.view_func


def wrap_ninja_checks(operation_class: Any, wrap: Callable[[Any], Any]) -> None:
    """Replace the method that authenticates and throttles with ``wrap(method)``."""
    operation_class._run_checks = wrap(operation_class._run_checks)


@contextmanager
def sparing_background_tasks(outside: Context) -> Iterator[None]:
    """Let tasks that are created in the block use ``sync_to_async()`` after the block has ended.

    Use it in a coroutine that ``async_to_sync()`` runs. A task inherits the executor of that call,
    which quits with the call. Later work is therefore run as if the task had been created in the
    context ``outside``.
    """
    loop = asyncio.get_running_loop()
    executor = AsyncToSync.executors.current

    def submit(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        work = sync_to_async(function)(*args, **kwargs)
        return outside.copy().run(asyncio.run_coroutine_threadsafe, work, loop)

    try:
        yield
    finally:
        executor.submit = submit
