"""Apply the options of a durable call that are meant for the broker, or find that only the broker can.

The broker sees only the envelope, and an envelope that it drops is sent again. The options are read from
the finished message, so they may come from the call, the task's class, a route or a signal's receiver.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final
from uuid import UUID

from django.db.models.fields.json import KT

from django_outbox.brokers.celery.project import project_app
from django_outbox.durable.calls.storing import Captured
from django_outbox.durable.envelopes import GROUP
from django_outbox.exceptions import CallNotStored
from django_outbox.models import OutboxMessage

_DEDUPLICATE: Final = (
    "Every duplicate runs. Make the task idempotent, or drop duplicates of a waiting call with"
    " send_with_key()"
)
_EXPIRE: Final = "The call runs however long it has waited. Use Celery's expires"
_LIMIT: Final = "Every call runs, however many are waiting. Use Celery's expires or send_with_key()"
#: The headers with which RabbitMQ or one of its plugins drops, delays or copies a message.
_RABBITMQ_HEADERS: Final = ("x-deduplication-header", "x-delay", "CC", "BCC")
#: The queue arguments that have no effect, each with its advice.
_QUEUE_ARGUMENTS: Final = {
    "x-message-ttl": _EXPIRE,
    "x-expires": _EXPIRE,
    "x-max-length": _LIMIT,
    "x-max-length-bytes": _LIMIT,
    "x-message-deduplication": _DEDUPLICATE,
}
#: The same for the attributes of kombu's ``Queue``.
_QUEUE_ATTRIBUTES: Final = {
    "message_ttl": _EXPIRE,
    "expires": _EXPIRE,
    "max_length": _LIMIT,
    "max_length_bytes": _LIMIT,
}
#: What SQS accepts. An envelope that it refuses would block those behind it.
_VALID_GROUP: Final = re.compile(r"[!-~]{1,128}")
_LONGEST_SQS_DELAY: Final = 900


def option_for_broker(call: Captured, queue: str, connection: Any) -> str | None:
    """Return the name of an option that takes effect only if this broker gets the call's own message."""
    properties, headers = call.message["properties"], call.message["headers"]
    driver = connection.transport.driver_type
    if driver == "sqs" and queue.endswith(".fifo") and "MessageDeduplicationId" in properties:
        return "MessageDeduplicationId"
    if driver != "amqp":
        return None
    # Celery derives this property from expires, which the worker applies.
    if properties.get("expiration") is not None and call.details.get("expires") is None:
        return "expiration"
    return next((name for name in _RABBITMQ_HEADERS if headers.get(name)), None)


def apply(call: Captured, queue: str, connection: Any) -> dict[str, str]:
    """Give the call its delay, and return the fields for the row's payload.

    :raises CallNotStored: The broker is SQS, and the delay is not a number.
    """
    __traceback_hide__ = True
    if not queue.endswith(".fifo"):  # kombu ignores the delay there.
        _count_down(call, connection)
    if (group := call.message["properties"].get("MessageGroupId")) is None:
        return {}
    if _VALID_GROUP.fullmatch(str(group)):
        return {GROUP: str(group)}
    return {GROUP: sha256(repr(group).encode()).hexdigest()}


def ignored_settings(queue: Any) -> Iterator[tuple[str, str]]:
    """Yield each setting by which this queue would drop messages, with its advice."""
    for name, advice in _QUEUE_ATTRIBUTES.items():
        if getattr(queue, name) is not None:
            yield name, advice
    for name, value in (queue.queue_arguments or {}).items():
        if name in _QUEUE_ARGUMENTS and value is not None and value is not False:
            yield name, _QUEUE_ARGUMENTS[name]


def groups_of(alias: str, message_ids: Collection[UUID]) -> dict[UUID, str]:
    """Return the groups of calls that are too large to be copied, if the broker has groups."""
    if not message_ids:
        return {}
    with project_app().connection_for_write() as unopened:
        if unopened.transport.driver_type not in ("sqs", "pgmq"):
            return {}  # The database would read each whole payload for nothing.
    rows = OutboxMessage.objects.using(alias).filter(
        message_id__in=message_ids, payload__has_key=GROUP
    )
    return dict(rows.values_list("message_id", KT(f"payload__{GROUP}")))


def _count_down(call: Captured, connection: Any) -> None:
    """Turn the broker's delay into the call's ``eta``, unless that is later."""
    properties = call.message["properties"]
    option = "DelaySeconds" if properties.get("delay_seconds") is None else "delay_seconds"
    if properties.get(option) is None:
        return
    try:
        seconds = int(properties[option])
        if connection.transport.driver_type == "sqs":
            seconds = min(seconds, _LONGEST_SQS_DELAY)
        due_at = datetime.now(UTC) + timedelta(seconds=seconds)
    except TypeError, ValueError, OverflowError:
        if connection.transport.driver_type == "sqs":  # Other brokers ignore the option.
            raise CallNotStored(call.task, f"its {option} is not a number of seconds", []) from None
        return
    if seconds > 0 and (call.due_at is None or call.due_at < due_at):
        eta = {"eta": due_at.isoformat()}
        call.details = {**call.details, **eta}
        call.message["headers"] = {**call.message["headers"], **eta}
