"""System checks that name the options of routes and event types which do not apply to received events.

Another check reports the received events that are stored with their envelope.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from django.core.checks import CheckMessage
from django.core.checks import Warning as CheckWarning
from django.db import Error as DatabaseError
from django.db.models import Case, When

from django_outbox.conf import local_publishers, outbox_settings
from django_outbox.consumers.registry import all_consumers, registry_problems
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import temporary_connection
from django_outbox.event_types.registry import all_event_types
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import EVENT_KINDS, Kind, Ordering
from django_outbox.models import OutboxMessage
from django_outbox.operations.receivers import routes_of

#: How many of the newest rows show which topics the project receives.
_LATEST_ROWS: Final = 10_000


class _Event(NamedTuple):
    """What the check needs to know about a stored event."""

    topic: str
    version: int
    has_aggregate: bool
    has_sequence: bool


def check_ordering(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about each route with ``ordering="none"`` whose topics a consumer may receive."""
    if registry_problems():
        return
    patterns: list[str] = []
    for consumer in all_consumers():
        if not consumer.runs_tasks:
            patterns += consumer.patterns or ["#"]  # A sender can name a task for any topic.
    routes = {route for pattern in patterns for route in routes_of(pattern)}
    for route in outbox_settings().routes.of_kind(*EVENT_KINDS).routes:
        if route.ordering is Ordering.NONE and route in routes:
            yield still_ordered(route.pattern)


def check_received_topics(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Warn about the options for publishing and enqueuing, if their topic is known to be received.

    A project's own topics often have these options, so a matching consumer is not enough. The topic must
    have an imported key or a stored event.
    """
    alias = outbox_alias()
    if alias not in (databases or ()):
        return
    events = _latest_received(alias)
    topics = {event.topic for event in events} | _topics_with_imported_keys()
    for topic in sorted(topics):
        yield from _publishing_options(topic)
    for declared in all_event_types():
        topic = declared.topic
        own = [it for it in events if (it.topic, it.version) == (topic, declared.version)]
        if declared.index_by and topic in topics:
            yield not_indexed(topic)
        if declared.aggregate_id and not all(event.has_aggregate for event in own):
            yield attribute_missing(topic, "aggregate_id", "subject", "They are not ordered")
        if declared.sequence and not all(event.has_sequence for event in own):
            yield attribute_missing(topic, "sequence", "sequence", "drop_stale cannot compare them")


def check_envelopes(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Warn about the whole CloudEvents that 0.9.0 has stored as payloads, among the first and last rows.

    They cannot be unwrapped, because an event whose payload is meant to be an envelope has the same row.
    """
    alias = outbox_alias()
    if alias not in (databases or ()):
        return
    is_envelope = When(
        kind=Kind.RECEIVED,
        named_consumer=None,
        payload__has_keys=["specversion", "id", "source", "type"],
        then="topic",
    )
    rows = OutboxMessage.objects.using(alias).values_list(Case(is_envelope), flat=True)
    topics = set[str]()
    with suppress(DatabaseError), temporary_connection(alias):
        for order in ("id", "-id"):
            topics.update(filter(None, rows.order_by(order)[:_LATEST_ROWS]))
    if topics:
        yield stored_envelopes(sorted(topics))


def _latest_received(alias: str) -> set[_Event]:
    latest = OutboxMessage.objects.using(alias).order_by("-id")
    rows = latest.values_list("kind", "topic", "schema_version", "aggregate_id", "sequence")
    events = set()
    # The checks also run before migrate. Other checks report a database that cannot be read.
    with suppress(DatabaseError), temporary_connection(alias):
        for kind, topic, version, aggregate_id, sequence in rows[:_LATEST_ROWS]:
            if kind == Kind.RECEIVED:
                events.add(_Event(topic, version, aggregate_id != "", sequence is not None))
    return events


def _topics_with_imported_keys() -> set[str]:
    from django_outbox.encryption.conf import encryption_settings

    with suppress(ImproperlyConfiguredOutbox):  # The checks of the encryption report it.
        return set(encryption_settings().topic_providers)
    return set()


def _publishing_options(topic: str) -> Iterator[CheckMessage]:
    settings = outbox_settings()
    route = settings.routes.route_for(topic)
    if route is None or route.pattern == "#":  # That route is not meant for particular topics.
        return
    # W360 reports a consumer whose topics are in SEND_TO.
    others = set(route.publishers) - {
        *local_publishers(settings.publishers),
        *settings.celery.send_to,
    }
    if route.kind is Kind.DEBEZIUM:
        yield not_published(topic, route.pattern, "'published_by': 'debezium'")
    elif others:
        yield not_published(topic, route.pattern, f"'publisher': {min(others)!r}")


def still_ordered(pattern: str) -> CheckWarning:
    return CheckWarning(
        f'The route {pattern!r} has ordering="none", but received events of its topics stay ordered'
        " within each aggregate.",
        hint="Let the sender omit their aggregate if they must not wait for each other. If the route"
        " is only for this project's own events, silence this warning.",
        id="django_outbox.W365",
    )


def not_published(topic: str, pattern: str, option: str) -> CheckWarning:
    return CheckWarning(
        f"The route {pattern!r} has {option}, which does not apply to received events of {topic!r},"
        " because they are never published again.",
        hint="To pass them on, let a consumer enqueue an event of its own. If the route is only for"
        " this project's own events, silence this warning.",
        id="django_outbox.W366",
    )


def not_indexed(topic: str) -> CheckWarning:
    return CheckWarning(
        f"The event type of {topic!r} has index_by, but received events are stored without being"
        " decrypted, so a search for a person's messages misses them.",
        hint="Search in the sender, or by the aggregate. Remove index_by, or silence this warning if"
        " this project also enqueues the topic.",
        id="django_outbox.W367",
    )


def attribute_missing(topic: str, option: str, attribute: str, consequence: str) -> CheckWarning:
    return CheckWarning(
        f"The event type of {topic!r} has {option}, but received events lack the CloudEvents attribute"
        f" {attribute!r}. {consequence}.",
        hint=f"Let the sender set that attribute. {option} is not read from the payload, and only"
        " makes enqueue() check its arguments.",
        id="django_outbox.W368",
    )


def stored_envelopes(topics: Sequence[str]) -> CheckWarning:
    more = f" and {len(topics) - 5} more" if len(topics) > 5 else ""
    return CheckWarning(
        f"Stored events of {', '.join(map(repr, topics[:5]))}{more} have a whole CloudEvent as their"
        " payload. If they wait, or are requeued or replayed, handlers get that envelope, although"
        " they now get only the data of a new event without a content type.",
        hint="Until these events are pruned, let their handlers accept both forms, and unwrap only"
        ' if "specversion" in dict(message.payload). Silence this warning if they do, or if the'
        " payload is meant to be an envelope.",
        id="django_outbox.W369",
    )
