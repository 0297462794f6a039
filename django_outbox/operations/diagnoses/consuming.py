"""Detect problems of queues, consumers and consumer processes in the statistics."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import is_registered
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.logs.times import in_words, with_zone
from django_outbox.messages.routing import matches
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses import celery, deliveries
from django_outbox.operations.diagnoses.absence import Absence, fate
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.limits import waits_only_for_limits
from django_outbox.operations.diagnoses.publishing import (
    KEY_CAUSES,
    is_routed,
    last_seen,
    with_waiting_events,
)
from django_outbox.operations.diagnoses.routes import former_publisher
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import CONSUMER, PUBLISHER, QUEUE, FlowRow
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import TASK, WAITING, Cohort, Tallies, tasks_of

#: A consumer is failing after this many failed attempts, if they are consecutive or a large enough share.
_FAILURES: Final = 3
_WARNING_RATIO, _ERROR_RATIO = 0.1, 0.5


def _with_backlog(stats: Stats) -> Iterator[FlowRow]:
    """Yield the statistics of the queues, consumers and publishers that can fall behind.

    Paused ones are left out. So are the consumers of a broker's queue, whose backlog belongs to the
    queue.
    """
    kinds = (QUEUE, CONSUMER, PUBLISHER)
    return (row for row in stats.flow if row.kind in kinds and not row.queue and not row.paused)


def _waiting(row: FlowRow) -> Count:
    counts = [count for count in (row.backlog, row.retrying) if count]
    return Count(sum(each.number for each in counts), any(each.is_estimate for each in counts))


def queue_missing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue that does not exist, because the broker drops the messages meant for it."""
    for row in stats.flow:
        if row.is_missing:
            summary = _("The queue '%s' does not exist, so its consumers miss every new message.")
            first_step = _("Create the queue with manage.py outbox_topology.")
            advice = f"{first_step} {_replay_advice(row.name)}"
            yield Diagnosis("queue_missing", Level.ERROR, row.name, summary % row.name, advice)


