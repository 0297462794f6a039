"""Keep what is published in a list, like Django's e-mail backend of that name: for tests."""

from __future__ import annotations

from collections.abc import Sequence

from django_outbox.messages import Message
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt

#: Everything that this process has published through ``LocMemPublisher``, oldest first. The ``outbox``
#: fixture and ``OutboxTestMixin`` empty it before each test; ``outbox.clear()`` does it by hand.
outbox: list[Message] = []


class LocMemPublisher(InProcessPublisher):
    """Confirms every message and keeps it in ``locmem.outbox``. Has no options."""

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Keep the messages in the order given."""
        outbox.extend(messages)
        return [Receipt(message.id, Outcome.CONFIRMED) for message in messages]
