"""The public ``stop()`` function, which ends a running task or consumer on the database transport.

The operator only stores a request. The worker interrupts the handler and records the end, because
only it knows that the handler will not commit. See docs/decisions/leases.md.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum, auto
from time import monotonic, sleep
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import QuerySet
from django.utils import translation
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import CANCELLING_CAUSES, Cause
from django_outbox.consumers.inbox import inbox_alias, inbox_for, inbox_name
from django_outbox.consumers.registry import Mode, consumer_named
from django_outbox.databases import outbox_alias
from django_outbox.databases.errors import is_locked_file
from django_outbox.deliveries import conditions
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError, StopRefused
from django_outbox.messages.routing import Kind
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import Delivery, DestinationKind, OutboxMessage, Status
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.messages.story import as_received
from django_outbox.operations.selected.ids import full_id
from django_outbox.tenants import TENANT_HEADER, in_tenant_of, sharing_tenant, unscoped

__all__ = ["StopOutcome", "stop"]

#: The seconds for which ``stop()`` waits by default.
TIMEOUT = 10.0
#: The seconds between two readings of the delivery.
_INTERVAL = 0.1
_SQLITE: Final = (
    "SQLite is locked, probably by the handler's own transaction, so nothing was stopped. On"
    ' SQLite, only @non_atomic tasks and consumers with mode="seen" can be stopped.'
)


class StopOutcome(StrEnum):
    """What ``stop()`` has achieved. After any of these, the handler does not start again."""

    ROLLED_BACK = auto()
    """The handler was stopped, and its transaction was rolled back."""
    PARTLY_DONE = auto()
    """The handler was stopped, but it runs without a transaction, so its changes so far remain."""
    FINISHED = auto()
    """The handler had already succeeded."""
    NOT_STARTED = auto()
    """The handler had never started."""
    ALREADY_ENDED = auto()
    """The message was already dead or discarded, and was left as it is."""
    REQUESTED = auto()
    """The request is stored, but the worker has not yet reported that the handler has ended."""

    @property
    def meaning(self) -> str:
        """Return the outcome as a sentence in the current language."""
        return str(_MEANINGS[self])


_MEANINGS: Final = {
    StopOutcome.ROLLED_BACK: _(
        "It was stopped, and its transaction was rolled back. It will not be retried. Anything that"
        " it did outside that transaction, such as a request to another service, remains."
    ),
    StopOutcome.PARTLY_DONE: _(
        "It was stopped, and will not be retried. Its work may be partly done, because only a"
        " handler that runs in a transaction is rolled back."
    ),
    StopOutcome.FINISHED: _("It had already finished, so nothing was stopped or rolled back."),
    StopOutcome.NOT_STARTED: _("It was stopped before it had started, and will not run."),
    StopOutcome.ALREADY_ENDED: _("It was already dead or discarded, so nothing was stopped."),
    StopOutcome.REQUESTED: _(
        "Its worker was asked to stop it, but has not answered yet. It may still finish, but it will"
        " not be retried. If the worker is gone, it ends when its lease does."
    ),
}


def stop(
    message_id: UUID | str,
    *,
    by: str | Actor,
    reason: str = "",
    consumer: str | None = None,
    timeout: float = TIMEOUT,
) -> StopOutcome:
    """Interrupt a running task or consumer on the database transport, and never retry it.

    If the message waits for a worker or for a retry instead, it is discarded for that consumer.
    The call is recorded in the audit log. You can repeat it to learn the final outcome.

    Inside a transaction, the worker sees the request only after the commit, so this does not wait.

    :param message_id: The message's id, which is also the ``id`` of a task's result, or its short id.
    :param by: Who is stopping it, such as a user name.
    :param reason: Why. Other operators see it, so do not include personal data.
    :param consumer: The consumer's name. It is needed only if the message has several consumers,
        and not exactly one of them is running.
    :param timeout: The seconds to wait for the worker's answer.
    :returns: Whether the handler was rolled back, may be partly done, or had finished.
    :raises StopRefused: If the database transport does not have the message, or it is unclear which
        consumer is meant.
    """
    delivery = _delivery(message_id, consumer)
    store = store_for()
    actor = by if isinstance(by, Actor) else Actor(str(by))
    row = Delivery.objects.using(outbox_alias()).filter(pk=delivery.pk)
    which = f"consumer {delivery.destination.name}: {delivery.topic} {delivery.message_id}"
    deadline = monotonic() + (0 if store.database.is_in_transaction else timeout)
    try:
        with audited("deliveries.stop", which, by=actor, reason=reason) as entry:
            entry.count = store.request_stop(row)
            while (outcome := _look(row)) is StopOutcome.REQUESTED and monotonic() < deadline:
                sleep(_INTERVAL)
            with translation.override(None):
                entry.details = outcome.meaning
    except DatabaseError as error:
        if is_locked_file(error):
            raise StopRefused(_SQLITE) from error
        raise
    return outcome


def _look(row: QuerySet[Delivery]) -> StopOutcome:
    # The attempt may have failed by itself, or its worker may have died.
    store_for().end_stopped(row)
    delivery = row.select_related("destination").first()
    return StopOutcome.ALREADY_ENDED if delivery is None else outcome_of(delivery)


def _delivery(message_id: UUID | str, consumer: str | None) -> Delivery:
    try:
        wanted = full_id(message_id)
    except OutboxError as error:
        raise StopRefused(str(error)) from None
    alias = outbox_alias()
    tenant = sharing_tenant(OutboxMessage)
    messages = OutboxMessage.objects.using(alias)
    if not messages.filter(message_id=wanted).exists():  # Celery has its own id for a durable call.
        calls = messages.filter(kind=Kind.DURABLE_TASK, correlation_id=str(wanted))
        calls = calls.order_by("-id").only("message_id")
        latest = calls.filter(status=Status.PUBLISHED).first() or calls.first()
        wanted = latest.message_id if latest else wanted
    headers = messages.filter(message_id=wanted).values_list("headers")
    if not any(tenant is None or each.get(TENANT_HEADER) == tenant for (each,) in headers):
        raise StopRefused(f"The outbox has no message {wanted}.")
    rows = Delivery.objects.using(alias).select_related("destination")
    rows = rows.filter(message_id=wanted, destination__kind=DestinationKind.CONSUMER)
    found = list(rows) if has_deliveries(alias) else []
    if not found:
        raise StopRefused(
            f"No consumer has received the message {wanted} through the database transport, and"
            " other handlers cannot be stopped. If it is still in the outbox, cancel or discard it."
        )
    names = ", ".join(sorted(each.destination.name for each in found))
    if consumer is not None:
        found = [each for each in found if each.destination.name == consumer]
    elif len(found) > 1:
        found = list(rows.filter(conditions.STARTED))
    if len(found) != 1:
        raise StopRefused(f"Name one of the consumers of the message {wanted}: {names}.")
    return found[0]


def outcome_of(delivery: Delivery) -> StopOutcome:
    """Return the outcome, so far, of the request to stop this delivery."""
    if delivery.status == Status.DONE:
        return StopOutcome.FINISHED
    if delivery.status in (Status.PENDING, Status.BLOCKED):
        return StopOutcome.REQUESTED
    # A later cancellation replaces the cause.
    is_cancelled_since = delivery.stop_requested_at and delivery.last_cause in CANCELLING_CAUSES
    if delivery.last_cause != Cause.STOPPED and not is_cancelled_since:
        return StopOutcome.ALREADY_ENDED
    if delivery.started_at is None:
        return StopOutcome.NOT_STARTED
    # If the message or its consumer is unknown here, do not promise a rollback.
    with suppress(OutboxError, OutboxMessage.DoesNotExist):
        return _outcome_of_handler(delivery)
    return StopOutcome.PARTLY_DONE


def _outcome_of_handler(delivery: Delivery) -> StopOutcome:
    row = (
        OutboxMessage.objects.using(outbox_alias())
        .filter(message_id=delivery.message_id)
        .latest("id")
    )
    name = delivery.destination.name
    declared = consumer_named(name)
    message = unscoped(as_received(row))
    with in_tenant_of(message):  # A worker may have died between the commit and marking it as done.
        if inbox_for(inbox_alias(declared), declared.mode).contains(inbox_name(declared), message):
            return StopOutcome.FINISHED
    if declared.runs_tasks:
        call = replace(message, body=json.dumps(row.payload))
        is_rolled_back = task_kind(declared.name).is_atomic(call)
    else:
        is_rolled_back = declared.mode is not Mode.SEEN
    return StopOutcome.ROLLED_BACK if is_rolled_back else StopOutcome.PARTLY_DONE
