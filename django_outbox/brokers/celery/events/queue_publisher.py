"""The publisher for a list in ``SEND_TO``, which sends CloudEvents to a queue of the Celery app's broker."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
from django_outbox.publishers.base import Outcome, Receipt


class QueuePublisher(ConfirmingPublisher):
    """Sends each event directly to one queue of RabbitMQ. Only ``SEND_TO`` writes its options."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        """Create the publisher without connecting to the broker."""
        app = project_app()
        self._is_on_rabbitmq = is_on_rabbitmq(app)
        self.numbered_queue: str = options["QUEUE"]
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
            return super().publish(messages)
        reason = "a list in OUTBOX['CELERY']['SEND_TO'] needs RabbitMQ as Celery's broker"
        return [
            Receipt(each.id, Outcome.REJECTED, reason, Cause.NO_DESTINATION, is_unroutable=True)
            for each in messages
        ]

    def probe(self) -> str:
        """Return an empty string if the broker accepts messages, and otherwise the reason."""
        return super().probe() if self._is_on_rabbitmq else ""

    def outgoing(self, message: Message) -> Outgoing:
        """Encode a CloudEvent so that a worker without the durable inbox rejects it.

        Celery could otherwise mistake it for the call of a task, or acknowledge it without handling it.
        """
        return super().outgoing(safe_from_celery(message))
