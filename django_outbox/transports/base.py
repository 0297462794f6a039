"""The contract between the worker and a transport: ``Source``, ``Incoming`` and the optional protocols."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from types import MappingProxyType
from typing import Any, Protocol, runtime_checkable

from django_outbox.consumers.queues import ConsumedQueue
from django_outbox.exceptions import ImproperlyConfiguredOutbox, OutboxError
from django_outbox.messages import Message
from django_outbox.transports.wire import decode


class SourceUnavailable(OutboxError):
    """The transport is down, or refused a write. The worker waits and repeats the call.

    The text is logged, so it must not contain a payload or a password.
    """


class SourceMisconfigured(ImproperlyConfiguredOutbox):
    """The source cannot work until somebody fixes its setup. The worker stops with this error."""


@dataclass(slots=True, eq=False, kw_only=True)  # A frozen class is three times slower to create.
class Incoming:
    """One received message that has not been settled yet."""

    body: bytes = field(default=b"", repr=False)
    headers: Mapping[str, Any] = field(default_factory=dict, repr=False)
    message: Message | None = field(default=None, repr=False)
    """The message, if the source has already decoded it. ``body`` and ``headers`` are then not used."""
    handle: Any = field(default=None, repr=False)
    """Whatever the source needs to settle the item, such as a receipt. The worker does not read it."""
    queue: str = ""
    """The name of the queue, for logs and as a key of ``Source.queues``."""
    consumer: str | None = None
    """The only consumer that gets the message. If None, every consumer whose patterns match gets it."""
    failures: int = 0
    """The number of failed attempts, as last passed to ``Source.retry()``."""
    redelivered: bool = False
    """Whether the message may have killed a worker. The worker then records its attempt in the inbox.

    If it is True when the item is passed to ``Source.retry()``, it should be True on the next delivery too.
    """
    crashed: bool = False
    """For sources that count attempts themselves: whether the last of the ``failures`` killed its worker.

    The worker handles such an item alone, or dead-letters it if it has no attempts left.
    """
    ordering_key: Hashable | None = None
    """Items with the same key are handled and settled in the order in which they were fetched.

    If one fails, it waits in the worker's memory and blocks the others; ``Source.retry()`` is not called.
    A source that blocks a key itself, and fetches only the first message of each key, leaves this None.
    """
    retries_may_reorder: bool = False
    """If True, a failed item goes to ``Source.retry()`` despite its key, and later items overtake it."""
    retries_durably: bool = False
    """If True, a failed item goes to ``Source.retry()`` despite its key, and the source keeps the order.

    After that call, the source must report the later items with this key as lost.
    """
    due_at: datetime | None = None
    """If this is in the future, the worker passes the item to ``Source.retry()`` for the remaining time.

    It lets a transport whose delays are limited wait for days, in several steps.
    """
    hold_until: datetime | None = None
    """For transports without delays: the item blocks its ordering key in the worker until this time."""
    was_handled: bool = False
    """Set by the worker before ``Source.ack()``: False if the message was a duplicate or was skipped."""
    reason: str = field(default="", repr=False)
    """Set by the worker before ``Source.retry()``: why the item has to be delivered again."""
    cause: str = ""
    """Set by the worker before ``Source.retry()`` and ``Source.dead_letter()``: the ``Cause`` of the failure."""
    details: str = field(default="", repr=False)
    """Set together with ``cause``: the exception's text if ``SHOW_ERROR_DETAILS`` is on. Never send it to a broker."""


