"""Markers that choose the databases on which a test runs, through the fixture ``database``.

A test without one of them runs on the default database.
"""

from __future__ import annotations

import pytest

from tests.support import services

#: Every SQL database. MongoDB has the outbox's own tables, but not the models of most tests.
EVERY_DATABASE = ["postgresql", "mysql", "sqlite"]
WITH_MONGODB = [*EVERY_DATABASE, "mongodb"]


def on_databases(*aliases: object) -> pytest.MarkDecorator:
    """Run a test once on each of these databases. An alias may be a ``pytest.param``."""
    return pytest.mark.parametrize("database", aliases, indirect=True)


on_every_database = on_databases(*EVERY_DATABASE)
on_every_database_and_mongodb = on_databases(*WITH_MONGODB)
#: For tests of row locks, concurrent writers or lost connections, none of which SQLite has.
on_postgresql_and_mysql = on_databases("postgresql", "mysql")
on_postgresql = on_databases("postgresql")
on_mysql = on_databases("mysql")
on_sqlite = on_databases("sqlite")
on_mongodb = on_databases("mongodb")
#: For a test that does not choose its database, and cannot run if SQLite has to be the default one.
needs_postgresql = pytest.mark.skipif(
    not (services.IN_CI or services.answers(services.POSTGRESQL_URL)),
    reason="PostgreSQL does not answer",
)
