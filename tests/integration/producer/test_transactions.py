"""Event and business change: both exist or neither does."""

from __future__ import annotations

import asyncio
import threading
from uuid import uuid4

import pytest
from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import path

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.exceptions import NotInTransaction, WrongDatabase
from django_outbox.models import OutboxMessage
from tests.support.databases import on_every_database, on_postgresql
from tests.support.transactions import managed_by_hand
from tests.testapp.models import Invoice


class Refused(Exception):
    """The business changes its mind."""


def topics():
    return list(OutboxMessage.objects.order_by("id").values_list("topic", flat=True))


def issue(fails=False):
    Invoice.objects.create(number="2026-1")
    enqueue("invoice.issued", {})
    if fails:
        raise Refused


def issuing_view(request):
    issue(fails="fail" in request.GET)
    return HttpResponse("ok")


urlpatterns = [path("issue/", issuing_view)]


@on_every_database
def test_a_commit_stores_both_the_business_change_and_the_message(database):
    with transaction.atomic():
        issue()
    connections["default"].close()
    assert topics() == ["invoice.issued"]
    assert Invoice.objects.count() == 1


@on_every_database
def test_a_rollback_stores_neither_the_business_change_nor_the_message(database):
    with pytest.raises(Refused), transaction.atomic():
        issue(fails=True)
    assert topics() == []
    assert not Invoice.objects.exists()


@on_every_database
def test_a_savepoint_rollback_removes_only_the_messages_enqueued_inside_it(database):
    with transaction.atomic():
        enqueue("before.savepoint", {})
        with pytest.raises(Refused), transaction.atomic():
            issue(fails=True)
        enqueue("after.savepoint", {})
    assert topics() == ["before.savepoint", "after.savepoint"]
    assert not Invoice.objects.exists()


@on_every_database
def test_a_connection_lost_before_the_commit_stores_no_message(database):
    def die():
        with transaction.atomic():
            issue()
            connections["default"].connection.close()  # as if the process had died
            Invoice.objects.count()

    with pytest.raises(Exception):  # noqa: B017, PT011 - each driver has its own
        die()
    connections["default"].close()
    assert topics() == []


@on_every_database
def test_other_connections_do_not_see_a_message_before_its_transaction_commits(database):
    seen = []

    def look():
        seen.append(topics())
        connections.close_all()

    with transaction.atomic():
        issue()
        other = threading.Thread(target=look)
        other.start()
        other.join()
    assert seen == [[]]
    assert topics() == ["invoice.issued"]


@on_every_database
def test_enqueue_in_autocommit_mode_is_refused(database, django_assert_num_queries):
    with (
        django_assert_num_queries(0),
        pytest.raises(NotInTransaction, match="in autocommit mode") as one,
    ):
        enqueue("invoice.issued", {})
    with pytest.raises(NotInTransaction, match="in autocommit mode"):
        enqueue_many([Event("invoice.issued", {})])
    assert "'default'" in str(one.value)
    assert topics() == []


@on_every_database
def test_enqueue_in_an_on_commit_callback_is_refused_with_an_error_that_says_so(database):
    errors = []

    def announce():
        with pytest.raises(NotInTransaction) as refused:
            enqueue("invoice.issued", {})
        errors.append(str(refused.value))

    with transaction.atomic():
        transaction.on_commit(announce)
    assert "from an on_commit callback" in errors[0]
    assert topics() == []


def test_after_a_failed_on_commit_callback_the_error_still_names_autocommit_mode(database):
    def fail():
        raise Refused

    with pytest.raises(Refused), transaction.atomic():
        transaction.on_commit(fail)
    with pytest.raises(NotInTransaction, match="in autocommit mode"):
        enqueue("invoice.issued", {})


def test_an_on_commit_callback_can_enqueue_in_its_own_transaction(database):
    def announce():
        with transaction.atomic():
            enqueue("invoice.announced", {})

    with transaction.atomic():
        transaction.on_commit(announce)
    assert topics() == ["invoice.announced"]


@on_every_database
def test_enqueue_works_in_a_durable_atomic_block(database):
    with transaction.atomic(durable=True):
        issue()
    assert topics() == ["invoice.issued"]


