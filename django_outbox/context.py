"""The correlation id, causation id and consumer name of the code that is currently running.

The inbox sets them while a handler runs. ``enqueue`` reads them, so an event that a handler
enqueues has the same correlation id as the message being handled, and names that message as its
cause. A logging filter adds them to log records.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from threading import Thread
from typing import Final

#: The maximum length of a correlation id or causation id. AMQP counts it in bytes, and the database
#: columns count it in characters.
LONGEST_ID: Final = 255
#: Control characters, which CloudEvents forbids in strings, and unpaired surrogates.
_UNFIT: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class HandlingContext:
    """The correlation id, causation id and consumer name of the code that is currently running.

    An attribute is an empty string if it is unknown.
    """

    correlation_id: str = ""
    causation_id: str = ""
    consumer: str = ""
    scheduled_for: datetime | None = None
    """The time for which a schedule enqueued the message that is being handled, or None."""


_NOTHING = HandlingContext()
_current: ContextVar[HandlingContext] = ContextVar("django_outbox_context", default=_NOTHING)
#: The consumer whose handler is running in a transaction that has not committed yet, or "".
uncommitted_consumer = ContextVar("django_outbox_uncommitted", default="")


def current_context() -> HandlingContext:
    """Return the correlation id, causation id and consumer name of the calling code.

    :returns: A ``HandlingContext``. Outside a handler and outside a ``context()`` block, its
        attributes are empty strings.
    """
    return _current.get()


@contextmanager
def context(
    *, correlation_id: str = "", causation_id: str = "", consumer: str = ""
) -> Iterator[HandlingContext]:
    """Set the ids for the events that are enqueued and the records that are logged in a block.

    A nested block replaces the ids of the outer block until it ends. An id that is too long or
    contains control characters is shortened or cleaned and gets a hash appended, so you can pass an
    id that a client sent.

    :param correlation_id: The id that connects all work caused by one request.
    :param causation_id: The id of the message or request that caused this work.
    :param consumer: The name of the consumer that is running. By default, it stays the same.
    :returns: A context manager that yields the new ``HandlingContext``.
    """
    ids = str(correlation_id or ""), str(causation_id or "")
    outer = _current.get()
    with InContext(*ids, consumer or outer.consumer, outer.scheduled_for) as entered:
        yield entered


class InContext:
    """The context manager behind ``context()``. Workers use it directly, because that is faster."""

    __slots__ = ("_entered", "_token")

    def __init__(
        self,
        correlation_id: str,
        causation_id: str,
        consumer: str,
        scheduled_for: datetime | None = None,
    ) -> None:
        cause = fitted(causation_id)
        correlation = cause if correlation_id is causation_id else fitted(correlation_id)
        self._entered = HandlingContext(correlation, cause, consumer, scheduled_for)

    def __enter__(self) -> HandlingContext:
        self._token = _current.set(self._entered)
        return self._entered

    def __exit__(self, *_: object) -> None:
        _current.reset(self._token)


def start_detached(thread: Thread) -> None:
    """Start a thread that may outlive the request or the attempt which has first needed it.

    Sentry, OpenTelemetry and free-threaded Python would otherwise give it the caller's user and trace.
    """
    Context().run(thread.start)


def fitted(text: str, characters: int = LONGEST_ID) -> str:
    """Return an external id in a form that is valid in every column, header and log line.

    Usually that is the text itself. If the text is longer than ``characters`` or 255 bytes, or
    contains invalid characters, the result is its beginning followed by a hash of the whole text.
    Equal ids therefore stay equal, and different ids stay different.
    """
    if text.isascii() and text.isprintable() and len(text) <= characters:
        return text
    plain = _UNFIT.sub(" ", text)
    if plain == text and len(text) <= characters and len(text.encode()) <= LONGEST_ID:
        return text
    digest = f"~{sha256(text.encode(errors='surrogatepass')).hexdigest()[:32]}"
    beginning = plain[: characters - len(digest)].encode()[: LONGEST_ID - len(digest)]
    return beginning.decode(errors="ignore") + digest
