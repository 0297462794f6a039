"""``enqueue()`` locks the row of its aggregate, so that events have the order of the row's changes."""

from contextlib import contextmanager
from datetime import timedelta
from threading import Barrier
from uuid import uuid4

import pytest
from django.apps.registry import Apps
from django.db import DatabaseError, connection, connections, models, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from django.utils.functional import SimpleLazyObject

from django_outbox import Event, Replace, enqueue, enqueue_many
from django_outbox.models import OutboxMessage
from tests.support.databases import (
    on_databases,
    on_mysql,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.isolation import isolation
from tests.support.threads import PATIENCE, Worker
from tests.support.waiting import wait_for_a_waiting_connection
from tests.testapp.models import Balance, Invoice

__all__ = ["isolation"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


class Base(models.Model):
    class Meta:
        abstract = True
        app_label = "locks"
        apps = Apps()


class Order(Base):
    id = models.UUIDField(primary_key=True, default=uuid4, db_column="Key")


class ProxyOrder(Order):
    class Meta(Base.Meta):
        proxy = True


class RushOrder(Order):
    class Meta(Base.Meta):
        pass


class Line(Base):
    order = models.ForeignKey(Order, on_delete=models.DO_NOTHING)


class Total(Base):
    class Meta(Base.Meta):
        managed = False


@pytest.fixture
def orders(database):
    with connection.schema_editor() as editor:
        for model in (Order, RushOrder, Line):
            editor.create_model(model)
    yield
    with connection.schema_editor() as editor:
        for model in (Line, RushOrder, Order):
            editor.delete_model(model)


def is_locked(model, pk):
    def look():
        with transaction.atomic():
            return not list(model.objects.filter(pk=pk).select_for_update(skip_locked=True))

    return Worker(look).result()


def committed(work, *args, **options):
    with transaction.atomic():
        return work(*args, **options)


def one(aggregate, **options):
    return enqueue("a.b", {}, aggregate=aggregate, **options)


def many(*aggregates, **options):
    return enqueue_many(Event("a.b", {}, aggregate=each, **options) for each in aggregates)


def waiting(work, *args):
    worker = Worker(committed, work, *args)
    Worker(wait_for_a_waiting_connection).result()
    return worker


WAYS = {
    "one": one,
    "own id": lambda invoice: one(invoice, message_id=uuid4()),
    "past time": lambda invoice: one(invoice, available_at=timezone.now() - timedelta(days=1)),
    "key": lambda invoice: one(invoice, key=Replace("name")),
    "many": lambda invoice: many(invoice, Balance.objects.create(), ("pair", 1))[0],
}


@on_postgresql_and_mysql
@pytest.mark.parametrize("way", WAYS)
def test_an_event_gets_its_place_in_the_order_only_after_the_row_is_locked(way):
    invoice = Invoice.objects.create()
    with transaction.atomic():
        invoice.save()
        second = waiting(WAYS[way], invoice)
        first = one(invoice, key=Replace("name"))
    later = second.result()
    assert first.pk < later.pk
    assert first.available_at <= later.available_at == later.created_at
    assert OutboxMessage.objects.get(pk=later.pk).available_at == later.available_at


@on_postgresql_and_mysql
def test_a_transaction_that_enqueues_first_and_one_that_saves_first_keep_their_order():
    invoice = Invoice.objects.create()

    def save_first():
        Invoice.objects.update(number="second")
        return one(invoice)

    with transaction.atomic():
        first = one(invoice)
        second = waiting(save_first)
        Invoice.objects.update(number="first")
    assert first.pk < second.result().pk
    assert Invoice.objects.get().number == "second"


@on_postgresql
@pytest.mark.parametrize("isolation", ["repeatable read"], indirect=True)
def test_a_row_that_has_changed_since_the_snapshot_is_not_taken_for_a_duplicate(isolation):
    def enqueue_outdated():
        invoice = Invoice.objects.get()
        Worker(lambda: Invoice.objects.update(version=2)).result()
        one(invoice, message_id=uuid4(), on_conflict="ignore")

    Invoice.objects.create()
    with pytest.raises(DatabaseError, match="serialize"):
        committed(enqueue_outdated)


@on_postgresql
def test_an_event_for_debezium_is_published_at_the_time_of_its_lock(outbox_settings):
    outbox_settings(ROUTES=[("#", {"published_by": "debezium"})])
    invoice = Invoice.objects.create()
    committed(one, invoice)
    committed(many, invoice, invoice)
    rows = OutboxMessage.objects.filter(status="published", published_at=models.F("created_at"))
    assert rows.count() == 3


@on_databases("mongodb")
def test_on_mongodb_a_change_after_the_ids_were_taken_conflicts(database, monkeypatch):
    from django_outbox.mongodb import database as module

    row = committed_in(database, one, None)
    take_numbers = module.take_numbers

    def overtaken(*args):
        numbers = take_numbers(*args)
        Worker(lambda: OutboxMessage.objects.filter(pk=row.pk).update(size=1)).result()
        return numbers

    def enqueue_and_save():
        one(row)
        OutboxMessage.objects.filter(pk=row.pk).update(size=2)

    monkeypatch.setattr(module, "take_numbers", overtaken)
    with pytest.raises(DatabaseError, match=r"Write ?[Cc]onflict"):
        committed_in(database, enqueue_and_save)


def committed_in(database, work, *args):
    with database.atomic():
        return work(*args)


@on_postgresql
def test_it_stays_one_statement():
    invoice, balance = Invoice.objects.create(), Balance.objects.create()
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        delayed = one(invoice, delay=60)
        many(invoice, balance)
    assert len(queries) == 2
    assert delayed.available_at - delayed.created_at == timedelta(seconds=60)


@on_postgresql_and_mysql
@pytest.mark.parametrize("rows_per_statement", [1000, 1])
def test_many_rows_are_locked_in_the_order_of_their_keys(monkeypatch, rows_per_statement):
    monkeypatch.setattr("django_outbox.producer.enqueuing.ROWS_PER_STATEMENT", rows_per_statement)
    low, middle, high = (Invoice.objects.create() for _ in range(3))
    low.save()  # PostgreSQL now stores this row last.
    with transaction.atomic():
        middle.save()
        worker = waiting(many, high, middle, low)
        assert is_locked(Invoice, low.pk)
        assert not is_locked(Invoice, high.pk)
    assert [int(each.aggregate_id) for each in worker.result()] == [high.pk, middle.pk, low.pk]


@on_postgresql_and_mysql
def test_a_pair_and_an_unordered_topic_lock_nothing(outbox_settings):
    outbox_settings(ROUTES=[("viewed.#", {"ordering": "none"}), ("#", {})])
    invoice = Invoice.objects.create()
    with transaction.atomic():
        one(("testapp.invoice", invoice.pk))
        enqueue("viewed.invoice", {}, aggregate=invoice)
        assert not is_locked(Invoice, invoice.pk)


@on_postgresql_and_mysql
def test_a_row_of_another_database_is_not_locked():
    invoice = Invoice.objects.create()
    invoice._state.db = "sqlite"
    with transaction.atomic():
        one(invoice, using="default")
        assert not is_locked(Invoice, invoice.pk)


@on_postgresql_and_mysql
@pytest.mark.usefixtures("orders")
def test_any_instance_locks_the_row_that_save_writes_first():
    pk = RushOrder.objects.create().pk
    for instance in (
        RushOrder.objects.get(),
        ProxyOrder.objects.get(),
        Order(pk=str(pk)),
        SimpleLazyObject(Order.objects.get),
    ):
        for way in (one, lambda each: many(each, Order())):
            with transaction.atomic():
                way(instance)
                assert is_locked(Order, pk)


@pytest.mark.usefixtures("orders")
def test_every_instance_of_one_row_is_the_same_aggregate():
    pk = uuid4()
    created = RushOrder.objects.create(id=pk.hex.upper())
    with transaction.atomic():
        rows = [one(each) for each in (created, Order.objects.get(), ProxyOrder.objects.get())]
    assert {(row.aggregate_type, row.aggregate_id) for row in rows} == {("locks.order", str(pk))}


@on_postgresql_and_mysql
def test_an_aggregate_without_a_row_or_a_table_is_accepted():
    deleted = Invoice.objects.create()
    Invoice.objects.all().delete()
    for aggregate in (deleted, Invoice(pk=10**6), Total(pk=1)):
        committed(one, aggregate)
        committed(many, aggregate, aggregate)
    assert OutboxMessage.objects.count() == 9


def insert_with_sql(order):
    with connection.cursor() as cursor:
        key = Order._meta.pk.get_db_prep_value(order.pk, connection)
        cursor.execute("/* a */ insert into locks_line(order_id) values (%s)", [key])


REFERRING = {
    "create": lambda order: Line.objects.create(order=order),
    "bulk": lambda order: Line.objects.bulk_create([Line(order=order)]),
    "sql": insert_with_sql,
}


@on_postgresql_and_mysql
@pytest.mark.usefixtures("orders")
def test_transactions_that_add_rows_which_refer_to_the_aggregates_do_not_deadlock():
    first, second = Order.objects.create(), Order.objects.create()
    barrier = Barrier(2, timeout=PATIENCE)

    def add_lines(refer, announce):
        refer(first)
        refer(second)
        barrier.wait()
        announce()

    for refer in REFERRING.values():
        for announce in (lambda: one(first), lambda: many(first, second)):
            for worker in [Worker(committed, add_lines, refer, announce) for _ in range(2)]:
                worker.result()
    assert OutboxMessage.objects.count() == 6 * len(REFERRING)


@on_mysql
@pytest.mark.usefixtures("orders")
def test_transactions_that_move_rows_to_the_aggregate_do_not_deadlock():
    source, target = Order.objects.create(), Order.objects.create()
    barrier = Barrier(2, timeout=PATIENCE)

    def move(line):
        line.order = target
        line.save()
        barrier.wait()
        one(target)

    lines = [Line.objects.create(order=source) for _ in range(2)]
    for worker in [Worker(committed, move, line) for line in lines]:
        worker.result()
    assert OutboxMessage.objects.count() == 2


@on_mysql
@pytest.mark.usefixtures("orders")
def test_a_transaction_that_has_written_no_foreign_key_waits_for_the_exclusive_lock():
    order = Order.objects.create()

    def write():
        Line.objects.create(order=order)
        committed(Line.objects.create, order=order)
        ready.wait()
        ready.wait()
        with transaction.atomic():
            Invoice.objects.create()
            return one(order)

    ready = Barrier(2, timeout=PATIENCE)
    writer = Worker(write)
    ready.wait()
    with transaction.atomic():
        Line.objects.create(order=order)
        ready.wait()
        Worker(wait_for_a_waiting_connection).result()
        first = one(order)
    assert first.pk < writer.result().pk


@on_postgresql
@pytest.mark.usefixtures("orders")
def test_on_postgresql_the_lock_does_not_block_foreign_keys():
    order = Order.objects.create()
    with transaction.atomic():
        one(order)
        Worker(lambda: Line.objects.create(order=order)).result()
    assert Line.objects.count() == 1


@on_mysql
@pytest.mark.usefixtures("orders")
@pytest.mark.parametrize("isolation", ["repeatable read"], indirect=True)
def test_an_unsaved_aggregate_blocks_no_inserts(isolation):
    with transaction.atomic():
        one(Order())
        Worker(Order.objects.create).result()
    assert Order.objects.count() == 1


@contextmanager
def sql(create, drop):
    with connection.cursor() as cursor:
        cursor.execute(create)
        try:
            yield
        finally:
            cursor.execute(drop)


@on_postgresql_and_mysql
def test_an_aggregate_on_a_view_is_accepted():
    Invoice.objects.create(version=1)
    view = "CREATE VIEW locks_total AS SELECT version AS id FROM testapp_invoice GROUP BY version"
    with sql(view, "DROP VIEW locks_total"):
        committed(one, Total.objects.get())
    assert OutboxMessage.objects.count() == 1


class Legacy(Base):
    id = models.UUIDField(primary_key=True)

    class Meta(Base.Meta):
        managed = False


@on_postgresql_and_mysql
@pytest.mark.parametrize("other", ["", ", number integer PRIMARY KEY DEFAULT 1"])
def test_a_unique_text_column_of_a_legacy_table_is_locked(other):
    def is_free():
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT * FROM locks_legacy FOR UPDATE SKIP LOCKED")
            return bool(cursor.fetchall())

    table = f"CREATE TABLE locks_legacy (id varchar(40) UNIQUE{other})"
    with sql(table, "DROP TABLE locks_legacy"):
        legacy = Legacy.objects.create(id=uuid4())
        for way in (one, lambda each: many(each, Legacy(id=uuid4()))):
            with transaction.atomic():
                way(legacy)
                assert not Worker(is_free).result()


@on_postgresql
def test_an_aggregate_whose_table_may_not_be_updated_is_accepted(database, monkeypatch):
    monkeypatch.setattr(database, "_lock_conditions", {})
    invoice = Invoice.objects.create()
    role = f"appender_{uuid4().hex}"
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"CREATE ROLE {role}")
        cursor.execute(f"GRANT SELECT, INSERT ON ALL TABLES IN SCHEMA public TO {role}")
        cursor.execute(f"SET LOCAL ROLE {role}")
        assert one(invoice).aggregate_id == str(invoice.pk)
        transaction.set_rollback(True)


@on_postgresql
def test_the_lock_works_with_parameters_that_the_server_binds():
    invoice = Invoice.objects.create()
    settings = connections.settings["default"]
    options = {**settings["OPTIONS"], "server_side_binding": True}
    connection.close()
    del connections["default"]
    connections.settings["default"] = {**settings, "OPTIONS": options}
    for way in WAYS.values():
        with transaction.atomic():
            way(invoice)
            assert is_locked(Invoice, invoice.pk)
