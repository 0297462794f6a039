from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from uuid import UUID, uuid4

import pytest
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.test import TestCase

from django_outbox import Message, current_context
from django_outbox.consumers import Consumer, Processed, consumer, process_once
from django_outbox.exceptions import (
    EffectUndone,
    ImproperlyConfiguredOutbox,
    MalformedMessage,
    UnknownConsumer,
)
from django_outbox.models import OutboxMessage, ProcessedMessage
from tests.support.databases import on_every_database
from tests.support.messages import received
from tests.testapp.models import Balance, LedgerEntry

pytestmark = on_every_database


class Broken(Exception):
    pass


def book(message: Message) -> None:
    LedgerEntry.objects.create(account="sales", reference=str(message.id), amount=1)


def book_then_raise(message: Message) -> None:
    book(message)
    raise Broken


LEDGER = Consumer(name="ledger", handler=book)


def entries() -> int:
    return LedgerEntry.objects.count()


def inbox() -> list[tuple[str, UUID]]:
    return list(ProcessedMessage.objects.values_list("consumer", "message_id"))


def test_a_message_takes_effect_once_however_often_it_is_delivered(database):
    message = received()
    happened = [process_once(LEDGER, message) for _ in range(3)]
    assert happened == [Processed.HANDLED, Processed.DUPLICATE, Processed.DUPLICATE]
    assert entries() == 1
    assert inbox() == [("ledger", message.id)]


def test_the_inbox_row_stores_the_topic_the_aggregate_and_the_sequence(database):
    message = received(aggregate_type="shop.invoice", aggregate_id="7", sequence=3)
    process_once(LEDGER, message)
    row = ProcessedMessage.objects.get()
    assert (row.topic, row.aggregate_type, row.aggregate_id, row.sequence) == (
        "invoice.issued",
        "shop.invoice",
        "7",
        3,
    )
    assert row.processed_at is not None


def test_two_consumers_each_handle_the_same_message(database):
    message = received()
    process_once(LEDGER, message)
    assert process_once(replace(LEDGER, name="mailer"), message) is Processed.HANDLED
    assert entries() == 2


def test_an_exception_in_the_handler_rolls_back_its_changes_and_the_inbox_row(database):
    message = received()
    with pytest.raises(Broken):
        process_once(LEDGER, message, book_then_raise)
    assert (entries(), inbox()) == (0, [])
    assert process_once(LEDGER, message) is Processed.HANDLED


def test_the_inbox_row_and_the_handlers_changes_roll_back_with_the_callers_transaction(database):
    message = received()
    with transaction.atomic():
        assert process_once(LEDGER, message) is Processed.HANDLED
        transaction.set_rollback(True)
    assert (entries(), inbox()) == (0, [])


def test_a_duplicate_leaves_the_callers_transaction_usable(database):
    message = received()
    process_once(LEDGER, message)
    with transaction.atomic():
        assert process_once(LEDGER, message) is Processed.DUPLICATE
        Balance.objects.create(account="after", amount=1)
    assert Balance.objects.filter(account="after").exists()


def test_an_exception_leaves_the_callers_transaction_usable(database):
    message = received()
    with transaction.atomic():
        Balance.objects.create(account="before")
        with pytest.raises(Broken):
            process_once(LEDGER, message, book_then_raise)
        Balance.objects.create(account="after")
    assert Balance.objects.count() == 2
    assert (entries(), inbox()) == (0, [])


def test_an_integrity_error_leaves_the_callers_transaction_usable(database):
    Balance.objects.create(account="taken")
    with transaction.atomic():
        with pytest.raises(IntegrityError):
            process_once(LEDGER, received(), lambda m: Balance.objects.create(account="taken"))
        Balance.objects.create(account="after")
    assert Balance.objects.count() == 2
    assert inbox() == []


def test_a_handler_that_catches_an_integrity_error_around_a_savepoint_succeeds(database):
    Balance.objects.create(account="taken")

    def careful(message: Message) -> None:
        try:
            with transaction.atomic():
                Balance.objects.create(account="taken")
        except IntegrityError:
            book(message)

    assert process_once(LEDGER, received(), careful) is Processed.HANDLED
    assert entries() == 1


