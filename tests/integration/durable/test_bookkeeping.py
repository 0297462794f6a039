"""The code around a task neither drops, repeats nor exposes its call."""

import asyncio
import json
import time
from contextlib import closing
from io import StringIO

import pytest
from celery import chord
from celery.backends.cache import CacheBackend
from django.core.management import call_command
from django.db import Error as DatabaseError
from django.db import connection
from kombu import Producer
from kombu.exceptions import OperationalError

from django_outbox.models import OutboxMessage
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import book, booked, outcomes

pytestmark = pytest.mark.slow


def requeue():
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())


def statuses():
    return [status for status, _ in outcomes()]


def test_the_arguments_stay_encrypted_after_a_retry_and_a_requeue(durable):
    seen = []

    @durable.task("shop.reset", bind=True, max_retries=1)
    def reset(self, token):
        payload = OutboxMessage.objects.get().payload
        seen.append((token, list(payload["call"]) == ["$jwe"], token in json.dumps(payload)))
        raise self.retry(args=["new token"], countdown=3600)

    reset.delay("old token")
    durable.work(), durable.later()
    requeue()
    durable.later()
    assert seen == [(each, True, False) for each in ("old token", "new token", "new token")]


@on_every_database
def test_a_call_that_succeeds_twice_after_a_takeover_makes_its_next_step_once(durable):
    @durable.task("shop.pay", acks_late=True)
    def pay():
        book(1)
        if booked() == [1]:
            durable.later(), durable.later()  # The lease ends, and another worker runs the call.
        return 2

    (pay.s() | durable.task("shop.book")(book).s()).delay()
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1, 1, 2], ["done", "done"])


@on_postgresql
@pytest.mark.parametrize("has_committed", [False, True])
def test_delay_raises_if_its_commit_fails_and_sends_no_second_call(
    durable, monkeypatch, has_committed
):
    task, commit = durable.task("shop.book")(book), connection.commit
    task.delay(1)

    def lose_connection():
        if has_committed:
            commit()
        connection.connection.close()
        commit()

    with monkeypatch.context() as patched:
        patched.setattr(connection, "commit", lose_connection)
        with pytest.raises(DatabaseError):
            task.delay(2)
    connection.close()
    assert durable.later() == []
    assert sorted(booked()) == ([1, 2] if has_committed else [1])


@on_every_database
def test_a_crashed_call_does_not_run_again_after_it_has_made_way_for_a_requeued_one(durable):
    errors = {1: ValueError, 2: KeyboardInterrupt}  # No outcome is stored after the second one.

    @durable.task("shop.pay")
    def pay(amount):
        book(amount)
        if amount in errors:
            raise errors.pop(amount)

    pay.apply_async([1], headers={"outbox-order-key": "invoice 7"})
    durable.later()
    pay.apply_async([2], headers={"outbox-order-key": "invoice 7"})
    with pytest.raises(KeyboardInterrupt):
        durable.later()
    requeue()
    for _ in range(3):
        durable.later()
    assert (booked(), statuses()) == ([1, 2, 1], ["done", "dead"])


def drain():
    """Run the calls, including their retries."""
    outbox = Outbox()
    for _ in range(4):
        outbox.make_due()
        outbox.drain(allow_failures=True)


class Backend(CacheBackend):
    """A result backend that is down whenever it is asked for one of the things in ``refused``."""

    refused = ()

    def __init__(self, app, **kwargs):
        super().__init__(app, backend="memory")

    def store_result(self, task_id, result, state, *args, **kwargs):
        if state in self.refused:
            raise ConnectionError
        return super().store_result(task_id, result, state, *args, **kwargs)

    def set_chord_size(self, *args):
        """Celery calls this just before it sends the last member of a chord."""
        if "chord size" in self.refused:
            raise ConnectionError


@pytest.fixture
def refused(durable, monkeypatch):
    durable.app.conf.result_backend = f"{__name__}:Backend"
    monkeypatch.setattr(Backend, "refused", set())
    return Backend.refused


@on_postgresql
@pytest.mark.parametrize("down_for", [(), ("FAILURE",)], ids=str)
def test_error_callbacks_run_once_even_if_the_failure_cannot_be_stored(durable, refused, down_for):
    errors = []
    at_once = durable.task("shop.note")(
        lambda request, error, traceback: errors.append(type(error))
    )
    as_task = durable.task("shop.book")(lambda: book(1))
    refused.update(down_for)
    durable.task("shop.fail")(lambda: 1 / 0).apply_async(link_error=[at_once.s(), as_task.si()])
    durable.work(), durable.later()
    assert (errors, booked()) == ([ZeroDivisionError], [1])
    assert [status for status, _ in outcomes()] == ["dead", "done"]


of_every_kind = pytest.mark.parametrize(
    "options", [{}, {"acks_late": True}, {"atomic": True}], ids=["plain", "late", "atomic"]
)


