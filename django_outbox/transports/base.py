"""The interface that a transport implements so that a worker can receive messages from it.

A transport subclasses ``Source``, which returns each message as an ``Incoming`` object. These
objects are called *items* here. The protocols at the end of the module add optional features.

Those features are not part of ``Source``, so that a simple transport need not know about them. A
source settles one message at a time, so it raises exceptions, whereas a publisher returns receipts.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from django_outbox.exceptions import ImproperlyConfiguredOutbox, OutboxError
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message, event_identity
from django_outbox.transports.queues import ConsumedQueue
from django_outbox.transports.wire import decode

if TYPE_CHECKING:  # It needs the models, and a project's celery.py imports this module before them.
    from django_outbox.consumers.attempt import HeldLease


class SourceUnavailable(OutboxError):
    """Raised by a ``Source`` if its transport is down or has refused a write.

    The worker waits and then repeats the call. With ``until_empty``, ``Worker.run()`` raises this
    error instead of waiting for the outage to end.

    The text is logged, so it must not contain a payload or a password.
    """


class SourceMisconfigured(ImproperlyConfiguredOutbox):
    """Raised by a ``Source`` that cannot receive messages until somebody fixes its setup. The
    worker stops with this error.
    """


@dataclass(slots=True, eq=False, kw_only=True)  # A frozen class is three times slower to create.
class Incoming:
    """A message that a ``Source`` has fetched, with the state that is needed to acknowledge it.

    The worker *settles* it by passing it to ``Source.ack()``, ``Source.retry()`` or
    ``Source.dead_letter()``.
    """

    body: bytes = field(default=b"", repr=False)
    headers: Mapping[str, Any] = field(default_factory=dict, repr=False)
    message: Message | None = field(default=None, repr=False)
    """The message, if the source has already decoded it. ``body`` and ``headers`` are then not used."""
    handle: Any = field(default=None, repr=False)
    """Any value that the source needs to acknowledge or retry the message, such as a receipt.

    The worker does not read it.
    """
    queue: str = ""
    """The name of the queue that the message came from. It is logged, and is a key of
    ``Source.queues``.
    """
    consumer: str | None = None
    """The name of the only consumer that should handle the message.

    If this is None, every consumer whose patterns match the topic handles it.
    """
    failures: int = 0
    """The number of failed attempts so far, which is the value last passed to ``Source.retry()``.
    """
    redelivered: bool = False
    """Whether the message may have crashed a worker on an earlier delivery.

    If it is True, the worker records each attempt in the database before it calls the handler, so that
    a further crash is counted. If it is True when the message is passed to ``Source.retry()``, the
    source should set it on the next delivery too.
    """
    crashed: bool = False
    """Whether the message's last failed attempt crashed its worker.

    Only a source that counts attempts itself sets this. The worker handles such a message outside
    any batch, or dead-letters it if it has no attempts left.
    """
    ordering_key: Hashable | None = None
    """A value that groups the messages that must be handled in order, or None for no order.

    Messages with the same key are handled in the order in which they were fetched. If one fails, it
    waits in the worker's memory and blocks the others, and ``Source.retry()`` is not called. A
    source that keeps the order itself, by fetching only the first message of each key, leaves this
    None.
    """
    retries_may_reorder: bool = False
    """Whether later messages with the same ordering key may overtake this message if it fails.

    If True, the worker passes the failed message to ``Source.retry()`` instead of keeping it in
    memory.
    """
    retries_durably: bool = False
    """Whether the source, rather than the worker, keeps the order if this message fails.

    If True, the worker passes the failed message to ``Source.retry()`` instead of keeping it in
    memory. After that call, ``Source.is_lost()`` must return True for the later fetched messages
    with the same ordering key.
    """
    due_at: datetime | None = None
    """The time before which the message must not be handled, or None.

    If it is in the future, the worker passes the message to ``Source.retry()`` for the remaining
    time. A transport with a limit on delays can thus wait for days, in several steps.
    """
    hold_until: datetime | None = None
    """The time until which the worker keeps the message in memory before it handles it, or None.

    Later messages with the same ``ordering_key`` wait too. It is ignored for a message without an
    ``ordering_key``. This is for transports that cannot delay a message.
    """
    was_handled: bool = False
    """False if the message was a duplicate or was skipped, and True if it was processed.

    The worker sets this before it calls ``Source.ack()``.
    """
    reason: str = field(default="", repr=False)
    """Why the message has to be redelivered. The worker sets this before it calls
    ``Source.retry()``.
    """
    cause: str = ""
    """The ``Cause`` code of the failure.

    The worker sets this before it calls ``Source.retry()`` or ``Source.dead_letter()``.
    With ``crashed``, a source may set ``"timed_out"`` if it knows that the attempt only took too long.
    """
    lease: HeldLease | None = field(default=None, repr=False)
    """The claim that the attempt must still hold to store a result. Only the database transport has one."""


class Source(ABC):
    """The base class for receiving messages from a transport, such as a broker.

    A worker calls ``fetch()``, runs the consumers, and then settles each message with ``ack()``,
    ``retry()`` or ``dead_letter()``. The transport must redeliver a message that is never settled.

    Only one thread uses a source, except for ``Extendable.extend()``. It connects in ``fetch()``, not
    in its constructor. Its methods raise only ``SourceUnavailable`` and ``SourceMisconfigured``.
    """

    name: str = ""
    """A name for the source in log messages, such as the name of its queue.

    If ``queues`` is empty, operators see and pause the source as a queue with this name.
    """
    transport: str = ""
    """The name of the transport on the dashboard and in metrics, such as ``"sqs"``."""
    fetch_size: int = 1
    """How many messages to fetch at a time. The worker asks for more if a consumer has a larger
    ``batch``.
    """
    queues: Mapping[str, ConsumedQueue] = MappingProxyType({})
    """The configuration of each queue that the source reads, by name.

    If this is empty, every consumer may receive messages from every queue.
    """
    settings_path: str = ""
    """The name of the setting that configures this source's ``QUEUES``. Log messages refer to it.
    """
    timeout_advice: str = (
        "That is more than OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT'] ({:g} s), so the message may be delivered"
        " again while it is being handled. Make the handler faster, or raise that setting."
    )
    """The advice that is logged when a handler takes longer than ``CONSUMER_TIMEOUT``.

    The placeholder is replaced with the timeout in seconds.
    """
    obeys_pauses: bool = False
    """Whether the source itself skips the messages of paused consumers.

    If False, the worker checks for pauses and stops fetching.
    """
    limits_postponements: bool = False
    """Whether the source itself keeps postponed messages from prolonging a run with ``until_empty``.

    If False, the worker leaves such a message unacknowledged when it is fetched again in that run.
    """
    logger: logging.Logger = get_logger("django_outbox.consumers")
    """The logger to which the worker reports outages of this source."""

    @property
    def only_queue(self) -> str:
        """Return the name under which operators see a source that has no ``queues``.

        It is empty if the source has ``queues``, or if it applies pauses itself.
        """
        if self.queues or self.obeys_pauses:
            return ""
        return self.name or self.transport or type(self).__name__

    @abstractmethod
    def fetch(self, limit: int, timeout: float) -> Sequence[Incoming]:
        """Return at most ``limit`` received messages. If none is available, wait up to ``timeout``
        seconds.
        """

    @abstractmethod
    def ack(self, item: Incoming) -> None:
        """Acknowledge a message that has been processed, so that it is not delivered again.

        The source may buffer the acknowledgement until ``flush()`` or ``close()``.
        """

    @abstractmethod
    def retry(self, item: Incoming, delay: timedelta, *, failures: int) -> None:
        """Arrange for the message to be redelivered after ``delay``.

        ``failures`` is the number of failed attempts to report as ``Incoming.failures`` on the next
        delivery. If the retry cannot be stored durably, leave the message unacknowledged and raise
        ``SourceUnavailable``.
        """

    @abstractmethod
    def dead_letter(self, item: Incoming, reason: str) -> None:
        """Store the message as a dead letter with this reason, and remove it from its queue.

        If the dead letter cannot be stored durably, leave the message unacknowledged and raise
        ``SourceUnavailable``.
        """

    def decode(self, item: Incoming) -> Message | None:
        """Parse the received headers and body into a ``Message``.

        Return None to make the worker acknowledge the message without handling it. Raise
        ``MalformedMessage`` to make the worker dead-letter it. The worker sets ``Message.attempt``.
        """
        return item.message or decode(item.headers, item.body, attempt=item.failures + 1)

    def id_of(self, item: Incoming) -> str:
        """Return the message's id for use in logs. This must work even if the message is malformed."""
        if item.message:
            return str(item.message.id)
        # The sender's own id can be personal data, such as an e-mail address.
        source = str(item.headers.get("ce-source", ""))
        event_id = item.headers.get("ce-id")
        return str(event_identity(source, str(event_id))) if event_id else ""

    def is_lost(self, item: Incoming) -> bool:
        """Return whether a fetched message can no longer be acknowledged, for example after a
        disconnect.

        The worker then drops the message and relies on the transport to redeliver it. If this
        returns True for a message, it must also do so for the later fetched messages that must stay
        in order with it, which have the same ``Incoming.ordering_key``.
        """
        return False

    def is_connected(self) -> bool:
        """Return whether the source is connected to its transport. The default is True.

        Override this to return False if ``fetch()`` can return while the source is still
        connecting.
        """
        return True

    def begin_pass(self) -> None:  # noqa: B027 - optional
        """Prepare for a worker that runs with ``until_empty``. By default, this does nothing.

        The worker calls this before its first ``fetch()``. When it returns, the messages that wait
        for a retry in its memory, and those behind them, are still unacknowledged.
        """

    def note_wait(self, item: Incoming, due_at: datetime, *, failures: int) -> None:  # noqa: B027 - optional
        """Record that an ordered message waits in the memory of a worker with ``until_empty``.

        That worker may return before ``due_at``. If the transport can store the two values, set
        them as ``Incoming.hold_until`` and ``Incoming.failures`` in the next pass. By default this
        does nothing, so the next pass tries the message at once. It must not raise.
        """

    def is_drained(self) -> bool:
        """Return whether the source is certain that no message is due, after an empty ``fetch()``.

        A worker that runs with ``until_empty`` stops when this is True.
        """
        return True

    def waits_for_database(self, alias: str) -> bool:
        """Return whether the worker should stop handling messages while the database ``alias`` is
        down.

        If False, the worker continues. The messages of consumers that use this database are passed
        to ``Source.retry()``, and no attempt is counted.
        """
        return True

    def flush(self) -> None:  # noqa: B027 - optional
        """Send any acknowledgements that ``ack()`` has buffered. By default, this does nothing.

        The worker calls this before it handles a message that may crash the process.
        """

    def close(self) -> None:  # noqa: B027 - optional
        """Send the buffered acknowledgements and disconnect."""


