"""``@idempotent_request``: a client may send a request again without fearing that it counts twice."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext, suppress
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

from django_outbox.databases import alias_for, database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    MessageInProgress,
    ResponseNotStorable,
)
from django_outbox.idempotency import compat
from django_outbox.idempotency.calls import insert_if_missing, own_transaction
from django_outbox.idempotency.identity import (
    MalformedKey,
    RequestIdentity,
    default_scope,
    identify,
    parse_key,
)
from django_outbox.logs import forget_frames
from django_outbox.models import StoredResponse
from django_outbox.tenants import current_tenant

# Responses to idempotent requests: reserve a key, store what was answered, answer it again.
#
# The reservation is committed before the view runs, so that a second request sees it and is told to
# wait. The response is stored in the view's transaction: there is one exactly where the effect is
# committed, and a reservation whose lease has run out without one had no effect and is free again.

REPLAYED = "Idempotent-Replayed"
#: The response headers that are stored. Cookies, and what middleware adds, are made anew each time.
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
#: Headers that mean nothing without the body they describe.
_BODY_HEADERS = frozenset(
    {"content-disposition", "content-encoding", "content-language", "content-type", "etag"}
)
_REMEDY = (
    "@idempotent_request opens the view's transaction itself, so do not wrap it in transaction.atomic."
    " With ATOMIC_REQUESTS, put it on the function that the URL pattern calls (above @api_view), or on"
    " dispatch() of the class. With django-ninja, apply it to the callbacks of the API's URL patterns."
)


class _LeaseLost(Exception):
    """Another request has taken the key over; this one's effect is rolled back."""


@dataclass(frozen=True, slots=True)
class Reservation:
    """The right to handle one request, until the lease ends or somebody else has taken it."""

    alias: str
    key_digest: str
    token: UUID

    def store(self, response: HttpResponse, body: bytes | None, extra: Collection[str]) -> None:
        """Store the response in the caller's transaction. Raises ``_LeaseLost``.

        What the database raises comes without the frames that held the response: error reports show
        the variables of each.
        """
        __traceback_hide__ = True
        kept = KEPT_HEADERS.union(name.lower() for name in extra)
        if body is None:
            kept -= _BODY_HEADERS
        headers = {name: value for name, value in response.items() if name.lower() in kept}
        try:
            stored = self._reserved_row().update(
                status_code=response.status_code,
                headers=headers,
                body=body,
                lease_token=None,
                lease_expires_at=None,
            )
        except DatabaseError as error:
            forget_frames(error)
            raise
        if not stored:
            raise _LeaseLost

    def release(self) -> None:
        """Give the key back: the request may be made again. Where that fails, the lease runs out."""
        with suppress(DatabaseError):
            self._reserved_row().delete()

    def _reserved_row(self) -> QuerySet[StoredResponse]:
        rows = StoredResponse.objects.using(self.alias)
        return rows.filter(key_digest=self.key_digest, lease_token=self.token)


def reserve(
    alias: str, identity: RequestIdentity, method: str, *, lease: timedelta, expires: timedelta
) -> Reservation | HttpResponse:
    """Reserve the key in a transaction of its own; else the response that is given without calling the view.

    Raises ``InTransaction`` where it would not be its own.
    """
    if connections[alias].vendor == "mongodb":
        raise ImproperlyConfiguredOutbox(
            f"@idempotent_request cannot keep its responses in MongoDB ({alias!r}): name another database by"
            " using=…, where the view's effect is written too."
        )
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
            continue  # the reservation was released meanwhile
        except MessageInProgress:
            return _in_progress()


def _take_over(
    rows: QuerySet[StoredResponse], identity: RequestIdentity, fresh: dict[str, Any]
) -> HttpResponse | None:
    """The response that the existing row calls for; None where the row had expired and is reserved anew."""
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
    """Whether the answer is final, and so is given to every retry.

    Server errors are not final, nor are statuses that ask the client to authenticate or to retry.
    """
    return response.status_code < 500 and response.status_code not in _TRY_AGAIN


#: Unauthorized, Forbidden, Request Timeout, Conflict, Locked, Too Early, Too Many Requests.
_TRY_AGAIN = frozenset({401, 403, 408, 409, 423, 425, 429})


def _replay(found: StoredResponse) -> HttpResponse:
    body = bytes(found.body) if found.body is not None else b""
    replay = HttpResponse(body, status=found.status_code, headers=found.headers)
    if "Content-Type" not in found.headers:
        del replay["Content-Type"]
    replay[REPLAYED] = "true"
    return replay


# The decorator.
#
# The behaviour of draft-ietf-httpapi-idempotency-key-header and of Stripe's interface: same key and
# same request gives the stored response, same key and another request 422, still in progress 409,
# key missing where required or malformed 400; problems as RFC 9457.

