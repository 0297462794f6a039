"""Publish messages to RabbitMQ, and wait for the broker to confirm them.

The publisher sends a whole batch and then waits for its confirms. All threads of a process share
one connection. It is opened on first use, and again after it closes or the process forks.

Messages for a queue that accepts nothing are postponed, and stalls.py decides when to send them again.

RabbitMQ closes the channel when it cannot accept a message, but does not say which one. Counting an
attempt for the whole batch would mark valid messages as dead, and counting none would retry
forever. So the publisher splits the batch until it has isolated the message. Valid messages can
then arrive twice, and a message that crashes the broker looks like an outage.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Any, ClassVar, Final
from uuid import UUID, uuid4

from pika import exceptions, spec
from pika.spec import ACCESS_REFUSED, NOT_FOUND

from django_outbox.brokers.rabbitmq.compat import bytes_received
from django_outbox.brokers.rabbitmq.confirms import PendingConfirms, cause_of
from django_outbox.brokers.rabbitmq.connection import CloseReason, refusal
from django_outbox.brokers.rabbitmq.frames import Outgoing, encoded_properties, publish_frames, utf8
from django_outbox.brokers.rabbitmq.nodes import ClusterConnection
from django_outbox.brokers.rabbitmq.options import (
    CONNECTION_KEYS,
    Address,
    ConnectionOptions,
    read_connection_options,
)
from django_outbox.brokers.rabbitmq.stalls import Stalls
from django_outbox.conf import Problem, SettingsReader, WrongValue, flag, seconds, text, valid
from django_outbox.exceptions import UnsendableMessage
from django_outbox.foundation.background import reset_after_fork
from django_outbox.messages import Message
from django_outbox.messages.amqp import SHORT_STRING_BYTES
from django_outbox.publishers.base import Outcome, Receipt, unexpected_error

DEFAULT_CONFIRM_TIMEOUT: Final = timedelta(seconds=20)
#: The names of all options that this publisher accepts.
OPTIONS: Final = CONNECTION_KEYS | {"EXCHANGE", "MANDATORY", "CONFIRM_TIMEOUT"}
#: Seconds that the caller waits beyond a batch's deadline, so that the I/O thread can report the
#: timeout itself.
_GRACE: Final = 1.0
#: Seconds to wait for the answer when testing whether the broker accepts messages, not counting the
#: time to connect.
_PROBE_TIMEOUT: Final = 5.0


@dataclass(frozen=True, slots=True)
class RabbitMQOptions:
    """The parsed options of one RabbitMQ publisher."""

    connection: ConnectionOptions
    exchange: str = ""
    mandatory: bool = True
    confirm_timeout: float = DEFAULT_CONFIRM_TIMEOUT.total_seconds()
    """Seconds to wait for the broker to confirm a batch."""

    @property
    def longest_publish(self) -> float:
        """The maximum number of seconds that ``publish`` can take, whatever the broker does."""
        return self.connection.connect_timeout + self.confirm_timeout + _GRACE


class ConfirmingPublisher:
    """Sends messages to RabbitMQ, and waits for it to confirm each one."""

    supports_concurrent_publish: ClassVar[bool] = True

    def __init__(self, alias: str, options: RabbitMQOptions, routing_key: str = "") -> None:
        """Create the publisher. Without a ``routing_key``, each event is routed by its topic."""
        self._alias = alias
        self._routing_key = routing_key
        self._options = options
        self._reset()
        reset_after_fork(self._reset)

    def _reset(self) -> None:
        """Forget the connection without closing it, and create a new lock.

        This also runs in a child process after a fork. The parent's I/O thread and any thread that
        held the lock do not exist there, and the child must not shut down the parent's socket.
        """
        self._lock = threading.Lock()
        self._connection: ConfirmingConnection | None = None
        self._trials: list[ConfirmingConnection] = []
        self._silent_node: Address | None = None
        """The address on which confirms have last stopped. It may be at fault, so it is tried last."""
        self._stalls = Stalls(self._start_trial, self._options.connection.connect_timeout + _GRACE)

    @property
    def longest_publish(self) -> timedelta:
        """The maximum duration of ``publish``.

        It is ``STACK_TIMEOUT`` + ``CONFIRM_TIMEOUT`` + 1 s, which is 29 s by default.
        """
        return timedelta(seconds=self._options.longest_publish)

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send a batch of messages, wait for the confirms, and return a receipt for each.

        Failures are reported in the receipts and never raised.
        """
        try:
            outgoing, receipts = encode_each(messages, self.outgoing)
            if outgoing:
                receipts += self.send(outgoing)
            return receipts
        except Exception as error:
            return unexpected_error(self._alias, error, messages)

    def send(self, outgoing: Sequence[Outgoing]) -> list[Receipt]:
        """Publish already encoded messages, wait for the confirms, and return a receipt for each.

        The messages must all go to the same exchange.
        """
        began, timeout = monotonic(), self._options.confirm_timeout
        deadline = began + self._options.longest_publish - _GRACE
        sendable, waiting = self._stalls.admit(outgoing)
        if not sendable:
            return waiting
        seconds_left = timeout - int(monotonic() - began)
        if seconds_left < timeout / 2:
            reason = "the time was used up by a trial message"
            return waiting + [
                Receipt(each.message_id, Outcome.NOT_SENT, reason) for each in sendable
            ]
        batch = PendingConfirms(sendable, seconds_left)
        self._send(batch, deadline)
        receipts, rejected = batch.result()
        if rejected:
            receipts += self._bisect(rejected, deadline)
        self._stalls.record(batch, receipts)
        return waiting + receipts

    def probe(self) -> str:
        """Return an empty string if the broker accepts messages, and otherwise the reason.

        A missing exchange does not count as an outage. Messages for it are rejected individually.
        """
        probe = PendingConfirms((), _PROBE_TIMEOUT)
        self._send(probe, monotonic() + self._options.connection.connect_timeout + _PROBE_TIMEOUT)
        return probe.close_reason.text if probe.close_reason else ""

    def close(self) -> None:
        """Close the connection. The publisher reconnects if it is used again."""
        with self._lock:
            connections = [self._connection, *self._trials]
            self._connection, self._trials = None, []
        for connection in filter(None, connections):
            connection.close()

    def outgoing(self, message: Message) -> Outgoing:
        """Encode a CloudEvent. Raise ``UnsendableMessage`` if AMQP cannot represent it."""
        properties, key = encoded_properties(message), self._routing_key or message.topic
        body = utf8(message.body, "its body")
        return Outgoing(message.id, self._options.exchange, key, properties, body)

    def destination_of(self, topic: str) -> str:
        """Return the exchange to which the messages of this topic go."""
        return self._options.exchange

    def _send(self, batch: PendingConfirms, deadline: float) -> None:
        """Send a batch over the shared connection, and wait until the batch has finished."""
        try:
            with self._lock:
                connection = self._connection = self._usable(self._connection, self._alias)
        except (RuntimeError, OSError) as error:  # no thread or no file descriptor is left
            batch.finish(CloseReason(f"no I/O thread could be started: {type(error).__name__}"))
        else:
            self._send_over(connection, batch, deadline)

    def _start_trial(self, trial: PendingConfirms) -> None:
        """Send a trial on its own connection, because a queue that is down can block a channel.

        A channel that has called a frozen leader hangs even after another leader is elected.
        """
        connection = self._connect(f"{self._alias} (trial)")
        connection.send(trial)
        connection.retire()
        with self._lock:
            self._trials = [*(each for each in self._trials if not each.is_closed), connection]

    def _usable(self, connection: ConfirmingConnection | None, name: str) -> ConfirmingConnection:
        """Return the connection if it still accepts batches, or else a new one."""
        if connection is None or connection.is_closed or connection.is_retired:
            return self._connect(name)
        return connection

    def _send_over(
        self, connection: ConfirmingConnection, batch: PendingConfirms, deadline: float
    ) -> None:
        connection.send(batch)
        if not batch.wait(deadline - monotonic() + _GRACE):
            batch.finish(CloseReason("the I/O thread did not answer in time"))
            with self._lock:
                if self._connection is connection:
                    self._connection = None
            connection.close(wait=False)

    def _bisect(self, rejected: Sequence[Outgoing], deadline: float) -> list[Receipt]:
        connection: ConfirmingConnection | None = None

        def attempt(part: Sequence[Outgoing]) -> PendingConfirms:
            nonlocal connection
            connection = self._usable(connection, f"{self._alias} (rejected)")
            seconds_left = max(deadline - monotonic(), 0.1)
            batch = PendingConfirms(part, min(self._options.confirm_timeout, seconds_left))
            self._send_over(connection, batch, deadline)
            return batch

        try:
            return bisect_rejected(rejected, attempt, lambda: monotonic() < deadline)
        finally:
            if connection is not None:
                connection.close(wait=False)

    def _connect(self, name: str) -> ConfirmingConnection:
        options = self._options.connection
        if self._silent_node:
            options = options.ending_with(self._silent_node)
        return ConfirmingConnection(
            options,
            f"django_outbox {name}",
            mandatory=self._options.mandatory,
            on_silence=self._avoid,
        )

    def _avoid(self, node: Address | None) -> None:
        self._silent_node = node


