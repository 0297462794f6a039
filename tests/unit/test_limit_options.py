"""How ``max_concurrency``, ``max_rate`` and the delay of ``PostponeConsumer`` are read."""

from datetime import timedelta

import pytest

from django_outbox.consumers import Consumer
from django_outbox.consumers.limits import SharedLimits
from django_outbox.exceptions import ImproperlyConfiguredOutbox, PostponeConsumer, PostponeMessage


@pytest.mark.parametrize("rate", ["5/s", "100/m", "0.5/h", "3", 3, 0.5])
def test_a_rate_means_what_it_means_in_celery(rate):
    per_second = pytest.importorskip("celery.utils.time").rate(rate)
    assert SharedLimits.read(max_rate=rate).interval == pytest.approx(1.05 / per_second)


@pytest.mark.parametrize(
    ("option", "value"),
    [("max_rate", each) for each in ("", "0/s", "-1/s", "5/d", "5/sec", "inf", 0, True, [5])]
    + [("max_concurrency", each) for each in (0, -1, 1.5, "2", True, 1001)],
)
def test_a_malformed_limit_is_refused(option, value):
    with pytest.raises(ImproperlyConfiguredOutbox, match=option):
        Consumer(name="ledger", handler=lambda message: None, **{option: value})


@pytest.mark.parametrize(
    ("delay", "seconds"),
    [
        ("120", 120),
        (timedelta(minutes=2), 120),
        (0, 1),
        ("86400", 3600),
        ("Fri, 31 Dec 2999 23:59:59 GMT", 3600),
        ("Fri, 31 Dec 1999 23:59:59 GMT", 5),
        ("soon", 5),
        (None, 5),
    ],
)
def test_a_consumer_is_postponed_for_a_second_to_an_hour(delay, seconds):
    assert PostponeConsumer(delay).delay == timedelta(seconds=seconds)


def test_a_message_can_be_postponed_without_a_reason():
    assert PostponeMessage(delay=1).delay == timedelta(seconds=1)
