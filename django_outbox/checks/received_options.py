"""System checks that name the options of routes and event types which do not apply to received events.

Another check reports the received events that are stored with their envelope.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from django.core.checks import CheckMessage, Error
from django.db import Error as DatabaseError

from django_outbox.conf import local_publishers, outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import temporary_connection
from django_outbox.event_types.registry import all_event_types
from django_outbox.event_types.schemas import member_at
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import Kind, Ordering, Route
from django_outbox.models import OutboxMessage

#: How many of the newest rows show which topics the project receives.
_LATEST_ROWS: Final = 10_000


class _Event(NamedTuple):
    """What the check needs to know about a received event."""

    pk: int
    has_aggregate: bool
    has_sequence: bool


def check_received_topics(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Report the options for publishing and enqueuing, if their topic is known to be received.

    A project's own topics often have these options, so a matching consumer is not enough. The topic must
    have an imported key or a stored event. A route that own events use too has its effect on those.
    """
    alias = outbox_alias()
    if alias not in (databases or ()):
        return
    newest, own_topics = _latest_events(alias)
    topics = {topic for topic, _ in newest} | _topics_with_imported_keys()
    route_for = outbox_settings().routes.route_for
    own_routes = set(map(route_for, own_topics))
    for topic in sorted(topics):
        route = route_for(topic)
        # The route "#" is not meant for particular topics.
        if route and route.pattern != "#" and route not in own_routes:
            yield from _route_options(topic, route)
    for declared in all_event_types():
        topic = declared.topic
        # Only the newest event counts, so that the error ends when the sender is fixed.
        event = newest.get((topic, declared.version))
        if event is None:
            continue
        if not event.has_aggregate and _has_value(alias, event, declared.aggregate_id):
            yield attribute_missing(topic, "aggregate_id", "subject", "Such events are not ordered")
        if not event.has_sequence and _has_value(alias, event, declared.sequence):
            yield attribute_missing(
                topic, "sequence", "sequence", "drop_stale cannot compare such events"
            )


def _has_value(alias: str, event: _Event, pointer: str) -> bool:
    """Return whether the event's payload has this field. Without it, the sender rightly omits the attribute."""
    __traceback_hide__ = True
    if not pointer:
        return False
    with suppress(DatabaseError), temporary_connection(alias):
        rows = OutboxMessage.objects.using(alias).filter(pk=event.pk)
        return member_at(rows.values_list("payload", flat=True).first(), pointer) is not None
    return False


def _latest_events(alias: str) -> tuple[dict[tuple[str, int], _Event], set[str]]:
    """Return the newest received event of each topic and version, and the topics of the own events."""
    latest = OutboxMessage.objects.using(alias).order_by("-id")
    rows = latest.values_list("pk", "kind", "topic", "schema_version", "aggregate_id", "sequence")
    newest: dict[tuple[str, int], _Event] = {}
    own_topics = set()
    # The checks also run before migrate. Other checks report a database that cannot be read.
    with suppress(DatabaseError), temporary_connection(alias):
        for pk, kind, topic, version, aggregate_id, sequence in rows[:_LATEST_ROWS]:
            if kind == Kind.RECEIVED:
                event = _Event(
                    pk, has_aggregate=aggregate_id != "", has_sequence=sequence is not None
                )
                newest.setdefault((topic, version), event)
            else:
                own_topics.add(topic)
    return newest, own_topics


def _topics_with_imported_keys() -> set[str]:
    from django_outbox.encryption.conf import encryption_settings

    with suppress(ImproperlyConfiguredOutbox):  # The checks of the encryption report it.
        return set(encryption_settings().topic_providers)
    return set()


def _route_options(topic: str, route: Route) -> Iterator[CheckMessage]:
    settings = outbox_settings()
    if route.ordering is Ordering.NONE:
        yield still_ordered(topic, route.pattern)
    # A pattern in SEND_TO is always meant for own events.
    others = set(route.publishers) - {
        *local_publishers(settings.publishers),
        *settings.celery.send_to,
    }
    if route.kind is Kind.DEBEZIUM:
        yield not_published(topic, route.pattern, "'published_by': 'debezium'")
    elif others:
        yield not_published(topic, route.pattern, f"'publisher': {min(others)!r}")


def still_ordered(topic: str, pattern: str) -> Error:
    return Error(
        f'The route {pattern!r} has ordering="none", but received events of {topic!r} stay ordered'
        " within each aggregate.",
        hint="Remove the option, and let the sender omit their aggregate if they must not wait. If the route"
        " is only for this project's own events, silence this check.",
        id="django_outbox.E371",
    )


def not_published(topic: str, pattern: str, option: str) -> Error:
    return Error(
        f"The route {pattern!r} has {option}, which does not apply to received events of {topic!r},"
        " because they are never published again.",
        hint="To pass them on, let a consumer enqueue an event of its own. If the route is only for"
        " this project's own events, silence this check.",
        id="django_outbox.E372",
    )


def attribute_missing(topic: str, option: str, attribute: str, consequence: str) -> Error:
    return Error(
        f"The event type of {topic!r} has {option}, but its latest received event lacks the CloudEvents attribute"
        f" {attribute!r}. {consequence}.",
        hint=f"Let the sender set that attribute, or remove the option. {option} is not read from the payload, and only"
        " makes enqueue() check its arguments.",
        id="django_outbox.E368",
    )
