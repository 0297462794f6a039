"""The consumer tasks of queueapp.py. They get the events whose messages name them."""

from pathlib import Path

from celery import Task
from celery.exceptions import Ignore, Reject
from django.db import transaction

from django_outbox.contrib.celery import ConsumerMixin, ConsumerTask
from tests.testapp.models import LedgerEntry
from tests.transports import behaviour
from tests.transports.behaviour import act, misbehave, note


def add_tasks(app):
    """Register the tasks with this app only. Shared tasks would appear in the apps of other tests."""

    def add(name, handler, base=ConsumerTask, **options):
        app.task(name=name, base=base, shared=False, **options)(handler)

    add("ledger.book", act, max_attempts=3)
    once_more = {"max_retries": 1, "countdown": 0.1}
    add("ledger.autoretry", act, autoretry_for=(Exception,), retry_kwargs=once_more)
    add("ledger.own_retry", book_with_own_retry, bind=True, max_retries=2)
    add("ledger.picky", act, topics=["receipt.*"])
    add("ledger.fragile", book_unless_broken, bind=True, max_attempts=2)
    add("ledger.unprepared", book, Unprepared, max_attempts=2)
    add("ledger.clumsy", book, Clumsy, consumer_name="ledger.former", max_attempts=2)
    add("ledger.meddling", book, Meddling, max_attempts=2)
    add("ledger.atomic", book, Atomic)
    add("ledger.late", book, Late)
    add("bench.update", update_balance)


def book(message):
    note("handling", message)
    if message.attempt <= message.payload.get("failures", 0):
        raise ValueError(message.payload["name"])
    behaviour.book(message, 1)


def book_with_own_retry(self, message):
    note("handling", message)
    if self.request.retries < message.payload.get("until", 100):
        raise self.retry(countdown=0.1)
    behaviour.book(message, 1)


def book_unless_broken(self, message):
    """Fail as the payload says, for as long as the file that it names exists."""
    note("handling", message)
    if Path(message.payload["broken"]).exists():
        match message.payload["do"]:
            case "retry":
                raise self.retry(countdown=0)
            case "Reject":
                raise Reject("no", requeue=False)
            case other:
                misbehave(other, message.payload, message)
    behaviour.book(message, 1)


def update_balance(message):
    from tests.transports.consumers import update_one  # The import registers consumers.

    update_one(message)


class Unprepared(ConsumerTask):
    def before_start(self, task_id, args, kwargs):
        if Path(args[0].payload["broken"]).exists():
            raise LookupError


class Clumsy(ConsumerTask):
    """Its code around the handler raises or returns, wherever the payload says."""

    def __call__(self, message):
        where = message.payload["where"]
        self._stumble("before __call__", message)
        if where == "locked" and not self.request.retries:
            return None
        if where == "around the mixin":
            return self.run(message)
        if where == "ignored":
            raise Ignore
        result = super().__call__(message)
        self._stumble("after __call__", message)
        return result

    def before_start(self, task_id, args, kwargs):
        [message] = args
        self._stumble("before_start", message)
        if message.payload["where"] == "query":
            note("preparing", message)
            behaviour.wait_for_file(Path(message.payload["file"]))
            LedgerEntry.objects.exists()

    def on_success(self, retval, task_id, args, kwargs):
        self._stumble("later", args[0])

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        self._stumble("later", args[0])

    on_failure = on_retry

    def _stumble(self, where, message):
        is_early = where.startswith("before")
        if message.payload["where"] == where and not (is_early and self.request.retries):
            raise LookupError(message.payload["name"])


class Meddling(ConsumerTask):
    """Its ``__call__`` swallows the handler's error, or replaces it."""

    def __call__(self, message):
        try:
            return super().__call__(message)
        except ValueError:
            if message.payload["where"] == "replace":
                raise LookupError(message.payload["name"]) from None


class Atomic(ConsumerTask):
    """Its ``__call__`` opens a transaction, which fails once in the way that the payload says."""

    def __call__(self, message):
        how = "" if self.request.retries else message.payload["where"]
        try:
            with transaction.atomic():
                before = transaction.savepoint()
                result = super().__call__(message)
                transaction.set_rollback(how == "roll back")
                if how == "savepoint":
                    transaction.savepoint_rollback(before)
                if how in ("raise", "retry"):
                    raise LookupError(message.payload["name"])
        except LookupError as error:
            if how == "retry":
                raise self.retry(exc=error, countdown=0) from error
            raise
        return result


class FailsAfterwards(Task):
    def __call__(self, message):
        super().__call__(message)
        raise LookupError(message.payload["name"])


class Late(ConsumerMixin, FailsAfterwards):
    pass
