"""Django signals that report what happened to messages, leases and brokers.

They are sent with ``send_robust()``, so an exception in a receiver is logged and not raised. Only
``message_enqueued`` is sent inside the producer's transaction. If one of its receivers aborts that
transaction with a database error, ``enqueue`` raises ``EffectUndone``.

The relay sends its signals after it has recorded the outcome. It also logs failures, with one
record for each topic and reason rather than one for each message.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

from django.dispatch import Signal

from django_outbox.causes import Cause
from django_outbox.exceptions import is_interrupt
from django_outbox.foundation.logs import Traceback, class_name, message_count_text
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.routing import server_of

if TYPE_CHECKING:
    from django_outbox.messages.batches import Claimed, Dead, Retry

logger = get_logger("django_outbox.relay")

#: Sent in the caller's transaction, after the rows are written. Arguments: ``messages`` (list of
#: OutboxMessage). ``sender`` is OutboxMessage.
message_enqueued = Signal()
#: Sent after messages are marked as published. Arguments: ``messages`` (list of Message).
message_published = Signal()
#: Sent for each message that failed and will be retried. Arguments: ``message`` (Message),
#: ``attempts``, ``reason``, ``cause`` (a short code), ``delay`` (timedelta until the next attempt).
message_failed = Signal()
#: Sent for each message that is marked as dead. Arguments: ``message`` (Message), ``attempts``,
#: ``reason``, ``cause``.
message_dead = Signal()
#: Sent when the relay lost its lease before it could record the outcome of messages. Arguments:
#: ``count``, ``message_ids`` (list of UUID).
lease_lost = Signal()
#: Sent when a broker stops accepting messages. Arguments: ``publisher`` (alias), ``reason``.
breaker_opened = Signal()
#: Sent when a broker accepts messages again. Arguments: ``publisher`` (alias), ``open_for``
#: (timedelta).
breaker_closed = Signal()
#: Sent when a consumer fails to process a message. Arguments: ``consumer`` (Consumer), ``message``
#: (Message), ``error`` (the exception, which may contain personal data), ``failed`` (Failed, which
#: has the kind of failure and the reason).
consumer_failed = Signal()
#: Sent after a message without a matching consumer is acknowledged because the queue's
#: ``WITHOUT_CONSUMER`` is ``"acknowledge"``. Arguments: ``queue`` (name), ``message`` (Message).
message_unwanted = Signal()
#: Sent after each pruning run. Arguments: ``deleted`` (a dict with the number of rows of each kind,
#: such as ``published``).
messages_pruned = Signal()
#: Sent when the real backend has accepted an e-mail, before the relay records that. Arguments: ``message``
#: (Message), ``email`` (EmailMessage), ``service_id`` (the mail service's id of the e-mail, or None).
mail_sent = Signal()
#: Sent after each request to a view for incoming webhooks. Arguments: ``name`` (the name of the webhook's
#: sender), ``outcome`` (a short code).
webhook_received = Signal()
#: Sent after a webhook sender has recorded the results of requests. Arguments: ``attempts`` (list of
#: AttemptRecord).
webhooks_attempted = Signal()

#: The maximum number of message ids in one log record.
_NAMED = 5
#: A message that is dead for one of these causes would be refused again.
_FINAL_CAUSES = (Cause.TENANT_RETIRED, Cause.OTHER_TENANT)
_ONLY_DISCARD = "Such a message is always refused, so discard it."


def notify(signal: Signal, sender: object = None, **arguments: object) -> None:
    """Send a signal from a worker, without letting a signal receiver end the process.

    Exceptions that ``send_robust()`` does not catch, such as ``SystemExit``, are logged. Only
    ``KeyboardInterrupt`` is raised.
    """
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
    """Log that these messages were published, and send ``message_published``."""
    logger.debug(
        "Published %s.",
        message_count_text(len(messages)),
        extra={"event": "message_published", "count": len(messages)},
    )
    notify(message_published, messages=list(messages))


def send_message_failed(failed: Sequence[tuple[Claimed, Retry]]) -> None:
    """Log the failed attempts, and send ``message_failed`` for each message."""
    for messages, reason, fields in _by_topic_and_reason(failed):
        logger.warning(
            "Publishing failed, %s will be tried again: %s (%s)",
            message_count_text(len(messages)),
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


def send_message_dead(
    dead: Sequence[tuple[Claimed, Dead]], commands: str = "outbox_requeue or outbox_discard"
) -> None:
    """Log that these messages were marked as dead, and send ``message_dead`` for each one.

    ``commands`` names the management commands that the log record tells the operator to run.
    """
    final = {each.reason for _, each in dead if each.last_cause in _FINAL_CAUSES}
    for messages, reason, fields in _by_topic_and_reason(dead):
        advice = _ONLY_DISCARD if reason in final else f"Fix the cause, then run {commands}."
        logger.error(
            "Marked %s as dead: %s (%s). %s",
            message_count_text(len(messages)),
            reason,
            _named(messages),
            advice,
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
    """Log that the relay lost its lease on these messages, and send ``lease_lost``."""
    logger.warning(
        "Lost the lease of %s before the outcome was recorded (%s), so duplicates are"
        " possible. Either this process was paused, or LEASE is too short and should be"
        " increased. Deleting a tenant also ends the leases of its messages.",
        message_count_text(len(messages)),
        _named(messages),
        extra={"event": "lease_lost", "count": len(messages)},
    )
    notify(lease_lost, count=len(messages), message_ids=[message.id for message in messages])


def send_breaker_opened(publisher: str, reason: str) -> None:
    """Log that the publisher's broker is down, and send ``breaker_opened``."""
    logger.error(
        "The %s of %r is down: %s. Its messages wait without using up attempts.",
        server_of(publisher),
        publisher,
        reason,
        extra={"event": "breaker_opened", "publisher": publisher, "reason": reason},
    )
    notify(breaker_opened, publisher=publisher, reason=reason)


def send_breaker_closed(publisher: str, open_for: timedelta) -> None:
    """Log that the publisher's broker is back, and send ``breaker_closed``."""
    seconds = open_for.total_seconds()
    server = server_of(publisher)
    if server == "broker":
        text = "The %s of %r is back after %.1f s."
    else:  # A mail server lets clients connect even while it refuses all of their mail.
        text = "Trying the %s of %r again after %.1f s. It accepts connections, but may still refuse mail."
    logger.warning(
        text,
        server,
        publisher,
        seconds,
        extra={"event": "breaker_closed", "publisher": publisher, "open_for": seconds},
    )
    notify(breaker_closed, publisher=publisher, open_for=open_for)


def send_messages_pruned(deleted: Mapping[str, int]) -> None:
    """Log how many rows of each kind were pruned, and send ``messages_pruned``."""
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
    """Group messages by topic and reason. Yield each group, its reason and its log attributes."""
    grouped: dict[tuple[str, str], list[Message]] = {}
    for claimed, settlement in settlements:
        grouped.setdefault((claimed.message.topic, settlement.reason), []).append(claimed.message)
    for (topic, reason), messages in grouped.items():
        yield messages, reason, {"topic": topic, "count": len(messages), "reason": reason}


def _named(messages: Sequence[Message]) -> str:
    named = ", ".join(f"{message.topic} {message.id}" for message in messages[:_NAMED])
    return named if len(messages) <= _NAMED else f"{named} and {len(messages) - _NAMED} more"
