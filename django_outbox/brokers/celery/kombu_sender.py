"""Send task messages through kombu, for brokers other than RabbitMQ.

These brokers have no confirms and no mandatory flag, so this module finds out by other means whether a
queue has received a message, and whether an error concerns the message, its queue or the whole broker.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, Final
from uuid import UUID

from celery import Celery
from kombu import Connection
from kombu.common import maybe_declare

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import CONNECT_TIMEOUT, connection_with_timeout
from django_outbox.brokers.celery.outgoing import TaskCall
from django_outbox.causes import Cause
from django_outbox.publishers.base import Outcome, Receipt

#: The message properties that a kombu channel takes as separate arguments.
_KOMBU_PARAMETERS: Final = ("priority", "content_type", "content_encoding")
_FAILOVER: Final = "Redis Sentinel is replacing the master"


class KombuTaskSender:
    """Sends task messages through kombu one at a time, and treats each completed send as confirmed.

    Brokers such as Redis offer no stronger confirmation. If they crash, they lose the messages that
    they have not written to disk. See docs/howto/celery-publisher.md.
    """

    def __init__(self, app: Celery, timeout: float) -> None:
        """Create a sender whose ``publish`` sends for at most ``timeout`` seconds.

        New sends start only in the first half of that time, so that the last one can finish.
        """
        self._app = app
        self._timeout = timeout / 2
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        self._pid = 0

    @property
    def longest_publish(self) -> float:
        """Return the maximum duration of ``publish`` in seconds, including a reconnect."""
        return 2 * self._timeout + 2 * CONNECT_TIMEOUT

    def publish(self, calls: Sequence[TaskCall]) -> list[Receipt]:
        """Send the task messages in order, and return a receipt for each.

        Sending stops early if the broker goes down or time runs out. The remaining messages then
        have the outcome ``BROKER_DOWN`` or ``NOT_SENT``, respectively. If Sentinel replaces the master
        meanwhile, the whole batch counts as not sent, although some of it may have arrived. A
        failover is noticed only once Sentinel reports it, which can take a few seconds, so what the
        old master accepts until then can be lost.
        """
        if not calls:
            return []
        ends = monotonic() + self._timeout
        with self._lock:
            try:
                master = compat.sentinel_master(self._open())
                if master is not None:
                    receipts = self._send_each(calls, ends)
                    is_none_sent = all(each.outcome is not Outcome.CONFIRMED for each in receipts)
                    # The former master accepts writes for some seconds, and then discards them.
                    if not master or is_none_sent or compat.sentinel_master(self._open()) == master:
                        return receipts
                reason = _FAILOVER
            except Exception as error:  # Each kombu transport raises its own errors.
                reason = _outage_reason(error)
            self._drop()
        return [Receipt(call.message.id, Outcome.BROKER_DOWN, reason) for call in calls]

    def probe(self) -> str:
        """Test the connection to the broker. Return an empty string on success, or else the reason."""
        with self._lock:
            self._drop()
            try:
                return _FAILOVER if compat.sentinel_master(self._open()) is None else ""
            except Exception as error:  # Each kombu transport raises its own errors.
                return _outage_reason(error)
            finally:
                self._drop()

    def close(self) -> None:
        """Close the connection to the broker."""
        with self._lock:
            self._drop()

    def _send_each(self, calls: Sequence[TaskCall], ends: float) -> list[Receipt]:
        connection = self._open()
        if connection.transport.driver_type == "redis" and any(c.address.exchange for c in calls):
            # Redis stores bindings as keys, so a flush or an eviction may have deleted them.
            compat.forget_declarations(connection)
        receipts: list[Receipt] = []
        outcome = Outcome.NOT_SENT
        reason = "the broker was too slow to send the whole batch in time"
        for call in calls:
            if monotonic() > ends:
                break
            try:
                receipts.append(self._send(connection.default_channel, call))
            except Exception as error:  # Each kombu transport raises its own errors.
                receipts.append(_receipt_for(call.message.id, error, connection))
                if _may_be_too_large(call, error) and self._reconnects():
                    receipts[-1] = Receipt(call.message.id, Outcome.FAILED, _TOO_LARGE)
                    connection = self._open()
            if receipts[-1].outcome is Outcome.BROKER_DOWN:
                outcome, reason = Outcome.BROKER_DOWN, receipts[-1].reason
                self._drop()
                break
        left = calls[len(receipts) :]
        return receipts + [Receipt(call.message.id, outcome, reason) for call in left]

    def _reconnects(self) -> bool:
        """Replace the connection, and return whether the broker answers on the new one."""
        self._drop()
        try:
            self._open()
        except Exception:  # Each kombu transport raises its own errors.
            return False
        return True

    def _send(self, channel: Any, call: TaskCall) -> Receipt:
        exchange, key = call.address.exchange, call.address.routing_key
        # kombu routes in this process, and knows an exchange's type only after declaring it.
        for entity in (*call.address.declare, *self._queues_on(exchange)):
            maybe_declare(entity, channel)
        if exchange and call.is_mandatory and compat.reaches_no_queue(channel, exchange, key):
            reason = (
                f"no queue is bound to the exchange {exchange!r} with its routing key. Add one to"
                " the Celery app's task_queues"
            )
            return Receipt(
                call.message.id, Outcome.REJECTED, reason, Cause.RETURNED, is_unroutable=True
            )
        others = dict(call.properties)
        properties = {name: others.pop(name, None) for name in _KOMBU_PARAMETERS}
        message = channel.prepare_message(
            call.body, headers=dict(call.headers), properties=others, **properties
        )
        channel.basic_publish(message, exchange=exchange, routing_key=key)
        return Receipt(call.message.id, Outcome.CONFIRMED)

    def _queues_on(self, exchange: str) -> list[Any]:
        """Return the app's queues that are bound to the named exchange."""
        queues: list[Any] = list(self._app.amqp.queues.values()) if exchange else []
        return [
            queue
            for queue in queues
            if not queue.auto_delete  # The queue of a broadcast belongs to one worker.
            and any(getattr(it.exchange, "name", "") == exchange for it in (queue, *queue.bindings))
        ]

    def _open(self) -> Connection:
        if self._pid != os.getpid():
            self._connection = None  # After a fork, the connection belongs to the parent process.
        if self._connection is None:
            connection = connection_with_timeout(self._app, self._timeout)
            connection.ensure_connection(max_retries=1, timeout=CONNECT_TIMEOUT)
            self._connection, self._pid = connection, os.getpid()
        return self._connection

    def _drop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and self._pid == os.getpid():
            with suppress(Exception):
                connection.release()


