"""The Celery tasks of the worker processes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from celery import Task, shared_task
from celery.exceptions import Ignore, Reject
from django.db import transaction

from django_outbox import Message
from django_outbox.brokers.celery.events.format import from_celery
from django_outbox.contrib.celery import ConsumerMixin, ConsumerTask
from tests.testapp.models import LedgerEntry
from tests.transports import behaviour
from tests.transports.behaviour import act, misbehave, note
from tests.transports.consumers import update_one


@shared_task(base=ConsumerTask, bind=True, name="ledger.book", max_attempts=3)
def book(self: Any, message: Message) -> None:
    act(message)


@shared_task(
    base=ConsumerTask,
    bind=True,
    name="ledger.book_in_time",
    max_attempts=2,
    retry_on=OSError,  # A time limit is retried although this option does not name it.
    soft_time_limit=4,
    time_limit=5,
)
def book_in_time(self: Any, message: Message) -> None:
    act(message)


@shared_task(
    base=ConsumerTask,
    bind=True,
    name="ledger.autoretry",
    autoretry_for=(Exception,),
    retry_kwargs={"max_retries": 1, "countdown": 0.1},
)
def book_with_autoretry(self: Any, message: Message) -> None:
    act(message)


@shared_task(base=ConsumerTask, bind=True, name="ledger.own_retry", max_retries=2)
def book_with_own_retry(self: Any, message: Message) -> None:
    note("handling", message)
    if self.request.retries < message.payload.get("until", 100):
        raise self.retry(countdown=message.payload.get("countdown", 0.1))


@shared_task(base=ConsumerTask, bind=True, name="ledger.picky", topics=["receipt.*"])
def book_receipts_only(self: Any, message: Message) -> None:
    act(message)


@shared_task(base=ConsumerTask, bind=True, name="ledger.fragile", max_attempts=2)
def book_unless_broken(self: Any, message: Message) -> None:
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


class Unprepared(ConsumerTask):
    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        if Path(args[0]["data"]["broken"]).exists():
            raise LookupError


@shared_task(base=Unprepared, name="ledger.unprepared")
def book_when_prepared(message: Message) -> None:
    behaviour.book(message, 1)


@shared_task(name="ledger.plain", acks_late=True)
def plain() -> None:
    raise Reject("no", requeue=False)


@shared_task(base=ConsumerTask, bind=True, name="bench.update")
def update_balance(self: Any, message: Message) -> None:
    update_one(message)


class BookInvoice(ConsumerMixin, Task):  # type: ignore[misc, type-arg]
    """A task as a class, with an inbox name of its own."""

    name = "ledger.class"
    consumer_name = "invoices"

    def run(self, message: Message) -> None:
        act(message)


class Clumsy(ConsumerTask):
    """Its code around the handler raises or returns, wherever the payload says."""

    def __call__(self, event: Any) -> Any:
        self._stumble("before __call__", event)
        if event["data"]["where"] == "locked" and not self.request.retries:
            return None
        if event["data"]["where"] == "around the mixin":
            return self.run(from_celery(event, headers={}, task_id="", task=self.name, attempt=1))
        if event["data"]["where"] == "ignored":
            raise Ignore
        result = super().__call__(event)
        self._stumble("after __call__", event)
        return result

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        self._stumble("before_start", args[0])
        if args[0]["data"]["where"] == "query":
            LedgerEntry.objects.exists()

    def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
        self._stumble("later", args[0])

    def on_retry(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        self._stumble("later", args[0])

    on_failure = on_retry

    def _stumble(self, where: str, event: Any) -> None:
        is_early = where.startswith("before")
        if event["data"]["where"] == where and not (is_early and self.request.retries):
            raise LookupError(event["data"]["name"])


@shared_task(base=Clumsy, name="ledger.clumsy", consumer_name="ledger.former", max_attempts=2)
def book_clumsily(message: Message) -> None:
    note("handling", message)
    if message.attempt <= message.payload.get("failures", 0):
        raise ValueError
    behaviour.book(message, 1)


class Meddling(ConsumerTask):
    """Its ``__call__`` tries to change the outcome, in the way that the payload says."""

    def __call__(self, event: Any) -> Any:
        how = event["data"]["where"]
        try:
            return super().__call__(event)
        except Exception as error:
            if how == "retry":
                raise self.retry(exc=error, countdown=0, max_retries=9) from error
            return super().__call__(event) if how == "repeat" else None
        finally:
            if how == "finally":
                raise LookupError(event["data"]["name"])


@shared_task(base=Meddling, name="ledger.meddling", max_attempts=2)
def fail_despite_meddling(message: Message) -> None:
    note("handling", message)
    raise ValueError


class Atomic(ConsumerTask):
    """Its ``__call__`` opens a transaction, which fails once in the way that the payload says."""

    def __call__(self, event: Any) -> Any:
        how = "" if self.request.retries else event["data"]["where"]
        try:
            with transaction.atomic():
                before = transaction.savepoint()
                result = super().__call__(event)
                transaction.set_rollback(how == "roll back")
                if how == "savepoint":
                    transaction.savepoint_rollback(before)
                if how in ("raise", "retry"):
                    raise LookupError(event["data"]["name"])
        except LookupError as error:
            if how == "retry":
                raise self.retry(exc=error, countdown=0) from error
            raise
        return result


@shared_task(base=Atomic, name="ledger.atomic")
def book_in_a_transaction(message: Message) -> None:
    note("handling", message)
    behaviour.book(message, 1)


class FailsAfterwards(Task):  # type: ignore[type-arg]
    def __call__(self, message: Message) -> None:
        super().__call__(message)
        raise LookupError(message.payload["name"])


@shared_task(base=type("Late", (ConsumerMixin, FailsAfterwards), {}), name="ledger.late")
def book_before_the_base_fails(message: Message) -> None:
    behaviour.book(message, 1)
