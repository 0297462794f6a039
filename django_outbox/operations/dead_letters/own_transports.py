"""The dead-letter queues of transports that users write, which exist only in the database."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from django_outbox.foundation.logs import class_name
from django_outbox.transports import Requeueable, decode
from django_outbox.transports.dead_letters import (
    DeadLetter,
    RawLetter,
    SendBack,
    Visit,
    dead_letter_queue_of,
    letter_of,
)


def raw_letter(headers: Mapping[str, Any], body: bytes, added: Mapping[str, str]) -> RawLetter:
    """Return a message in the form in which it is stored. ``added`` says why and when it failed."""
    __traceback_hide__ = True
    return [
        ("headers", json.dumps(dict(headers), default=_as_text).encode()),
        ("body", body),
        ("added", json.dumps(dict(added)).encode()),
    ]


def _as_text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _parts(raw: RawLetter) -> tuple[dict[str, Any], bytes, dict[str, str]]:
    headers, body, added = (value or b"" for _, value in raw)
    return json.loads(headers), body, json.loads(added)


@dataclass(frozen=True, slots=True)
class OwnStore:
    """The ``LetterOrigin`` of a publisher that is ``Requeueable``.

    The broker itself never has dead letters, because the source stores them in the table at once.
    """

    publisher: Requeueable

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the dead-letter queues of the named queues, or of all queues."""
        own = {each: dead_letter_queue_of(each) for each in self.publisher.queue_names}
        return tuple(own.get(name, name) for name in names or own)

    def restore(self, raw: RawLetter) -> DeadLetter:
        """Rebuild a ``DeadLetter`` from its data in the database."""
        headers, body, added = _parts(raw)
        parse = partial(decode, headers)
        return letter_of({**headers, **added}, body, parse, broker_id=headers.get("ce-id"))

    @contextmanager
    def returning(self, queue: str) -> Iterator[SendBack]:
        """Yield a function that requeues stored dead letters of the dead-letter queue ``queue``."""
        yield partial(self._send, queue.removesuffix(dead_letter_queue_of("")))

    def _send(self, queue: str, letters: Sequence[RawLetter], visit: Visit) -> Sequence[int]:
        __traceback_hide__ = True
        for position, raw in enumerate(letters):
            headers, body, _ = _parts(raw)
            try:
                self.publisher.requeue(queue, headers, body)
            except Exception as error:  # Each broker's library raises its own errors.
                name = type(self.publisher).__name__
                visit.interruption = f"{name}.requeue() raised {class_name(error)}"
                return range(position)
        return range(len(letters))
