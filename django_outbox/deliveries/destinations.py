"""Store the consumers' names and topic patterns in the database.

With the database transport, relays read these ``Destination`` rows to decide which deliveries to
create for a message.

A relay does not use the consumers of its own code, so no consumer misses an event during a deployment
or after a rollback.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from django.db import connections, router
from django.db.models import QuerySet
from django.utils.module_loading import import_string

from django_outbox.conf import DATABASE_PUBLISHER, OutboxSettings, outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.databases import database_for, outbox_alias, supports_deliveries
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.own_events import declared_routes
from django_outbox.deliveries.renames import refuse_renamed
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.routing import (
    DURABLE_CONSUMER,
    EVENT_KINDS,
    EVERY_TOPIC,
    Kind,
    TopicSelection,
    covers,
    may_subscribe,
    overlap,
)
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    Status,
)


def database_publishers() -> list[str]:
    """Return the aliases in ``OUTBOX["PUBLISHERS"]`` whose backend is the database publisher."""
    publishers = outbox_settings().publishers
    return [alias for alias, config in publishers.items() if config.backend == DATABASE_PUBLISHER]


def delivering_publishers(settings: OutboxSettings) -> list[str]:
    """Return the aliases of the publishers that create deliveries, such as the database publisher."""
    aliases = []
    for alias, config in settings.publishers.items():
        with suppress(ImportError):  # The system checks report it.
            if getattr(import_string(config.backend), "creates_deliveries", False):
                aliases.append(alias)
    return aliases


def uses_deliveries(settings: OutboxSettings) -> bool:
    """Return whether a publisher or a Celery worker creates deliveries, or a route names several publishers."""
    has_several = any(route.other_publishers for route in settings.routes.routes)
    has_tasks = bool(settings.celery.app) and supports_deliveries()
    return has_several or has_tasks or bool(delivering_publishers(settings))


def misses_a_subscriber(message: OutboxMessage, using: str) -> bool:
    """Return whether a consumer or an endpoint would get a new copy of the message, but not this one.

    It may have subscribed after the message's deliveries were created, or belong to the successor
    of the message's owner.
    """
    settings = outbox_settings()
    route = declared_routes().route_for(message.topic)
    wanted: set[int] = set()
    for alias in delivering_publishers(settings):
        if route is None or alias not in route.publishers:
            continue
        backend = import_string(settings.publishers[alias].backend)
        if hasattr(backend, "has_former_owner") and backend.has_former_owner(message, using):
            return True
        if message.status == Status.PUBLISHED and hasattr(backend, "destinations_of"):
            wanted.update(backend.destinations_of(message, using))
    deliveries = Delivery.objects.using(using).filter(message_id=message.message_id)
    return bool(wanted) and not wanted.issubset(deliveries.values_list("destination_id", flat=True))


def has_deliveries(alias: str) -> bool:
    """Return whether this database has the table of deliveries."""
    return uses_sql(connections[alias]) and has_table(Delivery, alias)


def routed_consumers(topics: TopicSelection = EVERY_TOPIC) -> list[Consumer]:
    """Return the declared consumers that get deliveries, from the database publisher or the durable inbox.

    A consumer is left out if it handles none of the ``topics``.
    """
    settings = outbox_settings()
    aliases = database_publishers()
    if not (aliases or settings.celery.receive_from):
        return []
    rules = declared_routes().topics_of(aliases).rules

    def gets_deliveries(consumer: Consumer) -> bool:
        if settings.celery.receive_from and not consumer.runs_tasks:
            return True
        return any(_is_selected(pattern, rules) for pattern in consumer.patterns)

    consumers = filter(gets_deliveries, all_consumers())
    if topics.is_everything:
        return list(consumers)
    served = (*topics.rules, ("#", topics.default))
    return [it for it in consumers if any(_is_selected(own, served) for own in it.patterns)]


def is_only_on_database(pattern: str) -> bool:
    """Return whether the pattern's topics are routed to the database publisher, and none only elsewhere."""
    routes = declared_routes().of_kind(*EVENT_KINDS, Kind.INCOMING_WEBHOOK)
    rules = routes.topics_of(database_publishers()).rules
    elsewhere = [(routed, not is_selected) for routed, is_selected in rules]
    return _is_selected(pattern, rules) and not _is_selected(pattern, elsewhere)


