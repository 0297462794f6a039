"""List, move, requeue and discard the messages in RabbitMQ's dead-letter queues.

Listing receives each dead letter and then returns it to the queue. A quorum queue counts this as a
delivery, and permanently drops a message that exceeds its delivery limit. This module therefore
refuses to read a queue that has such a limit. Only the management API shows the limit of a policy.
Without it, a dead letter is returned only once, and is then replaced with a copy that has no count.

From RabbitMQ 4, every quorum queue has a limit unless it is declared without one, as
``outbox_topology`` does. From 4.3, a dead letter also keeps the delivery count from its original
queue, so even the first listing could drop it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from time import monotonic, sleep
from typing import Any, Final, cast
from uuid import UUID

from pika import spec

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.frames import Outgoing, parse_properties
from django_outbox.brokers.rabbitmq.management import read_delivery_limit
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.paced_subscription import CHUNK_BYTES, PacedSubscription
from django_outbox.brokers.rabbitmq.publisher import ConfirmingPublisher, RabbitMQOptions
from django_outbox.brokers.rabbitmq.retries import CONFIRM_TIMEOUT, copy_of
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery, Subscription
from django_outbox.brokers.rabbitmq.topology import (
    NO_LIMIT,
    PARTITION_HEADER,
    AskingConnection,
    Queue,
    Topology,
)
from django_outbox.conf import outbox_settings
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.foundation.logs.pika import quiet_pika
from django_outbox.messages import Message
from django_outbox.messages.amqp import (
    BUCKETS,
    bucket_of,
    from_amqp,
    has_unlabelled_event,
    named_task,
)
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.publishers.broker import BrokerUnavailable
from django_outbox.transports.dead_letters import (
    DeadLetter,
    Decision,
    Keep,
    RawLetter,
    SendBack,
    TakenLetter,
    Visit,
    advice_on_rename,
    letter_of,
    text_of,
)
from django_outbox.transports.headers import CAUSE, DEAD_AT, QUEUE, REASON, first_routing_key

#: The maximum number of dead letters that are read from RabbitMQ into memory at a time.
_PORTION: Final = 100
#: The number of dead letters that one call moves from RabbitMQ to the database. The call then
#: releases the queue's lock, so that other readers get a chance.
_MOVED_AT_ONCE: Final = 5_000
#: The headers that a quorum queue changes when it redelivers a message.
_DELIVERY_COUNTERS: Final = frozenset({"x-delivery-count", "x-acquired-count"})
#: Seconds to wait for the connection and the next dead letter. After that, another consumer is
#: assumed to have received the remaining ones.
_SILENCE: Final = 10.0
#: Seconds to wait for another process to finish reading the same queue.
_PATIENCE: Final = 10.0
#: Seconds to wait for dead letters that were only listed to return to the queue.
_RETURN_TIMEOUT: Final = 2.0
#: The connection timeout for counting, in seconds. It is short because web pages and health checks
#: use it.
_COUNT_TIMEOUT: Final = 2.0

#: Descriptions of the reasons for which RabbitMQ itself dead-letters a message.
BROKERS_REASONS: Final = {
    "rejected": "rejected by its consumer",
    "expired": "expired before a consumer received it",
    "maxlen": "its queue was full",
    "delivery_limit": "delivered too often: it may be crashing its consumers",
}


class RabbitMQDeadLetters:
    """Gives access to the dead-letter queues in ``OUTBOX["TOPOLOGY"]``, or to any queue by name."""

    def __init__(self, topology: Topology, connection: ConnectionOptions) -> None:
        self._topology = topology
        self._connection = connection

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of the dead-letter queues of these queues, or of all configured queues.

        A name that is not in ``TOPOLOGY`` is treated as a dead-letter queue itself.
        """
        if not names:
            return self._topology.dead_letter_queues
        known = [(name, self._topology.queue_of(name)) for name in names]
        return tuple(queue.dead_letter_queue if queue else name for name, queue in known)

    @quiet_pika()
    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of ready messages in each queue, or None for an inaccessible queue."""
        if not queues:
            return {}
        hasty = replace(
            self._connection, socket_timeout=_COUNT_TIMEOUT, stack_timeout=_COUNT_TIMEOUT
        )
        with closing(AskingConnection(hasty, "dead letters")) as broker:
            numbers: dict[str, int | None] = dict.fromkeys(queues)
            for queue in queues:
                with suppress(DeadLettersUnavailable):
                    numbers[queue] = _count(broker, queue)
            return numbers

    @quiet_pika()
    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Call ``decide`` for each dead letter, and keep, requeue or discard it accordingly.

        ``queue`` is the dead-letter queue. At most ``most`` dead letters are read, or all if it is
        None. Return the counts of what was done.

        :raises DeadLettersUnavailable: If the queue is missing or inaccessible, stays locked by
            another reader, or has a delivery limit, so that reading it could drop messages.
        """
        with closing(AskingConnection(self._connection, "dead letters")) as broker:
            _lock_queue(broker, queue)
            visit = Visit(total=_count(broker, queue))
            if visit.total:
                self._refuse_delivery_limit(broker, queue)
                number = visit.total if most is None else min(visit.total, most)
                self._go_through(queue, decide, number, visit)
                _wait_for_return(broker, queue, visit)
            return visit

    @quiet_pika()
    def move(self, queue: str, keep: Keep, is_stopped: Callable[[], bool]) -> Visit:
        """Move dead letters from a RabbitMQ queue into the database, and return the counts.

        ``keep`` is called with each chunk and stores it. Only the dead letters that it has stored
        are removed from the queue. The work ends early once ``is_stopped`` returns true or
        ``_MOVED_AT_ONCE`` dead letters are moved. Nothing is moved if another process is reading
        the queue.
        """
        with closing(AskingConnection(self._connection, "dead letters")) as broker:
            is_ours = _try_lock(broker, queue)
            visit = Visit(total=_count(broker, queue))
            if not is_ours or not visit.total:
                return visit
            self._refuse_delivery_limit(broker, queue)
            with (
                closing(_Portions(self._connection, queue)) as reading,
                closing(self._publisher()) as publisher,
            ):
                while visit.seen < visit.total and visit.moved < _MOVED_AT_ONCE:
                    size = 0 if is_stopped() else min(visit.total - visit.seen, _PORTION)
                    if not (portion := reading.portion(size)):
                        break
                    refusals = keep([_taken(each) for each in portion])
                    visit.seen += len(portion)
                    kept: list[AmqpDelivery] = []
                    for delivery, refusal in zip(portion, refusals, strict=True):
                        if refusal:
                            visit.refused[refusal] += 1
                            kept.append(delivery)
                        else:
                            delivery.ack()
                            visit.moved += 1
                    if any(map(self._may_be_dropped, kept)):
                        _renew(queue, kept, publisher)
                if reading.close_reason and not visit.seen:
                    raise _refused(queue, reading.obstacle or reading.close_reason)
                reading.flush()
            return visit

    def restore(self, raw: RawLetter) -> DeadLetter:
        """Rebuild a ``DeadLetter`` from the AMQP data that was stored when it was moved to the
        database.
        """
        return _letter(restored_delivery(raw))

    @contextmanager
    def returning(self, queue: str) -> Iterator[SendBack]:
        """Yield a function that requeues dead letters that are stored in the database.

        The function publishes a list of them to the queue in which they failed, and returns the
        list indexes of those that RabbitMQ confirmed. ``queue`` is the dead-letter queue that they
        were taken from.
        """

        def send(raws: Sequence[RawLetter], visit: Visit) -> list[int]:
            deliveries = [restored_delivery(raw, tag) for tag, raw in enumerate(raws)]
            return [each.tag for each in self._requeue(queue, deliveries, publisher, visit)]

        with quiet_pika(), closing(self._publisher()) as publisher:
            yield send

    def _publisher(self) -> ConfirmingPublisher:
        options = RabbitMQOptions(self._connection, confirm_timeout=CONFIRM_TIMEOUT)
        return ConfirmingPublisher("dead letters", options)

    def _refuse_delivery_limit(self, broker: AskingConnection, queue: str) -> None:
        """Raise ``DeadLettersUnavailable`` if the queue has, or may have, a delivery limit.

        Reading such a queue could make RabbitMQ drop messages.
        """
        url, policy = self._topology.management_url, None
        if url:
            policy = read_delivery_limit(url, self._connection, queue)
        own = _own_limit(broker, queue)
        limit = limit_in_force(own, policy, _default_limit(broker))
        if limit is not None:
            remedy = (
                "Remove the limit with a policy (delivery-limit -1), and set MANAGEMENT_URL in"
                " OUTBOX['TOPOLOGY'] so that the policy can be read."
                if own in (None, NO_LIMIT)
                else "Use a shovel to move the messages to a classic queue or to a quorum queue"
                f" with x-delivery-limit {NO_LIMIT}, and list them there."
            )
            raise DeadLettersUnavailable(
                f"{queue!r} is a quorum queue with a delivery limit of {limit}. Listing a message"
                " counts as a delivery, so RabbitMQ could drop it (from version 4.3, even on the"
                f" first listing). The queue was not read. {remedy}"
            )

    def _go_through(
        self, queue: str, decide: Callable[[DeadLetter], Decision], number: int, visit: Visit
    ) -> None:
        # A quorum queue takes the portions back in any order, and a partition's dead letters need theirs.
        is_renewing = number > _PORTION and any(
            each.dead_letter_queue == queue and each.promises_order and each.has_delivery_limit
            for each in self._topology.queues
        )
        with (
            closing(_Portions(self._connection, queue)) as reading,
            closing(self._publisher()) as publisher,
        ):
            while visit.seen < number and not visit.interruption and not reading.is_closed:
                portion = reading.portion(min(number - visit.seen, _PORTION))
                if not portion and not reading.is_closed:
                    visit.interruption = (
                        "another consumer of this queue has received the remaining messages"
                    )
                chosen: list[AmqpDelivery] = []
                kept: list[AmqpDelivery] = []
                for delivery in portion:
                    decision = decide(_letter(delivery))
                    visit.seen += 1
                    if decision is Decision.DISCARD:
                        delivery.ack()
                        visit.discarded += 1
                    elif decision is Decision.REQUEUE:
                        chosen.append(delivery)
                    else:
                        kept.append(delivery)
                for delivery in self._requeue(queue, chosen, publisher, visit):
                    delivery.ack()
                    visit.requeued += 1
                    chosen.remove(delivery)
                kept = sorted([*kept, *chosen], key=lambda each: each.tag)
                if is_renewing or any(map(self._may_be_dropped, kept)):
                    is_renewing = _renew(queue, kept, publisher)
            unread = visit.total - visit.seen
            while is_renewing and unread and not visit.interruption:  # They would come first.
                portion = reading.portion(min(unread, _PORTION))
                unread -= len(portion)
                is_renewing = bool(portion) and _renew(queue, portion, publisher)
            if reading.close_reason and not visit.seen:
                raise _refused(queue, reading.obstacle or reading.close_reason)
            if reading.close_reason:
                visit.interruption = reading.close_reason.text

    def _may_be_dropped(self, delivery: AmqpDelivery) -> bool:
        """Return whether returning the message could exceed the limit of a policy that is unknown."""
        return not self._topology.management_url and bool(delivery.headers.get("x-delivery-count"))

    def _requeue(
        self,
        queue: str,
        chosen: Sequence[AmqpDelivery],
        publisher: ConfirmingPublisher,
        visit: Visit,
    ) -> Iterator[AmqpDelivery]:
        """Send dead letters back to the queue in which they failed, and yield those that succeed.

        ``queue`` is their dead-letter queue. Each one is yielded once RabbitMQ has confirmed its
        copy, but is not acknowledged. Failures are recorded in ``visit``.
        """
        work_queue = next(
            (each for each in self._topology.queues if each.dead_letter_queue == queue), None
        )
        waiting: list[tuple[AmqpDelivery, Outgoing]] = []
        for delivery in chosen:
            exchange, key = work_queue.entrance if work_queue else ("", _letter(delivery).queue)
            if key:
                waiting.append((delivery, _fresh_copy(delivery, exchange, key)))
            else:
                visit.refused["the headers do not name the original queue"] += 1
        return _send(waiting, publisher, visit)


