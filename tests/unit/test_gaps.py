"""A sender's numbers, and the gaps that a receiver finds in them."""

import random

import pytest

from django_outbox.deliveries.gaps import MOST_RUNS, Seen
from django_outbox.messages.counts import COUNT_HEADER, Run, count_in
from tests.support.counts import NOW, begin, missing, noticed, send, settle

DAY = 86_400


def arrive(*batches, seen=None):
    """Record each batch, and store and load the state in between."""
    for batch in batches:
        seen = Seen(seen and seen.text())
        seen.add(batch, NOW)
    return seen


def redelivered(batch):
    return [each._replace(is_redelivered=True) for each in batch]


def test_the_next_message_shows_a_loss():
    run = Run()
    first, _, last = send(run), send(run, 5), send(run)
    assert missing(arrive(first, last)) == 5


def test_duplicates_do_not_hide_a_later_loss():
    run = Run()
    first, _, last = send(run, 9), send(run, 2), send(run)
    assert missing(arrive(first, redelivered(first), last, redelivered(last))) == 2


def test_late_messages_fill_their_gap_and_a_replay_does_not():
    run = Run()
    first, late, last = send(run), send(run, 5), send(run)
    assert missing(arrive(first, last, send(Run(), 5))) == 5
    assert missing(arrive(first, last, redelivered(late[1:3]))) == 3
    assert missing(arrive(first, last, redelivered(late[::-1]))) == 0


def test_a_loss_before_an_outage_shows_after_it():
    run = Run()
    first, _ = send(run), send(run, 3)
    settle(run, begin(run, 4), [])
    assert missing(arrive(first, send(run))) == 3


def test_a_new_receiver_misses_nothing_of_relays_whose_clocks_differ():
    behind, ahead = Run(), Run()
    send(behind, at=NOW - 600, enqueued=NOW)
    send(ahead, at=NOW + 601, enqueued=NOW + 1)
    seen = arrive(send(behind, at=NOW - 598, enqueued=NOW + 2), send(ahead, at=NOW + 603))
    assert missing(seen) == 0
    send(ahead)
    assert missing(arrive(send(ahead), seen=seen)) == 1


def test_the_first_messages_of_a_later_relay_are_missed():
    later = Run()
    first, _, last = send(Run()), send(later, 4, at=NOW + 1), send(later, at=NOW + 2)
    assert missing(arrive(first, last)) == 4


def test_a_new_source_misses_nothing():
    other = Run()
    send(other, 4, at=NOW + 1, source="/shop")
    assert missing(arrive(send(Run()), send(other, at=NOW + 2, source="/shop"))) == 0


def test_counting_does_not_begin_at_a_message_that_another_consumer_has_returned():
    run = Run()
    returned, _, fresh = send(run), send(run), send(run)
    assert missing(arrive(redelivered(returned), fresh)) == 0


def test_counting_does_not_begin_at_a_batch_that_may_have_overtaken_another():
    run = Run()
    slow = begin(run)
    quick = begin(run)
    taken_by_another = begin(run)
    for batch in (slow, quick, taken_by_another):
        settle(run, batch, batch)
    assert missing(arrive(quick, send(run))) == 0


def test_counting_does_not_begin_at_a_number_that_was_used_again():
    run = Run()
    failed, confirmed = begin(run, 2)
    settle(run, [failed, confirmed], [confirmed])
    assert missing(arrive([confirmed], send(run), send(run))) == 0


def test_counting_begins_at_a_batch_that_had_failed_as_a_whole():
    run = Run()
    settle(run, begin(run, 3), [])
    first, _, last = send(run, 3), send(run), send(run)
    assert missing(arrive(first, last)) == 1


def test_a_run_that_was_forgotten_is_not_missed_when_it_returns():
    first, quiet = Run(), Run()
    others = [send(Run(), at=NOW + 2 + number) for number in range(3 * MOST_RUNS)]
    seen = arrive(send(first), send(quiet, 3, at=NOW + 1), *others, send(quiet, at=NOW + 999))
    assert missing(seen) == 0
    assert len(seen.text()) < 1800


