"""Prepare, for the admin's pages, a message's failures and its outcome at each publisher, consumer
and webhook endpoint.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from django.http import HttpRequest
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.confirming import AdminAction
from django_outbox.admin.deliveries import Blocker, actions_on, blockers, may_stop
from django_outbox.admin.delivery_actions import action_for
from django_outbox.admin.links import Links
from django_outbox.admin.steps import KINDS
from django_outbox.causes import Cause
from django_outbox.consumers.failures import failures_of, traceback_in
from django_outbox.consumers.registry import all_consumers
from django_outbox.deliveries.recovery.rules import allows
from django_outbox.deliveries.recovery.stages import Work
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import MalformedMessage
from django_outbox.foundation.logs.names import shown_name
from django_outbox.models import DeadLetterStatus, OutboxMessage, StoredFailure
from django_outbox.operations.advice import advice_for
from django_outbox.operations.dead_letters.reading import outline
from django_outbox.operations.diagnoses import Button
from django_outbox.operations.messages.states import MessageState, listed_state
from django_outbox.operations.messages.story import Receiver, Story
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.stopping import outcome_of
from django_outbox.tenants import bound_to_outbox
from django_outbox.transports.dead_letters import DeadLetter

_KINDS = {
    "publisher": gettext_lazy("Publisher"),
    "consumer": gettext_lazy("Consumer"),
    TASK: gettext_lazy("Task"),
    "webhook": gettext_lazy("Webhook endpoint"),
    "unhandled": gettext_lazy("No consumer, from the queue"),
}
#: The states that can explain why a message is not finished, starting with the most urgent.
_CAUSES = (
    MessageState.DEAD,
    MessageState.RETRYING,
    MessageState.SCHEDULED,
    MessageState.BLOCKED,
    MessageState.PAUSED,
    MessageState.UNHANDLED,
    MessageState.IN_FLIGHT,
    MessageState.READY,
    MessageState.WAITING,
    MessageState.STOPPED,
    MessageState.EXPIRED,
    MessageState.DISCARDED,
    MessageState.EXPECTED,
)
#: The most consumers that are shown above the payload.
_ABOVE = 4


@dataclass(frozen=True, slots=True)
class ShownFailure:
    """A handler's stored failure as the admin shows it, with its traceback if the user has revealed
    it.
    """

    row: StoredFailure
    traceback: str = ""
    problem: str = ""
    """Why the traceback cannot be decrypted, or an empty string."""


@dataclass(frozen=True, slots=True)
class ShownReceiver:
    """One row in the admin's table of a message's publishers, consumers and webhook endpoints."""

    receiver: Receiver
    kind: str
    name: str
    url: str
    """The URL of the admin page of the consumer, task or webhook endpoint, or an empty string."""
    reason: str
    advice: str
    failure: ShownFailure | None
    blocker: Blocker | None
    listed_as: str
    """The list on the consumer's page that contains the delivery, or an empty string."""
    actions: list[AdminAction]
    can_stop: bool
    stopping: str
    """The outcome of an operator's request to stop the handler, or an empty string."""


def shown_failure(row: StoredFailure, *, revealed: bool) -> ShownFailure:
    """Prepare a handler's stored failure for display, and decrypt its traceback if ``revealed`` is
    true.

    If decryption fails, the result has the reason in ``problem``. The caller must check the user's
    permission.
    """
    __traceback_hide__ = True
    try:
        return ShownFailure(row, traceback_in(row) if revealed else "")
    except EncryptionError as error:
        # The error is safe to show: it names the keyring and the key.
        return ShownFailure(row, problem=str(error))


def failures_of_letters(letters: Iterable[DeadLetter], *, revealed: bool) -> list[ShownFailure]:
    """Return the stored exceptions that handlers have raised for these dead letters, prepared for
    display.

    The dead letters must have been loaded with their bodies. Malformed ones are skipped. Tracebacks
    are included only if ``revealed`` is true.
    """
    rows: dict[int, StoredFailure] = {}
    for letter in letters:
        with suppress(MalformedMessage, ValueError, RecursionError), bound_to_outbox():
            rows |= {row.pk: row for row in failures_of(outline(letter))}
    return [shown_failure(row, revealed=revealed) for row in rows.values() if row.exception]


