"""Decide how long an inbox remembers a message, and whether it may have forgotten one.

Pruning keeps an inbox row while this database can bring its message back. But a stored message can lack its row,
a cache keeps no such rows, and nobody knows what waits on a broker or in another service. So for a message that is
older than the inbox's retention period, a missing row does not prove that the consumer has yet to handle it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from enum import Enum, auto
from typing import Any
from uuid import UUID

from django.db.models import Q, QuerySet

from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.consumers.inbox import InboxCache, inbox_alias, inbox_for, remembered
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages import Message, event_identity
from django_outbox.messages.received import spare_id
from django_outbox.models import (
    AuditedMessage,
    DeadLetterStatus,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    StoredDeadLetter,
)
from django_outbox.operations.audit_trail import REQUEUES
from django_outbox.tenants import current_tenant, scoped_name


class Memory(Enum):
    """What an inbox says about a message."""

    HANDLED = auto()
    UNHANDLED = auto()
    """No success is known, and the inbox would still record one. Sending the message repeats nothing."""
    FORGOTTEN = auto()
    """The consumer may have handled the message, and its inbox row may have been pruned."""


def unseen_retention() -> timedelta | None:
    """Return the age up to which a message may be sent to an inbox that we cannot read.

    Nothing keeps that inbox from being pruned while the message is on its way, so a twentieth of the
    retention period is left for that.
    """
    age = outbox_settings().retention.processed
    return None if age is None else age - age / 20


def is_old(message: Message, now: datetime, *, is_unseen: bool = False) -> bool:
    """Return whether an inbox row of this message can have outlived ``RETENTION["processed"]``."""
    age = unseen_retention() if is_unseen else outbox_settings().retention.processed
    return age is not None and message.created_at is not None and now - message.created_at > age


def recall(
    consumer: Consumer | None, messages: Sequence[Message], now: datetime, *, is_kept: bool = False
) -> list[Memory]:
    """Return what the consumer's inbox says about each message. Replays and requeues both rely on this.

    :param consumer: None for an inbox that we cannot read, which is assumed to have our retention period.
    :param is_kept: Whether pruning is known to have kept the inbox rows of these messages.
    """
    handled = remembered(consumer, messages) if consumer else set()

    def memory_of(message: Message) -> Memory:
        if message.id in handled:
            return Memory.HANDLED
        may_be_gone = not is_kept and is_old(message, now, is_unseen=consumer is None)
        return Memory.FORGOTTEN if may_be_gone else Memory.UNHANDLED

    return [memory_of(each) for each in messages]


def is_in_cache(consumer: Consumer) -> bool:
    """Return whether the consumer records its messages in a cache, where nothing keeps them from expiring."""
    return isinstance(inbox_for(inbox_alias(consumer), consumer.mode), InboxCache)


def follows_dead_letters(consumer: Consumer) -> bool:
    """Return whether this outbox's table of dead letters keeps the consumer's inbox rows from being pruned."""
    alias, hook = inbox_alias(consumer), configured()
    if is_in_cache(consumer):
        return False
    is_shared = hook and (consumer.database or hook.is_shared(ProcessedMessage))
    if hook and is_shared and not hook.is_shared(StoredDeadLetter):
        return False  # The inbox is also pruned in other tenants, which do not see this table.
    return outbox_alias() in outboxes_of_inbox(alias)


def outboxes_of_inbox(alias: str) -> tuple[str, ...]:
    """Return the databases whose outbox may have the messages of the inbox in this database."""
    listed = () if current_tenant() is not None else outbox_settings().databases
    # A listed database has its own consumers, and should not depend on the others being up.
    is_alone = alias in listed and all(each.database != alias for each in all_consumers())
    aliases = {alias} if is_alone else {outbox_alias(), *listed}
    return tuple(
        each for each in sorted(aliases) if is_configured(each) and has_table(OutboxMessage, each)
    )


def returnable_letters(alias: str) -> QuerySet[StoredDeadLetter]:
    """Return the stored dead letters that can be requeued, or may still be on their way after a requeue."""
    requeued = Q(_is_recent(), status=DeadLetterStatus.REQUEUED)
    return StoredDeadLetter.objects.using(alias).filter(requeued | Q(status=DeadLetterStatus.DEAD))


def _is_recent() -> Q:
    age = outbox_settings().retention.processed
    return Q() if age is None else Q(changed_at__gte=DatabaseNow() - age)


def still_stored(
    message_ids: Collection[UUID], outboxes: Iterable[str], doomed: Sequence[QuerySet[Any]] = ()
) -> set[UUID]:
    """Return those of the message ids that one of these databases can bring back, or has recently requeued.

    The rows in ``doomed`` are ignored, because pruning is about to delete them.
    """
    found: set[UUID] = set()
    for alias in outboxes if message_ids else ():
        sources: list[QuerySet[Any]] = [
            OutboxMessage.objects.using(alias),
            returnable_letters(alias),
            # A requeue straight from a broker's queue leaves no other trace.
            AuditedMessage.objects.using(alias).filter(_is_recent(), change__in=REQUEUES),
        ]
        for rows in (each for each in sources if has_table(each.model, alias)):
            rest = [each for each in message_ids if each not in found]
            own = dict(rows.filter(message_id__in=rest).order_by().values_list("pk", "message_id"))
            for gone in doomed:
                if own and (gone.model, gone.db) == (rows.model, alias):
                    among = gone.filter(database_for(alias).has_pk_in(list(own)))
                    for pk in among.order_by().values_list("pk", flat=True):
                        del own[pk]
            found.update(own.values())
    return found


def unneeded_among(
    rows: QuerySet[Any], outboxes: Iterable[str], doomed: Sequence[QuerySet[Any]] = ()
) -> list[Any]:
    """Return the primary keys of the inbox rows or external requests whose message is not ``still_stored()``."""
    if rows.model is ProcessedMessage and celery_app_path():
        ids = _with_spare_ids(rows)
    else:
        ids = {pk: {message_id} for pk, message_id in rows.values_list("pk", "message_id")}
    if rows.model is ExternalCall:
        source = outbox_settings().source
        for pk, original in rows.values_list("pk", "original_id"):
            if original and pk in ids:  # A dead letter has the id that consumers see.
                ids[pk] = {original, event_identity(source, str(original))}
    stored = still_stored({each for own in ids.values() for each in own}, outboxes, doomed)
    return [pk for pk, own in ids.items() if stored.isdisjoint(own)]


def _with_spare_ids(rows: QuerySet[Any]) -> dict[Any, set[UUID]]:
    """Return the ids under which the event of each inbox row may be stored, if it was received."""
    hook = configured()
    by_suffix = {scoped_name("", name): name for name in map(str, hook.names())} if hook else {}
    active = current_tenant()
    ids: dict[Any, set[UUID]] = {}
    for pk, message_id, topic, name in rows.values_list("pk", "message_id", "topic", "consumer"):
        tenants = {None, by_suffix.get(f"@{name.partition('@')[2]}", active)}
        ids[pk] = {message_id, *(spare_id(message_id, topic, each) for each in tenants)}
    return ids
