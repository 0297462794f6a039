"""An operator stops a task or a consumer that a real worker is running."""

import threading
import time
from contextlib import contextmanager
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_outbox import Cancellation, cancel
from django_outbox.consumers import consumer
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries import leases
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.django_tasks import non_atomic
from django_outbox.exceptions import StopRefused
from django_outbox.models import AuditEntry, Delivery, OutboxMessage
from django_outbox.operations.messages import changes
from django_outbox.operations.stopping import StopOutcome, stop
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import (
    on_every_database,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.deliveries import SETTINGS, book, booked, consume, running, send, states
from tests.support.stories import page_of, story
from tests.support.tasks import task
from tests.support.threads import PATIENCE, wait_until
from tests.testapp.models import LedgerEntry

from .tasks import FAILED, SUCCESSFUL

__all__ = ["browse"]

pytestmark = pytest.mark.slow


begun, released = threading.Semaphore(0), threading.Event()


def work():
    begun.release()
    while not released.is_set():
        time.sleep(0.01)


@task
def export(number):
    LedgerEntry.objects.create(account="ledger", amount=number)
    work()


@task
@non_atomic
def export_in_parts(number):
    export.func(number)


@task
def query():
    begun.release()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(%s)", [10 * PATIENCE])


@pytest.fixture(autouse=True)
def transport(project, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(leases, "_QUERY_INTERVAL", 0.01)
    released.clear()
    store_consumers()


@contextmanager
def working(*arguments, handlers=1):
    with running("--relay", *arguments):
        try:
            assert all(begun.acquire(timeout=PATIENCE) for _ in range(handlers))
            yield
        finally:
            released.set()
    while begun.acquire(blocking=False):
        pass


def stopped(message_id, **options):
    return stop(message_id, by="ada", reason="a mistake", **{"timeout": PATIENCE, **options})


def as_killed():
    """Leave the deliveries as a worker does that is killed in their handlers."""
    Relay().run_once()
    now = DatabaseNow()
    Delivery.objects.update(is_running=True, started_at=now, attempts=1, lease_token=uuid4())
    Delivery.objects.update(lease_expires_at=now + timedelta(hours=1))


@on_postgresql_and_mysql
def test_a_stopped_task_is_rolled_back_and_its_neighbour_loses_nothing(caplog):
    mistake, other = export.enqueue(1), export.enqueue(2)
    with working("--concurrency", "2", handlers=2):
        assert cancel(mistake.id) is not Cancellation.CANCELLED
        assert stopped(mistake.id) is StopOutcome.ROLLED_BACK
    consume()
    mistake.refresh(), other.refresh()
    assert (mistake.status, other.status) == (FAILED, SUCCESSFUL)
    assert "in work" in mistake.errors[0].traceback
    assert states("django-tasks") == [("discarded", 1), ("done", 1)]
    assert booked() == [2]
    entry = AuditEntry.objects.get()
    assert (entry.action, entry.actor, entry.count) == ("deliveries.stop", "ada", 1)
    assert "rolled back" in entry.details
    assert not [
        each for each in caplog.records if each.levelname == "ERROR" and "outbox" in each.name
    ]


@on_every_database
def test_a_task_without_a_transaction_may_be_partly_done():
    result = export_in_parts.enqueue(1)
    with working():
        assert stopped(result.id) is StopOutcome.PARTLY_DONE
    consume()
    result.refresh()
    assert (result.status, booked()) == (FAILED, [1])


@on_postgresql
def test_the_command_cancels_a_running_query():
    result, output = query.enqueue(), StringIO()
    with working():
        call_command("outbox_stop", result.id, "--timeout", f"{PATIENCE}s", stdout=output)
    assert "rolled back" in output.getvalue()


@on_postgresql
def test_a_task_that_is_faster_than_the_interruption_has_finished(monkeypatch):
    monkeypatch.setattr(leases, "_check", lambda alias, kept: None)
    result = export.enqueue(1)
    with working(), transaction.atomic():
        assert stopped(result.id) is StopOutcome.REQUESTED
        released.set()
    assert (stopped(result.id), booked()) == (StopOutcome.FINISHED, [1])


@on_postgresql
@pytest.mark.parametrize("aggregate", [None, "17"])
def test_only_the_chosen_message_of_a_batch_is_stopped(monkeypatch, aggregate):
    monkeypatch.setattr(Pace, "rows", 10)

    @consumer("order.#", name="ledger", batch=10)
    def book_all(messages):
        for each in messages:
            book(each)
        if any(each.payload["n"] == 2 for each in messages):
            work()

    store_consumers()
    sent = send(1, 2, 3, aggregate=aggregate)
    with working():
        assert stopped(sent[1].message_id) is StopOutcome.ROLLED_BACK
        wait_until(lambda: booked() == [1, 3], "the other messages")
    assert states() == [("done", 1), ("discarded", 1), ("done", 1)]


@on_every_database
def test_a_stopped_task_does_not_run_again_after_its_worker_was_killed():
    released.set()
    result = export.enqueue(1)
    as_killed()
    with pytest.raises(CommandError) as raised:
        call_command("outbox_stop", result.id, "--timeout", "0s")
    assert raised.value.returncode == 3
    Delivery.objects.update(lease_expires_at=DatabaseNow())
    consume()
    assert story(OutboxMessage.objects.get())["consumer django-tasks"] == "stopped"
    assert (stopped(result.id), booked()) == (StopOutcome.ROLLED_BACK, [])
    changes.REPLAY.apply(OutboxMessage.objects.all())
    consume()
    assert booked() == [], "only a replay that names the consumer undoes a stop"
    call_command("outbox_replay", "--consumer", "django-tasks", "--id", result.id)
    consume()
    assert begun.acquire(blocking=False)
    assert booked() == [1]


def test_the_consumer_must_be_clear():
    for name in ("ledger", "search"):
        consumer("order.#", name=name)(lambda message, name=name: book(message, name))
    store_consumers()
    [message] = send(1)
    for wrong, why in (("17", "UUID"), (uuid4(), "no message"), (message.message_id, "cancel")):
        with pytest.raises(StopRefused, match=why):
            stopped(wrong)
    Relay().run_once()
    for name in (None, "other"):
        with pytest.raises(StopRefused, match="ledger, search"):
            stopped(message.message_id, consumer=name)
    assert stopped(message.message_id, consumer="ledger") is StopOutcome.NOT_STARTED
    consume()
    assert (booked(), booked("search")) == ([], [1])


def test_stopping_in_the_admin_needs_its_permission_and_a_reason(browse):
    export.enqueue(1)
    as_killed()
    message, url = OutboxMessage.objects.get(), f"{LIST}stop/{Delivery.objects.get().pk}/"
    other, allowed = browse("view", "discard"), browse("view", "stop")
    assert url not in page_of(message, other)
    assert other.post(url, {"reason": "a mistake"}).status_code == 403
    assert url in page_of(message, allowed)
    assert allowed.get(f"{LIST}stop/{10**30}/").status_code == 404
    assert allowed.post(url).context["form"].errors
    assert Delivery.objects.get().stop_requested_at is None
    Delivery.objects.update(lease_expires_at=DatabaseNow())
    assert "rolled back" in allowed.post(url, {"reason": "a mistake"}, follow=True).content.decode()
    assert AuditEntry.objects.get().reason == "a mistake"
    assert "a mistake" in LogEntry.objects.get().change_message
