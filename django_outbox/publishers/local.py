"""A publisher that calls consumers in the relay's process. It is the default on MongoDB.

It is the only publisher that depends on the consumer code. The inbox ensures that each consumer
handles a message once, even if the message is published several times.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from time import monotonic
from typing import Any, assert_never

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.attempt import new_attempt
from django_outbox.consumers.failures import store_failure
from django_outbox.consumers.history.recorder import count_attempt
from django_outbox.consumers.inbox import database_answers
from django_outbox.consumers.policy import Failed, Failure, Processed, Result, may_be_retried
from django_outbox.consumers.registry import Consumer, consumer_named, consumers_for, is_registered
from django_outbox.consumers.sessions import end_spoiled_sessions
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.connecting import refresh_all
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy
from django_outbox.messages.routing import DJANGO_TASKS
from django_outbox.publishers.base import ConsumersPublisher, Outcome, Receipt
from django_outbox.runtime.isolation import own_context

#: If a consumer takes at least this many seconds to fail because a service is down, it is assumed
#: to have waited for a timeout.
SLOW_OUTAGE = 1.0
#: After two slow failures in a row (see ``SLOW_OUTAGE``), the consumer is not called for that topic
#: for a while. That time is the failed attempt's duration times the factor, up to the maximum in
#: seconds.
_PAUSE_FACTOR = 5
_LONGEST_PAUSE = 300.0


class LocalPublisher(ConsumersPublisher):
    """Calls every consumer of a message's topic, and confirms the message if all of them succeed.

    Consumers run in the relay's own thread, because they use its database connection and SQLite
    allows only one writer.

    If no consumer handles the topic, the message is unroutable. It is retried and finally marked as
    dead, so a misspelt topic pattern does not lose messages. To confirm such messages instead, set
    the option ``{"WITHOUT_CONSUMER": "confirm"}``.

    If a database or a key provider that a consumer needs is down, only the messages that need it
    are postponed.
    """

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        super().__init__(alias, options)
        self._slow_outages: dict[tuple[str, str], tuple[Failed, float]] = {}
        """The last slow failure of each (consumer, topic) pair that was caused by an outage.

        Each is stored with the monotonic time until which the consumer is not called for that
        topic.
        """

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Call the consumers of each message one after another, and return a receipt per message.

        If one consumer fails, the others are still called.
        """
        return [self._receipt(message) for message in messages]

    def retry_policy_for(self, message: Message, default: RetryPolicy) -> RetryPolicy:
        """Return the relay's retry policy ``default``, with a Django task's own options applied."""
        if not message.topic.startswith(f"{DJANGO_TASKS}.") or not is_registered(TASK_CONSUMER):
            return default
        try:
            return consumer_named(TASK_CONSUMER).options_for(message).applied_to(default)
        except ImproperlyConfiguredOutbox:  # The message's receipt reports it.
            return default

    def consumers_of(self, message: Message) -> Sequence[Consumer]:
        """Return the consumers to call for this message."""
        return consumers_for(message.topic)

    def _receipt(self, message: Message) -> Receipt:
        # Django replaces broken connections only between requests, and the relay has no requests.
        refresh_all()
        try:
            consumers = self.consumers_of(message)
        except ImproperlyConfiguredOutbox as error:
            return Receipt(message.id, Outcome.REJECTED, str(error), is_unroutable=True)
        if not consumers:
            reason = "no consumer of this process handles the topic: declare one in consumers.py"
            return self._unhandled(message, reason)
        # Call every consumer even if one fails. On a retry, those that succeeded skip the message.
        received = message.identified()
        failures = []
        for consumer in consumers:
            result = self._attempt(consumer, received)
            if isinstance(result, Failed):
                failures.append((consumer.name, result))
        if not failures:
            return Receipt(message.id, Outcome.CONFIRMED)
        return self._record_failures(message, received, failures)

    def _record_failures(
        self, message: Message, received: Message, failures: Sequence[tuple[str, Failed]]
    ) -> Receipt:
        """Store the failure of each of these consumers, and return one receipt for all of them."""
        results = [failed for _, failed in failures]
        worst = max((_outcome(failed.failure) for failed in results), key=_PRECEDENCE.index)
        worst_results = [failed for failed in results if _outcome(failed.failure) is worst]
        cause = worst_results[0].cause
        reason = "; ".join(f"consumer {name!r}: {failed.reason}" for name, failed in failures)
        is_permanent = all(failed.is_permanent for failed in results)

        # The consumers share the message's attempts, so their own limits do not apply.
        policy = self.retry_policy_for(message, outbox_settings().retry)
        is_exhausted = worst is not Outcome.POSTPONED and message.attempt >= policy.max_attempts
        for name, failed in failures:
            store_failure(name, received, failed, is_last=is_permanent or is_exhausted)

        if is_permanent:
            return Receipt(message.id, Outcome.REJECTED, reason, cause, is_permanent=True)
        if all(failed.failure is not Failure.UNAVAILABLE for failed in results):
            delays = [failed.delay for failed in worst_results if failed.delay is not None]
            return Receipt(message.id, worst, reason, cause, delay=min(delays, default=None))
        if _is_outbox_down():
            return Receipt(message.id, Outcome.BROKER_DOWN, reason)
        return Receipt(message.id, worst, reason, cause=Cause.OUTAGE)

    def _attempt(self, consumer: Consumer, message: Message) -> Result:
        """Call the consumer with the message, and return the result.

        If two calls in a row for this consumer and topic were slow and ended in an outage, further
        calls are skipped for a while, and the last failure is returned instead.
        """
        key = (consumer.name, message.topic)
        began = monotonic()
        previous = self._slow_outages.get(key)
        if previous is not None:
            failure, skipped_until = previous
            if began < skipped_until:
                return failure
        result = own_context().run(result_of, consumer, message)
        end_spoiled_sessions()
        seconds = monotonic() - began
        if isinstance(result, Failed):
            policy = consumer.options_for(message).applied_to(outbox_settings().retry)
            result = replace(result, is_permanent=not may_be_retried(result, policy))
            if result.cause != Cause.HANDLER_POSTPONED:
                count_attempt("", consumer.name, message, has_failed=True)
        elif result is not Processed.DUPLICATE:
            # Duplicates are not counted, because a retry also calls the consumers that have succeeded.
            count_attempt("", consumer.name, message, has_failed=False)
        is_outage = isinstance(result, Failed) and result.failure is Failure.UNAVAILABLE
        if isinstance(result, Failed) and is_outage and seconds >= SLOW_OUTAGE:
            pause = min(_PAUSE_FACTOR * seconds, _LONGEST_PAUSE) if previous else 0.0
            self._slow_outages[key] = (result, monotonic() + pause)
        else:
            self._slow_outages.pop(key, None)
        return result


