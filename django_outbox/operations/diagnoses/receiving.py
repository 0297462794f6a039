"""Detect problems of the durable inbox: queues that no reader stores, and events that nobody handles."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.conf import DATABASE_PUBLISHER, celery_app_path, outbox_settings
from django_outbox.consumers.activity import ReaderState
from django_outbox.deliveries.destinations import database_publishers
from django_outbox.foundation.logs.times import in_words
from django_outbox.operations.diagnoses.absence import fate
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.missing_events import advice_for, summary_of
from django_outbox.operations.monitoring.flow import CONSUMER, FlowRow, ReaderSeen
from django_outbox.operations.monitoring.received import is_waiting
from django_outbox.operations.monitoring.stats import Stats, UnhandledTopic

#: The maximum number of topics that a summary names.
_TOPICS_NAMED: Final = 3
#: After this long, a reader that has gone silent no longer explains a consumer of its queue.
_TAKEN_OVER: Final = timedelta(seconds=75)


def queue_not_stored(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report at most one problem with the readers of each stored queue."""
    for row in stats.flow:
        # If the queue is missing or its broker is down, that is the problem.
        if not row.is_stored or row.is_missing or row.backlog is None:
            continue
        found = (_of_part(stats, row, name, limits) for name in row.stored_parts)
        worst_first = sorted(filter(None, found), key=lambda it: list(Level).index(it.level))
        yield from worst_first[:1]


def _of_part(stats: Stats, row: FlowRow, name: str, limits: Limits) -> Diagnosis | None:
    """Return the problem of one partition, or of the whole queue if it has none."""
    readers = [each for each in row.readers if each.report.queue == name]
    running = [each for each in readers if each.is_running]
    reading = [each for each in running if each.report.reader == ReaderState.READING]
    taking_over = [each for each in running if each.report.reader == ReaderState.TAKING_OVER]
    failing = [each for each in running if each.report.error and each not in taking_over]
    for each in running:
        if each.report.running_for > limits.lag.total_seconds():
            return _hanging(row, each, is_needed=each in reading or not reading)
    if failing:
        first = next((each for each in failing if each in reading), failing[0])
        return _failing(row, first, limits, is_read=bool(reading))
    # The broker knows of a killed reader before its heartbeats are missed.
    if reading and row.attached:
        return _beside_lost(row, reading[0]) if row.attached > 1 else None
    is_brief = _unread_for(stats, row, readers) <= limits.lag
    if not row.attached:
        return _unread(stats, row, is_brief=is_brief)
    silent = [each for each in readers if _is_silent_holder(each)]
    if (taking_over or silent) and not _other_workers(stats, row):
        return _lost(row, taking_over, silent, limits)
    return _standing_by(stats, row, is_brief=is_brief)


def _is_silent_holder(reader: ReaderSeen) -> bool:
    """Return whether the reader's heartbeats have recently ended while it may have had the queue."""
    may_hold = reader.report.reader in (ReaderState.READING, ReaderState.FAILING)
    return may_hold and not reader.process.is_alive and reader.age < _TAKEN_OVER


def _unread_for(stats: Stats, row: FlowRow, readers: Sequence[ReaderSeen]) -> timedelta:
    """Return the time since a process has left the queue or the first reader has come, whichever is shorter."""
    ended = (each for each in stats.consumers if not each.is_alive and row.name in each.consumes)
    ages = [stats.taken_at - each.seen_at for each in ended]
    ages += [each.age for each in readers if not each.is_running]
    if running := [each.age for each in readers if each.is_running]:
        ages.append(max(running))
    return min(ages, default=timedelta.max)


def _hanging(row: FlowRow, reader: ReaderSeen, *, is_needed: bool) -> Diagnosis:
    summary = _("A reader of the queue '%(name)s' has been stuck for %(time)s.")
    summary %= {"name": row.name, "time": in_words(timedelta(seconds=reader.report.running_for))}
    advice = _("Look for a database lock, or else restart its worker. No events are lost.")
    level = Level.ERROR if is_needed else Level.WARNING
    details = reader.process.name
    return Diagnosis("reader_failing", level, row.name, summary, advice, _processes(), details)


def _failing(row: FlowRow, reader: ReaderSeen, limits: Limits, *, is_read: bool) -> Diagnosis:
    level = Level.ERROR if reader.age > limits.lag and not is_read else Level.WARNING
    summary = _("A reader cannot store the events of the queue '%s'.")
    advice = _(
        "Fix the error that the worker reports. It then continues by itself, and a healthy worker"
        " takes over meanwhile if it can. No events are lost."
    )
    if reader.report.reader == ReaderState.READING:
        summary = _("The reader of the queue '%s' cannot move a message to its dead letters.")
        advice = _(
            "Run manage.py outbox_topology, and check that the dead-letter queue accepts messages."
            " The reader keeps the message, and stores the other events meanwhile."
        )
    summary %= row.name
    details = f"{reader.process.name}: {reader.report.error}."
    return Diagnosis("reader_failing", level, row.name, summary, advice, _processes(), details)


