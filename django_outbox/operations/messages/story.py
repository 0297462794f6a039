"""Find out what has happened to one message at each of its publishers, consumers and webhook endpoints.

No single table knows. The answer is put together from deliveries, the inbox, task results, stored failures
and stored dead letters. If none of them has a record, the state is unknown.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from django.db import Error as DatabaseError
from django.db.models import Case, When
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import OUTAGE_CAUSES, Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import MAIL_BACKEND, NO_CONSUMER, failures_of
from django_outbox.consumers.inbox import InboxCache, inbox_alias, inbox_for, inbox_name
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.databases import alias_for
from django_outbox.databases.clock import as_utc
from django_outbox.deliveries.destinations import delivering_publishers, has_deliveries
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.own_events import declared_routes
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages import Message
from django_outbox.messages.received import as_stored
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    DeadLetterStatus,
    Delivery,
    DestinationKind,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    Status,
    StoredDeadLetter,
    StoredFailure,
    TaskRun,
    UnsentEvent,
)
from django_outbox.models.paused import Paused, read_pauses
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages.external_requests import requests_for
from django_outbox.operations.messages.states import (
    DELIVERY_STATES,
    MessageState,
    delivery_rank,
    is_postponed,
    listed_state,
    state_of,
)
from django_outbox.operations.monitoring.figures import Subject
from django_outbox.tenants import UnknownTenant, in_tenant_of

#: The maximum number of deliveries that are shown for a message. An event can have thousands of
#: webhook endpoints.
MAX_DELIVERIES = 100
#: How many names of consumers are looked up in the inbox, besides those that this process declares.
_MAX_NAMES: Final = 100
#: The page is needed most when something is broken, so these errors only leave states unknown.
_UNREADABLE: Final = (DatabaseError, ImproperlyConfiguredOutbox, UnknownTenant)
_FOR_CONSUMERS: Final = (
    Kind.EVENT,
    Kind.DEBEZIUM,
    Kind.INCOMING_WEBHOOK,
    Kind.DURABLE_TASK,
    Kind.RECEIVED,
)
#: After any other failure, such as a crash, the end of the attempt was recorded late or not at all.
_ENDED_IN_HANDLER: Final = (
    Cause.RAISED,
    Cause.HANDLER_REJECTED,
    Cause.TIMED_OUT,
    Cause.PARTLY_COMMITTED,
    Cause.ERASED,
)


@dataclass(frozen=True, slots=True)
class Receiver(Subject):
    """What has happened to a message at one publisher, consumer or webhook endpoint."""

    kind: str
    """``publisher``, ``consumer``, or the kind of another app's destination, such as ``webhook``."""
    name: str
    state: MessageState
    at: datetime | None = None
    """When the message reached this state, or when its last attempt was made."""
    due_at: datetime | None = None
    """When the next attempt is due."""
    attempts: int | None = None
    reason: str = ""
    cause: str = ""
    failure: StoredFailure | None = None
    """The latest failure, even if a later attempt has succeeded."""
    destination: int | None = None
    """The primary key of the destination, if the state comes from a delivery."""
    delivery: Delivery | None = None
    """That delivery, annotated with its ``rank``."""
    running_time: timedelta | None = None
    """How long the attempt took with which a task or consumer has finished, if that is known."""
    succeeded_at: datetime | None = None
    """When the message had succeeded here before a replay, unless ``at`` is that time."""
    skipped_at: datetime | None = None
    """When the consumer has skipped a replay, because its inbox had the message."""

    @property
    def is_done(self) -> bool:
        """Return whether this publisher, consumer or endpoint has finished with the message
        successfully.
        """
        return self.state in (MessageState.PUBLISHED, MessageState.HANDLED, MessageState.DELIVERED)


@dataclass(frozen=True, slots=True)
class Story:
    """A message's state at each publisher, consumer and endpoint, and its stored dead letters."""

    receivers: Sequence[Receiver]
    dead_letters: Sequence[tuple[str, StoredDeadLetter]]
    """The message's dead letters in the database, each with the name of its dead-letter queue."""
    is_cut: bool
    """Whether the message has more than ``MAX_DELIVERIES`` deliveries."""


