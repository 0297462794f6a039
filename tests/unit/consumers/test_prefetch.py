"""How many messages are taken in advance, by the time that handling them takes."""

from __future__ import annotations

from django_outbox.consumers.policy import Prefetch


def prefetch(queues: int = 1) -> Prefetch:
    return Prefetch(wanted=100, queues=queues, timeout=1800)


def test_what_nobody_has_measured_and_quick_handlers_leave_it_as_it_is() -> None:
    chosen = prefetch()
    assert chosen.fitting == 100
    chosen.record_duration(0.01, 1)
    assert not chosen.needs_resize(unacked=100)
    assert chosen.fitting == 100


def test_the_messages_in_hand_fit_into_half_of_the_timeout() -> None:
    chosen = prefetch()
    chosen.record_duration(60, 1)
    assert chosen.needs_resize(unacked=99)
    assert chosen.fitting == 15
    assert not chosen.needs_resize(unacked=15)


def test_few_messages_in_hand_are_no_reason_to_return_them() -> None:
    chosen = prefetch()
    chosen.record_duration(60, 1)
    assert not chosen.needs_resize(unacked=20)


def test_queues_that_one_process_reads_share_its_time() -> None:
    chosen = prefetch(queues=5)
    chosen.record_duration(60, 1)
    assert chosen.fitting == 3


def test_the_slowest_handler_gets_one_message_at_a_time_and_goes_on() -> None:
    chosen = prefetch()
    chosen.record_duration(7200, 1)
    assert chosen.fitting == 1
    chosen.size = chosen.fitting
    assert not chosen.needs_resize(unacked=1)


def test_a_batch_counts_as_its_messages() -> None:
    chosen = prefetch()
    chosen.record_duration(100, 100)
    assert chosen.seconds == 1


def test_it_grows_again_when_the_handlers_have_been_quick_for_a_while() -> None:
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
