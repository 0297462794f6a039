"""The dead letters in RabbitMQ's queues: looked at, put back to work, or discarded.

Looking takes letters out and gives them back. A quorum queue counts that, and throws away, for good, what came
back more often than its delivery limit: such a queue is left alone. From RabbitMQ 4 on every one has a limit
unless it was declared without, as ``outbox_topology`` does. From 4.3 on a letter even brings the count of the
queue that gave it up, so that the first look may be its last.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from time import monotonic, sleep
from typing import Any, Final
from uuid import UUID

from pika.spec import ACCESS_REFUSED, NOT_FOUND, RESOURCE_LOCKED

from django_outbox.amqp import BUCKETS, bucket_of
from django_outbox.consumers.dead_letters import (
    DeadLetter,
    Decision,
    Visit,
    letter_of,
    text_of,
)
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.publishers.broker import BrokerUnavailable
from django_outbox.rabbitmq import quiet_pika
from django_outbox.rabbitmq.connection import CloseReason
from django_outbox.rabbitmq.frames import Outgoing
from django_outbox.rabbitmq.management import read_delivery_limit
from django_outbox.rabbitmq.options import ConnectionOptions
from django_outbox.rabbitmq.publisher import ConfirmingPublisher, RabbitMQOptions
from django_outbox.rabbitmq.retries import CONFIRM_TIMEOUT, copy_of, first_routing_key
from django_outbox.rabbitmq.subscription import Delivery, Subscription
from django_outbox.rabbitmq.topology import (
    NO_LIMIT,
    PARTITION_HEADER,
    AskingConnection,
    Queue,
    Topology,
)

#: Letters that are held in memory at a time.
_PORTION: Final = 100
#: Seconds in which the next letter comes, and the connection is made, unless another consumer has taken it.
_SILENCE: Final = 10.0
#: Seconds to wait for another visit to end.
_PATIENCE: Final = 10.0
#: Seconds in which the broker has those back that were only looked at.
_RETURN_TIMEOUT: Final = 2.0
#: Seconds to connect where only a number is asked for, by pages and probes that should not wait.
_COUNT_TIMEOUT: Final = 2.0

#: Why RabbitMQ dead-letters a message by itself.
_BROKERS_REASONS: Final = {
    "rejected": "rejected by its consumer",
    "expired": "nobody took it in time",
    "maxlen": "its queue was full",
    "delivery_limit": "delivered too often: it may end its consumers",
}


class RabbitMQDeadLetters:
    """The dead-letter queues that ``OUTBOX["TOPOLOGY"]`` has or names, and any other by its name."""

    def __init__(self, topology: Topology, connection: ConnectionOptions) -> None:
        self._topology = topology
        self._connection = connection

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """The dead-letter queues of these work queues; a name that ``TOPOLOGY`` does not have is one itself."""
        if not names:
            return self._topology.dead_letter_queues
        known = [(name, self._topology.queue_of(name)) for name in names]
        return tuple(queue.dead_letter_queue if queue else name for name, queue in known)

    @quiet_pika()
    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """How many letters are ready in each queue."""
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
        """Ask ``decide`` about each letter, and do what it says."""
        with closing(AskingConnection(self._connection, "dead letters")) as broker:
            _lock_queue(broker, queue)
            visit = Visit(total=_count(broker, queue))
            if visit.total:
                self._refuse_delivery_limit(broker, queue)
                number = visit.total if most is None else min(visit.total, most)
                self._go_through(queue, decide, number, visit)
                _wait_for_return(broker, queue, visit)
            return visit

    def _refuse_delivery_limit(self, broker: AskingConnection, queue: str) -> None:
        """Raise ``DeadLettersUnavailable`` where looking would use up a delivery limit, or nobody knows."""
        url, policy = self._topology.management_url, None
        if url:
            policy = read_delivery_limit(url, self._connection, queue)
        own = _own_limit(broker, queue)
        limit = limit_in_force(own, policy, _default_limit(broker))
        if limit is not None:
            remedy = (
                "Have a policy lift the limit (delivery-limit -1), which is seen where OUTBOX['TOPOLOGY'] has a"
                " MANAGEMENT_URL."
                if own in (None, NO_LIMIT)
                else "Have its letters moved by a shovel to a queue without a limit (x-delivery-limit"
                f" {NO_LIMIT}, as outbox_topology makes it, or a classic queue), and look there."
            )
            raise DeadLettersUnavailable(
                f"{queue!r} is a quorum queue with a delivery limit of {limit}: RabbitMQ throws away what was"
                " looked at more often, and from version 4.3 on perhaps at the first look. Nothing was"
                f" touched. {remedy}"
            )

    def _go_through(
        self, queue: str, decide: Callable[[DeadLetter], Decision], number: int, visit: Visit
    ) -> None:
        options = RabbitMQOptions(self._connection, confirm_timeout=CONFIRM_TIMEOUT)
        with (
            closing(_Portions(self._connection, queue)) as reading,
            closing(ConfirmingPublisher("dead letters", options)) as publisher,
        ):
            while visit.seen < number and not visit.interruption and not reading.is_closed:
                portion = reading.portion(min(number - visit.seen, _PORTION))
                if not portion and not reading.is_closed:
                    visit.interruption = "another consumer of this queue has taken the rest"
                chosen: list[tuple[Delivery, DeadLetter]] = []
                for delivery in portion:
                    letter = _letter(delivery)
                    decision = decide(letter)
                    visit.seen += 1
                    if decision is Decision.DISCARD:
                        delivery.ack()
                        visit.discarded += 1
                    elif decision is Decision.REQUEUE:
                        chosen.append((delivery, letter))
                self._requeue(queue, chosen, publisher, visit)
            if reading.close_reason and not visit.seen:
                raise _refused(queue, reading.obstacle or reading.close_reason)
            if reading.close_reason:
                visit.interruption = reading.close_reason.text

    def _requeue(
        self,
        queue: str,
        chosen: Sequence[tuple[Delivery, DeadLetter]],
        publisher: ConfirmingPublisher,
        visit: Visit,
    ) -> None:
        """Publish copies, and take away each letter whose copy is confirmed."""
        work_queue = next(
            (each for each in self._topology.queues if each.dead_letter_queue == queue), None
        )
        waiting: list[tuple[Delivery, Outgoing]] = []
        for delivery, letter in chosen:
            if work_queue is None and not letter.queue:
                visit.refused["nothing says which queue it was in"] += 1
                continue
            entrance = work_queue.entrance if work_queue else ("", letter.queue)
            waiting.append((delivery, _fresh_copy(delivery, *entrance)))
        while waiting and not visit.interruption:
            # Receipts name messages by their ids: of each id one at a time.
            sent: dict[UUID, tuple[Delivery, Outgoing]] = {}
            waiting = [
                each for each in waiting if sent.setdefault(each[1].message_id, each) is not each
            ]
            for receipt in publisher.send([copy for _, copy in sent.values()]):
                if receipt.outcome is Outcome.CONFIRMED:
                    sent[receipt.message_id][0].ack()
                    visit.requeued += 1
                elif receipt.outcome is Outcome.BROKER_DOWN:
                    visit.interruption = receipt.reason
                else:
                    visit.refused[_why_refused(receipt)] += 1


def _why_refused(receipt: Receipt) -> str:
    if not receipt.is_unroutable:
        return receipt.reason
    return f"the queue they were in is not there, or may not be written to ({receipt.reason})"


class _Portions(Subscription):
    """Hands over a queue's messages in portions, however many of them are kept unacknowledged."""

    def __init__(self, options: ConnectionOptions, queue: str) -> None:
        self._is_paused = False
        super().__init__(options, (queue,), prefetch=_PORTION)

    def portion(self, size: int) -> list[Delivery]:
        """The next messages, at most ``size``; fewer where somebody else has taken them."""
        if self._is_paused:
            self.call(self._resume)
        taken: list[Delivery] = []
        while len(taken) < size and (more := self.take(size - len(taken), _SILENCE)):
            taken += more
        # An ack makes room for another delivery, which would come too early.
        self.call(self._pause)
        self._is_paused = True
        return taken

    # In the I/O thread. Every portion has a consumer of its own: what is kept fills the prefetch of the last.

    def _pause(self) -> None:
        if not self.is_closed:
            self._channel.basic_cancel(next(reversed(self._queues)))

    def _resume(self) -> None:
        if not self.is_closed:
            tag = f"dead letters {len(self._queues)}"
            self._queues[tag] = next(iter(self._queues.values()))
            self._consume_as(tag)