def as_received(row: OutboxMessage) -> Message:
    """Return the outbox row as a ``Message`` with the id that consumers see, and with an empty body."""
    headers = row.headers if isinstance(row.headers, dict) else {}
    source = outbox_settings().source
    sent = Message(id=row.message_id, topic=row.topic, body="", headers=headers, source=source)
    return as_stored(sent, row.event_id, row.source, row.event_time).identified()


def story_of(row: OutboxMessage, alias: str) -> Story:
    """Return what has happened to a message at each publisher, consumer and webhook endpoint.

    ``row`` must have been loaded from the database ``alias`` through ``with_state()``.
    """
    message = as_received(row)
    deliveries = _deliveries(row, alias)
    known = {
        (each.destination.kind, each.destination.name): _of_delivery(each)
        for each in deliveries[:MAX_DELIVERIES]
    }
    failures: dict[str, StoredFailure] = {}
    letters: list[tuple[str, StoredDeadLetter]] = []
    with suppress(*_UNREADABLE):
        failures = {each.consumer: each for each in failures_of(message)}
    with suppress(*_UNREADABLE):
        letters = DeadLetterTable(alias).of_messages({row.message_id, message.id})
    publishers = list(_publishers(row, known))
    if row.kind == Kind.MAIL and publishers:
        publishers[0] = replace(publishers[0], failure=failures.get(MAIL_BACKEND))
    consumers: list[Receiver] = []
    if row.kind in _FOR_CONSUMERS:
        consumers += _consumers(row, message, known, failures, [each for _name, each in letters])
    shown = {(each.kind, each.name) for each in (*publishers, *consumers)}
    others = [each for key, each in known.items() if key not in shown]
    paused = read_pauses(alias)
    receivers = [_with_pauses(each, row, paused) for each in (*publishers, *consumers, *others)]
    return Story(receivers, letters, len(deliveries) > MAX_DELIVERIES)


def requests_of(row: OutboxMessage, story: Story) -> list[ExternalCall]:
    """Return the external requests for a message. See ``requests_for()``."""
    if row.kind in _FOR_CONSUMERS:
        with suppress(*_UNREADABLE):
            # An event of another topic can have the same id.
            others = {each.name for each in all_consumers()} - {it.name for it in story.receivers}
            return [each for each in requests_for(as_received(row)) if each.consumer not in others]
    return []


def _with_pauses(found: Receiver, row: OutboxMessage, paused: Paused) -> Receiver:
    """Show waiting work as paused if a pause holds it, whether or not a process has parked it yet."""
    is_held = (found.kind == "consumer" and found.name in paused.consumers) or (
        found.kind in DestinationKind.values and row.topic in paused.topics
    )
    if found.delivery is not None:
        is_due = listed_state(found.delivery) is MessageState.READY
        is_waiting = is_due and found.state in (MessageState.READY, MessageState.RETRYING)
    else:
        is_waiting = found.state is MessageState.WAITING
        is_held |= state_of(row) is MessageState.PAUSED
    return (
        replace(found, state=MessageState.PAUSED, due_at=None) if is_held and is_waiting else found
    )


def _deliveries(row: OutboxMessage, alias: str) -> list[Delivery]:
    """Return the message's deliveries, up to one more than ``MAX_DELIVERIES``.

    Those to consumers and publishers come first, and the successful ones to webhook endpoints come
    last.
    """
    if not has_deliveries(alias):
        return []
    position = Case(
        When(destination__kind__in=DestinationKind.values, then=0),
        When(status=Status.DONE, then=2),
        default=1,
    )
    rows = Delivery.objects.using(alias).filter(message_id=row.message_id)
    rows = rows.annotate(rank=delivery_rank())
    return list(rows.select_related("destination").order_by(position, "id")[: MAX_DELIVERIES + 1])