def _unread(stats: Stats, row: FlowRow, *, is_brief: bool) -> Diagnosis | None:
    """Return the problem of a queue that has no consumer at all, with the levels of ``no_consumer()``."""
    waiting = row.backlog.number if row.backlog else 0
    has_workers = any(each.is_alive for each in stats.consumers)
    if waiting and not is_brief:
        level = Level.ERROR
    elif row.missing:
        level = Level.WARNING
    elif waiting or (has_workers and not is_brief):
        level = Level.INFO
    else:
        return None
    summary = _("No worker reads the queue '%(name)s', so new events will wait.")
    if waiting:
        summary = ngettext(
            "No worker reads the queue '%(name)s', and %(number)s event is waiting.",
            "No worker reads the queue '%(name)s', and %(number)s events are waiting.",
            waiting,
        )
    summary %= {"name": row.name, "number": row.backlog}
    advice = _(
        "Start a Celery worker that has no -Q, or whose -Q names the queue, such as: %s."
        " No events are lost."
    )
    queues = ",".join(row.stored_parts)
    advice %= shlex.join(["celery", "-A", celery_app_path(), "worker", "-Q", queues])
    details = fate(row.last_process) if row.last_process else ""
    return Diagnosis(
        "no_consumer",
        level,
        row.name,
        summary,
        advice,
        _processes(),
        details,
        queues=row.stored_parts,
    )


def _lost(
    row: FlowRow, taking_over: Sequence[ReaderSeen], silent: Sequence[ReaderSeen], limits: Limits
) -> Diagnosis:
    """Return the problem of a queue that counts the consumer of a frozen worker or of a lost node."""
    is_long = max(each.age for each in (*taking_over, *silent)) > limits.lag
    has_backlog = bool(row.backlog and row.backlog.number)
    level = Level.ERROR if is_long and has_backlog else Level.WARNING
    summary = _(
        "The events of the queue '%s' are not stored, because its reader was lost, and RabbitMQ"
        " may still keep that reader's messages."
    )
    summary %= row.name
    advice = _(
        "A running worker takes over by itself in about two minutes, and no events are lost."
        " Check that a worker is running, and that all nodes of RabbitMQ are up."
    )
    details = [fate(each.process) for each in silent]
    details += [f"{it.process.name}: {it.report.error}." for it in taking_over if it.report.error]
    return Diagnosis(
        "reader_standing_by", level, row.name, summary, advice, _processes(), " ".join(details)
    )


def _beside_lost(row: FlowRow, reader: ReaderSeen) -> Diagnosis:
    summary = _("RabbitMQ counts another consumer of the queue '%s' beside its reader.") % row.name
    advice = _(
        "That is harmless while a node of RabbitMQ is down. If all nodes are up, it is another"
        " program, which may take or delay events. Find it with rabbitmqctl list_consumers."
    )
    details = reader.process.name
    return Diagnosis(
        "reader_standing_by", Level.INFO, row.name, summary, advice, _processes(), details
    )


def _other_workers(stats: Stats, row: FlowRow) -> list[str]:
    return [
        process.name
        for process in stats.consumers
        if process.is_alive
        if any(
            it.queue == row.name and not (it.consumer or it.is_cancelled) for it in process.reports
        )
    ]


def _standing_by(stats: Stats, row: FlowRow, *, is_brief: bool) -> Diagnosis | None:
    """Return the problem of a queue that has a consumer, but no reader that is known to read."""
    if others := _other_workers(stats, row):
        level = Level.INFO if is_brief else Level.WARNING
        summary = _(
            "The events of the queue '%s' are not stored in order, because workers without"
            " RECEIVE_FROM still consume it."
        )
        advice = _("Restart those workers with the setting. A reader then takes over by itself.")
        details = ", ".join(others)
    elif is_brief:
        return None  # One reader is taking over from another.
    else:
        level = Level.ERROR if row.readers else Level.WARNING
        summary = _(
            "The events of the queue '%s' are not stored, because RabbitMQ counts a consumer that"
            " no worker reports, probably another program."
        )
        advice = _(
            "If rabbitmqctl list_consumers shows an active consumer, such as a staging copy, stop"
            " it. It may have taken events, so then replay them in the sender. Otherwise, start the"
            " node of RabbitMQ that is down. A running worker then takes over."
        )
        details = " ".join(map(fate, row.missing))
    summary %= row.name
    return Diagnosis("reader_standing_by", level, row.name, summary, advice, _processes(), details)


