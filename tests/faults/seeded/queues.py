"""The shop's queues in RabbitMQ, as the oracle reads them."""

from typing import NamedTuple

import pika

_WORK = ("ledger", "notes", "work")
_DEAD = tuple(f"{name}.dead" for name in _WORK)
_LIVE = (*_WORK, "ledger.0", "ledger.1", "ledger.2", *(f"{name}.retry.1s" for name in _WORK))


class Taken(NamedTuple):
    id: str
    headers: dict
    raw: bytes
    """The properties and the body, for a search for plaintext."""


class Queues:
    """Reads the dead letters, and the queue ``tap``, which gets a copy of every order event."""

    def __init__(self, broker):
        self._broker = broker
        self.published, self.dead = [], []

    def delete(self):
        """Delete what an earlier schedule has declared."""
        self._broker.remove("shop", "tap", *_LIVE, *_DEAD)
        self._broker.remove("shop.dead")
        self._broker.remove("ledger")

    def declare_tap(self):
        self._broker.channel.exchange_declare("shop", "topic", durable=True)
        self._broker.channel.queue_declare("tap", durable=True)
        self._broker.channel.queue_bind("tap", "shop", "order.*")

    def waiting(self):
        """Return the names of the work and retry queues that have messages ready."""
        return [name for name in _LIVE if self._if_declared(self._broker.count, name)]

    def collect(self):
        """Move the messages from the tap to ``published``, and the dead letters to ``dead``."""
        for name in ("tap", *_DEAD):
            for properties, body in self._if_declared(self._broker.take, name) or ():
                key = properties.message_id or properties.headers.get("id")
                taken = Taken(key, properties.headers, repr(properties).encode() + body)
                (self.published if name == "tap" else self.dead).append(taken)

    @staticmethod
    def _if_declared(read, name):
        try:
            return read(name)
        except pika.exceptions.ChannelClosedByBroker:
            return None
