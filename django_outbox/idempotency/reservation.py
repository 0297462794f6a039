"""Reserve an idempotency key, store the response and replay it, all in the view's transaction.

A key is reserved by a lock that nobody waits for, and that ends with the transaction or its process.
The response exists only if the view's changes were committed. Should two requests pass the lock, for
example because one reads an old snapshot, the table's unique index rolls the second one back.

A committed row cannot be the reservation, because the owner is known only after the authentication,
whose transaction continues in the view. On MySQL, an uncommitted row could block other keys. The cost
is that a view that hangs keeps its key until its connection ends.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack
from datetime import timedelta
from http import HTTPStatus
from typing import Any, NoReturn

from django.db import Error as DatabaseError
from django.db import IntegrityError, transaction
from django.db.models import Q
from django.http import HttpResponse, JsonResponse

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.foundation.logs import forget_frames
from django_outbox.idempotency.frameworks import Answered
from django_outbox.idempotency.owners import Owner, sender_range
from django_outbox.idempotency.sealing import encrypted_response, response_in
from django_outbox.models import StoredResponse
from django_outbox.models.encrypted_json import verify_key
from django_outbox.parts import should_encrypt

HEADER = "Idempotency-Key"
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
#: After these, the client is expected to return with other credentials.
_NOT_ADMITTED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
#: A row without a status is a committed reservation, which holds until its lease ends.
_IS_VALID = Q(status_code__isnull=False, expires_at__gt=DatabaseNow()) | Q(
    status_code=None, lease_expires_at__gt=DatabaseNow()
)


class Reservation:
    """One request's hold on its idempotency key."""

    def __init__(self, alias: str, owner: Owner, fingerprint: str, *, has_checks: bool) -> None:
        self.answer: HttpResponse | None = None
        """The response to send instead of the view's, if the key is in use."""
        self.is_held = False
        self.locks = ExitStack()
        """Close this after the transaction."""
        self._rows = StoredResponse.objects.using(alias)
        self._owner = owner
        self._fingerprint = fingerprint
        self._equal = owner.bound_to_target(fingerprint)
        """The fingerprints of this request's earlier attempts. The first is valid for any host and headers."""
        self._sender = owner.sender_digest(fingerprint)
        self._has_checks = has_checks
        self._encrypts = should_encrypt(outbox_settings().seal_responses)
        if self._encrypts:
            verify_key(alias)

    def take(self, request: Any) -> None:
        """Reserve the key for the authenticated request, or set ``answer`` and raise ``Answered``."""
        __traceback_hide__ = True
        self._method = request.method
        self._digests = digests = self._owner.digests(request, self._fingerprint)
        is_locked = self._lock()
        wanted = [digests.own, digests.early, digests.content, digests.anybody, self._sender]
        rows: Any = self._rows.filter(key_digest__in=wanted).annotate(is_valid=_IS_VALID)
        self._expired = {row.key_digest: row.pk for row in rows if not row.is_valid}
        found = {row.key_digest: row for row in rows if row.is_valid}
        self._has_sender_row = found.pop(self._sender, None) is not None
        earlier = found.get(digests.own)
        if earlier is None and digests.is_early_own:
            earlier = found.get(digests.early)
        if earlier is None and digests.content in found:
            pointer, _body = response_in(found[digests.content])
            if pointer.get("client") == digests.own:  # It has the cookies of the first response.
                earlier = self._rows.filter(_IS_VALID, key_digest=pointer["response"]).first()
        if earlier is not None and earlier.fingerprint not in self._equal:
            detail = f"This {HEADER} was used for another request. Use a new one."
            self._refuse(problem(HTTPStatus.UNPROCESSABLE_ENTITY, "reused", detail))
        if earlier is not None:
            self._refuse(_replay(earlier) if earlier.status_code else _in_progress())
        for row in found.values():
            if self._may_be_first_attempt(row):
                self._refuse(_of_other_client() if row.status_code else _in_progress())
        if digests.is_guest and self._has_equal_request():
            self._refuse(_of_other_client())
        if not is_locked:
            self._refuse(_in_progress())
        self.is_held = True

    def _lock(self) -> bool:
        """Try to lock the key, and to keep equal requests out unless both come from users."""
        database = database_for(self._rows.db)
        digests = self._digests
        if not self.locks.enter_context(database.try_lock(digests.own)):
            return False
        if digests.content is None:
            return True
        names = (digests.content, f"{digests.content} 2")
        results = (self.locks.enter_context(database.try_lock(name)) for name in names)
        return all(results) if digests.is_guest else any(results)

    def _may_be_first_attempt(self, row: StoredResponse) -> bool:
        """Return whether another owner's row may be that of this client's earlier attempt."""
        digests = self._digests
        if row.fingerprint not in self._equal:
            return False
        if row.key_digest == digests.content:
            pointer, _body = response_in(row)
            return digests.is_guest or "turned_away" not in pointer
        if row.key_digest == digests.early:
            return True
        # For any other status, the row under the content's digest decides.
        return (row.status_code or 0) < HTTPStatus.MULTIPLE_CHOICES

    def _has_equal_request(self) -> bool:
        """Return whether an equal request has left a sender's row, as that of every user does."""
        rows = self._rows.filter(_IS_VALID, key_digest__range=sender_range(self._sender))
        return rows.exclude(status_code__in=_NOT_ADMITTED).exists()

    def recall(self) -> HttpResponse | None:
        """Return the stored response for a request that the checks have refused, if it is a retry.

        The first attempt may itself have used up a quota or replaced the client's token.
        """
        __traceback_hide__ = True
        rows = self._rows.filter(_IS_VALID, fingerprint__in=self._equal).exclude(status_code=None)
        digest = self._owner.user_digest()
        try:
            with transaction.atomic(using=rows.db):
                if not digest and (sender := rows.filter(key_digest=self._sender).first()):
                    pointer, _body = response_in(sender)
                    digest = pointer["response"]
                earlier = rows.filter(key_digest=digest).first() if digest else None
        except DatabaseError:
            return None  # The table may need a role or a schema that only the checks would set.
        return _replay(earlier) if earlier else None

    def store(
        self,
        response: HttpResponse,
        body: bytes | None,
        extra: Collection[str],
        expires: timedelta,
        *,
        is_turned_away: bool,
    ) -> None:
        """Store the response for replay. Raise ``Answered`` if another request has done so.

        ``body`` is the content to store, or None to store only the status and headers. ``extra``
        names headers to store in addition to ``KEPT_HEADERS``. ``is_turned_away`` says that the view
        has not acted, so a guest may log in and send the request again.
        """
        __traceback_hide__ = True
        kept = KEPT_HEADERS.union(name.lower() for name in extra)
        if body is None:
            kept -= _BODY_HEADERS
        headers = {name: value for name, value in response.items() if name.lower() in kept}
        status = response.status_code
        digests = self._digests
        contents = {digests.own: (headers, body)}
        pointer = {"response": digests.own}
        if digests.content and digests.is_guest and status not in _NOT_ADMITTED:
            note = {"turned_away": "true"} if is_turned_away else {}
            if response.cookies:
                client = self._owner.digest_after(response)
                contents[digests.content] = ({**pointer, **note, "client": client}, None)
            elif digests.own != digests.anybody or status >= HTTPStatus.MULTIPLE_CHOICES:
                contents[digests.content] = (note, None)
        is_of_user = digests.content is not None and not digests.is_guest
        if (self._has_checks or is_of_user) and not self._has_sender_row:
            contents[self._sender] = (pointer, None)
        rows = [
            StoredResponse(
                key_digest=digest,
                fingerprint=self._equal[-1] if digest == digests.own else self._fingerprint,
                method=self._method,
                status_code=status,
                expires_at=DatabaseNow() + expires,
                **self._columns(digest, *content),
            )
            for digest, content in contents.items()
        ]
        if expired := [pk for digest, pk in self._expired.items() if digest in contents]:
            self._rows.filter(pk__in=expired).exclude(_IS_VALID).delete()
        try:
            self._rows.bulk_create(rows)  # It sends no signal, so no audit log gets the response.
        except IntegrityError:
            self._refuse(_in_progress())
        except DatabaseError as error:
            forget_frames(error)  # An error report would show the response among their variables.
            error.add_note(
                f"@idempotent_request could not store a response of {len(body or b''):,} bytes. If that"
                " is too large for the database, pass max_body, or raise MySQL's max_allowed_packet."
            )
            raise

    def _columns(self, digest: str, headers: dict[str, str], body: bytes | None) -> dict[str, Any]:
        __traceback_hide__ = True
        if self._encrypts:
            return encrypted_response(digest, headers, body)
        return {"headers": headers, "body": body}

    def _refuse(self, answer: HttpResponse) -> NoReturn:
        self.answer = answer
        raise Answered from None


def _replay(found: StoredResponse) -> HttpResponse:
    __traceback_hide__ = True
    headers, body = response_in(found)
    replay = HttpResponse(body, status=found.status_code, headers=headers)
    if "Content-Type" not in headers:
        del replay["Content-Type"]
    replay[REPLAYED] = "true"
    return replay


def _in_progress() -> HttpResponse:
    detail = f"A request with this {HEADER} is in progress. Send it again later."
    response = problem(HTTPStatus.CONFLICT, "in_progress", detail)
    response["Retry-After"] = "1"
    return response


def _of_other_client() -> HttpResponse:
    detail = (
        f"An equal request with this {HEADER} has been handled, perhaps for another client, so its"
        " response cannot be sent. If that request was not yours, use a new key."
    )
    return problem(HTTPStatus.UNPROCESSABLE_ENTITY, "other_client", detail)


def problem(status: HTTPStatus, code: str, detail: str) -> HttpResponse:
    """Return an error response in the RFC 9457 format, with a machine-readable ``code``."""
    content = {
        "type": "about:blank",
        "title": status.phrase,
        "status": status.value,
        "detail": detail,
        "code": f"idempotency_key_{code}",
    }
    return JsonResponse(content, status=status, content_type="application/problem+json")
