"""The conformance suite: tests that every transport must pass, for pytest and for ``unittest``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from datetime import timedelta
from time import monotonic, sleep
from typing import ClassVar, Final, NoReturn
from unittest import SkipTest, mock

from django.db import connections

from django_outbox.consumers.registry import Consumer
from django_outbox.databases.features import uses_sql
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.messages import Message
from django_outbox.testing.scenario import TOPIC, Killed, Scenario, failing
from django_outbox.transports import Incoming, Source, SourceUnavailable, Worker

#: The seconds between two listings of the dead letters, which may be expensive.
_POLL: Final = 0.05
#: How often a message may kill its worker before the transport must have dead-lettered it.
_MAX_DEATHS: Final = 10
_REASON: Final = "the account is closed"


class TransportConformance:
    """A mixin with the tests that every transport must pass.

    Implement ``publish()``, ``create_source()`` and ``dead_letters()``, and give each test an empty
    queue. The tests need a database with real commits, so combine the mixin with
    ``TransactionTestCase``, or use ``pytest.mark.django_db(transaction=True)``. A test that needs an
    optional method is skipped until you implement that method.
    """

    topic: ClassVar[str] = TOPIC
    """The topic of all messages that the tests publish."""
    keeps_order: ClassVar[bool] = False
    """Whether the transport promises to keep the messages of one aggregate in order."""
    retry_delay: ClassVar[timedelta] = timedelta(milliseconds=200)
    """The delay with which the tests check that a retry is not delivered early."""
    timeout: ClassVar[float] = 30.0
    """The seconds after which a test stops waiting and fails."""
    _source: Source

    # The methods that a transport implements.

    def publish(self, messages: Sequence[Message]) -> None:
        """Send the messages through the transport in this order, and return once it has stored
        them.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement publish().")

    def create_source(self, consumer: Consumer) -> Source:
        """Return a new ``Source`` that receives the test's messages, as a newly started process
        would.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement create_source().")

    def dead_letters(self) -> Sequence[tuple[str, str]]:
        """Return the message id and the reason of each dead letter, without removing any."""
        raise NotImplementedError(f"{type(self).__name__} must implement dead_letters().")

    def subscribe(self, consumer: Consumer) -> None:
        """Prepare the transport for the test's consumer before anything is published. Optional."""

    def publish_malformed(self) -> None:
        """Send something that cannot be decoded as a message. Optional."""
        raise SkipTest(f"{type(self).__name__} does not implement publish_malformed().")

    def refusing_writes(self) -> AbstractContextManager[object]:
        """Return a context manager that makes the transport refuse to store retries and dead
        letters.

        The tests enter it inside a handler. Acknowledgements should keep working if that is
        possible. If you do not implement this method, the tests that need it are skipped.
        """
        raise SkipTest(f"{type(self).__name__} does not implement refusing_writes().")

    def outage(self) -> AbstractContextManager[object]:
        """Return a context manager that simulates an outage: no source can reach the transport.
        Optional.
        """
        raise SkipTest(f"{type(self).__name__} does not implement outage().")

    def crash(self, source: Source) -> None:
        """Make the source behave as if its process had been killed. By default, this does nothing.

        The test still calls ``close()`` on the source afterwards. Implement this method if
        ``close()`` or ``release()`` removes the evidence of a crash, for example by taking back a
        started attempt. It may be called inside the handler's transaction.
        """

    def consume(self, consumer: Consumer, until: Callable[[], bool]) -> None:
        """Run the consumer in a new worker until ``until()`` returns True.

        The worker finishes its current message before it stops.

        Override this method only for a transport that has its own loop instead of a ``Source``. The
        tests that need direct access to a ``Source`` are then skipped.
        """
        self._source = self.create_source(consumer)
        Worker(self._source, [consumer]).run(_StopWhen(until))

    # Delivery.

    def test_a_message_arrives_unchanged(self) -> None:
        """Check that the handler gets the payload, the attributes and the headers that were
        published.
        """
        scenario = self._scenario()
        sent = scenario.message(aggregate="1")
        self._deliver(scenario, sent)
        got = scenario.calls(sent)[0].message
        for name in ("topic", "payload", "aggregate_type", "aggregate_id", "correlation_id"):
            _expect(getattr(got, name), getattr(sent, name), f"the message's {name}")
        _expect(got.headers.get("region"), "eu", "the header 'region'")

    def test_a_duplicate_has_no_second_effect(self) -> None:
        """Check that a message that is published twice is handled only once."""
        scenario = self._scenario()
        twice, last = scenario.message(), scenario.message()
        self._deliver(scenario, twice, twice, last)
        _expect(sorted(scenario.effects()), sorted(_ids(twice, last)), "the effects")

    def test_a_settled_message_is_not_delivered_again(self) -> None:
        """Check that a message is not redelivered after it was handled, retried successfully or
        rejected.
        """
        self._require_source()
        scenario = self._scenario()
        retried = scenario.message(failing(ValueError(), times=1))
        rejected, handled = scenario.message(failing(RejectMessage(_REASON))), scenario.message()
        self.publish([rejected, retried, handled])
        self._consume(
            scenario, lambda: scenario.has_returned(retried, handled) and scenario.calls(rejected)
        )
        last, source = scenario.message(), self.create_source(scenario.consumer)
        self.publish([last])
        with mock.patch.object(source, "decode", wraps=source.decode) as decode:
            self._run(scenario, source, lambda: scenario.has_returned(last))
        _expect(decode.call_count, 1, "the number of messages that the next worker received")

    def test_draining_handles_everything_that_is_due(self) -> None:
        """Check that ``Worker.run(until_empty=True)`` handles every due message and then returns."""
        self._require_source()
        scenario = self._scenario()
        messages = [scenario.message() for _ in range(30)]
        self.publish(messages)
        self._drain(scenario)
        _expect(len(scenario.effects()), len(messages), "the number of effects")

    def test_draining_ends_before_a_retry_that_is_not_due(self) -> None:
        """Check that ``Worker.run(until_empty=True)`` attempts a failing message once and returns.

        The later messages of its aggregate must be neither lost nor dead-lettered.
        """
        self._require_source()
        scenario = self._scenario(delay=timedelta(minutes=10))
        first, failed = scenario.message(aggregate="a"), failing(ValueError())
        waiting = scenario.message(failed, aggregate="a")
        behind = [scenario.message(aggregate="a") for _ in range(3)]
        self.publish([first, waiting, *behind])
        self._drain(scenario)
        _expect(scenario.attempts(waiting), [1], "the attempts")
        handled = _ids(first) if self.keeps_order else _ids(first, *behind)
        _expect(sorted(scenario.effects()), sorted(handled), "the effects")
        _expect(list(self.dead_letters()), [], "the dead letters")

    def test_draining_ends_although_a_message_is_always_postponed(self) -> None:
        """Check that ``Worker.run(until_empty=True)`` leaves a postponed message for a later run."""
        self._require_source()
        scenario, is_early = self._scenario(), True

        def postpone(call: int) -> None:
            if is_early:
                raise PostponeMessage(timedelta(milliseconds=10), "too early")

        message = scenario.message(postpone, aggregate="a")
        self.publish([message])
        self._drain(scenario)
        _expect(set(scenario.attempts(message)), {1}, "the attempts")
        is_early = False
        self._consume(scenario, lambda: scenario.has_returned(message))
        _expect(scenario.effects(), _ids(message), "the effects")
        _expect(list(self.dead_letters()), [], "the dead letters")

    # Failures of the handler.

    def test_a_failing_message_is_retried_and_then_dead_lettered(self) -> None:
        """Check that a failing message is retried after the consumer's delays, and then
        dead-lettered.
        """
        scenario = self._scenario(delay=self.retry_delay)
        message = scenario.message(failing(ValueError()))
        self.publish([message])
        self._consume(scenario, lambda: len(scenario.calls(message)) >= 3)
        _expect(scenario.attempts(message), [1, 2, 3], "the attempts")
        self._expect_delay(scenario, message)
        self._expect_dead_letter(message, "ValueError")
        _expect(scenario.effects(), [], "the effects")

    def test_a_rejected_message_is_dead_lettered_at_once(self) -> None:
        """Check that ``RejectMessage`` rolls back the handler's changes and dead-letters the
        message.

        The exception's text must appear in the dead letter's reason.
        """
        scenario = self._scenario()
        message = scenario.message(failing(RejectMessage(_REASON)))
        self.publish([message])
        self._consume(scenario, lambda: scenario.calls(message))
        self._expect_dead_letter(message, _REASON)
        _expect(scenario.effects(), [], "the effects")

    def test_an_unusual_exception_affects_only_its_message(self) -> None:
        """Check exceptions whose reason is long, is not valid Unicode, or is not a string."""
        scenario = self._scenario()
        odd = scenario.message(failing(RejectMessage("\0\ud800\n" * 50_000 + _REASON)))
        wrapped = scenario.message(failing(RejectMessage(KeyError("account"))))
        early = scenario.message(failing(PostponeMessage(0.05, KeyError("period")), times=1))
        self.publish([odd, wrapped, early])
        self._consume(scenario, lambda: scenario.has_returned(early))
        _expect(scenario.attempts(early), [1, 1], "the attempts")
        are_there = self._limited(lambda: len(self.dead_letters()) == 2)
        while not are_there():
            sleep(_POLL)
        reasons = dict(self.dead_letters())
        _expect(reasons[str(odd.id)].endswith(_REASON), True, "whether the reason is kept")
        _expect(reasons[str(wrapped.id)], "KeyError", "the reason")

    def test_a_message_about_an_erased_person_is_dead_lettered_at_once(self) -> None:
        """Check that ``SubjectErased`` rolls back the handler's changes and dead-letters the message."""
        scenario = self._scenario()
        message = scenario.message(failing(SubjectErased("the person has been erased.")))
        self.publish([message])
        self._consume(scenario, lambda: scenario.calls(message))
        self._expect_dead_letter(message, "SubjectErased")
        _expect(scenario.attempts(message), [1], "the attempts")
        _expect(scenario.effects(), [], "the effects")

    def test_a_postponed_message_waits_and_uses_no_attempt(self) -> None:
        """Check that ``PostponeMessage`` delays a message and does not count as an attempt."""

        def postpone(call: int) -> None:
            if call <= 4:
                delay = self.retry_delay if call == 1 else timedelta(milliseconds=10)
                raise PostponeMessage(delay, "too early")

        scenario = self._scenario()
        message = scenario.message(postpone)
        self._deliver(scenario, message)
        _expect(scenario.attempts(message), [1] * 5, "the attempts")
        self._expect_delay(scenario, message)
        _expect(scenario.effects(), _ids(message), "the effects")

    def test_a_malformed_message_is_dead_lettered(self) -> None:
        """Check that a message that cannot be decoded is dead-lettered, and that the worker
        continues.
        """
        scenario = self._scenario()
        self.publish_malformed()
        good, has_dead_letter = scenario.message(), self._has_dead_letter()
        self.publish([good])
        self._consume(scenario, lambda: scenario.has_returned(good) and has_dead_letter())
        _expect(len(self.dead_letters()), 1, "the number of dead letters")

    # Order.

    def test_a_waiting_message_is_not_overtaken(self) -> None:
        """Check that later messages of an aggregate wait while an earlier one is retried."""
        self._check_order(batch=None)

    def test_a_waiting_message_is_not_overtaken_in_a_batch(self) -> None:
        """Check that an aggregate's messages stay in order when a batch fails and is split."""
        self._check_order(batch=4)

    def _check_order(self, batch: int | None) -> None:
        if not self.keeps_order:
            raise SkipTest(f"{type(self).__name__}.keeps_order is False.")
        scenario = self._scenario(delay=self.retry_delay, batch=batch)

        def fail_first_attempt(call: int) -> None:
            if scenario.attempts(waiting)[-1] == 1:
                raise ValueError

        before = [scenario.message(aggregate="a") for _ in range(2)]
        waiting = scenario.message(fail_first_attempt, aggregate="a")
        behind = [scenario.message(aggregate="a") for _ in range(3)]
        late, other = scenario.message(aggregate="a"), scenario.message(aggregate="b")
        unpublished = [late]

        def is_done() -> bool:
            if unpublished and scenario.calls(waiting):
                self.publish([unpublished.pop()])
            return scenario.has_returned(*before, waiting, *behind, late, other)

        self.publish([*before, waiting, other, *behind])
        self._consume(scenario, is_done)
        effects = [each for each in scenario.effects() if each != str(other.id)]
        _expect(effects, _ids(*before, waiting, *behind, late), "the order of the effects")

    # The death of a worker.

    def test_a_message_is_not_acknowledged_before_the_commit(self) -> None:
        """Check that a message is redelivered if its worker dies after the handler but before the
        commit.
        """
        self._require_source()
        scenario = self._scenario()
        connection = connections[scenario.alias]

        def die() -> NoReturn:
            patches.close()
            connection.rollback()
            self._die()

        def die_at_commit(call: int) -> None:
            if call == 1 and not uses_sql(connection):  # MongoDB does not use commit().
                self._die()
            if call == 1:
                patches.enter_context(mock.patch.object(connection, "commit", die))

        message = scenario.message(die_at_commit)
        self.publish([message])
        with ExitStack() as patches, suppress(Killed):
            self._consume(scenario, lambda: False)
        _expect(scenario.effects(), [], "the effects after the worker's death")
        self._consume(scenario, lambda: len(scenario.calls(message)) >= 2)
        _expect(scenario.effects(), _ids(message), "the effects")

    def test_a_lost_ack_repeats_no_effect(self) -> None:
        """Check that a message is not handled twice if its worker dies between the commit and the
        ack.
        """
        self._require_source()
        scenario = self._scenario()
        message, source = scenario.message(aggregate="a"), self.create_source(scenario.consumer)
        self.publish([message])
        with mock.patch.object(source, "ack", side_effect=self._die), suppress(Killed):
            self._run(scenario, source, lambda: False)
        last = scenario.message(aggregate="a")
        self._deliver(scenario, last)
        _expect(scenario.effects(), _ids(message, last), "the effects")
        _expect(len(scenario.calls(message)), 1, "the number of calls")
        _expect(list(self.dead_letters()), [], "the dead letters")

    def test_a_poison_message_is_dead_lettered_and_its_neighbours_are_not(self) -> None:
        """Check that a message that crashes every worker is dead-lettered, and that the others are
        handled.
        """
        self._require_source()
        scenario = self._scenario()
        first, poison, last = (scenario.message(each) for each in (None, self._die, None))
        self.publish([first, poison, last])
        has_dead_letter = self._has_dead_letter()
        for _ in range(_MAX_DEATHS):
            with suppress(Killed):
                self._consume(
                    scenario, lambda: scenario.has_returned(first, last) and has_dead_letter()
                )
                break
        else:
            raise AssertionError(
                f"The message killed {_MAX_DEATHS} workers and is not dead-lettered. Set"
                " Incoming.redelivered for a message that was fetched before and never settled."
            )
        self._expect_dead_letter(poison, "")
        _expect(sorted(scenario.effects()), sorted(_ids(first, last)), "the effects")

    # Failures of the transport.

    def test_a_message_stays_if_its_dead_letter_cannot_be_written(self) -> None:
        """Check that a rejected message stays in the queue while its dead letter cannot be stored."""
        scenario = self._scenario()
        message = self._fail_while_writes_are_refused(scenario, failing(RejectMessage(_REASON)))
        self._consume(scenario, self._has_dead_letter())
        self._expect_dead_letter(message, "")

    def test_a_message_stays_if_its_retry_cannot_be_written(self) -> None:
        """Check that a failed message stays in the queue while its retry cannot be stored."""
        scenario = self._scenario()
        message = self._fail_while_writes_are_refused(scenario, failing(ValueError(), times=1))
        self._consume(scenario, lambda: scenario.has_returned(message))
        _expect(scenario.effects(), _ids(message), "the effects")

    def _fail_while_writes_are_refused(
        self, scenario: Scenario, fail: Callable[[int], None]
    ) -> Message:
        """Publish a message whose handler fails while retries and dead letters cannot be stored.

        The handler calls ``fail`` with the number of the call, starting at 1, and ``fail`` raises
        the error. Stop the worker once the handler has been called, and return the message.
        """
        refusing = self.refusing_writes()

        def refuse_and_fail(call: int) -> None:
            if call == 1:
                fault.enter_context(refusing)
            fail(call)

        message = scenario.message(refuse_and_fail)
        self.publish([message])
        with ExitStack() as fault:
            self._consume(scenario, lambda: scenario.calls(message))
        return message

    def test_the_worker_continues_after_an_outage(self) -> None:
        """Check that the source raises ``SourceUnavailable`` in an outage, reconnects and loses no
        message.
        """
        self._require_source()
        outage, scenario = self.outage(), self._scenario()
        before, during, after = scenario.message(), scenario.message(), scenario.message()
        source = self.create_source(scenario.consumer)
        fetch, has_begun, has_ended = source.fetch, False, False

        def fetch_through_outage(limit: int, timeout: float) -> Sequence[Incoming]:
            nonlocal has_begun, has_ended
            if not has_begun and scenario.has_returned(before):
                has_begun = True
                self.publish([during])
                fault.enter_context(outage)
            try:
                return fetch(limit, timeout)
            except SourceUnavailable:
                if has_begun and not has_ended:
                    has_ended = True
                    fault.close()
                    self.publish([after])
                raise

        self.publish([before])
        with ExitStack() as fault, mock.patch.object(source, "fetch", fetch_through_outage):
            self._run(scenario, source, lambda: scenario.has_returned(during, after))
        _expect(sorted(scenario.effects()), sorted(_ids(before, during, after)), "the effects")

    # Helpers.

    def _scenario(
        self, *, delay: timedelta = timedelta(milliseconds=50), batch: int | None = None
    ) -> Scenario:
        scenario = Scenario(delay=delay, batch=batch)
        self.subscribe(scenario.consumer)
        return scenario

    def _require_source(self) -> None:
        if type(self).consume is not TransportConformance.consume:
            raise SkipTest(f"{type(self).__name__} has its own loop instead of a Source.")

    def _deliver(self, scenario: Scenario, *messages: Message) -> None:
        """Publish the messages, and run a worker until the handler has succeeded for each."""
        self.publish(messages)
        self._consume(scenario, lambda: scenario.has_returned(*messages))

    def _consume(self, scenario: Scenario, until: Callable[[], object]) -> None:
        self.consume(scenario.consumer, self._limited(until))

    def _drain(self, scenario: Scenario) -> None:
        worker = Worker(self.create_source(scenario.consumer), [scenario.consumer])
        worker.run(_StopWhen(self._limited(lambda: False)), until_empty=True)

    def _run(self, scenario: Scenario, source: Source, until: Callable[[], object]) -> None:
        self._source = source
        Worker(source, [scenario.consumer]).run(_StopWhen(self._limited(until)))

    def _die(self, *arguments: object) -> NoReturn:
        self.crash(self._source)
        raise Killed

    def _limited(self, condition: Callable[[], object]) -> Callable[[], bool]:
        """Wrap the condition, so that it raises ``AssertionError`` if it is still false after the
        timeout.
        """
        deadline = monotonic() + self.timeout

        def is_met() -> bool:
            if condition():
                return True
            if monotonic() > deadline:
                raise AssertionError(
                    f"The test was still waiting after {self.timeout:g} s. The transport may have"
                    " lost a message, or not delivered it again."
                )
            return False

        return is_met

    def _has_dead_letter(self) -> Callable[[], bool]:
        """Return a function that says whether a dead letter exists, without listing them too often."""
        found, next_look = False, 0.0

        def has_dead_letter() -> bool:
            nonlocal found, next_look
            if not found and monotonic() >= next_look:
                found, next_look = bool(self.dead_letters()), monotonic() + _POLL
            return found

        return has_dead_letter

    def _expect_dead_letter(self, message: Message, reason: str) -> None:
        is_there = self._limited(self.dead_letters)
        while not is_there():
            sleep(_POLL)
        letters = self.dead_letters()
        _expect([each for each, _ in letters], _ids(message), "the ids of the dead letters")
        if reason not in letters[0][1]:
            raise AssertionError(f"The reason {letters[0][1]!r} does not contain {reason!r}.")

    def _expect_delay(self, scenario: Scenario, message: Message) -> None:
        first, second, *_ = scenario.calls(message)
        waited, delay = second.at - first.at, self.retry_delay.total_seconds()
        if waited < 0.9 * delay:  # The transport's clock may be coarser than ours.
            raise AssertionError(f"A delay of {delay:g} s ended after {waited:.3f} s.")


class _StopWhen:
    """Stops a worker as soon as a condition has been true."""

    def __init__(self, condition: Callable[[], bool]) -> None:
        self._condition, self._is_set = condition, False

    @property
    def is_set(self) -> bool:
        self._is_set = self._is_set or self._condition()
        return self._is_set

    def wait(self, seconds: float) -> bool:
        if not self.is_set:
            sleep(seconds)
        return self.is_set


def _ids(*messages: Message) -> list[str]:
    return [str(each.id) for each in messages]


def _expect(found: object, expected: object, what: str) -> None:
    if found != expected:
        raise AssertionError(f"Expected {what} to be {expected!r}, but found {found!r}.")
