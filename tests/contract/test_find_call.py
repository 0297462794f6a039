"""``find_call()``, with which a compensation asks whether a request was made."""

from contextlib import suppress

import pytest
from django.db import transaction

from django_outbox.consumers import (
    NOT_MADE,
    Found,
    consumer,
    find_call,
    once_outside,
    same_key_again,
)
from django_outbox.consumers.registry import isolated_registry
from django_outbox.context import context
from django_outbox.exceptions import (
    CallInProgress,
    CallOfOtherConsumer,
    CallRefused,
    OutcomeUnknown,
    UnknownConsumer,
)
from django_outbox.models import ExternalCall
from tests.support.databases import on_every_database
from tests.support.publishing import make_message

pytestmark = pytest.mark.usefixtures("database")
MESSAGE = make_message()


def pay(call):
    with context(consumer="pay"), suppress(ZeroDivisionError):
        once_outside(MESSAGE, call)


def test_a_known_outcome_needs_no_look_up_and_asking_records_nothing():
    assert find_call(MESSAGE, consumer="pay") is NOT_MADE
    assert not ExternalCall.objects.exists()
    pay(lambda key: 7)
    assert find_call(str(MESSAGE.id), consumer="pay") == Found(7)
    with pytest.raises(UnknownConsumer, match="'pay'"):
        find_call(MESSAGE, consumer="misspelt")


@pytest.fixture
def renamed():
    with isolated_registry():
        yield consumer("order.placed", name="renamed")(lambda message: None)


@pytest.mark.parametrize("state", ["succeeded", "unknown", "reserved"])
def test_a_request_under_another_name_is_not_reported_as_not_made(renamed, state):
    rows = ExternalCall.objects
    rows.create(consumer="pay", message_id=MESSAGE.id, state="failed")
    assert find_call(MESSAGE, consumer="renamed") is NOT_MADE
    rows.update(state=state)
    assert find_call(MESSAGE, consumer="renamed", name="shipping") is NOT_MADE
    for _ in ("without a record of its own", "after its own request was refused"):
        with pytest.raises(CallOfOtherConsumer, match="'pay'"):
            find_call(MESSAGE, consumer="renamed")
        rows.get_or_create(consumer="renamed", message_id=MESSAGE.id, state="failed")


@on_every_database
@pytest.mark.parametrize("answer", [Found({"id": 7}), NOT_MADE])
def test_an_unknown_outcome_is_looked_up_and_stored(answer):
    answers = {}
    pay(lambda key: (answers.setdefault(key, answer), 1 / 0))
    with pytest.raises(OutcomeUnknown):
        find_call(MESSAGE, consumer="pay")
    with pytest.raises(ValueError, match="same_key_again"):
        find_call(MESSAGE, consumer="pay", look_up=same_key_again)
    with transaction.atomic():
        assert find_call(MESSAGE, consumer="pay", look_up=answers.pop) == answer
    assert find_call(MESSAGE, consumer="pay") == answer


def test_a_running_request_postpones_the_compensation():
    with pytest.raises(CallInProgress):
        pay(lambda key: find_call(MESSAGE, consumer="pay", look_up=lambda key: NOT_MADE))


def test_a_refused_repetition_says_nothing_about_the_request_before_it():
    def refuse(key):
        raise CallRefused

    pay(lambda key: 1 / 0)
    with context(consumer="pay"), pytest.raises(CallRefused):
        once_outside(MESSAGE, refuse, look_up=same_key_again)
    assert find_call(MESSAGE, consumer="pay", look_up=lambda key: Found(7)) == Found(7)
