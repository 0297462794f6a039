"""The conformance suite on the in-memory source, and on broken sources, which it must refuse."""

from contextlib import suppress
from datetime import timedelta
from unittest import mock

import pytest

from django_outbox.testing import TransportConformance
from django_outbox.transports import InMemorySource, SourceUnavailable

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


class Unreliable(InMemorySource):
    is_down = is_full = False

    def fetch(self, limit, timeout):
        if self.is_down:
            self.close()
            raise SourceUnavailable("down")
        return super().fetch(limit, min(timeout, 0.05))

    def retry(self, item, delay, *, failures):
        if self.is_full:
            raise SourceUnavailable("full")
        super().retry(item, delay, failures=failures)

    def dead_letter(self, item, reason):
        if self.is_full:
            raise SourceUnavailable("full")
        super().dead_letter(item, reason)


class TestInMemory(TransportConformance):
    retry_delay = timedelta(milliseconds=50)

    def setup_method(self):
        self.source = Unreliable(ordered=self.keeps_order)

    def publish(self, messages):
        for message in messages:
            self.source.send(message)

    def publish_malformed(self):
        self.source.send_raw({}, b"{")

    def create_source(self, consumer):
        return self.source

    def dead_letters(self):
        return [(self.source.id_of(item), reason) for item, reason in self.source.dead_letters]

    def refusing_writes(self):
        return mock.patch.object(self.source, "is_full", True)

    def outage(self):
        return mock.patch.object(self.source, "is_down", True)


class TestInMemoryOrdered(TestInMemory):
    keeps_order = True


class AcksEarly(Unreliable):
    def ack_in_transaction(self, items, using):
        self.ack(*items)
        return True


class NeverAcks(Unreliable):
    def ack(self, item):
        pass


class DropsWhatItCannotCopy(Unreliable):
    def dead_letter(self, item, reason):
        with suppress(SourceUnavailable):
            super().dead_letter(item, reason)
        self.ack(item)


class IgnoresDelays(Unreliable):
    def retry(self, item, delay, *, failures):
        super().retry(item, timedelta(0), failures=failures)


class ForgetsRedeliveries(Unreliable):
    def close(self):
        self._fetched.clear()


@pytest.mark.parametrize(
    ("source", "test"),
    [
        (AcksEarly, "test_a_message_is_not_acknowledged_before_the_commit"),
        (NeverAcks, "test_a_settled_message_is_not_delivered_again"),
        (DropsWhatItCannotCopy, "test_a_message_stays_if_its_dead_letter_cannot_be_written"),
        (IgnoresDelays, "test_a_postponed_message_waits_and_uses_no_attempt"),
        (ForgetsRedeliveries, "test_a_poison_message_is_dead_lettered_and_its_neighbours_are_not"),
        (Unreliable, "test_a_waiting_message_is_not_overtaken"),
    ],
)
def test_the_conformance_suite_fails_for_a_broken_source(source, test):
    suite = TestInMemoryOrdered()
    suite.source, suite.timeout = source(), 0.5
    if source is IgnoresDelays:
        suite.retry_delay = timedelta(hours=1)
    with pytest.raises(AssertionError):
        getattr(suite, test)()