def _of_delivery(delivery: Delivery) -> Receiver:
    """Describe a delivery that is annotated with its ``rank``."""
    destination = delivery.destination
    state = state_of(delivery)
    due = None
    if state in (MessageState.READY, MessageState.RETRYING, MessageState.SCHEDULED):
        if destination.kind == DestinationKind.UNHANDLED:
            state = MessageState.UNHANDLED
        else:
            due = max(delivery.available_at, destination.not_before or delivery.available_at)
            if delivery.attempts:  # Lists show a retry as due once its time has come.
                state = MessageState.RETRYING
    return Receiver(
        destination.kind,
        destination.name,
        state,
        at=delivery.finished_at or delivery.last_attempted_at,
        due_at=due,
        attempts=delivery.attempts,
        reason=reason_of(delivery, is_retrying=listed_state(delivery) is MessageState.RETRYING),
        cause=delivery.last_cause,
        destination=destination.pk,
        delivery=delivery,
        running_time=running_time(delivery) if destination.kind == "consumer" else None,
        # The discard of a replay ends the delivery with the time of its success.
        succeeded_at=None
        if delivery.succeeded_at == delivery.finished_at
        else delivery.succeeded_at,
    )


def reason_of(delivery: Delivery, *, is_retrying: bool) -> str:
    """Return a delivery's last error. One that an outage has held back before its first attempt has none."""
    if is_retrying and not delivery.last_error and delivery.last_cause in OUTAGE_CAUSES:
        return str(_("waits for an outage to end"))
    return delivery.error_and_reason


def running_time(delivery: Delivery) -> timedelta | None:
    """Return how long the last attempt of a handled or dead delivery took, if that is known."""
    has_failed = delivery.status == Status.DEAD and delivery.last_cause in _ENDED_IN_HANDLER
    if has_failed or delivery.status == Status.DONE:
        return _between(delivery.last_attempted_at, delivery.finished_at)
    return None


def _between(began: datetime | None, ended: datetime | None) -> timedelta | None:
    return as_utc(ended) - as_utc(began) if began and ended else None


def _publishers(
    row: OutboxMessage, known: Mapping[tuple[str, str], Receiver]
) -> Iterator[Receiver]:
    """Yield the message's state at each publisher of its route.

    ``known`` has the states that were read from the message's deliveries, by (kind, name). The
    current route is used, because the relay's route may have differed from the one that the row stores.
    """
    settings = outbox_settings()
    route = declared_routes().route_for(row.topic)
    if route is None or row.kind != route.kind or row.kind in (Kind.DEBEZIUM, Kind.DURABLE_TASK):
        return
    direct = delivering_publishers(settings) if route.is_fanned_out else route.publishers
    unsent = UnsentEvent.objects.using(row._state.db).filter(message_id=row.message_id)
    waiting = set(unsent.values_list("publisher", flat=True)) if row.routed_to else set()
    for name in route.publishers:
        if name in waiting:
            yield Receiver("publisher", name, MessageState.WAITING)
        elif ("publisher", name) in known:
            yield known["publisher", name]
        elif name in direct or row.status != Status.PUBLISHED:
            yield _like_row("publisher", name, row)
        else:
            yield Receiver("publisher", name, MessageState.UNKNOWN)


def _like_row(kind: str, name: str, row: OutboxMessage) -> Receiver:
    """Describe how far the message has got at the publisher or consumer called ``name``.

    The state, the number of attempts and the times are taken from the message's outbox row.
    """
    state = state_of(row)
    is_untried = state in (MessageState.READY, MessageState.SCHEDULED) and not is_postponed(row)
    if is_untried or state is MessageState.OTHER_KIND:
        state = MessageState.WAITING
    is_due = state in (MessageState.WAITING, MessageState.RETRYING, MessageState.SCHEDULED)
    due = row.available_at if is_due else None
    return Receiver(kind, name, state, row.published_at, due, row.attempts)


