"""The messages and the consumer with which one conformance test exercises a transport."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from time import monotonic
from typing import Final
from uuid import uuid4

from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import Consumer
from django_outbox.messages import Message
from django_outbox.models import ProcessedMessage

TOPIC: Final = "conformance.tested"


class Killed(KeyboardInterrupt):
    """An exception that simulates a killed process: the worker ends without acknowledging its
    message.

    The source is then closed normally, which sends any premature acknowledgement that was still
    buffered, so that the test notices it.
    """


@dataclass(frozen=True, slots=True)
class Call:
    """A record of one call of the test's handler: the message, and the monotonic time of the call."""

    message: Message
    at: float


class Scenario:
    """A consumer that records its calls, and fails for the messages that a test chooses.

    The handler writes one extra row to the inbox table for each call. A test reads these rows to
    see which calls were committed, so the suite needs no model of its own.
    """

    def __init__(
        self, *, delay: timedelta = timedelta(milliseconds=50), batch: int | None = None
    ) -> None:
        """Create a consumer with three attempts. ``delay`` is its first retry delay, and ``batch``
        its batch size, or None for single messages.
        """
        name = f"conformance {uuid4().hex[:12]}"
        self.consumer = Consumer(
            name=name,
            patterns=(TOPIC,),
            handler=self._handle_batch if batch else self._handle,
            batch=batch,
            retry=(delay, timedelta(milliseconds=50)),
        )
        self.alias = inbox_alias(self.consumer)
        self._effect = f"{name} effect"
        self._calls: list[Call] = []
        self._scripts: dict[str, Callable[[int], object]] = {}
        self._returned: set[str] = set()

    def message(
        self, script: Callable[[int], object] | None = None, *, aggregate: str = ""
    ) -> Message:
        """Return a new message for the test to publish, with ``aggregate`` as its aggregate id.

        Each time the handler receives it, the handler calls ``script`` with the number of that
        call, starting at 1. The script can raise an exception to make the handler fail.
        """
        message = Message(
            id=uuid4(),
            topic=TOPIC,
            body='{"city":"Zürich"}',
            source="/conformance",
            created_at=datetime.now(UTC),
            aggregate_type="conformance" if aggregate else "",
            aggregate_id=aggregate,
            correlation_id="chain",
            headers={"region": "eu"},
        )
        if script:
            self._scripts[str(message.id)] = script
        return message

    def calls(self, message: Message) -> list[Call]:
        """Return the handler's calls for the message, oldest first."""
        return [each for each in self._calls if each.message.id == message.id]

    def attempts(self, message: Message) -> list[int]:
        """Return the attempt number of each call for the message."""
        return [each.message.attempt for each in self.calls(message)]

    def has_returned(self, *messages: Message) -> bool:
        """Return whether the handler has succeeded for each message. It may not have committed yet."""
        return all(str(each.id) in self._returned for each in messages)

    def effects(self) -> list[str]:
        """Return the id of the message of each handler call that was committed, in the order of the
        calls.
        """
        rows = ProcessedMessage.objects.using(self.alias).filter(consumer=self._effect)
        return list(rows.order_by("sequence").values_list("topic", flat=True))

    def _handle(self, message: Message) -> None:
        key = str(message.id)
        self._calls.append(Call(message, monotonic()))
        ProcessedMessage.objects.using(self.alias).create(
            consumer=self._effect, message_id=uuid4(), topic=key, sequence=len(self._calls)
        )
        if script := self._scripts.get(key):
            script(len(self.calls(message)))
        self._returned.add(key)

    def _handle_batch(self, messages: list[Message]) -> None:
        returned = set(self._returned)
        try:
            for message in messages:
                self._handle(message)
        except BaseException:
            self._returned = returned  # The whole batch is rolled back.
            raise


def failing(error: BaseException, times: int = 1_000) -> Callable[[int], None]:
    """Return a function for ``Scenario.message()`` that raises ``error`` in the first ``times``
    calls.
    """

    def script(call: int) -> None:
        if call <= times:
            raise error

    return script
