"""Detect problems of the outbox, the relays and the brokers in the statistics."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from operator import attrgetter

from django.utils.module_loading import import_string
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.causes import STALL_CAUSES, UNROUTABLE_CAUSES, Cause
from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs.times import in_words, with_zone
from django_outbox.messages.routing import MAIL
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses import celery
from django_outbox.operations.diagnoses.absence import Absence, fate
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.backlog import broker_name
from django_outbox.operations.monitoring.blocking import total_waiting
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import PUBLISHER
from django_outbox.operations.monitoring.stats import RelaySeen, Stats
from django_outbox.parts import uses_celery
from django_outbox.publishers.base import InProcessPublisher

KEY_CAUSES = (Cause.MISSING_KEY, Cause.KEYS_UNREACHABLE)
BROKER_OUTAGES = ("broker_down", "broker_unreachable")
#: The causes with which a message can wait for a day although somebody needs it. A topic that nobody
#: reads is not among them, because that is often intended.
_WAITING_CAUSES = (*STALL_CAUSES, Cause.NO_DESTINATION, Cause.ACCESS_REFUSED)
#: The maximum number of topics that a summary names.
_TOPICS_NAMED = 3
#: The maximum number of dead letters whose waiting events the details list.
_LETTERS_NAMED = 5


def no_relay(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report that no relay is running, although a route or a ready message needs one.

    This is only information until a message has waited for ``limits.lag``, or a relay was killed.
    """
    ready, retrying = stats.counts[MessageState.READY], stats.counts[MessageState.RETRYING]
    if stats.relays_alive or not (outbox_settings().routes.are_relayed or ready.number):
        return
    waiting = Count(ready.number + retrying.number, ready.is_estimate or retrying.is_estimate)
    summary = _("No relay is running, and no message is waiting.")
    if waiting.number:
        summary = ngettext(
            "No relay is running, and %s message is waiting.",
            "No relay is running, and %s messages are waiting.",
            waiting.number,
        ) % str(waiting)
    last = next(iter(stats.relays), None)
    level = Level.WARNING if stats.relays_missing else Level.INFO
    advice = _("Start manage.py outbox_relay. No messages are lost.")
    details = fate(last) if last else ""
    if last and last.is_task:
        level = Level.WARNING
        advice = _(
            "The relay task has stopped running. Check that Celery beat and its broker are up, and"
            " that a worker reads the task's queue and has a free process. No messages are lost."
        )
        details = _("The task last ran at %s.") % with_zone(last.seen_at)
    elif last is None and uses_celery():
        advice = _(
            "Start manage.py outbox_relay, or run the relay task from Celery beat. No messages are lost."
        )
    if celery.wakes_workers():
        summary, advice = celery.why_no_relay(stats)
        if waiting.number:
            backlog = ngettext("%s message is waiting.", "%s messages are waiting.", waiting.number)
            summary += " " + backlog % str(waiting)
        level = Level.WARNING if celery.expects_ticks(stats) else level
    if Absence(stats.oldest_due or timedelta(0), last, stats.taken_at).is_outage(limits):
        level = Level.ERROR
    yield Diagnosis("no_relay", level, "", summary, advice, _relays(), details)


def relay_missing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the relays that have disappeared while others are still running."""
    missing = stats.relays_missing
    if not (missing and stats.relays_alive):
        return
    summary = ngettext(
        "%d relay has disappeared without shutting down.",
        "%d relays have disappeared without shutting down.",
        len(missing),
    )
    advice = _(
        "Other relays are still running, and they send the unfinished messages when their leases expire."
        " Start manage.py outbox_relay to replace the missing ones."
    )
    details = " ".join(last_seen(each.name, with_zone(each.seen_at)) for each in missing)
    yield Diagnosis(
        "relay_missing", Level.WARNING, "", summary % len(missing), advice, _relays(), details
    )


def last_seen(name: str, time: str) -> str:
    """Return a sentence that says when the named process was last seen."""
    return _("%(name)s was last seen at %(time)s.") % {"name": name, "time": time}


def broker_down(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each broker for which a relay has opened its circuit breaker."""
    for alias in stats.broker_down:
        if outage := outage_of_publisher(alias, stats.relays):
            yield outage


