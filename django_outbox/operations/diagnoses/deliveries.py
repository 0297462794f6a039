"""Detect problems of consumers and tasks in their unfinished messages, and name a message to look at.

The same rules apply to stored deliveries, and to the messages on a broker that workers report.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer, consumer_named, is_registered
from django_outbox.foundation.logs.text import SHOWN_ERROR_LENGTH, shortened
from django_outbox.foundation.logs.times import in_words
from django_outbox.messages.routing import TASK_CONSUMER
from django_outbox.messages.task_kinds import task_kind
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.publishing import KEY_CAUSES
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import (
    MANY_ATTEMPTS,
    TASK,
    WAITING,
    Cohort,
    Tallies,
)

#: A consumer that has succeeded within this time is judged by the rates in its heartbeats.
_RECENTLY: Final = timedelta(minutes=1)
_ACTIVE: Final = (*WAITING, MessageState.IN_FLIGHT)
_NONE: Final = timedelta(0)


def _handlers(stats: Stats) -> Iterator[Tallies]:
    """Yield the tallies of each consumer and task that is not paused. No delivery is in two of them.

    Those with the most failed messages come first, so that the headline names the largest problem.
    """
    every = (*stats.tallies.values(), *stats.reported)
    for each in sorted(every, key=lambda each: -each.tally(_has_failed).count.number):
        is_own = each.kind == TASK or (each.kind == CONSUMER and not each.runs_tasks)
        if is_own and not each.is_paused:
            yield each


def naming(tallies: Tallies, cohort: Cohort) -> dict[str, Any]:
    """Return the fields of a ``Diagnosis`` that name the oldest delivery of the cohort."""
    is_task, example = tallies.kind == TASK, cohort.example
    details = ""
    if example is not None:
        details = _("Message %(id)s (%(topic)s), attempts: %(attempts)d.") % {
            "id": example.message_id,
            "topic": example.topic,
            "attempts": example.attempts,
        }
        if cohort.state is MessageState.IN_FLIGHT or cohort.was_interrupted:
            words = {"handler": _handler_of(tallies), "worker": example.worker}
            details += " " + _("Handler: %(handler)s, in the worker %(worker)s.") % words
        if error := example.error.partition("\n")[0]:
            details += " " + _("Last error: %s") % shortened(error, SHOWN_ERROR_LENGTH)
    return {
        "details": details,
        "consumer": tallies.consumer,
        "task": tallies.name if is_task else "",
        "state": "" if tallies.queue else cohort.state.delivery_name,
        "message": example.message_id if example and isinstance(example.message_id, UUID) else None,
    }


def continuing_command(stats: Stats, kind: str, name: str) -> tuple[str, str]:
    """Return the consumer of a task or consumer, and the command that makes its deliveries due."""
    if kind != TASK:
        return name, f"manage.py outbox_requeue --consumer {name} --status pending --all"
    known = stats.tallies.get((kind, name))
    consumer = known.consumer if known else TASK_CONSUMER
    return consumer, f"manage.py outbox_requeue --status pending --task {name}"


def _declared(tallies: Tallies) -> Consumer | None:
    is_declared = tallies.kind == CONSUMER and is_registered(tallies.name)
    return consumer_named(tallies.name) if is_declared else None


def _handler_of(tallies: Tallies) -> str:
    handler = declared.handler if (declared := _declared(tallies)) else None
    name = getattr(handler, "__qualname__", "")
    return f"{handler.__module__}.{name}" if name else tallies.name


def _problem(
    code: str, level: Level, tallies: Tallies, cohort: Cohort, summary: str, advice: str
) -> Diagnosis:
    fields = naming(tallies, cohort)
    return Diagnosis(code, level, fields["consumer"], summary, advice, **fields)


def _first_tried(cohorts: Iterable[Cohort]) -> Cohort | None:
    return max(cohorts, key=lambda each: each.since_first_attempt, default=None)


def _count(tallies: Tallies, cohorts: Iterable[Cohort]) -> Count:
    return Count(sum(each.number for each in cohorts), "due" in tallies.capped)


def wait_for_worker(tallies: Tallies) -> timedelta:
    """Return how long the oldest delivery has waited that a worker could handle now."""
    states = [MessageState.READY]
    # A delivery stays blocked after its predecessor has finished, until a worker notices that.
    if not any(each.is_blocking or each.state is MessageState.PAUSED for each in tallies.cohorts):
        states.append(MessageState.BLOCKED)
    return tallies.tally(lambda each: each.state in states).oldest or _NONE


def _is_killer(cohort: Cohort) -> bool:
    """Return whether at least two attempts have ended, and none of them with a result."""
    ended = cohort.attempts - (cohort.state is MessageState.IN_FLIGHT)
    return cohort.state in _ACTIVE and cohort.was_interrupted and not cohort.cause and ended >= 2


def worker_killed(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each consumer or task with a message whose worker has died more than once."""
    for tallies in _handlers(stats):
        if cohort := _first_tried(filter(_is_killer, tallies.cohorts)):
            summary = _("Workers keep dying while '%s' handles the same message.") % tallies.name
            advice = _(
                "Check the worker's log for a crash or an out-of-memory kill. Fix the handler, or discard"
                " the message. It becomes a dead letter after its last attempt."
            )
            if tallies.queue:
                advice = _(
                    "Check the worker's log for a crash or an out-of-memory kill, and fix the handler."
                    " The message becomes a dead letter after its last attempt."
                )
            yield _problem("worker_killed", Level.ERROR, tallies, cohort, summary, advice)


