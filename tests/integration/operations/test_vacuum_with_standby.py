"""The status names a real standby's feedback and a real replication slot."""

from contextlib import closing

import psycopg
import pytest

from django_outbox.databases import vacuum
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.database_servers import PostgreSQLServer
from tests.support.postgresql_server import logical_database  # noqa: F401 - a fixture
from tests.support.threads import wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("logical_database")]


@pytest.fixture(scope="module")
def server():
    with PostgreSQLServer("hot_standby_feedback=on", "wal_receiver_status_interval=1") as running:
        yield running


@pytest.fixture(scope="module")
def postgresql_port(server):
    return server.port


def said():
    found = [each for each in diagnose(collect_status()) if each.code == "vacuum_blocked"]
    return " ".join(f"{each.summary} {each.advice}" for each in found)


def run_transactions(server):
    for _ in range(20):
        server.query("SELECT txid_current()")


@pytest.mark.parametrize("has_slot", [False, True])
def test_a_long_query_on_a_standby_is_named(server, monkeypatch, has_slot):
    monkeypatch.setattr(vacuum, "BEHIND", 10)
    monkeypatch.setattr(vacuum, "BEHIND_UNUSED", 10)
    holder = "SELECT 1 FROM pg_replication_slots WHERE xmin IS NOT NULL UNION ALL"
    holder += " SELECT 1 FROM pg_stat_replication WHERE backend_xmin IS NOT NULL"
    with (
        server.standby(*["--create-slot", "--slot=frankfurt"] * has_slot) as standby,
        closing(psycopg.connect(standby.url())) as report,
    ):
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        wait_until(lambda: server.query(holder), "the standby has sent feedback", every=0.1)
        run_transactions(server)
        text = said()
        assert ("slot 'frankfurt'" if has_slot else "feedback of the standby") in text
        assert "hot_standby_feedback" in text
        if not has_slot:
            report.rollback()
            wait_until(lambda: not said(), "the query no longer holds anything", every=0.2)
    if has_slot:
        run_transactions(server)  # The standby's last feedback may have advanced the slot.
        wait_until(lambda: "drop the slot" in said(), "the slot is unused", every=0.2)
        server.query("SELECT pg_drop_replication_slot('frankfurt')")
        assert not said()