@of_every_kind
def test_a_retry_while_the_result_backend_is_down_is_not_also_a_dead_letter(
    durable, refused, options
):
    @durable.task("shop.charge", bind=True, **options)
    def charge(self):
        if not self.request.retries:
            raise self.retry()
        book(1)

    refused.update(["RETRY", "FAILURE"])
    charge.delay()
    drain()
    refused.clear()
    requeue(), drain()
    assert (booked(), statuses()) == ([1], ["done"])


@of_every_kind
def test_a_call_that_has_not_begun_waits_for_the_result_backend(
    durable, refused, outbox_settings, options
):
    outbox_settings(CONSUMERS={"MAX_ATTEMPTS": 2})
    refused.update(["STARTED", "FAILURE", "RETRY"])
    result = durable.task("shop.book", track_started=True, **options)(book).delay(1)
    drain()
    assert (booked(), statuses()) == ([], ["pending"])
    refused.clear()
    drain()
    assert (booked(), statuses(), result.state) == ([1], ["done"], "SUCCESS")


def test_a_call_from_a_context_that_outlives_its_task_is_stored(durable):
    parse = durable.task("shop.parse")(book)

    async def download(page):
        parse.delay(page)

    # The runner copies the context when the first task uses it.
    with closing(asyncio.Runner()) as runner:
        crawl = durable.task("shop.crawl")(lambda page: runner.run(download(page)))
        for page in range(3):
            crawl.delay(page)
        drain()
    assert sorted(booked()) == [0, 1, 2]


@of_every_kind
def test_a_chord_that_was_partly_sent_is_completed_without_repeating_a_member(
    durable, refused, options
):
    close = durable.task("shop.close", **options)(lambda: refused.update(next(outages, [])))
    pay, outages = durable.task("shop.pay")(book), iter([["chord size"]])
    (close.si() | chord([pay.si(each) for each in (1, 2, 3)], pay.si(4))).delay()
    drain()
    refused.clear()
    requeue(), drain()
    assert (sorted(booked()), set(statuses())) == ([1, 2, 3, 4], {"done"})


@of_every_kind
@pytest.mark.parametrize("error", [OperationalError, RuntimeError])
def test_a_next_step_that_the_broker_refuses_is_sent_later_without_repeating_the_others(
    durable, monkeypatch, options, error
):
    durable.configure(DURABLE=["shop.#"])
    durable.app.conf.task_publish_retry = False
    charge = durable.task("shop.charge", **options)(lambda: None)
    receipt, ship = durable.task("shop.receipt")(book), durable.task("depot.ship")(lambda: None)
    publish = Producer.publish

    def refuse(producer, *args, **kwargs):
        if (kwargs.get("headers") or {}).get("task") == ship.name:
            raise error
        return publish(producer, *args, **kwargs)

    charge.apply_async(link=[receipt.si(1), ship.si()])
    with monkeypatch.context() as patched:
        patched.setattr(Producer, "publish", refuse)
        drain()
    requeue(), drain()
    sent = [each.headers["task"] for each in durable.shop.take()]
    assert (sent.count(ship.name), booked(), set(statuses())) == (1, [1], {"done"})


def test_an_atomic_task_that_another_task_s_retry_has_rolled_back_is_not_done(durable):
    rates = []

    @durable.task("shop.fetch_rate", bind=True)
    def fetch_rate(self):
        if not rates:
            raise self.retry()  # In a direct call, this only raises.

    durable.task("shop.book", atomic=True)(lambda: book(1) or fetch_rate()).delay()
    drain()
    rates.append(1)
    requeue(), drain()
    assert (booked(), statuses()) == ([1], ["done"])


@pytest.mark.parametrize("is_automatic", [True, False])
def test_a_call_without_retries_left_is_dead_even_if_it_expects_its_error(durable, is_automatic):
    errors = [ConnectionError] if is_automatic else []

    @durable.task("shop.tell", bind=True, autoretry_for=errors, max_retries=2, throws=(OSError,))
    def tell(self):
        book(self.request.retries)
        raise ConnectionError if is_automatic else self.retry(exc=ConnectionError())

    tell.delay()
    drain()
    assert (booked(), statuses()) == ([0, 1, 2], ["dead"])


def test_a_requeued_call_runs_although_it_has_expired_since_it_failed(durable):
    export = durable.task("shop.export")(lambda: book(1) or 1 / (len(booked()) - 1))
    for seconds in (1, 5, 30):  # On a busy machine, a call may expire before its first run.
        result = export.apply_async(expires=seconds)
        drain()
        if booked():
            break
    time.sleep(seconds)
    call_command(
        "outbox_requeue",
        "--consumer=celery-tasks",
        f"--correlation-id={result.id}",
        stdout=StringIO(),
    )
    drain()
    assert (booked(), statuses()[-1], result.state) == ([1, 1], "done", "SUCCESS")
