"""What is MongoDB's own: its transactions, and the errors in which others would wait."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from uuid import uuid4

import django
import pytest
from django.core.mail import send_mail
from django.core.management import CommandError, call_command
from django.db import DatabaseError, connection, transaction

from django_outbox import Message, enqueue
from django_outbox.checks.settings import forgetful_publisher
from django_outbox.consumers import Processed, once_outside, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import Ack, Postpone
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.databases import Database
from django_outbox.databases.errors import is_disconnect, is_transient
from django_outbox.exceptions import EffectUndone, NotInTransaction
from django_outbox.models import OutboxMessage, ProcessedMessage
from django_outbox.mongodb import checks as mongodb_checks
from django_outbox.operations.messages.changes import DISCARD, REPLAY, REQUEUE
from django_outbox.operations.monitoring.stats import collect_stats
from django_outbox.operations.prune import prune
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from tests.support.databases import on_mongodb
from tests.support.mongodb import another_server, with_options
from tests.support.rows import LIMITS
from tests.support.threads import elsewhere

pytestmark = on_mongodb

LONG = 60.0


def business() -> Any:
    """The collection of a project's own documents."""
    return connection.get_collection("business")


def change(number: int) -> None:
    business().insert_one({"number": number}, session=connection.session)


def numbers() -> list[int]:
    return sorted(each["number"] for each in business().find())


@pytest.fixture(autouse=True)
def business_collection(database: Database) -> None:
    """A unique index, whose error ends a transaction."""
    business().create_index("number", unique=True)


def test_a_change_and_its_event_are_committed_or_rolled_back_together(database: Database) -> None:
    with database.atomic():
        change(1)
        kept = enqueue("invoice.issued", {"number": 1})
    with suppress(LookupError), database.atomic():
        change(2)
        enqueue("invoice.issued", {"number": 2})
        raise LookupError
    assert numbers() == [1]
    assert [each.pk for each in OutboxMessage.objects.all()] == [kept.pk]


def test_an_object_id_names_an_aggregate_and_is_text_in_a_payload(database: Database) -> None:
    key = business().insert_one({"number": 1}).inserted_id
    with database.atomic():
        enqueue("invoice.issued", {"id": key}, aggregate=("invoice", key))
    row = OutboxMessage.objects.get()
    assert (row.aggregate_id, row.payload) == (str(key), {"id": str(key)})


def test_flush_empties_the_outbox_as_djangos_test_cases_expect(database: Database) -> None:
    with database.atomic():
        enqueue("invoice.issued", {})
    call_command("flush", interactive=False, inhibit_post_migrate=True)
    assert OutboxMessage.objects.count() == 0


def test_djangos_own_atomic_is_refused_with_the_name_of_the_right_one(database: Database) -> None:
    with (
        transaction.atomic(),
        pytest.raises(NotInTransaction, match=r"django_mongodb_backend\.transaction\.atomic"),
    ):
        enqueue("invoice.issued", {})
    assert OutboxMessage.objects.count() == 0


def test_after_a_commit_that_failed_the_next_transaction_is_one(database: Database) -> None:
    change(1)

    def fail() -> None:
        with database.atomic():
            change(2)
            with suppress(Exception):
                change(1)  # ends the transaction on the server, which only the commit says

    with pytest.raises(DatabaseError):
        fail()
    with suppress(LookupError), database.atomic():
        change(3)
        raise LookupError
    assert numbers() == [1]


def test_events_of_one_aggregate_enqueued_at_once_do_not_conflict_and_later_ones_come_after(
    database: Database,
) -> None:
    def issue() -> int:
        with database.atomic():
            return enqueue("invoice.issued", {}, aggregate=("invoice", "7")).pk

    with database.atomic():
        first = enqueue("invoice.issued", {}, aggregate=("invoice", "7")).pk
        second = elsewhere(issue).result(LONG)
    later = [elsewhere(issue).result(LONG) for _ in range(5)]
    assert [first, second, *later] == sorted({first, second, *later})


def test_an_effect_takes_place_once_and_goes_with_its_inbox_row(database: Database) -> None:
    message = Message(id=uuid4(), topic="invoice.issued", body="{}")
    with pytest.raises(LookupError):
        process_once("ledger", message, lambda _: (change(1), {}["nothing"]))
    assert (numbers(), ProcessedMessage.objects.count()) == ([], 0)
    for expected in (Processed.HANDLED, Processed.DUPLICATE):
        assert process_once("ledger", message, lambda _: change(1)) is expected
    assert numbers() == [1]


def test_a_second_copy_at_the_same_moment_is_a_duplicate(database: Database) -> None:
    message = Message(id=uuid4(), topic="invoice.issued", body="{}")
    copies = []

    def handle(_: Message) -> None:
        if not copies:
            copies.append(elsewhere(lambda: process_once("ledger", message, handle)))
        change(1)

    assert process_once("ledger", message, handle) is Processed.HANDLED
    assert copies[0].result(LONG) is Processed.DUPLICATE
    assert numbers() == [1]


def test_a_handler_that_conflicts_each_time_is_run_as_often_as_elsewhere(
    database: Database,
) -> None:
    change(1)
    runs = []

    def handle(_: Message) -> None:
        runs.append(numbers())
        business().find_one(
            {}, session=connection.session
        )  # the transaction sees what was until now
        elsewhere(lambda: business().update_one({}, {"$inc": {"number": 1}})).result(LONG)
        business().update_one({}, {"$inc": {"number": 1}}, session=connection.session)

    message = Message(id=uuid4(), topic="invoice.issued", body="{}")
    with pytest.raises(DatabaseError):
        process_once("ledger", message, handle)
    assert runs == [[1], [2], [3], [4], [5]]