@runtime_checkable
class Pausable(Protocol):
    """An optional interface for a ``Source`` that can stop fetching one group of ordered messages,
    such as a Kafka partition.

    The messages of a group have the same ``Incoming.ordering_key``. The worker pauses a group while
    one of its messages waits in memory, for example for a retry, so that the later ones do not pile
    up.
    """

    def pause(self, key: Hashable) -> None:
        """Stop fetching the group of ordered messages whose ``Incoming.ordering_key`` is ``key``.

        The worker may call this several times for the same key before it calls ``resume()``.
        """

    def resume(self, key: Hashable) -> None:
        """Undo ``pause()``, and fetch the messages whose ``Incoming.ordering_key`` is ``key`` again.

        The source chooses these keys. Each identifies a group of messages that must be handled in
        order, such as the messages of one Kafka partition.
        """


@runtime_checkable
class SkipsQueues(Protocol):
    """An optional interface for a ``Source`` that can stop reading a queue that an operator has
    paused.

    If a source lacks it, the worker keeps the messages that it has fetched and stops fetching from
    all queues.
    """

    def skip_queues(self, names: frozenset[str]) -> None:
        """Stop receiving from the named queues, and receive from all other queues.

        The names are keys of ``Source.queues``. From now on, ``Source.is_lost()`` must return True
        for the unacknowledged messages of these queues. The worker calls this whenever the set of
        paused queues changes.
        """


