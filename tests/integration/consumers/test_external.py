from __future__ import annotations

import json
import threading
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import pytest
from django.core.serializers.json import DjangoJSONEncoder
from django.db import DataError, OperationalError, connection, transaction
from django.db.models.signals import pre_save
from django.test import TestCase

from django_outbox import Message
from django_outbox.consumers import (
    NOT_MADE,
    Consumer,
    Found,
    Mode,
    Processed,
    once_outside,
    process_once,
    same_key_again,
)
from django_outbox.context import context
from django_outbox.exceptions import (
    AmbiguousCall,
    CallInProgress,
    CallRefused,
    InTransaction,
    OutcomeUnknown,
)
from django_outbox.models import CallState, ExternalCall
from tests.support.databases import on_every_database
from tests.support.error_reports import reported
from tests.support.messages import received
from tests.support.strategies import nested
from tests.support.threads import Worker, wait_for
from tests.testapp.models import LedgerEntry

pytestmark = [pytest.mark.slow, on_every_database]


class Timeout(Exception):
    pass


class PaymentService:
    """Another system: takes payments, and remembers the keys it was sent."""

    def __init__(self, *, honours_keys: bool = False) -> None:
        self.payments: list[str] = []
        self.keys: list[str] = []
        self._honours_keys = honours_keys

    def pay(self, key: str) -> dict[str, Any]:
        if not (self._honours_keys and key in self.keys):
            self.payments.append(key)
        self.keys.append(key)
        return {"payment": self.payments.index(key) + 1}

    def pay_and_lose_the_answer(self, key: str) -> dict[str, Any]:
        self.pay(key)
        raise Timeout

    def never_reached(self, key: str) -> dict[str, Any]:
        raise Timeout

    def refuse(self, key: str) -> dict[str, Any]:
        raise CallRefused

    def find(self, key: str) -> Any:
        if key in self.payments:
            return Found({"payment": self.payments.index(key) + 1})
        return NOT_MADE


def the_call() -> ExternalCall:
    return ExternalCall.objects.get()


def lapse() -> None:
    """The worker that holds the call has died, long ago."""
    ExternalCall.objects.update(lease_expires_at="2020-01-01T00:00:00Z")


def test_the_call_is_made_once_and_its_outcome_given_to_every_delivery(database):
    service = PaymentService()
    message = received()
    outcomes = [once_outside(message, service.pay) for _ in range(3)]
    assert outcomes == [{"payment": 1}] * 3
    assert len(service.payments) == 1
    assert (the_call().state, the_call().attempts) == (CallState.SUCCEEDED, 1)


def test_the_key_is_the_message_id(database):
    service = PaymentService()
    message = received()
    once_outside(message, service.pay)
    assert service.keys == [str(message.id)]


def test_several_calls_for_one_message_have_keys_of_their_own(database):
    service = PaymentService()
    message = received()
    once_outside(message, service.pay, name="charge")
    once_outside(message, service.pay, name="notify")
    once_outside(message, service.pay, name="charge")
    assert len(set(service.keys)) == 2
    for key in service.keys:
        assert str(UUID(key)) == key


def test_the_reservation_is_committed_before_the_call_is_made(database):
    states: list[tuple[str, bool]] = []

    def look_from_outside(key: str) -> None:
        def look() -> tuple[str, bool]:
            call = ExternalCall.objects.get()
            return call.state, call.lease_expires_at is not None

        states.append(Worker(look).result())

    once_outside(received(), look_from_outside)
    assert states == [(CallState.RESERVED, True)]


def test_the_outcome_is_what_json_makes_of_it_the_first_time_too(database):
    message = received()
    given = once_outside(message, lambda key: {"at": timedelta(hours=1), "ids": (1, 2)})
    assert given == {"at": "P0DT01H00M00S", "ids": [1, 2]}
    assert once_outside(message, lambda key: None) == given


def test_a_call_may_return_nothing(database):
    message = received()
    calls: list[str] = []
    for _ in range(2):
        assert once_outside(message, calls.append) is None
    assert len(calls) == 1