class RabbitMQPublisher(ConfirmingPublisher):
    """Publishes outbox messages to a RabbitMQ topic exchange.

    Its options are described in docs/howto/rabbitmq.md.
    """

    outbox_broker: ClassVar[str] = "django_outbox.brokers.rabbitmq.broker.RabbitMQBroker"

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        """Create the publisher without connecting to the broker.

        :param alias: The publisher's key in ``OUTBOX["PUBLISHERS"]``.
        :param options: The publisher's options.
        :raises ImproperlyConfiguredOutbox: If options are invalid. The error names all of them.
        """
        super().__init__(alias, valid(*read_options(alias, options)))

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """Validate the options, and return a (problem, hint) pair for each error."""
        return read_options(alias, options)[1]


def encode_each[T](
    messages: Sequence[Message], encode: Callable[[Message], T | Receipt]
) -> tuple[list[T], list[Receipt]]:
    """Return the encoded messages, and the receipts of those that ``encode`` refuses or fails on."""
    results: list[T | Receipt] = []
    for message in messages:
        try:
            results.append(encode(message))
        except UnsendableMessage as error:
            results.append(Receipt(message.id, Outcome.REJECTED, str(error)))
        except Exception as error:  # The error affects only this message.
            reason = f"the message cannot be encoded ({type(error).__name__})"
            results.append(Receipt(message.id, Outcome.REJECTED, reason))
    encoded = [each for each in results if not isinstance(each, Receipt)]
    return encoded, [each for each in results if isinstance(each, Receipt)]


