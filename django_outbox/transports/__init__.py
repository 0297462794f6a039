"""The worker, and the interfaces through which it receives messages from any transport.

A ``Source`` fetches and acknowledges messages, and a ``Worker`` runs the consumers on them. Code
belongs here if it concerns a queue of messages and is the same for every transport.

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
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

_HOMES = {
    "Extendable": "base",
    "HasQueues": "base",
    "InMemorySource": "memory",
    "Incoming": "base",
    "KeptAlive": "base",
    "Leased": "base",
    "Measurable": "base",
    "Pausable": "base",
    "Receivable": "base",
    "Requeueable": "base",
    "SkipsQueues": "base",
    "Source": "base",
    "SourceMisconfigured": "base",
    "SourceUnavailable": "base",
    "Stop": "base",
    "Timed": "base",
    "Transactional": "base",
    "Worker": "worker",
    "decode": "wire",
    "encode": "wire",
}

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
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
