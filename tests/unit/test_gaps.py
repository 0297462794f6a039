"""What a receiver concludes from the senders' numbers, whatever order they arrive in."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.deliveries.gaps import note_arrived, note_count
from django_outbox.messages.counts import (
    COUNT_HEADER,
    counts_in,
    ranges_text,
    read_ranges,
    union,
    without,
)
from django_outbox.models import ReceivedSeries

SERIES = "0123456789ab"
NUMBERS = st.sets(st.integers(1, 30))


def ranges(numbers):
    return union((each, each) for each in numbers)


def get(row, number, confirmed="", *, at=None, highest=None, uncounted_until=0):
    """Receive an event of a series that began at 100. By default, it was numbered alone and in turn."""
    highest = number - 1 if highest is None else highest
    header = f"{number} {SERIES} 100 {at or 100 + number} {highest} {confirmed}".rstrip()
    [count] = counts_in([{COUNT_HEADER: header, "ce-source": "/billing"}])
    note_count(row, count, uncounted_until)
    return ranges_text(row.missing)


@pytest.fixture
def row():
    return ReceivedSeries(name=SERIES)


@given(NUMBERS, NUMBERS)
def test_ranges_behave_like_sets(some, others):
    assert union(ranges(some), ranges(others)) == ranges(some | others)
    assert without(ranges(some), ranges(others)) == ranges(some - others)
    assert read_ranges(ranges_text(ranges(some))) == ranges(some)


@pytest.mark.parametrize(
    "header",
    [None, 7, "", "0a1b2c3d 1 0 1 5 5", f"1 {SERIES} 1 1 1 x", f"{'9' * 16} {SERIES} 1 1 1"],
)
def test_an_invalid_or_former_header_is_ignored(header):
    assert counts_in([{COUNT_HEADER: header}]) == []


def test_the_first_events_of_a_sender_can_be_missed(row):
    assert get(row, 4, "1-3") == "1-3"


def test_a_number_is_missed_only_once_it_is_confirmed(row):
    assert get(row, 1) == ""
    assert get(row, 4, "1,3") == "3"
    assert get(row, 5, "1-4") == "2-3"


def test_the_report_ends_with_the_last_missing_event(row):
    get(row, 3, "1-2")
    row.is_reported = True
    assert get(row, 2, "1-3", at=200, highest=3) == "1"
    assert row.is_reported
    assert get(row, 1, "1-3", at=201, highest=3) == ""
    assert not row.is_reported


@given(st.permutations(range(1, 12)), NUMBERS)
def test_exactly_the_lost_events_are_missed_in_any_order(order, lost):
    row = ReceivedSeries(name=SERIES)
    lost &= set(order)
    for number in [*(each for each in order if each not in lost), 12]:
        get(row, number, ranges_text(ranges(range(1, number))))
    assert row.missing == ranges(lost)


def test_a_restored_sender_causes_no_alarm_and_hides_no_loss(row):
    for number in range(1, 9):
        get(row, number, ranges_text(ranges(range(1, number))))
    assert get(row, 4, "1-3", at=500) == ""
    assert get(row, 8, "1-7") == ""  # An event from before the restore is delivered again.
    assert get(row, 7, "1-6", at=502) == "5-6"


def test_a_dead_letter_ahead_of_the_reader_is_no_restore(row):
    get(row, 1)
    note_arrived(row, [(5, 5)])
    for number in (2, 3, 4, 6):
        assert get(row, number, f"1-{number - 1}") == ""


def test_what_another_kind_of_process_may_have_taken_is_not_missed(row):
    assert get(row, 5, "1-4", uncounted_until=108) == ""
    assert get(row, 9, "1-8", uncounted_until=108) == ""
    assert get(row, 11, "1-10", uncounted_until=108) == "10"


def test_a_series_that_began_after_such_a_process_counts_from_its_start(row):
    assert get(row, 3, "1-2", uncounted_until=99) == "1-2"
