"""A call that worked in Celery neither raises nor vanishes when its task becomes durable."""

import asyncio
import gc
import os
import threading
from contextlib import closing, contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import signals
from celery.beat import Scheduler, Service
from celery.contrib.django.task import DjangoTask
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.signals import connection_created
from kombu import Queue
from kombu.common import Broadcast

from django_outbox import Unique, enqueue
from django_outbox.contrib.celery import OutboxTask, send_through_outbox, send_with_key
from django_outbox.databases import connection_cache
from django_outbox.databases.compat import commit_callbacks
from django_outbox.databases.connecting import may_have_ended
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.durable import beat
from django_outbox.durable.calls import side_connection
from django_outbox.encryption.keys import fingerprints
from django_outbox.exceptions import (
    CallNotStored,
    ImproperlyConfiguredOutbox,
    MessageTooLarge,
    RejectMessage,
)
from django_outbox.models import Delivery, Destination, OutboxMessage
from tests.support.celery_apps import no_app_stays
from tests.support.databases import (
    on_every_database,
    on_mysql,
    on_postgresql,
    on_postgresql_and_mysql,
    on_sqlite,
)
from tests.support.durable_shop import book, booked, outcomes
from tests.support.tenants import OWN_TABLES, tenant
from tests.support.threads import wait_until

__all__ = ["no_app_stays"]

pytestmark = pytest.mark.slow


MIB = 1024 * 1024


@pytest.fixture
def task(durable):
    return durable.task("shop.book", base=DjangoTask)(book)


@pytest.fixture
def measure(durable):
    return durable.task("shop.measure")(lambda value: book(len(value)))


@pytest.fixture
def no_earlier_rollback():
    """A traceback from an earlier test can delay that test's warning until it is collected."""
    gc.collect()


def events(caplog, name):
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == name]


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def from_async(function, *args):
    async def view():
        return function(*args)

    return asyncio.run(view())


@contextmanager
def marked_for_rollback():
    with transaction.atomic():
        book(99)
        transaction.set_rollback(True)
        yield


@contextmanager
def aborted():
    """Django does not notice the error of a raw query. Only PostgreSQL then ends the transaction."""
    with transaction.atomic():
        with suppress(DatabaseError):
            execute("SELECT * FROM missing_table")
        transaction.set_rollback(connection.vendor != "postgresql")
        yield


@contextmanager
def read_only():
    is_sqlite = connection.vendor == "sqlite"
    with transaction.atomic():
        execute("PRAGMA query_only = ON" if is_sqlite else "SET TRANSACTION READ ONLY")
        try:
            yield
        finally:
            execute("PRAGMA query_only = OFF" if is_sqlite else "SELECT 1")


# Large calls.


@on_every_database
def test_eight_mebibytes_are_stored_encrypted_and_more_are_refused(durable, measure):
    durable.app.conf.accept_content = ["json", "pickle"]
    measure.apply_async([os.urandom(8 * MIB - 200)], serializer="pickle")
    with pytest.raises(MessageTooLarge, match="8,388,608"):
        measure.delay("x" * 8 * MIB)
    assert durable.work() == []
    assert booked() == [8 * MIB - 200]


def test_the_projects_own_limit_applies_to_celerys_message(durable, measure, outbox_settings):
    outbox_settings(MAX_MESSAGE_BYTES=MIB)
    measure.delay("x" * (MIB - 200))
    with pytest.raises(MessageTooLarge):
        measure.delay("x" * MIB)


@on_mysql
def test_a_call_above_the_servers_limit_is_refused(durable, measure, outbox_settings):
    outbox_settings(MAX_MESSAGE_BYTES=2000 * MIB)
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT @@max_allowed_packet")
        with pytest.raises(CallNotStored, match="max_allowed_packet"):
            measure.delay("x" * int(cursor.fetchone()[0] * 0.6))
        book(1)
    assert (durable.work(), booked()) == ([], [1])


