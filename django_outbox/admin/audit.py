"""Who did what, and why: in Django's admin log and in the log of the process.

The entry is written first: an action that cannot be logged is not applied.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, cast

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import router

from django_outbox.models import ExternalCall, OutboxMessage

if TYPE_CHECKING:
    from django.http import HttpRequest

logger = logging.getLogger("django_outbox.admin.actions")

#: Characters of an object's name that Django's log keeps.
_OBJECT_NAME_LENGTH: Final = 200


def audit_rows(
    request: HttpRequest,
    rows: Sequence[OutboxMessage] | Sequence[ExternalCall],
    what: str,
    reason: str = "",
) -> None:
    """One entry a row, shown in its history and on its page. The process's log has no reason."""
    LogEntry.objects.log_actions(_user_id(request), rows, CHANGE, _entry(what, reason))
    for row in rows:
        logger.info(
            "%s: %s by user %s",
            row.message_id,
            what,
            request.user.pk,
            extra={
                "event": "admin_action",
                "message_id": str(row.message_id),
                "user_id": request.user.pk,
            },
        )


def audit_selection(request: HttpRequest, which: str, what: str, reason: str = "") -> None:
    """One entry for all messages that match a filter, which may be very many, or for letters in a queue.

    The process's log has the entry's number in place of the filter, which may name a person's aggregate.
    """
    entry = LogEntry.objects.create(
        user_id=_user_id(request),
        content_type=ContentType.objects.get_for_model(OutboxMessage),
        object_id=None,
        object_repr=which[:_OBJECT_NAME_LENGTH],
        action_flag=CHANGE,
        # A filter that is too long for its column stands here as a whole.
        change_message=_entry(what, reason)
        + (f"\n{which}" if len(which) > _OBJECT_NAME_LENGTH else ""),
    )
    logger.info(
        "%s by user %s: entry %d of the admin log identifies the messages",
        what,
        request.user.pk,
        entry.pk,
        extra={"event": "admin_action", "user_id": request.user.pk, "log_entry": entry.pk},
    )


def entries_of(row: OutboxMessage | ExternalCall) -> list[LogEntry]:
    """The row's entries in the admin log, the newest first."""
    # From the primary database: a replica may not have the newest entries yet.
    entries = LogEntry.objects.using(router.db_for_write(LogEntry)).filter(
        content_type=ContentType.objects.get_for_model(type(row)), object_id=str(row.pk)
    )
    return list(entries.select_related("user").order_by("-action_time"))


def _user_id(request: HttpRequest) -> int:
    # Every view here is behind the admin's login.
    return cast("int", request.user.pk)


def _entry(what: str, reason: str) -> str:
    return f"{what}: {reason}" if reason else what
