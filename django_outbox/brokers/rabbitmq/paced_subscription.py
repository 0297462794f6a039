"""Receive from a queue without filling the memory with large messages.

RabbitMQ limits only the number of unacknowledged messages, and not their bytes. But it has to wait if a
client does not read its socket, so the subscription reads slowly while its owner is behind.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.frames import RawDelivery
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery, Subscription

#: A chunk ends once its messages have this many bytes.
CHUNK_BYTES: Final = 4 * 1024 * 1024
#: While the untaken messages have more bytes than this, the subscription reads slowly.
_WAITING_BYTES: Final = 2 * CHUNK_BYTES
#: It then pauses for these seconds after these bytes. RabbitMQ drops a client that reads nothing for 30 s.
_PAUSE: Final = 2.0
_BYTES_BETWEEN_PAUSES: Final = 512 * 1024


class PacedSubscription(Subscription):
    """A subscription whose owner takes the messages in chunks of a limited size."""

    def __init__(self, options: ConnectionOptions, queues: Sequence[str], *, prefetch: int) -> None:
        self._room = threading.Condition()
        self._waiting_bytes = 0
        self._bytes_since_pause = 0
        self._is_closing = False
        super().__init__(options, queues, prefetch=prefetch)

    @property
    def has_waiting(self) -> bool:
        """Whether there are messages to take."""
        return not self._deliveries.empty()

    def chunk(self, limit: int, timeout: float) -> list[AmqpDelivery]:
        """Return up to ``limit`` messages, waiting up to ``timeout`` for each, or fewer if they are large."""
        taken: list[AmqpDelivery] = []
        size = 0
        while len(taken) < limit and size < CHUNK_BYTES and (more := self.take(1, timeout)):
            taken += more
            size += len(more[0].body)
        with self._room:
            self._waiting_bytes -= size
            self._room.notify()
        return taken

    def close(self, *, wait: bool = True) -> None:
        with self._room:
            self._is_closing = True
            self._room.notify()
        super().close(wait=wait)

    # The methods below run only in the I/O thread.

    def on_closed(self, reason: CloseReason) -> None:
        # The deliveries refer to this object, so only a full garbage collection would free them.
        self.unsettled.clear()
        while self.take(1, 0):
            pass
        super().on_closed(reason)

    def _on_delivery(self, raw: RawDelivery) -> None:
        if self._is_closing:
            return  # RabbitMQ takes it back.
        with self._room:
            self._waiting_bytes += len(raw.body)
        super()._on_delivery(raw)
        self._on_waiting()
        if self._has_room():
            return
        self._bytes_since_pause += len(raw.body)
        if self._bytes_since_pause >= _BYTES_BETWEEN_PAUSES:
            self._bytes_since_pause = 0
            with self._room:
                self._room.wait_for(self._has_room, _PAUSE)

    def _on_waiting(self) -> None:
        """Handle a message that can be taken. Subclasses override this hook."""

    def _has_room(self) -> bool:
        return self._waiting_bytes <= _WAITING_BYTES or self._is_closing
