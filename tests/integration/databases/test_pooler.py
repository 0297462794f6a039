"""Behind PgBouncer in transaction mode a session belongs to everybody: nothing may stay behind in it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace

import pytest
from django.db import connection

from django_outbox.consumers import Consumer, Processed, process_once
from django_outbox.databases import Database
from django_outbox.messages.batches import Published
from tests.support.aliases import set_up
from tests.support.databases import on_postgresql
from tests.support.messages import received
from tests.support.pgbouncer import pgbouncer
from tests.support.rows import LIMITS, new_message, write

pytestmark = on_postgresql

_LEFT = """
SELECT current_setting('lock_timeout'), current_setting('statement_timeout'),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
    (SELECT count(*) FROM pg_listening_channels()),
    (SELECT count(*) FROM pg_prepared_statements)
"""
_KEEPALIVE = """
SELECT current_setting('tcp_keepalives_idle')::int, current_setting('tcp_keepalives_interval')::int,
    current_setting('tcp_keepalives_count')::int
"""


@pytest.fixture
def pooled(database: Database) -> Iterator[None]:
    """``default`` leads through a pooler that has one session for all."""
    with (
        pgbouncer() as port,
        set_up(HOST="127.0.0.1", PORT=str(port), DISABLE_SERVER_SIDE_CURSORS=True),
    ):
        yield


def left_in_the_session() -> tuple[object, ...]:
    with connection.cursor() as cursor:
        cursor.execute(_LEFT)
        found: tuple[object, ...] = cursor.fetchone()
        return found


def keepalive() -> tuple[int, int, int]:
    """What the server does for this session's socket: seconds of silence, seconds between questions, how many."""
    with connection.cursor() as cursor:
        cursor.execute(_KEEPALIVE)
        found: tuple[int, int, int] = cursor.fetchone()
        return found


NOTHING = ("0", "0", 0, 0, 0)


def test_a_relay_that_is_to_be_woken_polls_and_says_why_once(
    database: Database, pooled: None, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "django_outbox")
    listener = database.listener()
    try:
        assert not listener.prepare()
        assert not listener.wait(0)
        assert not listener.prepare()
        listener.cancel()
        assert left_in_the_session() == NOTHING
    finally:
        listener.close()
    assert [record.event for record in caplog.records] == ["listening_pooled"]
    assert "OUTBOX['WAKEUP']" in caplog.text


def test_claims_and_settles_leave_nothing_in_the_session(database: Database, pooled: None) -> None:
    write(database, *(new_message(aggregate=("t", "1")) for _ in range(3)))
    for _ in range(3):
        batch = database.claim(replace(LIMITS, rows=1), "host:1")
        assert batch is not None
        assert not database.settle(batch.token, {row.row_id: Published() for row in batch.claimed})
    assert left_in_the_session() == NOTHING


def test_the_server_ends_the_session_of_a_machine_that_is_gone_within_a_minute(
    database: Database,
) -> None:
    seen = []
    process_once(
        Consumer(name="ledger", handler=lambda message: seen.append(keepalive())), received()
    )
    [(silence, interval, questions)] = seen
    assert 0 < silence + interval * questions <= 60


def test_the_inbox_leaves_nothing_in_the_session(database: Database, pooled: None) -> None:
    before = keepalive()
    seen = []
    consumer = Consumer(name="ledger", handler=lambda message: seen.append(left_in_the_session()))
    message = received()
    assert process_once(consumer, message) is Processed.HANDLED
    assert process_once(consumer, message) is Processed.DUPLICATE
    assert seen == [NOTHING]
    assert left_in_the_session() == NOTHING
    assert keepalive() == before


def test_the_check_of_the_server_finds_the_pooler(
    database: Database, pooled: None, outbox_settings
) -> None:
    assert database.server_problems() == [], "it polls by itself"
    outbox_settings(WAKEUP="notify")
    [(problem, _hint)] = database.server_problems()
    assert "pooler" in problem
