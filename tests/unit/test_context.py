"""Ids that strangers chose, in the form in which they are carried on."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.context import context, fitted
from django_outbox.producer.validation import identifier_of


@pytest.mark.parametrize(
    "text", ["", "request 7", "7b0f6f0a", "заказ 渡辺 🎉", "ü" * 127, "x" * 255]
)
def test_an_id_that_fits_is_carried_as_it_is(text):
    assert fitted(text) == text


@given(st.text(st.characters(), max_size=300), st.sampled_from([100, 255]))
def test_every_id_is_carried_in_a_form_that_an_event_takes(text, characters):
    carried = fitted(text, characters)
    assert identifier_of("a.b", "correlation_id", carried) == carried
    assert len(carried) <= characters
    assert fitted(carried, characters) == carried


def test_two_ids_that_do_not_fit_are_carried_as_two():
    unfit = ["x" * 256, "x" * 257, "x\n", "x\r", "x\0", "x\ud83d", "x ", "ö" * 200, "ö" * 201]
    assert len({fitted(each) for each in unfit}) == len(unfit)
    assert fitted("request 7\n").startswith("request 7 ~")


def test_a_context_holds_ids_that_its_events_can_carry():
    with context(correlation_id="request 7\n", causation_id="x" * 300, consumer="a") as entered:
        assert entered.correlation_id == fitted("request 7\n")
        assert entered.causation_id == fitted("x" * 300)
