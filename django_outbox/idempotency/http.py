"""``@idempotent_request``, which lets clients safely repeat an HTTP request."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial, wraps
from http import HTTPStatus
from typing import Any, TypeVar, overload
from uuid import UUID, uuid4

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db import Error as DatabaseError
from django.db.models import Q, QuerySet
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.http.response import HttpResponseBase

from django_outbox.conf import outbox_settings
from django_outbox.databases import alias_for, database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.features import uses_sql
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    MessageInProgress,
    ResponseNotStorable,
)
from django_outbox.foundation.logs import forget_frames
from django_outbox.idempotency import compat, frameworks, rendering
from django_outbox.idempotency.calls import insert_if_missing, own_transaction
from django_outbox.idempotency.identity import (
    MalformedKey,
    RequestIdentity,
    default_scope,
    identify,
    parse_key,
)
from django_outbox.idempotency.sealing import encrypted_response, response_in
from django_outbox.idempotency.view_transaction import ViewTransaction
from django_outbox.models import StoredResponse
from django_outbox.models.encrypted_json import verify_key
from django_outbox.tenants import current_tenant

# Reserving an idempotency key, storing the response and replaying it.
#
# The reservation is committed before the view runs, so that a second request sees it and is told to
# wait. The response is stored in the view's transaction, so it exists only if the view's changes
# were committed. If a lease expires without a stored response, the request had no effect, and the
# key can be used again.

REPLAYED = "Idempotent-Replayed"
#: The response headers that are stored. Cookies and headers that middleware adds are not stored.
KEPT_HEADERS = frozenset(
    {
        "cache-control",
        "content-disposition",
        "content-encoding",
        "content-language",
        "content-location",
        "content-type",
        "etag",
        "last-modified",
        "link",
        "location",
        "retry-after",
    }
)
#: Headers that describe the body. They are not stored if the body is not stored.
_BODY_HEADERS = frozenset(
    {"content-disposition", "content-encoding", "content-language", "content-type", "etag"}
)
_REMEDY = (
    "@idempotent_request opens the view's transaction itself, so do not wrap it in transaction.atomic."
    " With ATOMIC_REQUESTS, put it on the function that the URL pattern calls (above @api_view), or on"
    " dispatch() of the class. With django-ninja, apply it to the callbacks of the API's URL patterns."
)


class _LeaseLost(Exception):
    """Raised to roll back a view whose lease expired and whose idempotency key a retry has taken."""


@dataclass(frozen=True, slots=True)
class Reservation:
    """One request's hold on an idempotency key, which keeps retries from running the view too.

    A retry can take the key over once the lease has expired.
    """

    alias: str
    key_digest: str
    token: UUID

    def store(self, response: HttpResponse, body: bytes | None, extra: Collection[str]) -> None:
        """Store the response for replay, in the caller's transaction.

        ``body`` is the content to store, or None to store only the status and headers. ``extra``
        names headers to store in addition to ``KEPT_HEADERS``. Raise ``_LeaseLost`` if a retry has
        taken over the idempotency key.

        Database errors are raised without their inner stack frames, because error reports would
        show the response among the local variables.
        """
        __traceback_hide__ = True
        kept = KEPT_HEADERS.union(name.lower() for name in extra)
        if body is None:
            kept -= _BODY_HEADERS
        headers = {name: value for name, value in response.items() if name.lower() in kept}
        content: dict[str, Any] = {"headers": headers, "body": body}
        if outbox_settings().seal_responses:
            content = encrypted_response(self.key_digest, headers, body)
        try:
            stored = self._reserved_row().update(
                status_code=response.status_code,
                lease_token=None,
                lease_expires_at=None,
                **content,
            )
        except DatabaseError as error:
            forget_frames(error)
            raise
        if not stored:
            raise _LeaseLost

    def release(self) -> None:
        """Release the idempotency key, so that the request can be retried.

        If releasing fails, the key becomes available when its lease expires.
        """
        with suppress(DatabaseError):
            self._reserved_row().delete()

    def _reserved_row(self) -> QuerySet[StoredResponse]:
        rows = StoredResponse.objects.using(self.alias)
        return rows.filter(key_digest=self.key_digest, lease_token=self.token)


def reserve(
    alias: str, identity: RequestIdentity, method: str, *, lease: timedelta, expires: timedelta
) -> Reservation | HttpResponse:
    """Reserve the idempotency key in a transaction of its own, and return the ``Reservation``.

    If the key is already in use, return the response to send instead of running the view: the
    stored response, 409 if the first request is still running, or 422 if the key was used for a
    different request. ``lease`` is how long the reservation lasts, and ``expires`` is how long the
    response will be replayed. Raise ``InTransaction`` if a transaction is already open.
    """
    if not uses_sql(connections[alias]):
        raise ImproperlyConfiguredOutbox(
            f"@idempotent_request cannot store responses in MongoDB ({alias!r}). Pass using=… with"
            " the alias of an SQL database, and write the view's changes to that database too."
        )
    if outbox_settings().seal_responses:
        verify_key(alias)
    reservation = Reservation(alias, identity.key_digest, uuid4())
    fresh: dict[str, Any] = {
        "fingerprint": identity.fingerprint,
        "method": method,
        "lease_token": reservation.token,
        "lease_expires_at": DatabaseNow() + lease,
        "expires_at": DatabaseNow() + expires,
    }
    rows = StoredResponse.objects.using(alias).filter(key_digest=identity.key_digest)
    while True:
        try:
            if insert_if_missing(rows, {"key_digest": identity.key_digest, **fresh}, _REMEDY):
                return reservation
            return database_for(alias).retrying(
                lambda: _take_over(rows, identity, fresh) or reservation
            )
        except StoredResponse.DoesNotExist:
            continue  # The reservation was released in the meantime.
        except MessageInProgress:
            return _in_progress()


def _take_over(
    rows: QuerySet[StoredResponse], identity: RequestIdentity, fresh: dict[str, Any]
) -> HttpResponse | None:
    """Return the stored response or an error response for an idempotency key that is in use.

    If the stored response or the lease has expired, reserve the key again by writing the column
    values ``fresh``, and return None.
    """
    is_answered = Q(status_code__isnull=False, expires_at__gt=DatabaseNow())
    is_live = Q(status_code=None, lease_expires_at__gt=DatabaseNow())
    with own_transaction(rows.db, _REMEDY):
        found: Any = (
            rows.select_for_update().annotate(is_answered=is_answered, is_live=is_live).get()
        )
        if not (found.is_answered or found.is_live):
            rows.update(status_code=None, headers={}, body=None, created_at=DatabaseNow(), **fresh)
            return None
    if found.fingerprint != identity.fingerprint:
        return _problem(
            HTTPStatus.UNPROCESSABLE_ENTITY,
            "reused",
            f"This {HEADER} was used for another request. Use a new one.",
        )
    return _replay(found) if found.is_answered else _in_progress()


def can_be_stored(response: HttpResponseBase) -> bool:
    """Return whether the response's status is final, so that it can be replayed to every retry.

    That is true for every status below 500, except 401, 403, 408, 409, 423, 425 and 429, after
    which a retry may succeed.
    """
    return response.status_code < 500 and response.status_code not in _TRY_AGAIN


#: The statuses that ask the client to authenticate or to retry, and that are therefore never
#: stored: Unauthorized, Forbidden, Request Timeout, Conflict, Locked, Too Early and Too Many
#: Requests.
_TRY_AGAIN = frozenset({401, 403, 408, 409, 423, 425, 429})


def _replay(found: StoredResponse) -> HttpResponse:
    __traceback_hide__ = True
    headers, body = response_in(found)
    replay = HttpResponse(body, status=found.status_code, headers=headers)
    if "Content-Type" not in headers:
        del replay["Content-Type"]
    replay[REPLAYED] = "true"
    return replay


# The decorator.
#
# It follows draft-ietf-httpapi-idempotency-key-header and Stripe's API. A repeated request gets the
# stored response, or 409 if the first one is still running. A key that is reused for a different
# request gets 422. A malformed key, or a missing key that is required, gets 400. Error responses
# use the format of RFC 9457.

HEADER = "Idempotency-Key"
_POLICIES = "_outbox_idempotency_policies"
View = TypeVar("View", bound=Callable[..., Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class IdempotencyPolicy:
    """The options of ``@idempotent_request``."""

    required: bool = False
    """Whether a request without an ``Idempotency-Key`` header is rejected with status 400. If
    false, the view handles it in a transaction, and nothing is stored.
    """
    methods: Collection[str] = ("POST", "PATCH")
    """The HTTP methods to protect. By default, methods that are already idempotent are left out."""
    expires: timedelta = timedelta(hours=24)
    """How long the stored response is replayed. After this time, the key counts as unused."""
    lease: timedelta = timedelta(minutes=1)
    """How long an unfinished request blocks its retries. It must exceed the view's run time."""
    max_body: int = 256 * 1024
    """The size in bytes of the largest response body that is stored. If the body is larger, a retry
    receives only the status and the headers.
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
    scope: Callable[[HttpRequest], str] = field(default=default_scope)
    """A function that returns a string to identify the request's client. Equal idempotency keys
    from different clients are then kept apart.
    """
    using: str = DEFAULT_DB_ALIAS
    """The database that the view writes to, on which its transaction is opened. While a tenant is
    active, the default is the database that the routers choose for that tenant.
    """

    def __post_init__(self) -> None:
        for option, problem in self._problems():
            raise ImproperlyConfiguredOutbox(f"@idempotent_request({option}=…): {problem}")

    def _problems(self) -> Iterator[tuple[str, str]]:
        if isinstance(self.methods, str) or not all(name.isupper() for name in self.methods):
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

    def transaction_on(self, alias: str) -> ViewTransaction:
        return ViewTransaction(
            self.request,
            alias,
            has_checks=self.has_checks,
            is_atomic_request=self.is_atomic_on(alias),
        )


@overload
def idempotent_request(view: View, /) -> View: ...
@overload
def idempotent_request(**options: Any) -> Callable[[View], View]: ...
def idempotent_request(view: Any = None, /, **options: Any) -> Any:
    """Decorate a view so that clients can safely repeat a request with an ``Idempotency-Key``
    header.

    A repeated request gets the stored response of the first one, and the view does not run again.
    Server errors, and statuses that ask the client to authenticate or to retry, are not stored.

    The decorator works on view functions and on methods of class-based views, synchronous or
    asynchronous, in Django and in Django REST framework. With django-ninja, use
    ``decorate_view(idempotent_request)``.

    The view runs in a transaction, with or without a key. If there is a key, the transaction also
    stores the response. It replaces the one that ``ATOMIC_REQUESTS`` would open on the same database.
    If the view fails, the work of REST framework's or django-ninja's authentication and throttles is kept.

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
    if not uses_sql(connection) or alias in frameworks.watch(call.request).after_checks:
        return call.run()
    # With ATOMIC_REQUESTS, Django lets a view call set_rollback() and still report success.
    may_be_undone = _has_atomic_requests(alias) and (call.is_atomic or connection.in_atomic_block)
    work = call.transaction_on(alias)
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
        return _problem(HTTPStatus.BAD_REQUEST, "missing", f"This request needs an {HEADER}.")
    try:
        key = parse_key(header)
    except MalformedKey as error:
        return _problem(HTTPStatus.BAD_REQUEST, "malformed", f"The {HEADER} {error}.")
    try:
        identity = identify(request, key, policy.scope(request), policy.max_request_body)
    except compat.BodyTooLarge:
        detail = f"A request with an {HEADER} can have at most {policy.max_request_body} bytes."
        return _problem(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "body_too_large", detail)
    reserved = reserve(
        policy.using, identity, request.method or "", lease=policy.lease, expires=policy.expires
    )
    if not isinstance(reserved, Reservation):
        return reserved
    _reserved_in(request).add(policy.using)
    try:
        return _handle(call, reserved, policy)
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
    return request.method not in policy.methods or policy.using in _reserved_in(request)


