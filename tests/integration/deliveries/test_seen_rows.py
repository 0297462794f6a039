"""The row in which a reader records the senders' numbers."""

from django.db import connections
from django.test.utils import CaptureQueriesContext

from django_outbox.databases import outbox_alias
from django_outbox.deliveries.gaps import SeenRow, row_name, rows_with_gaps
from django_outbox.messages.counts import Run
from django_outbox.models import WakeUpCount
from tests.support.counts import NOW, missing, send
from tests.support.databases import on_every_database

pytestmark = on_every_database


def new_row(queue="orders", tenant=None):
    return SeenRow(outbox_alias(), row_name(queue, tenant))


def record(row, batch):
    """Return how many messages are missing afterwards."""
    return missing(row.write(lambda seen: seen.add(batch, NOW)))


def test_a_batch_costs_one_query(database):
    row = new_row()
    runs = [Run(), Run()]
    record(row, send(runs[0]))
    with CaptureQueriesContext(connections[outbox_alias()]) as queries:
        assert record(row, send(runs[0], 50) + send(runs[1], 50, at=NOW + 1)) == 0
    assert len(queries) == 1


def test_a_reader_notices_that_its_database_has_gone_back(database):
    row = new_row()
    run = Run()
    record(row, send(run))
    stored = WakeUpCount.objects.filter(job=row_name("orders"))
    backup = stored.values().get()
    record(row, send(run, 4))
    stored.update(**backup)
    assert record(row, send(run)) == 4


def test_two_readers_keep_each_others_numbers(database):
    run = Run()
    for row in [new_row(), new_row()] * 3:
        assert record(row, send(run)) == 0


def test_the_rows_of_a_queue_are_found_whatever_the_names_are(database):
    queues = ["orders", "orders eu", "Orders", "ord_rs", "é" * 120]
    for queue in queues:
        for tenant in (None, "eu", "ü" * 200):
            run = Run()
            first, _, last = send(run), send(run), send(run)
            record(new_row(queue, tenant), first + last)
    for queue in queues:
        assert len(rows_with_gaps(queue, outbox_alias())) == 3
