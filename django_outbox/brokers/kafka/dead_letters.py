"""List, requeue and discard the messages in Kafka's dead-letter topics.

Kafka cannot delete a single record. When a dead letter is requeued or discarded, a marker record
with its partition and offset is appended to the same topic. Readers skip both records.

A dead letter that is moved into the database gets the same marker. The offset of the first
remaining dead letter is then committed, so that readers need not start at the beginning. If that
offset expires, the markers still prevent duplicates.

Committing only an offset would not be enough, because Kafka deletes the offsets of an inactive
group, and every old dead letter would then return.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from math import inf
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition

from django_outbox.brokers.kafka.client import Client, Handshakes, error_name, new_reader
from django_outbox.brokers.kafka.options import GroupQueue, KafkaOptions
from django_outbox.brokers.kafka.publisher import (
    BROKER_DOWN,
    PARTITION_DOWN,
    UNROUTABLE,
    describe_error,
)
from django_outbox.brokers.kafka.received import LEFT_AT, AssignedPartition, ReceivedRecord, copy_of
from django_outbox.brokers.kafka.records import KafkaRecord, from_kafka, headers_of
from django_outbox.conf import outbox_settings
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.messages.amqp import OWN_PREFIX
from django_outbox.publishers.broker import BrokerUnavailable
from django_outbox.transports.dead_letters import (
    DeadLetter,
    Decision,
    Keep,
    RawLetter,
    SendBack,
    TakenLetter,
    Visit,
    letter_of,
    text_of,
)
from django_outbox.transports.headers import QUEUE, ROUTING_KEY

#: The header of a marker record. It contains the partition and offset of the removed dead letter.
DONE: Final = f"{OWN_PREFIX}done"
#: The number of dead letters that are requeued or discarded at a time.
_PORTION: Final = 100
#: The number of dead letters that are moved into the database at a time.
_MOVED_PORTION: Final = 200
#: Seconds to wait for the connection and for the next record.
_SILENCE: Final = 10.0
#: The timeout for counting, in seconds. It is short because web pages and health checks use it.
_COUNT_TIMEOUT: Final = 2.0
#: A topic with more records than this is counted from its offsets instead of being read. That count
#: includes markers and removed dead letters.
_COUNTED: Final = 10_000

_Chosen = list[tuple[ReceivedRecord, Decision]]


@dataclass(slots=True)
class _Topic:
    """The result of scanning a dead-letter topic to its end."""

    starts: dict[int, int]
    """The offset at which the scan of each partition began."""
    ends: dict[int, int] = field(default_factory=dict)
    """The offset after the last record of each partition."""
    letters: set[tuple[int, int]] = field(default_factory=set)
    """The (partition, offset) of each dead letter that has not been requeued or discarded."""
    markers: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    """The (partition, offset) of each marker, mapped to those of the dead letter that it removes."""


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
        """Return the number of dead letters in each of these dead-letter topics.

        The number is None for a missing topic, and an upper bound for a topic with very many
        records.
        """
        numbers: dict[str, int | None] = dict.fromkeys(queues)
        for queue in queues:
            with self._reading(queue, _COUNT_TIMEOUT) as client:
                numbers[queue] = count_in_topic(client, queue, _COUNT_TIMEOUT)
        return numbers

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Call ``decide`` for each dead letter, and keep, requeue or discard it accordingly.

        ``queue`` is the dead-letter topic. At most ``most`` dead letters are read, or all if it is
        None. Return the counts of what was done.
        """
        visit = Visit(total=0)
        with self._reading(queue, _SILENCE, visit) as client:
            topic = _scan_existing(client, queue)
            visit.total = len(topic.letters)
            with closing(Client(self._options)) as producer:
                chosen: _Chosen = []
                for delivery in _letters_in(client, queue, topic):
                    if visit.seen == most or visit.interruption:
                        break
                    visit.seen += 1
                    decision = decide(_letter(delivery))
                    if decision is not Decision.KEEP:
                        chosen.append((delivery, decision))
                    if len(chosen) == _PORTION:
                        self._apply(queue, chosen, producer, visit)
                        chosen = []
                self._apply(queue, chosen, producer, visit)
        return visit

    def move(self, queue: str, keep: Keep, is_stopped: Callable[[], bool]) -> Visit:
        """Move the dead letters of the Kafka topic ``queue`` into the database, and return the counts.

        ``keep`` stores a batch of dead letters. Each one that it has stored is then marked as
        removed in Kafka. The work ends early once ``is_stopped`` returns true.
        """
        visit = Visit(total=0)
        with self._reading(queue, _SILENCE, visit) as client:
            topic = _scan_existing(client, queue)
            visit.total = len(topic.letters)
            if topic.letters:
                with closing(Client(self._options)) as producer:
                    letters = _letters_in(client, queue, topic)
                    while not (is_stopped() or visit.interruption) and (
                        portion := list(islice(letters, _MOVED_PORTION))
                    ):
                        refusals = keep([_taken(each) for each in portion])
                        visit.seen += len(portion)
                        visit.refused.update(filter(None, refusals))
                        kept = [
                            each for each, why in zip(portion, refusals, strict=True) if not why
                        ]
                        visit.moved += len(self._remove(queue, kept, producer, visit))
                topic = _scan_existing(client, queue)
            _commit_start(client, queue, topic)
        return visit

    def restore(self, raw: RawLetter) -> DeadLetter:
        """Rebuild a ``DeadLetter`` from the raw Kafka record that was stored in the database."""
        return _letter(_restored("", raw))

    @contextmanager
    def returning(self, queue: str) -> Iterator[SendBack]:
        """Yield a function that requeues dead letters that are stored in the database.

        The function sends a list of them to the consumer group in which they failed, and returns
        the list positions of those that Kafka confirmed. ``queue`` is the dead-letter topic that
        they were taken from.
        """

        def send(raws: Sequence[RawLetter], visit: Visit) -> list[int]:
            deliveries = [_restored(queue, raw, position) for position, raw in enumerate(raws)]
            return [each.offset for each in self._requeue(queue, deliveries, producer, visit)]

        with closing(Client(self._options)) as producer:
            yield send

    def _apply(self, queue: str, chosen: _Chosen, producer: Client, visit: Visit) -> None:
        """Republish the requeued dead letters, and mark requeued and discarded ones as removed."""
        requeued = [each for each, decision in chosen if decision is Decision.REQUEUE]
        discarded = [each for each, decision in chosen if decision is Decision.DISCARD]
        confirmed = self._requeue(queue, requeued, producer, visit)
        visit.requeued += len(self._remove(queue, confirmed, producer, visit))
        visit.discarded += len(self._remove(queue, discarded, producer, visit))

    def _requeue(
        self, queue: str, deliveries: Sequence[ReceivedRecord], producer: Client, visit: Visit
    ) -> list[ReceivedRecord]:
        """Send dead letters back to their consumer group, and return those that Kafka confirmed."""
        # The settings normally say which queue this dead-letter topic belongs to. The record's
        # header is used only if they do not.
        own = next((q.name for q in self._queues.values() if q.dead_letter_queue == queue), "")
        sent: list[tuple[str, ReceivedRecord]] = []
        for delivery in deliveries:
            headers = headers_of(delivery.record)
            if not (original := own or text_of(headers.get(QUEUE))):
                visit.refused["the headers do not name the original queue"] += 1
            elif LEFT_AT in headers:
                visit.refused[
                    "it was too large to be copied; its reason names the original record"
                ] += 1
            else:
                sent.append((GroupQueue(original).entrance, delivery))
        errors = producer.send_records((topic, copy_of(each, {})) for topic, each in sent)
        confirmed = []
        for (topic, delivery), error in zip(sent, errors, strict=True):
            if not error:
                confirmed.append(delivery)
            elif error in BROKER_DOWN | PARTITION_DOWN:
                visit.interruption = describe_error(error)
            else:
                visit.refused[_why_refused(error, topic)] += 1
        return confirmed

    def _remove(
        self, queue: str, deliveries: Sequence[ReceivedRecord], producer: Client, visit: Visit
    ) -> list[ReceivedRecord]:
        """Mark dead letters as removed, and return those for which this succeeded.

        Kafka cannot delete a record, so a marker record that names it is appended to the topic.
        """
        errors = producer.send_records((queue, _note(each)) for each in deliveries)
        if error := next(filter(None, errors), ""):
            visit.interruption = (
                f"could not mark the dead letters as removed: {describe_error(error)}"
            )
        return [each for each, error in zip(deliveries, errors, strict=True) if not error]

    @contextmanager
    def _reading(
        self, queue: str, timeout: float, visit: Visit | None = None
    ) -> Iterator[Consumer]:
        """Yield a Kafka consumer for reading the dead-letter topic ``queue``, and close it afterwards.

        A Kafka error in the ``with`` block raises ``BrokerUnavailable``. If ``visit`` has already
        counted some dead letters, the error is stored in ``visit.interruption`` instead, so that
        the counts can still be reported.

        The client requires a group name, so the topic's name is used. The consumer never joins the
        group.
        """
        handshakes = Handshakes()
        client = new_reader(self._options, queue, timeout, handshakes)
        try:
            yield client
        except KafkaException as error:
            reason = describe_error(handshakes.cause_of(error, client))
            if error_name(error) == "GROUP_AUTHORIZATION_FAILED":
                reason += f" (give this user the permission Read on the group {queue!r})"
            if visit is None or not visit.seen:
                raise BrokerUnavailable(f"Kafka at {self._options.address}: {reason}.") from None
            visit.interruption = reason
        finally:
            client.close()