#: The number of bytes written per event loop iteration, so that confirms are read in between.
_SLICE_BYTES: Final = 128 * 1024
#: Writing pauses while more than this many bytes are waiting for the socket.
_BACKLOG_BYTES: Final = 1024 * 1024
_BACKLOG_PAUSE: Final = 0.005
#: Seconds to wait for the confirms of messages that the broker accepted before it blocked the
#: connection.
_BLOCKED_GRACE: Final = 1.0
#: When this fraction of a batch's confirm timeout has passed, the connection tests whether the
#: broker still responds.
_PROBE_AFTER: Final = 0.75
_NO_ANSWER: Final = CloseReason("the broker does not answer", is_silence=True)


class ConfirmingConnection(ClusterConnection):
    """A connection with one channel in confirm mode.

    Any thread may send batches, and several batches can be in progress at once. They are written
    one after another, and delivery tags show which batch a confirm belongs to. If the broker closes
    the channel, it is reopened.
    """

    def __init__(
        self,
        options: ConnectionOptions,
        name: str,
        *,
        mandatory: bool,
        on_silence: Callable[[Address | None], None],
    ) -> None:
        """Connect. ``on_silence`` is called with the address if a batch's confirms stop arriving."""
        self._mandatory, self._on_silence = mandatory, on_silence
        self._batches: dict[PendingConfirms, Any] = {}
        """Unfinished batches, with their timers."""
        self._channel: Any = None
        self._is_ready = False
        self._last_tag = 0
        self._blocked: CloseReason | None = None
        self._is_write_scheduled = False
        self.is_retired = False
        """Whether the connection should get no more batches, and closes after its last one."""
        super().__init__(options, name)

    def send(self, batch: PendingConfirms) -> None:
        """Start sending a batch. Call ``batch.wait()`` to wait for the result."""
        self.call(partial(self._begin, batch))

    def retire(self) -> None:
        """Close the connection as soon as the batches that it has been given have finished."""
        self.is_retired = True
        self.call(self._close_if_done)

    # The methods below run only in the I/O thread.

    def on_open(self) -> None:
        """Open the channel."""
        self.pika.add_on_connection_blocked_callback(self._on_blocked)
        self.pika.add_on_connection_unblocked_callback(self._on_unblocked)
        self._open_channel()

    def on_closed(self, reason: CloseReason) -> None:
        """Finish all pending batches with the reason why the connection closed."""
        self._end_batches(reason)

    def _open_channel(self) -> None:
        if self.pika.is_open:
            self._channel = self.pika.channel(on_open_callback=self._on_channel_open)
            self._channel.add_on_close_callback(self._on_channel_close)

    def _on_channel_open(self, channel: Any) -> None:
        channel.add_on_return_callback(self._on_return)
        channel.confirm_delivery(self._on_confirm, callback=self._on_confirm_mode)

    def _on_confirm_mode(self, frame: Any) -> None:
        self._last_tag, self._is_ready = 0, True
        self._write()

    def _begin(self, batch: PendingConfirms) -> None:
        reason = self.close_reason or self._blocked
        if reason:
            batch.finish(reason)
            return
        batch.begin()
        wait = batch.confirm_timeout * _PROBE_AFTER
        self._batches[batch] = self.loop.call_later(
            wait, partial(self._probe_before_timeout, batch)
        )
        if batch.messages:
            self._write()
        else:
            self._probe(batch)

    def _write(self) -> None:
        """Write the next part of the oldest batch that is not completely written, and schedule more.

        Nothing is written while the channel is not ready, the broker is blocking publishers, or too
        much data is waiting for the socket.
        """
        batch = next((each for each in self._batches if not each.is_written), None)
        if batch is None or not self._is_ready or self._blocked or self._is_write_scheduled:
            return
        pause = 0.0
        if self.backlog > _BACKLOG_BYTES:
            pause = _BACKLOG_PAUSE
        else:
            self._write_slice(batch)
        self._is_write_scheduled = True
        self.loop.call_later(pause, self._write_on)

    def _write_on(self) -> None:
        self._is_write_scheduled = False
        self._write()

    def _write_slice(self, batch: PendingConfirms) -> None:
        channel, frame_max, size = self._channel.channel_number, self.pika.params.frame_max, 0
        while size < _SLICE_BYTES and not batch.is_written:
            message = batch.messages[batch.written]
            try:
                frames = publish_frames(
                    channel, message, mandatory=self._mandatory, frame_max=frame_max
                )
            except UnsendableMessage as error:
                batch.refused(str(error))
                continue
            self.write(frames)
            self._last_tag += 1
            batch.sent(self._last_tag)
            size += len(frames)
        self._end_if_settled(batch)  # every message may have been refused

    def _on_confirm(self, frame: Any) -> None:
        method = frame.method
        acked = isinstance(method, spec.Basic.Ack)
        for batch in list(self._batches):
            batch.confirmed(method.delivery_tag, multiple=method.multiple, acked=acked)
            self._end_if_settled(batch)

    def _on_return(self, channel: Any, method: Any, properties: Any, body: bytes) -> None:
        try:
            message_id = UUID(properties.message_id)
        except TypeError, ValueError, AttributeError:
            message_id = None  # a copy of another producer's message, which is sent alone
        reason = f"no queue is bound for its topic: {method.reply_code} {method.reply_text}"
        for batch in self._batches:
            batch.returned(message_id, reason)

    def _on_channel_close(self, channel: Any, error: BaseException) -> None:
        was_ready, self._is_ready = self._is_ready, False
        if not isinstance(error, exceptions.ChannelClosedByBroker):
            return  # the connection has ended, and on_closed reports why
        reason = refusal(error)
        if reason.code == NOT_FOUND:
            hint = "run manage.py outbox_topology to create it, also in every receiving service"
            reason = replace(reason, text=f"{reason.text} ({hint})")
        if not was_ready:
            self.cut(CloseReason(f"the broker refused to open a channel: {reason.text}"))
            return
        for batch in list(self._batches):
            if batch.written:
                self._end_batch(batch, reason)
        self.loop.call_later(0, self._open_channel)

    def _on_blocked(self, connection: Any, frame: Any) -> None:
        self._blocked = CloseReason(f"the broker is blocking publishers: {frame.method.reason}")
        self.loop.call_later(_BLOCKED_GRACE, self._end_blocked)

    def _end_blocked(self) -> None:
        if self._blocked:
            self._end_batches(self._blocked)

    def _on_unblocked(self, connection: Any, frame: Any) -> None:
        self._blocked = None
        self._write()

    def _end_if_settled(self, batch: PendingConfirms) -> None:
        if batch.messages and not batch.waiting:
            self._end_batch(batch)

    def _end_batch(self, batch: PendingConfirms, reason: CloseReason | None = None) -> None:
        timer = self._batches.pop(batch, None)
        if timer is not None:
            self.loop.remove_timeout(timer)
        batch.finish(reason)
        self._close_if_done()

    def _close_if_done(self) -> None:
        if self.is_retired and not self._batches:
            self.close(wait=False)

    def _end_batches(self, reason: CloseReason) -> None:
        for batch in list(self._batches):
            self._end_batch(batch, reason)

    def _probe_before_timeout(self, batch: PendingConfirms) -> None:
        """Test whether the broker still responds, shortly before the batch's confirm timeout.

        If the batch then times out, the test decides whether that counts as an outage of the
        broker, a slow broker or an outage of a queue.
        """
        probe = PendingConfirms((), 0)
        self._batches[probe] = None
        self._probe(probe)
        received, waiting = bytes_received(self.pika), batch.waiting

        def time_out() -> None:
            is_silence = batch.waiting == waiting
            if is_silence:
                self._on_silence(self.address)
                # RabbitMQ stops reading a connection that has too many unconfirmed messages.
                self.is_retired = True
            if bytes_received(self.pika) == received:
                self.cut(_NO_ANSWER)
                return
            outcome = Outcome.POSTPONED if is_silence and probe.is_over else Outcome.NOT_SENT
            reason = f"no confirm within {batch.confirm_timeout:g} s"
            self._end_batch(batch, CloseReason(reason, outcome, is_silence=is_silence))
            self._end_batch(probe)

        self._batches[batch] = self.loop.call_later(
            batch.confirm_timeout * (1 - _PROBE_AFTER), time_out
        )

    def _probe(self, probe: PendingConfirms) -> None:
        """Check on a separate channel whether the broker accepts messages.

        ``probe`` is an empty batch, which is finished when the broker answers.

        RabbitMQ reports a memory or disk alarm only to connections that publish. So the probe
        publishes to a queue that does not exist, and then sends a request. During an alarm, the
        broker sends ``connection.blocked`` instead of answering the request.
        """

        def ask(channel: Any) -> None:
            message = Outgoing(uuid4(), "", f"django_outbox.probe.{uuid4()}")
            frame_max = self.pika.params.frame_max
            self.write(
                publish_frames(
                    channel.channel_number, message, mandatory=False, frame_max=frame_max
                )
            )
            channel.basic_qos(prefetch_count=1, callback=lambda _: answered(channel))

        def answered(channel: Any) -> None:
            self._end_batch(probe)
            channel.close()

        def closed(channel: Any, error: BaseException) -> None:
            if isinstance(error, exceptions.ChannelClosedByBroker):
                if error.reply_code == ACCESS_REFUSED:  # That is an answer too.
                    self._end_batch(probe)
                else:
                    self._end_batch(probe, refusal(error))

        if self.pika.is_open:
            self.pika.channel(on_open_callback=ask).add_on_close_callback(closed)


