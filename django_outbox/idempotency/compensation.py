"""``find_call``, with which a compensation asks whether a request of ``once_outside`` was made.

A missing record proves little. It may have been pruned or lost in a restore, or be under another name.
The request may also be yet to come, so ``NOT_MADE`` waits for its consumer, or closes the request.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from django.db.models import Q

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias, inbox_for, inbox_name
from django_outbox.consumers.outages import Requests, current_requests
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.context import current_context
from django_outbox.databases import alias_for, database_for
from django_outbox.deliveries.destinations import has_deliveries, stored_consumers
from django_outbox.exceptions import (
    CallInProgress,
    CallOfOtherConsumer,
    OutcomeUnknown,
    UnknownConsumer,
)
from django_outbox.idempotency.calls import (
    ASK_AGAIN,
    NOT_MADE,
    Found,
    LookUp,
    NotMade,
    as_json,
    ask,
    idempotency_key,
    outcome_in,
    resolve,
    same_key_again,
    stored_id,
)
from django_outbox.messages import Message, event_identity, original_id
from django_outbox.models import CallState, Delivery, ExternalCall, OutboxMessage, Status
from django_outbox.tenants import current_tenant, scope_of, scoped_id

_TIME_ORDERED: Final = 7
#: The seconds by which a sender's clock may be ahead.
_CLOCK_SKEW: Final = 3600
_MAY_BE_PRUNED: Final = (
    "find_call() has found no record of the request, but one may have been pruned after"
    " OUTBOX['RETENTION']['processed']. Pass a look_up that asks the other system."
)
_MAY_HAVE_OTHER_ID: Final = (
    "find_call() has found neither the request nor its message. Consumers know a message under another id"
    " if its sender has chosen one that is not a UUID of version 4 or 7. Pass the message.id that the"
    " consumer has seen. If the request was never made, discard this message."
)
_OTHER_NAME: Final = (
    "find_call() has found no request with this name, but the consumer has made one with another name for"
    " the message. Pass the name that once_outside() was given. If the name is right, the request was not"
    " made, so you can catch OutcomeUnknown."
)
_REPEAT_FAILED: Final = (
    "The request was made, but its outcome is gone, because a replay has tried to repeat it. Pass"
    " find_call() a look_up that asks the other system."
)


def find_call(
    message: Message | UUID | str,
    *,
    consumer: str,
    look_up: LookUp | None = None,
    name: str = "",
    using: str | None = None,
) -> Found | NotMade:
    """Return whether a request of ``once_outside`` took effect, without ever making the request.

    Use it in a compensation, such as a refund. It can be called inside a transaction. After it has
    returned ``NOT_MADE``, ``once_outside`` refuses the request, unless the request's own handler has asked.

    :param message: The message for which the request may have been made, or its ``id``.
    :param consumer: The name of the consumer that calls ``once_outside``.
    :param look_up: Asks the other system if the outcome is unknown, or if the request has no record.
    :param name: The ``name`` that is passed to ``once_outside``.
    :param using: The ``using`` that is passed to ``once_outside``.
    :returns: ``Found(outcome)`` or ``NOT_MADE``.
    :raises ValueError: ``look_up`` is ``same_key_again``, which does not ask the other system.
    :raises UnknownConsumer: No such consumer is declared, and another one has made a request.
    :raises CallOfOtherConsumer: Only another consumer may have made the request, for example under a former name.
    :raises CallInProgress: A worker is making the request, or the message is waiting for the consumer.
    :raises OutcomeUnknown: The outcome is unknown or may have been pruned, and no ``look_up`` was given.
        It is also raised if ``name`` or the id seems to be wrong.
    """
    __traceback_hide__ = True
    if look_up is same_key_again:
        raise ValueError(
            "find_call() cannot use same_key_again. Pass a look_up that asks the other system."
        )
    search = _Search(using or alias_for(ExternalCall), message, consumer, name)
    records = search.records()
    named = [each for each in records if each.name == name]
    call = next((each for each in named if each.consumer == consumer), None)
    if call is None or call.state == CallState.FAILED:
        _refuse_other_consumer(consumer, name, records)
    if call is None:
        search.refuse_other_name(records)
        answer = search.without_record(look_up)
    else:
        answer = _outcome_of(call, look_up)
    if answer is NOT_MADE and call and call.repeats:  # Only a successful request is repeated.
        if look_up is None:
            raise OutcomeUnknown(_REPEAT_FAILED)
        return _found_by(look_up, idempotency_key(call.message_id, name, call.repeats - 1))
    if answer is NOT_MADE and not search.is_own_message():
        search.wait_for_consumer()
        search.close(call)
    return answer


def _refuse_other_consumer(consumer: str, name: str, records: Sequence[ExternalCall]) -> None:
    consumers = {each.consumer for each in records}
    if consumers and consumer not in consumers and not is_registered(consumer):
        names = ", ".join(map(repr, sorted(consumers)))
        raise UnknownConsumer(consumer, [], hint=f"The request is recorded for {names}.")
    makers = [each.consumer for each in records if each.name == name and _may_be_made(each)]
    if makers:
        raise CallOfOtherConsumer(consumer, sorted(makers))


def _may_be_made(call: ExternalCall) -> bool:
    return call.state != CallState.FAILED


def _outcome_of(call: ExternalCall, look_up: LookUp | None) -> Found | NotMade:
    """Return the recorded outcome. If it is unknown, look it up and store the answer."""
    __traceback_hide__ = True
    if call.state == CallState.FAILED:
        return NOT_MADE
    if call.state == CallState.SUCCEEDED:
        return Found(outcome_in(call))
    unchanged = ExternalCall.objects.using(call._state.db).filter(
        pk=call.pk, attempts=call.attempts
    )
    if not unchanged.unresolved().exists():
        raise CallInProgress(ASK_AGAIN)
    if look_up is None:
        raise OutcomeUnknown
    answer = _found_by(look_up, idempotency_key(call.message_id, call.name, call.repeats))
    outcome = answer.outcome if isinstance(answer, Found) else None
    if not resolve(
        unchanged, took_effect=answer is not NOT_MADE, outcome=outcome, reason="look_up"
    ):
        raise CallInProgress(ASK_AGAIN)  # A worker has taken the request up meanwhile.
    return answer


def _found_by(look_up: LookUp, key: str) -> Found | NotMade:
    """Ask the other system, and return the outcome in the form that a stored one has."""
    __traceback_hide__ = True
    answer = ask(look_up, key)
    if not isinstance(answer, Found):
        return answer
    written = as_json(answer.outcome)
    if written is None:
        raise TypeError("The outcome that look_up has found is not JSON-serializable.")
    return Found(written[1])


class _Search:
    """The search for one request. It imports ``operations`` late, because consumers load this at start-up."""

    def __init__(self, alias: str, message: Message | UUID | str, consumer: str, name: str) -> None:
        self._alias = alias
        self._rows = ExternalCall.objects.using(alias)
        self._consumer = consumer
        self._name = name
        self._scope = scope_of(current_tenant())
        source = outbox_settings().source
        if isinstance(message, Message):
            identified = message.identified()
            self._outbox_id = original_id(identified, source)
            self._ids = [stored_id(alias, identified, consumer, name)]
            self._created_at = message.created_at or _time_in(identified.id)
        else:
            given = UUID(str(message))
            self._outbox_id = given
            # If enqueue() was given this id, consumers may know the message under a derived one.
            self._ids = list(dict.fromkeys([event_identity(source, str(given)), given]))
            self._created_at = _time_in(given)

    def records(self) -> list[ExternalCall]:
        """Return the requests that any consumer has recorded for the message."""
        of_message = Q(message_id__in=[scoped_id(each, self._scope) for each in self._ids])
        if len(self._ids) > 1 and self._scope is None:  # SOURCE may have changed since.
            of_message |= Q(consumer=self._consumer, original_id=self._outbox_id)
        return list(self._rows.filter(of_message).exclude(is_closed=True, attempts=0))

    def refuse_other_name(self, records: Sequence[ExternalCall]) -> None:
        """Raise ``OutcomeUnknown`` if the consumer seems to have made the request under another name.

        A name is plausible if the handler may not have reached it yet, or has used it for other messages.
        """
        if not any(each.consumer == self._consumer and _may_be_made(each) for each in records):
            return
        uses = self._rows.filter(consumer=self._consumer, name=self._name, attempts__gt=0)
        if not self._name or (self._is_handled() and not uses.exists()):
            raise OutcomeUnknown(_OTHER_NAME)

    def without_record(self, look_up: LookUp | None) -> Found | NotMade:
        """Return the outcome of a request that has no record, or raise ``OutcomeUnknown``."""
        __traceback_hide__ = True
        if look_up is not None:  # Even for a new message, a restore may have lost the record.
            for message_id in self._ids:
                key = idempotency_key(scoped_id(message_id, self._scope), self._name)
                answer = _found_by(look_up, key)
                if isinstance(answer, Found):
                    return answer
        if len(self._ids) > 1 and not (self._is_stored() or self._is_handled()):
            raise OutcomeUnknown(_MAY_HAVE_OTHER_ID if look_up else _MAY_BE_PRUNED)
        if look_up is None and not (self._is_recent() or self._is_stored()):
            raise OutcomeUnknown(_MAY_BE_PRUNED)
        return NOT_MADE

    def is_own_message(self) -> bool:
        """Return whether the caller is the handler that would make the request."""
        if current_context().consumer != self._consumer:
            return False
        message = current_requests.get(Requests()).message
        return message is None or message.identified().id in self._ids

    def wait_for_consumer(self) -> None:
        """Raise ``CallInProgress`` if the database shows that the consumer has yet to handle the message."""
        from django_outbox.operations.inbox_retention import outboxes_of_inbox

        if any(map(self._is_waiting_in, outboxes_of_inbox(self._alias))):
            reason = f"find_call() waits until {self._consumer!r} has handled {self._outbox_id}"
            raise CallInProgress(ASK_AGAIN, reason)

    def _is_waiting_in(self, outbox: str) -> bool:
        of_message = Q(message_id__in={self._outbox_id, *self._ids})
        # The message is read first, because a relay may be creating its deliveries.
        unsent = OutboxMessage.objects.using(outbox).pending().filter(of_message)
        if unsent.scheduled().exists():
            return False  # It may be due in a week, and a cancellation should prevent its request.
        topics = list(unsent.order_by().values_list("topic", flat=True))
        if has_deliveries(outbox):
            destination = stored_consumers(outbox).filter(name=self._consumer)
            deliveries = Delivery.objects.using(outbox).filter(destination__in=destination)
            statuses = set(deliveries.filter(of_message).values_list("status", flat=True))
            if current_context().consumer == self._consumer and Status.BLOCKED in statuses:
                return False  # It may be waiting for the caller's message.
            if statuses:
                return bool(statuses & {Status.PENDING, Status.BLOCKED})
        is_declared = is_registered(self._consumer)
        return is_declared and any(map(consumer_named(self._consumer).handles, topics))

    def close(self, call: ExternalCall | None) -> None:
        """Make ``once_outside()`` refuse the request, whose message may yet arrive or be requeued."""
        if not (call or current_context().consumer or self._is_stored()):
            return  # This is only a question about an unknown id.
        ids = [call.message_id] if call else [scoped_id(each, self._scope) for each in self._ids]
        request = {"consumer": self._consumer, "name": self._name, "state": CallState.FAILED}
        new = [
            ExternalCall(**request, message_id=each, original_id=self._outbox_id) for each in ids
        ]
        database = database_for(self._alias)
        with database.atomic():
            database.insert_missing(new)
            closed = self._rows.filter(**request, message_id__in=ids).update(is_closed=True)
            if closed < len(ids):
                raise CallInProgress(ASK_AGAIN)  # A worker has taken the request up meanwhile.

    def _is_recent(self) -> bool:
        """Return whether the message is too new for a record of its requests to have been pruned."""
        from django_outbox.operations.inbox_retention import unseen_retention

        age = unseen_retention()
        if age is None:
            return True
        return self._created_at is not None and datetime.now(UTC) - self._created_at < age

    def _is_stored(self) -> bool:
        """Return whether the message is still stored, in which case pruning keeps its requests."""
        from django_outbox.operations.inbox_retention import outboxes_of_inbox, still_stored

        return bool(still_stored({self._outbox_id, *self._ids}, outboxes_of_inbox(self._alias)))

    def _is_handled(self) -> bool:
        from django_outbox.operations.messages.forgotten import consumer_or_default

        consumer = consumer_or_default(self._consumer)
        inbox = inbox_for(inbox_alias(consumer), consumer.mode)
        return bool(inbox.topics_of(inbox_name(consumer), self._ids))


def _time_in(message_id: UUID) -> datetime | None:
    """Return the time at which a UUID of version 7 was generated, or None if the id does not say."""
    seconds = (message_id.int >> 80) / 1000
    if message_id.version != _TIME_ORDERED or seconds > time.time() + _CLOCK_SKEW:
        return None
    return datetime.fromtimestamp(seconds, UTC)