@on_mysql
def test_an_atomic_step_whose_value_the_server_cannot_store_says_so(durable, measure):
    @durable.task("shop.render", atomic=True)
    def render():
        book(1)
        with connection.cursor() as cursor:
            cursor.execute("SELECT @@max_allowed_packet")
            return "x" * int(cursor.fetchone()[0] * 0.6)

    (render.s() | measure.s()).delay()
    assert (durable.work(), booked()) == ([], [])
    assert "MessageTooLarge" in Delivery.objects.get(status="dead", attempts=1).last_error


def test_a_retry_and_next_steps_are_stored_whatever_their_size(durable, measure, outbox_settings):
    outbox_settings(MAX_MESSAGE_BYTES=10_000)

    @durable.task("shop.grow", bind=True)
    def grow(self, text):
        if not text:
            raise self.retry(args=["x" * 20_000], countdown=0)
        return text

    (grow.s("") | grow.s() | measure.s()).delay()
    assert durable.work() == durable.later() == []
    assert booked() == [20_000]


# Transactions that cannot store a call.


@on_every_database
@pytest.mark.parametrize("unusable", [marked_for_rollback, aborted, read_only])
def test_a_call_in_an_unusable_transaction_runs(durable, task, unusable):
    with unusable():
        task.delay(1)
        task.delay(2)
    expected = (["shop.book"] * 2, []) if connection.vendor == "sqlite" else ([], [1, 2])
    assert (durable.work(), booked()) == expected


@on_postgresql_and_mysql
def test_a_call_runs_after_its_transaction_has_lost_the_connection(durable, task):
    is_mysql = connection.vendor == "mysql"
    with transaction.atomic():
        with suppress(DatabaseError):
            execute(
                "KILL CONNECTION_ID()"
                if is_mysql
                else "SELECT pg_terminate_backend(pg_backend_pid())"
            )
        task.delay(1)
        task.delay_on_commit(2)
        transaction.set_rollback(True)
    assert (durable.work(), booked()) == ([], [1])


@on_every_database
@pytest.mark.parametrize("block", [marked_for_rollback, aborted, read_only, transaction.atomic])
def test_a_call_can_be_revoked_in_any_transaction(durable, task, block, caplog):
    result = task.delay(1)
    with block():
        result.revoke()
    is_possible = connection.vendor != "sqlite" or block is transaction.atomic
    assert bool(OutboxMessage.objects.get().revoked_at) == is_possible
    assert len(events(caplog, "revoke_failed")) == (not is_possible)


def test_an_eager_app_revokes_without_a_query(durable, task, django_assert_num_queries):
    durable.app.conf.task_always_eager = True
    with django_assert_num_queries(0):
        durable.app.control.revoke("any")


@on_postgresql
def test_delay_on_commit_without_a_transaction_needs_no_database(durable, task, monkeypatch):
    connection.close()
    with monkeypatch.context() as patched:
        patched.setitem(connection.settings_dict, "NAME", "missing_database")
        task.delay_on_commit(1)
    assert durable.work() == ["shop.book"]


@on_postgresql
def test_a_read_only_transaction_keeps_its_changes_and_stays_read_only(durable, task):
    with transaction.atomic():
        book(1)
        execute("SET TRANSACTION READ ONLY")
        send_with_key(task.s(2), Unique("once"))
        with pytest.raises(DatabaseError, match="read-only"), transaction.atomic():
            book(3)
    durable.work()
    assert booked() == [1, 2]


@on_postgresql_and_mysql
@pytest.mark.parametrize("method", ["delay", "delay_on_commit"])
@pytest.mark.parametrize("is_first_use", [True, False])
def test_a_read_only_call_runs_if_its_key_must_be_verified(durable, task, method, is_first_use):
    task.delay(1)
    assert fingerprints._verified
    fingerprints._verified.update({use: at - 3600 for use, at in fingerprints._verified.items()})
    if is_first_use:
        fingerprints._verified.clear()
    with read_only():
        getattr(task, method)(2)
    assert (durable.work(), booked()) == ([], [1, 2])


@on_postgresql
def test_a_name_is_looked_up_beside_a_failed_transaction(durable, task):
    store_consumers()
    durable.app.tasks.unregister("shop.book")
    with marked_for_rollback():
        durable.app.send_task("shop.book", [1])
    assert OutboxMessage.objects.count() == 1


