from __future__ import annotations

import json
import logging
import logging.config

import pytest

from django_outbox.context import context
from django_outbox.foundation.logs import message_count_text, raised_at
from django_outbox.logs import ContextFilter


def record(**extra: str) -> logging.LogRecord:
    made = logging.makeLogRecord({"msg": "something happened", **extra})
    assert ContextFilter().filter(made) is True
    return made


def test_a_line_logged_while_handling_names_the_message():
    with context(correlation_id="order-4711", causation_id="m1", consumer="ledger"):
        made = record()
    assert (made.correlation_id, made.causation_id, made.consumer) == (
        "order-4711",
        "m1",
        "ledger",
    )


def test_a_line_logged_elsewhere_has_empty_strings():
    made = record()
    assert (made.correlation_id, made.causation_id, made.consumer) == ("", "", "")


def test_what_the_caller_says_itself_is_left_alone():
    with context(correlation_id="order-4711"):
        assert record(correlation_id="mine").correlation_id == "mine"


def test_it_works_from_a_logging_configuration():
    logging.config.dictConfig(
        {
            "version": 1,
            "disable_existing_loggers": False,
            "filters": {"message": {"()": "django_outbox.logs.ContextFilter"}},
            "handlers": {"null": {"class": "logging.NullHandler", "filters": ["message"]}},
        }
    )


def test_one_message_is_not_messages():
    counts = [message_count_text(count) for count in (0, 1, 2, 41200)]
    assert counts == ["0 messages", "1 message", "2 messages", "41,200 messages"]


def test_an_error_is_placed_where_the_projects_own_code_is_left():
    def called_by_json(pairs):
        raise KeyError

    with pytest.raises(KeyError) as deep:
        json.loads("{}", object_pairs_hook=called_by_json)
    with pytest.raises(ValueError, match="Expecting") as shallow:
        json.loads("{")
    first = test_an_error_is_placed_where_the_projects_own_code_is_left.__code__.co_firstlineno
    assert raised_at(deep.value) == f"test_logs.py:{first + 2}"
    assert raised_at(shallow.value) == f"test_logs.py:{first + 7}"
    assert raised_at(ValueError()) == ""


def test_an_error_is_not_placed_in_this_package_wherever_that_is_installed():
    with pytest.raises(AttributeError) as raised:
        ContextFilter().filter(None)
    assert raised_at(raised.value) == f"test_logs.py:{raised.tb.tb_lineno}"