def queue_recreated(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each deleted queue that a worker or ``outbox_topology`` has lately created again."""
    summary = _("The queue '%(name)s' was deleted, and created again %(time)s ago.")
    duration = _("This warning stays for a day, even after the replay.")
    for name, age in sorted(stats.recreated_queues.items()):
        words = {"name": name, "time": in_words(age)}
        advice = f"{_replay_advice(name)} {duration}"
        yield Diagnosis("queue_missing", Level.WARNING, name, summary % words, advice)


def _replay_advice(queue: str) -> str:
    advice = _(
        "If it has lost or missed messages, replay them in the service that publishes them: manage.py"
        " outbox_replay --consumer NAME --queue %s --since TIME. NAME is the consumer or task that reads"
        " the queue, or the queue itself if SEND_TO has a list for it. TIME must be before the oldest of"
        " them was sent. Choose an early time,"
        " because consumers skip the messages that they have already handled."
    )
    return advice % queue


def queue_misconfigured(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue that a Celery worker cannot declare, or whose messages it cannot store."""
    reports = [it for each in stats.consumers if each.is_alive for it in each.reports]
    for row in stats.flow:
        if row.kind != QUEUE or row.is_missing:
            continue
        own = [each for each in reports if each.queue == row.name]
        fault = next((each.fault for each in own if each.fault), "")
        refusal = next((each.refusal for each in own if each.refusal), "")
        held = sum(each.held for each in own)
        advice = _(
            "Run manage.py outbox_topology, which says what to do, and check the permissions of the"
            " broker's user."
        )
        if held:
            level = Level.ERROR
            summary = ngettext(
                "Workers hold %(number)s message of '%(name)s' that they cannot store.",
                "Workers hold %(number)s messages of '%(name)s' that they cannot store.",
                held,
            )
            advice = _("Fix what the details say. The broker keeps these messages meanwhile.")
        elif fault:
            level = Level.WARNING
            summary = _("The queue '%(name)s' is not set up as the settings describe it.")
        elif refusal:
            level = Level.INFO
            summary = _("The workers cannot check the set-up of the queue '%(name)s'.")
        else:
            continue
        summary %= {"name": row.name, "number": held}
        details = "; ".join(filter(None, (fault, refusal)))
        yield Diagnosis("queue_misconfigured", level, row.name, summary, advice, details=details)


def subscription_missing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue or consumer that does not receive a topic which the code lists for it."""
    for row in stats.flow:
        if not row.unsubscribed or row.is_missing:
            continue
        summary = _("'%(name)s' is not subscribed to %(topics)s, so it misses those messages.")
        advice = _(
            "Run manage.py migrate, or start a worker with the new code. Then replay the messages that it"
            " has missed: manage.py outbox_replay --consumer %s --since TIME --out-of-order."
        )
        advice %= row.name
        if row.kind == QUEUE:
            first_step = _("Run manage.py outbox_topology.")
            advice = f"{first_step} {_replay_advice(row.name)}"
        summary %= {"name": shown_name(row.name), "topics": ", ".join(row.unsubscribed)}
        yield Diagnosis("subscription_missing", Level.ERROR, row.name, summary, advice)


def _is_unserved(row: FlowRow, stats: Stats, limits: Limits) -> bool:
    """Return whether messages have waited for so long without a process that it is an outage."""
    if row.attached != 0 or row.kind == PUBLISHER:
        return False
    waited = row.oldest
    if tallies := stats.tallies.get((row.kind, row.name)):
        waited = deliveries.wait_for_worker(tallies)
    elif not (row.backlog and row.backlog.number):
        return False
    return Absence(waited, row.last_process, stats.taken_at).is_outage(limits)


def no_consumer(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue or consumer to which no process is connected, unless it is paused.

    It is an error once messages have waited, and a warning if a process was killed or cannot
    connect. A process that was stopped or has not started yet is no problem until then.
    """
    for row in _with_backlog(stats):
        if row.attached != 0 or row.kind == PUBLISHER or row.is_missing:
            continue
        if row.is_stored:
            continue  # Its readers say more.
        if row.is_durable and celery.unread_queues(stats):
            continue  # Each queue is reported by itself.
        waiting, last = _waiting(row), row.last_process
        is_for_relay = row.transport == "database" and outbox_settings().relay_handles_deliveries
        if _is_unserved(row, stats, limits):
            level = Level.ERROR
        elif is_for_relay and any(relay.is_alive for relay in stats.relays):
            continue  # The beat task is no consumer between its runs.
        elif row.missing or (last and last.problem and last.is_expected(stats.taken_at)):
            level = Level.WARNING
        elif waiting.number:
            level = Level.INFO
        else:
            continue
        summary = _("No process is consuming '%(name)s', so new messages will wait.")
        if row.is_durable:
            summary = _("No Celery worker is running the durable tasks, so their calls will wait.")
        elif waiting.number:
            summary = ngettext(
                "No process is consuming '%(name)s', and %(number)s message is waiting.",
                "No process is consuming '%(name)s', and %(number)s messages are waiting.",
                waiting.number,
            )
        advice = _("Start manage.py outbox_consume. No messages are lost.")
        if is_for_relay:
            advice = _(
                "Start manage.py outbox_relay, which runs the consumers. No messages are lost."
            )
        if row.kind == QUEUE and row.name in outbox_settings().celery.receive_from:
            advice = _(
                "Start this project's workers, or one for only this queue with celery -A %(app)s"
                " worker -Q %(queue)s. If the queue was paused with cancel_consumer,"
                " run celery control add_consumer %(queue)s. No messages are lost."
            )
            advice %= {"app": outbox_settings().celery.app, "queue": row.name}
        elif _is_for_celery(row):
            advice = _(
                "Start a Celery worker for this queue. If it was paused with cancel_consumer, run celery"
                " control add_consumer %s. No messages are lost."
            )
            advice %= row.name
        elif row.kind == QUEUE:
            advice = _(
                "Start manage.py outbox_consume --queue %s, or the worker that reads this queue. No"
                " messages are lost."
            )
            advice %= row.name
        elif row.is_durable and celery.wakes_workers():
            advice = celery.advice_without_worker(stats, row.name)
        elif row.transport == "database" and not is_registered(row.name):
            advice = _(
                "This code does not declare the consumer. Start a worker with the code that does, or"
                " remove the consumer with manage.py outbox_consumers --remove."
            )
        elif row.transport == "database" and celery.wakes_workers():
            advice = celery.advice_without_worker(stats, row.name)
        summary %= {"name": row.name, "number": waiting}
        place, details = _waiting_place(row, stats), fate(last) if last else ""
        yield Diagnosis(
            "no_consumer", level, row.name, summary, advice, _processes(), details, **place
        )


def _is_for_celery(row: FlowRow) -> bool:
    """Return whether Celery workers read this queue, which may also be one of ``OUTBOX["TOPOLOGY"]``."""
    reports = row.last_process.reports if row.last_process else ()
    publishers = (each.options for each in outbox_settings().publishers.values())
    return row.kind == QUEUE and (
        "celery" in (row.transport, *(each.transport for each in reports))
        or any("TASKS" in each and each.get("QUEUE") == row.name for each in publishers)
    )


def _waiting_state(row: FlowRow, stats: Stats) -> str:
    """Return the state in which a consumer's deliveries wait, so that a link finds some."""
    tallies = stats.tallies.get((row.kind, row.name))
    states = ("due", "blocked", "retrying") if tallies else ()
    return next((each for each in states if tallies and tallies[each].count.number), "due")


def _problem(
    code: str, level: Level, row: FlowRow, summary: str, advice: str, state: str, details: str = ""
) -> Diagnosis:
    """Return a diagnosis that links to the row's processes, and to its deliveries in ``state``."""
    place = _place(row, state)
    return Diagnosis(code, level, row.name, summary, advice, _processes(), details, **place)


def _place(row: FlowRow, state: str) -> dict[str, Any]:
    """Return the fields of a ``Diagnosis`` that lead to a consumer's deliveries in this state."""
    has_deliveries = row.kind == CONSUMER and row.transport == "database"
    return {"consumer": row.name, "state": state} if has_deliveries else {}


def _waiting_place(row: FlowRow, stats: Stats) -> dict[str, Any]:
    """Return the fields that lead to a consumer's waiting deliveries, and mark its tasks with due calls."""
    tasks = tasks_of(stats.tallies, row.name) if row.is_django_task else []
    due = tuple(each.name for each in tasks if each["due"].count.number)
    return {**_place(row, _waiting_state(row, stats)), "affected_tasks": due}


def consumer_missing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the consumer processes that have died without a clean shutdown and have not been replaced.

    A process is left out if its work is paused, or if nothing consumes its queue or consumer any
    more, which ``no_consumer()`` reports.
    """
    missing = {
        each.name: each for row in _with_backlog(stats) if row.attached != 0 for each in row.missing
    }
    if missing:
        summary = ngettext(
            "%d consumer process has disappeared without shutting down.",
            "%d consumer processes have disappeared without shutting down.",
            len(missing),
        )
        advice = _("Check for out-of-memory kills and failed hosts, and start replacements.")
        details = " ".join(
            last_seen(name, with_zone(each.seen_at)) for name, each in missing.items()
        )
        yield Diagnosis(
            "consumer_missing",
            Level.WARNING,
            "",
            summary % len(missing),
            advice,
            _processes(),
            details,
        )


def messages_stranded(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue on Redis whose messages a killed Celery worker has left unacknowledged."""
    for row in stats.flow:
        if row.stranded:
            summary = ngettext(
                "A killed worker has left %(number)d message of '%(name)s' unacknowledged.",
                "Killed workers have left %(number)d messages of '%(name)s' unacknowledged.",
                row.stranded,
            )
            summary %= {"name": row.name, "number": row.stranded}
            advice = _(
                "They are redelivered after Celery's visibility_timeout, which is one hour by default."
                " To handle the events among them sooner, run manage.py outbox_replay --since TIME."
            )
            yield Diagnosis(
                "consumer_missing", Level.WARNING, row.name, summary, advice, _processes()
            )


def consumer_failing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each consumer that lacks an encryption key, or whose attempts often fail."""
    queues = {row.name: row for row in stats.flow if row.kind == QUEUE}
    # Stored failures come first, because they name the message and the task.
    stored = list(deliveries.failing(stats))
    yield from stored
    reported = {each.subject for each in stored}
    reported |= {f"queue {row.queue}" for row in stats.flow if row.name in reported}
    # A queue is reported only for failures that belong to none of its consumers, such as malformed messages.
    for row in [*(each for each in stats.flow if each.kind == CONSUMER), *queues.values()]:
        if row.name in reported or (row.kind == QUEUE and f"queue {row.name}" in reported):
            continue
        queue = queues.get(row.queue, row)
        is_pending = row.streak and _waiting(queue).number
        if not (row.recently_failed or is_pending) or row.cause == Cause.SERVICE_DOWN:
            continue
        ratio = (row.failure_ratio or 0.0) if row.recently_failed >= _FAILURES else 0.0
        code, level, words = "consumer_failing", Level.ERROR, {"name": row.name}
        if row.cause in KEY_CAUSES:
            code = "missing_key"
            summary = (
                _("'%(name)s' cannot decrypt messages, because it cannot get the right key.")
                % words
            )
            if row.runs_tasks:
                summary = _(
                    "Workers cannot decrypt the calls of tasks, because they cannot get the right key."
                )
        elif row.is_durable:
            continue  # These attempts include retries and revoked calls. A failure is a dead letter.
        elif row.is_one_message and row.cause != Cause.OUTAGE:
            # The message is reported as retrying or dead, if its broker keeps dead letters.
            if queue.dead is not None or max(row.streak, row.recently_failed) < _FAILURES:
                continue
            summary = _(
                "One message has failed repeatedly in '%(name)s', whose dead letters are unknown."
            )
            summary %= words
        elif row.streak >= _FAILURES:
            summary = _("The last %(number)d attempts of '%(name)s' have all failed.")
            summary %= {**words, "number": row.streak}
        elif ratio >= _WARNING_RATIO:
            level = Level.ERROR if ratio >= _ERROR_RATIO else Level.WARNING
            summary = _("%(percent)d%% of the attempts of '%(name)s' failed in the last minute.")
            summary %= {**words, "percent": round(100 * ratio)}
        else:
            continue
        if task := _task_with_most(row, stats, _has_just_failed):
            summary += " " + _("The task '%s' has the most failed calls.") % task
        reported |= {f"queue {row.queue}", row.name} if row.kind == CONSUMER else set()
        state = "retrying" if row.retrying and row.retrying.number else "dead"
        problem = _problem(code, level, row, summary, advice_for(row.cause), state, row.error)
        if queue.dead_cause in ("", row.cause):  # Only the table knows the cause.
            problem = replace(problem, dead_letter_queue=queue.dead_letter_queue)
        yield problem


def _has_just_failed(cohort: Cohort) -> bool:
    has_failed = cohort.state is not MessageState.HANDLED and bool(cohort.cause and cohort.attempts)
    return has_failed and cohort.since_last_attempt < timedelta(minutes=2)


def _is_unclaimed(cohort: Cohort) -> bool:
    return cohort.state is MessageState.READY and not cohort.is_claimed


def _task_with_most(row: FlowRow, stats: Stats, matches: Callable[[Cohort], bool]) -> str:
    """Return the name of the row's task with the most matching calls, or "" if no task has any."""
    tasks = tasks_of(stats.tallies, row.name) if row.runs_tasks else []
    number, name = max(((it.tally(matches).count.number, it.name) for it in tasks), default=(0, ""))
    return name if number else ""


def unknown_to_workers(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each consumer whose deliveries wait for a worker with newer code."""
    for row in _with_backlog(stats):
        if (count := row.unknown_to_workers) and not row.is_durable:
            summary = ngettext(
                "%(number)s message for '%(name)s' has a topic, task or version that its worker does not know.",
                "%(number)s messages for '%(name)s' have a topic, task or version that their worker does not know.",
                count.number,
            )
            advice = _(
                "Start workers with the code that handles these messages. The messages use no attempts"
                " while they wait, but become dead letters after UNROUTABLE_TIMEOUT. If no code will"
                " handle them, run manage.py outbox_discard --consumer"
                " %(name)s --status pending with a filter such as --topic. If you have removed a topic"
                " from the consumer, first run manage.py outbox_consumers --remove %(name)s --pattern"
                " PATTERN."
            )
            summary %= {"name": row.name, "number": count}
            advice %= {"name": row.name}
            problem = _problem(
                "unknown_to_workers", Level.WARNING, row, summary, advice, "postponed"
            )
            yield replace(problem, is_recent=_unknown_for(stats, row) <= limits.age)


def _unknown_for(stats: Stats, row: FlowRow) -> timedelta:
    """Return how long the row's oldest delivery has waited for a worker that knows it."""
    tallies = stats.tallies.get((row.kind, row.name))
    cohorts = tallies.cohorts if tallies else ()
    unknown = (each for each in cohorts if each.is_unknown and each.state in WAITING)
    return max((each.since_first_attempt for each in unknown), default=timedelta(0))


def forwarding_fails(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each publisher of a route with several whose deliveries wait for another attempt.

    It is also an error once a delivery has kept failing for longer than ``limits.age``.
    """
    for row in _with_backlog(stats):
        if row.kind == PUBLISHER and (count := row.retrying) and count.number:
            summary = ngettext(
                "%(number)s message has failed at the publisher '%(name)s' and is being tried again.",
                "%(number)s messages have failed at the publisher '%(name)s' and are being tried again.",
                count.number,
            )
            advice = _(
                "Later messages of the same aggregate wait at this publisher. The relay's log has the"
                " error, such as a missing exchange, a missing binding or a full queue. Fix its cause."
                " To skip the messages instead,"
                " run manage.py outbox_discard --consumer publisher:%s --status pending with a filter"
                " such as --topic."
            )
            summary %= {"name": row.name, "number": count}
            advice %= row.name
            yield _problem("retrying", Level.WARNING, row, summary, advice, "retrying")
            if (waited := _failing_for(stats, row)) > limits.age:
                summary = _("The publisher '%(name)s' has kept refusing a message for %(time)s.")
                summary %= {"name": row.name, "time": in_words(waited)}
                yield _problem("too_old", Level.ERROR, row, summary, advice, "retrying")


def _failing_for(stats: Stats, row: FlowRow) -> timedelta:
    """Return the time since the first attempt of the row's oldest delivery that waits for another one."""
    tallies = stats.tallies.get((row.kind, row.name))
    if tallies is None:
        return timedelta(0)
    failed = filter(tallies.is_retrying, tallies.cohorts)
    return max((each.since_first_attempt for each in failed), default=timedelta(0))


def consumer_behind(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue, consumer or publisher that is slow or stuck, unless ``no_consumer()`` does.

    A wait above ``limits.lag`` is a warning, and one above ``limits.age`` is an error. Paused work
    is not reported.
    """
    none = timedelta(0)
    for row in _with_backlog(stats):
        if row.is_durable:
            continue  # Each queue is reported by itself.
        if _is_unserved(row, stats, limits) or waits_only_for_limits(row, stats, limits.lag):
            continue
        oldest = row.oldest or none
        is_explained = row.attached == 0 or row.cause == Cause.SERVICE_DOWN
        stuck_for = none if is_explained else row.without_progress or none
        if oldest > limits.lag:
            summary = _("'%(name)s' is falling behind: its messages wait for %(time)s.")
            summary %= {"name": row.name, "time": in_words(oldest)}
        elif stuck_for > limits.lag:
            summary = _("'%(name)s' has made no progress for %(time)s.")
            summary %= {"name": row.name, "time": in_words(stuck_for)}
        else:
            continue
        if task := _task_with_most(row, stats, _is_unclaimed):
            summary += " " + _("The task '%s' has the most due calls.") % task
        advice = _(
            "Check whether a handler hangs or fails. Otherwise, make it faster or start more consumers."
        )
        button = _processes()
        if row.kind == CONSUMER:
            cause, advice = celery.overload(stats, row) or (
                celery.cause_if_busy(stats, row.name),
                celery.advice_if_behind(stats, row) or advice,
            )
            summary = f"{summary} {cause}".rstrip()
        place = _waiting_place(row, stats)
        if row.is_django_task:
            advice += " " + _("Also check that every task queue has a worker.")
        if row.kind == PUBLISHER:
            advice = _(
                "Check that this publisher is up and that relays run. If so, start more relays."
            )
            button = Button(_("View the relays"), "django_outbox.relayprocess")
        waited = max(oldest, stuck_for)
        level = Level.ERROR if waited > limits.age else Level.WARNING
        if row.kind == PUBLISHER and not is_routed(row.name):
            yield former_publisher("consumer_behind", level, row.name, waited)
        else:
            yield Diagnosis("consumer_behind", level, row.name, summary, advice, button, **place)


def queue_unknown(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each queue whose length or bindings cannot be found out."""
    for row in stats.flow:
        if row.unconfirmed:
            summary = _("It is unknown whether the queue '%(name)s' is bound to %(topics)s.")
            summary %= {"name": row.name, "topics": ", ".join(row.unconfirmed)}
            advice = _("RabbitMQ did not let the workers bind it. Run manage.py outbox_topology.")
            yield Diagnosis("queue_unknown", Level.INFO, row.name, summary, advice)
        if row.unknown and not row.is_missing:
            yield Diagnosis(
                "queue_unknown",
                Level.WARNING,
                row.name,
                _("The state of the queue '%s' is unknown.") % row.name,
                _(
                    "Check that all nodes of the broker are running. Run manage.py outbox_topology, and"
                    " check the permissions of the broker's user."
                ),
                details=row.unknown,
            )
    if not any(stats.brokers.values()):
        for row in _with_backlog(stats):
            if row.backlog is None and not row.unknown:
                summary = _(
                    "The backlog of '%s' is unknown, because its transport does not report it."
                )
                yield Diagnosis("queue_unknown", Level.INFO, row.name, summary % row.name)


def dead_letters(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each dead-letter queue, consumer or publisher with more than ``limits.dead`` dead letters.

    Nothing is reported if that limit is None.
    """
    # A broker does not know the cause, but the workers say if they have met an unhandled topic.
    causes = {
        row.dead_letter_queue: row.cause for row in stats.flow if row.cause == Cause.UNHANDLED
    }
    causes |= {row.dead_letter_queue: row.dead_cause for row in stats.flow if row.dead_cause}
    found: list[tuple[str, str, Count, str, Tallies | None]] = [
        (name, name, Count(number), causes.get(name, ""), None)
        for name, number in stats.dead_letters.items()
        if number
    ]
    for row in stats.flow:
        if row.kind in (CONSUMER, PUBLISHER) and row.dead and row.dead.number:
            queue = f"{row.kind}:{row.name}"
            own = stats.tallies.get((CONSUMER, row.name)) if row.kind == CONSUMER else None
            found += [
                (row.name, queue, it["dead"].count, it.cause_of(MessageState.DEAD), it)
                for it in (_by_task(stats, own) if own else ())
            ] or [(row.name, queue, row.dead, row.dead_cause, None)]
    for name, queue, count, cause, tallies in sorted(found, key=lambda each: -each[2].number):
        if limits.dead is None or count.number <= limits.dead:
            continue
        summary = ngettext(
            "'%(name)s' has %(number)s dead letter.",
            "'%(name)s' has %(number)s dead letters.",
            count.number,
        )
        words = {"name": shown_name(tallies.name if tallies else name), "number": count}
        tasks = tasks_of(stats.tallies, name) if tallies and tallies.runs_tasks else []
        worst = tallies
        if tasks := [it for it in tasks if it["dead"].count.number and not _expires(it)]:
            worst = max(tasks, key=lambda each: each["dead"].count.number)
            summary = _("Tasks have %(number)s dead letters, and '%(name)s' has %(own)s of them.")
            words |= {"name": worst.name, "own": worst["dead"].count}
        dead = [
            each for each in (worst.cohorts if worst else ()) if each.state is MessageState.DEAD
        ]
        latest = min(dead, key=lambda each: (each.cause != cause, each.age), default=None)
        problem = Diagnosis(
            "dead_letters",
            Level.WARNING if tallies and _expires(tallies) else Level.ERROR,
            name,
            summary % words,
            advice_for(cause, name)
            or _("Fix the cause, then requeue or discard the dead letters."),
            Button(_("Requeue or discard"), view="dead_letters", query={"queue": queue}),
            affected_tasks=tuple(each.name for each in tasks),
            **(deliveries.naming(tallies, latest) if tallies and latest else {}),
        )
        yield with_waiting_events(problem, stats, queue)


def _expires(tallies: Tallies) -> bool:
    """Return whether the project expects this task to fail, because its dead letters have a period."""
    periods = outbox_settings().retention.dead_tasks
    return tallies.kind == TASK and any(matches(each, tallies.name) for each in periods)


def _by_task(stats: Stats, consumer: Tallies) -> list[Tallies]:
    """Divide a consumer's dead letters, so that those which expire do not hide the others.

    The others keep the consumer's name, unless they all belong to one task.
    """
    tasks = [each for each in tasks_of(stats.tallies, consumer.name) if each["dead"].count.number]
    expiring, others = list(filter(_expires, tasks)), [it for it in tasks if not _expires(it)]
    skipped = {id(cohort) for each in expiring for cohort in each.cohorts}
    rest = replace(consumer, cohorts=tuple(it for it in consumer.cohorts if id(it) not in skipped))
    dead = rest["dead"].count
    if len(others) == 1 and others[0]["dead"].count == dead:
        return [*others, *expiring]
    return [rest, *expiring] if dead.number else expiring


def _processes() -> Button:
    return Button(_("View the processes"), "django_outbox.consumerprocess")
