"""``find_call()``, with which a compensation asks whether a request was made."""

from contextlib import suppress
from uuid import NAMESPACE_URL, UUID, uuid4, uuid5, uuid7

import pytest
from django.db import transaction

from django_outbox import enqueue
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
from django_outbox.models import ExternalCall, ProcessedMessage
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database
from tests.support.publishing import make_message

pytestmark = pytest.mark.usefixtures("database")
MESSAGE = make_message(id=uuid7())


def pay(call, message=MESSAGE, name=""):
    with context(consumer="pay"), suppress(ZeroDivisionError):
        once_outside(message, call, name=name)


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


OLD_ID = UUID("01700000-0000-7000-8000-000000000000")
CHOSEN_ID = uuid5(NAMESPACE_URL, "order 1")


@pytest.mark.parametrize("message_id", [OLD_ID, uuid4()], ids=["old", "ageless"])
def test_a_request_that_may_have_been_pruned_is_looked_up(message_id):
    with pytest.raises(OutcomeUnknown, match="look_up"):
        find_call(message_id, consumer="pay")
    assert find_call(message_id, consumer="pay", look_up=Found) == Found(str(message_id))
    assert find_call(message_id, consumer="pay", look_up=lambda key: NOT_MADE) is NOT_MADE


def test_a_record_that_a_restore_has_lost_is_looked_up():
    payments = {}
    pay(lambda key: payments.setdefault(key, Found(7)).outcome, name="charge")
    ExternalCall.objects.all().delete()
    assert find_call(MESSAGE.id, consumer="pay", name="charge", look_up=payments.get) == Found(7)


def test_nothing_is_pruned_without_a_retention_period(outbox_settings):
    outbox_settings(RETENTION={"processed": None})
    assert find_call(OLD_ID, consumer="pay") is NOT_MADE


@on_every_database
@pytest.mark.parametrize("message_id", [OLD_ID, CHOSEN_ID])
def test_the_id_that_enqueue_has_returned_finds_the_request(message_id):
    with isolated_registry():

        @consumer("order.placed", name="pay", mode="seen")
        def handle(message):
            once_outside(message, lambda key: 7)

        with transaction.atomic():
            row = enqueue("order.placed", {}, message_id=message_id)
            with pytest.raises(CallInProgress):
                find_call(row.message_id, consumer="pay")
        Outbox().drain()
        assert find_call(row.message_id, consumer="pay") == Found(7)


def test_an_id_that_another_service_has_chosen_is_not_reported_as_not_made():
    pay(lambda key: 7, make_message(id=CHOSEN_ID, source="/elsewhere"))
    with pytest.raises(OutcomeUnknown, match=r"message\.id"):
        find_call(CHOSEN_ID, consumer="pay", look_up=lambda key: NOT_MADE)


def test_a_missing_or_misspelt_name_is_refused():
    pay(lambda key: 7, name="charge")
    with pytest.raises(OutcomeUnknown, match="another name"):
        find_call(MESSAGE, consumer="pay", look_up=lambda key: NOT_MADE)
    with pytest.raises(UnknownConsumer):
        find_call(MESSAGE, consumer="misspelt")
    ProcessedMessage.objects.create(consumer="pay", message_id=MESSAGE.id)
    with pytest.raises(OutcomeUnknown, match="another name"):
        find_call(MESSAGE, consumer="pay", name="chrage")


def test_a_later_or_optional_request_of_the_handler_is_not_made():
    pay(lambda key: 7, name="charge")
    assert find_call(MESSAGE, consumer="pay", name="insure") is NOT_MADE
    ProcessedMessage.objects.create(consumer="pay", message_id=MESSAGE.id)
    pay(lambda key: 8, make_message(), name="insure")
    assert find_call(MESSAGE, consumer="pay", name="insure") is NOT_MADE