def test_the_handler_runs_in_the_context_of_its_message(database):
    seen = []
    message = received(correlation_id="order-4711")
    process_once(LEDGER, message, lambda m: seen.append(current_context()))
    (context,) = seen
    assert context.correlation_id == "order-4711"
    assert context.causation_id == str(message.id)
    assert context.consumer == "ledger"
    assert current_context().consumer == ""


def test_a_message_without_a_correlation_id_uses_its_own_id_as_one(database):
    seen = []
    message = received()
    process_once(LEDGER, message, lambda m: seen.append(current_context().correlation_id))
    assert seen == [str(message.id)]


def test_an_event_enqueued_by_a_handler_has_a_causation_id_and_commits_with_the_inbox_row(database):
    from django_outbox import enqueue

    def answer(message: Message) -> None:
        enqueue("invoice.booked", {"n": 1})

    def answer_then_raise(message: Message) -> None:
        answer(message)
        raise Broken

    message = received(correlation_id="order-4711")
    with pytest.raises(Broken):
        process_once(LEDGER, message, answer_then_raise)
    assert not OutboxMessage.objects.exists()
    process_once(LEDGER, message, answer)
    process_once(LEDGER, message, answer)
    row = OutboxMessage.objects.get()
    assert (row.correlation_id, row.causation_id) == ("order-4711", str(message.id))


def test_process_once_finds_a_declared_consumer_by_name(database):
    consumer("invoice.issued", name="declared")(book)
    assert process_once("declared", received()) is Processed.HANDLED
    assert entries() == 1


def test_process_once_accepts_an_undeclared_name_if_a_handler_is_given(database):
    message = received()
    assert process_once("ad hoc", message, book) is Processed.HANDLED
    assert process_once("ad hoc", message, book) is Processed.DUPLICATE


def test_an_undeclared_name_without_a_handler_is_refused_and_gets_no_inbox_row(database):
    with pytest.raises(UnknownConsumer, match="'nobody'"):
        process_once("nobody", received())
    assert inbox() == []


def test_a_name_that_is_too_long_for_the_inbox_is_refused(database):
    with pytest.raises(ImproperlyConfiguredOutbox, match="1 to 100"):
        process_once("x" * 101, received(), book)


def test_a_message_with_the_nil_uuid_is_malformed(database):
    with pytest.raises(MalformedMessage, match="nil UUID"):
        process_once(LEDGER, received(id=UUID(int=0)))
    assert (entries(), inbox()) == (0, [])


@pytest.mark.parametrize(
    ("field", "bound"), [("topic", 255), ("aggregate_type", 100), ("aggregate_id", 255)]
)
def test_an_identifier_fits_its_column_or_is_refused(database, field, bound):
    assert process_once(LEDGER, received(**{field: "ü" * bound})) is Processed.HANDLED
    with pytest.raises(MalformedMessage) as refused:
        process_once(LEDGER, received(**{field: "ü" * (bound + 1)}))
    assert field in str(refused.value)
    assert "ü" not in str(refused.value)


def test_a_handler_that_returns_a_coroutine_is_refused_and_gets_no_inbox_row(database):
    async def later(message: Message) -> None:
        book(message)

    message = received()
    with pytest.raises(ImproperlyConfiguredOutbox, match="async"):
        process_once(LEDGER, message, lambda m: later(m))
    assert inbox() == []


def test_a_generator_under_a_decorator_is_refused_and_gets_no_inbox_row(database):
    def generator(message):
        yield book(message)

    async def async_generator(message):
        yield book(message)

    for handler, problem in [(generator, "generator"), (async_generator, "async")]:
        with pytest.raises(ImproperlyConfiguredOutbox, match=problem):
            process_once(LEDGER, received(), transaction.atomic(handler))
    assert inbox() == []


def test_a_handler_that_has_run_may_return_a_generator(database):
    for handler in (lambda m: (m for _ in "ab"), lambda m: ProcessedMessage.objects.iterator()):
        assert process_once(LEDGER, received(), handler) is Processed.HANDLED


