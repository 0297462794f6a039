"""System checks for the database transport and for the options that need it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.core import checks
from django.core.checks import CheckMessage
from django.db import Error as DatabaseError

from django_outbox.conf import DATABASE_PUBLISHER, LOCAL_PUBLISHER, celery_app_path, outbox_settings
from django_outbox.consumers.options import AttemptOptions
from django_outbox.consumers.registry import Consumer, all_consumers, registry_problems
from django_outbox.databases import outbox_alias, supports_deliveries
from django_outbox.deliveries.destinations import (
    is_only_on_database,
    routed_consumers,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.messages.routing import TASK_CONSUMER
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import DestinationKind
from django_outbox.parts import has_events_in_celery

if TYPE_CHECKING:
    from django_outbox.operations.stored_consumers import Stored


def check_consumer_tasks(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each consumer task whose topics reach it neither through the database nor in another way."""
    if not celery_app_path() or has_events_in_celery() or registry_problems():
        return
    routed = {consumer.name for consumer in routed_consumers()}
    for consumer in all_consumers():
        has_topics = consumer.task_name and consumer.patterns
        if has_topics and consumer.name not in routed and not _has_another_way(consumer):
            from django_outbox.brokers.celery.wakeups.checks import no_events

            hint = f"Route them to a publisher with the backend {DATABASE_PUBLISHER!r}."
            problem = "has topics that are not routed to the database"
            yield no_events(consumer.task_name, problem, hint)


def _has_another_way(consumer: Consumer) -> bool:
    """Return whether the task may get events without deliveries, or these are settings for tests."""
    from django_outbox.brokers.celery.project import project_app
    from django_outbox.brokers.celery.state import receiving_apps
    from django_outbox.operations.receivers import is_only_for_tests, may_come_without_delivery

    try:
        return project_app() in receiving_apps or any(
            is_only_for_tests(pattern) or may_come_without_delivery(consumer, pattern)
            for pattern in consumer.patterns
        )
    except ImproperlyConfiguredOutbox, ImportError:  # Other checks report it.
        return True


def check_reactions(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each consumer and imported task whose ``on_give_up`` cannot run for all its messages."""
    for name, patterns in _without_deliveries(lambda options: options.on_give_up):
        yield reaction_without_deliveries(name, patterns)


def check_limits(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each consumer and imported task whose limits do not apply to all its messages."""
    for name, patterns in _without_deliveries(lambda options: options.limits):
        yield limit_without_deliveries(name, patterns)


def check_local_retries(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each consumer whose options for retries the local publisher would ignore, except in tests."""
    publishers = outbox_settings().publishers.values()
    if all(each.backend != LOCAL_PUBLISHER for each in publishers):
        return
    from django_outbox.operations.receivers import is_local, routes_of

    for consumer in () if registry_problems() or is_running_tests() else all_consumers():
        ignored = []
        if consumer.max_attempts not in (
            None,
            1,
        ):  # A handler that may run only once is not retried.
            ignored.append("max_attempts")
        if consumer.retry:
            ignored.append("retry")
        routes = [route for pattern in consumer.patterns for route in routes_of(pattern)]
        if ignored and any(is_local(alias) for route in routes for alias in route.publishers):
            yield retries_ignored(consumer.name, ignored)


def _without_deliveries(
    option: Callable[[AttemptOptions], object],
) -> Iterator[tuple[str, list[str]]]:
    """Yield each consumer or task that has the option, with its topics that use another transport."""
    for consumer in () if registry_problems() else all_consumers():
        topics: dict[str, Sequence[str]] = {}
        if consumer.name == TASK_CONSUMER:
            for name, topic in task_kind(TASK_CONSUMER).topics_with(option).items():
                topics[f"task {name!r}"] = [topic]
        elif option(consumer.options_for(None)) and not consumer.has_outages_by_topic:
            topics[f"consumer {consumer.name!r}"] = consumer.patterns
        for name, patterns in topics.items():
            if elsewhere := [each for each in patterns if _bypasses_deliveries(consumer, each)]:
                yield name, elsewhere


def _bypasses_deliveries(consumer: Consumer, pattern: str) -> bool:
    from django_outbox.operations.receivers import may_come_without_delivery

    # A service that only reads a broker's queue names no publisher, so the default says nothing about it.
    is_routed = not outbox_settings().relay_handles_deliveries and is_only_on_database(pattern)
    try:
        return not is_routed and may_come_without_delivery(consumer, pattern)
    except ImproperlyConfiguredOutbox, ImportError:  # Other checks report it.
        return False


def check_stored_consumers(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Warn about stored consumers and patterns that the code no longer declares."""
    alias = outbox_alias()
    if alias not in (databases or ()) or registry_problems():
        return
    from django_outbox.operations.stored_consumers import stored_destinations

    with suppress(DatabaseError):
        for each in stored_destinations(alias):
            is_consumer = each.destination.kind == DestinationKind.CONSUMER
            is_abandoned = not each.is_in_use and (is_consumer or each.deliveries.open().exists())
            if is_abandoned or each.undeclared_patterns:
                yield not_in_the_code(each)


def not_in_the_code(stored: Stored) -> checks.Warning:
    from django_outbox.operations.dead_letters.deliveries import queue_of

    name, first = queue_of(stored.destination), ""
    if stored.is_in_use:
        what = f"{name} is stored with the patterns {', '.join(stored.undeclared_patterns)}, which the code does not declare."
        option = f" --pattern '{stored.undeclared_patterns[0]}'"
    else:
        what = f"{name} is stored, but this code and these settings do not use it. Its deliveries wait, and their messages are not pruned."
        option = ""
        if stored.destination.kind == DestinationKind.CONSUMER:
            first = (
                "If it was renamed, use manage.py outbox_consumers --merge instead of removing it. "
            )
    return checks.Warning(
        what,
        hint=f"{first}Once no deployed version needs it, run: manage.py outbox_consumers --remove {name}{option}",
        id="django_outbox.W116",
    )


def retries_ignored(name: str, options: Sequence[str]) -> checks.Error:
    hint = "Remove that, and set MAX_ATTEMPTS, BACKOFF_BASE and BACKOFF_CAP in OUTBOX instead."
    if supports_deliveries():
        hint = f"Route its topics to {DATABASE_PUBLISHER}, which is the default. Or r{hint[1:]}"
    return checks.Error(
        f"The consumer {name!r} has {' and '.join(options)}, which the local publisher ignores.",
        hint=hint,
        id="django_outbox.E224",
    )


def reaction_without_deliveries(name: str, patterns: Sequence[str]) -> checks.Error:
    return checks.Error(
        f"The {name} has on_give_up, which runs only on the database transport. It does not run for"
        f" the messages of {', '.join(patterns)} that come from a broker or the local publisher.",
        hint="Route these topics to django_outbox.publishers.database.DatabasePublisher, or remove on_give_up.",
        id="django_outbox.E220",
    )


def limit_without_deliveries(name: str, patterns: Sequence[str]) -> checks.Error:
    return checks.Error(
        f"The {name} has max_concurrency or max_rate, which only the database transport enforces. The"
        f" messages of {', '.join(patterns)} that come from a broker or the local publisher are not limited.",
        hint="Route these topics to django_outbox.publishers.database.DatabasePublisher, or remove the limit.",
        id="django_outbox.E221",
    )