@on_every_database
def test_enqueue_joins_a_manual_transaction_when_autocommit_is_off(database):
    transaction.set_autocommit(False)
    try:
        issue()
        transaction.rollback()
        enqueue("after.rollback", {})
        transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    assert topics() == ["after.rollback"]


@on_every_database
def test_enqueue_many_with_explicit_ids_rolls_back_with_a_manual_transaction(database):
    with managed_by_hand(commits=False):
        enqueue_many([Event("a.b", {}, message_id=uuid4()) for _ in range(2)])
    assert topics() == []


@pytest.fixture
def atomic_requests(database):
    settings = connections["default"].settings_dict
    settings["ATOMIC_REQUESTS"] = True
    yield
    settings["ATOMIC_REQUESTS"] = False


@on_every_database
@override_settings(ROOT_URLCONF=__name__)
def test_enqueue_in_a_view_joins_the_transaction_of_atomic_requests(database, atomic_requests):
    client = Client(raise_request_exception=False)
    assert client.get("/issue/").status_code == 200
    assert topics() == ["invoice.issued"]
    assert client.get("/issue/?fail").status_code == 500
    assert topics() == ["invoice.issued"]
    assert Invoice.objects.count() == 1


@override_settings(ROOT_URLCONF=__name__)
def test_enqueue_in_a_view_without_a_transaction_is_refused(database):
    with pytest.raises(NotInTransaction):
        Client().get("/issue/")
    assert topics() == []


def test_enqueue_in_a_coroutine_raises_an_error_that_suggests_sync_to_async(database):
    async def view():
        enqueue("invoice.issued", {})

    with pytest.raises(SynchronousOnlyOperation, match="sync_to_async"):
        asyncio.run(view())


def test_a_coroutine_enqueues_through_a_synchronous_function(database):
    @sync_to_async
    def write():
        with transaction.atomic():
            issue()
        connections.close_all()  # those of the thread that asgiref runs this in

    asyncio.run(write())
    assert topics() == ["invoice.issued"]


def test_enqueue_in_a_broken_transaction_raises_transaction_management_error(database):
    """After a database error Django refuses every query until the block ends: this one as well."""
    with transaction.atomic():
        transaction.set_rollback(True)
        with pytest.raises(transaction.TransactionManagementError):
            enqueue("invoice.issued", {})


class OutboxOnSqlite:
    """Writes the outbox beside the invoices, to another alias than default."""

    def db_for_write(self, model, **hints):
        return "sqlite" if model._meta.label in ("testapp.Invoice", _OUTBOX) else None

    db_for_read = db_for_write


_OUTBOX = "django_outbox.OutboxMessage"


@pytest.fixture
def routed(database, django_db_blocker):
    """Invoices and outbox on SQLite, everything else on default."""
    with override_settings(DATABASE_ROUTERS=[f"{__name__}.OutboxOnSqlite"]):
        yield
        OutboxMessage.objects.all().delete()
        Invoice.objects.all().delete()
        connections["sqlite"].close()


@on_postgresql
def test_the_transaction_must_be_that_of_the_routed_database(routed):
    with transaction.atomic(), pytest.raises(WrongDatabase, match="'sqlite'"):
        enqueue("invoice.issued", {})
    with transaction.atomic(using="sqlite"):
        issue()
    with pytest.raises(Refused), transaction.atomic(using="sqlite"):
        issue(fails=True)
    assert topics() == ["invoice.issued"]
    assert OutboxMessage.objects.using("default").count() == 0
    assert OutboxMessage.objects.get()._state.db == "sqlite"


@on_postgresql
def test_the_database_setting_chooses_the_outboxs_database_if_no_router_does(
    database, outbox_settings
):
    outbox_settings(DATABASE="sqlite")
    with transaction.atomic(), pytest.raises(WrongDatabase, match="'sqlite'"):
        enqueue("invoice.issued", {})
    with transaction.atomic(using="sqlite"):
        written = enqueue("invoice.issued", {})
        assert written._state.db == "sqlite"
        assert OutboxMessage.objects.using("sqlite").get() == written
        transaction.set_rollback(True, using="sqlite")
    connections["sqlite"].close()
