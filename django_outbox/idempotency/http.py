"""``@idempotent_request``, which lets clients safely repeat an HTTP request.

It follows draft-ietf-httpapi-idempotency-key-header and Stripe's API. A repeated request gets the
stored response, or 409 if the first one is still running. A key that is reused for a different
request gets 422. A malformed key, or a missing key that is required, gets 400.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial, wraps
from http import HTTPStatus
from typing import Any, overload

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from django_outbox.databases import alias_for
from django_outbox.databases.features import uses_sql
from django_outbox.exceptions import ImproperlyConfiguredOutbox, ResponseNotStorable
from django_outbox.idempotency import compat, frameworks, rendering
from django_outbox.idempotency.identity import MalformedKey, fingerprint, parse_key
from django_outbox.idempotency.owners import Owner
from django_outbox.idempotency.reservation import HEADER, Reservation, problem
from django_outbox.idempotency.view_transaction import ViewTransaction
from django_outbox.models import StoredResponse
from django_outbox.tenants import current_tenant

#: The statuses that ask the client to authenticate or to retry: Unauthorized, Forbidden, Request
#: Timeout, Conflict, Locked, Too Early and Too Many Requests.
_TRY_AGAIN = frozenset({401, 403, 408, 409, 423, 425, 429})
_POLICIES = "_outbox_idempotency_policies"


@dataclass(frozen=True, slots=True, kw_only=True)
class IdempotencyPolicy:
    """The options of ``@idempotent_request``."""

    required: bool = False
    """Whether a request without an ``Idempotency-Key`` header is rejected with status 400. If
    false, the view handles it in a transaction, and nothing is stored.
    """
    methods: Collection[str] | None = None
    """The HTTP methods to protect. By default, these are POST and PATCH, and also PUT and DELETE if
    the request has a key.
    """
    expires: timedelta = timedelta(hours=24)
    """How long the stored response is replayed. After this time, the key counts as unused."""
    lease: timedelta = timedelta(minutes=1)
    """This has no effect. A request holds its key until its transaction ends."""
    max_body: int | None = None
    """The size in bytes of the largest response body that is stored, or None for no limit. If the
    body is larger, a retry receives only the status and the headers.
    """
    max_request_body: int | None = 100 * 1024 * 1024
    """The size in bytes of the largest request body, or None for no limit. A larger request with a
    key gets a 413 response. The body is copied to a temporary file before the view runs.
    """
    store_body: bool = True
    """Whether the response body is stored. Set it to false to keep personal data out of the table.
    A retry then receives only the status and the headers.
    """
    keep_headers: Collection[str] = ()
    """Additional response headers to store and replay. ``Set-Cookie`` is not allowed."""
    scope: Callable[[HttpRequest], str] | None = None
    """A function that returns the owner of the request's key as a string, after the authentication.
    By default, the owner is the user, and a key that was used at another host name is refused.
    """
    using: str = DEFAULT_DB_ALIAS
    """The database that the view writes to, on which its transaction is opened. While a tenant is
    active, the default is the database that the routers choose for that tenant.
    """

    def __post_init__(self) -> None:
        for option, advice in self._problems():
            raise ImproperlyConfiguredOutbox(f"@idempotent_request({option}=…): {advice}")

    def _problems(self) -> Iterator[tuple[str, str]]:
        if isinstance(self.methods, str) or not all(name.isupper() for name in self.methods or ()):
            yield "methods", 'must be a list of uppercase HTTP methods, such as ["POST", "PATCH"].'
        for option in ("expires", "lease"):
            if getattr(self, option) <= timedelta(0):
                yield option, "must be a positive timedelta."
        limit = self.max_request_body
        if limit is not None and (type(limit) is not int or limit < 0):
            yield "max_request_body", "must be a number of bytes, or None for no limit."
        if isinstance(self.keep_headers, str):
            yield "keep_headers", 'must be a list of header names, such as ["X-Order-Id"].'
        elif any(name.lower() == "set-cookie" for name in self.keep_headers):
            yield (
                "keep_headers",
                "cookies are never stored, because a replay could log somebody in. Remove Set-Cookie.",
            )


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class _Call:
    """One call of a decorated view."""

    request: HttpRequest
    run: Callable[[], Any]
    is_atomic: bool
    """Whether the decorator must apply ``ATOMIC_REQUESTS``, if that is set."""
    has_checks: bool
    """Whether ``run`` begins with a framework's authentication and throttles."""

    def is_atomic_on(self, alias: str) -> bool:
        return self.is_atomic and _has_atomic_requests(alias)


