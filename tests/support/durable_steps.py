"""Take a durable call through a worker step by step, and let something happen between two steps."""

import os
import pickle
import threading
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from time import monotonic
from uuid import uuid4

import pytest
from billiard.einfo import ExceptionInfo
from celery.exceptions import WorkerLostError
from django.db import transaction

from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.consumer import CONSUMER
from django_outbox.durable.envelopes import ENVELOPE, MARKER
from django_outbox.models import Delivery, OutboxMessage
from tests.support.durable_shop import book, outcomes
from tests.support.inline_worker import InlineWorker
from tests.support.stored_calls import run
from tests.support.threads import elsewhere, wait_for

DONE = ("done", "")
FAILED = ("dead", "raised")
INTERRUPTED = ("dead", "crashed")
REVOKED = ("discarded", "stopped")
ORDERED = {"outbox-order-key": "invoice 7"}


class PoolCall:
    """A call in the pool. The methods do what Celery's pools do, and then run the keeper's due jobs."""

    def __init__(self, worker, request, target, options):
        self._worker, self.request, self._target, self._options = worker, request, target, options

    def accept(self):
        return self._tell("accept_callback", os.getpid(), monotonic())

    def run(self):
        """Run the call, but report nothing yet. ``SystemExit`` stands for the end of its process."""
        self.accept()
        with suppress(SystemExit):
            self._report = pickle.dumps(self._target(*self._options["args"]))
        return self

    def report(self):
        return self._tell("callback", pickle.loads(self._report))

    def lose(self, error=WorkerLostError):
        try:
            raise error
        except error:
            einfo = ExceptionInfo()
        return self._tell("error_callback", einfo)

    def time_out(self, *, soft=False):
        return self._tell("timeout_callback", soft, 1)

    def terminate(self):
        self.request.terminate(self._worker.consumer.pool)
        self._worker.run_jobs()
        return self

    def _tell(self, callback, *args):
        self._options[callback](*args)
        self._worker.run_jobs()
        return self


class SteppedWorker(InlineWorker):
    """A prefork worker whose pool runs a call only when the test says so."""

    def __init__(self, shop):
        super().__init__(shop.app)
        self._shop, self.keeper = shop, self.main.keeper
        self.calls, self.acknowledged, self.counted = [], [], []
        self.keeper.pool = "prefork"
        self.keeper.count = lambda *args: self.counted.append(args)
        self.consumer.pool.terminate_job = lambda pid, signal: None
        store_consumers([CONSUMER])

    def receive(self, message):
        ack, priority = partial(self.acknowledged.append, message), message.properties["priority"]
        self.main.receive(message.decode()[1], ack, (), priority)
        self.run_jobs()

    def take(self):
        """Receive everything in the queue, and return the latest call in the pool."""
        while messages := self._shop.take():
            for each in messages:
                self.receive(each)
        return self.calls[-1]

    def comes_to_rest(self):
        """Run the keeper's later jobs, and return whether none is left, such as the renewal of a lease."""
        for _ in range(3):
            self.run_jobs(within=60)
        return not self.jobs and not self.keeper.unsettled

    def _execute(self, request):
        self._request = request
        super()._execute(request)

    def _apply(self, target, **options):
        self.calls.append(PoolCall(self, self._request, target, options))


@pytest.fixture
def worker(durable):
    return SteppedWorker(durable.shop)


def script(*steps):
    """Return a function that takes one step each time: it raises an exception class, or calls a function."""
    left = list(steps)

    def take_step(*args, **kwargs):
        step = left.pop(0) if left else None
        if isinstance(step, type | BaseException):
            raise step
        return step() if step else None

    return take_step


def paying(durable, *steps, **options):
    """Declare a task that books its amount, and then takes the next step of a ``script()``."""
    take_step = script(*steps)

    @durable.task("shop.pay", **options)
    def pay(amount=1, note=""):
        book(amount)
        take_step()

    return pay


def then_book(durable, task):
    """Call the task in a chain whose next step books 2."""
    (task.si() | durable.task("shop.book")(book).si(2)).delay()


@pytest.fixture
def intercept(monkeypatch):
    """Take the steps of a ``script()`` before or after the next calls of a function, which still runs."""

    def intercept(owner, name, *, before=(), after=()):
        function, first, last = getattr(owner, name), script(*before), script(*after)

        def intercepted(*args, **kwargs):
            first()
            returned = function(*args, **kwargs)
            last()
            return returned

        monkeypatch.setattr(owner, name, intercepted)

    return intercept


@pytest.fixture
def store(database):
    """The class of the database's ``DeliveryStore``, for ``intercept``."""
    return type(store_for())


@contextmanager
def locked_deliveries():
    """Lock all deliveries in another transaction during the block."""
    is_locked, has_ended = threading.Event(), threading.Event()

    def lock():
        with transaction.atomic():
            assert list(Delivery.objects.select_for_update())
            is_locked.set()
            wait_for(has_ended, "the block has ended")

    other = elsewhere(lock)
    wait_for(is_locked, "the deliveries are locked")
    try:
        yield
    finally:
        has_ended.set()
        other.result()


def in_seconds(seconds):
    return DatabaseNow() + timedelta(seconds=seconds)


def take_over():
    """Let the leases of the running calls end, and a keeper notice that."""
    Delivery.objects.filter(is_running=True).update(lease_expires_at=in_seconds(-1))
    assert store_for().take_over(Delivery.objects.all())


def lose_lease():
    """Give the leases to another worker."""
    assert Delivery.objects.exclude(lease_token=None).update(lease_token=uuid4())


def request_stop():
    assert store_for().request_stop(Delivery.objects.all())


def requeue():
    run("outbox_dead_letters", "--requeue", "--all")


def statuses():
    return [status for status, _ in outcomes()]


def stored_rows():
    return [list(model.objects.order_by("id").values()) for model in (OutboxMessage, Delivery)]


def sent(durable):
    """Empty the queue, and return ``ENVELOPE`` or ``MARKER`` for each such message in it."""
    ours = [each.decode()[1] for each in durable.shop.take()]
    return [kind for each in ours for kind in (ENVELOPE, MARKER) if kind in each]
