"""``outbox_demo`` as a newcomer runs it: a real process, a database of its own."""

from __future__ import annotations

import re
import sqlite3
from pathlib import Path

import pytest

from tests.acceptance.example import copy_example, manage_well
from tests.integration.encryption.conftest import entry

STORY = [
    "1. Migrate",
    "migrated",
    "2. Commit",
    "committed",
    "enqueued",
    "pending, attempts 0",
    "3. Issue another one, and roll back",
    "before",
    "inside",
    "rolled back",
    "4. Run the relay",
    "claimed",
    "published",
    "handled",
    "5. Let the message arrive a second time",
    "duplicate dropped",
    "7. Let a message fail",
    "the books are closed",
    "dead delivery",
    "to ledger.invoices, the books are closed",
    "waits for it",
    "8. Rotate the key",
    "still decrypts     Ada Example",
    "What to try next",
    "createsuperuser",
    "http://127.0.0.1:8000/admin/",
    "outbox_relay --once",
    "example_project/README.md",
]


@pytest.fixture
def root(tmp_path: Path) -> Path:
    copy_example(tmp_path)
    return tmp_path


def assert_tells_the_story(output: str) -> None:
    position = 0
    for part in STORY:
        position = output.find(part, position)
        assert position >= 0, f"{part!r} is missing or out of order in:\n{output}"


def line(output: str, word: str) -> str:
    [found] = re.findall(rf"^ +{word} +(.*)$", output, re.MULTILINE)
    return str(found)


def counts(told: str) -> list[int]:
    return [int(number) for number in re.findall(r"(?<=: )\d+", told)]


def assert_rolls_both_back(output: str) -> None:
    rollback = output.split("3. ")[1].split("4. ")[0]
    before, inside = counts(line(rollback, "before")), counts(line(rollback, "inside"))
    assert [now - then for then, now in zip(before, inside, strict=True)] == [1, 1]
    assert counts(line(rollback, "rolled back")) == before


def test_the_demo_shows_a_messages_life_and_can_be_run_again(root: Path) -> None:
    path = root / "db.sqlite3"
    for run in (1, 2):
        output = manage_well("outbox_demo", root=root)
        assert_tells_the_story(output)
        assert_rolls_both_back(output)
        assert f".dev{run}." in line(output, "with the old key")
        assert f".dev{run + 1}." in line(output, "with the new key")
        assert f"key dev{run + 1}" in line(output, "the dead message")
        message_id = line(output, "enqueued").split(":")[0].replace("-", "")
        with sqlite3.connect(path) as database:
            [row] = database.execute(
                "SELECT status, attempts FROM django_outbox_outboxmessage WHERE message_id = ?",
                [message_id],
            )
            assert row == ("published", 1)
            statuses = dict(
                database.execute(
                    "SELECT status, count(*) FROM django_outbox_outboxmessage GROUP BY 1"
                )
            )
            deliveries = dict(
                database.execute("SELECT status, count(*) FROM django_outbox_delivery GROUP BY 1")
            )
            [(entries,)] = database.execute("SELECT count(*) FROM ledger_entry")
        database.close()
        assert statuses == {"published": 3 * run}
        assert deliveries == {"done": run, "dead": run, "blocked": run}
        assert entries == 2 * run
    assert (root / "development.keys").stat().st_mode & 0o777 == 0o600


@pytest.mark.full
def test_the_demo_does_not_rotate_keys_that_it_was_given(root: Path) -> None:
    keys = {"OUTBOX_KEYRING": entry("old"), "OUTBOX_INDEX_KEYRING": entry("i1")}
    assert "OUTBOX_KEYRING is set" in line(manage_well("outbox_demo", root=root, **keys), "skipped")
    assert list(root.glob("*.keys")) == []


@pytest.mark.full
def test_the_demo_runs_on_postgresql_by_one_variable(root: Path, postgresql_url: str) -> None:
    output = manage_well("outbox_demo", root=root, DATABASE_URL=postgresql_url)
    assert_tells_the_story(output)
    assert "PostgreSQL" in line(output, "database")


@pytest.mark.full
def test_the_way_to_postgresql_installs_its_driver_where_the_demo_runs(root: Path) -> None:
    """With uv not into whatever environment is active, but into the project's."""
    with_uv = manage_well("outbox_demo", root=root, UV="/usr/bin/uv")
    assert "uv run --no-dev --extra postgresql manage.py outbox_demo" in with_uv
    assert "pip install" not in with_uv
    without = manage_well("outbox_demo", root=root, UV="")
    assert re.search(r"python\S* -m pip install 'psycopg\[binary\]'", without)