# Finding the message that makes the broker close the channel. The broker does not say which message
# it was, and it discards everything that was sent afterwards.

_NEIGHBOUR: Final = CloseReason(
    "another message in the batch made the broker close the channel", Outcome.NOT_SENT
)
#: Reply codes for a missing permission or resource, which are not the message's fault.
_SETUP_CODES: Final = frozenset({ACCESS_REFUSED, NOT_FOUND})
#: Reply codes for internal broker errors, after which another attempt may succeed.
_BROKERS_FAULT: Final = frozenset({506, 541})


def bisect_rejected(
    rejected: Sequence[Outgoing],
    attempt: Callable[[Sequence[Outgoing]], PendingConfirms],
    has_time: Callable[[], bool],
) -> list[Receipt]:
    """Find the messages that make RabbitMQ close the channel, and return a receipt for every message.

    The messages in ``rejected`` are sent again, and each group that closes the channel is split in
    half. So a message is blamed for closing it only if no other unconfirmed message could be the
    cause. ``attempt`` must send messages on a private channel and wait for the result. Once
    ``has_time`` returns false, the remaining messages are reported as not sent.
    """
    receipts: list[Receipt] = []
    parts = deque([rejected])
    unsent_reason = _NEIGHBOUR
    while parts and has_time():
        batch = attempt(parts.popleft())
        new_receipts, undecided = batch.result()
        receipts += new_receipts
        reason = batch.close_reason
        if reason is None:
            continue
        if len(undecided) == 1:
            receipts.append(_receipt(undecided[0], reason))
        elif undecided:
            middle = len(undecided) // 2
            parts.extendleft([undecided[middle:], undecided[:middle]])
        elif reason.outcome is Outcome.BROKER_DOWN:
            unsent_reason = reason
            break
    return receipts + [
        Receipt(each.message_id, unsent_reason.outcome, unsent_reason.text)
        for part in parts
        for each in part
    ]


