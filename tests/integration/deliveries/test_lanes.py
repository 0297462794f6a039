"""Between its full surveys, a worker on PostgreSQL reads only where it knows that there is work."""

from contextlib import closing, contextmanager
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.db import connection, connections, transaction
from django.db.models import F

from django_outbox import cancel
from django_outbox.consumers import Consumer
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries import lanes, lifecycle, polling, vendors
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination, Quota
from django_outbox.relay.loop import Relay
from tests.support.databases import on_postgresql
from tests.support.deliveries import send
from tests.support.threads import elsewhere, wait_until

pytestmark = [
    pytest.mark.slow,
    on_postgresql,
    pytest.mark.usefixtures("transport"),
]

HOUR = timedelta(hours=1)


def consumers(others=0):
    names = {"ledger": "order.#"} | {f"other {n}": f"other.{n}" for n in range(others)}
    declared = [Consumer(name=n, patterns=(p,), handler=print) for n, p in names.items()]
    store_consumers(declared)
    return declared


@pytest.fixture
def dispatcher(request, outbox_settings, monkeypatch):
    """A dispatcher that has made its first surveys, and makes no more by itself."""
    wakeup, others = getattr(request, "param", ("auto", 0))
    outbox_settings(WAKEUP=wakeup)
    monkeypatch.setattr(Pace, "rows", 1)
    with closing(PollingClaimer(store_for(), consumers(others))) as made:
        send(0)
        Relay().drain()
        work(made)
        monkeypatch.setattr(lanes.LaneFinder, "seconds_to_survey", 3600.0)
        yield made


def take(dispatcher):
    claims = []

    def has_claimed():
        claims.append(dispatcher.claim(10, 0.05))
        return claims[-1]

    wait_until(has_claimed, "a delivery was claimed", every=0, patience=20)
    return claims[-1]


def work(dispatcher):
    claim = take(dispatcher)
    store_for().finish(claim.deliveries)
    dispatcher.finish(claim)
    return [each.message.payload["n"] for each in claim.deliveries]


def claimed_by_another_worker():
    [lane] = store_for().survey("consumer", ["ledger"]).lanes
    return store_for().claim(lane, 1, 10**6, Lease.new(HOUR, "other"))


@contextmanager
def pages_of_deliveries():
    """Count the pages that this connection reads, in a transaction so that no report resets them."""
    query = """
    SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'django_outbox_delivery%'
    """
    pages = []
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(vendors._SETTINGS)
        cursor.execute(query)
        before = cursor.fetchone()[0]
        yield pages
        cursor.execute(query)
        pages.append(cursor.fetchone()[0] - before)


def pages_for_an_event(dispatcher, **options):
    send(1, **options)
    Relay().drain()
    with pages_of_deliveries() as pages:
        work(dispatcher)
        dispatcher.claim(10, 0.01)
    return pages[0]


@pytest.mark.parametrize("dispatcher", [("auto", 0), ("poll", 0)], indirect=True)
@pytest.mark.parametrize("aggregate", [None, "a"])
def test_an_event_reads_few_pages_even_if_an_old_snapshot_keeps_many_dead_rows(
    dispatcher, aggregate, monkeypatch
):
    monkeypatch.setattr(lanes, "LATE_COMMIT", 0)
    with transaction.atomic(using="postgresql"), connections["postgresql"].cursor() as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        with connection.cursor() as cursor:
            cursor.execute(
                "INSERT INTO django_outbox_delivery (destination_id, message_id, topic, may_unblock, id)"
                " SELECT destination_id, gen_random_uuid(), topic, TRUE, -n"
                " FROM django_outbox_delivery, generate_series(1, 3000) AS n ORDER BY random()"
            )
        Delivery.objects.update(status="done", may_unblock=False)
        pages_for_an_event(dispatcher, aggregate=aggregate)
        assert pages_for_an_event(dispatcher, aggregate=aggregate) < 150
    connections["postgresql"].close()


