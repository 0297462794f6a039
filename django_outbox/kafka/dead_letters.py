"""List, requeue and discard the messages in Kafka's dead-letter topics.

Kafka cannot delete a single record. When a dead letter is requeued or discarded, a marker record
with its partition and offset is appended to the same topic. Readers skip both records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Final
from uuid import UUID, uuid4

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition

from django_outbox.amqp import OWN_PREFIX
from django_outbox.consumers.dead_letters import DeadLetter, Decision, Visit, letter_of, text_of
from django_outbox.consumers.headers import ROUTING_KEY
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.kafka.client import Client, Handshakes, Sending, error_name, new_consumer
from django_outbox.kafka.options import GroupQueue, KafkaOptions
from django_outbox.kafka.publisher import BROKER_DOWN, PARTITION_DOWN, UNROUTABLE, in_words
from django_outbox.kafka.received import LEFT_AT, AssignedPartition, Delivery, copy_of
from django_outbox.kafka.records import KafkaRecord, from_kafka, headers_of
from django_outbox.publishers.broker import BrokerUnavailable

#: The header of a marker record. It contains the partition and offset of the removed dead letter.
DONE: Final = f"{OWN_PREFIX}done"
#: The number of dead letters that are requeued or discarded at a time.
_PORTION: Final = 100
#: Seconds to wait for the connection and for the next record.
_SILENCE: Final = 10.0
#: The timeout for counting, in seconds. It is short because web pages and health checks use it.
_COUNT_TIMEOUT: Final = 2.0
#: A topic with more records than this is counted from its offsets instead of being read. That count
#: includes markers and removed dead letters.
_COUNTED: Final = 10_000


@dataclass(slots=True)
class _Topic:
    """The result of scanning a dead-letter topic to its end."""

    ends: dict[int, int] = field(default_factory=dict)
    """The offset after the last record of each partition."""
    letters: set[tuple[int, int]] = field(default_factory=set)
    """The (partition, offset) of each dead letter that has not been requeued or discarded."""


class KafkaDeadLetters:
    """Gives access to the dead-letter topics of a publisher's queues, or to any topic by name.

    If two processes requeue the same dead letter at the same time, it may be sent twice. The
    consumer's inbox detects the duplicate.
    """

    def __init__(self, queues: Sequence[GroupQueue], options: KafkaOptions) -> None:
        self._queues = {queue.name: queue for queue in queues}
        self._options = options

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the dead-letter topics for these queues, or for all queues if none is given.

        A name that is not a configured queue is treated as a dead-letter topic itself.
        """
        return tuple(
            self._queues[name].dead_letter_queue if name in self._queues else name
            for name in names or self._queues
        )

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each topic, or None for a missing topic."""
        numbers: dict[str, int | None] = dict.fromkeys(queues)
        for queue in queues:
            with self._reading(queue, _COUNT_TIMEOUT) as client:
                numbers[queue] = count_in_topic(client, queue, _COUNT_TIMEOUT)
        return numbers

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Call ``decide`` for each dead letter, and keep, requeue or discard it accordingly."""
        visit = Visit(total=0)
        with self._reading(queue, _SILENCE, visit) as client:
            partitions = partitions_of(client, queue, _SILENCE)
            if not partitions:
                raise DeadLettersUnavailable(
                    f"Kafka has no topic {queue!r}, or does not let this user read it. Run"
                    " outbox_topology to create the configured topics."
                )
            topic = _scan(client, queue, partitions, _SILENCE)
            visit.total = len(topic.letters)
            with closing(Client(self._options)) as producer:
                chosen: list[tuple[Delivery, DeadLetter, Decision]] = []
                for delivery in _records(client, queue, topic.ends, _SILENCE):
                    if (delivery.partition.number, delivery.offset) not in topic.letters:
                        continue
                    if visit.seen == most or visit.interruption:
                        break
                    letter = _letter(delivery)
                    visit.seen += 1
                    decision = decide(letter)
                    if decision is not Decision.KEEP:
                        chosen.append((delivery, letter, decision))
                    if len(chosen) == _PORTION:
                        self._apply(queue, chosen, producer, visit)
                        chosen = []
                self._apply(queue, chosen, producer, visit)
        return visit

    def _apply(
        self,
        queue: str,
        chosen: Sequence[tuple[Delivery, DeadLetter, Decision]],
        producer: Client,
        visit: Visit,
    ) -> None:
        """Republish the requeued dead letters, and mark requeued and discarded ones as removed."""
        copies: dict[UUID, Sending] = {}
        done: list[tuple[Delivery, Decision]] = []
        waiting: dict[UUID, Delivery] = {}
        for delivery, letter, decision in chosen:
            if decision is Decision.DISCARD:
                done.append((delivery, decision))
            elif not letter.queue:
                visit.refused["the headers do not name the original queue"] += 1
            elif LEFT_AT in letter.headers:
                visit.refused[
                    "it was too large to be copied; its reason names the original record"
                ] += 1
            else:
                entrance = GroupQueue(letter.queue).entrance
                sending = Sending(uuid4(), entrance, copy_of(delivery, {}))
                copies[sending.message_id], waiting[sending.message_id] = sending, delivery
        for sent, error in self._send(producer, copies).items():
            if not error:
                done.append((waiting[sent], Decision.REQUEUE))
            elif error in BROKER_DOWN | PARTITION_DOWN:
                visit.interruption = in_words(error)
            else:
                visit.refused[_why_refused(error, copies[sent].topic)] += 1
        notes = {uuid4(): each for each in done}
        sendings = {
            note: Sending(note, queue, _note(delivery)) for note, (delivery, _) in notes.items()
        }
        for note, error in self._send(producer, sendings).items():
            if error:
                visit.interruption = (
                    f"could not mark the dead letters as removed: {in_words(error)}"
                )
            elif notes[note][1] is Decision.REQUEUE:
                visit.requeued += 1
            else:
                visit.discarded += 1

    def _send(self, producer: Client, sendings: Mapping[UUID, Sending]) -> dict[UUID, str]:
        if not sendings:
            return {}
        deadline = monotonic() + self._options.confirm_timeout
        return producer.send(list(sendings.values()), deadline)

    @contextmanager
    def _reading(
        self, queue: str, timeout: float, visit: Visit | None = None
    ) -> Iterator[Consumer]:
        """Yield a Kafka consumer for reading the dead-letter topic, and close it afterwards.

        A Kafka error raises ``BrokerUnavailable``. If ``visit`` has already seen a dead letter, the
        error is stored in ``visit.interruption`` instead.

        The client requires a group name, so the topic's name is used. The consumer never joins the
        group or commits offsets.
        """
        handshakes = Handshakes()
        config = {
            **self._options.consumer_config(queue, timeout),
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "error_cb": handshakes.note,
        }
        client = new_consumer(self._options, config)
        try:
            yield client
        except KafkaException as error:
            reason = in_words(handshakes.cause_of(error, client))
            if error_name(error) == "GROUP_AUTHORIZATION_FAILED":
                reason += f" (give this user the permission Read on the group {queue!r})"
            if visit is None or not visit.seen:
                raise BrokerUnavailable(f"Kafka at {self._options.address}: {reason}.") from None
            visit.interruption = reason
        finally:
            client.close()


