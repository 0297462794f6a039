"""Find the messages whose dead letter an operator has discarded on a broker, so that no replay runs them.

Such a discard leaves no delivery. Only the changes that audit_trail.py records show it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from uuid import UUID

from django_outbox.consumers.inbox import remembered
from django_outbox.consumers.registry import consumers_for
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages import Message
from django_outbox.models import AuditedMessage
from django_outbox.operations.dead_letters.queues import (
    celery_keys,
    dead_letter_queues,
    without_place,
)
from django_outbox.operations.receivers import broker_queues


def discarded_letters(messages: Iterable[Message], using: str) -> dict[UUID, set[str]]:
    """Return, by message id, the names of the queues and consumers that must not get the message again."""
    if not has_table(AuditedMessage, using):
        return {}
    known = dead_letter_queues(celery_keys(using))
    if not known:
        return {}
    by_identity = {each.identified().id: each for each in messages}
    changes = AuditedMessage.objects.using(using).filter(message_id__in=list(by_identity))
    latest = {}
    for each in changes.order_by("changed_at"):
        place = without_place(each.place)
        if place in known:
            latest[each.message_id, known[place].name] = each.change
    found = defaultdict[UUID, set[str]](set)
    for (identity, dead_letter_queue), change in latest.items():
        message = by_identity[identity]
        if change == "discard" and (names := _kept_away(message, dead_letter_queue)):
            found[message.id] |= names
    return dict(found)


def _kept_away(message: Message, dead_letter_queue: str) -> set[str]:
    """Return the dead letter's queues and consumers, or nothing if all of those have handled the message."""
    queues = [each for each in broker_queues() if each.dead_letter_queue == dead_letter_queue]
    readers = list(consumers_for(message.topic))
    if queues:
        readers = [each for queue in queues for each in queue.receivers(readers)]
    lacking = {each.name for each in readers if not remembered(each, [message])}
    if readers and not lacking:
        return set()
    return {dead_letter_queue, *(each.name for each in queues), *lacking}