def _renew(queue: str, kept: Sequence[AmqpDelivery], publisher: ConfirmingPublisher) -> bool:
    """Replace dead letters with copies at the end of their queue. Return whether the next ones can follow."""
    outcome = Visit(total=len(kept))
    copies = [(each, _uncounted_copy(each, queue)) for each in kept]
    renewed = 0
    for delivery in _send(copies, publisher, outcome):
        delivery.ack()
        renewed += 1
    return bool(renewed or not kept) and not outcome.interruption


def _send(
    waiting: Sequence[tuple[AmqpDelivery, Outgoing]], publisher: ConfirmingPublisher, visit: Visit
) -> Iterator[AmqpDelivery]:
    """Publish the copies, and yield the original of each confirmed one. Record failures in ``visit``."""
    while waiting and not visit.interruption:
        # Receipts identify messages by id, so two messages with the same id cannot be sent
        # together.
        sent: dict[UUID, tuple[AmqpDelivery, Outgoing]] = {}
        waiting = [
            each for each in waiting if sent.setdefault(each[1].message_id, each) is not each
        ]
        for receipt in publisher.send([copy for _, copy in sent.values()]):
            if receipt.outcome is Outcome.CONFIRMED:
                yield sent[receipt.message_id][0]
            elif receipt.outcome is Outcome.BROKER_DOWN:
                visit.interruption = receipt.reason
            else:
                visit.refused[_why_refused(receipt)] += 1