def outage_of_publisher(alias: str, relays: Sequence[RelaySeen]) -> Diagnosis | None:
    """Return the problem ``broker_down`` of a publisher, or None if no running relay reports it."""
    seen = [r for r in relays if r.is_alive and alias in r.open_breakers]
    if not seen:
        return None
    reason = next((r.open_breakers[alias] for r in seen if r.open_breakers[alias]), "")
    since = min((r.open_since[alias] for r in seen if alias in r.open_since), default=None)
    if since is not None:
        reason = _("Since %(time)s: %(reason)s") % {"time": with_zone(since), "reason": reason}
    summary, check = _without_broker(alias) or (
        _("The broker of '%s' is not accepting messages."),
        _("Check the broker, its resource alarms and your credentials."),
    )
    advice = _(
        "You do not need to requeue anything: no attempts are counted, and the relays resume"
        " automatically."
    )
    return Diagnosis(
        "broker_down", Level.ERROR, alias, summary % alias, f"{check} {advice}", _relays(), reason
    )


def has_broker(alias: str) -> bool:
    """Return False for a mailer, and for a publisher that works inside the relay."""
    return _without_broker(alias) is None


def _without_broker(alias: str) -> tuple[str, str] | None:
    """Return a summary and advice for the outage of a publisher that has no broker, or else None."""
    if alias.startswith(f"{MAIL}."):
        return (
            _("The mail server of '%s' is not accepting mail."),
            _("Check the mail server, your credentials and your quota."),
        )
    with suppress(KeyError, ImportError):  # The relay may have other settings than this process.
        backend = import_string(outbox_settings().publishers[alias].backend)
        if isinstance(backend, type) and issubclass(backend, InProcessPublisher):
            return (
                _("The publisher '%s' is not accepting messages."),
                _("Check the relay's log for the reason."),
            )
    return None