def test_the_relays_of_one_source_do_not_push_out_that_of_another():
    shop = Run()
    first, _, last = (send(shop, source="/shop") for _ in range(3))
    others = [send(Run(), at=NOW + number) for number in range(2 * MOST_RUNS)]
    assert missing(arrive(first, *others, last)) == 1


def test_the_start_of_a_gap_does_not_depend_on_another_source():
    second = Run()
    arrived = send(Run(), at=NOW) + send(Run(), at=NOW + 500, source="/shop")
    send(Run(), at=NOW + 600, enqueued=NOW + 100)
    send(second, at=NOW + 700)
    [gap] = noticed(arrive(arrived, send(second, at=NOW + 800)))
    assert gap.enqueued_since <= NOW + 100


def test_a_gap_outlasts_its_run():
    run = Run()
    first, _, last = send(run), send(run), send(run)
    others = [send(Run()) for _ in range(2 * MOST_RUNS)]
    assert missing(arrive(first, last, *others)) == 1


def test_the_start_of_a_gap_covers_a_delayed_event():
    run = Run()
    first = send(run)
    send(run, at=NOW + 1)
    send(run, at=NOW + 2, enqueued=NOW - 3 * DAY)
    [gap] = noticed(arrive(first, send(run, at=NOW + 3)))
    assert gap.enqueued_since == NOW - 3 * DAY


@pytest.mark.parametrize("is_known", [True, False])
def test_the_start_of_a_gap_covers_the_losses_of_a_relay_that_has_ended(is_known):
    retired = Run()
    ended = Run()
    running = Run()
    arrived = send(retired, at=NOW - 9 * DAY)
    arrived += send(running, at=NOW - 60) if is_known else []
    arrived += send(ended, at=NOW)
    send(ended, 3, at=NOW + 1)
    send(running, 3, at=NOW + 3 * 3600)
    after_restore = send(Run(), at=NOW + DAY) + send(running, at=NOW + DAY)
    [gap] = noticed(arrive(arrived, after_restore))
    assert NOW - 60 <= gap.enqueued_since <= NOW + 1


@pytest.mark.parametrize("age", [60, 3600, DAY])
def test_the_start_of_a_gap_is_not_that_of_a_relay_which_has_run_for_a_month(age):
    run = Run()
    for at in range(NOW - 30 * DAY, NOW, 60):
        number, _ = run.take(at, at)
        run.settle(number, is_confirmed=True)
    [next_one] = send(run)
    since = next_one.enqueued_since(next_one.number - age // 60)
    assert NOW - 10 * age <= since <= NOW - age


@pytest.mark.parametrize("header", [None, 7, b"1", "", "1 abc", "0123abcd 1 0 1 1 1 1:" + "9" * 99])
def test_an_invalid_header_is_no_count(header):
    assert count_in({COUNT_HEADER: header}, is_redelivered=False) is None


@pytest.mark.parametrize("loses", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_exactly_the_lost_messages_are_missed_whatever_else_happens(seed, loses):
    chance = random.Random(seed)
    run = Run()
    queue = send(run)
    in_flight, lost = [], {}
    for step in range(200):
        enqueued = NOW + step - chance.choice([0, 0, 0, 500, 9 * DAY])
        in_flight.append((begin(run, chance.randint(1, 5), enqueued=enqueued), enqueued))
        while in_flight and (chance.random() < 0.6 or step == 199):
            batch, enqueued = in_flight.pop(chance.randrange(len(in_flight)))
            confirmed = [each for each in batch if chance.random() < 0.8]
            settle(run, batch, confirmed)
            if loses and chance.random() < 0.05:
                lost |= {each.number: enqueued for each in confirmed}
            else:  # Without losses, the broker may also have the messages that it has not confirmed.
                queue += confirmed if loses else batch
    queue += send(run, 100) + send(run)
    seen = arrive(queue[:1])
    for start in range(1, len(queue), 30):
        chunk = queue[start : start + 30]
        chance.shuffle(chunk)
        seen = arrive(chunk, redelivered(chunk[:3]), seen=seen)
    found = {n: gap.enqueued_since for gap in noticed(seen) for n in range(gap.first, gap.last + 1)}
    assert found.keys() == lost.keys()
    assert all(found[number] <= enqueued for number, enqueued in lost.items())
