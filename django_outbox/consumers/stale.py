"""Log the messages that ``drop_stale`` drops, and report sequence numbers that a producer has reused."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.context import fitted
from django_outbox.databases import outbox_alias
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.models import OutboxMessage, ProcessedMessage

logger = get_logger("django_outbox.consumers")

#: The number of inbox rows that are searched for a repeated sequence. No index has the aggregate.
LATEST: Final = 10_000
#: The source of the project's own events. It is not ``SOURCE``, which a sender may have too.
OWN_SOURCE: Final = "(own)"


def source_of(message: Message) -> str:
    """Return the source whose sequences the message's is compared with."""
    if message.is_received or message.source != outbox_settings().source:
        return fitted(message.source)
    return OWN_SOURCE


def log_stale(alias: str, consumer: str, dropped: Sequence[tuple[Message, int]]) -> None:
    """Log each dropped message, as an error if another message has had its sequence number.

    ``dropped`` pairs each message with the highest sequence that the consumer has seen for its
    aggregate. The messages must be new to the inbox. Aggregate ids are not logged, because they may
    identify a person.
    """
    older = [message for message, highest in dropped if message.sequence != highest]
    ids = _ids_by_sequence(alias, consumer, older) if older else {}
    for message, highest in dropped:
        words = (consumer, message.id, message.topic, message.sequence)
        extra = {"consumer": consumer, "message_id": str(message.id), "topic": message.topic}
        others = ids.get((message.aggregate_type, message.aggregate_id, message.sequence), set())
        if message.sequence == highest or _has_same_source(message, others - {message.id}):
            logger.error(
                "%s: %s (%r) was dropped as stale, because another message of its aggregate had the"
                " same sequence, %s. If the producer's database was restored, run outbox_consumers"
                " --reset-sequences for this consumer.",
                *words,
                extra={"event": "sequence_repeated", **extra},
            )
        else:
            logger.info(
                "%s: %s (%r) was dropped as stale, because its sequence %s is below %s.",
                *words,
                highest,
                extra={"event": "stale_dropped", **extra},
            )


def _has_same_source(message: Message, others: set[UUID]) -> bool:
    """Return whether any of the other messages may have this one's source. Only the outbox knows that."""
    source = source_of(message)
    if not others or not celery_app_path():
        return bool(others)
    rows = OutboxMessage.objects.using(outbox_alias()).filter(message_id__in=others)
    for message_id, stored in rows.values_list("message_id", "source"):
        if source != (OWN_SOURCE if stored is None else fitted(stored)):
            others = others - {message_id}
    return bool(others)


def _ids_by_sequence(
    alias: str, consumer: str, messages: Sequence[Message]
) -> dict[tuple[str, str, int | None], set[UUID]]:
    """Return the ids of recently processed messages, by aggregate type, aggregate id and sequence."""
    rows = ProcessedMessage.objects.using(alias)
    times = rows.order_by("-processed_at").values_list("processed_at", flat=True)
    oldest = list(times[LATEST : LATEST + 1])
    if oldest:
        rows = rows.filter(processed_at__gte=oldest[0])
    rows = rows.filter(
        consumer=consumer,
        aggregate_id__in={message.aggregate_id for message in messages},
        sequence__in={message.sequence for message in messages},
    )
    found: dict[tuple[str, str, int | None], set[UUID]] = {}
    columns = ("aggregate_type", "aggregate_id", "sequence", "message_id")
    for kind, identifier, sequence, message_id in rows.values_list(*columns):
        found.setdefault((kind, identifier, sequence), set()).add(message_id)
    return found