def test_a_refused_call_had_no_effect_and_is_made_again(database):
    service = PaymentService()
    message = received()
    with pytest.raises(CallRefused):
        once_outside(message, service.refuse)
    assert the_call().state == CallState.FAILED
    assert once_outside(message, service.pay) == {"payment": 1}
    assert (the_call().state, the_call().attempts) == (CallState.SUCCEEDED, 2)


def test_a_lost_answer_is_looked_up_and_not_paid_twice(database):
    service = PaymentService()
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.pay_and_lose_the_answer, look_up=service.find)
    call = the_call()
    assert (call.state, call.lease_token) == (CallState.UNKNOWN, None)
    assert call.last_error.endswith("Timeout")
    assert once_outside(message, service.pay, look_up=service.find) == {"payment": 1}
    assert len(service.payments) == 1
    assert the_call().state == CallState.SUCCEEDED


def test_a_call_that_did_not_get_through_is_made_after_the_look_up(database):
    service = PaymentService()
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.never_reached, look_up=service.find)
    assert once_outside(message, service.pay, look_up=service.find) == {"payment": 1}
    assert the_call().attempts == 2


def test_without_a_look_up_an_unknown_outcome_is_a_persons_business(database):
    service = PaymentService()
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.pay_and_lose_the_answer)
    for _ in range(2):
        with pytest.raises(OutcomeUnknown):
            once_outside(message, service.pay)
    assert len(service.payments) == 1
    assert the_call().state == CallState.UNKNOWN
    assert list(ExternalCall.objects.unresolved()) == [the_call()]


def test_a_system_that_honours_the_key_can_simply_be_called_again(database):
    service = PaymentService(honours_keys=True)
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.pay_and_lose_the_answer, look_up=same_key_again)
    assert once_outside(message, service.pay, look_up=same_key_again) == {"payment": 1}
    assert len(service.payments) == 1
    assert len(service.keys) == 2


@pytest.mark.parametrize("error", [Timeout, CallRefused])
def test_a_look_up_that_fails_leaves_the_outcome_unknown(database, error):
    service = PaymentService()
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.pay_and_lose_the_answer)

    def look_up(key: str) -> Any:
        raise error

    with pytest.raises(error):
        once_outside(message, service.pay, look_up=look_up)
    assert the_call().state == CallState.UNKNOWN
    assert len(service.payments) == 1


@pytest.mark.parametrize("answer", [None, {"payment": 1}, False])
def test_a_look_up_that_answers_something_else_is_no_reason_to_call(database, answer):
    service = PaymentService()
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.pay_and_lose_the_answer)
    with pytest.raises(TypeError, match="NOT_MADE"):
        once_outside(message, service.pay, look_up=lambda key: answer)
    assert len(service.payments) == 1
    assert the_call().state == CallState.UNKNOWN


def test_a_call_that_is_under_way_is_left_alone(database):
    service = PaymentService()
    message = received()
    entered, let_go = threading.Event(), threading.Event()

    def slow(key: str) -> Any:
        entered.set()
        wait_for(let_go, "the call is let go")
        return service.pay(key)

    first = Worker(once_outside, message, slow)
    wait_for(entered, "the call is under way")
    with pytest.raises(CallInProgress) as refused:
        once_outside(message, service.pay, look_up=service.find)
    assert timedelta(0) < refused.value.delay <= timedelta(minutes=5)
    let_go.set()
    assert first.result() == {"payment": 1}
    assert once_outside(message, service.pay) == {"payment": 1}
    assert len(service.payments) == 1


def test_a_call_that_was_abandoned_is_looked_up(database):
    service = PaymentService()
    message = received()

    def die(key: str) -> Any:
        service.pay(key)
        raise SystemExit

    with pytest.raises(SystemExit):
        once_outside(message, die)
    assert the_call().state == CallState.RESERVED
    with pytest.raises(CallInProgress):
        once_outside(message, service.pay, look_up=service.find)
    lapse()
    assert list(ExternalCall.objects.unresolved()) == [the_call()]
    assert once_outside(message, service.pay, look_up=service.find) == {"payment": 1}
    assert len(service.payments) == 1


