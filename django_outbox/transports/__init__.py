"""The worker, and the interfaces through which it receives messages from any transport.

A ``Source`` fetches and acknowledges messages, and a ``Worker`` runs the consumers on them. Code
belongs here if it concerns a queue of messages and is the same for every transport.

``Worker`` needs the models, so it is imported on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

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

if TYPE_CHECKING:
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


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name != "Worker":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module("django_outbox.transports.worker").Worker