def count_in_topic(client: Consumer, queue: str, timeout: float) -> int | None:
    """Return the number of dead letters in the Kafka topic ``queue``.

    Return None if the topic is missing or inaccessible. For a topic with very many records, the
    result is an upper bound.
    """
    partitions = partitions_of(client, queue, timeout)
    if not partitions:
        return None
    starts, size = _starts(client, queue, partitions, timeout), 0
    for number, start in starts.items():
        if marks := client.get_watermark_offsets(TopicPartition(queue, number), timeout):
            size += max(marks[1] - max(marks[0], start), 0)
    return len(_scan(client, queue, starts, timeout).letters) if 0 < size <= _COUNTED else size


def partitions_of(client: Consumer, queue: str, timeout: float) -> tuple[int, ...]:
    """Return the partition numbers of the Kafka topic ``queue``.

    The result is empty if the topic is missing or inaccessible.
    """
    found = client.list_topics(queue, timeout=timeout).topics.get(queue)
    return () if found is None or found.error else tuple(found.partitions)


def _starts(
    client: Consumer, queue: str, partitions: Sequence[int], timeout: float
) -> dict[int, int]:
    """Return, for each partition, the offset from which to read to find every dead letter."""
    starts = dict.fromkeys(partitions, OFFSET_BEGINNING)
    if outbox_settings().consumers.dead_letters_in == "table":
        for place in client.committed([TopicPartition(queue, n) for n in partitions], timeout):
            marks = place.offset > 0 and client.get_watermark_offsets(place, timeout)
            if marks and marks[0] <= place.offset <= marks[1]:
                starts[place.partition] = place.offset
    return starts


