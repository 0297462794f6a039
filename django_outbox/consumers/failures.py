"""Store the latest failure of each consumer for each message, so that the admin can show it.

A broker keeps no history, so these rows are also the only record that a message waits for a retry or was
dead-lettered. Nothing here runs when a handler succeeds. See docs/decisions/admin.md.
"""

from __future__ import annotations

import json
from contextlib import ExitStack, suppress
from datetime import timedelta
from itertools import count
from typing import Any, Final
from uuid import UUID

from django.db.models import QuerySet
from django.db.models.functions import Coalesce

from django_outbox.causes import Cause
from django_outbox.consumers.policy import (
    Disposition,
    ErrorReport,
    Failed,
    Failure,
    GiveUp,
    Postpone,
    RetryLater,
)
from django_outbox.databases import alias_for, database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.foundation.logs import class_name, raised_at
from django_outbox.foundation.logs.error_details import full_traceback, shows_details
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable, shortened
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages import Message
from django_outbox.models import FailureOutcome, ProcessedMessage, StoredFailure
from django_outbox.observers import attempt_failed
from django_outbox.parts import has_keyring
from django_outbox.tenants import UnknownTenant, in_tenant_of, scoped_id, sharing_tenant, tenant_of

logger = get_logger("django_outbox.consumers")

#: The consumer name under which the failure of a message that no consumer handles is stored.
NO_CONSUMER: Final = ""
#: The consumer name under which the errors of a mail backend are stored.
MAIL_BACKEND: Final = "django-mail"
#: The maximum number of rows in the ``StoredFailure`` table. The oldest are deleted first.
MAX_ROWS = 100_000
#: Each process enforces ``MAX_ROWS`` at its first insert, and then once in this many inserts.
TRIM_EVERY = 200
#: The maximum number of old rows that are deleted while one failure is stored, so that this stays
#: fast.
_TRIM_AT_ONCE: Final = 900
_MAX_REASON: Final = 1000
_ENCRYPTED: Final = "$encrypted"
_inserts = count()


def report_of(error: BaseException) -> ErrorReport:
    """Return an exception's class, location and traceback, for ``store_failure()``.

    The traceback is empty unless the project has a default keyring with which to encrypt it, or
    ``SHOW_ERROR_DETAILS`` allows storing it in plaintext.
    """
    __traceback_hide__ = True
    text = ""
    with suppress(Exception):  # Invalid settings or a broken exception must not hide the failure.
        if has_keyring() or shows_details():
            text = full_traceback(error)
    return ErrorReport(printable(class_name(error)), printable(raised_at(error, 2)), text)


def store_failure(
    consumer: str,
    message: Message,
    failed: Failed,
    disposition: Disposition | None = None,
    *,
    is_last: bool = False,
) -> None:
    """Store a failed attempt as the consumer's latest failure for this message, for the admin.

    Call this after the attempt's transaction has ended. ``disposition`` is what happens to the
    message next, or None if the relay decides that. In that case, ``is_last`` says that the relay
    will not retry it.

    Observers are told too. A failure that a database outage caused is not stored. An error while
    storing is logged instead of raised.
    """
    __traceback_hide__ = True
    attempt_failed(consumer, message, failed, is_last=is_last or isinstance(disposition, GiveUp))
    if failed.cause is Cause.OUTAGE:
        return  # A database is down, and another connection attempt would only delay the worker.
    try:
        with suppress(UnknownTenant), in_tenant_of(message):
            _store(consumer, message, failed, disposition)
    except Exception as error:
        _warn(message, "failure", error)


def _store(
    consumer: str, message: Message, failed: Failed, disposition: Disposition | None
) -> None:
    __traceback_hide__ = True
    rows = _rows_of(message)
    row = StoredFailure(message_id=_stored_id(message), consumer=printable(consumer)[:100])
    values: dict[str, Any] = {
        "attempt": min(message.attempt, 2**31 - 1),
        "reason": shortened(printable(failed.reason), _MAX_REASON),
        "cause": failed.cause.value,
        "failed_at": DatabaseNow(),
        "outcome": _outcome(disposition),
        "delay": None,
    }
    if isinstance(disposition, RetryLater | Postpone):
        values["delay"] = disposition.delay.total_seconds()
    if isinstance(disposition, GiveUp):
        values["lost_connections"] = None  # A requeued message starts again.
    if failed.report:
        values["exception"] = shortened(failed.report.exception, 255)
        values["location"] = shortened(failed.report.location, 255)
        values["traceback"] = _storable(row, failed.report.traceback, message, rows.db)
    # A postponement is not an error, so the exception of an earlier attempt stays.
    elif failed.failure not in (Failure.POSTPONED, Failure.UNAVAILABLE):
        values["exception"] = ""
        values["location"] = ""
        values["traceback"] = None
    database = database_for(rows.db)
    # If the caller has a transaction open, an error must not break it.
    with database.atomic():
        if rows.filter(consumer=row.consumer).update(**values):
            return
    # This is a second transaction, because on MySQL two inserts would deadlock on the gaps that the updates lock.
    with unless_stored(rows.filter(consumer=row.consumer)), database.atomic():
        rows.create(message_id=row.message_id, consumer=row.consumer, **values)
    if next(_inserts) % TRIM_EVERY == 0:
        with database.atomic():
            _trim(rows.db)