def call_interrupted(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each durable task with a call whose worker has died, and that no keeper has settled."""
    for tallies in _handlers(stats):
        due = (it for it in tallies.cohorts if it.state is MessageState.READY and not it.is_claimed)
        found = [it for it in due if it.was_interrupted]
        if tallies.is_durable and (cohort := _first_tried(found)):
            count = _count(tallies, found)
            summary = ngettext(
                "%(number)s call of '%(name)s' has lost its worker while it was running.",
                "%(number)s calls of '%(name)s' have lost their worker while they were running.",
                count.number,
            ) % {"name": tallies.name, "number": count}
            advice = _(
                "Another worker usually repeats such a call or makes it a dead letter within half a minute."
                " If that does not happen, start a worker that has the task and its keys."
            )
            yield _problem("call_interrupted", Level.WARNING, tallies, cohort, summary, advice)


def _has_failed(cohort: Cohort) -> bool:
    """Return whether the last attempt of these unfinished deliveries has failed."""
    is_waiting = cohort.cause in (Cause.HANDLER_POSTPONED, Cause.SERVICE_DOWN)
    if cohort.is_unknown or is_waiting or _is_killer(cohort):
        return False
    if cohort.state is MessageState.IN_FLIGHT:
        # A requeued delivery keeps its cause, but not its attempts.
        return bool(cohort.cause) and cohort.attempts > 1
    if cohort.state is MessageState.READY:
        return bool(cohort.cause) and cohort.attempts > 0
    # The outage of a database or a key provider counts no attempt.
    return cohort.state is MessageState.RETRYING or (
        cohort.state is MessageState.SCHEDULED and bool(cohort.cause)
    )


def _succeeds(stats: Stats, tallies: Tallies, failed: list[Cohort]) -> bool:
    """Return whether the handler has succeeded within the last minute, or since its last failure."""
    within = max(min(each.since_last_attempt for each in failed), _RECENTLY)
    handled = (each for each in tallies.cohorts if each.state is MessageState.HANDLED)
    if any(each.since_last_attempt < within for each in handled):
        return True
    # Only the latest done deliveries were read, and they may all belong to busier consumers.
    # On a broker, no done messages are known, and the rates of all tasks are counted together.
    name = tallies.consumer if tallies.queue else tallies.name
    own = (e for e in stats.flow if (e.kind, e.name, e.queue) == (CONSUMER, name, tallies.queue))
    return any(each.handled_per_minute for each in own)


def _without_success(stats: Stats, tallies: Tallies) -> list[Cohort]:
    """Return the failed cohorts, if they have had many attempts and nothing has succeeded since."""
    failed = list(filter(_has_failed, tallies.cohorts))
    if tallies.is_durable:  # The task has asked for these retries itself.
        failed = [each for each in failed if each.cause != Cause.RAISED]
    attempts = sum(
        each.number * max(each.attempts - (each.state is MessageState.IN_FLIGHT), 1)
        for each in failed
    )
    return [] if attempts < MANY_ATTEMPTS or _succeeds(stats, tallies, failed) else failed


def _failing(stats: Stats, tallies: Tallies) -> Diagnosis | None:
    failed = list(filter(_has_failed, tallies.cohorts))
    if cohort := _first_tried(each for each in failed if each.cause in KEY_CAUSES):
        summary = _("'%(name)s' cannot decrypt messages, because it cannot get the right key.")
        summary %= {"name": tallies.name}
        advice = advice_for(cohort.cause)
        return _problem("missing_key", Level.ERROR, tallies, cohort, summary, advice)
    failed = _without_success(stats, tallies)
    count = _count(tallies, failed)
    if count.number <= 1:  # One message may be at fault itself, so retrying() reports it.
        return None
    cohort = max(failed, key=lambda each: each.number)
    summary = _(
        "'%(name)s' is failing: %(number)s messages wait for a retry, and none has been handled since."
    ) % {"name": tallies.name, "number": count}
    advice = advice_for(cohort.cause, tallies.consumer)
    return _problem("consumer_failing", Level.ERROR, tallies, cohort, summary, advice)


def failing(stats: Stats) -> Iterator[Diagnosis]:
    """Report each consumer or task that lacks a key, or has failed for several messages and not succeeded since."""
    return filter(None, (_failing(stats, tallies) for tallies in _handlers(stats)))


def retrying(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the messages that have failed for ``limits.lag`` or repeatedly, unless ``failing()`` does."""
    for tallies in _handlers(stats):
        failed = list(filter(_has_failed, tallies.cohorts))
        cohort = _first_tried(failed)
        if cohort is None or _failing(stats, tallies):
            continue
        if cohort.since_first_attempt > limits.lag or _without_success(stats, tallies):
            count = _count(tallies, failed)
            summary = ngettext(
                "%(number)s message for '%(name)s' has failed and is being tried again.",
                "%(number)s messages for '%(name)s' have failed and are being tried again.",
                count.number,
            ) % {"name": tallies.name, "number": count}
            advice = advice_for(cohort.cause, tallies.consumer)
            yield _problem("retrying", Level.WARNING, tallies, cohort, summary, advice)


def _blocked_for(stats: Stats, tallies: Tallies, cohort: Cohort) -> timedelta:
    """Return for how long later deliveries have waited for one of this cohort, at most."""
    if not cohort.is_blocking:
        return _NONE
    if tallies.run_by and not tallies.queue:  # The calls that wait may be those of another task.
        tallies = stats.tallies.get((CONSUMER, tallies.run_by), tallies)
    # The blocked deliveries of other consumers may have used up the limit of counting.
    uncounted = timedelta.max if "blocked" in tallies.capped else _NONE
    return min(max(cohort.since_first_attempt, cohort.age), tallies["blocked"].oldest or uncounted)


def handler_hangs(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each handler that runs for longer than ``limits.age`` and its time limit.

    If later messages of its aggregate wait for it, their waiting time decides instead.
    """
    for tallies in _handlers(stats):
        running = [each for each in tallies.cohorts if each.state is MessageState.IN_FLIGHT]
        if not running:
            continue
        cohort = max(running, key=lambda each: min(each.age, _blocked_for(stats, tallies, each)))
        waited = min(cohort.age, _blocked_for(stats, tallies, cohort))
        summary = _(
            "'%(name)s' has been handling one message for %(time)s, and later ones wait for it."
        )
        if waited <= limits.lag:
            cohort = max(running, key=lambda each: each.age)
            if cohort.age <= limits.age or cohort.age <= _time_limit(tallies):
                continue
            summary = _("'%(name)s' has been handling one message for %(time)s.")
        summary %= {"name": tallies.name, "time": in_words(cohort.age)}
        advice = _(
            "If it should not take this long, look for a database lock or a request without a timeout,"
            " and restart the worker. If the message should not be retried, stop its handler instead."
            " With a time limit, a handler is interrupted automatically. If its worker was killed, the message continues by"
            " itself shortly after its lease ends."
        )
        level = Level.ERROR if waited > limits.age else Level.WARNING
        if tallies.is_durable:  # As in Celery, a task may run for hours.
            level = Level.WARNING if waited > limits.lag else Level.INFO
            advice = _("If it should not take this long, stop it, and give the task a time_limit.")
        yield _problem("handler_hangs", level, tallies, cohort, summary, advice)


def _time_limit(tallies: Tallies) -> timedelta:
    own = declared.timeout if (declared := _declared(tallies)) else None
    if tallies.is_django_task:
        with suppress(Exception):  # This process may lack the task, or its module may be broken.
            own = task_kind(TASK_CONSUMER).timeout_of(tallies.name)
    return own or outbox_settings().consumers.timeout or _NONE


def consumer_blocked(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the messages that wait behind a failed, postponed or dead one of their aggregate.

    A wait above ``limits.lag`` is a warning, and one above ``limits.age`` is an error. While a consumer is
    at its limit, ``at_limit`` explains its postponed messages, which must not be discarded.
    """
    limited = {(each.kind, each.name) for each in stats.limited}
    for tallies in _handlers(stats):
        is_free = (tallies.kind, tallies.name) not in limited
        blockers = [
            each
            for each in tallies.cohorts
            if each.is_blocking
            and not each.is_unknown
            and (
                each.state is MessageState.DEAD
                or _has_failed(each)
                or (is_free and _is_postponed(each))
            )
        ]
        cohort = max(blockers, key=lambda each: _blocked_for(stats, tallies, each), default=None)
        if cohort is None or (waited := _blocked_for(stats, tallies, cohort)) <= limits.lag:
            continue
        summary = _(
            "Messages for '%(name)s' have waited for %(time)s behind an earlier one of their aggregate."
        ) % {"name": tallies.name, "time": in_words(waited)}
        if tallies.is_django_task:
            summary = _("Tasks have waited for %(time)s for a lock that '%(name)s' holds.")
            summary %= {"name": tallies.name, "time": in_words(waited)}
        advice = _("Retry or discard the earlier message. The others then follow.")
        if cohort.state is MessageState.DEAD:
            advice = _(
                "The earlier message is dead. Requeue or discard it. The others then follow."
            )
        elif tallies.queue:
            summary = _(
                "Messages for '%(name)s' have waited for %(time)s behind an earlier one of their partition."
            ) % {"name": tallies.name, "time": in_words(waited)}
            advice = _(
                "Fix what the earlier message waits for, or make the handler raise RejectMessage for it."
                " The others then follow."
            )
        level = Level.ERROR if waited > limits.age else Level.WARNING
        if _is_own_retry(tallies, cohort):
            level = Level.WARNING
        yield _problem("consumer_blocked", level, tallies, cohort, summary, advice)


def _is_own_retry(tallies: Tallies, cohort: Cohort) -> bool:
    """Return whether a durable task has asked for these retries, which it may do for as long as it likes."""
    is_asked_for = cohort.cause in (Cause.RAISED, Cause.HANDLER_POSTPONED) and cohort.attempts > 0
    return tallies.is_durable and cohort.state in _ACTIVE and is_asked_for


def _is_postponed(cohort: Cohort) -> bool:
    """Return whether the last attempt that ended was postponed, even if the next one is due or running."""
    return cohort.state in _ACTIVE and cohort.cause == Cause.HANDLER_POSTPONED


def postponed(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the messages that are still postponed more than ``limits.age`` after their first attempt."""
    for tallies in _handlers(stats):
        found = filter(_is_postponed, tallies.cohorts)
        cohort = _first_tried(each for each in found if not _is_own_retry(tallies, each))
        if cohort and cohort.since_first_attempt > limits.age:
            summary = _("A message for '%(name)s' has been postponed for %(time)s.")
            summary %= {"name": tallies.name, "time": in_words(cohort.since_first_attempt)}
            advice = _(
                "A postponed message uses no attempts, so it never becomes a dead letter. If the handler"
                " postpones it, fix the reason or discard the message. If it waits for another transaction,"
                " end the database session that holds the lock, which may be that of a lost worker."
            )
            if tallies.queue:
                advice = _(
                    "A postponed message uses no attempts, so it never becomes a dead letter. Fix what it"
                    " waits for, or make the handler raise RejectMessage for it."
                )
            yield _problem("postponed", Level.WARNING, tallies, cohort, summary, advice)
