"""Record which messages an operator's action has changed, so that a message can name the operator.

An entry of the audit log describes only a filter, which cannot be evaluated again after the change.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from uuid import UUID

from django.db.models import QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias, set_to
from django_outbox.databases.clock import DatabaseNow, as_parameter, read_clock
from django_outbox.databases.rows import chunks
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import AuditedMessage, AuditEntry

#: The change with which a forced replay removes a message from the inbox of a consumer.
FORCED = "force"
#: The change with which a replay sends a message to all consumers, or to one queue or task on a broker.
RESENT = "resend"
#: The change with which a replay without ``force`` gives one consumer a new delivery. Only people read it.
REDELIVERED = "redeliver"
#: The change for each dead letter of a requeue that a broker has not confirmed in full.
ATTEMPTED = "attempt"
#: The changes after which a message may be on its way to its consumers.
REQUEUES = ("requeue", "restore", ATTEMPTED)

_entry = ContextVar[AuditEntry | None]("django_outbox.audit_entry", default=None)


def acting_as(entry: AuditEntry) -> AbstractContextManager[None]:
    """Attribute the changes that are noted inside the block to this entry, if it has been saved."""
    return set_to(_entry, entry if entry.pk else None)


def note_changes(change: str, messages: Iterable[tuple[UUID, str]]) -> None:
    """Record that the running action changes these messages. Outside an action, do nothing.

    Call this in the transaction of the change, if there is one.

    :param change: ``requeue``, ``discard``, ``restore``, ``replay``, or one of this module's constants.
    :param messages: The id of each message, and the consumer or queue for which it is changed. That
        name is empty for a change in the outbox itself.
    """
    if (entry := _entry.get()) is None:
        return
    database = database_for(outbox_alias())
    for chunk in chunks(list(messages)):
        now = as_parameter(read_clock(database.alias), database.connection)
        same = {"entry_key": entry.key, "change": change, "changed_at": now}
        rows = [AuditedMessage(message_id=id_, place=place[:255], **same) for id_, place in chunk]
        database.insert_missing(rows)


def changes_of(
    message_ids: Collection[UUID], among: QuerySet[AuditEntry]
) -> list[tuple[AuditedMessage, AuditEntry]]:
    """Return what the actions in ``among`` have done to these messages, oldest first."""
    if not has_table(AuditedMessage, among.db):
        return []
    rows = AuditedMessage.objects.using(among.db).filter(message_id__in=message_ids)
    changes = list(rows.order_by("changed_at"))
    by_key = {each.key: each for each in among.filter(key__in={it.entry_key for it in changes})}
    return [(each, by_key[each.entry_key]) for each in changes if each.entry_key in by_key]


def forced_among(message_ids: Collection[UUID]) -> set[tuple[UUID, str]]:
    """Return the message id and the consumer's name of each success that a forced replay has removed."""
    rows = AuditedMessage.objects.using(outbox_alias()).filter(message_id__in=message_ids)
    return set(rows.filter(change=FORCED).values_list("message_id", "place"))


def expired(alias: str) -> QuerySet[AuditedMessage] | None:
    """Return the rows that pruning should delete, or None if the audit log is kept forever."""
    age = outbox_settings().retention.audit
    if age is None or not has_table(AuditedMessage, alias):
        return None
    old = AuditedMessage.objects.using(alias).filter(changed_at__lt=DatabaseNow() - age)
    if processed := outbox_settings().retention.processed:  # The inboxes depend on these.
        old = old.exclude(change__in=(*REQUEUES, FORCED), changed_at__gte=DatabaseNow() - processed)
    return old.order_by("changed_at")