def story_context(
    admin: MessagesAdmin,
    request: HttpRequest,
    message: OutboxMessage,
    story: Story,
    *,
    revealed: bool,
) -> dict[str, Any]:
    """Return the template context that shows a message's state at each publisher, consumer and
    webhook endpoint.

    ``story`` has these states and the message's dead letters. Tracebacks are included only if
    ``revealed`` is true.
    """
    links = Links(admin.admin_site, request)
    blocking = blockers(links, [each.delivery for each in story.receivers if each.delivery])
    shown = [each for each in story.receivers if not _is_default_publisher(each)]
    lines = [_shown(admin, links, message, each, blocking, revealed=revealed) for each in shown]
    lines.sort(key=_urgency)
    causes = [each for each in lines if _urgency(each) < len(_CAUSES)][:_ABOVE]
    letters = [
        (queue, row, links.page("dead_letters", queue=queue, id=row.message_id))
        for queue, row in story.dead_letters
    ]
    # A single consumer has its own button.
    has_several = sum(each.receiver.delivery is not None for each in lines) > 1
    can_discard = any(it.is_dangerous for each in lines for it in each.actions)
    return {
        "receivers": lines,
        "can_discard_for_all": has_several and can_discard,
        "causes": causes,
        "other_receivers": lines[len(causes) :],
        "has_more_receivers": story.is_cut,
        "has_unknown": any(each.state == MessageState.UNKNOWN for each in story.receivers),
        "has_consumers": any(each.kind == "consumer" for each in story.receivers),
        "dead_letters": letters,
        "open_letters": [each for each in letters if each[1].status == DeadLetterStatus.DEAD],
        "ended_letters": [each for each in letters if each[1].status != DeadLetterStatus.DEAD],
        "has_traceback": any(each.failure and each.failure.row.traceback for each in lines),
    }


def _has_own_state(receiver: Receiver) -> bool:
    """Return whether more is known of the receiver than the outbox row says."""
    if receiver.delivery or receiver.failure:
        return True
    is_implied = receiver.state in (MessageState.WAITING, MessageState.PAUSED)
    return receiver.kind != "publisher" and not is_implied


def _is_default_publisher(receiver: Receiver) -> bool:
    is_default = (receiver.kind, receiver.name) == ("publisher", "default")
    return is_default and not _has_own_state(receiver)


def _urgency(line: ShownReceiver) -> int:
    """Return the position of the line's state in ``_CAUSES``, or the end if it explains nothing."""
    receiver = line.receiver
    if receiver.state in _CAUSES and _has_own_state(receiver):
        return _CAUSES.index(receiver.state)
    return len(_CAUSES)


def name_of(receiver: Receiver) -> str:
    """Return the display name of a publisher, consumer or webhook endpoint."""
    if receiver.kind == "webhook":
        return _("endpoint %(id)s") % {"id": receiver.destination}
    return shown_name(receiver.name) or _("(no consumer)")


def _shown(
    admin: MessagesAdmin,
    links: Links,
    message: OutboxMessage,
    receiver: Receiver,
    blocking: Mapping[int, Blocker],
    *,
    revealed: bool,
) -> ShownReceiver:
    kind, name, row, delivery = (
        receiver.kind,
        name_of(receiver),
        receiver.failure,
        receiver.delivery,
    )
    if receiver.runs_tasks and task_of(message.topic):
        kind, name = TASK, task_of(message.topic)
    url, state = "", ""
    if kind == "webhook":
        page = Button("", "django_outbox_webhooks.endpoint", "change", (receiver.destination,))
        url = links.button(page)
    elif delivery is not None and kind in KINDS:
        state = listed_state(delivery).delivery_name
        url = links.consumer(kind, name)
    elif kind == TASK or (kind == "consumer" and any(it.name == name for it in all_consumers())):
        url = links.consumer(kind, name)
    failure = shown_failure(row, revealed=revealed) if row and row.exception else None
    is_failing = receiver.state in (MessageState.RETRYING, MessageState.DEAD)
    # The advice for an ordinary exception only says where to find its traceback.
    is_plain = failure is not None and receiver.cause == Cause.RAISED
    repeats = failure is not None and receiver.reason == failure.row.exception
    offered = [action_for(each, state) for each in actions_on(admin, links.request, state)]
    work = Work(message, delivery, message.clock)  # type: ignore[attr-defined]  # annotated
    return ShownReceiver(
        receiver,
        str(_KINDS.get(kind, kind)),
        name,
        url,
        "" if repeats or receiver.is_done else receiver.reason,
        str(advice_for(receiver.cause, receiver.name)) if is_failing and not is_plain else "",
        failure,
        blocking.get(delivery.pk) if delivery else None,
        state,
        [each for each in offered if allows(each.action.verb, work)],
        may_stop(admin, links.request, kind, state),
        outcome_of(delivery).meaning if delivery and delivery.stop_requested_at else "",
    )
