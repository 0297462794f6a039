"""A worker logs what makes a handler run again without a failed attempt."""

from datetime import timedelta
from itertools import count
from threading import Barrier

import pytest
from django.db import connection
from django.db.models import F

from django_outbox.consumers import Consumer, Processed, consumer, process_once
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import connection_cache
from django_outbox.databases.connecting import copy_of
from django_outbox.models import Delivery
from tests.support.databases import on_postgresql, on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS, book, consume, send, states
from tests.support.limits import claim, publish
from tests.support.messages import received
from tests.support.ports import free_port
from tests.support.threads import PATIENCE, elsewhere, wait_until
from tests.testapp.models import LedgerEntry


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield


def logged(caplog, event):
    return [each for each in caplog.records if getattr(each, "event", "") == event]


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_deadlock_of_two_handlers_is_logged(caplog):
    rows = [LedgerEntry.objects.create(account=name, amount=0).pk for name in "ab"]
    both_have_one, calls = Barrier(2), count()

    def run(first, second):
        def add(message):
            LedgerEntry.objects.filter(pk=first).update(amount=F("amount") + 1)
            if next(calls) < 2:
                both_have_one.wait(PATIENCE)
            LedgerEntry.objects.filter(pk=second).update(amount=F("amount") + 1)

        return elsewhere(lambda: process_once(f"first {first}", received(), add))

    assert [each.result() for each in [run(*rows), run(*rows[::-1])]] == [Processed.HANDLED] * 2
    record, *_ = logged(caplog, "transaction_conflict")
    assert (record.levelname, record.reason) == ("WARNING", "a deadlock")


@on_postgresql
@pytest.mark.parametrize(
    ("error", "reason"),
    [
        ("serialization_failure", "a serialization failure"),
        ("lock_not_available", "a lock timeout"),
    ],
)
def test_other_conflicts_are_logged_too(caplog, error, reason):
    calls = count()

    def handler(message):
        if not next(calls):
            with connection.cursor() as cursor:
                cursor.execute(f"DO $$ BEGIN RAISE {error}; END $$")

    process_once(Consumer(name="ledger", handler=handler), received())
    assert [each.reason for each in logged(caplog, "transaction_conflict")] == [reason]


@on_postgresql_and_mysql
def test_a_lease_that_cannot_be_renewed_is_logged(caplog, monkeypatch, outbox_settings):
    def refused(original):
        own = copy_of(original)
        own.settings_dict |= {"HOST": "127.0.0.1", "PORT": port}
        return own

    @consumer("order.*", name="ledger", mode="seen")
    def ledger(message):
        wait_until(lambda: logged(caplog, "lease_not_renewed"), "the renewal has failed")

    port = free_port()
    outbox_settings(LEASE=2, CONFIRM_TIMEOUT=0.2)
    monkeypatch.setattr(connection_cache, "_pools", {})
    monkeypatch.setattr(connection_cache, "copy_of", refused)
    send(1)
    consume()
    assert [each.consumer for each in logged(caplog, "lease_not_renewed")] == ["ledger"]
    assert states() == [("done", 1)]


def test_the_worker_that_takes_a_started_message_over_says_so(caplog):
    consumer("order.*", name="ledger")(book)
    [message] = send(1)
    publish(), claim()
    expired = F("lease_expires_at") - timedelta(hours=1)
    Delivery.objects.update(is_running=True, lease_expires_at=expired, available_at=expired)
    consume()
    [record] = logged(caplog, "attempt_interrupted")
    assert record.message_id == str(message.message_id)
