"""System checks that compare the event types with consumers and with stored messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage
from django.core.checks import Warning as CheckWarning
from django.db import DatabaseError, transaction

from django_outbox.consumers.registry import all_consumers, registry_problems
from django_outbox.databases import outbox_alias
from django_outbox.event_types.registry import (
    all_event_types,
    event_types_of,
    version_after_upcasting,
)


def check_typed_consumers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if a consumer receives a version of an event for which it has no event class."""
    if registry_problems():
        return  # Reported by the check of the consumers.
    for consumer in all_consumers():
        own = {
            (each.topic, each.version)
            for kind in consumer.event_classes
            for each in event_types_of(kind)
        }
        topics = {topic for topic, _ in own}
        for sent in all_event_types():
            arrives_as = version_after_upcasting(sent.topic, sent.version)
            if sent.topic in topics and (sent.topic, arrives_as) not in own:
                yield CheckWarning(
                    f"Version {sent.version} of {sent.topic!r} reaches the consumer "
                    f"{consumer.name!r} as version {arrives_as}, for which the consumer has "
                    "no event class. Such messages would become dead letters.",
                    hint=f"Name the class of version {arrives_as} in @consumer, or add an upcaster from it.",
                    id="django_outbox.W055",
                )


def check_index_tags(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Warn if stored messages were indexed with an earlier ``index_by`` or ``index_normalisers``.

    These options of an event type say how its messages are found by person, so such a search misses
    those messages. This check runs only with ``--database``.
    """
    if not databases or not any(each.index_by for each in all_event_types()):
        return []
    alias, stale = outbox_alias(), []
    if alias in databases:
        from django_outbox.operations.personal_data.index_tags import event_types_with_stale_tags

        # Other checks report a database that is down or has no tables yet.
        with suppress(DatabaseError), transaction.atomic(using=alias):
            stale = list(event_types_with_stale_tags(alias))
    return [
        CheckWarning(
            f"Stored messages of {each.topic!r} version {each.version} were indexed with other"
            " index_normalisers or another index_by. A search for a person misses them.",
            hint="Run: manage.py outbox_reencrypt --index django_outbox",
            id="django_outbox.W056",
        )
        for each in stale
    ]