@on_postgresql_and_mysql
def test_a_call_does_not_wait_forever_for_its_callers_lock(durable, task, caplog):
    earlier, other = task.delay(0), task.delay(0)
    with transaction.atomic():
        earlier.revoke()
        from_async(durable.app.control.revoke, [earlier.id, other.id])
        assert OutboxMessage.objects.get(correlation_id=other.id).revoked_at
        send_with_key(task.s(1), Unique("once"))
        transaction.set_rollback(True)
        earlier.revoke()
        assert events(caplog, "revoke_failed")
        with pytest.raises(CallNotStored, match="its key"):
            send_with_key(task.s(2), Unique("once"))


@on_mysql
def test_a_failed_write_beside_the_caller_keeps_its_error_and_leaves_no_timeout(database):
    def fail():
        transaction.set_rollback(True)  # As Django does if one of its own writes fails.
        raise KeyError

    with pytest.raises(KeyError), database.atomic(), database.waiting_at_most(1):
        fail()
    with database.connection.cursor() as cursor:
        cursor.execute("SELECT @@innodb_lock_wait_timeout = @@GLOBAL.innodb_lock_wait_timeout")
        assert cursor.fetchone() == (1,)


@on_every_database
def test_delay_on_commit_runs_only_after_a_commit(no_earlier_rollback, durable, task, caplog):
    for failed in (marked_for_rollback, aborted):
        with failed():
            task.delay_on_commit(1)
    for block in (read_only, transaction.atomic):
        with suppress(KeyError), block():
            task.apply_async_on_commit([2])
            raise KeyError
    with read_only():
        task.delay_on_commit(3)
    assert (durable.work(), booked(), events(caplog, "task_rolled_back")) == ([], [3], [])


def test_a_call_without_a_single_queue_is_sent_only_after_a_commit(durable, task):
    queue = durable.shop.queue + "x" * 100
    for rolls_back in (True, False):
        with transaction.atomic():
            task.apply_async_on_commit([1], queue=queue)
            assert durable.shop.take(queue) == []
            transaction.set_rollback(rolls_back)
    durable.work()
    assert len(durable.shop.take(queue)) == 1


@on_postgresql
@pytest.mark.parametrize("caller", ["consumer", "atomic task", "direct call"])
def test_the_call_of_a_handler_never_survives_a_rollback(durable, task, caller):
    def handle(message):
        with marked_for_rollback():
            task.delay(1)
        book(2)

    if caller == "consumer":
        durable.shop.task()(handle)
        with transaction.atomic():
            enqueue("order.paid", {})
    else:
        atomic = durable.task("shop.atomic", atomic=True)(handle)
        (atomic if caller == "direct call" else atomic.delay)(None)
    assert (durable.work(), booked()) == ([], [2])


@on_sqlite
@pytest.mark.parametrize(
    "promise", ["atomic", "max_concurrency", "max_rate", "key", "order", "SEAL"]
)
def test_a_bypass_that_would_break_a_promise_is_refused(durable, promise):
    durable.configure(DURABLE=["#"], SEAL=promise == "SEAL")
    options = {"atomic": True, "max_concurrency": 1, "max_rate": "1/s"}
    call = durable.task("shop.book", **{promise: options.get(promise)})(book).s(1)
    if promise == "order":
        call.set(headers={"outbox-order-key": "7"})
    with marked_for_rollback(), pytest.raises(CallNotStored, match=promise):
        send_with_key(call, Unique("once")) if promise == "key" else call.delay()
    assert (durable.work(), booked()) == ([], [])