def test_an_abandoned_call_without_a_look_up_is_unknown(database):
    message = received()

    def die(key: str) -> Any:
        raise SystemExit

    with pytest.raises(SystemExit):
        once_outside(message, die)
    lapse()
    with pytest.raises(OutcomeUnknown):
        once_outside(message, die)
    assert the_call().state == CallState.UNKNOWN


def test_a_worker_that_comes_back_late_still_reports_its_success(database):
    service = PaymentService()
    message = received()

    def too_slow(key: str) -> Any:
        outcome = service.pay(key)
        lapse()
        with pytest.raises(OutcomeUnknown):
            Worker(once_outside, message, service.pay).result()
        return outcome

    assert once_outside(message, too_slow) == {"payment": 1}
    assert the_call().state == CallState.SUCCEEDED


def test_a_worker_that_comes_back_late_cannot_undo_a_success(database):
    service = PaymentService()
    message = received()

    def too_slow(key: str) -> Any:
        service.pay(key)
        lapse()
        Worker(lambda: once_outside(message, service.pay, look_up=service.find)).result()
        raise Timeout

    with pytest.raises(Timeout):
        once_outside(message, too_slow)
    assert the_call().state == CallState.SUCCEEDED


def test_a_worker_that_lost_its_hold_while_looking_up_does_not_call(database):
    service = PaymentService()
    message = received()
    with pytest.raises(Timeout):
        once_outside(message, service.never_reached)

    def slow_look_up(key: str) -> Any:
        lapse()
        Worker(lambda: once_outside(message, service.pay, look_up=service.find)).result()
        return NOT_MADE

    with pytest.raises(CallInProgress):
        once_outside(message, service.pay, look_up=slow_look_up)
    assert len(service.payments) == 1


OUTCOMES = {
    "a NUL character": {"text": "card 4711\0"},
    "half an emoji": {"text": "card 4711 \ud83d", "\udc00": 1},
    "a number of a hundred digits": [10**100, -(10**30)],
    "a float beyond 64 bits": [1e23, 1.5e300, 5e-324],
    "Infinity": [float("inf"), -float("inf")],
    "whole numbers as names": {1: "one"},
    "deep nesting": nested(200),
    "decimals and times": [Decimal("1.10"), datetime(2026, 1, 2, 3, tzinfo=UTC), uuid4()],
    "every character": "".join(map(chr, range(0x3000))) + "🎉",
    "what stands for an outcome here": {"$json": "no JSON"},
    "a megabyte": "ü" * 2**20,
}


@pytest.mark.parametrize("what", OUTCOMES)
def test_an_outcome_is_kept_whatever_is_in_it(database, what):
    message = received()
    calls: list[str] = []
    first, second = (
        once_outside(message, lambda key: calls.append(key) or OUTCOMES[what]) for _ in range(2)
    )
    assert first == second == json.loads(json.dumps(OUTCOMES[what], cls=DjangoJSONEncoder))
    assert len(calls) == 1


UNSTORABLE = {
    "an object": object(),
    "complex names": {1j: 1},
    "5,000 digits": 10**5000,
    "endless nesting": nested(200_000),
}


@pytest.mark.parametrize("what", UNSTORABLE)
def test_that_a_call_took_effect_is_known_where_its_outcome_cannot_be_stored(database, what):
    message, outcome = received(), UNSTORABLE[what]
    with pytest.raises(TypeError, match=r"was made.*JSON"):
        once_outside(message, lambda key: outcome)
    assert the_call().state == CallState.UNKNOWN
    assert "took effect" in the_call().last_error
    with pytest.raises(OutcomeUnknown, match="call took effect"):
        once_outside(message, lambda key: pytest.fail("called again"))
    with pytest.raises(Timeout):
        once_outside(message, lambda key: 1, look_up=PaymentService().pay_and_lose_the_answer)
    assert "took effect" in the_call().last_error
    assert once_outside(message, lambda key: 1, look_up=lambda key: Found(7)) == 7
    assert not the_call().is_outcome_lost


