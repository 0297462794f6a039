"""Find out, for a whole list of messages, which have failed behind a broker or at a webhook endpoint.

``story.py`` says everything about one message, but needs several queries for each.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple
from uuid import UUID

from django.apps import apps
from django.db import Error as DatabaseError
from django.db.models import Q
from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.databases import alias_for, outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages import event_identity
from django_outbox.models import (
    DeadLetterStatus,
    Delivery,
    DestinationKind,
    FailureOutcome,
    OutboxMessage,
    ProcessedMessage,
    Status,
    StoredDeadLetter,
    StoredFailure,
)
from django_outbox.operations.inbox_retention import is_in_cache
from django_outbox.operations.messages.states import MessageState


class Failure(NamedTuple):
    """A consumer or queue at which a message is dead or waits for a retry."""

    state: MessageState
    name: str
    error: str
    is_in_table: bool = False
    """Whether it has a row in the table of dead letters."""


def failures_among(messages: Iterable[OutboxMessage]) -> dict[UUID, list[Failure]]:
    """Return the failures of each published message that has any, with the dead ones first."""
    published = [each for each in messages if each.status == Status.PUBLISHED]
    ids = {each.message_id for each in published}
    found = defaultdict[UUID, list[Failure]](list)
    failures = list(_at_endpoints(ids))
    with suppress(DatabaseError):  # The list must work while an inbox's own database is down.
        received = {_identity_of(each): each.message_id for each in published}
        failures += [(received[key], it) for key, it in _on_brokers(received)] if ids else ()
    for message_id, failure in failures:
        found[message_id].append(failure)
    return {message_id: sorted(own) for message_id, own in found.items()}


def _identity_of(row: OutboxMessage) -> UUID:
    """Return the id that consumers see. Unlike ``as_received()``, this does not load the headers."""
    if row.event_id is None:
        return event_identity(outbox_settings().source, str(row.message_id))
    return event_identity(row.source or "", row.event_id)


def _at_endpoints(ids: Collection[UUID]) -> Iterator[tuple[UUID, Failure]]:
    """Yield the failures of webhooks. Their endpoints and errors need other permissions, so none is named."""
    if not (ids and apps.is_installed("django_outbox.webhooks") and has_deliveries(outbox_alias())):
        return
    # A running attempt is already counted, although it has not failed.
    has_failed = Q(attempts__gt=1) | Q(attempts=1, is_running=False)
    failed = Q(status=Status.DEAD) | Q(has_failed, status=Status.PENDING)
    rows = Delivery.objects.using(outbox_alias()).filter(failed, message_id__in=ids)
    rows = rows.exclude(destination__kind__in=DestinationKind.values)
    for message_id, status in rows.values_list("message_id", "status").distinct():
        state = MessageState.DEAD if status == Status.DEAD else MessageState.RETRYING
        yield message_id, Failure(state, _("webhook"), str(state.label))


def _deliveries(ids: Collection[UUID]) -> list[tuple[UUID, str]]:
    if not ids or not has_deliveries(outbox_alias()):
        return []
    rows = Delivery.objects.using(outbox_alias()).filter(message_id__in=ids)
    return list(rows.values_list("message_id", "destination__name"))


def _on_brokers(ids: Mapping[UUID, UUID]) -> Iterator[tuple[UUID, Failure]]:
    """Yield the stored dead letters, and the last failure of consumers that have not succeeded since.

    ``ids`` maps the ids that consumers see to those in the outbox.
    """
    moved = set[UUID]()
    if has_table(StoredDeadLetter, outbox_alias()):
        letters = StoredDeadLetter.objects.using(outbox_alias()).filter(message_id__in=list(ids))
        for each in letters.defer("content"):
            moved.add(each.message_id)
            if each.status == DeadLetterStatus.DEAD:
                yield (
                    each.message_id,
                    Failure(MessageState.DEAD, each.original_queue, each.reason, is_in_table=True),
                )
    alias = alias_for(ProcessedMessage)
    if not has_table(StoredFailure, alias):
        return
    stored = StoredFailure.objects.using(alias).filter(message_id__in=set(ids) - moved)
    failed = stored.filter(outcome__in=(FailureOutcome.DEAD, FailureOutcome.RETRYING))
    rows = {(each.message_id, each.consumer): each for each in failed.defer("traceback")}
    delivered = set(_deliveries({ids[key] for key, _name in rows}))
    pairs = {(key, name) for key, name in rows if (ids[key], name) not in delivered}
    pairs = {pair for pair in pairs if not _has_inbox_in_cache(pair[1])}
    for pair in pairs - _handled(pairs):
        row = rows[pair]
        yield row.message_id, Failure(MessageState(row.outcome), row.consumer, row.reason)


def _has_inbox_in_cache(name: str) -> bool:
    """Return whether no table says if the consumer has succeeded since its failure."""
    return is_registered(name) and is_in_cache(consumer_named(name))


def _handled(pairs: Collection[tuple[UUID, str]]) -> set[tuple[UUID, str]]:
    """Return those pairs of a message id and a consumer's name that are in an inbox."""
    names = {name for _id, name in pairs}
    aliases = {
        inbox_alias(consumer_named(name)) if is_registered(name) else alias_for(ProcessedMessage)
        for name in names
    }
    wanted = Q(consumer__in=names, message_id__in={message_id for message_id, _name in pairs})
    inboxes = [ProcessedMessage.objects.using(alias).filter(wanted) for alias in aliases]
    return {row for each in inboxes for row in each.values_list("message_id", "consumer")}
