"""What the charts and their tables show."""

import re
from datetime import timedelta

import pytest
from django.db import connection
from django.template import Context, Template
from django.test.utils import CaptureQueriesContext
from django.utils import timezone, translation

from django_outbox.consumers.history.figures import ANY_TASK, IDLE, RELAYS, TOTAL, Figures, Series
from django_outbox.databases.clock import EPOCH, read_clock
from django_outbox.models import Destination
from django_outbox.operations.monitoring import charts
from django_outbox.operations.monitoring.charts import history_of, round_number, round_seconds
from tests.integration.admin.conftest import LIST, browse
from tests.support.history import store, this_minute

__all__ = ["browse"]

pytestmark = pytest.mark.usefixtures("database")
NOON = 30_000_000 - 30_000_000 % 1440 + 720


@pytest.fixture(autouse=True)
def shortly_after_noon(monkeypatch):
    now = EPOCH + timedelta(minutes=NOON + 1, seconds=30)
    monkeypatch.setattr(charts, "read_clock", lambda alias: now)
    with timezone.override("UTC"):
        yield


def rendered(arguments=""):
    return Template(f"{{% load outbox_history %}}{{% outbox_history {arguments} %}}").render(
        Context()
    )


def test_a_line_is_interrupted_where_nothing_is_known_and_lies_on_the_axis_at_zero():
    for ago, backlog in {4: 1000, 3: 500, 1: 0, 0: 1}.items():
        store(NOON - ago, {TOTAL: Figures(backlog=backlog)})
    chart = history_of(TOTAL)[0]["charts"][0]
    assert chart.scale == [(0, "1,000"), (50, "500"), (100, "0")]
    assert chart.outlines == ["M55 0V0h1V50h1M58 100V100h1V97h1"]
    assert chart.gaps == "M0 0h55V100H0ZM57 0h1V100H57Z"
    assert chart.summary == "Backlog: latest 1, highest 1,000."


def test_the_table_has_every_figure_and_joins_equal_intervals():
    store(NOON - 2, {TOTAL: IDLE})
    store(NOON - 1, {TOTAL: IDLE})
    store(NOON, {TOTAL: Figures(1200, 3, 10_000, 90, True), RELAYS: Figures(7, 1)})
    hour, day = history_of(TOTAL)
    assert hour["rows"] == [
        ("12:00", "12:01", ("10,000+", "1,200", "7", "3", "1", "1 min 30 s")),
        ("11:58", "12:00", ("0", "0", "no data", "0", "no data", "0 s")),
        ("11:01", "11:58", ("no data",) * 6),
    ]
    assert day["rows"][0][:2] == ("12:00", "12:15")
    assert day["unfinished"]


def test_a_task_without_figures_is_zero_only_while_tasks_were_watched():
    store(NOON, {ANY_TASK: IDLE, Series("task", "busy"): Figures(handled=4)})
    for name, handled in (("busy", "4"), ("quiet", "0")):
        rows = history_of(Series("task", name))[0]["rows"]
        assert [texts for *_, texts in rows] == [("0", handled, "0", "0 s"), ("no data",) * 4]


def test_the_time_axis_is_in_the_user_s_zone_and_coordinates_are_not_localised(settings):
    settings.USE_THOUSAND_SEPARATOR = True
    store(NOON, {TOTAL: Figures(3000, 0, 0, 0)})
    with timezone.override("Asia/Kathmandu"), translation.override("de"):
        page = rendered()
    assert '<text x="98.3%" y="100%" dy="17">17:45</text>' in page
    assert ">3.000</text>" in page
    assert not re.search(r"style=|<script|<style|//", page)


def test_without_any_record_there_is_an_explanation_instead_of_charts():
    page = rendered("'consumer' 'ledger'")
    assert "<svg" not in page
    assert "Nothing was recorded" in page


def test_a_thousand_consumers_make_the_page_no_larger():
    store(NOON, {TOTAL: IDLE})
    before = rendered()
    store(NOON, {Series("consumer", f"c{n}"): Figures(n, 0, n, n) for n in range(1000)})
    with CaptureQueriesContext(connection) as queries:
        assert rendered() == before
    assert len(queries) == 1
    assert "highest 999" in rendered("'consumer' 'c999'")


@pytest.mark.parametrize("most", [0, 0.1, 2, 3, 11, 59, 61, 999, 86_401, 10**9])
def test_an_axis_holds_the_highest_value_and_has_a_whole_middle(most):
    for top in (round_number(most), round_seconds(most)):
        assert most <= top <= max(3 * most, 2)
        assert top % 2 == 0


def test_the_dashboard_and_a_consumer_s_page_each_show_their_own_figures(browse, monkeypatch):
    # A consumer's page reads the real clock, so fill every minute with which the charts may end.
    monkeypatch.setattr(charts, "read_clock", read_clock)
    figures = {TOTAL: Figures(backlog=75), Series("consumer", "ledger"): Figures(backlog=42)}
    now = this_minute()
    for minute in range(now - 2, now + 5):
        store(minute, figures)
    client = browse("view")
    assert "Backlog: latest 75" in client.get(f"{LIST}dashboard/").text
    Destination.objects.create(kind="consumer", name="ledger")
    assert "Backlog: latest 42" in client.get(f"{LIST}consumers/consumer/?name=ledger").text
