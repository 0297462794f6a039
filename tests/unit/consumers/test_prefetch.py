"""How many messages are taken in advance, by the time that handling them takes."""

from __future__ import annotations

from django_outbox.consumers.policy import Prefetch


def prefetch(queues: int = 1) -> Prefetch:
    return Prefetch(wanted=100, queues=queues, timeout=1800)


def test_the_prefetch_is_unchanged_before_any_measurement_and_for_quick_handlers() -> None:
    chosen = prefetch()
    assert chosen.fitting == 100
    chosen.record_duration(0.01, 1)
    assert not chosen.needs_resize(unacked=100)
    assert chosen.fitting == 100


def test_the_prefetch_shrinks_to_what_can_be_handled_in_half_of_the_consumer_timeout() -> None:
    chosen = prefetch()
    chosen.record_duration(60, 1)
    assert chosen.needs_resize(unacked=99)
    assert chosen.fitting == 15
    assert not chosen.needs_resize(unacked=15)


def test_the_prefetch_is_not_resized_while_few_messages_are_unacknowledged() -> None:
    chosen = prefetch()
    chosen.record_duration(60, 1)
    assert not chosen.needs_resize(unacked=20)


def test_the_prefetch_is_divided_among_the_queues_of_one_process() -> None:
    chosen = prefetch(queues=5)
    chosen.record_duration(60, 1)
    assert chosen.fitting == 3


def test_the_prefetch_never_shrinks_below_one_message() -> None:
    chosen = prefetch()
    chosen.record_duration(7200, 1)
    assert chosen.fitting == 1
    chosen.size = chosen.fitting
    assert not chosen.needs_resize(unacked=1)


def test_the_duration_of_a_batch_is_divided_by_its_number_of_messages() -> None:
    chosen = prefetch()
    chosen.record_duration(100, 100)
    assert chosen.seconds == 1


def test_the_prefetch_grows_again_when_the_handlers_have_been_quick_for_a_while() -> None:
    chosen = prefetch()
    chosen.record_duration(600, 1)
    chosen.size = chosen.fitting
    assert chosen.size == 1
    chosen.record_duration(0.1, 1)
    assert not chosen.needs_resize(unacked=1)
    for _ in range(200):
        chosen.record_duration(0.01, 1)
    assert chosen.needs_resize(unacked=1)
    assert chosen.fitting == 100