def test_a_reworded_error_does_not_change_whether_a_call_took_effect(database):
    lost, unknown = received(), received()
    with pytest.raises(TypeError):
        once_outside(lost, lambda key: object())
    text = the_call().last_error
    ExternalCall.objects.update(last_error="in other words")
    with pytest.raises(Timeout):
        once_outside(unknown, PaymentService().pay_and_lose_the_answer)
    ExternalCall.objects.filter(is_outcome_lost=False).update(last_error=text)
    with pytest.raises(OutcomeUnknown, match="call took effect"):
        once_outside(lost, lambda key: pytest.fail("called again"))
    with pytest.raises(OutcomeUnknown) as raised:
        once_outside(unknown, lambda key: pytest.fail("called again"))
    assert "call took effect" not in str(raised.value)


@pytest.mark.deep_on("postgresql", "sqlite")  # So CI runs it on MariaDB.
def test_that_a_call_took_effect_is_known_where_its_outcome_is_too_large(database):
    """MariaDB ends the connection over a statement that is larger than it allows."""
    if connection.vendor != "mysql":
        pytest.skip("takes what fits into memory")
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@max_allowed_packet")
        (largest,) = cursor.fetchone()
    message = received()
    with pytest.raises(OperationalError, match="was made") as refused:
        once_outside(message, lambda key: "s3cr3t" + "x" * largest)
    assert "s3cr3t" not in str(refused.value)
    with pytest.raises(OutcomeUnknown, match="call took effect"):
        once_outside(message, lambda key: pytest.fail("called again"))


def test_an_outcome_is_kept_though_the_connection_ended_during_the_call(database):
    def take_long(key: str) -> str:
        connection.connection.close()  # as a server or a pooler does with an idle one
        return "paid"

    message = received()
    assert once_outside(message, take_long) == "paid"
    assert once_outside(message, take_long) == "paid"
    assert the_call().attempts == 1