def test_no_other_index_offers_an_incremental_sort_for_the_next_delivery_of_an_aggregate():
    # Half of the order would be enough for an incremental sort, which reads every blocked row.
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("DROP INDEX django_outbox_delivery_order")
        cursor.execute(vendors._SETTINGS)
        cursor.execute(f"EXPLAIN {store_for()._sql(lifecycle.NEXT)}", ["[[1, 1]]"])
        assert "Incremental Sort" not in str(cursor.fetchall())
        transaction.set_rollback(True)


@pytest.mark.parametrize("dispatcher", [("auto", 300)], indirect=True)
def test_idle_consumers_do_not_increase_the_pages_read_for_an_event(dispatcher):
    assert pages_for_an_event(dispatcher) < 150


def test_a_delivery_that_commits_late_is_found(dispatcher):
    send(1)
    with transaction.atomic():
        Relay().drain()
        elsewhere(lambda: (send(2), None)).result()
        late = Delivery.objects.open().get()
        elsewhere(lambda: dispatcher.claim(10, 0.01)).result()
    Relay().drain()
    assert Delivery.objects.open().latest("available_at") != late
    assert [*work(dispatcher), *work(dispatcher)] == [1, 2]


def test_a_worker_that_keeps_losing_claims_stops_listening_until_it_finds_work(
    dispatcher, monkeypatch
):
    def loses_a_race():
        send(1)
        Relay().drain()
        claimed_by_another_worker()
        assert dispatcher.claim(10, 0.05) is None

    monkeypatch.setattr(polling, "_IGNORE_NOTIFICATIONS_FOR", (0.0, 0.0, 3600.0))
    with patch.object(dispatcher._listener, "wait", wraps=dispatcher._listener.wait) as wait:

        def listens():
            wait.reset_mock()
            loses_a_race()
            loses_a_race()
            return wait.called

        assert listens()
        wait_until(lambda: not listens(), "it stopped listening", every=0)
        send(2)
        Relay().drain()
        assert work(dispatcher) == [2]
        assert listens()


def test_an_idle_worker_claims_a_notified_delivery_without_scanning_all_consumers(dispatcher):
    wait_until(lambda: not dispatcher.claim(10, 0.01) and not dispatcher.finder._watched, "idle")
    send(1)
    Relay().drain()
    with patch.object(store_for(), "survey_from", side_effect=AssertionError):
        assert work(dispatcher) == [1]


def test_a_notified_lane_is_offered_once_and_only_if_no_scan_is_needed():
    watching = lanes.LaneFinder(store_for(), lambda lane: True, interval=3600, clock=lambda: 0.0)
    watching.is_listening = True
    watching.lanes(["ledger"])
    ordinary, urgent = '[[1, "ledger", "", 0, 5, ""]]', '[[1, "ledger", "", -9, 5, ""]]'

    watching.note_notifications([ordinary])
    assert watching.announced([]) is None, "its consumer is paused"
    lane = watching.announced(["ledger"])
    assert (lane.destination_id, lane.due_since) == (1, 5)
    assert watching.announced(["ledger"]) is None

    watching.note_notifications([ordinary])
    watching.look_again(lane)
    assert watching.announced(["ledger"]) is None, "successors may have to be unblocked"

    watching.lanes(["ledger"])
    watching.note_notifications([ordinary, urgent])
    assert watching.announced(["ledger"]) is None, "the priorities must be compared"

    watching.lanes(["ledger"])
    watching.note_notifications([ordinary])
    watching.forget()
    assert watching.announced(["ledger"]) is None, "a full survey is due"


def test_a_worker_listens_again_as_soon_as_it_has_lost_its_connection(dispatcher):
    dispatcher._longest = 3600.0
    listener = dispatcher._listener
    lost = listener._connection
    pid = lost.connection.info.backend_pid
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])
    wait_until(lambda: not dispatcher.claim(10, 0.05) and listener._connection is not lost, "lost")
    assert listener._connection is not None
    send(1)
    Relay().drain()
    assert work(dispatcher) == [1]


