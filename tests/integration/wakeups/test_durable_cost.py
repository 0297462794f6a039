"""What a durable call costs."""

import pytest
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.models import Delivery
from tests.support.databases import on_every_database
from tests.support.durable_shop import durable

__all__ = ["durable"]

pytestmark = pytest.mark.usefixtures("no_hurry")


def queries_of(durable, send):
    """Return the queries of the caller and of the worker, once both have filled their caches."""
    queries = []

    def note(execute, sql, *args):
        if not sql.startswith("BEGIN"):  # Only SQLite sends it through a cursor.
            queries.append(sql)
        return execute(sql, *args)

    for _ in range(3):
        queries.clear()
        with connection.execute_wrapper(note):
            with transaction.atomic():
                send()
            durable.work()
    return queries


@on_every_database
@pytest.mark.parametrize("options", [{}, {"acks_late": True}, {"atomic": True}], ids=str)
@pytest.mark.parametrize("count", [2, pytest.param(200, marks=pytest.mark.slow)])
def test_a_call_takes_at_most_two_queries_more_than_an_event(durable, count, options):
    durable.shop.task("ledger")(lambda message: None)
    tasks = [durable.task(f"shop.task{n}", **options)(lambda: None) for n in range(count)]
    event = queries_of(durable, lambda: enqueue("order.paid", {}))
    call = queries_of(durable, tasks[-1].delay)
    assert Delivery.objects.done().count() == 6
    assert len(call) <= len(event) + 2
