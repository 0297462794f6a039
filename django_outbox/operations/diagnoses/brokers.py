"""Find what a broker's outage explains, so that people see one problem for it.

Each publisher, queue and consumer keeps its own diagnosis for alerts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from django.utils.translation import gettext as _

from django_outbox.messages.routing import CELERY_TASKS
from django_outbox.operations.diagnoses.absence import fate
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level
from django_outbox.operations.diagnoses.publishing import (
    BROKER_OUTAGES,
    has_broker,
    waits_for_relay,
)
from django_outbox.operations.monitoring.backlog import broker_name
from django_outbox.operations.monitoring.stats import Stats


def broker_outage(diagnoses: Sequence[Diagnosis], stats: Stats) -> Diagnosis | None:
    """Return one diagnosis for all reports that a broker is down, or None if there is no report.

    The reports do not say whether they mean the same server, so the result has all of their errors.
    """
    reports = [each for each in _outages(diagnoses) if has_broker(each.subject)]
    if len(reports) < 2:
        return next(iter(reports), None)
    first = reports[0]
    errors = [first.details]
    for each in reports[1:]:
        error = stats.broker_problems[each.subject]
        if not any(error in known for known in errors):
            errors.append(error)
    summary = _("The broker is unreachable.")
    if first.code == "broker_down":
        summary = _("The broker is not accepting messages.")
    return replace(first, subject="", summary=summary, details="; ".join(errors))


def celery_outage(
    diagnoses: Sequence[Diagnosis], stats: Stats, outage: Diagnosis | None
) -> Diagnosis | None:
    """Return the outage of the broker that Celery's workers need, or None if nothing points to one.

    ``outage`` is the result of ``broker_outage()``. That broker is not checked in a project whose
    workers only get wake-ups through it, so the workers' own connections are the evidence there.
    """
    if any(each.subject == CELERY_TASKS for each in _outages(diagnoses)):
        return outage
    workers = [
        each
        for each in stats.consumers
        if each.is_alive and any(report.celery_queue for report in each.reports)
    ]
    is_cut_off = bool(workers) and not any(each.is_connected for each in workers)
    if not is_cut_off or CELERY_TASKS in stats.broker_problems:
        return None
    return outage or Diagnosis(
        "broker_unreachable",
        Level.INFO,  # Its symptoms decide how urgent it is.
        "",
        _("Celery's broker seems to be unreachable, because no running worker is connected to it."),
        _(
            "Check the broker and your credentials. The workers' logs have the error, and the workers"
            " reconnect by themselves. No messages are lost."
        ),
        Button(_("View the processes"), "django_outbox.consumerprocess"),
        fate(workers[0]),
    )


def symptoms_of_outages(
    diagnoses: Sequence[Diagnosis], stats: Stats, outage: Diagnosis | None
) -> dict[int, Diagnosis]:
    """Map the id of each diagnosis that an outage explains to that outage.

    ``outage`` is the result of ``broker_outage()``. A publisher without a broker, such as a mailer,
    explains only the messages that wait for it.
    """
    causes: dict[int, Diagnosis] = {}
    by_publisher: dict[str, Diagnosis] = {}
    for each in _outages(diagnoses):
        cause = outage if outage and has_broker(each.subject) else each
        if cause is not each:
            causes[id(each)] = cause
        if not broker_name(each.subject):
            by_publisher[each.subject] = cause
    cut_off = {
        row.name
        for row in stats.flow
        if row.last_process and row.last_process.state == "disconnected"
    }
    for each in diagnoses:
        if outage and each.code == "no_consumer" and each.subject in cut_off:
            causes[id(each)] = outage
        elif by_publisher and waits_for_relay(each, stats):
            # The outbox does not say for which publisher its oldest message waits.
            publisher = each.subject or next(iter(by_publisher))
            if publisher in by_publisher:
                causes[id(each)] = by_publisher[publisher]
    return causes


def _outages(diagnoses: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Leave out the warning about a broker that the relays reach, but this process does not."""
    return [it for it in diagnoses if it.code in BROKER_OUTAGES and it.level is Level.ERROR]
