"""CallPublisher: sends the calls of the project's own tasks as Celery would have sent them."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import Any, Final

from kombu import Queue

from django_outbox.amqp import bucket_of
from django_outbox.celery.calls import StoredCall, stored_call
from django_outbox.celery.publisher import (
    CeleryOptions,
    TaskCall,
    TaskPublisher,
    TaskRoute,
    speaks_amqp,
)
from django_outbox.conf import Problem, seconds
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.messages import Message
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.rabbitmq.publisher import DEFAULT_CONFIRM_TIMEOUT

#: What Celery puts before a routing key so that RabbitMQ delays the message, a bit for each of 28 queues.
_DELAY: Final = re.compile(r"^(?:[01]\.){28}")
_DELAYED_EXCHANGE: Final = "celery_delayed_27"
_DELIVERY_EXCHANGE: Final = "celery_delayed_delivery"
#: Seconds for what kombu does beside the sending, each step of it and all together.
_TIMEOUT: Final = 4


class CallPublisher(TaskPublisher):
    """The publisher of every call that is a row. ``send_through_outbox`` sets it up."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        timeout = seconds(options.get("CONFIRM_TIMEOUT", DEFAULT_CONFIRM_TIMEOUT))
        super().__init__(alias, CeleryOptions({}, app=options["APP"], confirm_timeout=timeout))
        self._declared: set[str] = set()

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """Nothing: its options are no settings."""
        return []

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send one round. A queue that is missing is made, as Celery does it, and its calls are sent after that."""
        ends = monotonic() + self.longest_publish.total_seconds()
        receipts = super().publish(messages)
        if self._app is not None and self._app.conf.task_send_sent_event:
            sent = {each.message_id for each in receipts if each.outcome is Outcome.CONFIRMED}
            calls = [stored_call(message) for message in messages if message.id in sent]
            _run_with_timeout(partial(_send_task_sent_events, self._app, calls), ends - monotonic())
        returned = {receipt.message_id for receipt in receipts if receipt.is_unroutable}
        if not returned:
            return receipts
        queues = {
            message.id: stored_call(message).queue for message in messages if message.id in returned
        }
        missing = {name for name in queues.values() if name} - self._declared
        made = self._declare(missing, ends - monotonic())
        return [
            Receipt(receipt.message_id, Outcome.NOT_SENT, "its queue has just been made")
            if queues.get(receipt.message_id) in made
            else receipt
            for receipt in receipts
        ]

    def call_of(self, message: Message) -> TaskCall | Receipt:
        """The call as it was stored; none after its time."""
        try:
            call = stored_call(message)
        except EncryptionError as error:
            # The error's own text names places and keys, never values.
            return Receipt(message.id, Outcome.REJECTED, f"it cannot be opened: {error}")
        properties = dict(call.properties)
        if call.expires is not None:
            left = (call.expires - datetime.now(UTC)).total_seconds()
            if left <= 0:
                return Receipt(message.id, Outcome.EXPIRED, "its time was over")
            if properties.get("expiration") is not None:
                properties["expiration"] = str(int(left * 1000))
        properties["message_id"] = str(message.id)
        # On RabbitMQ a queue is only looked for where none took the message.
        address = _address(call, None if self._kombu is None else self._queue(call.queue))
        headers = call.headers
        if message.is_ordered:
            headers = {**headers, bucket_of(message.aggregate_id): True}
        return TaskCall(message, address, headers, properties, call.body, call.is_mandatory)

    def _queue(self, name: str | None) -> Queue | None:
        """The queue as the app knows it."""
        if name is None or self._app is None:
            return None
        with suppress(KeyError):  # where the app makes no missing ones
            queue: Queue = self._app.amqp.queues[name]
            return queue
        return None

    def _declare(self, names: set[str], seconds: float) -> set[str]:
        """Make the queues on RabbitMQ; returns those that were made in this time."""
        made: list[str] = []
        if names and self._app is not None and speaks_amqp(self._app):
            _run_with_timeout(partial(self._make, names, made), seconds)
        self._declared.update(made)
        return set(made)

    def _make(self, names: Iterable[str], made: list[str]) -> None:
        app: Any = self._app
        timeouts = {"read_timeout": _TIMEOUT, "write_timeout": _TIMEOUT}
        # What goes wrong here shows where the message comes back once more.
        with (
            suppress(Exception),
            app.connection_for_write(
                connect_timeout=_TIMEOUT, transport_options=timeouts
            ) as connection,
        ):
            for name in names:
                queue = self._queue(name)
                if queue is not None:
                    queue(connection.default_channel).declare()
                    made.append(name)


def _run_with_timeout(work: Callable[[], None], seconds: float) -> None:
    """Start ``work``; wait at most ``seconds`` and ``_TIMEOUT``. Raises nothing: the round has been sent.

    kombu has no time-out for the whole, and another relay may send the round's calls once its lease is over.
    """
    thread = threading.Thread(target=work, daemon=True)
    with suppress(RuntimeError):  # no thread can be started
        thread.start()
        thread.join(min(max(seconds, 0), _TIMEOUT))


def _send_task_sent_events(app: Any, calls: Iterable[StoredCall]) -> None:
    """Tell monitors that the tasks were sent, as Celery does: to whoever listens, once."""
    retrying = {"retry": True, "retry_policy": app.conf.task_publish_retry_policy}
    with suppress(Exception), app.producer_or_acquire() as producer:
        events = app.events.Dispatcher(enabled=False, buffer_while_offline=False)
        for call in calls:
            if call.sent_event is not None:
                events.publish("task-sent", call.sent_event, producer, **retrying)


def _address(call: StoredCall, queue: Queue | None) -> TaskRoute:
    """Where the message goes. One that RabbitMQ was to delay has waited in the table."""
    if call.exchange == _DELAYED_EXCHANGE:
        return TaskRoute(_DELIVERY_EXCHANGE, _DELAY.sub("", call.routing_key), queue)
    return TaskRoute(call.exchange, call.routing_key, queue)