def _processes() -> Button:
    return Button(_("View the processes"), "django_outbox.consumerprocess")


def events_unhandled(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue with events that no consumer handles, and each task name that no code has."""
    for each in stats.unhandled:
        topics = [
            it for it in stats.unhandled_topics if (it.kind, it.name) == (each.kind, each.name)
        ]
        waiting = each.tally(is_waiting, is_estimate=bool(each.capped - {"dead"}))
        if each.kind == CONSUMER:
            summary = ngettext(
                "%(number)s received event has waited for %(time)s for the task '%(name)s', which the code does not define.",
                "%(number)s received events have waited for up to %(time)s for the task '%(name)s', which the code does not define.",
                waiting.count.number,
            )
            advice = _(
                'Deploy the task. If it was renamed, give it consumer_name="%(name)s". If nobody needs'
                " the events, take the task out of the sender's SEND_TO, or deploy one with that name"
                " that does nothing. Otherwise more will arrive. To discard those that wait, run"
                " manage.py outbox_discard --consumer %(option)s --status pending --all."
            ) % {"name": each.name, "option": shlex.quote(each.name)}
            query = {"name": each.name}
            button = Button(_("View the events"), view="consumer", args=(CONSUMER,), query=query)
        else:
            summary = ngettext(
                "%(number)s event from the queue '%(name)s' has waited for %(time)s, because no consumer handles it.",
                "%(number)s events from the queue '%(name)s' have waited for up to %(time)s, because no consumer handles them.",
                waiting.count.number,
            )
            names = tuple(it.topic for it in topics)
            discard = _(
                "A discard removes only the events that wait: manage.py outbox_discard --consumer"
                " %s --status pending --topic TOPIC."
            ) % shlex.quote(f"{each.kind}:{each.name}")
            advice = f"{advice_for_unhandled(names)} {discard}"
            selection = Selection(outcome=MessageState.WAITING, topics=names)
            button = Button(_("View the events"), selection=selection)
        time = in_words(waiting.oldest or timedelta(0))
        summary %= {"name": each.name, "number": waiting.count, "time": time}
        if topics:
            summary += " " + _named(topics)
        details = "; ".join(map(_described, topics)) if len(topics) > 1 else ""
        problem = Diagnosis(
            "events_unhandled", Level.WARNING, each.name, summary, advice, button, details
        )
        yield replace(problem, is_recent=(waiting.oldest or timedelta(0)) <= limits.age)


def advice_for_unhandled(topics: Sequence[str]) -> str:
    """Return how to handle the received events of these topics, and how to stop the next ones."""
    advice = _(
        "Add the topic to a task's topics and deploy it, and the events are then handled. If nobody"
        " needs them, that task can do nothing. To stop the next events without a task, take the"
        " topic out of this queue's SEND_TO in the sender, or remove its binding."
    )
    routes = filter(None, map(outbox_settings().routes.route_for, topics))
    aliases = {alias for route in routes for alias in route.publishers}
    # A receiver often has no PUBLISHERS, and its publisher "default" is then implied.
    entry = f'{{"BACKEND": "{DATABASE_PUBLISHER}", "WITHOUT_CONSUMER": "confirm"}}'
    lines = [
        f'OUTBOX.setdefault("PUBLISHERS", {{}})["{alias}"] = {entry}'
        for alias in database_publishers()
        if alias in aliases
    ]
    if not lines:
        return advice
    setting = _(
        "Or end this service's settings with the line %s and restart its workers. Then no new event"
        " on that publisher's routes waits for a consumer, and that includes your own events."
    ) % "; ".join(lines)
    return f"{advice} {setting}"


def _named(topics: Sequence[UnhandledTopic]) -> str:
    named = ", ".join(f"'{each.topic}'" for each in topics[:_TOPICS_NAMED])
    if len(topics) > _TOPICS_NAMED:
        named = _("%s and other topics") % named
    return ngettext("The topic is %s.", "The topics are %s.", len(topics)) % named


def _described(each: UnhandledTopic) -> str:
    words = {"topic": each.topic, "number": each.count, "time": in_words(each.oldest)}
    return _("%(topic)s: %(number)s, the oldest for %(time)s") % words


def events_missing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue and source whose events have vanished on their way."""
    for row in stats.missing_events:
        button = Button(_("Dismiss"), view="dismiss_missing", query={"queue": row.queue})
        summary = summary_of(row)
        yield Diagnosis("events_missing", Level.ERROR, row.queue, summary, advice_for(row), button)
