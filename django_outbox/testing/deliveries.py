"""Support for the database transport in the test helper ``Outbox.drain()``."""

from __future__ import annotations

import sys
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django_outbox.conf import OutboxSettings
from django_outbox.consumers.attempt import retry_policy
from django_outbox.consumers.limits import NO_LIMITS
from django_outbox.consumers.options import AttemptOptions
from django_outbox.consumers.policy import Failed
from django_outbox.consumers.registry import Consumer, with_reactions
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.workers import DeliveryWorkers
from django_outbox.messages import Message
from django_outbox.messages.routing import Route, Routes
from django_outbox.runtime.stop import StopFlag
from django_outbox.signals import consumer_failed

#: The retry delay that consumers get during ``Outbox.drain()``, so that no retry becomes due in a
#: test. It is the longest delay that a consumer can declare.
_NOT_IN_A_TEST = timedelta(days=30)


def only_to(settings: OutboxSettings, aliases: Collection[str]) -> OutboxSettings:
    """Return a copy of the settings in which each route that has a publisher in ``aliases`` keeps
    only the first such publisher.

    Other routes are unchanged. ``Outbox.drain()`` uses this to keep the database transport of a
    route but skip its brokers.
    """

    def narrowed(route: Route) -> Route:
        alias = next((each for each in route.publishers if each in aliases), None)
        if alias is None:
            return replace(route, shared_target="", own_publisher="")
        return replace(route, publisher=alias, other_publishers=(), shared_target="")

    return replace(settings, routes=Routes(tuple(map(narrowed, settings.routes.routes))))


def raised_by_handler(error: BaseException) -> BaseException | None:
    """Return the exception behind Celery's ``Retry``, or any other exception itself.

    Return None for a retry without an exception, which is no failure.
    """
    celery = sys.modules.get("celery.exceptions")
    if celery is None or not isinstance(error, celery.Retry):
        return error
    return error.exc if isinstance(error.exc, BaseException) else None


class DrainedDeliveries:
    """Runs the due deliveries of the database transport for ``Outbox.drain()``, in the calling
    thread.

    For each failed attempt, it appends a line of text to the list ``failures``.
    """

    def __init__(self, failures: list[str], declared: Collection[Consumer]) -> None:
        consumers = [_retrying_after(each, _NOT_IN_A_TEST) for each in with_reactions(declared)]
        self._workers = DeliveryWorkers(outbox_alias(), consumers)
        self._failures = failures

    def run(self) -> bool:
        """Run the deliveries that are due, and return whether there were any."""
        consumer_failed.connect(self._note_failure)
        try:
            with closing(StopFlag()) as stop:
                return self._workers.run_due(stop) > 0
        finally:
            consumer_failed.disconnect(self._note_failure)

    def _note_failure(
        self, consumer: Consumer, message: Message, failed: Failed, **kwargs: Any
    ) -> None:
        if consumer.is_durable and raised_by_handler(kwargs["error"]) is None:
            return
        self._failures.append(
            f"  {message.topic} {message.id} consumer {consumer.name!r}: {failed.full_reason}"
        )


def _retrying_after(consumer: Consumer, delay: timedelta) -> Consumer:
    """Return a copy of the consumer with this retry delay, the same attempts and no limits."""

    def delayed(message: Message) -> AttemptOptions:
        attempts = retry_policy(consumer, message).max_attempts
        options = consumer.options_for(message)
        return replace(options, max_attempts=attempts, retry=(delay,), limits=NO_LIMITS)

    return replace(consumer, options_of=delayed, max_concurrency=None, max_rate=None)