@overload
def idempotent_request[View: Callable[..., Any]](view: View, /) -> View: ...
@overload
def idempotent_request[View: Callable[..., Any]](**options: Any) -> Callable[[View], View]: ...
def idempotent_request(view: Any = None, /, **options: Any) -> Any:
    """Decorate a view so that clients can safely repeat a request with an ``Idempotency-Key``
    header.

    A repeated request gets the stored response of the first one, and the view does not run again.
    If no response was stored, the first request's view has had no effect on the database.

    The decorator works on view functions and on methods of class-based views, synchronous or
    asynchronous, in Django and in Django REST framework. With django-ninja, use
    ``decorate_view(idempotent_request)``.

    The view runs in a transaction, with or without a key. If there is a key, the transaction also
    stores the response. It replaces the one that ``ATOMIC_REQUESTS`` would open on the same database.
    REST framework's and django-ninja's checks run in it too, but their work is kept if the view fails.

    With a key, the response is rendered at once, so later changes to ``response.data`` have no effect.
    If the decorator is inside REST framework's view, a retry that the permissions or throttles refuse
    does not get the stored response.

    :param view: The view, if the decorator is used without parentheses.
    :param options: Any of ``required``, ``methods``, ``expires``, ``lease``, ``max_body``,
        ``max_request_body``, ``store_body``, ``keep_headers``, ``scope`` and ``using``. See
        :class:`IdempotencyPolicy`.
    :returns: The decorated view, or a decorator if only options were given.
    :raises ImproperlyConfiguredOutbox: An option has an invalid value, or the decorator was put on
        a class.
    """
    policy = IdempotencyPolicy(**options)
    return _decorate(view, policy) if view is not None else partial(_decorate, policy=policy)


def _decorate(view: Any, policy: IdempotencyPolicy) -> Any:
    if isinstance(view, type):
        raise ImproperlyConfiguredOutbox(
            f"@idempotent_request does not decorate the class {view.__name__} itself. Write"
            ' @method_decorator(idempotent_request, name="dispatch").'
        )
    if compat.is_ninja_operation(view):
        # The decorator was placed above @api.post(). django-ninja has already registered the
        # undecorated function and would never call the wrapper, so decorate its operation too.
        from ninja.decorators import decorate_view

        decorate_view(partial(_decorate, policy=policy))(view)
    is_atomic = not compat.is_non_atomic(view, policy.using)
    is_async = _is_async(view)
    is_dispatch = getattr(view, "__name__", "") == "dispatch"

    @wraps(view)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        request = _request_among(args, kwargs, view)
        # dispatch() is a plain function, but returns a coroutine if the handlers of its class are async.
        is_of_async_class = is_dispatch and bool(args) and getattr(args[0], "view_is_async", False)
        answer = _answer_async if is_async or is_of_async_class else _answer
        # Inside a view of REST framework, its checks have run, and Django has applied ATOMIC_REQUESTS.
        is_inside = _is_of_rest_framework(request)
        instance = (
            args[0] if is_dispatch and args and args[0] is not request else _instance_of(view)
        )
        call = _Call(
            request=request,
            run=partial(view, *args, **kwargs),
            is_atomic=is_atomic and not is_inside,
            has_checks=not is_inside and frameworks.is_entry(view, instance),
        )
        return answer(call, _for_tenant(policy))

    vars(wrapper)[_POLICIES] = (*policies_of(view), policy)
    if iscoroutinefunction(view):
        markcoroutinefunction(wrapper)
    if "ninja" in sys.modules and inspect.isfunction(view):
        # django-ninja would look up annotations that are strings in this module, not in the view's.
        with suppress(Exception):
            vars(wrapper)["__signature__"] = inspect.signature(view, eval_str=True)
    return transaction.non_atomic_requests(using=policy.using)(wrapper)


