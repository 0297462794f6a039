"""How counts are written, and that every cause has advice."""

from __future__ import annotations

from django_outbox.causes import Cause
from django_outbox.operations.advice import advice_for
from django_outbox.operations.monitoring.stats import Count
from django_outbox.templatetags.outbox_admin import outbox_count


def test_more_than_are_counted_are_10_000_and_more() -> None:
    estimate = Count(5_012_345, is_estimate=True)
    assert str(estimate) == outbox_count(estimate) == "10,000+"
    assert str(Count(4_512)) == outbox_count(Count(4_512)) == "4,512"


def test_every_cause_has_advice() -> None:
    assert [cause for cause in Cause if not advice_for(cause)] == []


def test_a_failure_without_a_known_cause_gets_no_advice() -> None:
    assert advice_for("") == advice_for("from_a_later_version") == ""
