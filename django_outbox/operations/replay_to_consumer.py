"""Send published messages to a single consumer, typically one that was added later.

The outbox rows are not changed. The messages are sent directly to the consumer's queue with their
original ids, and the broker confirms each one. Messages of the same aggregate are sent in order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

from django.db.models import TextField
from django.db.models.functions import Cast

from django_outbox.celery.format import task_for
from django_outbox.conf import outbox_settings
from django_outbox.databases.claims import MESSAGE_COLUMNS
from django_outbox.databases.clock import as_utc
from django_outbox.exceptions import ReplayStopped
from django_outbox.messages import Message
from django_outbox.models import OutboxMessageQuerySet
from django_outbox.operations.archive import parts_by_size
from django_outbox.operations.changes import CHUNK, Messages, Progress, id_chunks
from django_outbox.operations.selection import every_message
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.broker import Destination
from django_outbox.publishers.registry import configured_brokers, publisher_for
from django_outbox.routing import EVENT_KINDS

_COLUMNS = tuple(column for column in MESSAGE_COLUMNS if column != "payload")


def destination_of(name: str, queue: str = "") -> AbstractContextManager[Destination]:
    """Return a context manager for sending to the consumer's queue, or to ``queue`` if given.

    Its connections are closed when the ``with`` block ends.

    :raises NoQueueOfConsumer: If the consumer's queue cannot be determined.
    :raises ImproperlyConfiguredOutbox: If no broker is configured.
    """
    for alias, config in outbox_settings().publishers.items():
        tasks = config.options.get("TASKS")
        if not queue and isinstance(tasks, Mapping) and name in tasks.values():
            return nullcontext(
                Destination(publisher_for(alias).publish, partial(_calls, tasks, name))
            )
    return configured_brokers()[0].destination(name, queue)


def _calls(tasks: Mapping[str, str], name: str, topic: str) -> bool:
    return task_for(tasks, topic) == name


@dataclass(frozen=True, slots=True)
class Sent:
    """The numbers of messages that a replay to one consumer sent and skipped."""

    sent: int = 0
    not_taken: int = 0
    """The number of messages skipped because the consumer does not handle their topic."""
    not_published: int = 0
    """The number of messages skipped because they are pending, dead or discarded."""


def replay_to_consumer(
    messages: Messages,
    name: str,
    *,
    queue: str = "",
    chunk: int = CHUNK,
    progress: Progress | None = None,
) -> Sent:
    """Send the published messages among ``messages`` to the consumer called ``name``.

    If ``queue`` is not given, the queue is looked up in ``OUTBOX["TOPOLOGY"]``. It is the queue
    with the consumer's name, or else the only queue that lists the consumer or whose bindings cover
    its topics. If ``name`` is a Celery task, the publisher that lists it in ``TASKS`` sends the
    messages. Other consumers of the same queue skip the messages that they have already processed.

    :raises NoQueueOfConsumer: If the consumer's queue cannot be determined.
    :raises ReplayStopped: At the first message that the broker does not confirm.
    """
    sent = seen = not_taken = 0
    most = outbox_settings().batch_bytes
    with destination_of(name, queue) as destination:
        for ids in id_chunks(messages, chunk):
            rows = (
                every_message().published().filter(kind__in=EVENT_KINDS, id__in=ids).order_by("id")
            )
            # Load no more bytes at a time than a relay does in one claim.
            for part in parts_by_size(rows.values_list("id", "size"), most):
                found = _messages(rows.filter(id__in=part))
                taken = [message for message in found if destination.takes(message.topic)]
                _send(destination, taken, sent)
                sent, not_taken = sent + len(taken), not_taken + len(found) - len(taken)
            seen += len(ids)
            if progress is not None:
                progress(seen)
    return Sent(sent, not_taken, seen - sent - not_taken)


def _messages(rows: OutboxMessageQuerySet) -> list[Message]:
    source = outbox_settings().source
    # Read the payload as text, so that it is sent exactly as it is stored.
    with_body = rows.annotate(body=Cast("payload", TextField()))
    return [
        Message(id=message_id, created_at=as_utc(created_at), source=source, **rest)
        for message_id, created_at, rest in (
            (row.pop("message_id"), row.pop("created_at"), row)
            for row in with_body.values(*_COLUMNS, "body")
        )
    ]


def _send(destination: Destination, messages: list[Message], sent_before: int) -> None:
    """Send the messages in sub-batches, and raise ``ReplayStopped`` if one is not confirmed."""
    unsent = {message.id: message for message in messages}
    for batch in _rounds(messages):
        receipts = destination.publish(batch)
        for receipt in receipts:
            if receipt.outcome is Outcome.CONFIRMED:
                del unsent[receipt.message_id]
        failed = next((each for each in receipts if each.message_id in unsent), None)
        if failed is not None:
            raise ReplayStopped(
                sent_before + len(messages) - len(unsent),
                failed.message_id,
                failed.reason or failed.outcome.name.lower().replace("_", " "),
                _just_before(unsent.values()),
            )


def _rounds(messages: Sequence[Message]) -> list[list[Message]]:
    """Split the messages into sub-batches that contain at most one message of each aggregate."""
    rounds: list[list[Message]] = []
    earlier: Counter[tuple[str, str]] = Counter()
    for message in messages:
        aggregate = (message.aggregate_type, message.aggregate_id)
        number = earlier[aggregate]
        if message.is_ordered:
            earlier[aggregate] += 1
        if number == len(rounds):
            rounds.append([])
        rounds[number].append(message)
    return rounds


def _just_before(messages: Iterable[Message]) -> datetime:
    """Return a timestamp shortly before the oldest of these messages was enqueued."""
    first = min(message.created_at for message in messages if message.created_at is not None)
    return first.replace(microsecond=0) - timedelta(seconds=1)
