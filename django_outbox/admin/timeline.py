"""The timeline of one message, from its columns, its outcomes and the records of operators' actions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.admin.audit import entries_of
from django_outbox.admin.story import name_of
from django_outbox.foundation.logs.times import in_words
from django_outbox.messages.routing import TASK_CONSUMERS, Kind
from django_outbox.models import OutboxMessage
from django_outbox.operations.audit import entries as audit_entries
from django_outbox.operations.audit import user_name
from django_outbox.operations.audit_trail import ATTEMPTED, FORCED, REDELIVERED, RESENT, changes_of
from django_outbox.operations.messages.states import MessageState, is_postponed, state_of
from django_outbox.operations.messages.story import Receiver, as_received
from django_outbox.operations.messages.task_names import task_of


@dataclass(frozen=True, slots=True)
class TimelineEntry:
    """One past or upcoming step in the timeline of a message."""

    at: datetime | None
    title: str
    detail: str = ""
    kind: str = ""
    """The style of the entry: ``good``, ``bad``, ``person`` or an empty string."""


def timeline(message: OutboxMessage, receivers: Sequence[Receiver]) -> list[TimelineEntry]:
    """Return a message's timeline: past events by time, then its attempts, then its current state.

    ``message`` must come from ``with_state()``. ``receivers`` are its outcomes at publishers, consumers
    and webhook endpoints. The attempts are one summary entry, which a published message does not get.
    """
    clock: datetime = message.clock  # type: ignore[attr-defined]  # annotated
    past = [*_origin(message), *operations_on(message)]
    if message.kind == Kind.DEBEZIUM:
        detail = _(
            "Debezium publishes the message when it reaches this point in the database's log"
        )
        past.append(TimelineEntry(message.published_at, _("For Debezium"), detail))
    elif message.published_at is not None and message.kind != Kind.RECEIVED and message.replayed_at:
        # A replay overwrites the first time, and its discard stores the time of the replay instead.
        if message.published_at != message.replayed_at:
            past.append(TimelineEntry(message.published_at, _("Published again"), kind="good"))
    elif message.published_at is not None and message.kind != Kind.RECEIVED:
        waited = in_words(message.published_at - message.created_at)
        detail = _("%(time)s after it was enqueued") % {"time": waited}
        if message.kind == Kind.DURABLE_TASK:
            past.append(TimelineEntry(message.published_at, _("Ready for a worker"), detail))
        else:
            past.append(TimelineEntry(message.published_at, _("Published"), detail, "good"))
    past += _at_receivers(receivers, task_of(message.topic))
    past.sort(key=lambda event: event.at or clock)
    return [*past, *_attempts(message), *_present_state(message, clock)]


def _origin(message: OutboxMessage) -> Iterator[TimelineEntry]:
    if message.kind == Kind.RECEIVED:
        detail = _("from %s") % message.source if message.source else ""
        yield TimelineEntry(message.created_at, _("Received"), detail)
    else:
        detail = _("committed with its business transaction")
        yield TimelineEntry(message.created_at, _("Enqueued"), detail)


def operations_on(message: OutboxMessage) -> list[TimelineEntry]:
    """Return what operators have done with the message in the admin or with a command, oldest first."""
    found = [*_in_admin_log(message), *_in_audit_log(message)]
    return sorted(found, key=lambda each: each.at or message.created_at)


def _in_admin_log(message: OutboxMessage) -> Iterator[TimelineEntry]:
    for entry in reversed(entries_of(message)):
        by = _("by %(user)s") % {"user": user_name(entry.user)}
        yield TimelineEntry(entry.action_time, entry.get_change_message(), by, "person")


def _in_audit_log(message: OutboxMessage) -> Iterator[TimelineEntry]:
    titles = {
        "requeue": _("Requeue"),
        "discard": _("Discard"),
        "restore": _("Restore"),
        "replay": _("Forced replay"),
        FORCED: _("Forced replay"),
        ATTEMPTED: _("Attempted requeue"),
        RESENT: _("Replay"),
        REDELIVERED: _("Replay"),
    }
    for change, entry in changes_of({message.message_id, as_received(message).id}, audit_entries()):
        if "ids" in (entry.plan or {}):
            continue  # Django's admin log has an entry for each outbox message that was ticked.
        title = titles.get(change.change, change.change)
        title += f" ({change.place})" if change.place not in ("", *TASK_CONSUMERS) else ""
        title += f": {entry.reason}" if entry.reason else ""
        by = (
            _("by %(user)s, as one of %(number)s messages") if entry.count > 1 else _("by %(user)s")
        )
        by %= {"user": entry.actor, "number": f"{entry.count:,}"}
        yield TimelineEntry(change.changed_at, title, by, "person")


def _at_receivers(receivers: Sequence[Receiver], task: str) -> Iterator[TimelineEntry]:
    for each in receivers:
        if each.kind == "publisher" and each.destination is None:
            continue  # It has the state of the message itself.
        name = task if task and each.runs_tasks else name_of(each)
        failure = each.failure
        has_failed = each.state in (MessageState.DEAD, MessageState.EXPECTED)
        if failure is not None and failure.exception and each.state != MessageState.DEAD:
            title = _("Failed: %(name)s") % {"name": name}
            yield TimelineEntry(failure.failed_at, title, failure.exception, "bad")
        if each.at is not None and (each.is_done or has_failed):
            label = _("failed") if each.state == MessageState.DEAD else str(each.state.label)
            title = f"{capfirst(label)}: {name}"
            yield TimelineEntry(each.at, title, kind="bad" if has_failed else "good")
        if each.succeeded_at is not None:
            yield TimelineEntry(each.succeeded_at, _success_at(each, name), kind="good")
        if each.skipped_at is not None:
            detail = _("the inbox had recorded the message, so the handler did not run again")
            yield TimelineEntry(each.skipped_at, _("Skipped: %(name)s") % {"name": name}, detail)


def _success_at(receiver: Receiver, name: str) -> str:
    state = MessageState.HANDLED if receiver.kind == "consumer" else MessageState.PUBLISHED
    return f"{capfirst(str(state.label))}: {name}"


def _attempts(message: OutboxMessage) -> Iterator[TimelineEntry]:
    # A requeue of a dead message resets the count, so attempts before that are not included.
    if message.attempts and message.published_at is None:
        title = ngettext("%d attempt", "%d attempts", message.attempts) % message.attempts
        by = _("the last one by %s") % message.leased_by if message.leased_by else ""
        yield TimelineEntry(None, title, by, "bad" if message.last_error else "")


def _present_state(message: OutboxMessage, clock: datetime) -> Iterator[TimelineEntry]:
    due = message.available_at
    match state_of(message):
        case MessageState.IN_FLIGHT:
            left = in_words((message.lease_expires_at or clock) - clock)
            detail = _("%(relay)s is publishing it, and the lease expires in %(time)s") % {
                "relay": message.leased_by or "?",
                "time": left,
            }
            yield TimelineEntry(message.lease_expires_at, _("In flight"), detail)
        case MessageState.DISCARDED:
            yield TimelineEntry(
                due if due <= clock else None, _("Discarded"), _("it will not be sent"), "bad"
            )
        case MessageState.BLOCKED:
            yield TimelineEntry(
                due, _("Blocked"), _("waits for an earlier message of its aggregate"), "bad"
            )
        case MessageState.PAUSED:
            detail = _("its topic is paused, or that of an earlier message of its aggregate")
            yield TimelineEntry(None, _("Paused"), detail)
        case MessageState.OTHER_KIND:
            detail = _("this project's relays do not publish messages of the kind “%(kind)s”") % {
                "kind": message.kind
            }
            yield TimelineEntry(due, _("Other kind"), detail)
        case MessageState.SCHEDULED:
            title = _("Next attempt") if is_postponed(message) else _("Scheduled")
            yield TimelineEntry(due, title, _("in %(time)s") % {"time": in_words(due - clock)})
        case MessageState.RETRYING if due > clock:
            detail = _("in %(time)s") % {"time": in_words(due - clock)}
            yield TimelineEntry(due, _("Next attempt"), detail)
        case MessageState.READY | MessageState.RETRYING:
            detail = _("for %(time)s") % {"time": in_words(clock - due)}
            yield TimelineEntry(due, _("Due"), detail)