def policies_of(view: Any) -> tuple[IdempotencyPolicy, ...]:
    """Return the options of each ``@idempotent_request`` that decorates this function."""
    return tuple(getattr(view, _POLICIES, ()))


def _for_tenant(policy: IdempotencyPolicy) -> IdempotencyPolicy:
    """Return the policy with ``using`` set to the active tenant's database.

    The stored response then commits together with the view's changes. The policy is returned
    unchanged if no tenant is active, or if ``policy.using`` is not the default database.
    """
    if policy.using != DEFAULT_DB_ALIAS or current_tenant() is None:
        return policy
    return replace(policy, using=alias_for(StoredResponse))


def _request_among(args: tuple[Any, ...], kwargs: dict[str, Any], view: Any) -> Any:
    """Find the HTTP request among the arguments of a view function or a view method."""
    for candidate in (*reversed(args[:2]), kwargs.get("request")):
        if compat.django_request(candidate) is not None:
            return candidate
    raise ImproperlyConfiguredOutbox(
        f"@idempotent_request decorates {getattr(view, '__qualname__', 'a function')}, which was called"
        " without a request. Put it on a view function, or on a method that takes the request and returns"
        " the response, such as dispatch(), post() or create()."
    )


def _is_of_rest_framework(request: Any) -> bool:
    """Return whether the decorator runs inside a view of REST framework, after its authentication."""
    return not isinstance(request, HttpRequest) and "view" in getattr(request, "parser_context", ())


def _is_async(view: Any) -> bool:
    """Return whether the view is an async function or the ``dispatch()`` of an async class."""
    return iscoroutinefunction(view) or bool(getattr(_instance_of(view), "view_is_async", False))


def _instance_of(view: Any) -> Any:
    """Return the object whose method ``method_decorator`` has passed as the view, or else None."""
    bound = inspect.unwrap(view, stop=lambda wrapped: isinstance(wrapped, partial))
    return getattr(getattr(bound, "func", None), "__self__", None)


async def _answer_async(call: _Call, policy: IdempotencyPolicy) -> Any:
    # A transaction belongs to a thread. The view's coroutine runs in this event loop as before, but
    # its thread-sensitive calls, Django's database calls among them, run in the thread below, and so
    # inside the transaction that is open there.
    outside = copy_context()

    async def awaited() -> Any:
        response = call.run()
        return await response if inspect.isawaitable(response) else response

    async def in_transaction() -> Any:
        with compat.sparing_background_tasks(outside):
            return await awaited()

    if _is_exempt(call.request, policy) and not call.is_atomic_on(policy.using):
        return await awaited()
    return await sync_to_async(_answer)(replace(call, run=async_to_sync(in_transaction)), policy)


def _answer(call: _Call, policy: IdempotencyPolicy) -> Any:
    request = call.request
    if _is_exempt(request, policy):
        # Behave like the undecorated view, which includes applying ATOMIC_REQUESTS.
        atomic = call.is_atomic_on(policy.using)
        with transaction.atomic(using=policy.using) if atomic else nullcontext():
            return call.run()
    if HEADER not in request.headers and not policy.required:
        return _answer_without_key(call, policy.using)
    if not _is_of_rest_framework(request):
        return _answer_once(call, policy)
    finalized = replace(call, run=lambda: compat.finalize(request, call.run()))
    response = _answer_once(finalized, policy)
    compat.skip_finalizing(request, response)
    return response


def _answer_without_key(call: _Call, alias: str) -> Any:
    connection = connections[alias]
    # If an outer decorator still waits for the framework's checks, it covers the same view.
    if not uses_sql(connection) or alias in frameworks.watch(call.request).waiting:
        return call.run()
    # With ATOMIC_REQUESTS, Django lets a view call set_rollback() and still report success.
    may_be_undone = _has_atomic_requests(alias) and (call.is_atomic or connection.in_atomic_block)
    work = ViewTransaction(call.request, alias, has_checks=call.has_checks)
    with work.opened():
        response = call.run()
        if not work.has_failed(response) and not work.is_broken():
            rendering.render_ahead(call.request, response)
        work.judge(response, may_be_undone=may_be_undone)
    return response


