"""Where later reads of a dead-letter topic with several partitions begin.

The client is scripted, because a broker cannot be made to interleave partitions in a given order.
"""

from types import SimpleNamespace

from confluent_kafka import KafkaError

from django_outbox.brokers.kafka.dead_letters import DONE, _commit_start, _scan


def record(partition, offset, *, removes=None, error=None):
    return SimpleNamespace(
        partition=lambda: partition,
        offset=lambda: offset,
        error=lambda: error,
        headers=lambda: [(DONE, removes)] if removes else [],
        key=lambda: None,
        value=lambda: b"{}",
        timestamp=lambda: (0, 0),
    )


def end(partition, offset):
    return record(partition, offset, error=KafkaError(KafkaError._PARTITION_EOF))


def committed_after(*polled):
    events, committed = iter(polled), {}
    client = SimpleNamespace(
        assign=lambda places: None,
        poll=lambda timeout: next(events),
        commit=lambda offsets, **_: committed.update({p.partition: p.offset for p in offsets}),
    )
    _commit_start(client, "q.dead", _scan(client, "q.dead", {0: 5, 1: 5}, 1))
    return committed


def test_a_dead_letter_that_arrives_during_the_scan_is_not_skipped():
    assert committed_after(end(0, 5), record(0, 5), end(0, 6), end(1, 5)) == {0: 5, 1: 5}


def test_a_marker_is_kept_for_as_long_as_its_record_is_read():
    first = [record(0, 5), record(0, 6), record(0, 7), end(0, 8)]
    second = [record(1, 5, removes=b"0@5"), record(1, 6, removes=b"0@7"), end(1, 7)]
    assert committed_after(*first, *second) == {0: 6, 1: 6}