@pytest.mark.parametrize("mode", ["exactly once", "seen"])
def test_conflicts_with_a_transaction_that_stays_open_count_no_attempt(database, mode):
    """The server keeps the transaction of a killed process open for a minute."""
    change(1)

    def handle(_):
        with database.atomic():
            business().update_one({}, {"$inc": {"number": 1}}, session=connection.session)

    # An only attempt without a transaction is never repeated.
    options = {"mode": Mode.SEEN, "max_attempts": 2} if mode == "seen" else {"max_attempts": 1}
    consumer = Consumer(name="ledger", handler=handle, **options)
    message = Message(id=uuid4(), topic="invoice.issued", body="{}")
    with connection.database.client.start_session() as killed:
        killed.start_transaction()
        business().update_one({}, {"$set": {"number": 100}}, session=killed)
        assert isinstance(deliver(consumer, message), Postpone)
    assert deliver(consumer, message) == Ack(Processed.HANDLED)
    assert numbers() == [2]


def test_a_handler_that_catches_an_error_of_the_database_has_not_handled(
    database: Database,
) -> None:
    change(1)

    def handle(_: Message) -> None:
        change(2)
        with suppress(Exception):
            change(1)

    message = Message(id=uuid4(), topic="invoice.issued", body="{}")
    with pytest.raises(EffectUndone):
        process_once("ledger", message, handle)
    assert (numbers(), ProcessedMessage.objects.count()) == ([1], 0)


def test_a_call_to_another_system_is_made_once(database: Database) -> None:
    message = Message(id=uuid4(), topic="invoice.issued", body="{}")
    calls: list[object] = []

    def charge(_key: str) -> dict[str, int]:
        calls.append(_key)
        return {"charge": len(calls)}

    for _ in range(2):
        outcome = once_outside(message, charge)
        assert outcome == {"charge": 1}
    assert len(calls) == 1


def test_people_can_do_with_messages_what_they_can_elsewhere(database: Database) -> None:
    with database.atomic():
        for number in range(3):
            enqueue("invoice.issued", {"number": number}, aggregate=("invoice", number))
    assert Relay().drain().published == 3
    assert collect_stats().counts["published"].number == 3
    assert REPLAY.apply(OutboxMessage.objects.all()).changed == 3
    assert collect_stats().counts["ready"].number == 3
    OutboxMessage.objects.update(status="dead", last_error="no queue")
    assert REQUEUE.apply(OutboxMessage.objects.all()).changed == 3
    assert DISCARD.apply(OutboxMessage.objects.all(), reason="a test").changed == 3
    assert collect_stats().counts["published"].number == 3  # Only the replay was discarded.
    OutboxMessage.objects.update(status="dead", replayed_at=None, published_at=None)
    assert DISCARD.apply(OutboxMessage.objects.all(), reason="a test").changed == 3
    OutboxMessage.objects.update(available_at="2020-01-01T00:00:00Z")
    assert prune().discarded == 3
    assert len(locmem.outbox) == 3


@pytest.mark.full
def test_a_server_that_is_away_is_an_outage(database: Database) -> None:
    with another_server() as server:
        assert database.claim(LIMITS, "host:1") is None
        server.stop()
        with pytest.raises(DatabaseError) as raised:
            database.claim(LIMITS, "host:1")
        assert is_disconnect(raised.value)
        assert is_transient(raised.value)


def test_a_refused_login_is_an_outage(database: Database) -> None:
    with with_options(username="nobody", password="wrong"), pytest.raises(DatabaseError) as raised:
        database.claim(LIMITS, "host:1")
    assert is_disconnect(raised.value)


def test_a_transaction_commits_and_runs_its_callbacks_inside_djangos_atomic(database):
    called = []
    with transaction.atomic():
        with database.atomic():
            enqueue("invoice.issued", {})
            transaction.on_commit(lambda: called.append(OutboxMessage.objects.count()))
        assert called == [1]
        with pytest.raises(transaction.TransactionManagementError):
            transaction.commit()


def test_mail_is_stored_inside_djangos_atomic(database, settings):
    backend = "django_outbox.mail.EmailBackend"
    if django.VERSION < (6, 1):
        settings.EMAIL_BACKEND = backend
    else:
        real = {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}
        settings.MAILERS = {
            "default": {"BACKEND": backend, "OPTIONS": {"using": "real"}},
            "real": real,
        }
    with transaction.atomic():
        assert send_mail("Welcome", "Hello!", "shop@example.com", ["ada@example.com"]) == 1
    assert OutboxMessage.objects.count() == 1


def test_a_task_is_stored_inside_djangos_atomic(database, settings):
    settings.TASKS = {
        "default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend", "QUEUES": []}
    }
    from tests.integration.django_tasks.tasks import book

    with transaction.atomic():
        book.enqueue("cash")
    assert OutboxMessage.objects.count() == 1


def test_no_hint_recommends_the_database_transport(database, settings, outbox_settings):
    from django_outbox.django_tasks.checks import check_task_routes  # It needs a tasks framework.

    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": "django_outbox.publishers.celery.CeleryPublisher"}}
    )
    [task_route] = check_task_routes()
    assert "DatabasePublisher" not in task_route.hint
    assert "database" not in forgetful_publisher("default", "console.ConsolePublisher").hint
    local = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
    outbox_settings(
        PUBLISHERS={"default": local, "b": local}, ROUTES=[("#", {"publisher": ["default", "b"]})]
    )
    found = mongodb_checks.check_routes()
    assert [each.id for each in found] == ["django_outbox.E115"]
    outbox_settings(ROUTES=[("#", {})])
    with pytest.raises(CommandError, match="MongoDB") as refused:
        call_command("outbox_consume", "--once")
    assert "DatabasePublisher" not in str(refused.value)
