"""The search for the message that closes the channel, on a channel that is simulated."""

from collections import Counter
from uuid import uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.brokers.rabbitmq.publisher import PendingConfirms, bisect_rejected
from django_outbox.publishers.base import Outcome

CLOSED = CloseReason("406 PRECONDITION_FAILED", Outcome.REJECTED, 406)


def outgoing(count):
    return [Outgoing(uuid4(), "events", "a.b") for _ in range(count)]


class Channel:
    """Closes at a bad message; ``confirms`` says whether earlier ones were confirmed by then."""

    def __init__(self, bad, confirms=lambda: True, closes=CLOSED):
        self.bad, self.confirms, self.closes = bad, confirms, closes
        self.attempts = 0

    def __call__(self, part):
        self.attempts += 1
        batch = PendingConfirms(part, 1)
        for tag, message in enumerate(part, 1):
            batch.sent(tag)
            if message.message_id in self.bad:
                batch.finish(self.closes)
                return batch
            if self.confirms():
                batch.confirmed(tag, multiple=False, acked=True)
        batch.confirmed(len(part), multiple=True, acked=True)
        batch.finish()
        return batch


def found(suspects, channel, has_time=lambda: True):
    receipts = bisect_rejected(suspects, channel, has_time)
    assert Counter(r.message_id for r in receipts) == Counter(o.message_id for o in suspects)
    return {receipt.message_id: receipt.outcome for receipt in receipts}


@pytest.mark.slow
@given(st.data())
def test_only_the_messages_that_close_the_channel_are_rejected(data):
    suspects = outgoing(data.draw(st.integers(1, 60)))
    bad = data.draw(st.sets(st.sampled_from([o.message_id for o in suspects])))
    choices = data.draw(st.randoms(use_true_random=False))
    outcomes = found(suspects, Channel(bad, confirms=lambda: choices.random() < 0.5))
    for message_id, outcome in outcomes.items():
        assert outcome is (Outcome.REJECTED if message_id in bad else Outcome.CONFIRMED)


def test_one_bad_message_in_a_batch_is_found_in_few_attempts():
    suspects = outgoing(500)
    channel = Channel({suspects[377].message_id}, confirms=lambda: False)
    outcomes = found(suspects, channel)
    assert outcomes[suspects[377].message_id] is Outcome.REJECTED
    assert channel.attempts <= 20


def test_messages_that_the_search_had_no_time_to_try_are_reported_as_not_sent():
    suspects = outgoing(8)
    channel = Channel({suspects[0].message_id}, confirms=lambda: False)
    outcomes = found(suspects, channel, has_time=lambda: channel.attempts < 2)
    assert set(outcomes.values()) == {Outcome.NOT_SENT}


def test_a_broker_outage_during_the_search_rejects_no_message():
    suspects = outgoing(8)
    channel = Channel({suspects[0].message_id}, closes=CloseReason("gone"))
    assert set(found(suspects, channel).values()) == {Outcome.BROKER_DOWN}


def test_an_internal_error_of_the_broker_is_a_failed_attempt_and_not_a_rejection():
    (only,) = outgoing(1)
    fault = CloseReason("541 INTERNAL_ERROR", Outcome.REJECTED, 541)
    assert found([only], Channel({only.message_id}, closes=fault)) == {
        only.message_id: Outcome.FAILED
    }
