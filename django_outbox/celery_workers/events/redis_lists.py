"""Move the dead letters that still wait in the Redis lists ``QUEUE.dead`` to the table.

A migration cannot do that, because only a worker knows its queues and is sure to reach the broker.
"""

from __future__ import annotations

import json
from base64 import b64decode
from typing import Any, Final

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import connection_with_timeout
from django_outbox.brokers.celery.log import logger
from django_outbox.celery_workers.events.intake import describe
from django_outbox.operations.dead_letters.storing import keep_call
from django_outbox.transports.dead_letters import dead_letter_queue_of

#: The timeout in seconds for each answer.
_TIMEOUT: Final = 5.0
#: The seconds after which a list is read again if something has stayed in it.
_AGAIN: Final = 30.0


def move_lists(app: Any) -> float | None:
    """Empty the lists of the worker's queues. Return the seconds until the next call, if one is needed."""
    problems = set()
    try:
        with connection_with_timeout(app, _TIMEOUT) as connection:
            client, prefix = compat.redis_client(connection.default_channel)
            for queue in list(app.amqp.queues.consume_from):
                key = prefix + dead_letter_queue_of(queue)
                problems |= {_move(client, key, queue, it) for it in client.lrange(key, 0, -1)}
    except Exception as error:  # Redis or the database is down.
        problems.add(describe(error, None))
    if problem := "; ".join(sorted(problems - {""})):
        logger.warning(
            "Could not move every dead letter from Redis to the table: %s",
            problem,
            extra={"event": "dead_letters_not_moved", "reason": problem},
        )
    return _AGAIN if problem else None


def _move(client: Any, key: str, queue: str, entry: bytes) -> str:
    """Store one entry and then remove it, or return why it has to stay."""
    __traceback_hide__ = True
    try:
        envelope = json.loads(entry)
        body = b64decode(envelope.pop("body"))
        raw = [("envelope", json.dumps(envelope).encode()), ("body", body)]
        refusal = keep_call("redis", queue, raw, envelope["id"].encode())
    except ValueError, KeyError, TypeError, AttributeError:
        return ""  # Another program has written it.
    if not refusal:
        client.lrem(key, 1, entry)
    return refusal