def _answer_once(call: _Call, policy: IdempotencyPolicy) -> HttpResponseBase:
    request = call.request
    header = request.headers.get(HEADER)
    if header is None:
        return problem(HTTPStatus.BAD_REQUEST, "missing", f"This request needs an {HEADER}.")
    try:
        key = parse_key(header)
    except MalformedKey as error:
        return problem(HTTPStatus.BAD_REQUEST, "malformed", f"The {HEADER} {error}.")
    try:
        content = fingerprint(request, key, policy.max_request_body)
    except compat.BodyTooLarge:
        detail = f"A request with an {HEADER} can have at most {policy.max_request_body} bytes."
        return problem(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "body_too_large", detail)
    if not uses_sql(connections[policy.using]):
        raise ImproperlyConfiguredOutbox(
            f"@idempotent_request cannot store responses in MongoDB ({policy.using!r}). Pass using=…"
            " with the alias of an SQL database, and write the view's changes to that database too."
        )
    owner = Owner(request, key, policy.scope)
    reservation = Reservation(policy.using, owner, content, has_checks=call.has_checks)
    _reserved_in(request).add(policy.using)
    try:
        with reservation.locks:
            response = _handle(call, reservation, policy)
        if not reservation.is_held and response.status_code < HTTPStatus.INTERNAL_SERVER_ERROR:
            return reservation.recall() or response
        return response
    except frameworks.Answered:
        if reservation.answer is None:
            raise
        return reservation.answer
    finally:
        _reserved_in(request).discard(policy.using)


def _reserved_in(request: HttpRequest) -> set[str]:
    """Return the aliases of the databases in which this request's idempotency key is reserved.

    Only reservations by ``@idempotent_request`` decorators that are still running are included.
    """
    aliases: set[str] = vars(compat.django_request(request)).setdefault(
        "_outbox_reserved_in", set()
    )
    return aliases


def _is_exempt(request: HttpRequest, policy: IdempotencyPolicy) -> bool:
    # One decorated view may call another, as partial_update() calls update(). The outer decorator covers both.
    if policy.using in _reserved_in(request):
        return True
    if policy.methods is not None:
        return request.method not in policy.methods
    if request.method in ("PUT", "DELETE"):
        return HEADER not in request.headers
    return request.method not in ("POST", "PATCH")


def _has_atomic_requests(alias: str) -> bool:
    return bool(connections[alias].settings_dict["ATOMIC_REQUESTS"])


def _handle(call: _Call, reservation: Reservation, policy: IdempotencyPolicy) -> HttpResponseBase:
    """Run the view and store its response. Raise ``Answered`` if the key is in use."""
    __traceback_hide__ = True
    work = ViewTransaction(
        call.request, policy.using, has_checks=call.has_checks, before_view=reservation.take
    )
    with work.opened():
        try:
            response = rendering.rendered(call.run())
        except Exception:
            if reservation.answer is None:
                raise
        if reservation.answer is not None:
            raise frameworks.Answered  # The framework has returned a placeholder, or failed on it.
        work.judge(response)
        if work.is_refused or work.is_broken():
            return response
        if not reservation.is_held:  # The project's code has bypassed the framework's checks.
            if response.status_code >= HTTPStatus.BAD_REQUEST and not work.has_written():
                work.end_without_writes()
                return response
            reservation.take(call.request)
        if response.status_code in _TRY_AGAIN and not work.has_written():
            work.end_without_writes()
        else:
            is_success = response.status_code < HTTPStatus.MULTIPLE_CHOICES
            is_turned_away = not is_success and not work.has_written()
            _store(reservation, response, policy, is_turned_away=is_turned_away)
    return response


def _store(
    reservation: Reservation,
    response: HttpResponseBase,
    policy: IdempotencyPolicy,
    *,
    is_turned_away: bool,
) -> None:
    __traceback_hide__ = True  # The body may contain personal data.
    if not isinstance(response, HttpResponse):
        raise ResponseNotStorable(type(response).__name__)
    is_too_large = policy.max_body is not None and len(response.content) > policy.max_body
    body = response.content if policy.store_body and not is_too_large else None
    reservation.store(
        response, body, policy.keep_headers, policy.expires, is_turned_away=is_turned_away
    )
