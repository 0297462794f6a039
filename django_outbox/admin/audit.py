"""Record who performed an admin action and why, in Django's admin log and with ``logging``.

Call these functions before the action runs, so that an action that cannot be logged is not applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Final, cast

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import router

from django_outbox.admin.outboxes import as_operator
from django_outbox.databases import is_secondary, outbox_alias
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable
from django_outbox.models import ExternalCall, OutboxMessage

if TYPE_CHECKING:
    from django.db.models import Model
    from django.http import HttpRequest

logger = get_logger("django_outbox.admin.actions")

#: The maximum length of an object's name in Django's admin log.
_OBJECT_NAME_LENGTH: Final = 200


def audit_rows(
    request: HttpRequest,
    rows: Sequence[OutboxMessage] | Sequence[ExternalCall],
    what: str,
    reason: str = "",
) -> None:
    """Write one entry in Django's admin log for each row, which is then shown in that row's
    history.

    ``what`` names the action, such as "Requeue". The action is also sent to the Python logger, but
    without the reason.
    """
    logged = as_logged(rows)
    with as_operator():
        LogEntry.objects.log_actions(_user_id(request), logged, CHANGE, _entry(what, reason))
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
    """Write a single entry in Django's admin log for an action that is not recorded row by row.

    ``what`` names the action, and ``which`` describes its target, such as a filter, dead letters or
    a pause. No erasure removes the entry, so describe a filter with ``described()``. The Python logger
    gets only the entry's id.
    """
    with as_operator():
        entry = LogEntry.objects.create(
            user_id=_user_id(request),
            content_type=ContentType.objects.get_for_model(OutboxMessage),
            object_id=None,
            object_repr=printable(which)[:_OBJECT_NAME_LENGTH],
            action_flag=CHANGE,
            # If the filter is too long for object_repr, store it here in full.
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


def entries_of(row: Model) -> list[LogEntry]:
    """Return the row's entries in the admin log, newest first."""
    object_id = _object_id(row)
    with as_operator():
        # From the primary database: a replica may not have the newest entries yet.
        entries = LogEntry.objects.using(router.db_for_write(LogEntry)).filter(
            content_type=ContentType.objects.get_for_model(type(row)), object_id=object_id
        )
        return list(entries.select_related("user").order_by("-action_time"))


def as_logged(rows: Iterable[Model]) -> list[Any]:
    """Return copies of the rows whose primary keys are their ids in the admin log."""
    copies = [copy(row) for row in rows]
    for each in copies:
        each.pk = _object_id(each)
    return copies


def _object_id(row: Model) -> str:
    """Return the row's id in the admin log, which all outboxes share."""
    alias = row._state.db or outbox_alias()
    return f"{alias}:{row.pk}" if is_secondary(alias) else str(row.pk)


def _user_id(request: HttpRequest) -> int:
    # Every view here is behind the admin's login.
    return cast("int", request.user.pk)


def _entry(what: str, reason: str) -> str:
    return f"{what}: {reason}" if reason else what