@runtime_checkable
class KeptAlive(Protocol):
    """An optional interface for a ``Source`` that must send heartbeats or extend deadlines.

    The worker calls ``keep_alive()`` during the periods in which it does not call ``fetch()``:
    between messages, and while it waits.
    """

    def keep_alive(self, *, idle: bool) -> None:
        """Send a heartbeat or extend the deadlines of the fetched messages, if it is time to do so.

        The worker calls this with ``idle=False`` between any two messages, so it must be cheap. It
        calls it about twice a second with ``idle=True`` while it waits for the end of an outage or
        a pause.
        """


@runtime_checkable
class Extendable(Protocol):
    """An optional interface for a ``Source`` whose messages are redelivered after a deadline, such as
    a visibility timeout. It lets a handler run for longer than that deadline.
    """

    extend_every: float
    """The seconds between two calls of ``extend()``. A third of the deadline is a good value."""

    def extend(self, items: Sequence[Incoming]) -> None:
        """Extend the deadlines of these fetched messages, which have not been settled yet.

        Unlike the source's other methods, this one is called in a background thread. It needs a
        timeout, because the worker does not settle a message during the call. It is not called while
        a handler has been running for longer than ``CONSUMER_TIMEOUT``.
        """


@runtime_checkable
class Leased(Protocol):
    """An optional interface for a ``Source`` that leases the messages that it fetches.

    The worker tells it when handling starts, and gives back the messages that it will not handle.
    """

    def start(self, items: Sequence[Incoming]) -> None:
        """Record that the handlers are about to run for these messages.

        Afterwards, the worker skips the messages for which ``Source.is_lost()`` returns True.
        """

    def release(self, items: Sequence[Incoming]) -> None:
        """Give up the leases on fetched messages that the worker will not handle, for example
        because it is stopping.
        """


