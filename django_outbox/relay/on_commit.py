"""Publish right after the commit, in the process that has written: for development, with no relay running.

``OUTBOX["PUBLISH_ON_COMMIT"]`` switches it on, and only where ``DEBUG`` is on: never in tests, which Django
runs without it, nor in production. A relay may run beside it.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import partial
from typing import Any

from django.conf import settings
from django.db import transaction

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.models import OutboxMessage, Status
from django_outbox.relay.loop import Relay
from django_outbox.signals import message_enqueued


def publish_on_commit() -> None:
    """Listen to ``message_enqueued``. Called once the apps are ready, where ``DEBUG`` is on."""
    message_enqueued.connect(_on_enqueued, dispatch_uid=__name__)


def _on_enqueued(messages: Sequence[OutboxMessage], **kwargs: Any) -> None:
    # What Debezium publishes is no relay's.
    first = next((each for each in messages if each.status == Status.PENDING), None)
    if first is not None and settings.DEBUG and outbox_settings().publish_on_commit:
        alias = first._state.db or ""
        # Robust: the business change is committed, whatever becomes of its events.
        ids = (first.pk, messages[-1].pk)
        transaction.on_commit(partial(_publish, alias, ids), using=alias, robust=True)


class _Thread(threading.local):
    is_publishing = False


_thread = _Thread()


def _publish(alias: str, ids: tuple[int, int]) -> None:
    """Publish what is due, unless the messages in this range of ids are already sent or cancelled."""
    # What a consumer enqueues meanwhile is taken by the relay that has called it.
    if _thread.is_publishing:
        return
    if not OutboxMessage.objects.using(alias).pending().filter(pk__range=ids, attempts=0).exists():
        return
    _thread.is_publishing = True
    try:
        Relay(database_for(alias)).drain()
    finally:
        _thread.is_publishing = False
