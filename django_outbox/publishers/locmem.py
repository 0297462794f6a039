"""A publisher for tests that keeps messages in a list, like Django's locmem email backend."""

from __future__ import annotations

from collections.abc import Sequence

from django_outbox.messages import Message
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt

#: The messages that this process has published through ``LocMemPublisher``, oldest first. The
#: ``outbox`` fixture and ``OutboxTestMixin`` empty the list before each test. You can also call
#: ``outbox.clear()``.
outbox: list[Message] = []


class LocMemPublisher(InProcessPublisher):
    """Confirms every message and appends it to ``locmem.outbox``. It has no options."""

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Append the messages to ``locmem.outbox`` in the given order, and confirm them."""
        outbox.extend(messages)
        return [Receipt(message.id, Outcome.CONFIRMED) for message in messages]
