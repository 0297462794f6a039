"""``@idempotent_request``: a client may send a request again without fearing that it counts twice."""

from __future__ import annotations

import hashlib
import hmac
import inspect
import json
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial, wraps
from http import HTTPStatus
from io import BytesIO
from typing import Any, TypeVar, overload
from uuid import UUID, uuid4

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.core.files.uploadedfile import UploadedFile
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db import Error as DatabaseError
from django.db.models import Q, QuerySet
from django.http import HttpRequest, HttpResponse, JsonResponse, QueryDict
from django.http.response import HttpResponseBase
from django.utils.datastructures import MultiValueDict

from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    MessageInProgress,
    ResponseNotStorable,
)
from django_outbox.idempotency.calls import insert_if_missing, own_transaction
from django_outbox.logs import forget_frames
from django_outbox.models import StoredResponse

# What identifies an idempotent HTTP request: its key, its scope, and what it asks for.
#
# The key is the client's (draft-ietf-httpapi-idempotency-key-header): an RFC 9651 string in quotes, or
# bare, as Stripe's clients send it. Only digests leave this module: the stored rows hold no key, and
# without the key, which is random, no request's body can be guessed from them.

#: Characters; Stripe's bound.
MAX_KEY = 255
_QUOTED = re.compile(r'"((?:[\x20-\x21\x23-\x5b\x5d-\x7e]|\\["\\])*)"', re.ASCII)
_BARE = re.compile(r"[\x21\x23-\x2b\x2d-\x7e]+", re.ASCII)  # visible, no quote, no comma
_ESCAPE = re.compile(r"\\(.)")


class MalformedKey(ValueError):
    """The header is no usable key. The text says why and holds nothing of it."""


@dataclass(frozen=True, slots=True)
class RequestIdentity:
    """Two digests: which request this claims to be, and what it asks for."""

    key_digest: str
    """Of scope, method, path and key: the same for every retry."""
    fingerprint: str = field(repr=False)
    """Of query, content type and body, under the key: differs when a key is used for another request."""


def parse_key(header: str) -> str:
    """The key in an ``Idempotency-Key`` header. Raises ``MalformedKey``."""
    text = header.strip(" \t")
    if quoted := _QUOTED.fullmatch(text):
        key = _ESCAPE.sub(r"\1", quoted[1])
    elif _BARE.fullmatch(text):
        key = text
    else:
        raise MalformedKey("is neither a quoted string (RFC 9651) nor visible ASCII characters")
    if not 1 <= len(key) <= MAX_KEY:
        raise MalformedKey(f"must have 1 to {MAX_KEY} characters")
    return key


def identify(request: HttpRequest, key: str, scope: str) -> RequestIdentity:
    """Digest the request. Reads its body; what Django raises for a body too large is raised on."""
    __traceback_hide__ = True  # from error reports: the scope may be somebody's credentials
    parts = [scope, request.method or "", request.path, key]
    fingerprint = hmac.new(key.encode(), digestmod=hashlib.sha256)
    fingerprint.update(_packed([request.META.get("QUERY_STRING", ""), request.content_type or ""]))
    for piece in _body(request):
        fingerprint.update(piece)
    return RequestIdentity(hashlib.sha256(_packed(parts)).hexdigest(), fingerprint.hexdigest())


def default_scope(request: HttpRequest) -> str:
    """Who is asking: the user, else the credentials in ``Authorization``, else anybody.

    Where clients renew tokens between retries without a Django session, pass a ``scope`` that says
    whose token it is.
    """
    user = getattr(request, "user", None)
    if user is not None and user.is_authenticated:
        return f"user {user.pk}"
    credentials = request.headers.get("Authorization", "")
    return f"credentials {credentials}" if credentials else "anybody"


def _packed(parts: list[str]) -> bytes:
    return json.dumps(parts).encode()


def _body(request: HttpRequest) -> Iterator[bytes]:
    if request.content_type != "multipart/form-data":
        yield request.body
        return
    # A retry has another boundary between the same parts, and reading a form uses up the body.
    fields, uploads = _form(request)
    yield json.dumps(sorted(fields.lists())).encode()
    for name, files in sorted(uploads.lists()):
        for file in files:
            yield json.dumps([name, file.name, file.content_type, file.size]).encode()
            yield from file.chunks()
            file.seek(0)


def _form(request: HttpRequest) -> tuple[QueryDict, MultiValueDict[str, UploadedFile[Any]]]:
    if request.method == "POST":
        return request.POST, request.FILES
    # Django parses forms only for POST. Parsing a copy leaves the body for the view.
    return request.parse_file_upload(request.META, BytesIO(request.body))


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
    "Put @idempotent_request on the view itself, or on dispatch() of its class, and no"
    " transaction.atomic around it."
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
    """The database of the view's effect; the view runs in one transaction on it."""

    def __post_init__(self) -> None:
        for option, problem in self._problems():
            raise ImproperlyConfiguredOutbox(f"@idempotent_request({option}=…): {problem}")

    def _problems(self) -> Iterator[tuple[str, str]]:
        if isinstance(self.methods, str) or not all(name.isupper() for name in self.methods):
            yield "methods", 'must be a list of methods in capitals: ["POST", "PATCH"].'
        for option in ("expires", "lease"):
            if getattr(self, option) <= timedelta(0):
                yield option, "must be longer than nothing."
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
    """Let clients repeat requests to this view safely; options are :class:`IdempotencyPolicy`'s.

    For functions, sync or async, and for classes through ``method_decorator(…, name="dispatch")``.
    The view runs in one transaction together with the storing of its response, so it is taken out of
    ``ATOMIC_REQUESTS`` for that database.
    """
    policy = IdempotencyPolicy(**options)
    return _decorate(view, policy) if view is not None else partial(_decorate, policy=policy)


def _decorate(view: Any, policy: IdempotencyPolicy) -> Any:
    if isinstance(view, type):
        raise ImproperlyConfiguredOutbox(
            f"@idempotent_request does not decorate the class {view.__name__} itself. Write"
            ' @method_decorator(idempotent_request, name="dispatch").'
        )
    is_atomic = policy.using not in getattr(view, "_non_atomic_requests", ())
    is_async = _is_async(view)

    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        answer = _answer_async if is_async else _answer
        return answer(request, partial(view, request, *args, **kwargs), policy, is_atomic)

    if iscoroutinefunction(view):
        markcoroutinefunction(wrapper)
    return transaction.non_atomic_requests(using=policy.using)(wraps(view)(wrapper))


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
    return _handle(reserved, call, policy) if isinstance(reserved, Reservation) else reserved


def _is_exempt(request: HttpRequest, policy: IdempotencyPolicy) -> bool:
    if request.method not in policy.methods:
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
    if not can_be_stored(response) or connections[policy.using].needs_rollback:
        return False
    if not isinstance(response, HttpResponse):
        raise ResponseNotStorable(type(response).__name__)
    body = response.content if policy.store_body else None
    if body is not None and len(body) > policy.max_body:
        body = None
    reservation.store(response, body, policy.keep_headers)
    return True


def _rendered(response: Any) -> HttpResponseBase:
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