def _count(broker: AskingConnection, queue: str) -> int:
    answer = broker.ask(partial(_declare, queue, {"passive": True}))
    if isinstance(answer, CloseReason):
        raise _refused(queue, answer)
    number: int = answer.method.message_count
    return number


def _declare(
    name: str, options: Mapping[str, bool], channel: Any, done: Callable[[Any], None]
) -> None:
    channel.queue_declare(name, callback=done, **options)


def _refused(queue: str, reason: CloseReason) -> DeadLettersUnavailable:
    if reason.code == NOT_FOUND:
        return DeadLettersUnavailable(
            f"RabbitMQ has no queue {queue!r}. Those of OUTBOX['TOPOLOGY'] are made by outbox_topology."
        )
    if reason.code == ACCESS_REFUSED:
        return DeadLettersUnavailable(
            f"The user of OUTBOX['TOPOLOGY'] may not look into {queue!r}. It needs the permissions to"
            f" configure and to read what begins with that name. RabbitMQ says: {reason.text}"
        )
    return DeadLettersUnavailable(f"RabbitMQ does not let {queue!r} be looked at: {reason.text}")


def _lock_queue(broker: AskingConnection, queue: str) -> None:
    """One visit at a time: a second one would see only what the first has left.

    The lock is a queue that belongs to this connection, and ends with it.
    """
    until = monotonic() + _PATIENCE
    lock = partial(_declare, f"{queue}.visit", {"exclusive": True})
    while isinstance(answer := broker.ask(lock), CloseReason):
        if answer.code != RESOURCE_LOCKED:
            raise _refused(queue, answer)
        if monotonic() > until:
            raise DeadLettersUnavailable(
                f"Another process has been looking at the letters in {queue!r}, or moving them, for"
                f" {_PATIENCE:g} s. Try again when it is done."
            )
        sleep(0.1)