def _consumers(
    row: OutboxMessage,
    message: Message,
    known: Mapping[tuple[str, str], Receiver],
    failures: Mapping[str, StoredFailure],
    letters: Sequence[StoredDeadLetter],
) -> Iterator[Receiver]:
    declared: dict[str, Consumer] = {}
    handled: dict[str, datetime | None] = {}
    run = None
    with suppress(*_UNREADABLE):
        declared = {each.name: each for each in all_consumers() if _is_meant_for(each, row)}
    with suppress(*_UNREADABLE), in_tenant_of(message):
        handled = _in_inbox(message, list(declared.values()))
        if TASK_CONSUMER in declared:
            runs = TaskRun.objects.using(alias_for(ProcessedMessage))
            run = runs.filter(message_id=message.id).defer("return_value").first()
    with_delivery = {name for kind, name in known if kind == "consumer"}
    names = {*declared, *handled, *failures, *with_delivery}
    if NO_CONSUMER in failures and (handled or with_delivery or len(failures) > 1):
        names.remove(NO_CONSUMER)  # The message has found a consumer.
    for name in sorted(names):
        failure = failures.get(name)
        if ("consumer", name) in known:
            found = known["consumer", name]
            if name in handled:
                found = _with_inbox(found, handled[name], row)
        elif name in handled:
            found = Receiver("consumer", name, MessageState.HANDLED, handled[name])
        elif failure is not None:
            found = _of_failure(failure, row, letters)
        else:
            unsent = MessageState.WAITING if row.status == Status.PENDING else MessageState.UNSENT
            is_sent = row.status == Status.PUBLISHED
            found = Receiver("consumer", name, MessageState.UNKNOWN if is_sent else unsent)
        if found.is_django_task and run is not None:
            found = _with_run(found, run)
        yield replace(found, failure=failure)


def _with_inbox(found: Receiver, handled_at: datetime | None, row: OutboxMessage) -> Receiver:
    """Return the state of a delivery, corrected with the time at which the inbox recorded its message.

    The delivery of a replay ends like any other, even if the inbox makes the consumer skip it.
    """
    delivery = found.delivery
    if delivery is None:
        return found
    renewed_at = as_utc(delivery.requeued_at or delivery.created_at)
    is_replay = bool(row.replayed_at or delivery.succeeded_at)
    # An inbox in the cache stores no time, so it is unknown which run it means.
    if handled_at is None:
        is_ambiguous = is_replay and found.is_done and not delivery.requeued_at
        return replace(found, at=None, running_time=None) if is_ambiguous else found
    if as_utc(handled_at) >= renewed_at:
        return found
    # The discard of a forced replay has written the inbox row again.
    first = min(handled_at, delivery.succeeded_at or handled_at)
    if not found.is_done:
        return replace(found, succeeded_at=first)
    is_skipped = (
        is_replay and delivery.last_attempted_at is not None
    )  # Otherwise, it was discarded.
    return replace(
        found,
        at=first,
        attempts=None,
        running_time=None,
        succeeded_at=None,
        skipped_at=delivery.finished_at if is_skipped else None,
    )


def _is_meant_for(consumer: Consumer, row: OutboxMessage) -> bool:
    if row.named_consumer:
        return consumer.name == row.named_consumer
    return consumer.handles(row.topic)


def _of_failure(
    failure: StoredFailure, row: OutboxMessage, letters: Sequence[StoredDeadLetter]
) -> Receiver:
    """Return the state of a consumer whose last known attempt has failed."""
    name, at = failure.consumer, failure.failed_at
    found = Receiver("consumer", name, MessageState.UNKNOWN, at)
    if failure.outcome in DELIVERY_STATES:
        due = None if failure.delay is None else at + timedelta(seconds=failure.delay)
        found = replace(found, state=DELIVERY_STATES[failure.outcome], due_at=due)
    elif row.status != Status.PUBLISHED:  # The relay calls the consumer, and retries the row.
        found = replace(_like_row("consumer", name, row), at=at)
    # An operator may have dealt with the dead letter since.
    if letters and all(each.status != DeadLetterStatus.DEAD for each in letters):
        last = max(letters, key=lambda each: each.changed_at)
        if last.changed_at > at:
            found = Receiver("consumer", name, MessageState(last.status), last.changed_at)
    return replace(found, attempts=failure.attempt, reason=failure.reason, cause=failure.cause)


