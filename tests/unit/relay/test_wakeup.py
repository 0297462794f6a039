"""How long an idle relay sleeps, with a listener that only writes down what it is asked."""

import random
import threading
from datetime import timedelta

import pytest

from django_outbox.relay.process import Wakeup
from django_outbox.runtime.stop import StopFlag


class Listener:
    def __init__(self, can_announce=True, is_woken=False):
        self.can_announce = can_announce
        self.is_woken = is_woken
        self.waits = []
        self.cancelled = self.queued = 0

    def prepare(self):
        return self.can_announce

    def wait(self, seconds, wake_fd=None):
        self.waits.append(seconds)
        return self.is_woken

    def queued_commits(self):
        queued, self.queued = self.queued, 0
        return queued

    def cancel(self):
        self.cancelled += 1

    def close(self):
        pass


class Highest(random.Random):
    def uniform(self, a, b):
        return b


class Lowest(random.Random):
    def uniform(self, a, b):
        return a


def interval(shortest, longest):
    return timedelta(seconds=shortest), timedelta(seconds=longest)


@pytest.fixture
def stop():
    made = StopFlag()
    yield made
    made.close()


def never():
    return None


def test_the_poll_interval_grows_while_idle_and_resets_after_work():
    wakeup = Wakeup(interval(0.2, 1), rng=Highest())
    assert [wakeup.next_wait() for _ in range(5)] == [0.2, 0.4, 0.8, 1, 1]
    wakeup.had_work()
    assert wakeup.next_wait() == 0.2


def test_jitter_never_makes_a_poll_sooner_than_the_shortest_poll_interval():
    wakeup = Wakeup(interval(0.2, 1), rng=Lowest())
    assert [wakeup.next_wait() for _ in range(5)] == [0.2, 0.2, 0.4, 0.5, 0.5]


@pytest.mark.parametrize(
    ("listener", "due", "at_most", "claims"),
    [
        pytest.param({}, None, 60, False, id="nothing was heard"),
        pytest.param({}, 60, 60, False, id="a message is due much later"),
        pytest.param({"is_woken": True}, None, 60, True, id="woken"),
        pytest.param({"can_announce": False}, None, 60, True, id="not listening"),
        pytest.param({}, 0.5, 60, True, id="a message has become due"),
        pytest.param({}, 0, 60, True, id="a lease has expired"),
        pytest.param({}, None, 0.5, True, id="the relay has something else to do"),
    ],
)
def test_the_relay_claims_after_a_sleep_unless_it_knows_that_nothing_is_due(
    stop, listener, due, at_most, claims
):
    wakeup = Wakeup(interval(0.2, 1), Listener(**listener))
    assert [wakeup.sleep(stop, lambda: due, at_most) for _ in range(2)] == [claims, claims]


def test_a_listening_relay_sleeps_for_the_longest_poll_interval(stop):
    listener = Listener()
    Wakeup(interval(0.2, 30), listener).sleep(stop, never)
    assert listener.waits == [30]


def test_a_relay_that_cannot_register_for_notifications_polls(stop):
    listener = Listener(can_announce=False)
    Wakeup(interval(0.2, 30), listener, Highest()).sleep(stop, never)
    assert listener.waits == [0.2]


def test_a_listening_relay_sleeps_only_until_a_scheduled_message_is_due(stop):
    listener = Listener()
    Wakeup(interval(5, 30), listener).sleep(stop, lambda: 0.3)
    assert listener.waits == [0.3]


def test_a_polling_relay_sleeps_only_until_a_scheduled_message_is_due(stop):
    asked = []

    def seconds_until_due():
        asked.append(True)
        return 0.01

    wakeup = Wakeup(interval(1000, 1000))
    wakeup.sleep(stop, seconds_until_due)
    assert asked, "or this test would have slept for a quarter of an hour"


def test_a_relay_does_not_sleep_if_a_message_became_due_before_it_started_listening(stop):
    listener = Listener()
    Wakeup(interval(0.2, 30), listener).sleep(stop, lambda: 0)
    assert listener.waits == []


def test_a_relay_that_cannot_publish_stops_asking_for_notifications(stop):
    listener = Listener()
    wakeup = Wakeup(interval(0.2, 30), listener)
    wakeup.sleep(stop, never)
    wakeup.pause(stop, 0)
    assert (listener.cancelled, len(listener.waits)) == (1, 1)


def test_a_relay_keeps_asking_for_notifications_while_it_is_only_briefly_busy(stop):
    now = [100.0]
    listener = Listener()
    wakeup = Wakeup(interval(0.2, 30), listener, clock=lambda: now[0])
    wakeup.sleep(stop, never)
    wakeup.had_work()
    assert listener.cancelled == 0
    now[0] += 0.1
    wakeup.had_work()
    assert listener.cancelled == 1


def test_busy_producers_need_not_wake_a_relay_for_each_commit(stop):
    """With a disk that takes 20 ms for a commit, four of them wrote half as much as beside a relay that polls."""
    now = [100.0]
    listener = Listener(is_woken=True)
    wakeup = Wakeup(interval(0.2, 30), listener, clock=lambda: now[0])
    for _ in range(20):
        now[0] += 0.02
        wakeup.sleep(stop, never)
    assert (len(listener.waits), listener.cancelled) == (10, 1)
    now[0] += 1
    wakeup.sleep(stop, never)
    assert len(listener.waits) == 11, "it is announced again"


def test_the_relay_switches_to_polling_when_commits_queue_up_to_notify_it(stop):
    now = [100.0]
    listener = Listener(is_woken=True)
    wakeup = Wakeup(interval(0.001, 30), listener, clock=lambda: now[0])

    def is_listening_after(seconds, queued=0):
        now[0] += seconds
        listener.queued, before = queued, len(listener.waits)
        wakeup.sleep(stop, never)
        return len(listener.waits) > before

    assert not is_listening_after(0, queued=15)
    assert listener.cancelled == 1
    assert not is_listening_after(14)
    assert is_listening_after(1.1)
    assert not is_listening_after(0.1, queued=1)
    assert not is_listening_after(29), "they queued again at once, so the time has doubled"
    assert is_listening_after(100)
    assert not is_listening_after(0, queued=1)
    assert is_listening_after(1.1)


def test_a_listening_relay_polls_less_often_the_longer_it_is_idle(stop):
    now = [100.0]
    listener = Listener()
    wakeup = Wakeup(interval(0.2, 1), listener, clock=lambda: now[0])
    for _ in range(5):
        wakeup.sleep(stop, never)
        now[0] += listener.waits[-1]
    wakeup.had_work()
    wakeup.sleep(stop, never)
    assert listener.waits == [1, 1, 2, 4, 4, 1]


def test_due_messages_that_another_relay_has_locked_are_polled_for_with_a_backoff(stop):
    listener = Listener()
    wakeup = Wakeup(interval(0.2, 30), listener, Highest())
    for _ in range(3):
        wakeup.sleep(stop, lambda: 0)
    assert listener.waits == [0.4, 0.8]
    wakeup.sleep(stop, never)
    wakeup.sleep(stop, lambda: 0)
    assert listener.waits == [0.4, 0.8, 30], "something new is looked at once again"


def test_a_relay_sleeps_only_until_the_next_probe_of_a_broker(stop):
    listener = Listener()
    Wakeup(interval(0.2, 30), listener).sleep(stop, never, at_most=0.5)
    assert listener.waits == [0.5]


def test_a_stop_ends_the_sleep(stop):
    threading.Timer(0.05, stop.set).start()
    Wakeup(interval(1000, 1000)).sleep(stop, never)
    assert stop.is_set
