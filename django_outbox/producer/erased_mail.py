"""Clear the stored e-mail to an erased person. A waiting mail is only marked, because it is still sent.

Whoever ends such a mail clears it afterwards. The row's lock orders that with the erasure.
"""

from __future__ import annotations

import json
from typing import Any, Final

from django.db.models import QuerySet, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import Contains

from django_outbox.consumers.failures import forget_tracebacks
from django_outbox.messages import Message
from django_outbox.messages.routing import ERASED_HEADER, RECIPIENTS_HEADER, Kind
from django_outbox.models import Status

#: The payload of a cleared mail.
CLEARED: Final = {"erased": True}


def is_marked() -> Contains:
    """Return the condition for the mail to erased persons. MongoDB cannot filter by a header."""
    return Contains(Cast("headers", TextField()), ERASED_HEADER)


def erase_mail(rows: QuerySet[Any]) -> None:
    """Remove the blind index tags of these mails, mark them, and clear those that do not wait.

    A transaction must be open.
    """
    for pk, headers in rows.order_by("pk").select_for_update().values_list("pk", "headers"):
        others = {name: value for name, value in headers.items() if name != RECIPIENTS_HEADER}
        rows.filter(pk=pk).update(index_tag="", headers={**others, ERASED_HEADER: True})
    clear_ended(rows)


def clear_ended(rows: QuerySet[Any]) -> None:
    """Delete the content and the tracebacks of the marked mails among ``rows`` that no longer wait."""
    ended = rows.filter(is_marked(), kind=Kind.MAIL).exclude(status=Status.PENDING)
    for pk, message_id, topic, headers in ended.values_list("pk", "message_id", "topic", "headers"):
        size = len(json.dumps(CLEARED)) + len(json.dumps(headers))
        rows.filter(pk=pk).update(payload=CLEARED, size=size)
        forget_tracebacks(Message(id=message_id, topic=topic, body="{}", headers=headers))
