"""Find the queue and the priority that the broker would have given to a task message."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from kombu import Queue

from django_outbox.brokers.celery.outgoing import DELAY_PREFIX
from django_outbox.deliveries.fan_out import QUEUE_LENGTH
from django_outbox.durable.calls.storing import Captured
from django_outbox.messages.routing import matches

#: With quorum queues, Celery sends a countdown to such an exchange.
_DELAYING: Final = "celery_delayed_"


def queue_of_call(app: Any, call: Captured) -> str | None:
    """Return the name of the call's queue, or None unless it is sure to reach exactly one."""
    exchange, key = call.message["exchange"], call.message["routing_key"]
    names = {key}
    if exchange:
        known = (*app.amqp.queues.values(), *call.declared)
        queues = [each for each in known if isinstance(each, Queue)]
        names = {each.name for each in queues if _is_bound(each, exchange, key)}
    name = names.pop() if len(names) == 1 and call.message["is_mandatory"] else ""
    return name if 0 < len(name) <= QUEUE_LENGTH else None


def urgency_of(call: Captured, connection: Any) -> int:
    """Return the call's priority on a scale where a higher one goes first, as on every broker but Redis."""
    priority = call.message["properties"].get("priority")
    return urgency_on(connection.transport.driver_type, priority)


def urgency_on(driver: str, priority: object) -> int:
    """Return a message's priority in this kind of broker on the scale of ``urgency_of()``."""
    number = min(max(priority, 0), 100) if isinstance(priority, int) else 0
    return -number if driver == "redis" else number


def _is_bound(queue: Any, exchange: str, key: str) -> bool:
    if is_delayed := exchange.startswith(_DELAYING):
        key = DELAY_PREFIX.sub("", key)
    for bound, pattern in _bindings(queue):
        if bound.type == "topic" and (is_delayed or bound.name == exchange):
            with suppress(ValueError):  # It is a key with a wildcard inside a word.
                if matches(pattern, key):
                    return True
        if bound.type == "direct" and (bound.name, pattern) == (exchange, key):
            return True
    return False


def _bindings(queue: Any) -> Iterator[tuple[Any, str]]:
    for each in (queue, *(queue.bindings or ())):
        if each.exchange is not None:
            yield each.exchange, each.routing_key or ""
