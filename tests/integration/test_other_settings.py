"""Whatever a project's settings are, every command, page, act, check and probe does the same."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import services
from tests.support.pgbouncer import pgbouncer

#: Each test builds a project from nothing.
pytestmark = pytest.mark.thorough

ROOT = Path(__file__).parents[2]
PROJECTS = [
    pytest.param("the defaults", marks=pytest.mark.deep),
    "naive times",
    pytest.param("another time zone", marks=pytest.mark.deep),
    "a replica that lags",
    "an outbox in a second database",
    "a transaction around each request",
    pytest.param("users of its own", marks=pytest.mark.deep),
    pytest.param("an admin site of its own", marks=pytest.mark.deep),
    "another language",
    "a pool of connections",
    "autocommit off",
]


def tour(project: str, **environment: str) -> None:
    """See it all in a process of its own, which has these settings from its beginning."""
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-m", "tests.projects.tour"],
        cwd=ROOT,
        env={
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.projects.settings",
            "PROJECT": project,
            **environment,
        },
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.full_except("autocommit off", "a replica that lags")
@pytest.mark.parametrize("project", PROJECTS)
def test_every_command_page_and_probe_works_with(project: str) -> None:
    tour(project)


@pytest.mark.full
@pytest.mark.parametrize("vendor", ["mysql", "sqlite"])
def test_times_without_a_zone_are_right_on(vendor: str) -> None:
    if vendor == "mysql":
        services.require(services.MYSQL_URL, "MariaDB")
    tour("naive times in UTC", PROJECT_VENDOR=vendor)


@pytest.mark.full
def test_every_command_page_and_probe_works_behind_a_pooler() -> None:
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    with pgbouncer(sessions=5) as port:
        tour("a pooler", PROJECT_POOLER=str(port))
