"""The envelope: the broker's message that offers one stored call to a worker.

It is a wake-up with one further argument. Under the task's own name, a worker could run the call without a claim.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple
from uuid import UUID

from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.brokers.celery.wakeups.sender import Parcel, send_parcel
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.messages import Message
from django_outbox.messages.routing import DURABLE_CONSUMER, DURABLE_TASKS

#: The wake-up's arguments for an envelope, and for a marker (see recovery.py).
ENVELOPE, MARKER = "envelope", "marker"
#: A larger call is not copied into its envelope, so that every broker accepts that.
LARGEST_COPY: Final = 100_000
#: The field of the payload with the call's ``MessageGroupId``. A retry without one keeps it.
#: It is a copy beside the encrypted call, so that a keeper needs no keys to send an envelope.
GROUP: Final = "message_group"


class Envelope(NamedTuple):
    """Names a call, and usually has a copy of its row. The row decides whether the call may start."""

    id: str
    """The id of the outbox message."""
    topic: str
    queue: str
    niceness: int
    """The negated priority, without the offset of a limited lane."""
    payload: Mapping[str, Any] | None
    """The row's payload, which is encrypted as it is there, or None if the worker must read it."""
    headers: Mapping[str, Any]
    attempts: int = 0
    requeues: int = 0
    eta: float = 0.0
    """The Unix time at which the call's countdown ends, or 0 if the call is due."""
    task_id: str = ""
    """Celery's id for the call, so that a worker can name it without its row or its key."""
    made_at: float = 0.0
    """For a limited or ordered call, the Unix time at which it was made. For other calls, it is 0."""

    @classmethod
    def read(cls, fields: Mapping[str, Any]) -> Envelope:
        """Return the envelope in a wake-up. Fields of later releases are ignored."""
        return cls(**{name: fields[name] for name in cls._fields if name in fields})

    @property
    def task(self) -> str:
        """The name of the task, as the topic has it."""
        return self.topic.removeprefix(f"{DURABLE_TASKS}.")

    @property
    def message(self) -> Message:
        """The copy of the outbox message."""
        body = json.dumps(self.payload)
        return Message(id=UUID(self.id), topic=self.topic, body=body, headers=dict(self.headers))

    def __repr__(self) -> str:
        return f"<envelope of {self.topic} {self.id}>"


def digest_of(payload: Mapping[str, Any]) -> str:
    """Return a text that changes when a retry replaces the call's message."""
    return blake2b(str(payload.get("call")).encode(), digest_size=12).hexdigest()


def _job(outbox: OutboxTable, queue: str, niceness: int, eta: float = 0.0) -> Job:
    return Job(Work.CONSUMER, *outbox, DURABLE_CONSUMER, queue, abs(niceness), eta)


def send_envelope(
    outbox: OutboxTable, envelope: Envelope, size: int, since: int | None = None, group: str = ""
) -> None:
    """Send the envelope of a call with this many bytes. This neither blocks nor raises.

    ``since`` is as in ``Hints``, if the call may not have been published yet. ``group`` is the call's
    ``MessageGroupId``, if the envelope has no payload.
    """
    job = _job(outbox, envelope.queue, envelope.niceness, envelope.eta)
    fields = envelope._asdict()
    full, size = ({ENVELOPE: fields}, size) if size <= LARGEST_COPY else (None, 0)
    brief = {ENVELOPE: fields | {"payload": None}}
    group = (envelope.payload or {}).get(GROUP, group)
    send_parcel(Parcel(job, repr(envelope), brief, full, size, since, group))


def send_marker(outbox: OutboxTable, queue: str, niceness: int, fields: Sequence[Any]) -> None:
    """Send a marker behind the envelopes of this queue and priority."""
    send_parcel(Parcel(_job(outbox, queue, niceness), repr(fields), {MARKER: list(fields)}))
