"""The receiving side of a transport: the ``Source`` contract and the ``Worker`` that runs it.

Import this package only after Django has loaded its apps.
"""

from django_outbox.transports.base import (
    Incoming,
    KeptAlive,
    Leased,
    Pausable,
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
    "InMemorySource",
    "Incoming",
    "KeptAlive",
    "Leased",
    "Pausable",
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