def _is_selected(pattern: str, rules: Sequence[tuple[str, bool]]) -> bool:
    """Return whether ``rules`` select at least one topic that matches ``pattern``.

    Each rule is a topic pattern and a boolean that says whether its topics are selected. The first
    rule that matches a topic decides.
    """
    for position, (routed, is_selected) in enumerate(rules):
        if is_selected and overlap(routed, pattern) and may_subscribe(pattern, routed):
            earlier = [earlier_pattern for earlier_pattern, _ in rules[:position]]
            if not covers(earlier, pattern):
                return True
    return False


def stored_consumers(using: str | None = None) -> QuerySet[Destination]:
    """Return the ``Destination`` rows of all consumers that are stored in the database ``using``.

    The default is the outbox's database.
    """
    stored = Destination.objects.using(using or outbox_alias())
    return stored.filter(kind=DestinationKind.CONSUMER)


def unstored_patterns(using: str | None = None) -> dict[str, list[str]]:
    """Return the topic patterns that consumers declare in code but that are not stored in the
    database.

    The result maps each consumer's name to its missing patterns. Relays create no deliveries for
    such patterns.
    """
    stored = dict(stored_consumers(using).values_list("name", "patterns"))
    missing = {
        consumer.name: sorted(set(consumer.patterns) - set(stored.get(consumer.name, ())))
        for consumer in routed_consumers()
    }
    return {name: patterns for name, patterns in missing.items() if patterns}


def store_consumers(
    consumers: Iterable[Consumer] | None = None, *, using: str | None = None
) -> list[Destination]:
    """Save the consumers' names and topic patterns, so that relays create deliveries for them.

    Patterns are only ever added. An older worker that restarts during a deployment therefore cannot take away
    a topic that the newer code handles.

    :param consumers: The consumers to save. The default is all that use the database transport.
    :param using: The database alias. The default is the outbox's database.
    :returns: The ``Destination`` row of each consumer.
    :raises ConsumerMayBeRenamed: If a consumer gains topics that a stored one has lost.
    """
    chosen = routed_consumers() if consumers is None else consumers
    wanted = {consumer.name: consumer.patterns for consumer in chosen}
    if DURABLE_CONSUMER in wanted:
        task_kind(DURABLE_CONSUMER).store_names(using or outbox_alias())
    return store_destinations(DestinationKind.CONSUMER, wanted, using=using)


def store_destinations(
    kind: str,
    patterns: dict[str, tuple[str, ...]],
    *,
    using: str | None = None,
    checks_renames: bool = True,
) -> list[Destination]:
    """Make sure that a ``Destination`` row of this kind exists for each name, and return these
    rows.

    ``patterns`` maps each name to its topic patterns, which are added to any that are already
    stored.
    """
    database = database_for(using or outbox_alias())
    rows = Destination.objects.using(database.alias).filter(kind=kind, name__in=patterns)
    found = list(rows.order_by("name"))
    missing = sorted(patterns.keys() - {row.name for row in found})
    has_all_patterns = all(set(patterns[row.name]) <= set(row.patterns) for row in found)
    if not missing and has_all_patterns:
        return found
    if kind == DestinationKind.CONSUMER and checks_renames:
        refuse_renamed(patterns, database.alias)

    def store() -> list[Destination]:
        with database.transaction():
            new = [Destination(kind=kind, name=name, patterns=[]) for name in missing]
            if new:
                database.insert_missing(new)
            for row in rows.select_for_update().order_by("id"):
                merged = sorted({*row.patterns, *patterns[row.name]})
                if merged != row.patterns:
                    row.patterns = merged
                    row.save(using=database.alias, update_fields=["patterns"])
            return list(rows.order_by("name"))

    return database.retrying(store)


def store_after_migrate(*, using: str) -> list[Destination]:
    """Save the consumers' names and topic patterns in the database when ``migrate`` ends.

    This ensures that a new consumer gets deliveries as soon as the new code enqueues messages.
    Return their rows, or nothing if this database cannot store them.
    """
    try:
        consumers = routed_consumers()
    except ImproperlyConfiguredOutbox:
        return []  # The system checks report it.
    connection = connections[using]
    if not consumers or not uses_sql(connection):
        return []
    if not router.allow_migrate_model(using, Destination):
        return []
    # The table is missing after migrating backwards.
    if Destination._meta.db_table not in connection.introspection.table_names():
        return []
    return store_consumers(consumers, using=using)
