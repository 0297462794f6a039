"""Few acks, and none that says too much."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.brokers.rabbitmq.subscription import AckWindow


def window(*tags: int) -> AckWindow:
    made = AckWindow()
    for tag in tags:
        made.received(tag)
    return made


def test_deliveries_finished_in_order_are_acknowledged_with_one_ack() -> None:
    acks = window(1, 2, 3, 4)
    for tag in (1, 2, 3):
        acks.done(tag)
    assert acks.take() == [(3, True)]
    assert len(acks) == 1


def test_a_single_delivery_is_acknowledged_without_the_multiple_flag() -> None:
    acks = window(1, 2)
    acks.done(1)
    assert acks.take() == [(1, False)]


def test_a_delivery_finished_out_of_order_is_acknowledged_individually() -> None:
    acks = window(1, 2, 3)
    acks.done(3)
    assert acks.take() == [(3, False)]
    acks.done(1)
    acks.done(2)
    assert acks.take() == [(2, True)]


def test_a_rejected_delivery_gets_no_ack_and_does_not_delay_other_acks() -> None:
    acks = window(1, 2)
    acks.gone(1)
    acks.done(2)
    acks.done(1)
    assert acks.take() == [(2, False)]
    assert acks.take() == []


@pytest.mark.slow
@given(st.data())
def test_only_finished_deliveries_are_acknowledged_and_each_of_them_once(
    data: st.DataObject,
) -> None:
    """Against a broker that keeps the set of what it has delivered."""
    acks, unacked, at_work, next_tag = AckWindow(), set(), [], 1
    for step in data.draw(st.lists(st.sampled_from("rrrddgt"), max_size=60)):
        if step == "r":
            acks.received(next_tag)
            unacked.add(next_tag)
            at_work.append(next_tag)
            next_tag += 1
        elif step == "t" or not at_work:
            for tag, multiple in acks.take():
                covered = {t for t in unacked if t <= tag} if multiple else {tag}
                assert tag in covered <= unacked
                assert covered.isdisjoint(at_work)
                unacked -= covered
            assert unacked == set(at_work)
        else:
            tag = at_work.pop(data.draw(st.integers(0, len(at_work) - 1)))
            if step == "d":
                acks.done(tag)
            else:
                acks.gone(tag)
                unacked.discard(tag)  # the reject goes out at once
        assert len(acks) >= len(at_work)
