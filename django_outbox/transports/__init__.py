"""The worker, and the interfaces through which it receives messages from any transport.

A ``Source`` fetches and acknowledges messages, and a ``Worker`` runs the consumers on them. Code
belongs here if it concerns a queue of messages and is the same for every transport.

Import this package only after Django has loaded its apps.
"""

from django_outbox.transports.base import (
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
from django_outbox.transports.memory import InMemorySource
from django_outbox.transports.wire import decode, encode
from django_outbox.transports.worker import Worker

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
