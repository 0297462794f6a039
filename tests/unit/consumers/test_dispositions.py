from __future__ import annotations

import random
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.consumers import Processed
from django_outbox.consumers.policy import (
    MAX_REASON,
    Ack,
    Failed,
    Failure,
    GiveUp,
    Postpone,
    RetryLater,
    combined,
    disposition_of,
)
from django_outbox.messages.policies import RetryPolicy, retry_delay

POLICY = RetryPolicy(base=timedelta(seconds=1), cap=timedelta(minutes=5), max_attempts=3)
HOPELESS = [Failure.REJECTED, Failure.MALFORMED, Failure.INVALID]


@pytest.mark.parametrize("processed", Processed)
def test_every_processed_message_is_acknowledged(processed):
    assert disposition_of(processed, 99, POLICY) == Ack(processed)


@pytest.mark.parametrize("failure", HOPELESS)
def test_a_permanent_failure_is_dead_lettered_at_the_first_attempt(failure):
    assert disposition_of(Failed(failure, "why"), 1, POLICY) == GiveUp("why")


@pytest.mark.parametrize(
    "failure", [Failure.RAISED, Failure.UNKNOWN_TOPIC, Failure.UNKNOWN_VERSION]
)
def test_a_failure_that_may_be_temporary_is_retried_up_to_max_attempts(failure):
    failed = Failed(failure, "ValueError")
    decided = [disposition_of(failed, attempt, POLICY) for attempt in (1, 2, 3)]
    assert [type(each) for each in decided] == [RetryLater, RetryLater, GiveUp]
    assert decided[2] == GiveUp("ValueError, attempt 3 of 3")


def test_a_message_already_past_a_lowered_max_attempts_is_dead_lettered():
    assert isinstance(disposition_of(Failed(Failure.RAISED, "x"), 50, POLICY), GiveUp)


def test_an_outage_postpones_the_message_whatever_its_attempts():
    decided = disposition_of(Failed(Failure.UNAVAILABLE, "away"), 1000, POLICY)
    assert isinstance(decided, Postpone)
    assert decided.is_outage


def test_the_delay_after_an_outage_is_longer_than_after_a_first_failure():
    longest = random.Random()
    longest.uniform = lambda low, high: high  # type: ignore[method-assign]
    outage = disposition_of(Failed(Failure.UNAVAILABLE, "away"), 1, POLICY, longest)
    first = disposition_of(Failed(Failure.RAISED, "x"), 1, POLICY, longest)
    assert outage.delay > first.delay


def test_a_handler_that_postpones_gets_the_delay_it_asked_for():
    failed = Failed(Failure.POSTPONED, "too early", timedelta(seconds=42))
    assert disposition_of(failed, 7, POLICY) == Postpone(timedelta(seconds=42), "too early")


def test_a_message_with_several_consumers_is_redelivered_while_any_retries_or_postpones_it():
    done, dead = Ack(Processed.HANDLED), GiveUp("why")
    later, sooner = RetryLater(timedelta(minutes=1), "x"), RetryLater(timedelta(seconds=1), "x")
    postponed = Postpone(timedelta(hours=1), "x")
    assert combined([done, dead, sooner, later, postponed]) == later
    assert combined([done, dead, postponed]) == postponed
    assert combined([done, dead]) == dead
    assert combined([done, done]) == done


@pytest.mark.parametrize("failure", Failure)
def test_a_long_reason_is_truncated_to_fit_a_header(failure):
    decided = disposition_of(Failed(failure, "x" * 1000), 1, POLICY)
    assert len(decided.reason) <= MAX_REASON


@given(st.integers(min_value=-5, max_value=2**70))
def test_any_number_of_attempts_has_a_delay_within_the_cap(attempts):
    assert timedelta(0) <= retry_delay(attempts, POLICY) <= POLICY.cap


def test_retry_delays_have_jitter_and_grow_with_the_attempts():
    ceilings = [max(retry_delay(attempt, POLICY) for _ in range(300)) for attempt in (1, 3, 6)]
    assert ceilings == sorted(ceilings)
    assert len({retry_delay(3, POLICY) for _ in range(20)}) > 1