def _why_refused(receipt: Receipt) -> str:
    if not receipt.is_unroutable:
        return receipt.reason
    return f"the original queue does not exist, or this user may not write to it ({receipt.reason})"


class _Portions(PacedSubscription):
    """A subscription that reads a queue in chunks, even if earlier chunks stay unacknowledged."""

    def __init__(self, options: ConnectionOptions, queue: str) -> None:
        self._is_paused = False
        self._left = _PORTION
        """How many more messages the current consumer can get without an ack."""
        super().__init__(options, (queue,), prefetch=_PORTION)

    def portion(self, size: int) -> list[AmqpDelivery]:
        """Return the next ``size`` messages, or fewer if they are large, after a timeout or on a lost connection."""
        if self._is_paused:
            self.call(self._resume)
            self._left = _PORTION
        wanted = min(size, self._left)
        taken = self.chunk(wanted, _SILENCE)
        self._left -= len(taken)
        is_cut_short = len(taken) < wanted and sum(len(it.body) for it in taken) >= CHUNK_BYTES
        # Pause, because each ack would otherwise trigger another delivery before it is wanted.
        self._is_paused = not is_cut_short
        if self._is_paused:
            self.call(self._pause)
        return taken

    # These methods run in the I/O thread. Each chunk uses a new AMQP consumer, because
    # unacknowledged messages use up the prefetch limit of the previous one.

    def _pause(self) -> None:
        if not self.is_closed:
            self._channel.basic_cancel(next(reversed(self._queues)))

    def _resume(self) -> None:
        if not self.is_closed:
            tag = f"dead letters {len(self._queues)}"
            self._queues[tag] = next(iter(self._queues.values()))
            self._consume_as(tag)


