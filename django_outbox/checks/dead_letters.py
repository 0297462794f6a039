"""The system check for ``OUTBOX["CONSUMERS"]["DEAD_LETTERS_IN"]``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.core import checks

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.publishers.registry import all_brokers


def check_table(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn if ``DEAD_LETTERS_IN`` is ``"table"``, but the configured brokers have no dead-letter queue.

    No dead letters would then be moved from a broker to the database. A project without a broker
    gets no warning.
    """
    if outbox_settings().consumers.dead_letters_in != "table":
        return
    from django_outbox.operations.dead_letters.queues import broker_queues

    try:
        has_broker = any(each.is_configured for each in all_brokers())
        if not has_broker or broker_queues():
            return
    except (ImproperlyConfiguredOutbox, ImportError):  # Other checks report these.
        return
    yield checks.Warning(
        "OUTBOX['CONSUMERS']['DEAD_LETTERS_IN'] is 'table', but the settings name no dead-letter"
        " queue, so nothing is moved.",
        hint="List this service's queues under QUEUES. For a queue that Celery declares, add its"
        " dead-letter queue to OUTBOX['TOPOLOGY']['DEAD_LETTER_QUEUES'].",
        id="django_outbox.W160",
    )