def _receipt(message: Outgoing, reason: CloseReason) -> Receipt:
    outcome = Outcome.FAILED if reason.code in _BROKERS_FAULT else Outcome.REJECTED
    is_unroutable = reason.code in _SETUP_CODES
    return Receipt(message.message_id, outcome, reason.text, cause_of(reason), is_unroutable)


_EXCHANGE_HINT: Final = "The name of a topic exchange, for example 'domain.events'."


def read_options(alias: str, options: Mapping[str, Any]) -> tuple[RabbitMQOptions, list[Problem]]:
    """Return the publisher's parsed options, and a (problem, hint) pair for each error."""
    where = f"OUTBOX['PUBLISHERS'][{alias!r}]"
    connection, problems = read_connection_options(options, where)
    reader = SettingsReader(options, where, problems)
    reader.find_unknown(OPTIONS)
    exchange = reader.read("EXCHANGE", _exchange, "", required=_EXCHANGE_HINT)
    given = reader.given(MANDATORY=flag, CONFIRM_TIMEOUT=seconds)
    return RabbitMQOptions(connection or ConnectionOptions(()), exchange, **given), problems


def _exchange(value: Any) -> str:
    name = text(value)
    if len(name.encode(errors="replace")) > SHORT_STRING_BYTES:
        raise WrongValue(f"is longer than {SHORT_STRING_BYTES} bytes.")
    return name
