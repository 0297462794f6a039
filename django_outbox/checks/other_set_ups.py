"""Deployment checks that name a set-up which still works, but which we no longer recommend.

They are only information, so they fail no deployment. Each says nothing unless the replacement works
in this project. The check for a project's own Celery tasks is in ``brokers/celery/events/checks.py``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.core.checks import CheckMessage, Info

from django_outbox.conf import LOCAL_PUBLISHER, outbox_settings
from django_outbox.consumers.registry import all_consumers, registry_problems
from django_outbox.databases import has_outbox_without_sql
from django_outbox.messages.routing import Kind, may_subscribe, overlap


def check_local_publisher(**kwargs: Any) -> Iterator[CheckMessage]:
    """Name each local publisher that calls a consumer, if the database can store deliveries."""
    if has_outbox_without_sql() or registry_problems():
        return
    settings = outbox_settings()
    patterns = [pattern for consumer in all_consumers() for pattern in consumer.patterns]
    aliases: set[str] = set()
    for route in settings.routes.of_kind(Kind.EVENT).routes:
        if any(overlap(route.pattern, it) and may_subscribe(route.pattern, it) for it in patterns):
            aliases.update(route.publishers)
    for alias in sorted(aliases):
        if settings.publishers[alias].backend == LOCAL_PUBLISHER:
            yield consumers_in_relay(alias)


def check_direct_receiver(**kwargs: Any) -> Iterator[CheckMessage]:
    """Name the queues in ``RECEIVE_FROM`` if the durable inbox is off, but could store them."""
    celery = outbox_settings().celery
    if celery.receive_from and not celery.durable_inbox:
        from django_outbox.checks.durable_inbox import could_be_turned_on

        if could_be_turned_on():
            yield received_without_storing(celery.receive_from)


def consumers_in_relay(alias: str) -> Info:
    return Info(
        f"The publisher {alias!r} calls consumers inside the relay, so they delay each other and share"
        " their retries. This keeps working, but we recommend the database transport.",
        hint="To move, follow docs/howto/local-publisher.md. Otherwise, silence this message.",
        id="django_outbox.I001",
    )


def received_without_storing(queues: Sequence[str]) -> Info:
    return Info(
        f"Tasks take the events of {', '.join(map(repr, queues))} straight from RabbitMQ, so they have"
        " no order, pauses or limits. This keeps working, but we recommend DURABLE_INBOX.",
        hint="To move, follow docs/howto/move-to-durable-inbox.md. Otherwise, silence this message.",
        id="django_outbox.I003",
    )
