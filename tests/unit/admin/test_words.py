"""How counts and charts are written, and that every cause has advice."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest

from django_outbox.admin.dashboard import bars
from django_outbox.causes import Cause
from django_outbox.operations.advice import advice_for
from django_outbox.operations.monitoring.stats import Count, Minute
from django_outbox.templatetags.outbox_admin import outbox_count


def test_more_than_are_counted_are_10_000_and_more() -> None:
    estimate = Count(5_012_345, is_estimate=True)
    assert str(estimate) == outbox_count(estimate) == "10,000+"
    assert str(Count(4_512)) == outbox_count(Count(4_512)) == "4,512"


def minutes(*numbers: int) -> list[Minute]:
    noon = datetime(2026, 12, 1, 12, tzinfo=UTC)
    return [Minute(noon + timedelta(minutes=i), number) for i, number in enumerate(numbers)]


def heights(*numbers: int) -> list[float]:
    return [float(h) for h in re.findall(r'<rect[^>]* height="([\d.]+)"', bars(minutes(*numbers)))]


def test_the_highest_bar_fills_the_chart_and_the_others_are_in_proportion() -> None:
    assert heights(10, 5, 0) == [48, 24, 1]


def test_a_few_beside_very_many_can_still_be_seen() -> None:
    assert heights(1_000_000, 1) == [48, 2]


def test_a_chart_of_nothing_is_a_line() -> None:
    assert heights(0, 0) == [1, 1]
    assert heights() == []


def test_a_chart_says_in_words_what_it_shows() -> None:
    assert re.search(r'aria-label="[^"]* 2 minutes[^"]* 1,200"', bars(minutes(7, 1200)))


@pytest.mark.parametrize("cause", Cause)
def test_every_cause_has_advice(cause: Cause) -> None:
    assert advice_for(cause)


def test_a_failure_without_a_known_cause_gets_no_advice() -> None:
    assert advice_for("") == advice_for("from_a_later_version") == ""
