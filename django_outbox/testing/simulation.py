"""Simulate duplicates, crashes, delays and reordering for the test helper ``Outbox.drain()``.

A simulated crash must undo only what a real one would, or it would hide the repeated effects that the
test is looking for.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from uuid import UUID

from django_outbox.consumers.inbox import forget, inbox_alias
from django_outbox.consumers.policy import Processed
from django_outbox.consumers.registry import Consumer, Mode, consumers_for
from django_outbox.databases import database_for, outbox_alias, serving
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs import class_name
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import TaskRun
from django_outbox.publishers.base import (
    InProcessPublisher,
    Outcome,
    Publisher,
    Receipt,
    creates_deliveries,
    own_retry_policies,
)
from django_outbox.publishers.local import LocalPublisher, result_of
from django_outbox.runtime.isolation import own_context
from django_outbox.tenants import TenantRefused, UnknownTenant, in_tenant_of, unscoped


@dataclass(eq=False)
class Recorder(InProcessPublisher):
    """A publisher wrapper that simulates delivery problems and records each message's outcome."""

    publisher: Publisher
    twice: bool = False
    late: timedelta = timedelta(0)
    out_of_order: bool = False
    failing_first: bool = False
    failures: list[str] = field(default_factory=list)
    errors: list[Exception] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.creates_deliveries = creates_deliveries(self.publisher)
        self._held: list[Message] = []
        self.published: list[Message] = []

    @property
    def is_simulating(self) -> bool:
        """Whether any delivery problem is simulated."""
        return bool(self.twice or self.late or self.out_of_order or self.failing_first)

    def beside(self, publisher: Publisher) -> Recorder:
        """Return a ``Recorder`` for another publisher, which shares this one's list of failures.

        The new recorder simulates no delivery problems.
        """
        return Recorder(publisher, failures=self.failures, errors=self.errors)

    def retry_policy_for(self, message: Message, default: RetryPolicy) -> RetryPolicy:
        """Return a task's own number of attempts, with delays that never pass during a test."""
        own = own_retry_policies(self.publisher, [message], default).get(message.id, default)
        return replace(default, max_attempts=own.max_attempts)

    def probe(self) -> str:
        return self.publisher.probe()

    def close(self) -> None:
        self.publisher.close()

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        try:
            return self._publish(messages)
        except Exception as error:  # The relay would only log it.
            self.failures.append(f"  the publisher raised {class_name(error)}")
            self.errors.append(error)
            raise

    def _publish(self, messages: Sequence[Message]) -> list[Receipt]:
        if self.late:
            messages = [
                replace(each, created_at=each.created_at and each.created_at - self.late)
                for each in messages
            ]
        if self.out_of_order:
            # Confirm the messages now and deliver them later, because the relay sends an
            # aggregate's next message only after the previous one is confirmed.
            self._held += messages
            return [Receipt(each.id, Outcome.CONFIRMED) for each in messages]
        return self._deliver(messages)

    def deliver_held(self) -> bool:
        """Deliver the buffered messages in reverse order. Return whether there were any."""
        held, self._held = self._held[::-1], []
        if held:
            with serving(outbox_alias()):
                self._deliver(held)
        return bool(held)

    def _deliver(self, messages: Sequence[Message]) -> list[Receipt]:
        by_id: dict[UUID, Message] = {message.id: message for message in messages}
        if self.failing_first:
            receipts = _publish_after_crash(self.publisher, messages)
        else:
            receipts = self.publisher.publish(messages)
        handled = [by_id[it.message_id] for it in receipts if it.outcome is Outcome.CONFIRMED]
        if self.twice and handled:
            again = {each.message_id: each for each in self.publisher.publish(handled)}
            receipts = [again.get(each.message_id, each) for each in receipts]
        for receipt in receipts:
            message = by_id[receipt.message_id]
            if receipt.outcome is Outcome.CONFIRMED:
                self.published.append(message)
            elif receipt.outcome is not Outcome.NOT_SENT:
                reason = f": {receipt.reason}" if receipt.reason else ""
                self.failures.append(
                    f"  {message.topic} {message.id} {receipt.outcome.name.lower()}{reason}"
                )
        return receipts


def _publish_after_crash(publisher: Publisher, messages: Sequence[Message]) -> list[Receipt]:
    """Let each consumer crash just before it records a message, and then publish the message."""
    if not isinstance(publisher, LocalPublisher):
        consumers = [each for message in messages for each in consumers_for(message.topic)]
        with ExitStack() as transactions:
            for alias in sorted({outbox_alias(), *map(inbox_alias, consumers)}):
                transactions.enter_context(database_for(alias).rolled_back())
            publisher.publish(messages)
        return publisher.publish(messages)
    by_database = defaultdict[str, list[tuple[Consumer, Message]]](list)
    without_transaction = defaultdict[UUID, list[Consumer]](list)
    for message in messages:
        # The message's receipt reports these errors.
        with (
            suppress(ImproperlyConfiguredOutbox, TenantRefused, UnknownTenant),
            in_tenant_of(message),
        ):
            for consumer in publisher.consumers_of(message):
                if _has_transaction(consumer, message):
                    by_database[inbox_alias(consumer)].append((consumer, message))
                else:
                    without_transaction[message.id].append(consumer)
    for alias, calls in by_database.items():
        with database_for(alias).rolled_back():
            for consumer, message in calls:
                own_context().run(result_of, consumer, message.identified())
    receipts = []
    for message in messages:
        for consumer in without_transaction[message.id]:
            _run_and_forget(consumer, message.identified())
        receipts += publisher.publish([message])
    return receipts


def _has_transaction(consumer: Consumer, message: Message) -> bool:
    if consumer.is_django_task:
        return task_kind(consumer.name).is_atomic(message)
    return consumer.mode is not Mode.SEEN


def _run_and_forget(consumer: Consumer, message: Message) -> None:
    """Run a handler that has no transaction. Keep its changes, but not the record of its result."""
    if own_context().run(result_of, consumer, message) is Processed.DUPLICATE:
        return
    forget(consumer, [message])
    if consumer.is_django_task:
        with in_tenant_of(message):
            runs = TaskRun.objects.using(inbox_alias(consumer))
            runs.filter(message_id=unscoped(message).id).delete()