#: If consumers fail in different ways, the receipt gets the outcome that is last in this list.
_PRECEDENCE = [Outcome.REJECTED, Outcome.FAILED, Outcome.POSTPONED]


def result_of(consumer: Consumer, message: Message) -> Result:
    """Call the consumer, and return the result. It is the relay that retries or dead-letters the message."""
    attempt = new_attempt(consumer, message)
    try:
        result: Result = attempt.process()
    except BaseException as error:
        result = attempt.catch(error)
    result = attempt.apply_outage_on(result)
    attempt.note_answer(result)
    return result


def _is_outbox_down() -> bool:
    """Return whether the database that holds the outbox is down.

    In that case the relay cannot settle any other message either.
    """
    database = database_for(outbox_alias())
    # A connection that broke has been closed by now.
    return database.connection.connection is None and not database_answers(database.alias)


def _outcome(failure: Failure) -> Outcome:
    match failure:
        case Failure.UNAVAILABLE | Failure.POSTPONED:
            return Outcome.POSTPONED
        case Failure.RAISED:
            return Outcome.FAILED
        case (
            Failure.REJECTED
            | Failure.MALFORMED
            | Failure.UNKNOWN_TOPIC
            | Failure.UNKNOWN_VERSION
            | Failure.INVALID
        ):
            return Outcome.REJECTED
        case _ as never:
            assert_never(never)
