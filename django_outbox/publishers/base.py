"""The interface that every publisher implements, and code that publishers share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum, auto
from typing import Any, ClassVar, Final, Protocol, runtime_checkable
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.libraries.loggers import lasting_logger
from django_outbox.foundation.logs import Traceback
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy
from django_outbox.messages.routing import ENDPOINT_EVENTS

__all__ = ["Bounded", "Outcome", "Publisher", "Receipt"]

# Receipts, which report a publisher's result for each message.


class Outcome(Enum):
    """The result of passing one message to a publisher."""

    CONFIRMED = auto()
    """The broker has accepted the message and is now responsible for it."""
    REJECTED = auto()
    """The message cannot be delivered until a problem is fixed, such as a missing queue."""
    FAILED = auto()
    """This attempt was refused or timed out, but the next attempt may succeed."""
    EXPIRED = auto()
    """The message expired before it was sent, so it is discarded."""
    NOT_SENT = auto()
    """The message was not sent, or it failed because of another message. No attempt is counted."""
    BROKER_DOWN = auto()
    """The broker is unreachable or has blocked publishing.

    No attempt is counted, and the publisher's circuit breaker opens.
    """
    POSTPONED = auto()
    """This message has to wait, for example for a key provider that is down, but others need not.

    The message is due again after a delay, and no attempt is counted.
    """


#: The values of ``Receipt.cause`` that get no metric label of their own. Metrics and signals report
#: the outcome's name instead, because alert rules expect that.
_UNLABELLED: Final = {"", *Cause} - {Cause.RETURNED, Cause.NACKED, Cause.OUTAGE}


@dataclass(frozen=True, slots=True)
class Receipt:
    """A publisher's result for one message. The ``reason`` must not contain payload values."""

    message_id: UUID
    outcome: Outcome
    reason: str = ""
    cause: str = ""
    """An optional code that is more specific than the outcome, such as ``returned`` or ``nacked``.

    It is stored with the message. If it is a ``django_outbox.causes.Cause``, operators see advice for it.
    """
    is_unroutable: bool = False
    """Whether a ``REJECTED`` message is valid but has no destination.

    Examples are a missing queue, exchange or permission. No attempt is counted.
    """
    delay: timedelta | None = None
    """How long a ``POSTPONED`` or ``FAILED`` message should wait. If it is None, the relay chooses the delay."""
    is_permanent: bool = False
    """Whether a ``REJECTED`` message can never succeed, so that it is marked as dead without a retry."""

    @property
    def kind(self) -> str:
        """Return the short code under which metrics and signals report this result.

        For most built-in causes, and if there is no cause, it is the outcome's name in lower case,
        such as ``failed``. For ``returned``, ``nacked``, ``outage`` and a publisher's own codes, it
        is ``cause``.
        """
        return self.outcome.name.lower() if self.cause in _UNLABELLED else str(self.cause)


@runtime_checkable
class Bounded(Protocol):
    """A publisher whose ``publish()`` has a known maximum duration.

    The relay checks at startup that the lease is long enough for that duration.
    """

    @property
    def longest_publish(self) -> timedelta:
        """Return the longest time that ``publish()`` can take, even if the broker hangs."""
        ...


@runtime_checkable
class Publisher(Protocol):
    """The interface for sending messages to one broker.

    A publisher must not read Django's settings itself, and must not connect before the first call
    of ``publish()`` or ``probe()``.

    :param alias: The publisher's key in ``OUTBOX["PUBLISHERS"]``.
    :param options: The options of that entry.
    """

    supports_concurrent_publish: ClassVar[bool]
    """Whether the relay may call ``publish()`` from several worker threads at the same time.

    If it is False or missing, the relay makes one call at a time, in its own thread.
    """

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None: ...

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send messages and wait until the broker has confirmed or refused each of them.

        This method must not raise exceptions; it reports an outage in the receipts. It must return
        within the confirm timeout plus the time needed to connect. A publisher that knows this
        limit should also implement ``Bounded``.

        :param messages: The messages to send.
        :returns: Exactly one receipt per message, in any order. The outcome may be ``CONFIRMED``
            only if the broker has taken responsibility for the message.
        """
        ...

    def probe(self) -> str:
        """Ask the broker whether it can accept messages.

        :returns: An empty string if it can, or otherwise the reason why it cannot.
        """
        ...

    def close(self) -> None:
        """Close connections and end threads. The publisher can be used again afterwards."""
        ...

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """Validate the publisher's options for Django's system checks.

        :param alias: The publisher's key in ``OUTBOX["PUBLISHERS"]``.
        :param options: The options of that entry.
        :returns: A list of ``(problem, hint)`` pairs. Each problem should name
            ``OUTBOX['PUBLISHERS'][alias]`` and the invalid option.
        """
        ...


def is_concurrent(publisher: object) -> bool:
    """Return whether several threads may call the publisher's ``publish()`` at the same time."""
    return getattr(publisher, "supports_concurrent_publish", False)