def _commit_start(client: Consumer, queue: str, topic: _Topic) -> None:
    """Commit the offsets at which the remaining dead letters begin, so that later reads start there.

    A partition's offset is that of its first remaining dead letter, or else its end.

    Kafka cannot delete a record, so a dead letter is removed by appending a *marker* record that
    names it, possibly to another partition. If later reads would see a removed dead letter but skip
    its marker, the offset of the marker's partition is moved back to the marker.
    """
    starts, needed = dict(topic.ends), topic.letters
    while needed:
        for number, offset in needed:
            starts[number] = min(starts[number], offset)
        needed = {
            (number, offset)
            for (number, offset), (its_number, its_offset) in topic.markers.items()
            if offset < starts[number] and its_offset >= starts.get(its_number, inf)
        }
    if places := [TopicPartition(queue, *each) for each in starts.items() if each[1] > 0]:
        client.commit(offsets=places, asynchronous=False)


def _scan_existing(client: Consumer, queue: str) -> _Topic:
    partitions = partitions_of(client, queue, _SILENCE)
    if not partitions:
        raise DeadLettersUnavailable(
            f"Kafka has no topic {queue!r}, or does not let this user read it. Run"
            " outbox_topology to create the configured topics."
        )
    return _scan(client, queue, _starts(client, queue, partitions, _SILENCE), _SILENCE)