# Classifying errors. Their texts are never shown, because they can contain the message or a password.

#: The errors of Redis and SQS that concern one queue, and let its messages wait without an attempt.
_UNROUTABLE: Final = {
    "NoPermissionError": Cause.ACCESS_REFUSED,
    "AccessDenied": Cause.ACCESS_REFUSED,
    "AccessDeniedException": Cause.ACCESS_REFUSED,
    "KmsAccessDenied": Cause.ACCESS_REFUSED,
    "QueueDoesNotExist": Cause.NO_DESTINATION,
    "AWS.SimpleQueueService.NonExistentQueue": Cause.NO_DESTINATION,
    "UndefinedQueueException": Cause.NO_DESTINATION,
}
#: The errors that concern one message or key, although kombu lists them among those of the broker.
_MESSAGE_ERRORS: Final = frozenset({"WRONGTYPE", "DataError", "KeyError", "ParamValidationError"})
#: SQS answers a bad message with the status 400. With these words in the error code, the same status
#: means that the account's credentials, rate limit or encryption key are the problem.
_ACCOUNT_WORDS: Final = (
    "Authoriz",
    "Expired",
    "Kms",
    "KMS",
    "OverLimit",
    "Security",
    "Signature",
    "Throttl",
    "Token",
    "UnrecognizedClient",
)
#: Redis accepts requests of at least a megabyte. Proxies in front of it may accept less.
_LARGE: Final = 100_000
_SIZE_WORDS: Final = ("invalid bulk length", "request size", "too large", "too big")
_TOO_LARGE: Final = (
    "Redis is up, but has refused this large message. Pass smaller arguments, or raise its limit"
    " for a request (proto-max-bulk-len and client-query-buffer-limit)"
)


def _may_be_too_large(call: TaskCall, error: Exception) -> bool:
    """Return whether Redis has reacted as it does to an oversized request, often by hanging up."""
    kind = type(error)
    if not kind.__module__.startswith("redis") or len(call.message.body) < _LARGE:
        return False
    return kind.__name__ == "ConnectionError" or any(word in str(error) for word in _SIZE_WORDS)


def _receipt_for(message_id: UUID, error: Exception, connection: Any) -> Receipt:
    """Return the receipt for a message whose sending has raised ``error``.

    On SQS, expired credentials, throttling and server errors are an outage, and count no attempt. A
    missing queue or permission makes only that queue's messages wait. An invalid or oversized message
    fails alone.
    """
    codes, status = _codes_and_status(error)
    named = " ".join(sorted(codes))
    if cause := next((_UNROUTABLE[each] for each in codes if each in _UNROUTABLE), None):
        reason = f"the broker refuses messages for this queue: {named}"
        return Receipt(message_id, Outcome.REJECTED, reason, cause, is_unroutable=True)
    if status:
        concerns_all = status not in (400, 413) or any(word in named for word in _ACCOUNT_WORDS)
    elif codes & _MESSAGE_ERRORS:
        concerns_all = False
    elif isinstance(error, (*connection.connection_errors, OSError)):
        return Receipt(message_id, Outcome.BROKER_DOWN, _outage_reason(error))
    else:  # Redis is full, read-only or lacks replicas.
        concerns_all = isinstance(error, connection.channel_errors)
    if concerns_all:
        return Receipt(message_id, Outcome.BROKER_DOWN, f"the broker refuses all messages: {named}")
    return Receipt(message_id, Outcome.FAILED, f"kombu raised {named}")


def _outage_reason(error: Exception) -> str:
    return f"the broker cannot be reached: {type(error.__cause__ or error).__name__}"


def _codes_and_status(error: Exception) -> tuple[set[str], int]:
    """Return the error's class name and the broker's error code, and the HTTP status of SQS or 0."""
    name, response = type(error).__name__, getattr(error, "response", None)
    if isinstance(response, dict) and "Error" in response:  # botocore's ClientError
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 400)
        return {name, str(response["Error"].get("Code") or name)}, status
    # Drop the text before these words, because it contains the Redis command and its values.
    code = str(error).rpartition("caused error: ")[2].partition(" ")[0]
    is_code = type(error).__module__.startswith("redis") and code.isupper() and code.isalpha()
    return {name, code} if is_code else {name}, 0
