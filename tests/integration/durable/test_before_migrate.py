"""A call that comes before ``migrate`` goes to the broker, so that ``migrate`` can run."""

from contextlib import contextmanager, nullcontext

import pytest
from celery.contrib.django.task import DjangoTask
from django.core.checks.registry import CheckRegistry
from django.db import connection, transaction

from django_outbox.encryption.models import KeyFingerprint
from django_outbox.exceptions import CallNotStored
from django_outbox.models import Delivery, Destination, OutboxMessage
from tests.support.databases import on_every_database
from tests.support.durable_shop import book, booked


@contextmanager
def without(model, column=None):
    table = model._meta.db_table
    hide, restore = f"{table} RENAME TO {table}_x", f"{table}_x RENAME TO {table}"
    if column:
        hide = f"{table} RENAME COLUMN {column} TO hidden"
        restore = f"{table} RENAME COLUMN hidden TO {column}"
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {hide}")
        try:
            yield
        finally:
            cursor.execute(f"ALTER TABLE {restore}")


def in_check(call, block=nullcontext):
    def check(**kwargs):
        with block():
            call()
            book(1)
        return []

    registry = CheckRegistry()
    registry.register(check)
    registry.run_checks()


@on_every_database
@pytest.mark.parametrize("missing", [[OutboxMessage], [OutboxMessage, "size"], [KeyFingerprint]])
def test_a_system_check_calls_a_task(durable, caplog, missing):
    task = durable.task("shop.ping", DjangoTask)(lambda: None)
    with without(*missing):
        for block in (nullcontext, transaction.atomic):
            in_check(task.delay, block)
            in_check(task.delay_on_commit, block)
    assert (durable.work(), booked()) == (["shop.ping"] * 4, [1] * 4)
    assert caplog.text.count("are not applied yet") == 1
    in_check(task.delay)
    assert OutboxMessage.objects.count() == 1


def test_a_system_check_calls_a_task_that_is_not_imported(durable):
    with without(Delivery), without(Destination):
        in_check(lambda: durable.app.send_task("shop.ping"), transaction.atomic)
    assert (durable.work(), booked()) == (["shop.ping"], [1])


@on_every_database
def test_other_code_bypasses_the_outbox_unless_that_breaks_a_promise(durable):
    with without(OutboxMessage):
        durable.task("shop.ping")(lambda: None).delay()
        with pytest.raises(CallNotStored, match="migrations"):
            durable.task("shop.book", atomic=True)(book).delay(1)
    assert durable.work() == ["shop.ping"]
