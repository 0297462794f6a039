"""What a relay cannot take, or cannot send in time, does not cost it again at every claim."""

from dataclasses import replace
from datetime import timedelta
from time import monotonic

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_outbox.databases import postgresql
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.publishers.base import Outcome
from django_outbox.relay import policy, settle
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import ScriptedPublisher
from tests.integration.relay.relays import enqueued, relay_to, rows
from tests.support.bulk_rows import fill, text
from tests.support.databases import on_postgresql
from tests.support.rows import LIMITS
from tests.support.threads import Worker, wait_until

AN_HOUR_AGO = "now() - interval '1 hour'"


def stuck(waiting):
    """An aggregate whose first message backs off, and what has waited behind it for an hour."""
    fill(1, "'stuck'", attempts="1", available_at="'2999-01-01'", created_at=AN_HOUR_AGO)
    fill(waiting, "'stuck'", available_at=AN_HOUR_AGO, created_at=AN_HOUR_AGO)


@pytest.fixture
def start(database, monkeypatch):
    """Starts a relay to which every claim is slow, and whose cursor lasts so many seconds; gives its publisher."""
    stop, workers = StopFlag(), []

    def started(seconds):
        monkeypatch.setattr(policy, "SLOW_CLAIM", -1)
        monkeypatch.setattr(policy, "_REREAD_FACTOR", 10**9)
        monkeypatch.setattr(policy, "_REREAD_CAP", seconds)
        publisher = ScriptedPublisher()
        workers.append(Worker(relay_to(publisher).run, stop))
        enqueued(aggregate="another")
        wait_until(lambda: rows().published().exists(), "the relay has passed what waits")
        return publisher

    yield started
    stop.set()
    for worker in workers:
        worker.result()


@on_postgresql
def test_a_claim_with_a_cursor_does_not_read_the_rows_before_the_cursor(database):
    def entries_read():
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class"
                " WHERE relname LIKE 'django_outbox%'"
            )
            return cursor.fetchone()[0]

    stuck(5000)
    fill(10, text("n"))
    resumed = replace(LIMITS, due_since=read_clock(database.alias) - timedelta(minutes=30))
    with transaction.atomic(), connection.cursor() as cursor:
        database.walk_indexes(cursor)
        before = entries_read()
        assert len(database.claim(resumed, "host:1")) == 10
        assert database.seconds_until_due(resumed) > 0
        with_cursor = entries_read() - before
        assert database.claim(LIMITS, "host:1") is None
        without = entries_read() - before - with_cursor
    assert with_cursor < 2500 < 5000 < without


@pytest.mark.slow
@on_postgresql
def test_an_unblocked_aggregate_is_published_in_order_before_the_cursor_expires(start):
    stuck(3)
    publisher = start(3600)
    fill(1, available_at="now() - interval '2 hours'")
    fill(1, "'stuck'")
    waiting = rows().filter(aggregate_id="stuck")
    waiting.filter(attempts=1).update(available_at=DatabaseNow() + timedelta(seconds=1))
    wait_until(lambda: not waiting.pending().exists(), "all of the aggregate are published")
    # And no other: the one from two hours ago is behind the cursor.
    assert [each.id for each in publisher.received[1:]] == [each.message_id for each in waiting]


@on_postgresql
def test_a_message_committed_behind_the_cursor_is_published_when_the_cursor_expires(
    start, outbox_settings
):
    outbox_settings(POLL_INTERVAL=(60, 3600))
    publisher = start(0.5)
    fill(1, "'late'", available_at=AN_HOUR_AGO)
    wait_until(lambda: len(publisher.received) == 2, "it is published")
    assert [each.id for each in publisher.received] == [each.message_id for each in rows()]


@on_postgresql
def test_a_renewed_cursor_goes_back_to_a_row_that_was_committed_behind_it(start, monkeypatch):
    monkeypatch.setattr(policy, "_RENEWAL_FACTOR", 10**9)
    publisher = start(0.1)
    for number in (2, 3):
        fill(1, f"'late {number}'", available_at=AN_HOUR_AGO)
        wait_until(lambda: len(publisher.received) == number, "it is published")  # noqa: B023


@on_postgresql
def test_the_search_behind_the_cursor_reads_few_pages_despite_many_old_row_versions(database):
    def pages():
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_stat_get_xact_blocks_fetched(%s::regclass)", [database.table])
            return cursor.fetchone()[0]

    resumed = replace(LIMITS, due_since=read_clock(database.alias))
    with transaction.atomic():  # Its own old row versions cannot be removed either.
        fill(2000, available_at=f"{AN_HOUR_AGO} + random() * interval '1 minute'")
        rows().update(status="discarded")
        before = pages()
        assert database.earliest_skipped(resumed)[0] == resumed.due_since
        assert pages() - before < 200
    stuck(2)
    assert (
        database.earliest_skipped(resumed)[0]
        == rows().pending().earliest("available_at").available_at
    )
    fill(postgresql.MANY_SKIPPED, available_at=AN_HOUR_AGO)
    assert database.earliest_skipped(resumed)[0] is None


def test_a_cursor_is_renewed_only_while_it_saves_time_and_not_forever():
    cursor, moment = policy.ClaimCursor(), timezone.now()
    cursor.advance(moment, 0, 1)
    assert not cursor.expire(2)
    assert cursor.expire(10)
    cursor.renew(moment, 0.1, 10)
    assert (cursor.expire(11), cursor.due_since) == (False, moment)
    assert (cursor.expire(1000), cursor.due_since) == (False, None)
    cursor.advance(moment, 1000, 1001)
    cursor.renew(moment, 0.0001, 1010)
    assert cursor.due_since is None


def test_batches_shrink_for_a_slow_publisher_and_grow_again_when_it_is_fast(
    database, outbox_settings, monkeypatch
):
    outbox_settings(BATCH_SIZE=20, LEASE=6000)
    spent, seconds_a_message = [], 600

    def slow(message):
        spent.append(seconds_a_message)
        return Outcome.CONFIRMED

    def claimed():
        spent.clear()
        return relay.run_once().claimed

    monkeypatch.setattr(settle, "monotonic", lambda: monotonic() + sum(spent))
    enqueued(60)
    relay = relay_to(ScriptedPublisher(slow))
    assert [claimed(), claimed(), claimed()] == [20, 4, 4]
    seconds_a_message = 0
    assert [claimed(), claimed()] == [4, 20]


@pytest.mark.parametrize(
    ("round_trips", "rows", "seconds", "slow"),
    [
        pytest.param([], 0, 0.1, [True, True, True], id="a long backlog"),
        pytest.param([], 0, 0.012, [False, False, True], id="dead rows on a quick server"),
        pytest.param([3], 0, 0.012, [False, False, True], id="the same after a stall"),
        pytest.param(10 * [0.01], 0, 0.012, [False, False, False], id="a far server"),
        pytest.param([], 500, 0.1, [False, False, False], id="full batches"),
    ],
)
def test_a_claim_counts_as_slow_unless_its_batch_size_or_network_latency_explains_it(
    round_trips, rows, seconds, slow
):
    cursor = policy.ClaimCursor()
    for each in round_trips:
        cursor.record_round_trip(each)
    assert [cursor.record_claim(rows, began, began + seconds) for began in (1, 2, 3)] == slow
