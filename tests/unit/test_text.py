"""Text from outside stays on its line, in every logger of the package, and keeps both of its ends."""

from __future__ import annotations

import json
import logging
from uuid import uuid4

import pytest

from django_outbox.consumers.policy import MAX_REASON, Failed, Failure, disposition_of
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable, shortened
from django_outbox.messages.policies import RetryPolicy

CONTROLS = "\n\r\x00\x07\x08\x0b\x1b\x7f\x85\x9b\u061c\u200f\u2028\u2029\u202e\u2066\ud800"


@pytest.mark.parametrize("control", CONTROLS, ids=ascii)
def test_a_control_character_is_escaped_as_in_json(control):
    escaped = printable(f"a{control}b")
    assert escaped.isprintable()
    assert json.loads(f'"{escaped}"') == f"a{control}b"
    assert printable(escaped) == escaped


@pytest.mark.parametrize("text", ["Ayşe 請求書 שלום", "C:\\new", "👩\u200d💻", "5\u00a0€"])
def test_ordinary_text_is_not_changed(text):
    assert printable(text) == shortened(text, len(text)) == text


@pytest.mark.parametrize("failure", [Failure.REJECTED, Failure.UNKNOWN_VERSION])
def test_a_long_reason_of_a_dead_letter_keeps_its_remedy(failure):
    failed = Failed(failure, f"PROBLEM {'x' * 5000} REMEDY")
    reason = disposition_of(failed, 1, RetryPolicy(max_attempts=1)).reason
    assert reason.startswith("PROBLEM")
    assert "REMEDY" in reason
    assert len(reason) < MAX_REASON + 30


@pytest.mark.parametrize(
    "arguments",
    [
        (CONTROLS,),
        ("%s %d", CONTROLS, 1),
        ("%s", ValueError(CONTROLS)),
        ("%(topic)s", {"topic": CONTROLS}),
    ],
    ids=["message", "argument", "object", "mapping"],
)
def test_a_logger_that_is_created_late_escapes_too(arguments, caplog):
    logger = get_logger(f"django_outbox.{uuid4().hex}")
    logger.warning(*arguments, extra={"topic": CONTROLS, "count": 2})
    (record,) = caplog.records
    assert printable(CONTROLS) in record.getMessage()
    assert (record.topic, record.count) == (printable(CONTROLS), 2)


def test_the_loggers_of_others_are_left_alone(caplog):
    logging.getLogger("django_outbox_of_somebody_else").warning("%s", "a\nb")
    assert caplog.messages == ["a\nb"]
