"""The table of the history: what it adds up, what it forgets, and how large it gets."""

from datetime import timedelta

import pytest

from django_outbox.consumers.history import table
from django_outbox.consumers.history.figures import IDLE, TOTAL, UNKNOWN, Figures, Series
from django_outbox.consumers.history.recorder import Recorder
from django_outbox.consumers.history.table import DAY, HOUR, Batch, MinuteRows, read
from django_outbox.databases.clock import EPOCH
from django_outbox.models import HistoryInterval
from django_outbox.operations.monitoring.running_times import running_times
from tests.support.databases import on_every_database_and_mongodb
from tests.support.history import store
from tests.support.threads import elsewhere

pytestmark = [
    pytest.mark.usefixtures("database"),
    on_every_database_and_mongodb,
]

NOON = 30_000_000 - 30_000_000 % 1440 + 720
LEDGER = Series("consumer", 'led"ger.$0 \u202e𝄞')


def shown(series=TOTAL, period=HOUR, last=NOON):
    """Return the figures of each interval, at a time when the minute ``last`` is the latest shown."""
    now = EPOCH + timedelta(minutes=last + 1, seconds=30)
    return [each.figures[series] for each in read("default", [series], now)[period]]


def test_attempts_add_up_and_a_backlog_that_two_processes_measure_does_not():
    for writer in "ab":
        store(NOON, {LEDGER: Figures(3, 1)}, writer)
        store(NOON, {LEDGER: Figures(0, 0, 40, 2.5)})
    assert shown(LEDGER)[-1] == shown(LEDGER, DAY)[-1] == Figures(6, 2, 40, 2.5)


def test_a_quarter_has_the_sum_of_its_attempts_and_its_highest_backlog():
    store(NOON, {TOTAL: Figures(1, 0, 90, 1)})
    store(NOON + 14, {TOTAL: Figures(2, 1, 5, 7)})
    store(NOON + 15, {TOTAL: IDLE})
    assert shown(period=DAY, last=NOON + 15)[-2:] == [Figures(3, 1, 90, 7), IDLE]


def test_what_nobody_has_recorded_is_unknown():
    store(NOON - 2, {TOTAL: IDLE})
    store(NOON, {TOTAL: Figures(1, 0)})
    assert shown() == [*[UNKNOWN] * 57, IDLE, UNKNOWN, Figures(1, 0, None, None)]
    assert shown(LEDGER) == [UNKNOWN] * 60


def test_a_batch_that_is_repeated_after_a_lost_answer_counts_once():
    for number in (0, 0, 1, 1):
        store(NOON, {TOTAL: Figures(5, 0)}, "a", number)
    assert shown()[-1].handled == shown(period=DAY)[-1].handled == 10


@pytest.mark.parametrize("earlier", [None, NOON, NOON - 62 * 98 * 15])
def test_processes_that_read_the_same_row_lose_nothing_and_only_one_measures(earlier):
    if earlier:
        store(earlier, {LEDGER: IDLE})
    rivals = [MinuteRows("default", NOON) for _ in range(2)]
    assert [each.claim_measuring() for each in rivals] == [True, False]
    for writer, each in zip("ab", rivals, strict=True):
        each.add(Batch(NOON, {TOTAL: Figures(1, 0)}, writer))
    assert shown()[-1].handled == shown(period=DAY)[-1].handled == 2


def test_a_row_is_reused_without_its_old_figures():
    later = NOON + 62 * 98 * 15  # Both rings have come round.
    store(NOON, {TOTAL: Figures(7, 7), LEDGER: IDLE}, "a", 5)
    assert set(shown(last=later) + shown(period=DAY, last=later)) == {UNKNOWN}
    store(later, {TOTAL: Figures(1, 0)}, "a", 0)
    assert shown(last=later)[-1] == Figures(1, 0)
    assert shown(LEDGER, last=later)[-1] == UNKNOWN
    assert HistoryInterval.objects.count() == 2
    assert len({each.slot_of(n) for each in (HOUR, DAY) for n in range(10_000)}) == 160


def test_generated_names_do_not_make_a_row_grow_forever(monkeypatch):
    monkeypatch.setattr(table, "MOST_SERIES", 3)
    store(NOON, {**{Series("task", str(n)): IDLE for n in range(9)}, TOTAL: Figures(9, 0)})
    assert [len(each.series) for each in HistoryInterval.objects.all()] == [3, 3]
    assert shown()[-1].handled == 9


def test_the_running_times_of_two_processes_add_up():
    for seconds in (1, 90):
        recorder = Recorder("default")
        recorder.add_running_time("ledger", "shop.export", seconds)
        elsewhere(lambda recorder=recorder: recorder.write(is_last=True)).result()
    task = Series("task", "shop.export")
    for period in (HOUR, DAY):
        assert running_times(period).keys() == {task, Series("consumer", "ledger")}
        [times] = running_times(period, task).values()
        assert (times.calls, times.median.seconds, times.worst.seconds) == (2, 1, 90)
