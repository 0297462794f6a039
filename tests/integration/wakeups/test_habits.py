"""What Celery does for each call, it does for each event of a consumer task."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from celery import Task, current_task
from celery.exceptions import Ignore, MaxRetriesExceededError, Reject, WorkerLostError
from django.db import DatabaseError, close_old_connections, connection, connections, transaction
from django.utils import translation

from django_outbox.contrib.celery import ConsumerMixin, ConsumerTask
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import Delivery
from tests.support.databases import on_postgresql
from tests.support.deliveries import book, booked, make_due, send, states

pytestmark = pytest.mark.slow

NAME = "Jeannette Doe"


class CardDeclined(Exception):
    pass


@pytest.fixture
def long_backoff(shop, outbox_settings):
    """Keep a retry from becoming due by itself on a busy machine."""
    outbox_settings(CONSUMERS={"BACKOFF_BASE": 300})


def run_retries(shop, times):
    shop.work()
    for _ in range(times):
        make_due()
        shop.tick()


def test_the_tasks_request_has_the_message_id_and_the_number_of_retries(shop):
    seen = []

    @shop.task(bind=True)
    def ledger(self, message):
        seen.append((self.request.id, self.request.retries, current_task.name))
        if not self.request.retries:
            raise self.retry(countdown=3600)

    [row] = send(1)
    shop.work()
    delivery = Delivery.objects.get()
    assert 3590 < (delivery.available_at - delivery.last_attempted_at).total_seconds() < 3700
    assert shop.take() == []
    run_retries(shop, 1)
    assert seen == [(str(row.message_id), retries, "ledger") for retries in (0, 1)]
    assert states() == [("done", 2)]


@pytest.mark.parametrize(
    ("options", "attempts"),
    [({"max_retries": 1}, 2), ({"max_attempts": 2, "retry_kwargs": {"max_retries": 3}}, 4)],
)
def test_autoretry_ends_in_a_dead_letter(shop, options, attempts):
    @shop.task(autoretry_for=[CardDeclined], fail_on=[CardDeclined], **options)
    def ledger(message):
        book(message)
        raise CardDeclined

    send(1)
    run_retries(shop, 5)
    assert (states(), booked()) == ([("dead", attempts)], [])
    assert Delivery.objects.get().last_error.endswith("CardDeclined, no retries are left")


def test_a_task_can_catch_max_retries_exceeded_error(shop):
    @shop.task(bind=True, max_retries=0)
    def ledger(self, message):
        try:
            self.retry()
        except MaxRetriesExceededError:
            book(message)

    send(1)
    shop.work()
    assert booked() == [1]


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (Ignore(), ("done", 1)),
        (Reject("no", requeue=False), ("dead", 1)),
        (Reject("later", requeue=True), ("pending", 0)),
    ],
)
def test_ignore_and_reject_roll_the_attempt_back(shop, error, state):
    @shop.task()
    def ledger(message):
        book(message)
        raise error

    send(1)
    shop.work()
    assert (states(), booked()) == ([state], [])


class ShopTask(Task):
    def __call__(self, *args, **kwargs):
        close_old_connections()
        with translation.override("de"):
            return super().__call__(*args, **kwargs)


class CallsRunItself(Task):
    def __call__(self, *args, **kwargs):
        with translation.override("de"):
            result = self.run(*args, **kwargs)
        assert not connection.in_atomic_block
        return result


@pytest.mark.parametrize(
    "bases", [(ConsumerMixin, ShopTask), (ShopTask, ConsumerTask), (ConsumerMixin, CallsRunItself)]
)
def test_the_call_method_of_a_custom_task_class_runs_around_each_event(shop, bases, caplog):
    seen = []

    @shop.task(base=type("EventTask", bases, {}))
    def ledger(message):
        seen.append((translation.get_language(), connection.in_atomic_block))

    send(1, 2)
    shop.work()
    assert seen == [("de", True)] * 2
    assert states() == [("done", 1)] * 2
    assert "its __call__() raised" not in caplog.text


class FailsAfterwards(Task):
    def __call__(self, *args):
        super().__call__(*args)
        raise LookupError(NAME)


@pytest.mark.parametrize(
    "bases", [(ConsumerMixin, FailsAfterwards), (FailsAfterwards, ConsumerTask)]
)
def test_an_error_in_a_custom_task_class_after_the_commit_is_only_logged(shop, bases, caplog):
    shop.task(base=type("EventTask", bases, {}), max_attempts=1)(book)
    send(1)
    shop.work()
    assert (states(), booked()) == ([("done", 1)], [1])
    assert "its __call__() raised LookupError" in caplog.text
    assert NAME not in caplog.text


@pytest.mark.usefixtures("long_backoff")
def test_an_error_that_rolls_back_a_custom_task_class_transaction_fails_the_attempt(shop):
    class Atomic(FailsAfterwards):
        def __call__(self, *args):
            with transaction.atomic():
                super().__call__(*args)

    shop.task(base=type("EventTask", (ConsumerMixin, Atomic), {}))(book)
    send(1)
    shop.work()
    assert (states(), booked()) == ([("pending", 1)], [])


@pytest.mark.usefixtures("long_backoff")
def test_an_error_that_a_custom_task_class_swallows_still_fails_the_attempt(shop):
    class Quiet(ConsumerTask):
        def __call__(self, *args):
            try:
                return super().__call__(*args)
            except CardDeclined:
                return None

    @shop.task(base=Quiet)
    def ledger(message):
        raise CardDeclined

    send(1)
    shop.work()
    assert states() == [("pending", 1)]


class Locked(Task):
    def __call__(self, *args):
        return super().__call__(*args) if self.request.retries else None


@pytest.mark.parametrize("bases", [(ConsumerMixin, Locked), (Locked, ConsumerTask)])
@pytest.mark.usefixtures("long_backoff")
def test_an_event_that_a_custom_task_class_skips_is_retried(shop, bases):
    shop.task(base=type("EventTask", bases, {}))(book)
    send(1)
    shop.work()
    assert states() == [("pending", 1)]
    assert "Ignore" in Delivery.objects.get().last_error
    run_retries(shop, 1)
    assert (states(), booked()) == ([("done", 2)], [1])


class InThread(Task):
    def __call__(self, *args):
        call = partial(super().__call__, *args)
        with ThreadPoolExecutor(1) as pool:
            try:
                return pool.submit(call).result()
            finally:
                pool.submit(connections.close_all)


@pytest.mark.parametrize("bases", [(ConsumerMixin, InThread), (InThread, ConsumerTask)])
def test_a_handler_that_its_class_runs_in_another_thread_is_not_repeated(shop, bases):
    shop.task(base=type("EventTask", bases, {}))(book)
    send(1)
    run_retries(shop, 1)
    assert (states(), booked()) == ([("done", 1)], [1])


class Hooked(ConsumerTask):
    calls = None

    def before_start(self, task_id, args, kwargs):
        self.calls.append(f"start {args[0].payload['n']}")

    def on_success(self, retval, task_id, args, kwargs):
        self.calls.append(f"{retval} {booked()}")
        raise KeyError

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        self.calls.append(f"retry {type(exc).__name__}")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        self.calls.append(f"failure {type(exc).__name__} {self.request.id == task_id}")

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        self.calls.append(status)


def test_task_hooks_are_called_for_each_event_and_never_for_a_wake_up(shop, caplog):
    @shop.task(base=Hooked, calls=(calls := []), max_attempts=2)
    def ledger(message):
        book(message)
        if message.payload["n"] == 2:
            raise CardDeclined(NAME)

    send(1, 2, aggregate=7)
    run_retries(shop, 2)
    assert calls == [
        *("start 1", "handled [1]", "SUCCESS"),
        *("start 2", "retry CardDeclined"),
        *("start 2", "failure CardDeclined True", "FAILURE"),
    ]
    assert states() == [("done", 1), ("dead", 2)]
    assert "on_success" in caplog.text
    assert NAME not in caplog.text


def test_on_failure_is_called_after_a_crash_in_the_last_attempt(shop):
    shop.task(base=Hooked, calls=(calls := []), max_attempts=1)(book)
    send(1)
    shop.work()
    calls.clear()
    Delivery.objects.update(status="pending", is_running=True, lease_expires_at=DatabaseNow())
    shop.tick()
    assert calls == [f"failure {WorkerLostError.__name__} True", "FAILURE"]


def test_a_task_with_topics_can_still_be_called_with_a_payload(shop):
    shop.task()(book).delay({"n": 5})
    shop.work()
    assert booked() == [5]


def test_update_state_stores_no_result_and_no_arguments_for_an_event(shop):
    shop.app.conf.update(result_backend="cache+memory://", result_extended=True)

    @shop.task(bind=True)
    def report(self, message):
        self.update_state(state="PROGRESS", meta={"done": 1})
        self.update_state("another task", state="PROGRESS")
        book(message)

    [sent] = send(1)
    shop.work()
    assert booked() == [1]
    assert shop.app.AsyncResult(str(sent.message_id)).state == "PENDING"
    other = shop.app.AsyncResult("another task")
    assert (other.state, other.args) == ("PROGRESS", None)


def by_hand(call, ending):
    transaction.set_autocommit(False)
    try:
        call()
        ending()
    finally:
        transaction.set_autocommit(True)


@transaction.atomic
def then(call, ending):
    call()
    ending()


def swallow_a_failing_query():
    with suppress(DatabaseError), connection.cursor() as cursor:
        cursor.execute("SELECT 1 / 0")


@on_postgresql
@pytest.mark.parametrize(
    ("around", "ending", "commits"),
    [
        (then, lambda: None, True),
        (then, lambda: transaction.on_commit(lambda: 1 / 0), True),
        (then, lambda: transaction.set_rollback(True), False),
        (then, swallow_a_failing_query, False),
        (by_hand, transaction.commit, True),
        (by_hand, transaction.rollback, False),
    ],
)
def test_a_delivery_is_done_only_if_the_transaction_of_a_custom_task_class_commits(
    shop, around, ending, commits
):
    class Own(ConsumerTask):
        def __call__(self, message):
            around(partial(super().__call__, message), ending)

    shop.task(base=Own, retry_schedule=[60])(book)
    send(1)
    shop.work()
    assert (booked(), states()) == (([1], [("done", 1)]) if commits else ([], [("pending", 1)]))
