"""Recognise a CloudEvent that was recorded before, when its whole envelope was taken for a payload.

``outbox_consume`` reads a whole CloudEvent in that way unless its content type announces it, and stored events
can have that form too. Such an event is recorded under its AMQP ``message_id``, with its routing key as the topic.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django_outbox.consumers.inbox import InboxTable, inbox_alias, inbox_for, inbox_name
from django_outbox.consumers.registry import Consumer, consumers_for
from django_outbox.messages import Message
from django_outbox.messages.received import spare_id
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage, ProcessedMessage
from django_outbox.tenants import TenantRefused, UnknownTenant, in_tenant_of, tenant_of


def was_recorded(former: Message, alias: str) -> bool:
    """Return whether the outbox ``alias`` or a consumer's inbox has this message, whose payload is an envelope."""
    __traceback_hide__ = True
    tenant = tenant_of(former)
    rows = OutboxMessage.objects.using(alias).filter(
        message_id__in=[former.id, spare_id(former.id, former.topic, tenant)],
        kind=Kind.RECEIVED,
        topic=former.topic,
    )
    for row in rows.only("payload", "headers"):
        if tenant_of(row) == tenant:
            # A sender may give several events the same message_id.
            return _identity_in(row.payload) == _identity_in(former.payload)
    with suppress(UnknownTenant, TenantRefused), in_tenant_of(former):
        return any(_is_in_inbox(consumer, former) for consumer in consumers_for(former.topic))
    return False


def _identity_in(envelope: Any) -> list[object]:
    __traceback_hide__ = True
    names = ("source", "id", "type")
    return [envelope.get(name) for name in names] if isinstance(envelope, dict) else []


def _is_in_inbox(consumer: Consumer, former: Message) -> bool:
    inbox = inbox_for(inbox_alias(consumer), consumer.mode)
    name = inbox_name(consumer)
    if not isinstance(inbox, InboxTable):
        return inbox.contains(name, former)
    rows = ProcessedMessage.objects.using(inbox.alias)
    return rows.filter(consumer=name, message_id=former.id, topic=former.topic).exists()
