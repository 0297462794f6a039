"""A fault that repeats itself is written once and then counted."""

from __future__ import annotations

import logging
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from django_outbox.foundation.logs.repeats import Repeats, counting_repeats


def figures(line):
    """A line with the words of its summary removed, so that only the count and the times stay."""
    text, _, summary = line.partition(" (")
    return (text, *re.findall(r"\d[\d,]*(?: (?:min|s)\b)?", summary))


class Log:
    """What is written while a test moves the clock."""

    def __init__(self):
        self.now = 1000.0
        self.repeats = Repeats(lambda: self.now)
        self.written = []

    def fails(self, seconds=0.0, level=logging.WARNING, event="consumer_failed", **fields):
        self.now += seconds
        extra = {"event": event, "consumer": "ledger", "msg": "It failed.\nTraceback", **fields}
        made = logging.makeLogRecord({"levelno": level, **extra})
        if self.repeats.admit(made):
            self.written.append(made)

    def passes(self, seconds, every=1.0):
        """Time goes by, and somebody looks now and then."""
        ends = self.now + seconds
        while self.now < ends:
            self.now += every
            self.written += self.repeats.due()

    @property
    def lines(self):
        return [each.getMessage() for each in self.written]


def test_the_first_of_a_kind_is_written_then_a_count_at_growing_intervals_then_that_it_is_over():
    log = Log()
    for _ in range(1000):
        log.fails(0.125)
        log.written += log.repeats.due()
    log.passes(600)
    first, *counts, last = log.written
    assert first.getMessage() == "It failed.\nTraceback"
    assert [figures(each.getMessage()) for each in counts] == [
        ("It failed.", "80", "10 s"),
        ("It failed.", "160", "20 s"),
        ("It failed.", "320", "40 s"),
    ]
    assert figures(last.getMessage()) == ("It failed.", "1,000", "2 min", "5 s", "1 min")
    assert "over" in last.getMessage()
    assert {(each.event, each.consumer) for each in log.written} == {("consumer_failed", "ledger")}
    assert 1 + sum(each.count for each in (*counts, last)) == 1000


def test_each_record_of_work_to_repeat_is_written_at_once():
    log = Log()
    for message_id in "abc":
        log.fails(0.1, event="call_missing", message_id=message_id)
    assert [each.message_id for each in log.written] == ["a", "b", "c"]
    log.passes(3600, every=30)
    assert len(log.written) == 3


def test_one_alone_is_one_line():
    log = Log()
    log.fails()
    log.passes(3600, every=30)
    assert len(log.written) == 1
    assert not log.repeats._series


def test_what_comes_rarely_is_counted_as_well():
    log = Log()
    for _ in range(100):
        log.fails(45)
        log.written += log.repeats.due()
    assert len(log.written) < 15


@pytest.mark.parametrize(
    "other",
    [
        {"topic": "order.placed"},
        {"consumer": "mail"},
        {"error": "KeyError"},
        {"raised_at": "handlers.py:7"},
        {"reason": "no exchange"},
        {"event": "delivery_set_aside"},
    ],
)
def test_a_second_fault_shows_behind_the_first(other):
    log = Log()
    for _ in range(100):
        log.fails()
    log.fails(**other)
    assert len(log.written) == 2


def test_numbers_in_a_reason_make_no_other_kind():
    log = Log()
    for size in range(100):
        log.fails(reason=f"its headers take {size} bytes")
    assert len(log.written) == 1


def test_reasons_without_end_take_neither_lines_nor_memory_without_end():
    log = Log()
    names = [f"{a}{b}{c}" for a in "abcdefghijklmno" for b in "abcdefghij" for c in "abcdefghij"]
    for name in names:
        log.fails(reason=name)
    assert len(log.written) == 11
    for name in names:
        log.fails(topic=name)
    assert len(log.repeats._series) <= 501
    log.passes(100)
    assert len(names) * 2 == sum(getattr(each, "count", 1) for each in log.written)


def test_an_outage_says_that_it_begins_that_it_lasts_and_that_it_is_over():
    log = Log()

    def outage(event, seconds=0.0, text=""):
        log.fails(seconds, event=event, consumer="", publisher="default", msg=text, reason=text)
        log.written += log.repeats.due()

    outage("breaker_opened", text="down: refused")
    for _ in range(31):
        outage("breaker_still_open", 10, "still down: no answer")
    outage("breaker_closed", 1, text="back")
    log.passes(3600, every=30)
    assert [figures(line) for line in log.lines] == [
        ("down: refused",),
        ("still down: no answer", "1", "10 s"),
        ("still down: no answer", "2", "20 s"),
        ("still down: no answer", "4", "40 s"),
        ("still down: no answer", "8", "1 min", "20 s"),
        ("still down: no answer", "16", "2 min", "40 s"),
        ("back",),
    ]


def test_a_broker_that_comes_and_goes_is_counted():
    log = Log()
    for _ in range(200):
        log.fails(5, event="breaker_opened", publisher="default", msg="down")
        log.fails(5, event="breaker_closed", publisher="default", msg="back")
        log.written += log.repeats.due()
    assert [figures(line) for line in log.lines[:3]] == [
        ("down",),
        ("back",),
        ("back", "1", "10 s"),
    ]
    assert len(log.lines) < 12


def test_none_is_lost_between_threads():
    log = Log()
    with ThreadPoolExecutor(8) as pool:
        for _ in range(8):
            pool.submit(lambda: [log.fails() for _ in range(2000)])
    log.passes(100)
    assert len(log.written) == 2
    assert log.written[1].count == 15_999


def test_only_who_asks_for_it_has_repeats_counted(caplog):
    logger = logging.getLogger("django_outbox.relay")

    def fail_thrice():
        for _ in range(3):
            logger.warning("It failed.", extra={"event": "message_failed", "count": 50})
        logger.info("At work.", extra={"event": "relay_started"})
        logger.info("At work.", extra={"event": "relay_started"})

    with caplog.at_level(logging.INFO):
        fail_thrice()
        assert len(caplog.records) == 5
        caplog.clear()
        with counting_repeats(), counting_repeats():
            fail_thrice()
        assert [each.getMessage().partition(" in ")[0] for each in caplog.records] == [
            "It failed.",
            "At work.",
            "At work.",
            "It failed. (100 more of these",
        ]
        fail_thrice()
        assert len(caplog.records) == 9


def test_at_level_debug_every_failure_has_its_line(caplog):
    logger = logging.getLogger("django_outbox.relay")
    with caplog.at_level(logging.DEBUG, "django_outbox"), counting_repeats():
        for _ in range(3):
            logger.error("It failed.", extra={"event": "message_dead"})
    assert [each.levelname for each in caplog.records] == ["ERROR", "DEBUG", "DEBUG", "ERROR"]
