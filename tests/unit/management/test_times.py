from argparse import ArgumentTypeError
from datetime import UTC, datetime, timedelta

import pytest

from django_outbox.foundation.logs.times import duration, in_words, moment_or_age


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90s", 90), ("1.5m", 90), ("2h", 7200), ("3d", 259_200), ("1w", 604_800)],
)
def test_a_duration_is_a_number_and_a_unit(text, seconds):
    assert duration(text) == timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["", "h", "2 hours", "-5m", "5y", "9" * 30 + "d"])
def test_what_is_no_duration_is_refused_with_what_would_be(text):
    with pytest.raises(ArgumentTypeError, match="90s, 15m, 2h, 3d or 1w"):
        duration(text)


@pytest.mark.parametrize("text", ["0", "90", "1.5", "20261231", "1798761600"])
def test_a_duration_without_a_unit_is_refused_with_what_to_write(text):
    with pytest.raises(ArgumentTypeError, match=f"{text}s"):
        duration(text)
    assert duration(f"{text}s") == timedelta(seconds=float(text))


def test_a_time_is_in_the_projects_zone_unless_it_names_one(settings):
    settings.TIME_ZONE = "Europe/Berlin"
    assert moment_or_age("2026-12-01") == datetime(2026, 11, 30, 23, tzinfo=UTC)
    assert moment_or_age("2026-12-01T08:30") == datetime(2026, 12, 1, 7, 30, tzinfo=UTC)
    assert moment_or_age("2026-12-01T08:30:15Z") == datetime(2026, 12, 1, 8, 30, 15, tzinfo=UTC)


def test_times_are_read_as_people_type_them():
    assert duration(" 2 H ") == timedelta(hours=2)
    assert moment_or_age("3D") == timedelta(days=3)
    assert moment_or_age(" 2026-12-01t08:30:15z ") == datetime(2026, 12, 1, 8, 30, 15, tzinfo=UTC)
    assert moment_or_age("2026-12-01 08:30") == datetime(2026, 12, 1, 8, 30, tzinfo=UTC)


@pytest.mark.parametrize("text", ["2026-10-25T02:30", "2026-03-29T02:30"])
def test_a_time_that_comes_twice_or_never_is_refused_with_what_would_be_clear(text, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    with pytest.raises(ArgumentTypeError, match=r"\+0[12]:00 or"):
        moment_or_age(text)
    assert moment_or_age(f"{text}+01:00").utcoffset() == timedelta(hours=1)


def test_a_day_begins_where_its_clock_does(settings):
    settings.TIME_ZONE = "America/Havana"  # 2026-03-08 begins at one o'clock
    begin = moment_or_age("2026-03-08").astimezone(UTC)
    assert begin == datetime(2026, 3, 8, 5, tzinfo=UTC)


@pytest.mark.parametrize("text", ["20261231", " 20261231 ", "20261231T0000"])
def test_a_date_needs_no_hyphens(text):
    assert moment_or_age(text) == moment_or_age("2026-12-31")


@pytest.mark.parametrize(
    "text", ["1798761600", "1798761600.5", "1798761600000", "202612310830", "20261232", "31122026"]
)
def test_a_number_like_a_timestamp_is_seconds_only_with_its_unit(text):
    with pytest.raises(ArgumentTypeError, match=f"{text}s"):
        moment_or_age(text)
    assert moment_or_age(f"{text}s") == timedelta(seconds=float(text))


@pytest.mark.parametrize(
    "text", ["2026", "202612", "2026365", "261231", "311226", "20260231", "31.12", "12.31"]
)
def test_a_shortened_or_impossible_date_is_refused(text):
    with pytest.raises(ArgumentTypeError, match="2026-12-01"):
        moment_or_age(text)


def test_ordinary_numbers_are_seconds():
    minutes, hours = range(0, 86_400, 60), range(0, 800 * 86_400, 3_600)
    for seconds in (90, 2_000, 315_360_000, *minutes, *hours):
        assert moment_or_age(str(seconds)) == timedelta(seconds=seconds)


def test_a_capital_m_is_minutes_with_a_warning(capsys):
    assert moment_or_age("1M") == moment_or_age("1m")
    assert capsys.readouterr().err.count("means minutes") == 1


def test_an_age_is_told_from_a_time():
    assert moment_or_age("2h") == timedelta(hours=2)


@pytest.mark.parametrize("text", ["yesterday", "2026-13-01", "2026-12-01T25:00"])
def test_what_is_no_time_is_refused_with_what_would_be(text):
    with pytest.raises(ArgumentTypeError, match="2026-12-01T08:30"):
        moment_or_age(text)


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (0, "0 s"),
        (0.012, "12 ms"),
        (0.346, "346 ms"),
        (0.9996, "1 s"),
        (5.25, "5.25 s"),
        (9.994, "9.99 s"),
        (10, "10 s"),
        (59.6, "1 min"),
        (60, "1 min"),
        (61, "1 min 1 s"),
        (3600, "1 h"),
        (3601, "1 h"),
        (3_720, "1 h 2 min"),
        (90_000, "1 d 1 h"),
        (86_460, "1 d"),
        (-75, "1 min 15 s"),
    ],
)
def test_a_duration_has_its_two_largest_units(seconds: float, words: str) -> None:
    assert in_words(timedelta(seconds=seconds)) == words