def broker_unreachable(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each broker that failed a relay's periodic check or did not answer this process.

    Brokers that ``broker_down()`` reports are left out.
    """
    for alias, problem in stats.broker_problems.items():
        if not problem or alias in stats.broker_down:
            continue
        probed = [each.probes[alias] for each in stats.relays_alive if alias in each.probes]
        if probed and not any(probed):
            level = Level.WARNING
            summary = _("The broker of '%s' did not report its queues, so their state is unknown.")
            advice = _(
                "The relays reached it at their last check. Check that this host can reach it."
            )
        else:
            level = Level.ERROR
            summary = _("The broker of '%s' is unreachable.")
            advice = _(
                "Check the broker and your credentials. New messages wait in the outbox until it is back."
            )
            summary, advice = _without_broker(alias) or (summary, advice)
        if name := broker_name(alias):
            summary = _("The broker of the %s queues is unreachable.")
            advice = _("Check the broker, your credentials, and that this host can reach it.")
        summary %= name or alias
        yield Diagnosis("broker_unreachable", level, alias, summary, advice, _relays(), problem)


def missing_key(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report that outbox messages have failed because an encryption key is unavailable.

    Only one diagnosis is yielded, even if there are several different errors of this kind.
    """
    for group in stats.failures:
        if group.cause in KEY_CAUSES:
            button = Button(
                _("View these messages"), selection=Selection(state=group.state, error=group.error)
            )
            summary = _("Messages cannot be decrypted, because the right key is not available.")
            advice = advice_for(group.cause)
            yield Diagnosis("missing_key", Level.ERROR, "", summary, advice, button, group.text)
            return


def dead(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the dead messages in the outbox, if there are more than ``limits.dead``.

    Nothing is reported if that limit is None.
    """
    count = stats.counts[MessageState.DEAD]
    if limits.dead is not None and count.number > limits.dead:
        summary = ngettext(
            "%s dead message needs attention.", "%s dead messages need attention.", count.number
        )
        advice = _("Fix the cause, then requeue or discard the messages.")
        causes = {each.cause for each in stats.failures if each.state is MessageState.DEAD}
        if len(causes) == 1 and causes.issubset(UNROUTABLE_CAUSES):
            advice = advice_in_outbox(causes.pop())
        button = _of_state(MessageState.DEAD, _("Requeue or discard"))
        problem = Diagnosis("dead", Level.ERROR, "", summary % count, advice, button)
        problem = with_waiting_events(problem, stats, "")
        yield _with_unroutable_topics(problem, stats, MessageState.DEAD)


def with_waiting_events(problem: Diagnosis, stats: Stats, queue: str) -> Diagnosis:
    """Add how many events wait for the dead letters of this ``BlockingLetter.queue``, and for each of them."""
    letters = [each for each in stats.blocking_letters if each.queue == queue]
    if not letters:
        return problem
    total = total_waiting(letters)
    summary = ngettext("%s later event is waiting.", "%s later events are waiting.", total.number)
    counts = ", ".join(
        _("%(number)s for %(id)s (%(topic)s)")
        % {"number": f"{each.waiting:,}", "id": each.message_id, "topic": each.topic}
        for each in letters[:_LETTERS_NAMED]
    )
    if len(letters) > _LETTERS_NAMED:
        counts = _("%s, and others") % counts
    details = _("Waiting events: %s.") % counts
    return replace(
        problem,
        summary=f"{problem.summary} {summary % total}",
        details=f"{problem.details} {details}".lstrip(),
    )


def calls_unresolved(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the external requests whose outcome is unknown.

    This is an error if the oldest has been unknown for longer than ``limits.age``, or else a
    warning.
    """
    count, oldest = stats.calls.count, stats.calls.oldest
    if oldest is None:
        return
    summary = ngettext(
        "%(number)s call to another system has had an unknown outcome for %(time)s.",
        "%(number)s calls to other systems have no known outcome, the oldest for %(time)s.",
        count.number,
    )
    advice = _(
        "If a call has a look_up function and its message still waits, you need not do anything, because"
        " a later attempt resolves it. Any other call may have taken effect. Check the other system, and"
        " record the outcome in the admin or with outbox_calls. Requeue or replay the message only if the"
        " call is still wanted, because that makes the call if it has not been made. If it is no longer"
        " wanted but took effect, undo it."
    )
    yield Diagnosis(
        "calls_unresolved",
        Level.ERROR if oldest > limits.age else Level.WARNING,
        "",
        summary % {"number": count, "time": in_words(oldest)},
        advice,
        Button(_("View these calls"), "django_outbox.externalcall"),
    )


def too_old(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report an error if the oldest due message has been due for longer than ``limits.age``.

    A message that is postponed is never due for long, so ``_stalled()`` goes by its age instead.
    """
    if stats.oldest_due is None or stats.oldest_due <= limits.age:
        yield from _stalled(stats, limits)
        return
    times = {"time": in_words(stats.oldest_due), "limit": in_words(limits.age)}
    summary = _("A message has been due for %(time)s, and the limit is %(limit)s.") % times
    advice, button = "", _of_state(MessageState.READY, _("View the waiting messages"))
    if stats.oldest_blocked_by is not None:
        advice = _("It waits behind a message that failed. Requeue or discard that message.")
        if stats.oldest_blocked_cause in STALL_CAUSES:
            advice = advice_for(stats.oldest_blocked_cause)
        button = Button(
            _("View the failed message"), view="change", args=(stats.oldest_blocked_by,)
        )
    elif stats.relays_alive and not stats.broker_down:
        advice = _(
            "The relays do not keep up, or none of them publishes its topic. Check their option"
            " --topics, and otherwise start more relays."
        )
        advice = celery.advice_if_ticks_are_rare(limits.age) or advice
    yield Diagnosis("too_old", Level.ERROR, "", summary, advice, button)


def is_routed(publisher: str) -> bool:
    """Return whether a route still names this publisher, so that relays send its deliveries."""
    return publisher in outbox_settings().routes.publishers


def waits_for_relay(delay: Diagnosis, stats: Stats) -> bool:
    """Return whether the diagnosis is about due messages that a working relay would have sent."""
    if delay.code == "consumer_behind" and not delay.consumer:
        return (PUBLISHER, delay.subject) in stats.tallies and is_routed(delay.subject)
    # A message that the broker keeps refusing has the broker's error as its details.
    is_due = delay.code == "too_old" and not (delay.subject or delay.details)
    return is_due and stats.oldest_blocked_by is None


def _stalled(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the oldest message that the broker keeps refusing, if its age exceeds ``limits.age``."""
    groups = [
        each
        for each in stats.failures
        if each.state is MessageState.RETRYING
        and (each.cause in _WAITING_CAUSES or _misses_its_queue(each.cause, each.topic))
    ]
    group = min(groups, key=attrgetter("oldest"), default=None)
    if group is None or (age := stats.taken_at - group.oldest) <= limits.age:
        return
    summary = _("The broker does not accept a message of '%(topic)s' that is %(time)s old.")
    summary %= {"topic": group.topic, "time": in_words(age)}
    selection = Selection(state=group.state, error=group.error)
    button = Button(_("View these messages"), selection=selection)
    advice = advice_for(group.cause)
    yield Diagnosis("too_old", Level.ERROR, "", summary, advice, button, group.text)


def _misses_its_queue(cause: str, topic: str) -> bool:
    """Return whether the broker has returned a topic for which ``SEND_TO`` names a queue."""
    settings = outbox_settings()
    queues = settings.celery.send_to
    return cause == Cause.RETURNED and any(settings.routes.leads_to(topic, it) for it in queues)


def retrying(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the messages that wait for another attempt to publish them."""
    count = stats.counts[MessageState.RETRYING]
    if count.number:
        summary = ngettext(
            "%s message has failed and is being tried again.",
            "%s messages have failed and are being tried again.",
            count.number,
        )
        button = _of_state(MessageState.RETRYING, _("View the errors"))
        advice = _outage_advice(stats)
        problem = Diagnosis("retrying", Level.WARNING, "", summary % count, advice, button)
        yield _with_unroutable_topics(problem, stats, MessageState.RETRYING)


def _with_unroutable_topics(problem: Diagnosis, stats: Stats, state: MessageState) -> Diagnosis:
    """Begin the summary with the topics whose messages are in this state because nobody receives them."""
    sentences: dict[str, str] = {
        Cause.UNHANDLED: _("No consumer handles %s."),
        Cause.RETURNED: _("No queue is bound to %s."),
        Cause.NO_ROUTE: _("No route matches %s."),
        Cause.WAITS_FOR_EARLIER: _("Events of %s wait for earlier ones of their aggregates."),
    }
    groups = [each for each in stats.failures if each.state is state and each.cause in sentences]
    if not groups:
        return problem
    cause = min(groups, key=lambda each: each.cause == Cause.WAITS_FOR_EARLIER).cause
    topics = list(dict.fromkeys(f"'{each.topic}'" for each in groups if each.cause == cause))
    named = ", ".join(topics[:_TOPICS_NAMED])
    if len(topics) > _TOPICS_NAMED:
        named = _("%s and other topics") % named
    summary = f"{sentences[cause] % named} {problem.summary}"
    return replace(problem, summary=summary, advice=problem.advice or advice_in_outbox(cause))


def advice_in_outbox(cause: str) -> str:
    """Return the advice for messages that have failed in the outbox, and not at a consumer."""
    if cause != Cause.UNHANDLED:
        return advice_for(cause)
    advice = _(
        "Add the topic to a consumer and run migrate. If nobody needs the messages, set the publisher's"
        " option WITHOUT_CONSUMER to 'confirm'. Pending messages then continue automatically. Dead"
        " messages must be requeued."
    )
    # The last queue may have left SEND_TO.
    if outbox_settings().celery.send_to or celery.wakes_workers():
        first = _(
            "If the topic is meant for another service, list it under that service's queue in"
            " OUTBOX['CELERY']['SEND_TO'], and restart the relays and workers. Otherwise: %s"
        )
        advice = first % advice
    return advice


def blocked(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report messages that wait for an earlier one of their aggregate, if any message has failed.

    Without a failure, such a wait is short and normal.
    """
    count = stats.counts[MessageState.BLOCKED]
    failed = stats.counts[MessageState.RETRYING].number or stats.counts[MessageState.DEAD].number
    if count.number and failed:
        summary = ngettext(
            "%s message waits for an earlier one of its aggregate.",
            "%s messages wait for an earlier one of their aggregate.",
            count.number,
        )
        advice = _outage_advice(stats) or _(
            "Requeue or discard the earliest message of the aggregate. The others then follow."
        )
        button = _of_state(MessageState.BLOCKED, _("View the blocked messages"))
        yield Diagnosis("blocked", Level.WARNING, "", summary % count, advice, button)


def _outage_advice(stats: Stats) -> str:
    """Return the advice to wait if messages are retrying because a queue or partition is down, or ""."""
    causes = {each.cause for each in stats.failures if each.state is MessageState.RETRYING}
    stall = next((each for each in STALL_CAUSES if each in causes), None)
    if stall is None:
        return ""
    advice = advice_for(stall)
    others = _("Messages that failed for other reasons have their own advice.")
    return f"{advice} {others}" if len(causes) > 1 else advice


def _of_state(state: MessageState, label: str) -> Button:
    return Button(label, selection=Selection(state=state))


def _relays() -> Button:
    return Button(_("View the relays"), "django_outbox.relayprocess")
