"""The publisher for a list in ``SEND_TO``, which sends CloudEvents to a queue of the Celery app's broker."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from time import time
from typing import Any

from django_outbox.brokers.celery.connection import connection_options
from django_outbox.brokers.celery.project import is_on_rabbitmq, project_app
from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.brokers.rabbitmq.options import read_connection_options
from django_outbox.brokers.rabbitmq.publisher import ConfirmingPublisher, RabbitMQOptions
from django_outbox.causes import Cause
from django_outbox.conf import Problem, seconds, valid
from django_outbox.messages import Message
from django_outbox.messages.amqp import safe_from_celery
from django_outbox.messages.counts import COUNT_HEADER, Run
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.tenants import TENANT_HEADER


class QueuePublisher(ConfirmingPublisher):
    """Sends each event directly to one queue of RabbitMQ. Only ``SEND_TO`` writes its options."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        """Create the publisher without connecting to the broker."""
        app = project_app()
        self._is_on_rabbitmq = is_on_rabbitmq(app)
        where = f"The broker of OUTBOX['CELERY']['SEND_TO'][{alias!r}]"
        connection = valid(*read_connection_options(connection_options(app), where))
        timeout = seconds(options["CONFIRM_TIMEOUT"])
        super().__init__(
            alias, RabbitMQOptions(connection, confirm_timeout=timeout), options["QUEUE"]
        )

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """Return no problems, because other checks cover ``SEND_TO`` and the app."""
        return []

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send the messages, and return a receipt for each. On another broker, they all wait."""
        if self._is_on_rabbitmq:
            return self._publish_numbered(messages)
        reason = "a list in OUTBOX['CELERY']['SEND_TO'] needs RabbitMQ as Celery's broker"
        return [
            Receipt(each.id, Outcome.REJECTED, reason, Cause.NO_DESTINATION, is_unroutable=True)
            for each in messages
        ]

    def _reset(self) -> None:
        super()._reset()
        self._runs = defaultdict[object, Run](Run)
        """The run of each tenant. A forked process begins its own."""

    def _publish_numbered(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send the messages with the header that lets a receiver notice missing ones."""
        numbered: list[tuple[Message, Run, int]] = []
        with self._lock:
            for message in messages:
                run = self._runs[message.headers.get(TENANT_HEADER)]
                enqueued = message.created_at.timestamp() if message.created_at else time()
                number, count = run.take(enqueued, time())
                headers = {**message.headers, COUNT_HEADER: count}
                numbered.append((replace(message, headers=headers), run, number))
        receipts = super().publish([message for message, _, _ in numbered])
        confirmed = {each.message_id for each in receipts if each.outcome is Outcome.CONFIRMED}
        with self._lock:
            for message, run, number in numbered:
                run.settle(number, is_confirmed=message.id in confirmed)
        return receipts

    def probe(self) -> str:
        """Return an empty string if the broker accepts messages, and otherwise the reason."""
        return super().probe() if self._is_on_rabbitmq else ""

    def outgoing(self, message: Message) -> Outgoing:
        """Encode a CloudEvent so that a worker without the durable inbox rejects it.

        Celery could otherwise mistake it for the call of a task, or acknowledge it without handling it.
        """
        return super().outgoing(safe_from_celery(message))
