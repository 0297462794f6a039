"""The status names what keeps PostgreSQL from removing old rows."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import psycopg
import pytest
from django.db import connection

from django_outbox.contrib.health.views import stats_and_problems
from django_outbox.databases import vacuum
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.databases import on_postgresql
from tests.support.status import deliver, running

pytestmark = [
    pytest.mark.slow,
    on_postgresql,
    pytest.mark.usefixtures("database"),
]


def session(**changes):
    parameters = {**connection.get_connection_params(), "application_name": "report", **changes}
    return closing(psycopg.connect(**parameters))


def said(stats):
    return [
        f"{e.summary} {e.details} {e.advice}" for e in diagnose(stats) if e.code == "vacuum_blocked"
    ]


def test_an_open_snapshot_is_named_once_it_is_old(outbox_settings):
    with session() as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        backup.execute("SELECT 1")
        named = f"{backup.info.backend_pid} (report)"
        assert named not in str(said(collect_status()))
        outbox_settings(ALERT_AGE=0.001)
        assert named in str(said(collect_status()))


@pytest.mark.parametrize(("minutes", "is_ours"), [(60, True), (1, False)])
def test_the_session_of_a_running_handler_is_not_to_be_ended(minutes, is_ours):
    deliver(**running(minutes))
    holder = vacuum.VacuumHolder("session", "17", "", None, timedelta(hours=1), 10, False)
    [text] = said(replace(collect_status(), vacuum_holders=(holder,)))
    assert ("'ledger'" in text, "pg_terminate_backend" in text) == (is_ours, not is_ours)


def test_a_backup_does_not_fail_the_health_check(outbox_settings):
    outbox_settings(ALERT_AGE=0.001)
    with session() as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        backup.execute("SELECT 1")
        stats, failing = stats_and_problems(None, None, None, False, True)
    assert said(stats)
    assert failing == []


def test_a_transaction_of_another_database_counts_once_it_has_written(monkeypatch):
    monkeypatch.setattr(vacuum, "OTHER_DATABASE_AGE", timedelta(0))
    monkeypatch.setattr(vacuum, "_HOLDERS", vacuum._HOLDERS.replace("LIMIT 10", ""))

    def holders(pid):
        return [e for e in vacuum.vacuum_holders("default", timedelta(0)) if e.name == str(pid)]

    with session(dbname="postgres") as other:
        other.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        other.execute("SELECT 1")
        assert holders(other.info.backend_pid) == []
        other.execute("SELECT txid_current()")
        [holder] = holders(other.info.backend_pid)
    assert "'postgres'" in said(replace(collect_status(), vacuum_holders=(holder,)))[0]


@pytest.mark.parametrize(
    ("kind", "is_active", "advice"),
    [
        ("slot", False, "drop the slot"),
        ("slot", True, "hot_standby_feedback"),
        ("standby", True, "hot_standby_feedback"),
        ("prepared", False, "ROLLBACK PREPARED"),
    ],
)
def test_each_kind_of_holder_has_its_advice(kind, is_active, advice):
    holder = vacuum.VacuumHolder(kind, "frankfurt", "", None, timedelta(hours=1), 10**6, is_active)
    [text] = said(replace(collect_status(), vacuum_holders=(holder,)))
    assert "frankfurt" in text
    assert advice in text
