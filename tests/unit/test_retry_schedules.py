"""The retry schedule of a consumer: its delays, its number of attempts, and invalid schedules."""

from datetime import timedelta

import pytest

from django_outbox.consumers import consumer
from django_outbox.consumers.attempt import retry_policy
from django_outbox.consumers.policy import Failed, Failure, GiveUp, disposition_of
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.exceptions import ImproperlyConfiguredOutbox

RAISED = Failed(Failure.RAISED, "ValueError")


def policy_of(**options):
    with isolated_registry():
        consumer("a.b", name="partner", **options)(lambda message: None)
        return retry_policy(consumer_named("partner"))


def assert_delays(policy, expected):
    for attempt, seconds in enumerate(expected, 1):
        delay = disposition_of(RAISED, attempt, policy).delay.total_seconds()
        assert seconds <= delay <= seconds * 1.1
    assert isinstance(disposition_of(RAISED, len(expected) + 1, policy), GiveUp)


def test_each_delay_is_used_once_and_is_not_limited_by_the_settings():
    assert_delays(policy_of(retry=[0, 1.5, timedelta(days=2)]), [0, 1.5, 172_800])


def test_the_last_delay_repeats_until_max_attempts():
    assert_delays(policy_of(retry=(5, 60), max_attempts=5), [5, 60, 60, 60])


def test_an_outage_does_not_wait_for_the_schedule():
    outage = Failed(Failure.UNAVAILABLE, "OperationalError")
    assert disposition_of(outage, 1, policy_of(retry=[86_400])).delay <= timedelta(seconds=8)


@pytest.mark.parametrize(
    "retry",
    [3, True, "10", b"1", {1, 2}, iter([1]), [], (), range(10**9), timedelta(seconds=1)],
    ids=lambda each: type(each).__name__,
)
def test_a_schedule_must_be_a_short_list(retry):
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"'partner'\): retry "):
        policy_of(retry=retry)


@pytest.mark.parametrize("delay", [-1, "5m", None, True, float("nan"), 1e30, timedelta(days=31)])
def test_an_invalid_delay_is_named(delay):
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"retry\[1\]"):
        policy_of(retry=[1, delay])


def test_max_attempts_must_not_cut_the_schedule_short():
    with pytest.raises(ImproperlyConfiguredOutbox, match="max_attempts=2"):
        policy_of(retry=[1, 2], max_attempts=2)