def _count(broker: AskingConnection, queue: str) -> int:
    answer = broker.ask_for_queue(queue, passive=True)
    if isinstance(answer, CloseReason):
        raise _refused(queue, answer)
    number: int = answer.method.message_count
    return number


def _refused(queue: str, reason: CloseReason) -> DeadLettersUnavailable:
    if reason.is_missing:
        return DeadLettersUnavailable(
            f"RabbitMQ has no queue {queue!r}. Run outbox_topology to create the queues in"
            " OUTBOX['TOPOLOGY']."
        )
    if reason.code == spec.ACCESS_REFUSED:
        return DeadLettersUnavailable(
            f"The RabbitMQ user of OUTBOX['TOPOLOGY'] may not read {queue!r}. It needs the"
            " permissions to configure and to read all queues whose names begin with that name."
            f" RabbitMQ says: {reason.text}"
        )
    return DeadLettersUnavailable(f"Could not read the RabbitMQ queue {queue!r}: {reason.text}")


def _lock_queue(broker: AskingConnection, queue: str) -> None:
    """Lock the dead-letter queue, because two concurrent readers would each see only a part.

    The lock is an exclusive queue, which RabbitMQ deletes when this connection closes. Raise
    ``DeadLettersUnavailable`` if another process still holds it after ``_PATIENCE`` seconds.
    """
    until = monotonic() + _PATIENCE
    while not _try_lock(broker, queue):
        if monotonic() > until:
            raise DeadLettersUnavailable(
                f"Another process has been listing or moving the dead letters in {queue!r} for"
                f" {_PATIENCE:g} s. Try again when it has finished."
            )
        sleep(0.1)


