"""The contract of every publisher, and what publishers have in common. Pure."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum, auto
from typing import Any, ClassVar, Protocol, runtime_checkable
from uuid import UUID

from django_outbox.logs import Traceback
from django_outbox.messages import Message

__all__ = ["Bounded", "Outcome", "Publisher", "Receipt"]

# Receipt: a publisher's verdict on one message. Pure values.


class Outcome(Enum):
    """What became of one message that was handed to a publisher."""

    CONFIRMED = auto()
    """The broker has taken responsibility for it."""
    REJECTED = auto()
    """It cannot be delivered as things stand (too large, unroutable): a retry helps only after somebody acts."""
    FAILED = auto()
    """This attempt failed (nack, time-out of this message); the next one may succeed."""
    EXPIRED = auto()
    """Its time was over before it was sent: it is discarded."""
    NOT_SENT = auto()
    """Its turn did not come, or a neighbour's fault took it along: no attempt is charged."""
    BROKER_DOWN = auto()
    """The broker cannot be reached or has blocked its publishers: no attempt is charged, the breaker opens."""
    POSTPONED = auto()
    """This message has to wait, for example for a database or a key provider that is down, while other messages
    can be published: it is due again after a delay, and no attempt is counted."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The publisher's verdict on one message. ``reason`` holds no payload value."""

    message_id: UUID
    outcome: Outcome
    reason: str = ""
    cause: str = ""
    """One of a few words for what the broker did, where the outcome does not say it: ``returned``,
    ``nacked``. For counting; the reason is for people."""
    is_unroutable: bool = False
    """With REJECTED: nothing is wrong with the message, but it has nowhere to go until somebody changes the
    broker's set-up or the settings (no queue, no exchange, no permission). No attempt is charged."""
    delay: timedelta | None = None
    """With POSTPONED: how long to wait. None lets the relay choose."""

    @property
    def kind(self) -> str:
        """The cause, or else the outcome, as a word to count by."""
        return self.cause or self.outcome.name.lower()


@runtime_checkable
class Bounded(Protocol):
    """A publisher that knows how long it takes at most; the relay holds it against the lease."""

    @property
    def longest_publish(self) -> timedelta:
        """After how long ``publish`` has returned, whatever the broker does."""
        ...


class Publisher(Protocol):
    """The adapter to one broker.

    A class is made with ``(alias, options)`` from ``OUTBOX["PUBLISHERS"]``; it reads no settings and
    opens no connection before the first publish or probe.
    """

    supports_concurrent_publish: ClassVar[bool]
    """Whether ``publish`` may run in several threads at once, none of them the caller's own.
    False: the relay calls it in its own thread, one round at a time."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None: ...

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send one round and wait until the broker has confirmed or refused each message.

        Returns exactly one receipt for each message, in any order, and CONFIRMED only for what the
        broker has taken responsibility for. Raises nothing: an outage is a receipt too. It returns
        within the configured confirm timeout plus the time a connection takes; a publisher that
        can name that bound is ``Bounded``.
        """
        ...

    def probe(self) -> str:
        """Ask the broker itself whether it would take messages. Empty: yes; else the reason."""
        ...

    def close(self) -> None:
        """Close connections and end threads. The publisher can be used again afterwards."""
        ...

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """What is wrong with these options, as (problem, hint), for the system checks.

        A problem names its place: ``OUTBOX['PUBLISHERS'][alias]`` and the option.
        """
        ...


# What publishers that need no broker have in common.


class InProcessPublisher:
    """Publishes in the relay's own thread. There is nothing to connect to, to probe or to close."""

    supports_concurrent_publish: ClassVar[bool] = False
    option_names: ClassVar[tuple[str, ...]] = ()

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        self.alias = alias

    def probe(self) -> str:
        """Always takes messages."""
        return ""

    def close(self) -> None:
        """Nothing to close."""

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """Options that do not exist, as (problem, hint)."""
        known = ", ".join(map(repr, cls.option_names)) or "none"
        return [
            (
                f"OUTBOX['PUBLISHERS'][{alias!r}][{name!r}] is not an option of {cls.__name__}.",
                f"Its options: {known}.",
            )
            for name in options
            if name not in cls.option_names
        ]


# The receipts of a publisher that met an error which it does not know.

logger = logging.getLogger(__name__)


def unexpected_error(
    alias: str, error: BaseException, messages: Sequence[Message]
) -> list[Receipt]:
    """An outage for each of the messages: nobody knows what was sent, so all of it is sent again.

    Logs the traceback. The receipts name only the class, because the error's text may contain values.
    """
    reason = f"the publisher raised {type(error).__name__}"
    logger.error(
        "%r: %s.\n%s",
        alias,
        reason,
        Traceback(error),
        extra={"event": "unforeseen", "publisher": alias, "reason": reason},
    )
    return [Receipt(message.id, Outcome.BROKER_DOWN, reason) for message in messages]
