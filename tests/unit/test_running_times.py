"""The histogram of running times."""

import json
from statistics import median_low

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.consumers.history.running_times import RunningTimes

durations = st.lists(st.floats(0.001, 10**5), min_size=1, max_size=50)


def stored(seconds):
    times = RunningTimes()
    for each in seconds:
        times.add(each)
    return RunningTimes.from_json(json.loads(json.dumps(times.as_json())))


@given(durations, durations)
def test_the_times_of_two_processes_add_up(first, second):
    total, seconds = stored(first) + stored(second), first + second
    assert total.calls == len(seconds)
    assert total.worst.total_seconds() == pytest.approx(max(seconds), abs=0.0001)
    assert total.median.total_seconds() == pytest.approx(median_low(seconds), rel=0.15)
    assert total.median <= total.p95 <= total.worst
