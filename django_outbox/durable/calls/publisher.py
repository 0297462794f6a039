"""The publisher that sends stored Celery task calls to the broker, as Celery would have."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cached_property, partial
from time import monotonic
from typing import Any, Final
from uuid import UUID

from kombu.transport.native_delayed_delivery import (
    CELERY_DELAYED_DELIVERY_EXCHANGE,
    MAX_LEVEL,
    level_name,
)

from django_outbox.brokers.celery.connecting import connected
from django_outbox.brokers.celery.connection import CeleryConnection
from django_outbox.brokers.celery.events.publisher import CeleryOptions, TaskPublisher
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.outgoing import (
    DELAY_PREFIX,
    Entity,
    TaskCall,
    TaskRoute,
    entities_from_text,
)
from django_outbox.brokers.rabbitmq.publisher import DEFAULT_CONFIRM_TIMEOUT, RabbitMQOptions
from django_outbox.causes import Cause
from django_outbox.conf import Problem, seconds
from django_outbox.durable.calls.storing import StoredCall, stored_call
from django_outbox.encryption.exceptions import (
    EncryptionError,
    KeyDisabled,
    UnknownKey,
    provider_outage,
)
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.logs import class_name
from django_outbox.messages import Message
from django_outbox.messages.amqp import bucket_of
from django_outbox.publishers.base import Outcome, Receipt

_DELAYED_EXCHANGE: Final = level_name(MAX_LEVEL)
#: The ``Receipt.cause`` of a task message that was not sent because its queue has to be declared
#: first.
_UNDECLARED: Final = "undeclared"
#: The maximum size of the sets that remember which queues were declared. A full set is cleared,
#: which only causes declarations to be repeated.
_MAX_REMEMBERED: Final = 10_000
#: The timeout in seconds for declaring queues or sending monitoring events. It limits both each
#: step and the total.
_TIMEOUT: Final = 4


class CallPublisher(TaskPublisher):
    """The publisher with which the relay sends stored Celery task calls to the broker.

    ``send_through_outbox`` configures it. Without that, ``StandbyPublisher`` creates it when it is needed.
    """

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        timeout = seconds(options.get("CONFIRM_TIMEOUT", DEFAULT_CONFIRM_TIMEOUT))
        super().__init__(alias, CeleryOptions({}, app=options["APP"], confirm_timeout=timeout))
        self._declared: set[tuple[str | None, str]] = set()
        """The queues' names and definitions that RabbitMQ has already accepted or
        refused, and that need not be declared again.
        """
        self._redeclared: set[UUID] = set()
        """The ids of the messages whose queue was declared because RabbitMQ returned them as
        unroutable. This is tried only once for each message.
        """

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """Return no problems, because this publisher's options do not come from the settings."""
        return []

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send the stored task calls, declare their queues as Celery does, and return the receipts.

        On RabbitMQ, queues are declared after sending, so that a slow declaration cannot delay the
        other calls. A call whose queue had to be declared is then reported as not sent, and the
        relay sends it in a later batch. On other brokers, a queue is declared just before its call
        is sent.
        """
        ends = monotonic() + self.longest_publish.total_seconds()
        receipts = super().publish(messages)
        if self._app is not None and self._app.conf.task_send_sent_event:
            sent = {each.message_id for each in receipts if each.outcome is Outcome.CONFIRMED}
            calls = [stored_call(message) for message in messages if message.id in sent]
            send = partial(_send_task_sent_events, self._app, calls)
            agenda.run("kombu", send, min(ends - monotonic(), _TIMEOUT))
        lacking = {each.message_id for each in receipts if each.cause == _UNDECLARED}
        returned = {each.message_id for each in receipts if each.is_unroutable} - self._redeclared
        waiting = [message for message in messages if message.id in lacking | returned]
        if not waiting or self._kombu is not None:
            return receipts
        answered = self._declare(waiting, ends - monotonic())
        self._redeclared |= answered & returned
        if answered:
            answered |= lacking  # The broker is up, so the others only ran out of time.
        return [
            Receipt(receipt.message_id, Outcome.NOT_SENT, "its queue has just been declared")
            if receipt.message_id in answered
            else receipt
            for receipt in receipts
        ]

    def call_of(self, message: Message) -> TaskCall | Receipt:
        """Return the task message to send for an outbox row, or a ``Receipt`` if it cannot be sent.

        It cannot be sent if the task has expired or cannot be decrypted. On RabbitMQ, it also
        cannot be sent yet if the task call defines its own queue or names an exchange, and its queue
        has not been declared.
        """
        try:
            call = stored_call(message)
        except EncryptionError as error:
            # The error's text contains only field paths and key ids, never values.
            reason = f"the task message cannot be decrypted: {error}"
            if provider_outage(error):
                return Receipt(message.id, Outcome.POSTPONED, reason, Cause.OUTAGE)
            cause = Cause.MISSING_KEY if isinstance(error, UnknownKey | KeyDisabled) else ""
            return Receipt(message.id, Outcome.REJECTED, reason, cause)
        properties = dict(call.properties)
        if call.expires is not None:
            left = (call.expires - datetime.now(UTC)).total_seconds()
            if left <= 0:
                return Receipt(message.id, Outcome.EXPIRED, "the task expired before it was sent")
            if properties.get("expiration") is not None:
                properties["expiration"] = str(int(left * 1000))
        properties["message_id"] = str(message.id)
        # An exchange does not return a message that another of its queues has taken.
        is_declared_first = self._kombu is None and (call.declare or (call.queue and call.exchange))
        if is_declared_first and (call.queue, call.declare) not in self._declared:
            self._entities(call)  # An unreadable definition must fail this call only.
            # publish() replaces this receipt once RabbitMQ has answered the declaration.
            reason = "the broker did not answer when the call's queue was declared"
            return Receipt(message.id, Outcome.BROKER_DOWN, reason, cause=_UNDECLARED)
        # On RabbitMQ, any other queue is only declared after a message was returned.
        address = _address(call, () if self._kombu is None else self._entities(call))
        headers = call.headers
        if message.is_ordered:
            headers = {**headers, bucket_of(message.aggregate_id): True}
        return TaskCall(message, address, headers, properties, call.body, call.is_mandatory)

    @cached_property
    def _rabbitmq_options(self) -> RabbitMQOptions:
        options = super()._rabbitmq_options
        return replace(options, connection=CeleryConnection.of(self._app, options.connection))

    def _entities(self, call: StoredCall) -> tuple[Entity, ...]:
        """Return the queues and exchanges that Celery would have declared for the call."""
        if call.declare:
            return entities_from_text(call.declare)
        if call.queue is not None and self._app is not None:
            with suppress(KeyError):  # task_create_missing_queues is off
                return (self._app.amqp.queues[call.queue],)
        return ()

    def _declare(self, messages: Sequence[Message], seconds: float) -> set[UUID]:
        """Declare the queues and exchanges that these task messages need on RabbitMQ.

        Return the ids of the messages whose declarations RabbitMQ accepted or refused before the
        timeout, which is at most ``seconds``.
        """
        for remembered in (self._declared, self._redeclared):
            if len(remembered) > _MAX_REMEMBERED:
                remembered.clear()
        answered: list[UUID] = []
        # kombu has no overall timeout, and the relay's lease could expire.
        agenda.run("kombu", partial(self._declare_each, messages, answered), min(seconds, _TIMEOUT))
        return set(answered)

    def _declare_each(self, messages: Sequence[Message], answered: list[UUID]) -> None:
        done: set[tuple[str | None, str]] = set()
        # If the connection fails, the remaining calls keep the receipts that they have.
        with suppress(Exception):
            for message in messages:
                call = stored_call(message)
                if (call.queue, call.declare) not in done:
                    for entity in self._entities(call):
                        _declare_entity(self._app, entity)
                    done.add((call.queue, call.declare))
                    self._declared.add((call.queue, call.declare))
                answered.append(message.id)


def _declare_entity(app: Any, entity: Entity) -> None:
    """Declare a queue or an exchange on a separate connection.

    RabbitMQ may close the connection if it refuses the definition. A refusal is only logged, and
    the task message is still sent: it either reaches the existing queue or is unroutable. This
    function raises an exception only if the connection fails.
    """
    with connected(app, _TIMEOUT) as connection:
        try:
            entity(connection.default_channel).declare()
        except (OSError, *connection.recoverable_connection_errors):
            raise
        except Exception as error:
            logger.warning(
                "The queue or exchange %r of a task call could not be declared: %s. Compare its"
                " definition with the one on the broker, and check the relay's permissions.",
                entity.name,
                class_name(error),
                extra={"event": "declaration_refused", "error": class_name(error)},
            )


def _send_task_sent_events(app: Any, calls: Iterable[StoredCall]) -> None:
    """Send Celery's ``task-sent`` monitoring event for each call. Errors are ignored."""
    retrying = {"retry": True, "retry_policy": app.conf.task_publish_retry_policy}
    with suppress(Exception), app.producer_or_acquire() as producer:
        events = app.events.Dispatcher(enabled=False, buffer_while_offline=False)
        for call in calls:
            if call.sent_event is not None:
                events.publish("task-sent", call.sent_event, producer, **retrying)


def _address(call: StoredCall, declare: tuple[Entity, ...]) -> TaskRoute:
    """Return the exchange and routing key to which a stored task message must be sent.

    The result also holds ``declare``, the queues and exchanges to declare before sending. Celery's
    routing for delayed delivery is removed if the message has already waited in the outbox.
    """
    if call.exchange == _DELAYED_EXCHANGE and not call.is_delayed_by_broker:
        return TaskRoute(
            CELERY_DELAYED_DELIVERY_EXCHANGE, DELAY_PREFIX.sub("", call.routing_key), declare
        )
    return TaskRoute(call.exchange, call.routing_key, declare)