@runtime_checkable
class Transactional(Protocol):
    """An optional interface for a ``Source`` that can acknowledge messages in the handler's
    transaction.
    """

    def ack_in_transaction(self, items: Sequence[Incoming], using: str) -> bool:
        """Acknowledge the messages in the handler's transaction on the database ``using``.

        The worker calls this once per transaction, just before the commit, with the messages'
        tenant active. It passes only messages that have exactly one consumer, and does not call it
        for a consumer with ``mode="seen"``.

        Return True to commit. Return False to roll the transaction back, for example if another
        worker has taken over a message. A batch is then split until that message is alone.

        The commit may still fail, so ``Source.ack()`` is called afterwards in any case. Use
        ``transaction.on_commit()`` to record that ``ack()`` has nothing left to do.
        """


@runtime_checkable
class Timed(Protocol):
    """An optional interface for a ``Source`` that wants to know how long the handlers take."""

    def record_duration(self, seconds: float, messages: int) -> None:
        """Record that handling ``messages`` messages took ``seconds`` in total."""


class Receivable(Protocol):
    """A publisher whose messages ``outbox_consume --publisher ALIAS`` can receive."""

    def create_source(self, *, queues: Sequence[str], prefetch: int) -> Source:
        """Return a new source for one worker, without connecting.

        :param queues: The values of the ``--queue`` option. There may be none.
        :param prefetch: The value of the ``--prefetch`` option.
        :raises ImproperlyConfiguredOutbox: If the arguments do not suit this transport.
        """
        ...


@runtime_checkable
class HasQueues(Protocol):
    """An optional interface for a ``Receivable`` publisher that names its queues.

    The queues are then listed in the statistics, and can be paused while no worker is running.
    """

    @property
    def queue_names(self) -> Sequence[str]:
        """Return the ``Source.name`` of each queue that this project reads, without connecting."""
        ...


@runtime_checkable
class Measurable(HasQueues, Protocol):
    """An optional interface for a ``Receivable`` publisher that reports the backlog of its queues."""

    def backlog(self, queue: str) -> int:
        """Return the number of messages that are waiting in this queue.

        This is called in a background thread. If it raises an exception, the backlog is shown as
        unknown.
        """
        ...


@runtime_checkable
class Requeueable(HasQueues, Protocol):
    """An optional interface for a ``Receivable`` publisher whose dead letters are in the database.

    Its source passes them to ``store_dead_letter()``. Operators can then list, requeue and discard
    them with ``outbox_dead_letters`` and in the admin.
    """

    def requeue(self, queue: str, headers: Mapping[str, Any], body: bytes) -> None:
        """Add a dead letter to this queue as a message without failures, or raise an exception."""


class Stop(Protocol):
    """The interface of a flag that tells a worker to stop, for example after a signal."""

    @property
    def is_set(self) -> bool:
        """Return whether the worker has been asked to stop."""
        ...

    def wait(self, seconds: float) -> bool:
        """Sleep for ``seconds``, or until a stop is requested. Return whether a stop was requested."""
        ...