def _letters_in(client: Consumer, queue: str, topic: _Topic) -> Iterator[ReceivedRecord]:
    """Read the topic again, and yield the dead letters that the scan has found."""
    for delivery in _records(client, queue, topic, _SILENCE):
        if (delivery.partition.number, delivery.offset) in topic.letters:
            yield delivery


def _scan(client: Consumer, queue: str, starts: dict[int, int], timeout: float) -> _Topic:
    """Read a dead-letter topic from the offsets in ``starts`` to its end.

    The result has the positions of the dead letters that have not been removed, and the end offset
    of each partition.
    """
    topic = _Topic(starts)
    for delivery in _records(client, queue, topic, timeout):
        note = dict(delivery.record.headers).get(DONE)
        place = delivery.partition.number, delivery.offset
        if note is None:
            topic.letters.add(place)
        else:
            number, _, offset = note.decode().partition("@")
            topic.markers[place] = int(number), int(offset)
    topic.letters.difference_update(topic.markers.values())
    return topic


def _records(
    client: Consumer, queue: str, topic: _Topic, timeout: float
) -> Iterator[ReceivedRecord]:
    """Yield the records of the Kafka topic ``queue``, from ``topic.starts`` up to ``topic.ends``.

    If the end of a partition is not known yet, the partition is read completely, and its end is
    stored in ``topic.ends``.

    :raises KafkaException: If Kafka reports an error, or nothing arrives for ``timeout`` seconds.
    """
    unread = {number: topic.ends.get(number, -1) for number in topic.starts}
    partitions = {number: AssignedPartition(queue, number) for number in unread}
    client.assign([each.at(topic.starts[each.number]) for each in partitions.values()])
    while unread:
        polled = client.poll(timeout)
        if polled is None:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        number, offset, error = polled.partition() or 0, polled.offset() or 0, polled.error()
        if error is not None and error.name() != "_PARTITION_EOF":
            raise KafkaException(error)
        if number not in unread:
            continue  # This arrived after the partition's end was found, so it is left for the next read.
        is_at_end = error is not None or 0 <= unread[number] <= offset
        if error is None and not is_at_end:
            yield ReceivedRecord.of(partitions[number], polled)
        if is_at_end or offset + 1 == unread[number]:
            topic.ends.setdefault(number, offset)
            del unread[number]


def _letter(delivery: ReceivedRecord) -> DeadLetter:
    headers, value = headers_of(delivery.record), delivery.record.value or b""
    decode = partial(from_kafka, headers, timestamp=delivery.timestamp)
    return letter_of(headers, value, decode, topic=text_of(headers.get(ROUTING_KEY)))


def _taken(delivery: ReceivedRecord) -> TakenLetter:
    record, time = delivery.record, delivery.timestamp
    timestamp = None if time is None else str(time).encode()
    raw = (("timestamp", timestamp), ("key", record.key), ("value", record.value), *record.headers)
    # The timestamp and the value tell records apart if the topic was deleted and created again.
    identity = f"{delivery} {time} ".encode() + (record.value or b"")
    return TakenLetter(_letter(delivery), raw, identity, may_recur=False)


def _restored(queue: str, raw: RawLetter, offset: int = 0) -> ReceivedRecord:
    (_, time), (_, key), (_, value), *headers = raw
    record = KafkaRecord(key, value, tuple(headers))
    return ReceivedRecord(AssignedPartition(queue, 0), offset, record, int(time) if time else None)


def _note(delivery: ReceivedRecord) -> KafkaRecord:
    place = f"{delivery.partition.number}@{delivery.offset}"
    return KafkaRecord(None, None, ((DONE, place.encode()),))


def _why_refused(error: str, topic: str) -> str:
    if error in UNROUTABLE:
        return (
            f"the topic {topic!r} does not exist, or this user may not write to it"
            f" ({describe_error(error)})"
        )
    return describe_error(error)