def test_an_outcome_that_the_database_does_not_take_is_unknown_and_in_no_error_report(
    database, outbox_settings
):
    outbox_settings(SEAL_OUTCOMES=False)

    def refuse(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        if "s3cr3t" in str(params):
            raise DataError(params)
        return execute(sql, params, many, context)

    with connection.execute_wrapper(refuse), pytest.raises(DataError) as failed:
        once_outside(received(), lambda key: {"card": "s3cr3t"})
    assert "s3cr3t" not in reported(failed)
    assert "s3cr3t" not in str(failed.value)
    assert failed.value.__context__ is None
    assert the_call().state == CallState.UNKNOWN
    assert "took effect" in the_call().last_error


def test_an_outcome_is_in_no_report_of_a_time_limit_that_ends_the_wait_for_the_database(
    database, monkeypatch, outbox_settings
):
    outbox_settings(SEAL_OUTCOMES=False)

    def refuse(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        if "s3cr3t" in str(params):
            raise OperationalError
        return execute(sql, params, many, context)

    def time_is_up(alias: str) -> bool:
        raise TimeoutError

    monkeypatch.setattr("django_outbox.idempotency.calls.database_answers", time_is_up)
    with connection.execute_wrapper(refuse), pytest.raises(TimeoutError) as failed:
        once_outside(received(), lambda key: {"card": "s3cr3t"})
    assert "s3cr3t" not in reported(failed)


@pytest.mark.parametrize("wrong", [{"name": "x" * 101}, {"lease": timedelta(0)}])
def test_what_would_undo_the_promise_is_refused_and_nothing_called(database, wrong):
    service = PaymentService()
    with pytest.raises(ValueError, match=next(iter(wrong))):
        once_outside(received(), service.pay, **wrong)
    assert service.payments == []


def test_inside_a_transaction_nothing_is_called(database):
    service = PaymentService()
    with pytest.raises(InTransaction, match="mode='seen'"), transaction.atomic():
        once_outside(received(), service.pay)
    assert service.payments == []
    assert not ExternalCall.objects.exists()


def test_a_transactional_consumer_cannot_call_outside(database):
    service = PaymentService()
    declared = Consumer(name="payments", handler=lambda m: once_outside(m, service.pay))
    with pytest.raises(InTransaction):
        process_once(declared, received())
    assert service.payments == []


def test_a_consumer_in_the_mode_seen_calls_once_and_books_once(database):
    service = PaymentService()
    died: list[bool] = []

    def book(message: Message, outcome: Any) -> None:
        LedgerEntry.objects.create(account="paid", reference=str(outcome["payment"]))

    def charge(message: Message) -> None:
        outcome = once_outside(message, service.pay, look_up=service.find)
        process_once("payments.book", message, lambda m: book(m, outcome))
        if not died:
            died.append(True)
            raise Timeout

    declared = Consumer(name="payments", mode=Mode.SEEN, handler=charge)
    message = received()
    with pytest.raises(Timeout):
        process_once(declared, message)
    assert process_once(declared, message) is Processed.HANDLED
    assert process_once(declared, message) is Processed.DUPLICATE
    assert (len(service.payments), LedgerEntry.objects.count()) == (1, 1)
    assert the_call().consumer == "payments"


def test_consumers_call_for_themselves(database):
    service = PaymentService()
    message = received()
    for name in ("payments", "audit"):
        with context(consumer=name):
            once_outside(message, service.pay, name=name)
    assert len(set(service.keys)) == 2


@pytest.mark.parametrize("first", ["pay", "pay_and_lose_the_answer", "refuse"])
def test_two_consumers_never_send_the_same_key(database, first):
    service = PaymentService()
    message = received()
    with context(consumer="payments"), suppress(Timeout, CallRefused):
        once_outside(message, getattr(service, first))
    requests: list[str] = []
    with context(consumer="audit"), pytest.raises(AmbiguousCall, match="'payments'"):
        once_outside(message, requests.append, look_up=service.find)
    assert requests == []
    assert the_call().consumer == "payments"


def test_a_consumer_gives_way_if_another_reserves_the_key_at_the_same_time(database):
    message = received()

    def reserve_too(instance, **kwargs):
        other = ExternalCall(consumer="audit", message_id=message.id, state="unknown")
        ExternalCall.objects.bulk_create([other])

    requests: list[str] = []
    pre_save.connect(reserve_too, ExternalCall)
    try:
        with pytest.raises(CallInProgress):
            once_outside(message, requests.append)
    finally:
        pre_save.disconnect(reserve_too, ExternalCall)
    assert requests == []
    assert the_call().consumer == "audit"


def test_requests_that_already_share_a_key_keep_it(database):
    service = PaymentService()
    message = received()
    for name in ("payments", "audit"):
        ExternalCall.objects.create(consumer=name, message_id=message.id, state="unknown")
    with context(consumer="audit"):
        once_outside(message, service.pay, look_up=same_key_again)
    assert service.keys == [str(message.id)]


@pytest.mark.parametrize("name", ["", "payout"])
def test_one_attempt_cannot_use_a_name_twice(database, name):
    paid = []

    def pay_sellers(message):
        for seller in ("north", "south"):
            once_outside(message, lambda key, seller=seller: paid.append(seller), name=name)

    payouts = Consumer(name="payouts", handler=pay_sellers, mode=Mode.SEEN)
    message = received()
    for _ in range(2):
        with pytest.raises(AmbiguousCall, match="its own name"):
            process_once(payouts, message)
    assert paid == ["north"]


def attempt(handler, message):
    process_once(Consumer(name="payments", handler=handler, mode=Mode.SEEN), message)


@pytest.mark.parametrize("name", ["", "payout"])
def test_a_requeue_does_not_give_the_refused_request_the_outcome_of_the_first(database, name):
    outcomes = {}

    def pay_sellers(message):
        for seller in ("north", "south"):
            if seller not in outcomes:
                outcomes[seller] = once_outside(message, lambda key, to=seller: to, name=name)

    def corrected(message):
        for seller, own_name in [("north", name), ("south", "south")]:
            outcomes[seller] = once_outside(message, lambda key, to=seller: to, name=own_name)

    message = received()
    for _ in range(2):
        with pytest.raises(AmbiguousCall):
            attempt(pay_sellers, message)
    attempt(corrected, message)
    assert outcomes == {"north": "north", "south": "south"}


STEPS = """
def charge(message):
    return once_outside(message, {card})

def handle(message):
    if not outcomes:
        outcomes.append({first})
        raise Timeout
    outcomes.append({second})
"""


def deployed(outcomes, first, second, card="lambda key: 'card'", source=STEPS):
    """Return a handler with two steps, which fails between them."""
    names = {"once_outside": once_outside, "outcomes": outcomes, "Timeout": Timeout}
    names |= {"partial": partial, "post": lambda path, key: path}
    exec(source.format(first=first, second=second, card=card), names)
    return names["handle"]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("once_outside(message, lambda key: 'card')", "once_outside(message, lambda key: 'label')"),
        ("charge(message)", "once_outside(message, lambda key: 'label')"),
        (
            "once_outside(message, partial(post, 'card'))",
            "once_outside(message, partial(post, 'label'))",
        ),
    ],
)
def test_a_later_attempt_does_not_give_another_request_the_outcome(database, first, second):
    outcomes, message = [], received()
    with pytest.raises(Timeout):
        attempt(deployed(outcomes, first, second), message)
    with pytest.raises(AmbiguousCall, match="its own name"):
        attempt(deployed(outcomes, first, second), message)
    attempt(deployed(outcomes, first, second[:-1] + ", name='label')"), message)
    assert outcomes == ["card", "label"]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"card": "lambda key: 'edited'"},
        {"source": "\n\n" + STEPS},
        {"source": STEPS.replace("charge(message):", "charge(message):\n    # A comment")},
        {"source": STEPS.replace("def charge", "def pay"), "second": "pay(message)"},
        {"second": "once_outside(message, lambda key: 'moved')"},
    ],
)
def test_neither_another_path_to_a_request_nor_a_deployment_is_refused(database, changes):
    outcomes, message = [], received()
    steps = {"first": "charge(message)", "second": "charge(message)"}
    with pytest.raises(Timeout):
        attempt(deployed(outcomes, **steps), message)
    attempt(deployed(outcomes, **steps | changes), message)
    assert outcomes == ["card", "card"]


