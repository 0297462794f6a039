"""Diagnose tables that grow, because old rows are not vacuumed or not pruned."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from django.utils.translation import gettext as _

from django_outbox.databases.vacuum import VacuumHolder
from django_outbox.foundation.logs.times import in_words
from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import TASK

#: The running times of handlers are read before the sessions, or come from heartbeats.
_TOLERANCE = timedelta(seconds=30)


def vacuum_blocked(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the oldest thing that prevents vacuuming, and name the others."""
    if stats.vacuum_holders:
        first, *others = stats.vacuum_holders
        summary = _("Old rows cannot be vacuumed, so the tables grow.")
        details = " ".join(map(_described, others))
        yield Diagnosis(
            "vacuum_blocked",
            Level.WARNING,
            "",
            f"{summary} {_described(first)}",
            _advice(first, stats),
            details=details,
        )


def _described(holder: VacuumHolder) -> str:
    sentences = {
        "session": _("The session %(name)s has had a transaction open for %(time)s."),
        "prepared": _("The prepared transaction '%(name)s' has been open for %(time)s."),
        "slot": _("The replication slot '%(name)s' is %(number)s transactions behind."),
        "standby": _("The feedback of the standby %(name)s is %(number)s transactions behind."),
    }
    sentence = sentences[holder.kind] % {
        "name": f"{holder.name} ({holder.application})" if holder.application else holder.name,
        "time": in_words(holder.age) if holder.age else "",
        "number": f"{holder.transactions:,}",
    }
    if holder.other_database:
        sentence += " " + _("It is in the database '%s'.") % holder.other_database
    return sentence


def _running_handler(holder: VacuumHolder, stats: Stats) -> str:
    """Return the name of a task or consumer that has run since the session's transaction began, or ""."""
    if holder.kind != "session" or holder.other_database or holder.age is None:
        return ""
    running = [
        (cohort.age, tallies.kind != TASK, tallies.name)
        for tallies in (*stats.tallies.values(), *stats.reported)
        for cohort in tallies.cohorts
        if cohort.state is MessageState.IN_FLIGHT and cohort.age >= holder.age - _TOLERANCE
    ]
    return min(running)[2] if running else ""


def _advice(holder: VacuumHolder, stats: Stats) -> str:
    if name := _running_handler(holder, stats):
        advice = _(
            "It may belong to '%s', which has been running for as long. Wait for that handler, because"
            " ending its session would roll back its work. Split long work into several transactions."
        )
        return advice % name
    if holder.kind == "session":
        advice = _(
            "If it is a backup, a report or a task, wait for it. Otherwise, end it with SELECT"
            " pg_terminate_backend(%s). No messages are lost."
        )
        return advice % holder.name
    if holder.kind == "prepared":
        return _("End it with COMMIT PREPARED or ROLLBACK PREPARED.")
    if holder.is_active:
        return _("End the long query on the standby, or turn off its hot_standby_feedback.")
    return _("Start the standby that uses the slot, or drop the slot if the standby is gone.")


def not_pruned(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report that rows have outlived their retention period by days."""
    if stats.unpruned_for is not None:
        summary = _(
            "Old messages are not being pruned: the oldest should have been deleted %s ago."
        )
        advice = _(
            "The tables grow and keep personal data until then. With Celery, check that celery.py"
            " calls add_periodic_tasks(app), that beat runs if OUTBOX['CELERY'] has no APP, and"
            " that a worker reads the queue of django_outbox.tasks.prune. Otherwise, add --prune to"
            " outbox_relay or outbox_consume, or run manage.py outbox_prune daily. If you already do, run"
            " it by hand to see why it fails."
        )
        yield Diagnosis(
            "not_pruned", Level.WARNING, "", summary % in_words(stats.unpruned_for), advice
        )
