"""Hand messages to the consumers of this process: the default where no broker is configured.

The only publisher that knows consumers. Each consumer takes a message once, however often it is
published: its inbox remembers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any, assert_never

from django_outbox.consumers.delivery import attempt
from django_outbox.consumers.inbox import database_answers
from django_outbox.consumers.policy import Failed, Failure, Result
from django_outbox.consumers.registry import Consumer, consumers_for
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.connecting import refresh_all
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt

_OPTION = "WITHOUT_CONSUMER"
_CHOICES = ("reject", "confirm")
#: An attempt that takes this many seconds to report an outage has waited for a timeout.
SLOW_OUTAGE = 1.0
#: After two such attempts in a row, the consumer skips the topic for so many times as long, up to the maximum.
_PAUSE_FACTOR, _LONGEST_PAUSE = 5, 300.0


class LocalPublisher(InProcessPublisher):
    """Calls every consumer of the topic and confirms when all of them are done with the message.

    In the relay's own thread: handlers use its database connection, and SQLite has one writer.

    A topic that nobody takes is unroutable, as it is for a broker without a queue: the message is retried
    and then kept as dead, so that a misspelt pattern loses nothing. ``{"WITHOUT_CONSUMER": "confirm"}``
    lets such messages pass.

    If a database or a key provider that a consumer needs is down, only the messages that need it are postponed.
    """

    option_names = (_OPTION,)

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        super().__init__(alias, options)
        self._slow_outages: dict[tuple[str, str], tuple[Failed, float]] = {}
        """By consumer and topic: the outage of the last attempt, and until when to skip (monotonic seconds)."""
        self._choice = options.get(_OPTION, "reject")
        if self._choice not in _CHOICES:
            raise ImproperlyConfiguredOutbox(" ".join(_wrong_choice(alias)))

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Call the consumers of each message in turn, one transaction for each of them."""
        return [self._receipt(message) for message in messages]

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """The one option, and nothing else."""
        problems = super().check(alias, options)
        if options.get(_OPTION, "reject") not in _CHOICES:
            problems.append(_wrong_choice(alias))
        return problems

    def _receipt(self, message: Message) -> Receipt:
        # No request ends here: a handler's connection that broke would stay broken.
        refresh_all()
        try:
            consumers = consumers_for(message.topic)
        except ImproperlyConfiguredOutbox as error:
            return Receipt(message.id, Outcome.REJECTED, str(error), is_unroutable=True)
        if not consumers:
            return self._without_consumers(message)
        # Every consumer has its turn; those that are done already pass it over the next time.
        received = message.identified()
        results = [(consumer.name, self._attempt(consumer, received)) for consumer in consumers]
        failures = [(name, what) for name, what in results if isinstance(what, Failed)]
        if not failures:
            return Receipt(message.id, Outcome.CONFIRMED)
        outcomes = [_outcome(failed.failure) for _, failed in failures]
        worst = max(outcomes, key=_PRECEDENCE.index)
        reason = "; ".join(f"consumer {name!r}: {failed.full_reason}" for name, failed in failures)
        if worst is not Outcome.POSTPONED:
            return Receipt(message.id, worst, reason)
        if all(failed.failure is not Failure.UNAVAILABLE for _, failed in failures):
            delays = [failed.delay for _, failed in failures if failed.delay is not None]
            return Receipt(message.id, worst, reason, delay=min(delays, default=None))
        if _is_outbox_down():
            return Receipt(message.id, Outcome.BROKER_DOWN, reason)
        return Receipt(message.id, worst, reason, cause="outage")

    def _attempt(self, consumer: Consumer, message: Message) -> Result:
        """Call the consumer, unless its timeouts on this topic would keep the relay from all other topics."""
        key, began = (consumer.name, message.topic), monotonic()
        previous = self._slow_outages.get(key)
        if previous is not None and began < previous[1]:
            return previous[0]
        result = attempt(consumer, message)
        seconds = monotonic() - began
        is_outage = isinstance(result, Failed) and result.failure is Failure.UNAVAILABLE
        if isinstance(result, Failed) and is_outage and seconds >= SLOW_OUTAGE:
            pause = min(_PAUSE_FACTOR * seconds, _LONGEST_PAUSE) if previous else 0.0
            self._slow_outages[key] = result, monotonic() + pause
        else:
            self._slow_outages.pop(key, None)
        return result

    def _without_consumers(self, message: Message) -> Receipt:
        if self._choice == "confirm":
            return Receipt(message.id, Outcome.CONFIRMED)
        return Receipt(
            message.id,
            Outcome.REJECTED,
            "no consumer of this process takes the topic: declare one in consumers.py, or set"
            f" OUTBOX['PUBLISHERS'][{self.alias!r}][{_OPTION!r}] to 'confirm'",
            is_unroutable=True,
        )


#: Where consumers fail in different ways, the later one is the receipt.
_PRECEDENCE = [Outcome.REJECTED, Outcome.FAILED, Outcome.POSTPONED]


def _is_outbox_down() -> bool:
    """Return whether the outbox's own database is down, in which case no other message can be settled either."""
    database = database_for(outbox_alias())
    # A connection that broke has been closed by now.
    return database.connection.connection is None and not database_answers(database.alias)


def _wrong_choice(alias: str) -> tuple[str, str]:
    return (
        f"OUTBOX['PUBLISHERS'][{alias!r}][{_OPTION!r}] must be 'reject' or 'confirm'.",
        "'reject' keeps a message that no consumer takes; 'confirm' lets it pass.",
    )


def _outcome(failure: Failure) -> Outcome:
    match failure:
        case Failure.UNAVAILABLE | Failure.POSTPONED:
            return Outcome.POSTPONED
        case Failure.RAISED:
            return Outcome.FAILED
        case (
            Failure.REJECTED
            | Failure.MALFORMED
            | Failure.UNKNOWN_TOPIC
            | Failure.UNKNOWN_VERSION
            | Failure.INVALID
        ):
            return Outcome.REJECTED
        case _ as never:
            assert_never(never)