@pytest.mark.parametrize("skips_first", [False, True])
def test_a_request_that_replaces_a_refused_one_keeps_its_outcome(database, skips_first):
    service = PaymentService()
    outcomes = []

    def pay(message):
        if not (outcomes and skips_first):
            with suppress(CallRefused):
                outcomes.append(once_outside(message, service.refuse))
                return
        outcomes.append(once_outside(message, service.pay))
        if len(outcomes) == 1:
            raise Timeout

    message = received()
    with pytest.raises(Timeout):
        attempt(pay, message)
    attempt(pay, message)
    assert outcomes[0] == outcomes[1]
    assert len(service.payments) == 1


def test_a_handler_may_retry_a_request_that_has_raised(database):
    service = PaymentService()

    def pay(message):
        with suppress(Timeout):
            once_outside(message, service.pay_and_lose_the_answer)
        once_outside(message, service.pay, look_up=service.find)

    process_once(Consumer(name="payments", handler=pay, mode=Mode.SEEN), received())
    assert len(service.payments) == 1


def test_it_works_inside_the_transaction_of_a_test_case(database):
    class Inside(TestCase):
        databases = {"default"}

        def test(self) -> None:
            service = PaymentService()
            message = received()
            once_outside(message, service.pay)
            once_outside(message, service.pay)
            assert len(service.payments) == 1

    result = Inside("test").run()
    assert result is not None
    assert result.wasSuccessful(), result.errors + result.failures


def test_only_settled_calls_grow_old(database):
    service = PaymentService()
    once_outside(received(), service.pay)
    with pytest.raises(Timeout):
        once_outside(received(), service.never_reached)
    ExternalCall.objects.update(updated_at="2020-01-01T00:00:00Z")
    (old,) = ExternalCall.objects.older_than(timedelta(days=7))
    assert old.state == CallState.SUCCEEDED