@on_sqlite
def test_a_call_in_a_tenants_own_outbox_is_not_sent_without_its_tenant(durable, task, settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    with tenant("acme"), marked_for_rollback():
        with pytest.raises(CallNotStored, match="its tenant"):
            task.delay(1)
        task.apply_async([2], headers={"_schema_name": "acme"})
    assert [each.decode()[0] for each in durable.shop.take()] == [[2]]


@on_postgresql
def test_a_promise_also_holds_for_a_broadcast_and_during_an_outage(durable, task, monkeypatch):
    durable.app.conf.task_queues = [Queue(durable.shop.queue), Broadcast("everybody")]
    durable.configure(DURABLE=["#"], SEAL=True)
    with pytest.raises(CallNotStored, match="broadcast"):
        task.apply_async([1], queue="everybody")
    connection.close()
    with monkeypatch.context() as patched:
        patched.setitem(connection.settings_dict, "NAME", "missing_database")
        with pytest.raises(CallNotStored, match="unreachable"):
            task.delay(2)
    assert durable.work() == []


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_task_whose_call_is_rolled_back_is_named_once(
    no_earlier_rollback, durable, task, caplog, is_nested
):
    audit = durable.task("shop.audit")(book)
    with suppress(ZeroDivisionError), transaction.atomic():  # It commits before it raises.
        transaction.on_commit(lambda: 1 / 0)
        task.delay(1)
    for _ in range(2):
        with transaction.atomic(), suppress(KeyError), transaction.atomic(savepoint=is_nested):
            audit.delay(2)
            raise KeyError
    [line] = events(caplog, "task_rolled_back")
    assert "'shop.audit'" in line
    assert "EXCLUDE" in line


def test_a_rolled_back_call_is_named_although_an_earlier_one_commits(
    no_earlier_rollback, durable, task, measure, caplog
):
    with transaction.atomic():
        task.delay(1)
        with suppress(KeyError), transaction.atomic():
            task.delay(2)
            measure.delay("abc")
            raise KeyError
    assert len(events(caplog, "task_rolled_back")) == 2


@on_postgresql
def test_each_further_call_costs_one_query_and_two_callbacks(
    no_earlier_rollback, durable, task, django_assert_num_queries
):
    with transaction.atomic():
        task.delay(0)
        before = commit_callbacks(connection)
        with django_assert_num_queries(10):
            for number in range(10):
                task.delay(number)
        assert commit_callbacks(connection) - before == 20


# Async callers.


@on_postgresql_and_mysql
def test_async_calls_share_a_connection_that_is_closed_when_idle(durable, task, monkeypatch):
    monkeypatch.setattr(connection_cache, "_IDLE", 60)
    from_async(task.delay, 0)
    opened = []

    def note(connection, **kwargs):
        opened.append(connection.connection)

    connection_created.connect(note)
    side_connection.on_side_connection(lambda: connection.connection.close())
    for amount in (1, 2):
        from_async(task.delay, amount)
    monkeypatch.setattr(connection_cache, "_IDLE", 0.01)
    from_async(task.delay, 3)
    connection_created.disconnect(note)
    [kept] = opened
    wait_until(lambda: may_have_ended(kept), "the connection is closed")
    durable.work()
    assert booked() == [0, 1, 2, 3]


@on_postgresql
def test_a_thread_that_only_calls_tasks_needs_no_connection_of_the_pool(durable, task):
    original = connections["default"]
    options = {**original.settings_dict["OPTIONS"], "pool": {"min_size": 1, "max_size": 1}}
    pooled = {**original.settings_dict, "OPTIONS": options, "CONN_MAX_AGE": 0}

    def call():
        own = connections["default"] = type(original)(pooled, "default")
        try:
            own.pool.open()
            with own.pool.connection():  # As the request does that waits for this thread.
                task.delay(1)
                task.delay_on_commit(2).revoke()
        finally:
            own.close_pool()

    from_thread(call)
    durable.work()
    assert booked() == [1]


@on_postgresql
def test_a_call_that_waits_too_long_is_sent_and_not_stored_as_well(durable, task, monkeypatch):
    with monkeypatch.context() as patched, transaction.atomic():
        patched.setattr(side_connection, "_PATIENCE", 0.2)
        execute("LOCK TABLE django_outbox_outboxmessage")
        from_async(task.delay, 1)
    from_async(task.delay, 2)
    assert (durable.work(), booked()) == (["shop.book"], [2])


@on_postgresql
def test_async_code_can_call_through_outbox_celery(durable, task, no_app_stays):
    durable.configure(OUTSIDE_TRANSACTION="enqueue")
    send_through_outbox(durable.app)
    from_async(task.delay, 1)
    assert OutboxMessage.objects.get().kind == "celery_task"


@on_postgresql
def test_the_signals_of_an_async_call_run_in_the_callers_thread(durable, task):
    threads = []

    @signals.before_task_publish.connect(sender="shop.book")
    def note(**kwargs):
        threads.append(threading.current_thread())

    from_async(task.delay, 1)
    signals.before_task_publish.disconnect(note, sender="shop.book")
    assert threads == [threading.current_thread()]


@on_postgresql
def test_a_call_with_a_key_beside_a_handlers_transaction_is_refused(durable, task):
    @durable.task("shop.atomic", atomic=True)
    def atomic():
        from_other_loop(send_with_key, task.s(1), Unique("once"))

    with pytest.raises(CallNotStored, match="sync_to_async"):
        atomic()
    assert not OutboxMessage.objects.exists()


@async_to_sync
async def from_other_loop(function, *args):
    return function(*args)


def from_thread(function, *args):
    return asyncio.run(asyncio.to_thread(function, *args))


@on_every_database
@pytest.mark.parametrize("caller", ["consumer", "atomic task", "direct call"])
def test_the_async_calls_of_a_handler_commit_with_it(durable, task, caller):
    too_long, fails = durable.shop.queue + "x" * 100, [False, True]

    def handle(message):
        for number, call in enumerate([from_async, from_other_loop, from_thread]):
            call(task.delay, number)
        with suppress(KeyError), transaction.atomic():
            from_async(task.delay, 99)
            raise KeyError
        from_other_loop(task.s(1).set(queue=too_long).delay)
        if fails.pop():
            raise RejectMessage("no")

    if caller == "consumer":
        durable.shop.task()(handle)
        start = transaction.atomic(partial(enqueue, "order.paid"))
    else:
        atomic = durable.task("shop.atomic", atomic=True)(handle)
        start = atomic if caller == "direct call" else atomic.delay
    for expected in ([], [0, 1, 2]):
        with suppress(RejectMessage):
            start({})
        assert (durable.work(), booked()) == ([], expected)
        assert len(durable.shop.take(too_long)) == bool(expected)


@on_postgresql
def test_another_coroutines_savepoint_does_not_undo_a_call(durable, task):
    async def work():
        other = marked_for_rollback()
        await sync_to_async(other.__enter__)()
        task.delay(1)
        await sync_to_async(other.__exit__)(None, None, None)

    @durable.task("shop.atomic", atomic=True)
    def handle():
        async_to_sync(work)()

    handle.delay()
    assert (durable.work(), booked()) == ([], [1])


@on_postgresql
@pytest.mark.parametrize(
    ("block", "cause"), [(nullcontext, "raised"), (transaction.atomic, "handler_rejected")]
)
def test_the_call_of_a_thread_with_a_connection_does_not_survive_its_handler(
    durable, task, block, cause
):
    def work():
        with closing(connection), block():
            booked()
            task.delay(2)

    durable.task("shop.atomic", atomic=True)(lambda: from_thread(work) or 1 / 0).delay()
    durable.work()
    assert outcomes() == [("dead", cause)]
    assert booked() == []


@on_postgresql
def test_async_code_that_outlives_its_handler_stores_its_call_itself(durable, task):
    context = durable.task("shop.atomic", atomic=True)(lambda: copy_context())()
    context.run(from_async, task.delay, 1)
    assert (durable.work(), booked()) == ([], [1])


# Beat and other packages.


def test_beat_stops_at_a_later_entry_that_it_cannot_encrypt(durable, task, settings):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": ""}}
    durable.configure(DURABLE=["shop.#"])
    service, context = Service(durable.app, scheduler_cls=Scheduler), copy_context()
    context.run(beat.verify_keys, service)
    entry = service.scheduler.add(name="new", task="shop.book", schedule=1, args=[1])
    with pytest.raises(beat.BeatLacksKeys):
        context.run(service.scheduler.apply_entry, entry)
    assert (durable.work(), booked()) == ([], [])


@on_postgresql
def test_beat_waits_for_the_database_with_a_call_that_must_be_stored(durable, monkeypatch):
    durable.task("shop.bill", atomic=True)(book)
    durable.configure(DURABLE=["shop.#"])
    service, context = Service(durable.app, scheduler_cls=Scheduler), copy_context()
    context.run(beat.verify_keys, service)
    entry = service.scheduler.add(name="monthly", task="shop.bill", schedule=1, args=[1])
    connection.close()
    name = connection.settings_dict["NAME"]
    monkeypatch.setitem(connection.settings_dict, "NAME", "missing_database")
    monkeypatch.setattr(beat, "sleep", lambda _: connection.settings_dict.update(NAME=name))
    context.run(service.scheduler.apply_entry, entry)
    assert connection.settings_dict["NAME"] == name
    durable.work()
    assert booked() == [1]


class UnreachableKeys:
    def load(self, name):
        raise TimeoutError


@pytest.mark.parametrize("is_embedded", [True, False])
def test_an_outage_of_the_keys_ends_a_separate_beat_and_delays_that_of_a_worker(
    durable, task, settings, monkeypatch, is_embedded
):
    monkeypatch.setattr("django_outbox.brokers.celery.state._is_worker", is_embedded)
    usual, down = settings.OUTBOX_ENCRYPTION, f"{__name__}.UnreachableKeys"
    monkeypatch.setattr(beat, "sleep", lambda _: setattr(settings, "OUTBOX_ENCRYPTION", usual))
    durable.configure(DURABLE=["shop.#"])
    service, context = Service(durable.app, scheduler_cls=Scheduler), copy_context()
    context.run(beat.verify_keys, service)
    entry = service.scheduler.add(name="new", task="shop.book", schedule=1, args=[1])
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": {"BACKEND": down}}}
    with nullcontext() if is_embedded else pytest.raises(beat.BeatLacksKeys):
        context.run(service.scheduler.apply_entry, entry)
    assert (durable.work(), booked()) == ([], [1] if is_embedded else [])


class QueueOnce(DjangoTask):
    """Like the class of celery-once, it drops a call while an earlier one has not run."""

    __module__ = "celery_once.tasks"
    is_locked = False

    def apply_async(self, *args, **kwargs):
        if self.is_locked:
            return None
        self.is_locked = True
        return super().apply_async(*args, **kwargs)


@pytest.mark.parametrize("base", [QueueOnce, type("Reviewed", (QueueOnce, OutboxTask), {})])
def test_a_call_that_takes_a_lock_is_refused_where_a_rollback_would_leave_it(durable, base):
    once = durable.task("shop.once", base=base)(book)
    with transaction.atomic():
        with pytest.raises(ImproperlyConfiguredOutbox, match="EXCLUDE"):
            once.delay(1)
        once.delay_on_commit(2)
        transaction.set_rollback(True)
    with transaction.atomic():
        once.delay_on_commit(3)
    assert (durable.work(), booked()) == ([], [3])


def test_an_excluded_task_takes_its_lock_in_a_transaction(durable):
    once = durable.task("shop.once", base=QueueOnce)(book)
    durable.configure(DURABLE=["#"], EXCLUDE=["shop.once"])
    with transaction.atomic():
        once.delay(1)
    assert durable.work() == ["shop.once"]


def test_an_empty_id_revokes_nothing(durable, task):
    task.apply_async([1], task_id="x" * 300)
    durable.app.control.revoke("")
    assert (durable.later(), booked()) == ([], [1])


def test_the_call_of_a_task_with_its_own_strategy_is_stored_for_the_broker(durable, task):
    store_consumers()
    task.Strategy = lambda *args: None
    store_consumers()
    task.delay(1)
    assert durable.work() == ["shop.book"]
    assert OutboxMessage.objects.get().kind == "celery_task"
    assert "shop.book" not in Destination.objects.get(kind="task-names").patterns


def test_our_tasks_have_the_method_that_tenant_schemas_celery_calls(durable):
    own = [it for name, it in durable.app.tasks.items() if name.startswith("django_outbox.")]
    assert {each.get_tenant_databases() for each in own} == {()}