def count_in_topic(client: Consumer, queue: str, timeout: float) -> int | None:
    """Return the number of dead letters in the topic, or None if the topic does not exist."""
    partitions = partitions_of(client, queue, timeout)
    if not partitions:
        return None
    places = [TopicPartition(queue, number) for number in partitions]
    marks = [client.get_watermark_offsets(each, timeout) for each in places]
    size = sum(high - low for low, high in filter(None, marks))
    return len(_scan(client, queue, partitions, timeout).letters) if 0 < size <= _COUNTED else size


def partitions_of(client: Consumer, queue: str, timeout: float) -> tuple[int, ...]:
    """Return the topic's partition numbers, or an empty tuple if the topic does not exist."""
    found = client.list_topics(queue, timeout=timeout).topics.get(queue)
    return () if found is None or found.error else tuple(found.partitions)


def _scan(client: Consumer, queue: str, partitions: Sequence[int], timeout: float) -> _Topic:
    """Read the whole topic, and return its remaining dead letters and its end offsets."""
    topic, done = _Topic(), set()
    for delivery in _records(client, queue, dict.fromkeys(partitions, -1), timeout, topic.ends):
        note = dict(delivery.record.headers).get(DONE)
        if note is None:
            topic.letters.add((delivery.partition.number, delivery.offset))
        else:
            number, _, offset = note.decode().partition("@")
            done.add((int(number), int(offset)))
    topic.letters -= done
    return topic


def _records(
    client: Consumer,
    queue: str,
    ends: Mapping[int, int],
    timeout: float,
    found_ends: dict[int, int] | None = None,
) -> Iterator[Delivery]:
    """Yield each partition's records up to its offset in ``ends``, or all if that is negative.

    :raises KafkaException: If no record arrives for ``timeout`` seconds.
    """
    unread = dict(ends)
    found_ends = {} if found_ends is None else found_ends
    partitions = {number: AssignedPartition(queue, number) for number in ends}
    client.assign([each.at(OFFSET_BEGINNING) for each in partitions.values()])
    while unread:
        polled = client.poll(timeout)
        if polled is None:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        number, offset, error = polled.partition() or 0, polled.offset() or 0, polled.error()
        if error is not None and error.name() != "_PARTITION_EOF":
            raise KafkaException(error)
        is_at_end = error is not None or 0 <= unread.get(number, 0) <= offset
        if error is None and not is_at_end:
            yield Delivery.of(partitions[number], polled)
        if is_at_end or offset + 1 == unread.get(number):
            found_ends[number] = offset
            unread.pop(number, None)


def _letter(delivery: Delivery) -> DeadLetter:
    headers, value = headers_of(delivery.record), delivery.record.value or b""
    decode = partial(from_kafka, headers, value, timestamp=delivery.timestamp)
    return letter_of(headers, value, decode, topic=text_of(headers.get(ROUTING_KEY)))


def _note(delivery: Delivery) -> KafkaRecord:
    place = f"{delivery.partition.number}@{delivery.offset}"
    return KafkaRecord(None, None, ((DONE, place.encode()),))


def _why_refused(error: str, topic: str) -> str:
    if error in UNROUTABLE:
        return (
            f"the topic {topic!r} does not exist, or this user may not write to it"
            f" ({in_words(error)})"
        )
    return in_words(error)
