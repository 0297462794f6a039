import random
from datetime import timedelta
from uuid import uuid4

import pytest

from django_outbox.causes import Cause
from django_outbox.messages.batches import Claimed, Dead, Published, Released, Retry
from django_outbox.messages.policies import RetryPolicy, UnroutablePolicy, retry_delay
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.relay.policy import BatchSize, Breaker, is_exhausted, settlement, settlements
from tests.support.messages import received

POLICY = RetryPolicy(base=timedelta(seconds=1), cap=timedelta(minutes=5), max_attempts=3)


def judged(outcome, attempts=1):
    return settlement(Receipt(uuid4(), outcome, "a reason"), attempts, POLICY)


def test_a_confirmed_message_is_published_at_whatever_attempt():
    assert judged(Outcome.CONFIRMED) == Published()
    assert judged(Outcome.CONFIRMED, attempts=99) == Published()


@pytest.mark.parametrize("outcome", [Outcome.NOT_SENT, Outcome.BROKER_DOWN])
@pytest.mark.parametrize("attempts", [1, 3, 99])
def test_a_message_is_released_and_never_dead_if_the_failure_is_not_its_fault(outcome, attempts):
    assert judged(outcome, attempts) == Released()


@pytest.mark.parametrize("outcome", [Outcome.REJECTED, Outcome.FAILED])
def test_a_failed_message_is_retried_up_to_max_attempts_and_is_then_dead(outcome):
    assert [type(judged(outcome, attempts)) for attempts in (1, 2, 3)] == [Retry, Retry, Dead]
    assert judged(outcome, 3).reason == "a reason"


def test_a_message_past_its_attempts_is_exhausted():
    assert [is_exhausted(attempts, POLICY) for attempts in (3, 4)] == [False, True]


def nowhere_to_go(*hours, topic="invoice.issued", attempts=2):
    """The settlements on messages that have had nowhere to go for so many hours; None: until now."""
    claimed = [
        Claimed(
            row_id,
            attempts,
            1,
            received(topic=topic),
            None if waited is None else timedelta(hours=waited),
        )
        for row_id, waited in enumerate(hours)
    ]
    receipts = {
        each.row_id: Receipt(
            each.message.id, Outcome.REJECTED, "no queue", "returned", is_unroutable=True
        )
        for each in claimed
    }
    policy = RetryPolicy(cap=timedelta(hours=1), max_attempts=1)
    found = settlements(claimed, receipts, policy, UnroutablePolicy())
    return [found[row_id] for row_id in range(len(hours))]


def test_an_unroutable_message_is_retried_for_a_day_without_counting_attempts():
    found = nowhere_to_go(0, 1, 12, 23.99, 24, 100)
    assert [type(each) for each in found] == [Retry] * 4 + [Dead] * 2
    assert not any(each.is_charged for each in found[:4])
    assert found[3].delay <= timedelta(hours=0.01), "its last attempt is at the end of its time"
    assert (found[5].reason, found[5].cause) == ("no queue", "returned")
    assert {each.last_cause for each in found} == {Cause.RETURNED}


def test_one_unroutable_message_is_retried_soon_and_the_others_rarely():
    first, *others = nowhere_to_go(10, 10, 10, 0.01)
    assert timedelta(seconds=15) <= first.delay <= timedelta(seconds=30)
    assert all(timedelta(minutes=30) <= each.delay <= timedelta(hours=1) for each in others[:2])
    assert others[2].delay <= timedelta(seconds=36), "as long again as it has waited"
    assert nowhere_to_go(24, 10)[1].delay <= timedelta(seconds=30), "the first is given up"


def test_the_longest_backoff_doubles_with_each_attempt_up_to_the_cap():
    class Highest(random.Random):
        def uniform(self, a, b):
            return b

    waits = [retry_delay(n, POLICY, Highest()).total_seconds() for n in (1, 2, 3, 4, 20)]
    assert waits == [1, 2, 4, 8, 300]


def test_a_breaker_opens_once_probes_less_and_less_often_and_closes_once():
    breaker = Breaker(timedelta(seconds=30))
    assert not breaker.is_open
    assert breaker.trip(100.0, 99.0)
    assert not breaker.trip(100.1, 99.0), "it is open already"
    now, waits = 100.0, []
    for _ in range(12):
        assert not breaker.probe_is_due(breaker.next_probe - 0.001)
        waits.append(breaker.next_probe - now)
        now = breaker.next_probe
        assert breaker.probe_is_due(now)
        assert breaker.probed(False, now) is None
    assert waits[0] <= 0.5
    assert 15 <= waits[-1] <= 30
    assert breaker.probed(True, now) == timedelta(seconds=now - 100.0)
    assert not breaker.is_open
    assert breaker.probed(True, now) is None, "it closes once"
    breaker.worked()
    assert breaker.trip(now, now), "and can open again, with short waits"
    assert breaker.next_probe - now <= 0.5


def test_probes_back_off_if_the_broker_answers_them_but_accepts_no_message():
    breaker = Breaker(timedelta(seconds=30))
    now = 100.0
    for _ in range(12):
        assert breaker.trip(now, now)
        now = breaker.next_probe
        assert breaker.probed(True, now) is not None
    assert breaker.trip(now, now)
    assert breaker.next_probe - now >= 15


def test_a_late_failure_from_a_finished_outage_does_not_reopen_the_circuit_breaker():
    breaker = Breaker(timedelta(seconds=30))
    breaker.trip(100.0, 99.0)
    breaker.probed(True, 101.0)
    assert not breaker.trip(102.0, 99.5)
    assert breaker.trip(103.0, 101.5)


def test_a_slow_publisher_shrinks_only_its_own_batches_and_only_temporarily():
    size = BatchSize(500, lease=60)
    size.record("slow", [Receipt(uuid4(), Outcome.CONFIRMED)] * 100, began=0, now=100)
    assert (size.rows(), size.rows({"slow"})) == (16, 500)
    size.grow({"slow", "fast"})
    assert size.rows() == 16
    for _ in range(5):
        size.grow({"fast"})
    assert size.rows() == 500


def test_an_outage_does_not_shrink_the_batch_size():
    size = BatchSize(500, lease=60)
    size.record("default", [Receipt(uuid4(), Outcome.BROKER_DOWN)], began=0, now=100)
    assert size.rows() == 500