def add_lost_connections(consumer: str, message: Message, count: int) -> int:
    """Add to the number of database connections that the consumer has lost for the message.

    Return the new number. The message's tenant must be active.
    """
    name = printable(consumer)[:100]
    rows = _rows_of(message).filter(consumer=name)
    if not rows.exists():
        failed = Failed(Failure.UNAVAILABLE, "the connection to a database was lost")
        _store(consumer, message, failed, Postpone(timedelta(0), failed.reason))
    rows.update(lost_connections=Coalesce("lost_connections", 0) + count)
    return rows.values_list("lost_connections", flat=True).first() or count


def _outcome(disposition: Disposition | None) -> str:
    if disposition is None:
        return ""
    if isinstance(disposition, GiveUp):
        return FailureOutcome.DEAD
    if isinstance(disposition, Postpone):
        return FailureOutcome.POSTPONED
    return FailureOutcome.RETRYING


def _trim(alias: str) -> None:
    rows = StoredFailure.objects.using(alias)
    newest_first = rows.order_by("-pk").values_list("pk", flat=True)
    excess = list(newest_first[MAX_ROWS : MAX_ROWS + 1])
    if excess:
        oldest = rows.filter(pk__lte=excess[0]).order_by("pk").values_list("pk", flat=True)
        rows.filter(pk__in=list(oldest[:_TRIM_AT_ONCE])).delete()


def _storable(row: StoredFailure, text: str, message: Message, alias: str) -> dict[str, str] | None:
    """Return the traceback ``text`` as a value for ``row.traceback``, or None to store no
    traceback.

    If the project has a keyring, the text is encrypted, and the result is None if that fails.
    Without a keyring, the text is stored in plaintext only if ``SHOW_ERROR_DETAILS`` allows it.

    If encrypting fails, plaintext is not stored instead, because an exception's text often quotes
    personal data.
    """
    __traceback_hide__ = True
    if not text:
        return None
    if not has_keyring():
        return {"text": text} if shows_details() else None
    from django_outbox.encryption.conf import keyring
    from django_outbox.encryption.keys.fingerprints import verify_for_writing  # It needs that app.

    try:
        verify_for_writing(keyring(), alias)
        return encrypted_traceback(row, text)
    except EncryptionError as error:  # The missing key may be the very reason for the failure.
        _warn(message, "traceback", error)
        return None


def _warn(message: Message, what: str, error: Exception) -> None:
    logger.warning(
        "The %s of message %s is not stored for the admin, because storing it raised %s.",
        what,
        message.id,
        class_name(error),
        extra={
            "event": "failure_not_stored",
            "message_id": str(message.id),
            "error": class_name(error),
        },
    )


def encrypted_traceback(row: StoredFailure, text: str) -> dict[str, str]:
    """Encrypt the traceback ``text``, and return the value for the column ``row.traceback``.

    The default keyring's primary key is used. The value cannot be decrypted in another row.
    """
    __traceback_hide__ = True
    from django_outbox.encryption.conf import keyring
    from django_outbox.encryption.jwe import seal_member

    value = json.dumps(text, ensure_ascii=False)
    return {_ENCRYPTED: seal_member(value, keyring=keyring(), **_place(row))}


def traceback_in(row: StoredFailure) -> str:
    """Return a stored failure's traceback, decrypted if necessary, or an empty string.

    :raises EncryptionError: If the traceback cannot be decrypted.
    """
    __traceback_hide__ = True
    stored = row.traceback or {}
    if _ENCRYPTED in stored:
        from django_outbox.encryption.conf import keyring
        from django_outbox.encryption.jwe import open_member

        return str(json.loads(open_member(stored[_ENCRYPTED], keyring=keyring(), **_place(row))))
    return str(stored.get("text", ""))


def _place(row: StoredFailure) -> dict[str, Any]:
    return {
        "topic": "django_outbox.storedfailure.traceback",
        "message_id": str(row.message_id),
        "pointer": f"/{row.consumer}",
    }


def move_failures(rows: QuerySet[StoredFailure], consumer: str) -> None:
    """Give these failures to another consumer. Their tracebacks are encrypted for the name."""
    __traceback_hide__ = True
    for row in rows:
        stored = rows.filter(pk=row.pk)
        if _ENCRYPTED not in (row.traceback or {}):
            stored.update(consumer=consumer)
            continue
        try:
            text = traceback_in(row)
            row.consumer = consumer
            row.traceback = encrypted_traceback(row, text)
        except EncryptionError:  # It could never be decrypted under the new name.
            row.traceback = None
        stored.update(consumer=consumer, traceback=row.traceback)


def failures_of(message: Message) -> list[StoredFailure]:
    """Return the latest stored failure of each consumer for this message."""
    with suppress(UnknownTenant), in_tenant_of(message):
        rows = _rows_of(message)
        if has_table(StoredFailure, rows.db):
            return list(rows.order_by("consumer"))
    return []


def forget_tracebacks(message: Message) -> None:
    """Delete the stored tracebacks of this message, which may quote its personal data."""
    with ExitStack() as stack:
        try:
            stack.enter_context(in_tenant_of(message))
            rows = _rows_of(message)
        except UnknownTenant:  # A shared table still has the failures of a deleted tenant.
            rows = StoredFailure.objects.using(alias_for(ProcessedMessage))
            rows = rows.filter(message_id=scoped_id(message.identified().id, tenant_of(message)))
        if has_table(StoredFailure, rows.db):
            rows.update(traceback=None)


def _rows_of(message: Message) -> QuerySet[StoredFailure]:
    rows = StoredFailure.objects.using(alias_for(ProcessedMessage))
    return rows.filter(message_id=_stored_id(message))


def _stored_id(message: Message) -> UUID:
    return scoped_id(message.identified().id, sharing_tenant(ProcessedMessage))
