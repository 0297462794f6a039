"""Signals: what happened to a message, a lease or a broker, for code that wants to know.

Sent with ``send_robust``: a receiver that raises is logged and disturbs nobody. Inside the producer's
transaction only ``message_enqueued`` is sent; the relay sends its own after it has settled, and each
of them is also a log line: one for each change, topic and reason, never one for each row.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta

from django.dispatch import Signal

from django_outbox.batches import Claimed, Dead, Retry
from django_outbox.exceptions import is_interrupt
from django_outbox.logs import Traceback, class_name, messages_in_words
from django_outbox.messages import Message

logger = logging.getLogger("django_outbox.relay")

#: Sent in the caller's transaction, after the rows are written. Arguments: ``messages`` (list of
#: OutboxMessage). ``sender`` is OutboxMessage.
message_enqueued = Signal()
#: After a settle. Arguments: ``messages`` (list of Message).
message_published = Signal()
#: After a settle. Arguments: ``message`` (Message), ``attempts``, ``reason``, ``cause`` (one of a few
#: words), ``delay`` (timedelta until the next try).
message_failed = Signal()
#: After a settle. Arguments: ``message`` (Message), ``attempts``, ``reason``, ``cause``.
message_dead = Signal()
#: After a settle that found its lease gone. Arguments: ``count``, ``message_ids`` (list of UUID).
lease_lost = Signal()
#: Arguments: ``publisher`` (alias), ``reason``.
breaker_opened = Signal()
#: Arguments: ``publisher`` (alias), ``open_for`` (timedelta).
breaker_closed = Signal()
#: After a delivery that was not processed. Arguments: ``consumer`` (Consumer), ``message`` (Message),
#: ``error`` (what the handler raised; its text may hold values), ``failed`` (Failed).
consumer_failed = Signal()
#: After the ack of a message that no consumer takes, where the queue's ``WITHOUT_CONSUMER`` is
#: ``"acknowledge"``. Arguments: ``queue`` (name), ``message`` (Message).
message_unwanted = Signal()
#: After a pruning. Arguments: ``deleted`` (dict: number of rows by kind, ``published`` for example).
messages_pruned = Signal()

#: How many message ids a log line names.
_NAMED = 5


def notify(signal: Signal, sender: object = None, **arguments: object) -> None:
    """Send a signal from a worker, and log what ``send_robust`` lets through, such as ``SystemExit``."""
    try:
        signal.send_robust(sender, **arguments)
    except BaseException as error:
        if is_interrupt(error):
            raise
        logger.error(
            "A signal receiver raised %s. The receivers after it were not called.\n%s",
            class_name(error),
            Traceback(error),
            extra={"event": "signal_receiver_failed", "error": class_name(error)},
        )


def send_message_published(messages: Sequence[Message]) -> None:
    """Log and send that these messages are published."""
    logger.debug(
        "Published %s.",
        messages_in_words(len(messages)),
        extra={"event": "message_published", "count": len(messages)},
    )
    notify(message_published, messages=list(messages))


def send_message_failed(failed: Sequence[tuple[Claimed, Retry]]) -> None:
    """Log and send that these attempts failed; the messages are due again later."""
    for messages, reason, fields in _by_topic_and_reason(failed):
        logger.warning(
            "Publishing failed, %s will be tried again: %s (%s)",
            messages_in_words(len(messages)),
            reason,
            _named(messages),
            extra={"event": "message_failed", **fields},
        )
    for claimed, settlement in failed:
        notify(
            message_failed,
            message=claimed.message,
            attempts=max(claimed.charged, 1),
            reason=settlement.reason,
            cause=settlement.cause,
            delay=settlement.delay,
        )


def send_message_dead(dead: Sequence[tuple[Claimed, Dead]]) -> None:
    """Log and send that these messages are given up until somebody acts."""
    for messages, reason, fields in _by_topic_and_reason(dead):
        logger.error(
            "Gave up on %s: %s (%s). Requeue or discard what is dead.",
            messages_in_words(len(messages)),
            reason,
            _named(messages),
            extra={"event": "message_dead", **fields},
        )
    for claimed, settlement in dead:
        notify(
            message_dead,
            message=claimed.message,
            attempts=claimed.attempts,
            reason=settlement.reason,
            cause=settlement.cause,
        )


def send_lease_lost(messages: Sequence[Message]) -> None:
    """Log and send that another relay has taken these rows over, and publishes them as well."""
    logger.warning(
        "Lost the lease of %s before the outcome was settled (%s): LEASE is too short for what"
        " publishing takes here, or this process stood still. Expect a second delivery.",
        messages_in_words(len(messages)),
        _named(messages),
        extra={"event": "lease_lost", "count": len(messages)},
    )
    notify(lease_lost, count=len(messages), message_ids=[message.id for message in messages])


def send_breaker_opened(publisher: str, reason: str) -> None:
    """Log and send that this publisher's broker takes no messages."""
    logger.error(
        "The broker of %r is down: %s. Its messages wait; no attempt is charged.",
        publisher,
        reason,
        extra={"event": "breaker_opened", "publisher": publisher, "reason": reason},
    )
    notify(breaker_opened, publisher=publisher, reason=reason)


def send_breaker_closed(publisher: str, open_for: timedelta) -> None:
    """Log and send that this publisher's broker takes messages again."""
    seconds = open_for.total_seconds()
    logger.warning(
        "The broker of %r is back after %.1f s.",
        publisher,
        seconds,
        extra={"event": "breaker_closed", "publisher": publisher, "open_for": seconds},
    )
    notify(breaker_closed, publisher=publisher, open_for=open_for)


def send_messages_pruned(deleted: Mapping[str, int]) -> None:
    """Log and send how many rows of each kind were older than their retention and are deleted."""
    total = sum(deleted.values())
    if total:
        kinds = ", ".join(f"{name} {count:,}" for name, count in deleted.items() if count)
        logger.info(
            "Pruned: %s.",
            kinds,
            extra={"event": "messages_pruned", "count": total, "deleted": dict(deleted)},
        )
    notify(messages_pruned, deleted=dict(deleted))


def _by_topic_and_reason(
    settlements: Sequence[tuple[Claimed, Retry | Dead]],
) -> Iterator[tuple[list[Message], str, dict[str, object]]]:
    """The messages of each line, why, and the fields of its record."""
    grouped: dict[tuple[str, str], list[Message]] = {}
    for claimed, settlement in settlements:
        grouped.setdefault((claimed.message.topic, settlement.reason), []).append(claimed.message)
    for (topic, reason), messages in grouped.items():
        yield messages, reason, {"topic": topic, "count": len(messages), "reason": reason}


def _named(messages: Sequence[Message]) -> str:
    named = ", ".join(f"{message.topic} {message.id}" for message in messages[:_NAMED])
    return named if len(messages) <= _NAMED else f"{named} and {len(messages) - _NAMED} more"


# The names that programs written against 0.1.0 use.
tell_published = send_message_published
tell_failed = send_message_failed
tell_dead = send_message_dead
tell_lease_lost = send_lease_lost
tell_breaker_opened = send_breaker_opened
tell_breaker_closed = send_breaker_closed
tell_pruned = send_messages_pruned