def test_a_delivery_whose_predecessor_is_cancelled_is_found(dispatcher):
    first, _ = send(1, 2, aggregate="a")
    Relay().drain()
    with transaction.atomic():
        assert cancel(first.message_id)
    assert work(dispatcher) == [2]


def test_a_delivery_that_another_worker_releases_is_found(dispatcher):
    send(1, 2)
    Relay().drain()
    first = claimed_by_another_worker()
    assert work(dispatcher) == [2]
    assert dispatcher.claim(10, 0.01) is None
    store_for().release(first)
    assert work(dispatcher) == [1]


@pytest.mark.parametrize("dispatcher", [("auto", 0), ("poll", 0)], indirect=True)
def test_a_successor_that_is_due_before_its_predecessor_is_found(dispatcher):
    send(1, 2, aggregate="a")
    Relay().drain()
    Delivery.objects.blocked().update(available_at=F("available_at") - HOUR)
    assert [*work(dispatcher), *work(dispatcher)] == [1, 2]


def test_a_retry_is_found_when_it_is_due(dispatcher):
    send(1)
    Relay().drain()
    claim = take(dispatcher)
    assert dispatcher.claim(10, 0.01) is None
    store_for().retry(claim.deliveries[0], timedelta(seconds=0.1), 1, "failed")
    dispatcher.finish(claim)
    assert work(dispatcher) == [1]


def test_the_next_full_scan_finds_a_delivery_whose_lease_expired(dispatcher, monkeypatch):
    send(1)
    Relay().drain()
    claimed_by_another_worker()
    wait_until(lambda: not dispatcher.claim(10, 0.01) and not dispatcher.finder._watched, "idle")
    Delivery.objects.open().update(lease_expires_at=DatabaseNow())
    monkeypatch.setattr(lanes.LaneFinder, "seconds_to_survey", 0.0)
    dispatcher.wake_up()
    assert work(dispatcher) == [1]


@pytest.mark.parametrize("payload", ["", "from a later release", "[[1]]", "7"])
def test_a_notification_that_names_no_lane_makes_a_full_scan_due_at_once(payload):
    watching = lanes.LaneFinder(store_for(), lambda lane: True, interval=3600, clock=lambda: 0.0)
    watching.is_listening = True
    watching.lanes(["ledger"])
    assert not watching.note_notifications(["[]"])
    assert watching.seconds_to_survey == 3600
    assert watching.note_notifications([payload])
    assert watching.seconds_to_survey == 0


def test_deliveries_for_many_consumers_are_inserted_in_several_statements_in_order(monkeypatch):
    monkeypatch.setattr(lifecycle, "INSERT_ROWS", 4)
    store_consumers([Consumer(name=name, patterns=("#",), handler=print) for name in "abc"])
    send(1, 2, 3, aggregate="a")
    Relay().drain()
    rows = Delivery.objects.order_by("id")
    assert len(set(rows.values_list("created_at"))) == 3
    assert list(rows.values_list("status", flat=True)) == ["pending"] * 3 + ["blocked"] * 6


def test_an_urgent_lane_that_waits_for_a_quota_is_read_as_soon_as_a_claim_ends():
    consumers()
    send(1, 2)
    send(3, priority=10)
    Relay().drain()
    quota = Quota.objects.create(
        destination=Destination.objects.get(name="ledger"), not_before=DatabaseNow() + HOUR
    )
    finder = lanes.LaneFinder(store_for(), lambda lane: True, 3600.0)
    finder.is_listening = True
    _urgent, backlog = finder.lanes(["ledger"])
    quota.delete()
    finder.look_again(backlog)
    assert {lane.niceness for lane in finder.lanes(["ledger"]) if lane.due_in <= 0} == {-10, 0}
    assert finder.was_partial
