"""Any number of events at once: few statements, all or none, in order."""

from __future__ import annotations

import tracemalloc
import uuid

import pytest
from django.db import transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.exceptions import DuplicateMessageId, InvalidPayload
from django_outbox.models import OutboxMessage
from django_outbox.signals import message_enqueued
from tests.support.databases import on_every_database
from tests.support.rows import statements
from tests.testapp.models import Invoice

pytestmark = pytest.mark.slow


def numbers():
    return [
        payload["n"]
        for payload in OutboxMessage.objects.order_by("id").values_list("payload", flat=True)
    ]


@on_every_database
def test_ten_thousand_events_take_ten_statements_and_a_savepoint(
    database, django_assert_num_queries
):
    events = [Event("a.b", {"n": n}, aggregate=("a", n % 7)) for n in range(10_000)]
    with transaction.atomic(), django_assert_num_queries(statements(10) + 2):
        written = enqueue_many(events)
    assert [message.payload["n"] for message in written] == list(range(10_000))
    assert numbers() == list(range(10_000))


@on_every_database
def test_events_with_explicit_message_ids_are_inserted_in_bulk_inside_one_savepoint(
    database, django_assert_num_queries
):
    events = [Event("a.b", {"n": n}, message_id=uuid.uuid4()) for n in range(2_500)]
    with transaction.atomic(), django_assert_num_queries(statements(3) + 2):
        enqueue_many(events)
    assert len(numbers()) == 2_500


@on_every_database
def test_row_ids_follow_the_order_of_the_events(database):
    with transaction.atomic():
        written = enqueue_many(Event("a.b", {"n": n}) for n in range(1_500))
    ids = [message.pk for message in written]
    assert ids == sorted(ids)
    assert [message.payload["n"] for message in written] == list(range(1_500))
    assert {m.pk: m.payload for m in OutboxMessage.objects.all()} == {
        m.pk: m.payload for m in written
    }


def test_an_empty_list_of_events_runs_no_query(database, django_assert_num_queries):
    with django_assert_num_queries(0):
        assert enqueue_many([]) == []
        assert enqueue_many([], returning="count") == 0


@on_every_database
def test_no_event_is_stored_if_one_is_invalid(database, django_assert_num_queries):
    events = [Event("a.b", {"n": 1}), Event("a.b", {"n": object()}), Event("a.b", {"n": 3})]
    with transaction.atomic():
        with (
            django_assert_num_queries(0),
            pytest.raises(InvalidPayload, match=r"^events\[1\]: 'a\.b'"),
        ):
            enqueue_many(events)
        Invoice.objects.create(number="the transaction goes on")
    assert numbers() == []
    assert Invoice.objects.count() == 1


@on_every_database
def test_no_event_is_stored_if_one_has_the_id_of_an_existing_message(database):
    own = uuid.uuid4()
    with transaction.atomic():
        enqueue("a.b", {"n": 0}, message_id=own)
    events = [Event("a.b", {"n": n}) for n in range(1, 1_200)]
    events.append(Event("a.b", {"n": 9_999}, message_id=own))
    with transaction.atomic():
        with pytest.raises(DuplicateMessageId, match=str(own)):
            enqueue_many(events)
        Invoice.objects.create(number="the transaction goes on")
        enqueue("a.b", {"n": 1})
    assert numbers() == [0, 1]
    assert Invoice.objects.count() == 1


@on_every_database
@pytest.mark.parametrize("between", [0, 3_000])
def test_no_event_is_stored_if_two_have_the_same_message_id(database, between):
    own = uuid.uuid4()
    events = [Event("a.b", {}) for _ in range(between)]
    events = [Event("a.b", {}, message_id=own), *events, Event("a.b", {}, message_id=own)]
    with transaction.atomic():
        with pytest.raises(DuplicateMessageId):
            enqueue_many(events)
        Invoice.objects.create(number="the transaction goes on")
    assert numbers() == []
    assert Invoice.objects.count() == 1


@on_every_database
@pytest.mark.parametrize("returning", ["rows", "count"])
def test_an_invalid_event_rolls_back_the_events_that_were_already_inserted(database, returning):
    def events():
        yield from (Event("a.b", {"n": n}) for n in range(3_500))
        yield Event("a.b", {"n": object()})

    with transaction.atomic():
        with pytest.raises(InvalidPayload):
            enqueue_many(events(), returning=returning)
        Invoice.objects.create(number="the transaction goes on")
    assert numbers() == []
    assert Invoice.objects.count() == 1


