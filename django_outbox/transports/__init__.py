"""The worker, and the interfaces through which it receives messages from any transport.

A ``Source`` fetches and acknowledges messages, and a ``Worker`` runs the consumers on them. Code
belongs here if it concerns a queue of messages and is the same for every transport.

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

lazy from django_outbox.transports.base import (
    Extendable,
    HasQueues,
    Incoming,
    KeptAlive,
    Leased,
    Measurable,
    Pausable,
    Receivable,
    Requeueable,
    SkipsQueues,
    Source,
    SourceMisconfigured,
    SourceUnavailable,
    Stop,
    Timed,
    Transactional,
)
lazy from django_outbox.transports.memory import InMemorySource
lazy from django_outbox.transports.wire import decode, encode
lazy from django_outbox.transports.worker import Worker

__all__ = [
    "Extendable",
    "HasQueues",
    "InMemorySource",
    "Incoming",
    "KeptAlive",
    "Leased",
    "Measurable",
    "Pausable",
    "Receivable",
    "Requeueable",
    "SkipsQueues",
    "Source",
    "SourceMisconfigured",
    "SourceUnavailable",
    "Stop",
    "Timed",
    "Transactional",
    "Worker",
    "decode",
    "encode",
]