def _try_lock(broker: AskingConnection, queue: str) -> bool:
    answer = broker.ask_for_queue(f"{queue}.visit", exclusive=True)
    if isinstance(answer, CloseReason) and answer.code != spec.RESOURCE_LOCKED:
        raise _refused(queue, answer)
    return not isinstance(answer, CloseReason)


def _wait_for_return(broker: AskingConnection, queue: str, visit: Visit) -> None:
    """Wait until the dead letters that ``visit`` read but did not remove are back in ``queue``.

    Otherwise the next reader could miss some of them. The wait ends after ``_RETURN_TIMEOUT``
    seconds at the latest.
    """
    until = monotonic() + _RETURN_TIMEOUT
    kept = visit.total - visit.requeued - visit.discarded
    # The completed work must still be reported if this fails.
    with suppress(BrokerUnavailable, DeadLettersUnavailable):
        while _count(broker, queue) < kept and monotonic() < until:
            sleep(0.02)


# Finding a queue's delivery limit.

_INEQUIVALENT: Final = re.compile(
    r"inequivalent arg '([^']+)' .* but current is (?:none|(?:the value )?'([^']*)')"
)
#: The delivery limit that RabbitMQ 4 applies to a quorum queue that sets none.
_DEFAULT_LIMIT: Final = 20
#: An upper bound on the number of arguments that a queue has.
_MOST_ARGUMENTS: Final = 20


def limit_in_force(own: int | None, policy: int | None, default: int | None) -> int | None:
    """Return how often a quorum queue may deliver a message, or None if there is no limit.

    ``own`` is the limit that the queue was declared with, and ``policy`` is the one that a RabbitMQ
    policy sets. The lower one applies, and a negative value or ``NO_LIMIT`` means unlimited. The
    broker's ``default`` applies only if both are None.
    """
    given = [limit for limit in (own, policy) if limit is not None]
    limit = min((limit for limit in given if limit >= 0), default=NO_LIMIT) if given else default
    return None if limit == NO_LIMIT else limit


def _own_limit(broker: AskingConnection, queue: str) -> int | None:
    """Return the delivery limit with which a quorum queue was declared, or None if there was none.

    For a classic queue, return ``NO_LIMIT``. For a stream, raise ``DeadLettersUnavailable``.

    AMQP cannot read a queue's arguments. However, redeclaring a queue with different arguments
    fails with an error that reveals the actual value. If the queue is deleted in the meantime, this
    recreates it as a dead-letter queue.
    """
    arguments: dict[str, Any] = {"x-queue-type": "quorum", "x-delivery-limit": NO_LIMIT}
    for _ in range(_MOST_ARGUMENTS):
        refused = broker.declare(Queue(queue, arguments))
        if refused is None:
            return NO_LIMIT
        found = _INEQUIVALENT.search(refused.text)
        if found is None:
            raise _refused(queue, refused)
        match found.groups():
            case "x-delivery-limit", limit:
                return None if limit is None else int(limit)
            case ("x-queue-type", None | "classic") | ("durable" | "exclusive" | "auto_delete", _):
                return NO_LIMIT  # classic queues do not count deliveries
            case "x-queue-type", _:
                break  # a stream
            case name, value:
                arguments[name] = _argument(value)
    raise DeadLettersUnavailable(
        f"Cannot list dead letters in {queue!r}: it is not a classic or quorum queue."
    )


def _default_limit(broker: AskingConnection) -> int | None:
    version = str(broker.pika.server_properties.get("version", ""))
    return None if version.startswith("3.") else _DEFAULT_LIMIT


def _argument(value: str) -> int | bool | str:
    """Convert an argument value from RabbitMQ's error text to a bool, int or str."""
    if value in ("true", "false"):
        return value == "true"
    return int(value) if value.removeprefix("-").isdecimal() else value


def dead_letter_id(delivery: AmqpDelivery) -> str:
    """Return the id under which the message is listed as a dead letter.

    Unlike the id that its sender has chosen, this is always a UUID, so it may be logged.
    """
    return str(_letter(delivery).id)


def _decode(delivery: AmqpDelivery, queue: str, body: bytes) -> Message:
    """Read a message as the consumer of its queue does, so that its personal fields are found."""
    __traceback_hide__ = True
    properties = delivery.properties
    key = first_routing_key(delivery)
    if queue not in outbox_settings().celery.receive_from:
        return from_amqp(properties, body, routing_key=key)
    is_structured = has_unlabelled_event(properties, body)
    return from_amqp(properties, body, routing_key=key, is_structured=is_structured, unusable={})


