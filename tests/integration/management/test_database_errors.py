"""The operator's commands where the database is away or empty: one sentence, and no traceback."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError, call_command

from tests.support.aliases import set_up
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.outages import database_away, tables_missing

pytestmark = pytest.mark.slow

COMMANDS = [
    ["outbox_stats"],
    ["outbox_requeue", "--all"],
    ["outbox_discard", "--all", "--dry-run"],
    ["outbox_replay", "--all"],
    ["outbox_prune"],
    ["outbox_keys", "status"],
    ["outbox_reencrypt"],
]
every_command = pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command[0])


@every_command
@on_every_database
def test_a_database_without_the_tables_is_to_be_migrated(command: list[str], database: Any):
    with tables_missing(), pytest.raises(CommandError, match="migrate"):
        call_command(*command)


@every_command
@on_postgresql_and_mysql
def test_a_database_that_is_away_is_named(command: list[str], database: Any):
    with (
        database_away(),
        pytest.raises(CommandError, match=r"The database .*127\.0\.0\.1"),
    ):
        call_command(*command)


def test_a_role_without_rights_is_told_what_it_may_not_touch(database: Any):
    with (
        set_up(OPTIONS={"options": "-c role=pg_monitor"}),
        pytest.raises(CommandError, match="permission denied for table django_outbox_"),
    ):
        call_command("outbox_relay", "--once")
