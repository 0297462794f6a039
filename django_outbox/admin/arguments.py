"""Show the arguments of a Django task or a Celery call. No schema says which of them are personal,
so they are always masked, and revealing them needs a permission of its own.
"""

from __future__ import annotations

import json
from typing import Any, Final

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.payload import pretty
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, open_member
from django_outbox.foundation.logs import class_name
from django_outbox.messages import Message, read_json
from django_outbox.messages.routing import CALL_PREFIXES, DJANGO_TASKS, DURABLE_CONSUMER
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import OutboxMessage

#: The details of an audit log entry for a reveal that shows arguments.
WITH_ARGUMENTS: Final = "Including the arguments, if the message calls a task."


def has_arguments(topic: str) -> bool:
    """Return whether the messages of this topic are calls of a task."""
    return topic.startswith((f"{DJANGO_TASKS}.", *CALL_PREFIXES))


def may_reveal_arguments(admin: MessagesAdmin, request: HttpRequest) -> bool:
    """Return whether *Reveal personal data* shows this user the arguments of tasks."""
    return admin.may(request, "reveal") and admin.may(request, "reveal_arguments")


def arguments_html(message: Message) -> SafeString:
    """Return the call's decrypted arguments as HTML, or the reason why they cannot be read.

    The caller must check the user's permission and must not let the result be cached.
    """
    __traceback_hide__ = True
    try:
        return format_html('<mark class="outbox-revealed">{}</mark>', pretty(arguments_of(message)))
    except EncryptionError as error:
        problem = str(error)  # It names keys, but never values.
    except Exception as error:  # Any program may have written the row, or Celery is missing.
        problem = _("Reading the arguments raised %(error)s.") % {"error": class_name(error)}
    return format_html('<strong class="outbox-unreadable">{}</strong>', problem)


def as_call(row: OutboxMessage) -> Message:
    """Return the message from which ``arguments_of()`` reads the call in this row."""
    return Message(id=row.message_id, topic=row.topic, body=json.dumps(row.payload))


def arguments_of(message: Message) -> Any:
    """Return the decrypted ``args`` and ``kwargs``. Unless they are JSON, each is Celery's text for logs."""
    __traceback_hide__ = True
    if message.topic.startswith(CALL_PREFIXES):
        return task_kind(DURABLE_CONSUMER).arguments_of(message)
    # A Django task is read here, so that it is shown even if its framework is no longer installed.
    stored = read_json(message.body)["arguments"]
    if not is_wrapper(stored):
        return stored
    place: dict[str, Any] = {"topic": message.topic, "message_id": message.canonical_event_id}
    return read_json(open_member(stored[WRAPPER], keyring=keyring(), pointer="/arguments", **place))