def _letter(delivery: AmqpDelivery) -> DeadLetter:
    death = _death_of(delivery.headers)
    properties, key = delivery.properties, first_routing_key(delivery)
    return letter_of(
        delivery.headers,
        delivery.body,
        partial(
            _decode,
            delivery,
            text_of(delivery.headers.get(QUEUE), death.get("queue"), delivery.queue),
        ),
        broker_id=properties.message_id,
        topic=text_of(properties.type, key),
        reason=_reason_of(death, delivery),
        queue=death.get("queue"),
        time=death.get("time"),
    )


def _reason_of(death: Mapping[str, Any], delivery: AmqpDelivery) -> str:
    """Describe why RabbitMQ has dead-lettered a message."""
    code = text_of(death.get("reason"))
    reason = BROKERS_REASONS.get(code, "")
    task = text_of(named_task(delivery.headers))
    if code == "rejected" and task and "ce-id" in delivery.headers:  # A rejection has no reason.
        return f"{reason}, which may not know this task. {advice_on_rename(task)}"
    return reason


def _taken(delivery: AmqpDelivery) -> TakenLetter:
    raw = (
        ("exchange", delivery.exchange.encode()),
        ("routing_key", delivery.routing_key.encode()),
        ("properties", delivery.properties.encoded()),
        ("body", delivery.body),
    )
    properties = delivery.properties
    # A quorum queue also sorts the headers when it adds its counter.
    headers = sorted(entry for name, entry in properties.entries if name not in _DELIVERY_COUNTERS)
    identity = repr((sorted(properties.pieces.items()), headers, properties.rest)).encode()
    return TakenLetter(_letter(delivery), raw, identity + delivery.body, may_recur=True)


def restored_delivery(raw: RawLetter, tag: int = 0) -> AmqpDelivery:
    """Rebuild a ``AmqpDelivery`` from a dead letter that is stored in the database.

    The result has no subscription, so it cannot be acknowledged.
    """
    exchange, key, properties, body = (value or b"" for _, value in raw)
    nobody, parsed = cast("Subscription", None), parse_properties(properties)
    return AmqpDelivery(nobody, tag, "", exchange.decode(), key.decode(), False, parsed, body)


def _death_of(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the ``x-death`` entry from the last time RabbitMQ dead-lettered the message, or {}."""
    deaths = headers.get("x-death")
    last = deaths[0] if isinstance(deaths, list) and deaths else None
    return last if isinstance(last, Mapping) else {}


def _fresh_copy(delivery: AmqpDelivery, exchange: str, routing_key: str) -> Outgoing:
    """Return a copy of the dead letter with its attempt count and failure headers reset."""
    headers: dict[str, str | int] = {}
    if {"task", "retries"} <= delivery.headers.keys():  # Celery's attempt counter
        headers["retries"] = 0
    aggregate_id = text_of(delivery.headers.get(PARTITION_HEADER))
    if aggregate_id and delivery.headers.keys().isdisjoint(BUCKETS):
        headers[bucket_of(aggregate_id)] = 1
    return copy_of(_as_first_published(delivery), exchange, routing_key, headers)


def _uncounted_copy(delivery: AmqpDelivery, queue: str) -> Outgoing:
    """Return a copy for the dead-letter queue ``queue``. It loses the broker's headers, so ours say the same."""
    letter = _letter(delivery)
    reason = _reason_of(_death_of(delivery.headers), delivery)
    headers = {
        REASON: text_of(delivery.headers.get(REASON), reason),
        CAUSE: letter.cause,
        QUEUE: letter.queue,
        DEAD_AT: letter.given_up_at.isoformat() if letter.given_up_at else "",
    }
    known = {name: value for name, value in headers.items() if value}
    return copy_of(_as_first_published(delivery), "", queue, known)


def _as_first_published(delivery: AmqpDelivery) -> AmqpDelivery:
    """Restore the exchange and the routing key, which RabbitMQ replaces if it dead-letters a message itself."""
    death = _death_of(delivery.headers)
    if keys := death.get("routing-keys"):
        exchange = text_of(death.get("exchange"))
        return delivery._replace(exchange=exchange, routing_key=text_of(keys[0]))
    return delivery
