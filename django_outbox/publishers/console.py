"""A publisher for development that prints messages, like Django's console email backend."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, TextIO

from django_outbox.messages import Message
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt


class ConsolePublisher(InProcessPublisher):
    """Writes each message to standard output and confirms it.

    The payload is printed as it is stored: encrypted fields stay encrypted, and all other fields
    are in plaintext. Set the ``STREAM`` option to write to another text stream.
    """

    option_names = ("STREAM",)

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        super().__init__(alias, options)
        self._given: TextIO | None = options.get("STREAM")

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Print and confirm each message. If writing fails, the message's outcome is ``BROKER_DOWN``."""
        return [self._receipt(message) for message in messages]

    def probe(self) -> str:
        """Return an error text if the stream is closed, or otherwise an empty string."""
        return "the stream is closed" if self._stream.closed else ""

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[tuple[str, str]]:
        """Return a ``(problem, hint)`` pair for each unknown option and for an unwritable ``STREAM``."""
        problems = super().check(alias, options)
        if not hasattr(options.get("STREAM", sys.stdout), "write"):
            problems.append(
                (
                    f"OUTBOX['PUBLISHERS'][{alias!r}]['STREAM'] cannot be written to.",
                    "Pass an open text stream, or leave it out.",
                )
            )
        return problems

    @property
    def _stream(self) -> TextIO:
        # Looked up at each call: tests and servers replace sys.stdout.
        return self._given or sys.stdout

    def _receipt(self, message: Message) -> Receipt:
        try:
            _write(self._stream, _block(message))
        except (OSError, ValueError) as error:
            reason = f"the stream cannot be written to: {type(error).__name__}"
            return Receipt(message.id, Outcome.BROKER_DOWN, reason)
        return Receipt(message.id, Outcome.CONFIRMED)


def _write(stream: TextIO, block: str) -> None:
    try:
        stream.write(block)
    except UnicodeEncodeError:
        # A terminal without UTF-8 support is not an outage, so escape the other characters.
        stream.write(block.encode("ascii", "backslashreplace").decode("ascii"))
    stream.flush()


def _block(message: Message) -> str:
    aggregate = f"{message.aggregate_type} {message.aggregate_id}"
    return (
        f"{message.topic} {message.id}\n"
        f"  aggregate: {aggregate if message.is_ordered else '(no order)'}\n"
        f"  size:      {len(message.body.encode()):,} bytes, attempt {message.attempt}\n"
        f"  payload:   {message.body}\n\n"
    )
