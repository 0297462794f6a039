"""Measure how much the database reads for a piece of work, which does not depend on the machine's speed."""

import pytest
from django.db import connection

from django_outbox.models import Delivery, OutboxMessage


def execute(sql, *params):
    with connection.cursor() as cursor:
        cursor.execute(sql, params or None)
        return cursor.fetchall() if cursor.description else None


def read_so_far():
    if connection.vendor == "mysql":
        counters = execute(
            "SHOW SESSION STATUS WHERE Variable_name RLIKE '^Handler_(read|icp_attempts)'"
        )
        return sum(int(value) for _, value in counters)
    if connection.pg_version < 150000:
        pytest.skip("PostgreSQL before version 15 cannot flush its statistics")
    execute("SELECT pg_stat_force_next_flush()")
    pages = "SELECT sum(pg_stat_get_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'django_outbox%'"
    return int(execute(pages)[0][0])


def cost_of(work):
    """Return the pages that PostgreSQL reads, the rows that MySQL reads, or SQLite's steps in hundreds."""
    if connection.vendor == "sqlite":
        steps = []
        connection.connection.set_progress_handler(lambda: steps.append(1), 100)
        work()
        connection.connection.set_progress_handler(None, 0)
        return len(steps)
    before = read_so_far()
    work()
    return read_so_far() - before


def analyze():
    if connection.vendor == "sqlite":  # It never collects statistics by itself.
        return
    for model in (OutboxMessage, Delivery):
        execute(f"ANALYZE {'TABLE' if connection.vendor == 'mysql' else ''} {model._meta.db_table}")
