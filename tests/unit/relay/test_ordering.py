from uuid import uuid4

from hypothesis import given
from hypothesis import strategies as st

from django_outbox import Message
from django_outbox.messages.batches import Claimed
from django_outbox.messages.routing import Ordering
from django_outbox.relay.policy import ordering_key, rounds

ORDERINGS = {"strict": Ordering.STRICT, "relaxed": Ordering.RELAXED, "none": Ordering.NONE}


def claimed(row_id, topic="strict", aggregate="a"):
    message = Message(
        id=uuid4(),
        topic=topic,
        body="{}",
        aggregate_type="t" if aggregate else "",
        aggregate_id=aggregate,
    )
    return Claimed(row_id, 1, 10, message)


BATCHES = st.lists(
    st.tuples(st.sampled_from(sorted(ORDERINGS)), st.sampled_from(["", "a", "b", "c"])), max_size=40
).map(lambda kinds: [claimed(row, *kind) for row, kind in enumerate(kinds)])


def numbered(batch):
    found = {}
    for number, round_ in enumerate(rounds(batch, ORDERINGS.__getitem__)):
        for each in round_:
            found[each.row_id] = number
    return found


@given(BATCHES)
def test_every_message_is_in_exactly_one_sub_batch(batch):
    sent = [each.row_id for round_ in rounds(batch, ORDERINGS.__getitem__) for each in round_]
    assert sorted(sent) == [each.row_id for each in batch]


@given(BATCHES)
def test_a_strictly_ordered_message_is_in_a_later_sub_batch_than_its_predecessors(batch):
    number = numbered(batch)
    for position, each in enumerate(batch):
        queue = ordering_key(each, ORDERINGS.__getitem__)
        earlier = [
            e for e in batch[:position] if queue and ordering_key(e, ORDERINGS.__getitem__) == queue
        ]
        for other in earlier:
            if each.message.topic == "strict":
                assert number[other.row_id] < number[each.row_id]
            else:
                assert number[other.row_id] <= number[each.row_id]


@given(BATCHES)
def test_messages_keep_their_order_within_a_sub_batch(batch):
    for round_ in rounds(batch, ORDERINGS.__getitem__):
        assert [each.row_id for each in round_] == sorted(each.row_id for each in round_)


@given(BATCHES)
def test_a_message_without_an_ordering_key_is_in_the_first_sub_batch(batch):
    number = numbered(batch)
    for each in batch:
        if ordering_key(each, ORDERINGS.__getitem__) is None:
            assert number[each.row_id] == 0


def test_messages_of_one_aggregate_get_a_sub_batch_each_and_others_do_not_wait():
    batch = [claimed(1), claimed(2, aggregate="b"), claimed(3), claimed(4)]
    assert numbered(batch) == {1: 0, 2: 0, 3: 1, 4: 2}