def _with_run(found: Receiver, run: TaskRun) -> Receiver:
    """Return the consumer's state, corrected with the stored result of the Django task.

    For example, a task can end as failed although its message counts as handled.
    """
    is_timed = run.status == "FAILED" and found.cause in _ENDED_IN_HANDLER
    if found.running_time is None and (is_timed or run.status == "SUCCESSFUL"):
        found = replace(found, running_time=_between(run.last_attempted_at, run.finished_at))
    if run.status == "SUCCESSFUL":
        if found.succeeded_at and run.finished_at and run.finished_at <= found.succeeded_at:
            found = replace(found, succeeded_at=None, running_time=None)  # It has not run again.
        return replace(found, state=MessageState.HANDLED, at=run.finished_at, due_at=None)
    if run.status == "FAILED" and run.expired_at:
        return replace(found, state=MessageState.EXPIRED, at=run.expired_at, due_at=None)
    if run.status == "FAILED" and found.state in (MessageState.HANDLED, MessageState.UNKNOWN):
        reason = run.errors[-1].get("exception_class_path", "") if run.errors else ""
        return replace(found, state=MessageState.DEAD, at=run.finished_at, reason=reason)
    is_latest = found.at is None or run.last_attempted_at > found.at
    if run.status == "RUNNING" and found.destination is None and is_latest:
        return replace(found, state=MessageState.IN_FLIGHT, at=run.last_attempted_at, due_at=None)
    return found


def _in_inbox(message: Message, declared: Sequence[Consumer]) -> dict[str, datetime | None]:
    """Map the name of each consumer that has processed the message to the time when it did.

    The time is None if the consumer's inbox is in the cache, which stores no time.
    """
    default = alias_for(ProcessedMessage)
    consumers = {each.name: each for each in declared}
    # The callers of process_once() and the consumers of other deployments are not in the registry.
    for name in _names_in_inbox(default):
        with suppress(Exception):  # Other programs may write names that no consumer can have.
            consumers.setdefault(name, Consumer(name=name, handler=_unused))
    handled: dict[str, datetime | None] = {}
    by_alias: dict[str, dict[str, str]] = {}
    for each in consumers.values():
        alias = inbox_alias(each)
        by_alias.setdefault(alias, {})[inbox_name(each)] = each.name
        if isinstance(inbox := inbox_for(alias, each.mode), InboxCache):
            with suppress(Exception):  # Each cache backend raises its own errors when it is down.
                if inbox.contains(inbox_name(each), message):
                    handled[each.name] = None
    for alias, names in by_alias.items():
        if has_table(ProcessedMessage, alias):
            # An event of another topic can have the same id. An imported row may have no topic.
            rows = ProcessedMessage.objects.using(alias).filter(topic__in=("", message.topic))
            found = rows.filter(consumer__in=names, message_id=message.id)
            handled |= {
                names[name]: at for name, at in found.values_list("consumer", "processed_at")
            }
    return handled


def _unused(message: Message) -> None:
    """Stand in for the handler of a consumer that this process does not declare."""


def _names_in_inbox(alias: str) -> Iterator[str]:
    """Yield the distinct consumer names in the inbox table, up to ``_MAX_NAMES``.

    A search by message id needs the names, because the index that contains the message id starts
    with the consumer name. Each name takes one index lookup, however many rows and tenants the
    consumer has.
    """
    if not has_table(ProcessedMessage, alias):
        return
    names = ProcessedMessage.objects.using(alias).order_by("consumer")
    following = names
    for _step in range(_MAX_NAMES):
        stored = following.values_list("consumer", flat=True).first()
        if stored is None:
            return
        name, has_tenant, _tenant = stored.partition("@")
        yield name
        # "A" follows "@", so this skips the name's other tenants.
        following = names.filter(consumer__gt=stored)
        if has_tenant:
            following = following.filter(consumer__gte=f"{name}A")
