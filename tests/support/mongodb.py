"""A MongoDB server of the tests' own: a replica set of one, in a folder that goes with it."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib.util import find_spec
from typing import Any

import pytest
from django.apps import apps
from django.db import connections
from pytest_django.plugin import DjangoDbBlocker

from tests.support.ports import free_port
from tests.support.services import do_without, session_name

#: Seconds for a server to start and to elect itself.
_PATIENCE = 60


def _memory_folder() -> str | None:
    """Return a folder in memory if there is room. MongoDB waits for the disk for each index it creates."""
    folder = "/dev/shm"
    has_room = os.access(folder, os.W_OK) and shutil.disk_usage(folder).free > 4 * 2**30
    return folder if has_room else None


class MongoDBServer:
    """A running server. ``is_standalone``: no replica set, and so no transactions."""

    def __init__(self, *, is_standalone: bool = False) -> None:
        import pymongo

        self.port = free_port()
        self._folder = tempfile.mkdtemp(prefix="mongod-", dir=_memory_folder())
        user: dict[str, Any] = {}
        if os.getuid() == 0:  # it does not run as root
            shutil.chown(self._folder, "nobody")
            user = {"user": "nobody", "group": "nogroup", "extra_groups": []}
        replica_set = [] if is_standalone else ["--replSet", "rs0"]
        self._process = subprocess.Popen(
            [
                "mongod",
                *("--dbpath", self._folder, "--port", str(self.port), "--bind_ip", "127.0.0.1"),
                # The server aborts a transaction that fills a tenth of its cache. 10,000 messages take 22 MB.
                *("--nounixsocket", "--wiredTigerCacheSizeGB", "1", *replica_set),
                *("--setParameter", "enableTestCommands=1"),  # for failing()
                *("--setParameter", "diagnosticDataCollectionEnabled=false"),  # costs CPU when idle
            ],
            stdout=subprocess.DEVNULL,
            **user,
        )
        with pymongo.MongoClient("127.0.0.1", self.port, directConnection=True) as client:
            if not is_standalone:
                member = {"_id": 0, "host": f"127.0.0.1:{self.port}"}
                client.admin.command("replSetInitiate", {"_id": "rs0", "members": [member]})
            self._wait_until_elected(client)

    @property
    def url(self) -> str:
        return f"mongodb://127.0.0.1:{self.port}/"

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _wait_until_elected(self, client: Any) -> None:
        deadline = time.monotonic() + _PATIENCE
        while not client.admin.command("hello")["isWritablePrimary"]:
            assert time.monotonic() < deadline, "the replica set has no primary"
            time.sleep(0.02)


@pytest.fixture(scope="session")
def mongodb(django_db_blocker: DjangoDbBlocker) -> Iterator[dict[str, Any]]:
    """The settings of a database on a server of this session, which has the outbox's collections."""
    if shutil.which("mongod") is None:
        do_without("mongod is not on the PATH")
    if find_spec("django_mongodb_backend") is None:
        do_without("the dependency group 'mongodb' is not installed")
    from django_outbox.mongodb.documents import make_collections

    server = MongoDBServer()
    settings = {
        **connections.settings["sqlite"],
        "ENGINE": "django_mongodb_backend",
        "HOST": server.url,
        "NAME": session_name(),
        "OPTIONS": {},
    }
    try:
        with django_db_blocker.unblock(), default_at(settings):
            for app in ("django_outbox", "django_outbox_encryption"):
                make_collections(apps.get_app_config(app), using="default")
        yield settings
    finally:
        close_clients()
        server.stop()


@contextmanager
def another_server(*, is_standalone: bool = False) -> Iterator[MongoDBServer]:
    """Have ``default`` lead to a server that may be stopped."""
    server = MongoDBServer(is_standalone=is_standalone)
    options = {"serverSelectionTimeoutMS": 2000}
    settings = {**connections.settings["default"], "HOST": server.url, "OPTIONS": options}
    try:
        with default_at(settings):
            yield server
    finally:
        server.stop()


def with_options(**options: Any) -> AbstractContextManager[None]:
    """Connect ``default`` to the same database with other options of pymongo."""
    return default_at({**connections.settings["default"], "OPTIONS": options})


@contextmanager
def failing(command: str, *, times: int | None = None, **how: Any) -> Iterator[None]:
    """Make the server fail a command, so many times or always. ``how`` is the data of its failCommand."""
    admin = connections["default"].database.client.admin
    mode = "alwaysOn" if times is None else {"times": times}
    data = {"failCommands": [command], **how}
    admin.command("configureFailPoint", "failCommand", mode=mode, data=data)
    try:
        yield
    finally:
        admin.command("configureFailPoint", "failCommand", mode="off")


@contextmanager
def default_at(settings: dict[str, Any]) -> Iterator[None]:
    """Have ``default`` lead to another database for a while."""
    before = connections.settings["default"]
    _lead_to(settings)
    try:
        yield
    finally:
        _lead_to(before)


def close_clients() -> None:
    """Close those that the backend keeps by alias: they outlive its connections, and their server."""
    from django_mongodb_backend.base import DatabaseWrapper

    while DatabaseWrapper._connection_pools:
        DatabaseWrapper._connection_pools.popitem()[1].close()


def _lead_to(settings: dict[str, Any]) -> None:
    connection: Any = connections["default"]
    connection.close()
    close_clients()
    del connections["default"]
    connections.settings["default"] = {**settings}
