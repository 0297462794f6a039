"""Find the cause that several diagnoses share, such as workers that are missing or do not keep up.

Each queue and consumer keeps its own diagnosis for alerts. People see only its ``cause``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import is_registered
from django_outbox.foundation.logs.times import in_one_unit
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.operations.diagnoses import celery
from django_outbox.operations.diagnoses.absence import fate
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level
from django_outbox.operations.diagnoses.brokers import (
    broker_outage,
    celery_outage,
    symptoms_of_outages,
)
from django_outbox.operations.diagnoses.merging import LATE_SCHEDULES
from django_outbox.operations.diagnoses.publishing import BROKER_OUTAGES, waits_for_relay
from django_outbox.operations.diagnoses.routes import symptoms_of_missing_routes
from django_outbox.operations.monitoring.backlog import broker_name
from django_outbox.operations.monitoring.figures import ProcessSeen
from django_outbox.operations.monitoring.flow import QUEUE
from django_outbox.operations.monitoring.queue_table import stored_queues
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.waiting_events import events_for

#: The problems that belong to a queue's workers, and not to the tasks and consumers in the queue.
OF_WORKERS: Final = ("no_consumer", "consumer_behind")
#: The other work that stops with the workers, if those are woken through Celery.
_ALSO_BY_CELERY: Final = ("no_relay", "no_webhook_sender", *LATE_SCHEDULES)


def with_causes(diagnoses: list[Diagnosis], stats: Stats) -> list[Diagnosis]:
    """Return the same diagnoses, with their ``queues``, ``since`` and ``cause``."""
    if any(each.code in (*OF_WORKERS, "no_relay") for each in diagnoses):
        diagnoses = _with_since(_with_queues(diagnoses, stats), stats)
    outage = broker_outage(diagnoses, stats)
    of_outages = symptoms_of_outages(diagnoses, stats, outage)
    if of_celery := celery_outage(diagnoses, stats, outage):
        # Without the broker, starting, restarting or adding workers does not help.
        of_outages |= {id(each): of_celery for each in diagnoses if _needs_celery(each, stats)}
    unexplained = [each for each in diagnoses if id(each) not in of_outages]
    causes = {
        **_of_slow_queues(unexplained),
        **_of_missing_relay(unexplained, stats),
        **_of_missing_workers(unexplained, stats, outage),
        **of_outages,
        **symptoms_of_missing_routes(diagnoses, stats),
    }
    return [replace(it, cause=causes[id(it)]) if id(it) in causes else it for it in diagnoses]


def affected_by(symptom: Diagnosis) -> str:
    """Return the name of what a diagnosis with a ``cause`` is about, such as "queue 'mail'"."""
    others = {
        "no_relay": _("the relay"),
        "no_webhook_sender": _("outgoing webhooks"),
        "too_old": _("the outbox"),
        "blocked": _("later messages of the same aggregates"),
        **dict.fromkeys(LATE_SCHEDULES, _("schedule '%s'") % symptom.subject),
    }
    if symptom.code == "no_relay" and symptom.queues:
        return ", ".join(_("events for queue '%s'") % each for each in symptom.queues)
    if symptom.subject and symptom.code in ("too_old", "retrying", "dead_letters"):
        return _("the failed messages for '%s'") % symptom.subject
    if symptom.code in others:
        return others[symptom.code]
    if symptom.code in BROKER_OUTAGES and (broker := broker_name(symptom.subject)):
        return _("the %s queues") % broker
    if symptom.code in BROKER_OUTAGES or _is_publisher_behind(symptom):
        return _("publisher '%s'") % symptom.subject
    if symptom.consumer in TASK_CONSUMERS:
        return ", ".join(_("queue '%s'") % each for each in symptom.queues) or _("tasks")
    return (_("consumer '%s'") if symptom.consumer else _("queue '%s'")) % symptom.subject


def _is_publisher_behind(symptom: Diagnosis) -> bool:
    is_behind = symptom.code == "consumer_behind" and not (symptom.consumer or symptom.queues)
    return is_behind and symptom.subject in outbox_settings().publishers


def _with_queues(diagnoses: list[Diagnosis], stats: Stats) -> list[Diagnosis]:
    """Add the Celery queues whose workers are missing or slow."""
    found = defaultdict[tuple[str, str], set[str]](set)
    for queue in stored_queues(stats) if celery.wakes_workers() else ():
        code = "consumer_behind" if queue.workers else "no_consumer"
        for part in queue.parts:
            if part["due"].count.number or not queue.workers:
                found[code, part.consumer].add(queue.name)
            if events_for(stats, part.kind, part.name) and not _has_workers(stats):
                found["no_relay", ""].add(queue.name)
    for row in stats.flow:
        for code in OF_WORKERS if (row.kind, row.transport) == (QUEUE, "celery") else ():
            found[code, row.name].add(row.name)
    for name in () if _has_workers(stats) else outbox_settings().celery.receive_from:
        found["no_consumer", name].add(name)
    return [
        replace(each, queues=each.queues or tuple(sorted(found[each.code, each.subject])))
        for each in diagnoses
    ]


def _with_since(diagnoses: list[Diagnosis], stats: Stats) -> list[Diagnosis]:
    found = {("no_consumer", it.name): _since(stats, it.last_process) for it in stats.flow}
    found["no_relay", ""] = _since(stats, next(iter(stats.relays), None))
    return [replace(it, since=found.get((it.code, it.subject), "")) for it in diagnoses]


def _since(stats: Stats, last: ProcessSeen | None, wait: timedelta | None = None) -> str:
    if last and not last.is_alive:
        return _("Last seen %s ago.") % in_one_unit(stats.taken_at - last.seen_at)
    return _("Work has waited for %s.") % in_one_unit(wait) if wait else ""


def _has_workers(stats: Stats) -> bool:
    is_read = any(row.kind == QUEUE and row.attached for row in stats.flow)
    return is_read or any(each.state == "running" for each in stats.consumers)


def _needs_celery(diagnosis: Diagnosis, stats: Stats) -> bool:
    """Return whether the diagnosis is about work that waits for Celery's workers."""
    if waits_for_relay(diagnosis, stats):
        return _are_workers_the_relay(stats)
    if diagnosis.code in OF_WORKERS:
        is_woken = celery.wakes_workers() and diagnosis.consumer
        return bool(diagnosis.queues or is_woken) and _needs_only_a_worker(diagnosis)
    return diagnosis.code in _ALSO_BY_CELERY and celery.wakes_workers()


