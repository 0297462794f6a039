"""What only PostgreSQL can do for a claim, and what its planner must not do to it."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import connection, transaction

from django_outbox.databases import Database, postgresql, transactions
from django_outbox.messages.batches import Batch, Limits, Published
from django_outbox.messages.routing import EVERY_TOPIC
from tests.support.bulk_rows import fill, text
from tests.support.databases import on_postgresql
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere

pytestmark = on_postgresql

LONG = 60.0


def test_a_claim_does_not_wait_for_the_claim_lock_if_every_topic_is_unordered(
    database: Database,
) -> None:
    loose = Limits(rows=5, bytes=LIMITS.bytes, lease=LIMITS.lease, unordered=EVERY_TOPIC)
    write(database, *(new_message() for _ in range(10)))
    with transaction.atomic(), connection.cursor() as cursor:
        key = postgresql.lock_key(database._oid(), postgresql.CLAIM_LOCK)  # type: ignore[attr-defined]
        cursor.execute(f"SELECT pg_advisory_xact_lock({key})")
        batch = elsewhere(lambda: database.claim(loose, "host:1")).result(LONG)
    assert batch is not None
    assert len(batch) == 5


def test_a_relay_that_freezes_during_its_claim_does_not_block_another_relay(
    database: Database,
) -> None:
    write(database, new_message(), new_message())
    one = Limits(rows=1, bytes=LIMITS.bytes, lease=LIMITS.lease)
    stopped, thawed = threading.Event(), threading.Event()

    def freeze(execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        result = execute(sql, params, many, context)
        if "SKIP LOCKED" in sql:
            stopped.set()
            assert thawed.wait(LONG)
        return result

    def frozen() -> Batch | None:
        with connection.execute_wrapper(freeze):
            return database.claim(one, "frozen")

    freezing = elsewhere(frozen)
    assert stopped.wait(LONG)
    try:
        other = database.claim(LIMITS, "other")
    finally:
        thawed.set()
    first = freezing.result(LONG)
    assert first is not None
    assert other is not None
    assert [len(first), len(other)] == [1, 1]


@pytest.fixture
def commits(database: Database) -> Iterator[list[str]]:
    """What ``synchronous_commit`` is at the end of each transaction that changes the outbox."""
    said: list[str] = []
    with connection.cursor() as cursor:
        cursor.execute(
            """
            CREATE FUNCTION tell_of_commit() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN RAISE WARNING '%', current_setting('synchronous_commit'); RETURN NULL; END $$;
            CREATE CONSTRAINT TRIGGER tell_of_commit AFTER UPDATE ON django_outbox_outboxmessage
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION tell_of_commit()
            """
        )
    connection.connection.add_notice_handler(lambda notice: said.append(notice.message_primary))
    yield said
    with connection.cursor() as cursor:
        cursor.execute("DROP FUNCTION tell_of_commit CASCADE")


def test_a_claim_commits_asynchronously_and_a_settle_synchronously(
    database: Database, commits: list[str]
) -> None:
    write(database, new_message())
    batch = database.claim(LIMITS, "host:1")
    assert batch is not None
    assert commits == ["off"]
    database.settle(batch.token, {batch.claimed[0].row_id: Published()})
    assert commits == ["off", "on"]


@pytest.mark.parametrize("binds", ["client", "server"])
def test_claim_and_settle_reuse_prepared_statements_if_wakeup_is_notify(
    database: Database, outbox_settings: Callable[..., None], binds: str
) -> None:
    outbox_settings(WAKEUP="notify")
    # Options of its own: the connections of later tests share the dict.
    options = {**connection.settings_dict["OPTIONS"], "server_side_binding": binds == "server"}
    connection.settings_dict["OPTIONS"] = options
    connection.close()
    for number in range(3):
        write(database, new_message(payload=str(number)))
        batch = database.claim(LIMITS, "host:1")
        assert batch is not None
        assert [each.message.body for each in batch.claimed] == [str(number)]
        database.settle(batch.token, {batch.claimed[0].row_id: Published()})
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sum(generic_plans + custom_plans) FROM pg_prepared_statements"
            " WHERE name LIKE 'django_outbox%%' GROUP BY name"
        )
        assert cursor.fetchall() == [(3,), (3,)]


def test_a_claim_plan_prepared_on_an_empty_table_is_efficient_on_a_full_one(
    database: Database, outbox_settings: Callable[..., None]
) -> None:
    outbox_settings(WAKEUP="notify")
    with connection.cursor() as cursor:
        cursor.execute("VACUUM ANALYZE django_outbox_outboxmessage")
    for _turn in range(8):  # after five turns PostgreSQL settles on one plan for all
        assert database.claim(LIMITS, "idle") is None
    fill(20_000, text("n"))
    plan = ""

    def explain(
        execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        nonlocal plan
        before, _, claim = sql.rpartition("; ")
        execute(f"{before}; EXPLAIN (ANALYZE, TIMING OFF) {claim}", params, many, context)
        while context["cursor"].nextset():
            pass
        plan = "\n".join(line for (line,) in context["cursor"].fetchall())
        return execute("SELECT 1 WHERE FALSE", (), many, context)

    with connection.execute_wrapper(explain):
        database.claim(LIMITS, "host:1")
    rounds = re.findall(r"WindowAgg .*loops=(\d+)", plan)
    assert rounds == ["1"], "the rows to take were chosen again for each row of the table"


def test_prepared_claims_keep_working_after_the_table_is_altered(
    database: Database, outbox_settings: Callable[..., None]
) -> None:
    outbox_settings(WAKEUP="notify")
    assert database.claim(LIMITS, "host:1") is None
    with connection.cursor() as cursor:
        cursor.execute(
            "ALTER TABLE django_outbox_outboxmessage ALTER correlation_id TYPE varchar(300)"
        )
    try:
        write(database, new_message())
        assert database.claim(LIMITS, "host:1") is not None
    finally:
        with connection.cursor() as cursor:
            cursor.execute(
                "ALTER TABLE django_outbox_outboxmessage ALTER correlation_id TYPE varchar(255)"
            )


@pytest.mark.slow
def test_a_claim_that_times_out_on_a_table_lock_does_not_break_the_next_prepared_claim(
    database: Database,
    outbox_settings: Callable[..., None],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    outbox_settings(WAKEUP="notify")
    monkeypatch.setattr(postgresql, "CLAIM_LOCK_TIMEOUT", 1)
    monkeypatch.setattr(transactions, "TRANSACTION_ATTEMPTS", 1)
    locked, let_go = threading.Event(), threading.Event()

    def lock() -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("LOCK TABLE django_outbox_outboxmessage IN ACCESS EXCLUSIVE MODE")
            locked.set()
            assert let_go.wait(LONG)

    locking = elsewhere(lock)
    assert locked.wait(LONG)
    assert database.claim(LIMITS, "host:1") is None
    let_go.set()
    locking.result(LONG)
    write(database, new_message())
    caplog.clear()
    assert database.claim(LIMITS, "host:1") is not None
    assert not caplog.records


def test_a_relay_warns_once_and_keeps_claiming_if_a_pooler_loses_its_prepared_statements(
    database: Database, outbox_settings: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    outbox_settings(WAKEUP="notify")
    caplog.set_level(logging.WARNING, "django_outbox")
    for _turn in range(3):
        write(database, new_message())
        assert database.claim(LIMITS, "host:1") is not None
        with connection.cursor() as cursor:
            cursor.execute("DEALLOCATE ALL")  # as if the next statement met another session
    assert [record.event for record in caplog.records] == ["plans_void"]  # type: ignore[attr-defined]
