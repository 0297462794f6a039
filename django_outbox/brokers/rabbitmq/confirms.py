"""Track RabbitMQ's answers to one batch of messages, and convert them to receipts. This performs no I/O."""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from itertools import takewhile
from time import monotonic
from typing import Final
from uuid import UUID

from pika.spec import ACCESS_REFUSED, NOT_FOUND, PRECONDITION_FAILED

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.causes import Cause
from django_outbox.publishers.base import Outcome, Receipt


class PendingConfirms:
    """Tracks the confirms of one batch. The I/O thread updates it while the caller waits.

    AMQP gives the messages on a channel consecutive delivery tags, starting at 1. RabbitMQ answers
    each with an ack or a nack, in any order. An answer with ``multiple`` covers all tags up to the
    given one. A mandatory message that reaches no queue is first returned (``basic.return``) and
    then acknowledged like any other.
    """

    def __init__(self, messages: Sequence[Outgoing], confirm_timeout: float) -> None:
        """Start tracking the confirms for these messages.

        A batch without messages only tests the connection, and finishes as soon as the broker
        responds.
        """
        self.messages = messages
        self.confirm_timeout = confirm_timeout
        """Seconds to wait for the confirms, counted from the start of sending."""
        self.written = 0
        """The number of messages that have been written to the socket."""
        self.receipts: list[Receipt] = []
        self.close_reason: CloseReason | None = None
        """The reason why the batch ended before every message had a receipt."""
        self._unconfirmed: dict[int, UUID] = {}
        """The ids of the unconfirmed messages, keyed and ordered by delivery tag."""
        self._returned: dict[UUID, str] = {}
        self._began_at = 0.0
        self._has_begun = threading.Event()
        self._is_over = threading.Event()

    @property
    def is_written(self) -> bool:
        """Whether every message has been written to the socket."""
        return self.written >= len(self.messages)

    @property
    def is_over(self) -> bool:
        """Whether the batch has finished, successfully or not."""
        return self._is_over.is_set()

    @property
    def waiting(self) -> int:
        """The number of messages that have no receipt yet."""
        return len(self.messages) - len(self.receipts)

    @property
    def unanswered(self) -> list[Outgoing]:
        """The messages that were sent and never answered, if the batch has ended for that reason."""
        if self.close_reason is None or not self.close_reason.is_silence:
            return []
        known = {receipt.message_id for receipt in self.receipts}
        return [each for each in self.messages[: self.written] if each.message_id not in known]

    def begin(self) -> None:
        """Record that the connection is open and has taken the batch."""
        self._began_at = monotonic()
        self._has_begun.set()

    def sent(self, tag: int) -> None:
        """Record that the next message was written to the socket with this delivery tag."""
        self._unconfirmed[tag] = self.messages[self.written].message_id
        self.written += 1

    def refused(self, reason: str) -> None:
        """Reject the next message without sending it, because it is too large for AMQP's frames."""
        message_id = self.messages[self.written].message_id
        self.receipts.append(Receipt(message_id, Outcome.REJECTED, reason, Cause.TOO_LARGE))
        self.written += 1

    def returned(self, message_id: UUID | None, reason: str) -> None:
        """Record that the broker returned a message as unroutable. The broker's ack is still to come.

        If ``message_id`` is None, all unconfirmed messages are marked as returned.
        """
        for each in self._unconfirmed.values():
            if message_id in (None, each):
                self._returned[each] = reason

    def confirmed(self, tag: int, *, multiple: bool, acked: bool) -> None:
        """Create receipts for the messages in this batch that an answer from RabbitMQ covers.

        The answer covers the delivery tag ``tag`` and, with ``multiple``, all earlier tags.
        ``acked`` is false if RabbitMQ refused the messages.
        """
        if multiple:
            tags = list(takewhile(tag.__ge__, self._unconfirmed))
        else:
            tags = [tag] if tag in self._unconfirmed else []
        for each in tags:
            self.receipts.append(self._receipt(self._unconfirmed.pop(each), acked))

    def finish(self, reason: CloseReason | None = None) -> None:
        """End the batch and wake the caller. Omit ``reason`` if every message has a receipt."""
        if not self.is_over:
            self.close_reason = reason
            self._is_over.set()
            self._has_begun.set()

    def wait(self, seconds: float) -> bool:
        """Wait for the batch to finish, and return whether it did so within ``seconds``."""
        return self._is_over.wait(max(seconds, 0))

    def wait_until_age(self, seconds: float, *, to_connect: float) -> None:
        """Wait until the batch has finished or began ``seconds`` ago.

        First wait up to ``to_connect`` seconds for it to begin.
        """
        if self._has_begun.wait(to_connect):
            self.wait(self._began_at + seconds - monotonic())

    def result(self) -> tuple[list[Receipt], list[Outgoing]]:
        """Return the batch's receipts, and the messages whose outcome is still unknown.

        The second list is empty unless the broker closed the channel because of one message without
        saying which. The caller sends those messages again in smaller batches to find that message.
        """
        receipts, reason = list(self.receipts), self.close_reason
        if reason is None:
            return receipts, []
        known = {receipt.message_id for receipt in receipts}
        unanswered = [each for each in self.messages if each.message_id not in known]
        is_refused = reason.outcome is Outcome.REJECTED
        if is_refused and not _OF_THE_EXCHANGE.search(reason.text):
            return receipts, unanswered
        unsent = {each.message_id for each in self.messages[self.written :]}
        for message_id in (each.message_id for each in unanswered):
            is_unsent = reason.outcome is Outcome.POSTPONED and message_id in unsent
            outcome = Outcome.NOT_SENT if is_unsent else reason.outcome
            receipts.append(
                Receipt(
                    message_id, outcome, reason.text, cause_of(reason), is_unroutable=is_refused
                )
            )
        return receipts, []

    def _receipt(self, message_id: UUID, acked: bool) -> Receipt:
        # RabbitMQ sends basic.return before the ack of the same message.
        if self._returned and message_id in self._returned:
            reason = self._returned.pop(message_id)
            return Receipt(
                message_id, Outcome.REJECTED, reason, cause=Cause.RETURNED, is_unroutable=True
            )
        if acked:
            return Receipt(message_id, Outcome.CONFIRMED)
        return Receipt(message_id, Outcome.POSTPONED, _NACKED, cause=Cause.NACKED)


_NACKED: Final = "the broker refused the message (nack), because a queue is full or down"
#: Matches errors about the exchange. They apply to the whole batch, because a batch goes to one
#: exchange. Any other error may be caused by a single message, so the batch is bisected.
_OF_THE_EXCHANGE: Final = re.compile(r"no exchange|access to exchange|to internal exchange")


def cause_of(reason: CloseReason) -> str:
    """Return the ``Cause`` of the messages whose batch has ended for this reason, or ""."""
    if reason.outcome is Outcome.POSTPONED:
        return Cause.UNCONFIRMED
    if reason.code == PRECONDITION_FAILED and "message size" in reason.text:
        return Cause.TOO_LARGE  # RabbitMQ has no reply code of its own for this.
    causes = {NOT_FOUND: Cause.NO_DESTINATION, ACCESS_REFUSED: Cause.ACCESS_REFUSED}
    return causes.get(reason.code, "")
