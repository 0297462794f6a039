"""What a broker says about a batch, and what that means to each of its messages."""

from collections import Counter
from uuid import uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.brokers.rabbitmq.confirms import PendingConfirms
from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.publishers.base import Outcome


def outgoing(count):
    return [Outgoing(uuid4(), "events", "a.b") for _ in range(count)]


def sent(count, first_tag=1, unsent=0):
    """A batch of which as many messages were sent."""
    batch = PendingConfirms(outgoing(count + unsent), 1)
    for tag in range(first_tag, first_tag + count):
        batch.sent(tag)
    return batch, [each.message_id for each in batch.messages]


def outcomes(batch):
    return {receipt.message_id: receipt.outcome for receipt in batch.receipts}


def test_an_ack_confirms_one_message():
    batch, ids = sent(3)
    batch.confirmed(2, multiple=False, acked=True)
    assert outcomes(batch) == {ids[1]: Outcome.CONFIRMED}
    assert batch.waiting == 2


def test_a_multiple_ack_confirms_everything_up_to_its_tag():
    batch, ids = sent(4)
    batch.confirmed(3, multiple=True, acked=True)
    assert outcomes(batch) == dict.fromkeys(ids[:3], Outcome.CONFIRMED)


def test_a_nack_postpones_only_its_own_messages():
    batch, ids = sent(3)
    batch.confirmed(1, multiple=False, acked=True)
    batch.confirmed(2, multiple=True, acked=False)
    batch.confirmed(3, multiple=True, acked=True)
    assert outcomes(batch) == {
        ids[0]: Outcome.CONFIRMED,
        ids[1]: Outcome.POSTPONED,
        ids[2]: Outcome.CONFIRMED,
    }


def test_a_returned_message_is_rejected_although_it_is_acked():
    batch, ids = sent(3)
    batch.returned(ids[1], "unroutable")
    batch.confirmed(3, multiple=True, acked=True)
    assert outcomes(batch) == {
        ids[0]: Outcome.CONFIRMED,
        ids[1]: Outcome.REJECTED,
        ids[2]: Outcome.CONFIRMED,
    }
    assert batch.receipts[1].reason == "unroutable"


def test_a_returned_message_without_a_message_id_is_rejected_and_not_confirmed():
    """Copies of other people's messages, which are sent one at a time."""
    batch, _ = sent(1)
    batch.returned(None, "unroutable")
    batch.confirmed(1, multiple=False, acked=True)
    assert [receipt.outcome for receipt in batch.receipts] == [Outcome.REJECTED]


def test_a_message_that_cannot_be_encoded_is_rejected_and_uses_no_delivery_tag():
    batch = PendingConfirms(outgoing(3), 1)
    batch.sent(5)
    batch.refused("too long")
    batch.sent(6)
    batch.confirmed(6, multiple=False, acked=True)
    ids = [each.message_id for each in batch.messages]
    assert outcomes(batch) == {ids[1]: Outcome.REJECTED, ids[2]: Outcome.CONFIRMED}


@pytest.mark.slow
@given(st.data())
def test_every_message_gets_exactly_one_receipt_whatever_the_broker_says(data):
    """Against a plain model: a dict of what is outstanding. Tags of other batches are among the answers."""
    count = data.draw(st.integers(1, 30))
    first = data.draw(st.integers(1, 100))
    batch, ids = sent(count, first)
    outstanding = dict(zip(range(first, first + count), ids, strict=True))
    returned = data.draw(st.sets(st.sampled_from(ids)))
    for message_id in returned:
        batch.returned(message_id, "unroutable")
    expected = {}
    frames = st.tuples(st.integers(0, first + count + 3), st.booleans(), st.booleans())
    for tag, multiple, acked in data.draw(st.lists(frames, max_size=40)):
        batch.confirmed(tag, multiple=multiple, acked=acked)
        for settled in [t for t in outstanding if t == tag or (multiple and t < tag)]:
            message_id = outstanding.pop(settled)
            confirmed = Outcome.CONFIRMED if acked else Outcome.POSTPONED
            expected[message_id] = Outcome.REJECTED if message_id in returned else confirmed
    assert outcomes(batch) == expected
    assert len(batch.receipts) == len(expected)
    assert batch.waiting == len(outstanding)


def result(reason):
    """What becomes of five messages, of which three were sent, and how many are suspects."""
    batch, _ = sent(3, unsent=2)
    batch.finish(reason)
    receipts, suspects = batch.result()
    return Counter(receipt.outcome for receipt in receipts), len(suspects)


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        (CloseReason("404 NOT_FOUND - no exchange 'x'", Outcome.REJECTED), {Outcome.REJECTED: 5}),
        (
            CloseReason("403 ACCESS_REFUSED - access to exchange 'x' refused", Outcome.REJECTED),
            {Outcome.REJECTED: 5},
        ),
        (CloseReason("no confirm", Outcome.POSTPONED), {Outcome.POSTPONED: 3, Outcome.NOT_SENT: 2}),
        (CloseReason("closed here", Outcome.NOT_SENT), {Outcome.NOT_SENT: 5}),
        (CloseReason("lost or blocked"), {Outcome.BROKER_DOWN: 5}),
    ],
)
def test_unconfirmed_messages_get_their_outcome_from_the_reason_that_the_batch_ended(
    reason, expected
):
    assert result(reason) == (expected, 0)


@pytest.mark.parametrize(
    "text", ["406", "403 ACCESS_REFUSED - write access to topic 'a.b'", "501 FRAME_ERROR"]
)
def test_if_one_message_closes_the_channel_all_unconfirmed_messages_are_suspected(text):
    assert result(CloseReason(text, Outcome.REJECTED, int(text[:3]))) == ({}, 5)
