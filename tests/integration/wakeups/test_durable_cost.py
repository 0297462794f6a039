"""What a durable call costs."""

import pytest
from django.db import transaction
from django.db.backends.utils import CursorWrapper

from django_outbox.models import Delivery
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import durable

__all__ = ["durable"]

pytestmark = pytest.mark.usefixtures("no_hurry")


@pytest.fixture
def queries(monkeypatch):
    """The queries of every connection, because a worker has its own for the bookkeeping."""
    noted, execute = [], CursorWrapper.execute

    def note(cursor, sql, params=None):
        noted.append(sql)
        return execute(cursor, sql, params)

    monkeypatch.setattr(CursorWrapper, "execute", note)
    return noted


def cost_of(durable, task, queries):
    """Return the number of the caller's and the worker's queries, once both have filled their caches."""
    counts = []
    for _ in range(5):
        queries.clear()
        with transaction.atomic():
            task.delay()
        durable.work()
        counts.append(len(queries))
    return min(counts)


@on_postgresql
@pytest.mark.parametrize(
    ("options", "expected"), [({}, 3), ({"acks_late": True}, 3), ({"atomic": True}, 4)], ids=str
)
def test_a_call_is_stored_claimed_and_settled_with_one_query_each(
    durable, queries, options, expected
):
    task = durable.task("shop.task", **options)(lambda: None)
    assert cost_of(durable, task, queries) == expected, queries
    assert Delivery.objects.done().count() == 5


@on_every_database
def test_a_call_costs_the_same_among_200_tasks(durable, queries):
    alone = cost_of(durable, durable.task("shop.task")(lambda: None), queries)
    tasks = [durable.task(f"shop.task{n}")(lambda: None) for n in range(200)]
    assert cost_of(durable, tasks[-1], queries) == alone
    assert Delivery.objects.done().count() == 10