def _has_atomic_requests(alias: str) -> bool:
    return bool(connections[alias].settings_dict["ATOMIC_REQUESTS"])


def _handle(call: _Call, reservation: Reservation, policy: IdempotencyPolicy) -> HttpResponseBase:
    try:
        work = call.transaction_on(policy.using)
        with work.opened():
            response = rendering.rendered(call.run())
            work.judge(response)
            is_stored = not work.is_refused and _store(reservation, response, policy)
    except _LeaseLost:
        return _in_progress()
    except BaseException:
        reservation.release()
        raise
    if not is_stored:
        reservation.release()
    return response


def _store(reservation: Reservation, response: HttpResponseBase, policy: IdempotencyPolicy) -> bool:
    """Store the response in the view's transaction, and return True.

    Return False without storing it if its status is not final or the transaction will be rolled
    back. Raise ``ResponseNotStorable`` for a streaming response.
    """
    __traceback_hide__ = True  # The body may contain personal data.
    if not can_be_stored(response) or transaction.get_rollback(using=policy.using):
        return False
    if not isinstance(response, HttpResponse):
        raise ResponseNotStorable(type(response).__name__)
    body = response.content if policy.store_body else None
    if body is not None and len(body) > policy.max_body:
        body = None
    reservation.store(response, body, policy.keep_headers)
    return True


def _in_progress() -> HttpResponse:
    response = _problem(
        HTTPStatus.CONFLICT,
        "in_progress",
        f"A request with this {HEADER} is in progress. Send it again later.",
    )
    response["Retry-After"] = "1"
    return response


def _problem(status: HTTPStatus, code: str, detail: str) -> HttpResponse:
    """Return an error response in the RFC 9457 format, with a machine-readable ``code``."""
    content = {
        "type": "about:blank",
        "title": status.phrase,
        "status": status.value,
        "detail": detail,
        "code": f"idempotency_key_{code}",
    }
    return JsonResponse(content, status=status, content_type="application/problem+json")