def test_each_handler_gets_its_own_copy_of_the_payload(database):
    seen = []

    def spoil(message: Message) -> None:
        seen.append(message.payload["n"])
        message.payload["n"] = "spoilt"

    message = received()
    for name in ("one", "two"):
        process_once(name, message, spoil)
    assert seen == [1, 1]


def test_process_once_gives_a_batch_consumer_a_list_of_one_message(database):
    got = []
    message = received()
    process_once(replace(LEDGER, batch=100, handler=got.append), message)
    assert got == [[message]]


def test_a_consumer_may_have_its_inbox_in_another_database(database):
    # 'default' is one of these aliases; the consumer names the alias itself.
    alias = database.connection.vendor
    message = received()
    elsewhere = replace(LEDGER, database=alias, handler=lambda m: None)
    assert process_once(elsewhere, message) is Processed.HANDLED
    assert ProcessedMessage.objects.using(alias).get().message_id == message.id


def test_older_than_selects_only_old_inbox_rows(database):
    from datetime import timedelta

    from django.db.models import F

    old, new = received(), received()
    process_once(LEDGER, old)
    process_once(LEDGER, new)
    ProcessedMessage.objects.filter(message_id=old.id).update(
        processed_at=F("processed_at") - timedelta(days=8)
    )
    rows = ProcessedMessage.objects.older_than(timedelta(days=7))
    assert [row.message_id for row in rows] == [old.id]


def test_process_once_works_inside_the_transaction_of_a_test_case(database):
    class Inside(TestCase):
        databases = {"default"}

        def test(self) -> None:
            message = received(id=uuid4())
            with pytest.raises(Broken):
                process_once(LEDGER, message, book_then_raise)
            assert process_once(LEDGER, message) is Processed.HANDLED
            assert process_once(LEDGER, message) is Processed.DUPLICATE

    result = Inside("test").run()
    assert result is not None
    assert result.wasSuccessful(), result.errors + result.failures


def catch_an_error_of_the_orm(message: Message) -> None:
    book(message)
    with suppress(IntegrityError):
        Balance.objects.create(account="taken")


def catch_an_error_of_raw_sql(message: Message) -> None:
    book(message)
    with suppress(DatabaseError), connection.cursor() as cursor:
        cursor.execute("SELECT nothing FROM nowhere")


def close_the_connection(message: Message) -> None:
    book(message)
    connection.close()


def catch_it_in_a_savepoint(message: Message) -> None:
    book(message)
    with suppress(IntegrityError), transaction.atomic():
        Balance.objects.create(account="taken")


@pytest.mark.parametrize(
    "handler", [catch_an_error_of_the_orm, catch_an_error_of_raw_sql, close_the_connection]
)
def test_a_handler_that_swallows_an_error_which_rolled_back_its_changes_raises_effect_undone(
    database, handler
):
    Balance.objects.create(account="taken")
    message = received()
    try:
        happened = process_once(Consumer(name="ledger", handler=handler), message)
    except EffectUndone:
        assert (entries(), inbox()) == (0, [])
        assert process_once(LEDGER, message) is Processed.HANDLED
    else:
        # Raw SQL that fails undoes nothing but itself, except on PostgreSQL.
        assert (handler, happened) == (catch_an_error_of_raw_sql, Processed.HANDLED)
        assert database.vendor != "postgresql"
        assert entries() == 1


def test_an_error_caught_around_a_savepoint_keeps_the_handlers_other_changes(database):
    Balance.objects.create(account="taken")
    consumer = Consumer(name="ledger", handler=catch_it_in_a_savepoint)
    assert process_once(consumer, received()) is Processed.HANDLED
    assert entries() == 1


def test_the_callers_transaction_is_usable_after_effect_undone(database):
    Balance.objects.create(account="taken")
    with transaction.atomic():
        with pytest.raises(EffectUndone):
            process_once(Consumer(name="a", handler=catch_an_error_of_the_orm), received())
        book(received())
    assert entries() == 1