def creates_deliveries(publisher: object) -> bool:
    """Return whether the publisher writes delivery rows to the database instead of sending messages.

    The relay passes a whole batch to such a publisher in one call, because the publisher keeps the
    order of the messages itself.
    """
    return getattr(publisher, "creates_deliveries", False)


def failed_destination(publisher: object, topic: str, cause: str) -> str | None:
    """Return the exchange or Kafka topic of this topic, if ``cause`` concerns all that is sent there."""
    destination_of = getattr(publisher, "destination_of", None)
    if destination_of is None or cause not in (Cause.NO_DESTINATION, Cause.ACCESS_REFUSED):
        return None
    destination: str | None = destination_of(topic)
    return destination


def own_retry_policies(
    publisher: object, messages: Iterable[Message], default: RetryPolicy
) -> dict[UUID, RetryPolicy]:
    """Return the retry policies that replace the relay's policy ``default``, by message id.

    Only a publisher that runs Django tasks has any, because a task can have its own options.
    """
    policy_for = getattr(publisher, "retry_policy_for", None)
    if policy_for is None:
        return {}
    return {message.id: policy_for(message, default) for message in messages}


# What publishers that need no broker have in common.


class InProcessPublisher:
    """The base class of publishers that need no broker and run in the relay's own thread."""

    supports_concurrent_publish: ClassVar[bool] = False
    option_names: ClassVar[tuple[str, ...]] = ()

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        self.alias = alias

    def probe(self) -> str:
        """Return an empty string, because this publisher can always accept messages."""
        return ""

    def close(self) -> None:
        """Do nothing, because this publisher has no connections."""

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """Return a ``(problem, hint)`` pair for each unknown option."""
        known = ", ".join(map(repr, cls.option_names)) or "none"
        return [
            (
                f"OUTBOX['PUBLISHERS'][{alias!r}][{name!r}] is not an option of {cls.__name__}.",
                f"Its options: {known}.",
            )
            for name in options
            if name not in cls.option_names
        ]


class ConsumersPublisher(InProcessPublisher):
    """The base class of publishers whose messages go to this project's own consumers.

    The option ``WITHOUT_CONSUMER`` decides what happens to a message that no consumer handles.
    """

    option_names = ("WITHOUT_CONSUMER",)

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        super().__init__(alias, options)
        if problems := _wrong_choice(alias, options):
            raise ImproperlyConfiguredOutbox(" ".join(problems[0]))
        self._confirms_unhandled = options.get("WITHOUT_CONSUMER") == "confirm"

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """Return a (problem, hint) pair for each unknown or invalid option."""
        return super().check(alias, options) + _wrong_choice(alias, options)

    def _unhandled(self, message: Message, reason: str) -> Receipt:
        """Return the receipt for a message that no consumer handles."""
        if self._confirms_unhandled or message.topic.startswith(f"{ENDPOINT_EVENTS}."):
            return Receipt(message.id, Outcome.CONFIRMED)
        reason += f", or set OUTBOX['PUBLISHERS'][{self.alias!r}]['WITHOUT_CONSUMER'] to 'confirm'"
        return Receipt(message.id, Outcome.REJECTED, reason, Cause.UNHANDLED, is_unroutable=True)


def _wrong_choice(alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
    if options.get("WITHOUT_CONSUMER", "reject") in ("reject", "confirm"):
        return []
    problem = f"OUTBOX['PUBLISHERS'][{alias!r}]['WITHOUT_CONSUMER'] must be 'reject' or 'confirm'."
    hint = (
        "With 'reject', a message without a matching consumer stays in the outbox. With"
        " 'confirm', it is marked as published."
    )
    return [(problem, hint)]


# Receipts for a publisher that raised an unexpected exception.

logger = lasting_logger(__name__)


def unexpected_error(
    alias: str, error: BaseException, messages: Sequence[Message]
) -> list[Receipt]:
    """Log an exception from the publisher ``alias``, and return a ``BROKER_DOWN`` receipt per message.

    It is unknown which messages were sent, so all of them will be sent again. The receipts name
    only the exception's class, because its message may contain personal data.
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
