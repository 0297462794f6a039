"""Publish messages right after their commit, so that no relay is needed during development.

``OUTBOX["PUBLISH_ON_COMMIT"]`` turns this on. It works only if ``DEBUG`` is true, so it has no
effect in tests or in production. It is safe to run a relay at the same time.

After ``set_autocommit(False)``, messages wait until autocommit is on again.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from django.conf import settings

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage, Status
from django_outbox.signals import message_enqueued


def publish_on_commit() -> None:
    """Arrange for new messages to be published right after their transaction commits.

    This connects a receiver to ``message_enqueued``, which acts only if
    ``OUTBOX["PUBLISH_ON_COMMIT"]`` is true. The function is called at startup if ``DEBUG`` is true.
    """
    message_enqueued.connect(_on_enqueued, dispatch_uid=__name__)


def _on_enqueued(messages: Sequence[OutboxMessage], **kwargs: Any) -> None:
    # Skip messages that Debezium publishes, which are never pending.
    first = next((message for message in messages if message.status == Status.PENDING), None)
    if first is not None and settings.DEBUG and outbox_settings().publish_on_commit:
        alias = first._state.db or ""
        # robust=True, because the transaction has committed even if publishing its events fails.
        ids = (first.pk, messages[-1].pk)
        on_commit(partial(publish_committed, alias, ids), using=alias, robust=True)


class _Thread(threading.local):
    is_publishing = False


_thread = _Thread()


def publish_committed(alias: str, ids: tuple[int, int]) -> None:
    """Publish all due messages and run their consumers in this thread, after a commit.

    ``ids`` contains the first and last row id of the new messages. Nothing is published if each of
    them has already been attempted or cancelled.
    """
    # If a consumer enqueues a message during publishing, the running relay will publish it too.
    if _thread.is_publishing:
        return
    if not OutboxMessage.objects.using(alias).pending().filter(pk__range=ids, attempts=0).exists():
        return
    from django_outbox.deliveries.destinations import routed_consumers
    from django_outbox.deliveries.runners import drain_together, registered_runners
    from django_outbox.deliveries.workers import DeliveryWorkers
    from django_outbox.relay.creating import create_relay
    from django_outbox.relay.runner import RelayRunner
    from django_outbox.runtime.stop import StopFlag

    _thread.is_publishing = True
    try:
        # A durable task runs in a worker, whose wake-up expects to find the call in the outbox.
        routes = outbox_settings().routes.of_kind(*set(Kind) - {Kind.DURABLE_TASK})
        own = replace(outbox_settings(), routes=routes)
        relay = create_relay(database_for(alias), own, runs_schedules=False)
        runners = [RelayRunner(relay), *registered_runners(alias)]
        consumers = [consumer for consumer in routed_consumers() if not consumer.is_durable]
        if consumers:
            workers = DeliveryWorkers(alias, consumers)
            workers.store_consumers()
            runners.append(workers)
        with closing(StopFlag()) as stop:
            drain_together(runners, stop)
    finally:
        _thread.is_publishing = False