@pytest.mark.thorough
def test_the_events_of_a_generator_are_not_all_in_memory_at_once(database):
    """Beyond what is returned. 100,000 events once took 323 MB."""

    def beyond_the_result(count):
        events = (Event("a.b", {"n": n, "text": f"{n:0100}"}) for n in range(count))
        tracemalloc.start()
        try:
            written = enqueue_many(events)
            kept, most = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert len(written) == count
        return most - kept

    with transaction.atomic():
        assert beyond_the_result(20_000) < 1.5 * beyond_the_result(5_000)


@pytest.mark.full
@pytest.mark.thorough
def test_memory_does_not_grow_with_the_number_of_events_if_only_the_count_is_returned(database):
    def peak(count):
        events = (Event("a.b", {"n": n, "text": f"{n:0100}"}) for n in range(count))
        tracemalloc.start()
        try:
            assert enqueue_many(events, returning="count") == count
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    with transaction.atomic():
        few = peak(5_000)
        assert peak(15_000) < 1.3 * few


@on_every_database
def test_the_count_and_the_signal_include_only_the_messages_that_were_stored(database):
    heard = []

    def listen(messages, **kwargs):
        heard.extend(message.payload["n"] for message in messages)

    ids = [uuid.uuid4() for _ in range(1_200)]
    events = (Event("a.b", {"n": n}, message_id=own) for n, own in enumerate(ids + ids[:5]))
    message_enqueued.connect(listen)
    try:
        with transaction.atomic():
            assert enqueue_many(events, on_conflict="ignore", returning="count") == 1_200
    finally:
        message_enqueued.disconnect(listen)
    assert heard == numbers() == list(range(1_200))


def test_returning_accepts_only_rows_or_count():
    with pytest.raises(ValueError, match="returning must be 'rows' or 'count'"):
        enqueue_many([Event("a.b", {})], returning="ids")


@on_every_database
def test_on_conflict_ignore_skips_duplicate_message_ids(database):
    own, twice = uuid.uuid4(), uuid.uuid4()
    with transaction.atomic():
        enqueue("a.b", {"n": 0}, message_id=own)
    events = [
        Event("a.b", {"n": 1}),
        Event("a.b", {"n": 2}, message_id=own),
        Event("a.b", {"n": 3}, message_id=twice),
        Event("a.b", {"n": 4}, message_id=twice),
        Event("a.b", {"n": 5}),
    ]
    with transaction.atomic():
        written = enqueue_many(events, on_conflict="ignore")
        Invoice.objects.create(number="the transaction goes on")
    assert [message.payload["n"] for message in written] == [1, 3, 5]
    assert numbers() == [0, 1, 3, 5]


@on_every_database
def test_due_times_may_differ_within_one_statement(database, django_assert_num_queries):
    with transaction.atomic(), django_assert_num_queries(statements()):
        now, later = enqueue_many([Event("a.b", {}), Event("a.b", {}, delay=60)])
    assert now.available_at == now.created_at
    assert (later.available_at - later.created_at).total_seconds() == 60


def test_message_enqueued_is_sent_once_with_all_messages(database):
    heard = []

    def listen(messages, **kwargs):
        heard.append(messages)

    message_enqueued.connect(listen)
    try:
        with transaction.atomic():
            written = enqueue_many([Event("a.b", {}), Event("a.c", {})])
    finally:
        message_enqueued.disconnect(listen)
    assert heard == [written]


@on_every_database
def test_many_large_events_do_not_exceed_the_servers_statement_size_limit(database):
    """MariaDB would end the connection over 16 MiB, and with it the business transaction."""
    with transaction.atomic():
        written = enqueue_many([Event("a.b", {"n": n, "text": "x" * 10**6}) for n in range(20)])
    assert [message.payload["n"] for message in written] == numbers() == list(range(20))


def test_the_repr_of_an_event_shows_neither_payload_nor_ids():
    shown = repr(
        Event(
            "customer.moved",
            {"name": "Jeannette Doe"},
            aggregate=("customer", "jeannette@example.com"),
            headers={"user": "jeannette"},
            correlation_id="jeannette",
        )
    )
    assert "customer.moved" in shown
    assert "jeannette" not in shown.lower()
