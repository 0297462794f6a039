"""A Redis of one test's own: it may be filled, made read-only and stopped."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
import redis

from tests.support.ports import free_port, listens
from tests.support.services import do_without
from tests.support.threads import wait_until


class RedisServer:
    """A running server. What ``refuse`` asks for lasts until ``accept``."""

    def __init__(self, folder: Path, port: int | None = None) -> None:
        folder.mkdir(exist_ok=True)
        self.port = port or free_port()
        arguments = ["--bind", "127.0.0.1", "--save", "", "--dir", str(folder)]
        self._process = subprocess.Popen(
            ["redis-server", "--port", str(self.port), *arguments], stdout=subprocess.DEVNULL
        )
        wait_until(partial(listens, self.port), "Redis is up")
        self.client = redis.Redis(port=self.port)

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    def refuse(self, how: str) -> None:
        """Take no writes: ``full``, ``read-only`` as after a failover, or ``without replicas``."""
        if how == "full":
            self.client.config_set("maxmemory", 1)
        elif how == "read-only":
            self.client.replicaof("127.0.0.1", 1)  # type: ignore[no-untyped-call]
        else:
            self.client.config_set("min-replicas-to-write", 1)

    def accept(self) -> None:
        """Take writes again."""
        self.client.replicaof("NO", "ONE")  # type: ignore[no-untyped-call]
        self.client.config_set("maxmemory", 0)
        self.client.config_set("min-replicas-to-write", 0)

    def stop(self) -> None:
        self.client.close()
        self._process.kill()
        self._process.wait()


@pytest.fixture
def redis_server(tmp_path: Path) -> Iterator[RedisServer]:
    """A Redis server of this test's own."""
    if shutil.which("redis-server") is None:
        do_without("there is no redis-server to start one of our own")
    server = RedisServer(tmp_path)
    yield server
    server.stop()


class Sentinel:
    """A master with one replica, and a Sentinel that knows them as "shop"."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.old, self.new = (RedisServer(folder / name) for name in ("old", "new"))
        stack.callback(self.old.stop)
        stack.callback(self.new.stop)
        self.old.client.config_set("repl-diskless-sync-delay", 0)
        self.new.client.replicaof("127.0.0.1", self.old.port)
        wait_until(lambda: self.new.client.info()["master_link_status"] == "up", "it replicates")
        port, conf = free_port(), folder / "sentinel.conf"
        conf.write_text(
            f"bind 127.0.0.1\nport {port}\nsentinel monitor shop 127.0.0.1 {self.old.port} 1\n"
        )
        process = subprocess.Popen(["redis-server", conf, "--sentinel"], stdout=subprocess.DEVNULL)
        stack.enter_context(process)
        stack.callback(process.kill)
        wait_until(partial(listens, port), "Sentinel is up")
        self.url = f"sentinel://127.0.0.1:{port}/0"
        self._client = stack.enter_context(redis.Redis(port=port))

    def begin_failover(self) -> None:
        """Start a failover once the replica has everything that was written so far."""
        written = self.old.client.info()["master_repl_offset"]
        wait_until(
            lambda: self.new.client.info()["master_repl_offset"] >= written,
            "the replica has it all",
        )

        def is_accepted() -> bool:
            with suppress(redis.ResponseError):  # It has not heard from the replica yet.
                return bool(self._client.execute_command("SENTINEL", "FAILOVER", "shop"))
            return False

        wait_until(is_accepted, "the failover has begun", every=0.1)

    def wait_for_new_master(self) -> None:
        master = partial(self._client.sentinel_master, "shop")
        wait_until(lambda: master()["port"] == self.new.port, "Sentinel names the new master")


@pytest.fixture
def redis_sentinel(tmp_path: Path) -> Iterator[Sentinel]:
    """Redis behind Sentinel, for this test only."""
    if shutil.which("redis-server") is None:
        do_without("there is no redis-server to start one of our own")
    with ExitStack() as stack:
        yield Sentinel(tmp_path, stack)