HEADER = "Idempotency-Key"
View = TypeVar("View", bound=Callable[..., Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class IdempotencyPolicy:
    """What ``@idempotent_request`` does with a request that carries a key."""

    required: bool = False
    """Whether a request without a key is refused; else it is handled as if undecorated."""
    methods: Collection[str] = ("POST", "PATCH")
    """The others are idempotent by definition, or read only (RFC 9110, 9.2)."""
    expires: timedelta = timedelta(hours=24)
    """How long the response is given again; afterwards the key is as good as new."""
    lease: timedelta = timedelta(minutes=1)
    """Longer than the view can take: after it, a request that never ended no longer bars its retry."""
    max_body: int = 256 * 1024
    """Bytes; a longer body is not stored, and a retry gets status and headers only."""
    store_body: bool = True
    """False keeps personal data out of the table: a retry gets status and headers only."""
    keep_headers: Collection[str] = ()
    """Response headers to store besides those that describe the answer. Never cookies."""
    scope: Callable[[HttpRequest], str] = field(default=default_scope)
    """Whose keys they are: the same key of two scopes is two keys."""
    using: str = DEFAULT_DB_ALIAS
    """The database of the view's effect; the view runs in one transaction on it. While a tenant is active,
    the default is the database that the routers choose for that tenant."""

    def __post_init__(self) -> None:
        for option, problem in self._problems():
            raise ImproperlyConfiguredOutbox(f"@idempotent_request({option}=…): {problem}")

    def _problems(self) -> Iterator[tuple[str, str]]:
        if isinstance(self.methods, str) or not all(name.isupper() for name in self.methods):
            yield "methods", 'must be a list of methods in capitals: ["POST", "PATCH"].'
        for option in ("expires", "lease"):
            if getattr(self, option) <= timedelta(0):
                yield option, "must be a positive timedelta."
        if isinstance(self.keep_headers, str):
            yield "keep_headers", 'must be a list of names: ["X-Order-Id"].'
        elif any(name.lower() == "set-cookie" for name in self.keep_headers):
            yield (
                "keep_headers",
                "cookies are never stored; a replayed session cookie would log somebody in.",
            )


@overload
def idempotent_request(view: View, /) -> View: ...
@overload
def idempotent_request(**options: Any) -> Callable[[View], View]: ...
def idempotent_request(view: Any = None, /, **options: Any) -> Any:
    """Let clients repeat requests to this view safely. The options are those of :class:`IdempotencyPolicy`.

    Decorates a view function or a method of a class-based view, synchronous or asynchronous, in Django and in
    Django REST framework. With django-ninja, use ``decorate_view(idempotent_request)``.

    The view runs in one transaction with the storing of its response. That transaction replaces the one of
    ``ATOMIC_REQUESTS`` for the same database.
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
        # Above @api.post(): django-ninja holds the undecorated function, and would never call the wrapper.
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
        call = partial(view, *args, **kwargs)
        # Inside a view of REST framework, Django has applied ATOMIC_REQUESTS already.
        return answer(
            request, call, _for_tenant(policy), is_atomic and not _is_of_rest_framework(request)
        )

    if iscoroutinefunction(view):
        markcoroutinefunction(wrapper)
    if "ninja" in sys.modules and inspect.isfunction(view):
        # django-ninja would look up annotations that are strings in this module, not in the view's.
        with suppress(Exception):
            vars(wrapper)["__signature__"] = inspect.signature(view, eval_str=True)
    return transaction.non_atomic_requests(using=policy.using)(wrapper)


def _for_tenant(policy: IdempotencyPolicy) -> IdempotencyPolicy:
    """Return the policy with the active tenant's database, so that response and effect commit together."""
    if policy.using != DEFAULT_DB_ALIAS or current_tenant() is None:
        return policy
    return replace(policy, using=alias_for(StoredResponse))


def _request_among(args: tuple[Any, ...], kwargs: dict[str, Any], view: Any) -> Any:
    """Return the request, which is the first argument of a function and the second of a method."""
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
    """Whether the view returns a coroutine: an async function, or the dispatch() of an async class."""
    if iscoroutinefunction(view):
        return True
    # method_decorator hands over a partial of the bound method; dispatch() itself is always plain.
    bound = inspect.unwrap(view, stop=lambda wrapped: isinstance(wrapped, partial))
    instance = getattr(getattr(bound, "func", None), "__self__", None)
    return bool(getattr(instance, "view_is_async", False))


async def _answer_async(
    request: HttpRequest, call: Callable[[], Any], policy: IdempotencyPolicy, is_atomic: bool
) -> HttpResponseBase:
    # A transaction belongs to a thread. The view's coroutine runs in this event loop as before, but
    # its thread-sensitive calls, Django's database calls among them, run in the thread below, and so
    # inside the transaction that is open there.
    async def awaited() -> Any:
        response = call()
        return await response if inspect.isawaitable(response) else response

    if _is_exempt(request, policy) and not _wants_transaction(policy.using, is_atomic):
        response: HttpResponseBase = await awaited()
        return response
    return await sync_to_async(_answer)(request, async_to_sync(awaited), policy, is_atomic)


def _answer(
    request: HttpRequest, call: Callable[[], Any], policy: IdempotencyPolicy, is_atomic: bool
) -> HttpResponseBase:
    if _is_exempt(request, policy):
        # As if it were undecorated, ATOMIC_REQUESTS included.
        atomic = _wants_transaction(policy.using, is_atomic)
        with transaction.atomic(using=policy.using) if atomic else nullcontext():
            response: HttpResponseBase = call()
        return response
    if not _is_of_rest_framework(request):
        return _answer_once(request, call, policy)
    response = _answer_once(request, lambda: compat.finalize(request, call()), policy)
    compat.skip_finalizing(request, response)
    return response


def _answer_once(
    request: HttpRequest, call: Callable[[], Any], policy: IdempotencyPolicy
) -> HttpResponseBase:
    header = request.headers.get(HEADER)
    if header is None:
        return _problem(HTTPStatus.BAD_REQUEST, "missing", f"This request needs an {HEADER}.")
    try:
        key = parse_key(header)
    except MalformedKey as error:
        return _problem(HTTPStatus.BAD_REQUEST, "malformed", f"The {HEADER} {error}.")
    identity = identify(request, key, policy.scope(request))
    reserved = reserve(
        policy.using, identity, request.method or "", lease=policy.lease, expires=policy.expires
    )
    if not isinstance(reserved, Reservation):
        return reserved
    _reserved_in(request).add(policy.using)
    try:
        return _handle(reserved, call, policy)
    finally:
        _reserved_in(request).discard(policy.using)


def _reserved_in(request: HttpRequest) -> set[str]:
    """Return the databases in which a decorator that is running has reserved this request's key."""
    aliases: set[str] = vars(compat.django_request(request)).setdefault(
        "_outbox_reserved_in", set()
    )
    return aliases


def _is_exempt(request: HttpRequest, policy: IdempotencyPolicy) -> bool:
    # One decorated view may call another, as partial_update() calls update(). The outer decorator covers both.
    if request.method not in policy.methods or policy.using in _reserved_in(request):
        return True
    return HEADER not in request.headers and not policy.required


def _wants_transaction(alias: str, is_atomic: bool) -> bool:
    return is_atomic and bool(connections[alias].settings_dict["ATOMIC_REQUESTS"])


def _handle(
    reservation: Reservation, call: Callable[[], Any], policy: IdempotencyPolicy
) -> HttpResponseBase:
    database = database_for(policy.using)
    try:
        with transaction.atomic(using=policy.using):
            effect = database.begin_effect()
            response = _rendered(call())
            if response.status_code < HTTPStatus.BAD_REQUEST:
                database.refuse_undone(effect)
            is_stored = _store(reservation, response, policy)
    except _LeaseLost:
        return _in_progress()
    except BaseException:
        reservation.release()
        raise
    if not is_stored:
        reservation.release()
    return response


def _store(reservation: Reservation, response: HttpResponseBase, policy: IdempotencyPolicy) -> bool:
    """Store the response beside the effect; False where there is nothing to be given again."""
    __traceback_hide__ = True  # from error reports: the body may be personal
    if response.status_code >= 500:
        # Not stored, so the retry runs again: what it has done so far must not stay.
        transaction.set_rollback(True, using=policy.using)
    if not can_be_stored(response) or transaction.get_rollback(using=policy.using):
        return False
    if not isinstance(response, HttpResponse):
        raise ResponseNotStorable(type(response).__name__)
    body = response.content if policy.store_body else None
    if body is not None and len(body) > policy.max_body:
        body = None
    reservation.store(response, body, policy.keep_headers)
    return True


def _rendered(response: Any) -> HttpResponseBase:
    __traceback_hide__ = True
    if not isinstance(response, HttpResponseBase):
        raise ImproperlyConfiguredOutbox(
            f"The function under @idempotent_request returned {type(response).__name__}, not an"
            " HttpResponse, so its changes were rolled back. Put the decorator on the view that returns the"
            " response. With django-ninja, write @decorate_view(idempotent_request)."
        )
    # A lazy response would be rendered after the transaction; what it is must be known inside.
    render = getattr(response, "render", None)
    rendered: HttpResponseBase = render() if callable(render) else response
    return rendered


def _in_progress() -> HttpResponse:
    response = _problem(
        HTTPStatus.CONFLICT,
        "in_progress",
        f"A request with this {HEADER} is in progress. Send it again later.",
    )
    response["Retry-After"] = "1"
    return response


def _problem(status: HTTPStatus, code: str, detail: str) -> HttpResponse:
    """A problem document (RFC 9457); ``code`` tells programs which."""
    content = {
        "type": "about:blank",
        "title": status.phrase,
        "status": status.value,
        "detail": detail,
        "code": f"idempotency_key_{code}",
    }
    return JsonResponse(content, status=status, content_type="application/problem+json")
