"""Deployment checks that name a set-up which still works, but which we no longer recommend.

They are only information, so they fail no deployment. Each says nothing unless the replacement works
in this project. The check for a project's own Celery tasks is in ``brokers/celery/events/checks.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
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


def consumers_in_relay(alias: str) -> Info:
    return Info(
        f"The publisher {alias!r} calls consumers inside the relay, so they delay each other and share"
        " their retries. This keeps working, but we recommend the database transport.",
        hint="To move, follow docs/howto/local-publisher.md. Otherwise, silence this message.",
        id="django_outbox.I001",
    )