def _wait_for_return(broker: AskingConnection, queue: str, visit: Visit) -> None:
    """The next visit shall find all that this one has kept."""
    until = monotonic() + _RETURN_TIMEOUT
    kept = visit.total - visit.requeued - visit.discarded
    with suppress(BrokerUnavailable, DeadLettersUnavailable):  # what was done is to be told
        while _count(broker, queue) < kept and monotonic() < until:
            sleep(0.02)


# How often a queue takes a letter back.

_INEQUIVALENT: Final = re.compile(
    r"inequivalent arg '([^']+)' .* but current is (?:none|(?:the value )?'([^']*)')"
)
#: What RabbitMQ 4 gives a quorum queue without a limit of its own.
_DEFAULT_LIMIT: Final = 20
#: A queue has no more arguments than that.
_MOST_ARGUMENTS: Final = 20


def limit_in_force(own: int | None, policy: int | None, default: int | None) -> int | None:
    """How often one letter may come back; None: as often as people look.

    As RabbitMQ works it out of the queue's own limit and a policy's: the lower one counts, a negative one is
    no limit, and the default is for queues that have neither.
    """
    given = [limit for limit in (own, policy) if limit is not None]
    limit = min((limit for limit in given if limit >= 0), default=NO_LIMIT) if given else default
    return None if limit == NO_LIMIT else limit


def _own_limit(broker: AskingConnection, queue: str) -> int | None:
    """The limit with which a queue was declared; None: with none.

    AMQP has no question for it. But a queue that exists is compared with what is declared, and the refusal
    says what an argument really is. Should the queue vanish meanwhile, it is made as it ought to be.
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
                return NO_LIMIT  # a classic queue, which does not count
            case "x-queue-type", _:
                break  # a stream
            case name, value:
                arguments[name] = _argument(value)
    raise DeadLettersUnavailable(f"{queue!r} is no queue whose letters can be looked at.")


def _default_limit(broker: AskingConnection) -> int | None:
    version = str(broker.pika.server_properties.get("version", ""))
    return None if version.startswith("3.") else _DEFAULT_LIMIT


def _argument(value: str) -> int | bool | str:
    """As RabbitMQ wrote it into its refusal."""
    if value in ("true", "false"):
        return value == "true"
    return int(value) if value.removeprefix("-").isdecimal() else value


def _letter(delivery: Delivery) -> DeadLetter:
    death = _death_of(delivery.headers)
    return letter_of(
        delivery.properties,
        delivery.body,
        first_routing_key(delivery),
        reason=_BROKERS_REASONS.get(text_of(death.get("reason")), ""),
        queue=death.get("queue"),
        time=death.get("time"),
    )


def _death_of(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """What RabbitMQ has noted when it last dead-lettered the message."""
    deaths = headers.get("x-death")
    last = deaths[0] if isinstance(deaths, list) and deaths else None
    return last if isinstance(last, Mapping) else {}


def _fresh_copy(delivery: Delivery, exchange: str, routing_key: str) -> Outgoing:
    """The message as it was before its first attempt."""
    death = _death_of(delivery.headers)
    if keys := death.get("routing-keys"):
        # RabbitMQ has dead-lettered it itself, under the name of its queue.
        first = text_of(death.get("exchange")), text_of(keys[0])
        delivery = delivery._replace(exchange=first[0], routing_key=first[1])
    headers: dict[str, str | int] = {}
    if {"task", "retries"} <= delivery.headers.keys():  # Celery counts there
        headers["retries"] = 0
    aggregate_id = text_of(delivery.headers.get(PARTITION_HEADER))
    if aggregate_id and delivery.headers.keys().isdisjoint(BUCKETS):
        headers[bucket_of(aggregate_id)] = 1  # an earlier version has published or copied it
    return copy_of(delivery, exchange, routing_key, headers)
