"""The codes that say why a message could not be published or handled.

A code is stored beside the error's text. Advice for operators is chosen by the code, because the text can be
anything that a handler or a broker wrote.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final

__all__ = ["Cause"]

#: The size of the columns that store a cause.
CAUSE_LENGTH: Final = 30


class Cause(StrEnum):
    """Why an attempt failed, or why work ended without one. The values are stored, so they never change.

    A stored cause can also be empty, or a code of another version or of a third-party publisher.
    """

    # Publishing.
    NO_ROUTE = auto()
    """No pattern in ``OUTBOX["ROUTES"]`` matches the topic."""
    RETURNED = auto()
    """RabbitMQ returned the message, because no queue is bound to its topic."""
    NO_DESTINATION = auto()
    """The exchange, Kafka topic or Celery task for the message does not exist or is not configured."""
    WAITS_FOR_EARLIER = auto()
    """An earlier event of the aggregate must reach the same queue or consumer first. No attempt was made."""
    ACCESS_REFUSED = auto()
    """The broker's user may not publish to the destination."""
    NACKED = auto()
    """RabbitMQ refused the message, because a queue is full or down."""
    UNCONFIRMED = auto()
    """RabbitMQ did not confirm the message in time, usually because a queue is down."""
    PARTITION_DOWN = auto()
    """The message's Kafka partition is unavailable, although the cluster answers."""
    TOO_LARGE = auto()
    """The message exceeds a size limit of the broker or of its receiver."""
    ABANDONED = auto()
    """The message had no attempts left when it was claimed, usually because relays died with it."""
    MAIL_REFUSED = auto()
    """The mail server refused an e-mail permanently, or one of its addresses is invalid."""
    MAIL_DEFERRED = auto()
    """The mail server refused an e-mail temporarily."""
    MAIL_ACCOUNT = auto()
    """An e-mail was refused for a reason that usually concerns the whole account, such as a quota."""
    MAIL_SINGLED_OUT = auto()
    """An e-mail was refused for such a reason, but other e-mail was accepted afterwards."""

    # Handling.
    UNHANDLED = auto()
    """No consumer handles the topic."""
    RAISED = auto()
    """The handler raised an exception."""
    EXPECTED = auto()
    """A durable task raised an exception in its ``throws``. Its call is finished, and is no dead letter."""
    HANDLER_REJECTED = auto()
    """The handler raised ``RejectMessage``."""
    HANDLER_POSTPONED = auto()
    """The handler raised ``PostponeMessage``, or had to wait for another transaction."""
    CRASHED = auto()
    """The process ended while it handled the message."""
    TIMED_OUT = auto()
    """The handler was interrupted because it ran for too long."""
    STOPPED = auto()
    """An operator stopped the handler."""
    PARTLY_COMMITTED = auto()
    """A statement of the handler committed its transaction early, and the attempt did not complete."""
    ERASED = auto()
    """The handler used an erased value, or tried to store data for an erased person."""
    EXPIRED = auto()
    """The message had not been sent, or its task had not started, by its deadline."""
    MALFORMED = auto()
    """The message cannot be parsed."""
    NOT_STORED = auto()
    """The delivery only keeps the place of a received event that is a dead letter of its queue."""
    BEHIND_DEAD_LETTER = auto()
    """An earlier event of the aggregate is a dead letter of the broker's queue. No attempt was made."""
    ID_CLASH = auto()
    """A different event has the message's id, in the consumer's inbox or among the stored events."""
    INVALID = auto()
    """The payload does not match its schema."""
    UNKNOWN_VERSION = auto()
    """The consumer does not know the message's schema version."""
    MISSING_KEY = auto()
    """The consumer lacks the key that decrypts the message."""
    KEYS_UNREACHABLE = auto()
    """The provider of a keyring is down."""
    OUTAGE = auto()
    """A database that the handler needs is down."""
    SERVICE_DOWN = auto()
    """The message waits, because the handler has raised an exception that ``outage_on`` names."""

    # Publishing and handling.
    CANCELLED = auto()
    """The application cancelled the message before its first attempt."""
    REPLACED = auto()
    """A newer message took over the message's key before its first attempt."""
    TENANT_RETIRED = auto()
    """The message's tenant was deleted."""
    OTHER_TENANT = auto()
    """The message is in one tenant's own outbox, but belongs to another tenant."""


#: The causes which mean that the application has taken a message back.
CANCELLING_CAUSES = (Cause.CANCELLED, Cause.REPLACED)
#: The causes which mean that nothing receives a topic.
UNROUTABLE_CAUSES = (Cause.UNHANDLED, Cause.RETURNED, Cause.NO_ROUTE)
#: The causes which mean that one queue or partition accepts nothing. They count no attempt.
STALL_CAUSES = (Cause.PARTITION_DOWN, Cause.NACKED, Cause.UNCONFIRMED)
#: The causes which mean that something that a handler or publisher needs is down. They count no attempt.
OUTAGE_CAUSES = (
    *STALL_CAUSES,
    Cause.MAIL_ACCOUNT,
    Cause.SERVICE_DOWN,
    Cause.OUTAGE,
    Cause.KEYS_UNREACHABLE,
)
