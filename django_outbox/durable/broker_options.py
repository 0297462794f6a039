"""Apply the options of a durable call that are meant for the broker, or warn that they have no effect.

The broker sees only the envelope, and an envelope that it drops is sent again. The options are read from
the finished message, so they may come from the call, the task's class, a route or a signal's receiver.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from django.db.models.fields.json import KT
from kombu import Queue

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import project_app
from django_outbox.durable.calls.once import is_first
from django_outbox.durable.calls.storing import Captured
from django_outbox.durable.envelopes import GROUP
from django_outbox.models import OutboxMessage

_DEDUPLICATE: Final = (
    "Every duplicate runs. Make the task idempotent, or drop duplicates of a waiting call with"
    " send_with_key()"
)
_COPY: Final = "No copy reaches another queue. Make one call for each queue"
_EXPIRE: Final = "The call runs however long it has waited. Use Celery's expires"
_LIMIT: Final = "Every call runs, however many are waiting. Use Celery's expires or send_with_key()"
#: The properties, headers and queue arguments that have no effect, each with its advice.
_PROPERTIES: Final = {
    "MessageDeduplicationId": _DEDUPLICATE,
    "message_attributes": "SQS does not get the attributes. Pass them as headers",
}
_HEADERS: Final = {
    "x-deduplication-header": _DEDUPLICATE,
    "x-delay": "The call is not delayed. Use Celery's countdown",
    "CC": _COPY,
    "BCC": _COPY,
}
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


def apply(call: Captured, queue: str, connection: Any) -> dict[str, str]:
    """Give the call its delay, warn of ignored options, and return the fields for the row's payload."""
    __traceback_hide__ = True
    for option, advice in _ignored_options(call):
        _warn(call.task, option, advice)
    if not queue.endswith(".fifo"):  # kombu ignores the delay there.
        _count_down(call, connection)
    if (group := call.message["properties"].get("MessageGroupId")) is None:
        return {}
    if isinstance(group, str) and _VALID_GROUP.fullmatch(group):
        return {GROUP: group}
    _warn(call.task, "MessageGroupId", "Pass a string of 1 to 128 ASCII characters without spaces")
    return {}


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


def _ignored_options(call: Captured) -> Iterator[tuple[str, str]]:
    properties, headers = call.message["properties"], call.message["headers"]
    for given, ignored in (properties, _PROPERTIES), (headers, _HEADERS):
        for name, advice in ignored.items():
            if given.get(name) is not None:
                yield name, advice
    # Celery derives this property from expires, which the worker applies.
    if properties.get("expiration") is not None and call.details.get("expires") is None:
        yield "expiration", _EXPIRE
    for queue in call.declared:
        if isinstance(queue, Queue):
            for name, advice in ignored_settings(queue):
                yield f"{name} of its queue", advice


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
        _warn(call.task, option, "Pass a number of seconds")
        return
    if seconds > 0 and (call.due_at is None or call.due_at < due_at):
        eta = {"eta": due_at.isoformat()}
        call.details = {**call.details, **eta}
        call.message["headers"] = {**call.message["headers"], **eta}


def _warn(task: str, option: str, advice: str) -> None:
    if is_first("task_option_ignored", task, option):
        logger.warning(
            "A call of the durable task %r ignores the option %s. %s, or list the task in"
            " OUTBOX['CELERY']['EXCLUDE']. This is logged once per process.",
            task,
            option,
            advice,
            extra={"event": "task_option_ignored", "task": task, "option": option},
        )
