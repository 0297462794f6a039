"""When cron expressions and intervals occur, also when the clocks change."""

from datetime import UTC, datetime, timedelta
from itertools import takewhile

import pytest

from django_outbox.schedules.timing import Cron, Interval


def at(text):
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())


def occurrences(timing, first, last):
    def following(second):
        while True:
            yield (second := timing.after(second))

    return list(takewhile(lambda each: each <= last, following(first - 1)))


# In Berlin, 02:00 to 03:00 is skipped on 29 March 2026, and repeated on 25 October 2026.
@pytest.mark.parametrize(
    ("expression", "day", "expected"),
    [
        ("30 2 * * *", "2026-03-29", ["01:00"]),
        ("0,30 2,3 * * *", "2026-03-29", ["01:00", "01:30"]),
        ("30 * * * *", "2026-03-29", ["00:30", "01:30", "02:30"]),
        ("30 2 * * *", "2026-10-25", ["00:30"]),
        ("30 3 * * *", "2026-10-25", ["02:30"]),
        ("30 * * * *", "2026-10-25", ["00:30", "01:30", "02:30"]),
    ],
)
def test_a_change_of_the_clocks_neither_skips_nor_doubles_a_fixed_time(expression, day, expected):
    found = occurrences(Cron(expression, "Europe/Berlin"), at(f"{day} 00:00"), at(f"{day} 02:59"))
    assert found == [at(f"{day} {each}") for each in expected]


@pytest.mark.parametrize("expression", ["30 2 * * *", "*/20 * * * *", "15 0-3 * * *", "0 0 * * *"])
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Berlin", "2026-03-29 01:00"),
        ("Europe/Berlin", "2026-10-25 01:00"),
        ("America/Havana", "2024-03-10 05:00"),  # Midnight is skipped.
        ("America/Havana", "2024-11-03 05:00"),
        ("Australia/Lord_Howe", "2024-04-06 15:00"),  # By half an hour.
        ("Australia/Lord_Howe", "2024-10-05 15:30"),
    ],
)
def test_relays_agree_whenever_they_look(expression, zone, change):
    timing, middle = Cron(expression, zone), at(change)
    every = occurrences(timing, middle - 200_000, middle + 200_000)
    for second in range(middle - 7200, middle + 7200, 450):
        assert timing.after(second) == min(each for each in every if each > second)
        assert timing.latest(2, every[0], second) == [each for each in every if each <= second][-2:]


def test_the_latest_occurrences_respect_both_bounds():
    timing = Interval(timedelta(minutes=1))
    assert timing.latest(2, 60, 60) == [60]
    assert timing.latest(2, 61, 119) == []
    assert timing.latest(2, 0, 10**9) == [999_999_900, 999_999_960]


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("@hourly", "2026-05-13 11:00"),
        ("@daily", "2026-05-14 00:00"),
        (" @Midnight ", "2026-05-14 00:00"),
        ("@weekly", "2026-05-17 00:00"),
        ("@monthly", "2026-06-01 00:00"),
        ("@yearly", "2027-01-01 00:00"),
        ("@annually", "2027-01-01 00:00"),
        ("0 9 * * tue#1", "2026-06-02 09:00"),
    ],
)
def test_nicknames_and_the_first_weekday_of_a_month_are_understood(expression, expected):
    assert Cron(expression, "UTC").after(at("2026-05-13 10:30")) == at(expected)