def _are_workers_the_relay(stats: Stats) -> bool:
    """Return whether no other relay runs. Workers count as one for a minute after their last tick."""
    return celery.wakes_workers() and all(each.is_task for each in stats.relays_alive)


def _of_slow_queues(diagnoses: Sequence[Diagnosis]) -> dict[int, Diagnosis]:
    """Map the calls, the events and the broker's backlog of one slow queue to one diagnosis."""
    slow = [each for each in diagnoses if each.code == "consumer_behind" and each.queues]
    # A single consumer may be slow for its own reasons, but calls wait only for the workers.
    of_calls = {each.queues: each for each in slow if each.task}
    return {id(it): of_calls[it.queues] for it in slow if it.queues in of_calls and not it.task}


def _of_missing_relay(diagnoses: Sequence[Diagnosis], stats: Stats) -> dict[int, Diagnosis]:
    """Map the publishers that are behind to the diagnosis that no relay is running."""
    behind = [id(each) for each in diagnoses if each.subject and waits_for_relay(each, stats)]
    return {key: each for each in diagnoses if each.code == "no_relay" for key in behind}


def _of_missing_workers(
    diagnoses: Sequence[Diagnosis], stats: Stats, outage: Diagnosis | None
) -> dict[int, Diagnosis]:
    codes = ("no_consumer", *(_ALSO_BY_CELERY if celery.wakes_workers() else ()))
    found = [each for each in diagnoses if each.code in codes and _needs_only_a_worker(each)]
    states = {each.state for each in stats.consumers}
    if has_workers := _has_workers(stats):
        found = [each for each in found if each.queues]
    elif _are_workers_the_relay(stats):
        found += [each for each in diagnoses if waits_for_relay(each, stats)]
    if outage and "disconnected" in states and not has_workers:
        return dict.fromkeys(map(id, found), outage)
    stops_events = any(
        it.code == "no_relay" and it.queues and it.level is Level.ERROR for it in found
    )
    if len(found) < 2 and not stops_events:
        return {}
    queues = sorted({name for each in found for name in each.queues})
    waits = {each.name: each.wait for each in stored_queues(stats)}
    if queues and not has_workers:  # Idle queues need a worker too, for new and requeued work.
        queues += [name for row in stats.flow for name in row.stored_parts]
        if outbox_settings().celery.receive_from:  # Its other tasks need their queue too.
            from django_outbox.brokers.celery.wakeups.routes import queue_names

            queues += queue_names("")
        reports = (report for each in stats.consumers for report in each.reports)
        queues = sorted({*queues, *waits, *(name for it in reports for name in it.celery_queues)})
    wait = max((it for name, it in waits.items() if name in queues or not queues), default=None)
    summary, advice = _("No worker is running."), _advice(found, queues, stats)
    if has_workers:
        summary = ngettext(
            "No Celery worker reads the queue %s.",
            "No Celery worker reads the queues %s.",
            len(queues),
        ) % ", ".join(f"'{each}'" for each in queues)
    elif "disconnected" in states:
        summary = _("No worker is connected.")
        advice = _("Check the broker and the workers' logs. No messages are lost.")
    last = next((each for each in stats.consumers if each.state != "running"), None)
    cause = Diagnosis(
        "no_consumer",
        min((each.level for each in found), key=list(Level).index),
        "",
        summary,
        advice,
        Button(_("View the waiting messages"), view="consumers", query={"state": "due"}),
        fate(last) if last and not has_workers else found[0].details,
        since=_since(stats, None if has_workers else last, wait),
    )
    return dict.fromkeys(map(id, found), cause)


def _needs_only_a_worker(diagnosis: Diagnosis) -> bool:
    """Return False for a removed consumer, whose own advice must stay visible."""
    name = diagnosis.consumer
    return name in ("", *TASK_CONSUMERS) or is_registered(name)


def _advice(found: Sequence[Diagnosis], queues: Sequence[str], stats: Stats) -> str:
    """Return one remedy for Celery's workers, and one for the queues that other processes read."""
    others = [it for it in found if it.code == "no_consumer" and not (it.consumer or it.queues)]
    for_others = _("Start manage.py outbox_consume, or the workers that read the queues.")
    if celery.wakes_workers():
        advice = celery.advice_for_unread_queues(stats, queues)
        return f"{advice} {for_others}" if others else advice
    if all(each.consumer for each in found):
        return " ".join(dict.fromkeys(each.advice for each in found))
    return for_others
