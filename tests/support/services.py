"""Where the real services are, and whether they answer.

Addresses come from environment variables. A test that needs a missing service is skipped with the
reason; where ``CI`` is set it is an error instead.
"""

from __future__ import annotations

import os
import shutil
from functools import lru_cache
from typing import NoReturn
from urllib.parse import urlsplit

import environ

from tests.support.ports import listens

env = environ.Env()

POSTGRESQL_URL = env.str("TEST_POSTGRESQL_URL", "postgres://postgres@127.0.0.1:5432/postgres")
MYSQL_URL = env.str("TEST_MYSQL_URL", "mysql://root@127.0.0.1:3306/test")
AMQP_URL = env.str("TEST_AMQP_URL", "amqp://guest:guest@127.0.0.1:5672/%2F")

IN_CI = env.bool("CI", False)


@lru_cache
def answers(url: str) -> bool:
    """Whether something listens at the address of the URL."""
    address = urlsplit(url)
    return listens(address.port or 0, address.hostname or "")


def require(url: str, name: str) -> None:
    """Skip the running test where the service is missing; fail it where CI is set."""
    if not answers(url):
        address = urlsplit(url)
        do_without(f"{name} does not answer at {address.hostname}:{address.port}")


def chromium() -> str:
    """The path of Debian's Chromium. Skips the running test where there is none; fails it in CI."""
    # The headless shell starts and opens a page with less than half the work.
    installed = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    found = env.str("TEST_CHROMIUM", "") or installed
    if not found:
        do_without("there is no chromium on the PATH, and TEST_CHROMIUM names none")
    return found


def do_without(reason: str) -> NoReturn:
    """Skip the running test for what this machine lacks; fail it where CI is set."""
    import pytest  # the settings import this module, and so does each of the tests' many processes

    if IN_CI:
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def session_name(prefix: str = "outbox_test") -> str:
    """A name that no other test session uses: for databases, vhosts, queues."""
    return f"{prefix}_{os.getpid()}"