class Source(ABC):
    """The receiving side of a transport. One thread uses it.

    A source connects in ``fetch()``, not in its constructor. Its methods raise only ``SourceUnavailable``
    and ``SourceMisconfigured``. An item that is never settled must be delivered again.
    """

    name: str = ""
    """What the source receives from, for the log."""
    transport: str = ""
    """The name of the transport on the dashboard and in metrics, such as ``"sqs"``."""
    fetch_size: int = 1
    """How many items to fetch at a time. The worker asks for more if a consumer takes larger batches."""
    queues: Mapping[str, ConsumedQueue] = MappingProxyType({})
    """The options of the queues, if the settings have any. Without them every consumer reads every queue."""
    settings_path: str = ""
    """The setting that contains ``QUEUES``, for advice in the log."""
    timeout_advice: str = (
        "That is more than OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT'] ({:g} s), so the message may be delivered"
        " again while it is being handled. Make the handler faster, or raise that setting."
    )
    """Logged when a handler exceeds ``CONSUMER_TIMEOUT``, formatted with the timeout in seconds."""
    obeys_pauses: bool = False
    """Whether the source itself leaves out the messages of paused consumers, so that the worker need not."""
    logger: logging.Logger = logging.getLogger("django_outbox.consumers")
    """Where the worker logs outages of this source."""

    @abstractmethod
    def fetch(self, limit: int, timeout: float) -> Sequence[Incoming]:
        """Return at most ``limit`` items. If there are none, wait up to ``timeout`` seconds for one."""

    @abstractmethod
    def ack(self, item: Incoming) -> None:
        """Remove the item, whose effect is committed. The acknowledgement may be buffered."""

    @abstractmethod
    def retry(self, item: Incoming, delay: timedelta, *, failures: int) -> None:
        """Settle the item so that it is delivered again after ``delay``, with this ``failures`` count.

        If that cannot be stored durably, leave the item unsettled and raise ``SourceUnavailable``.
        """

    @abstractmethod
    def dead_letter(self, item: Incoming, reason: str) -> None:
        """Settle the item by storing it as a dead letter.

        If that cannot be stored durably, leave the item unsettled and raise ``SourceUnavailable``.
        """

    def decode(self, item: Incoming) -> Message | None:
        """Return the item's message, or None to acknowledge and skip the item.

        Raise ``MalformedMessage`` to dead-letter it. The worker sets ``Message.attempt``.
        """
        return item.message or decode(item.headers, item.body, attempt=item.failures + 1)

    def id_of(self, item: Incoming) -> str:
        """Return the item's message id for the log. This must also work for a malformed item."""
        return str(item.message.id if item.message else item.headers.get("ce-id", ""))

    def is_lost(self, item: Incoming) -> bool:
        """Return whether the item can no longer be settled, for example because its connection ended.

        The worker forgets a lost item. The later items with its ordering key must be lost too.
        """
        return False

    def is_connected(self) -> bool:
        """Return False if the last ``fetch()`` returned while the source was still connecting."""
        return True

    def is_drained(self) -> bool:
        """Return whether the last ``fetch()``, which was empty, proves that no message is due."""
        return True

    def waits_for_database(self, alias: str) -> bool:
        """Return whether the worker pauses while this database of a consumer is down.

        If not, the consumer's items go to ``Source.retry()`` and no attempt is counted.
        """
        return True

    def flush(self) -> None:  # noqa: B027 - optional
        """Send the buffered acknowledgements now, because the next handler may kill the process."""

    def close(self) -> None:  # noqa: B027 - optional
        """Send the buffered acknowledgements and disconnect."""


@runtime_checkable
class Pausable(Protocol):
    """A source that can stop fetching one ordering key, so that blocked items do not fill the memory."""

    def pause(self, key: Hashable) -> None:
        """Stop fetching items with this key. It may be called again before ``resume()``."""

    def resume(self, key: Hashable) -> None:
        """Fetch items with this key again."""


@runtime_checkable
class SkipsQueues(Protocol):
    """A source that can leave a queue while an operator has paused it.

    Without this protocol, the worker keeps the items that it has fetched and stops fetching from all queues.
    """

    def skip_queues(self, names: frozenset[str]) -> None:
        """Stop receiving from these keys of ``Source.queues``, and receive from all others.

        The unsettled items of these queues must be lost from now on. This is called whenever the set changes.
        """


@runtime_checkable
class KeptAlive(Protocol):
    """A source that must send heartbeats or extend deadlines while the worker is not fetching."""

    def keep_alive(self, *, idle: bool) -> None:
        """Do that work if it is due. This is called between any two messages, so it must be cheap.

        It is also called twice a second, with ``idle=True``, while the worker waits for a database.
        """


@runtime_checkable
class Leased(Protocol):
    """A source that needs to know which of the fetched items were started."""

    def start(self, items: Sequence[Incoming]) -> None:
        """Note that the handlers are about to run for these items.

        The worker calls ``Source.is_lost()`` afterwards and skips the items that are lost.
        """

    def release(self, items: Sequence[Incoming]) -> None:
        """Take back items that the worker will not settle, for example because it is stopping."""


@runtime_checkable
class Transactional(Protocol):
    """A source that can settle items in the transaction of their effect."""

    def ack_in_transaction(self, items: Sequence[Incoming], using: str) -> bool:
        """Settle the items just before the transaction on the database ``using`` commits.

        It is called once per transaction, for items that have exactly one consumer, in their tenant. It is
        not called in the mode "seen". Return False to roll the transaction back, for example if another
        worker has taken over an item; a batch is then split until that item is alone.

        The commit may still fail, so ``Source.ack()`` is called afterwards in any case. Use
        ``transaction.on_commit()`` to remember that it has nothing left to do.
        """


@runtime_checkable
class Timed(Protocol):
    """A source that adapts to the speed of the handlers."""

    def record_duration(self, seconds: float, messages: int) -> None:
        """Note how long it took to handle this many messages."""


class Receivable(Protocol):
    """A publisher whose messages ``outbox_consume --publisher ALIAS`` can receive."""

    def create_source(self, *, queues: Sequence[str], prefetch: int) -> Source:
        """Return a new source for one worker, without connecting.

        :param queues: The values of the ``--queue`` option. There may be none.
        :param prefetch: The value of the ``--prefetch`` option.
        :raises ImproperlyConfiguredOutbox: If the arguments do not suit this transport.
        """
        ...


class Stop(Protocol):
    """Tells a worker when to stop."""

    @property
    def is_set(self) -> bool:
        """Return whether to stop."""
        ...

    def wait(self, seconds: float) -> bool:
        """Sleep for that long, or until the stop is set. Return whether to stop."""
        ...
