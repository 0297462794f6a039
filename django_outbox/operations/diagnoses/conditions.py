"""The list of conditions, and ``diagnose()``, which tests each of them."""

from __future__ import annotations

from datetime import timedelta

from django_outbox.conf import outbox_settings
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.diagnoses import (
    consuming,
    deliveries,
    outages,
    pauses,
    publishing,
    receiving,
    routes,
    vacuum,
)
from django_outbox.operations.diagnoses.base import Condition, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.limits import at_limit
from django_outbox.operations.diagnoses.merging import LEFTOVERS, by_cause, verdict
from django_outbox.operations.diagnoses.workers import with_causes
from django_outbox.operations.monitoring.extensions import added_conditions, extensions
from django_outbox.operations.monitoring.stats import Stats

#: Diagnoses of the same level appear in this order: outages, then their symptoms, then what they left behind.
CONDITIONS: tuple[Condition, ...] = (
    publishing.no_relay,
    pauses.pause_ignored,
    publishing.broker_down,
    publishing.broker_unreachable,
    consuming.queue_missing,
    receiving.events_missing,
    consuming.queue_recreated,
    consuming.queue_misconfigured,
    consuming.subscription_missing,
    receiving.queue_not_stored,
    consuming.no_consumer,
    publishing.missing_key,
    outages.service_down,
    deliveries.worker_killed,
    deliveries.call_interrupted,
    consuming.consumer_failing,
    deliveries.handler_hangs,
    deliveries.consumer_blocked,
    publishing.too_old,
    routes.relay_outdated,
    consuming.unknown_to_workers,
    receiving.events_unhandled,
    consuming.consumer_behind,
    at_limit,
    deliveries.postponed,
    publishing.relay_missing,
    consuming.consumer_missing,
    consuming.messages_stranded,
    consuming.queue_unknown,
    publishing.calls_unresolved,
    publishing.dead,
    consuming.dead_letters,
    publishing.retrying,
    consuming.forwarding_fails,
    deliveries.retrying,
    publishing.blocked,
    vacuum.vacuum_blocked,
    vacuum.not_pruned,
    pauses.paused,
)


#: The problems that become errors because work has waited for too long.
_DELAYS = (
    *("too_old", "calls_unresolved", "no_consumer", "consumer_behind"),
    *("consumer_blocked", "handler_hangs", "unknown_to_workers"),
    *("reader_failing", "reader_standing_by"),
)


def diagnose(
    stats: Stats, *, max_age: timedelta | None = None, max_dead: int | None = 0
) -> list[Diagnosis]:
    """Return the problems that these statistics show, errors first. This function runs no query.

    :param stats: The result of ``collect_status()``, or of ``collect_stats()`` to leave out the
        consumers.
    :param max_age: The waiting time above which a delay is an error. The default is
        ``OUTBOX["ALERT_AGE"]``.
    :param max_dead: The number of dead messages to tolerate, or None to tolerate any number.
    """
    settings = outbox_settings()
    age = settings.alert_age if max_age is None else max_age
    limits = Limits(age=age, lag=min(settings.alert_lag, age), dead=max_dead)
    return with_causes(_diagnose(stats, limits), stats)


def overdue(stats: Stats, max_age: timedelta) -> list[Diagnosis]:
    """Return the problems of work that has waited for longer than ``max_age``, wherever it waits."""
    found = _diagnose(stats, Limits(age=max_age, lag=max_age, dead=None))
    return [each for each in found if each.code in _DELAYS and _is_late(each)]


def _is_late(delay: Diagnosis) -> bool:
    # A durable call that blocks others is only a warning, however long they have waited.
    if delay.consumer == DURABLE_CONSUMER and delay.code in ("consumer_blocked", "handler_hangs"):
        return delay.level is not Level.INFO
    return delay.level is Level.ERROR


def _all_conditions(stats: Stats) -> list[Condition]:
    """Return ``CONDITIONS`` with those of the features at their places, and then the extensions."""
    conditions = list(CONDITIONS)
    for added in added_conditions.values():
        if added.only_if is None or added.only_if(stats):
            names = [condition.__name__ for condition in conditions]
            conditions.insert(names.index(added.before), added.condition)
    return conditions + [extension.diagnose for extension in extensions()]


def _diagnose(stats: Stats, limits: Limits) -> list[Diagnosis]:
    conditions = _all_conditions(stats)
    found = [diagnosis for condition in conditions for diagnosis in condition(stats, limits)]
    return sorted(found, key=lambda each: (list(Level).index(each.level), each.code in LEFTOVERS))


def headline(diagnoses: list[Diagnosis]) -> tuple[Level | None, str]:
    """Return the level of the most urgent diagnosis, and a short text that sums up the list.

    ``diagnoses`` must be sorted as ``diagnose()`` returns them. If it is empty, the level is None
    and the text says that nothing is stuck.
    """
    return verdict(by_cause(diagnoses))
