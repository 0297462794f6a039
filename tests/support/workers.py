"""Workers and relays as real processes, on the database and the broker of the test.

What handlers do they write into a diary, which tests wait for: see tests/transports/behaviour.py.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen
from uuid import UUID

import pytest
from django.db import connections

from tests.support import forks
from tests.support.children import extra_time_to_stop, python_path, signal_groups
from tests.support.grace import SHORT_GRACE
from tests.support.threads import PATIENCE, wait_until

_ROOT = Path(__file__).parents[2]
#: The environment of a worker that reports often, and that knows the event types of tests/transports.
QUICKLY = {"CHILD_HEARTBEAT": "0.3", "CHILD_EVENTS": "1"}
#: The environment of a worker that waits for the shipped grace period before it takes work over.
SHIPPED_GRACE = {"CHILD_LEASE_GRACE": ""}


class Diary:
    """What the handlers of all processes of a test wrote down."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def entries(self, what: str = "", message_id: UUID | str | None = None) -> list[dict[str, Any]]:
        if not self.path.exists():
            return []
        lines = self.path.read_text().splitlines()
        found = [json.loads(line) for line in lines]
        return [
            entry
            for entry in found
            if what in ("", entry["what"]) and message_id in (None, entry["id"], UUID(entry["id"]))
        ]

    def wait_for(self, what: str, message_id: UUID | str | None = None, times: int = 1) -> None:
        wait_until(
            lambda: len(self.entries(what, message_id)) >= times,
            f"{what!r} is in the diary {times} times",
            every=0.05,
        )


class Process:
    """One process, killed at the end of the test if it still lives."""

    def __init__(self, arguments: list[str], environment: dict[str, str], log: Path) -> None:
        self.log = log
        self._arguments, self._environment = arguments, environment
        self._file = log.open("ab")
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        return forks.Popen(
            self._arguments,
            cwd=_ROOT,
            env=self._environment,
            stdout=self._file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def restart(self) -> None:
        """Start it again after its end."""
        self.kill()
        self._process = self._start()

    def restart_until(self, condition: Callable[[], object], what: str) -> None:
        """Restart it whenever it ends, until the condition holds. Each start renews the patience."""
        for _ in range(15):
            wait_until(lambda: not self.is_alive or condition(), what, every=0.1)
            if self.is_alive:
                return
            self.restart()
        pytest.fail(f"restarted it in vain until {what}")

    def kill(self) -> None:
        """SIGKILL to it alone: what it has started ends with it, or not, as in life."""
        if self.is_alive:
            self._process.send_signal(signal.SIGKILL)
        self._process.wait(PATIENCE)

    def stop(self) -> int:
        """SIGTERM, and its exit code."""
        self.signal(signal.SIGTERM)
        return self._process.wait(PATIENCE + extra_time_to_stop(self._arguments))

    def signal(self, number: int) -> None:
        """Send it a signal that it may answer in its own way."""
        self._process.send_signal(number)

    def signal_again(self, number: int) -> None:
        """Keep sending it the signal until it has ended."""
        wait_until(lambda: self.signal(number) or not self.is_alive, "it has ended", every=0.2)

    def close(self) -> None:
        """End it and everything it has started."""
        signal_groups(self._process.pid, signal.SIGSTOP)  # A supervisor would replace its children.
        signal_groups(self._process.pid, signal.SIGKILL)
        self._process.wait(PATIENCE)
        self._file.close()

    def wait(self) -> int:
        """The exit code of a process that ends by itself or was told to."""
        return self._process.wait(PATIENCE)

    @property
    def pid(self) -> int:
        return self._process.pid

    def wait_for_line(self, text: str) -> None:
        """Return when its log holds the text."""
        wait_until(lambda: text in self.text, f"{text!r} is in {self.log.name}", every=0.05)

    @property
    def text(self) -> str:
        return self.log.read_text(errors="replace")


class Workers:
    """Starts processes for one test."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.diary = Diary(folder / "diary")
        self._stack = ExitStack()
        self._count = 0

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()
        if self.diary.path.exists():
            print(self.diary.path.read_text()[-8000:])

    def outbox_consume(self, outbox: dict[str, Any], *arguments: str, **more: Any) -> Process:
        return self.manage(outbox, "outbox_consume", *arguments, **more)

    def outbox_relay(self, outbox: dict[str, Any], *arguments: str, **more: Any) -> Process:
        return self.manage(outbox, "outbox_relay", *arguments, **more)

    def manage(self, outbox: dict[str, Any], *arguments: str, **more: Any) -> Process:
        """``manage.py`` with these arguments."""
        return self._run(["-m", "django", *arguments], outbox, **more)

    def celery(
        self,
        outbox: dict[str, Any],
        broker: str,
        queue: str,
        *arguments: str,
        app: str = "tests.transports.celeryapp",
        ready: str = " ready.",
        **more: Any,
    ) -> Process:
        """A Celery worker with two processes, unless the arguments say otherwise.

        Returns when its log says ``ready``.
        """
        given = ["--concurrency", "2", "--loglevel", "INFO", "--without-gossip"]
        given += ["--without-mingle", "--hostname", f"worker{self._count}@%h"]
        worker = self._run(
            ["-m", "celery", "--app", app, "worker", *given, *arguments],
            outbox,
            CHILD_BROKER=broker,
            CHILD_QUEUE=queue,
            **more,
        )
        worker.wait_for_line(ready)
        return worker

    def _run(
        self,
        arguments: list[str],
        outbox: dict[str, Any],
        database: dict[str, Any] | None = None,
        **environment: str,
    ) -> Process:
        self._count += 1
        connection = connections["default"]
        settings = {**connection.settings_dict, **(database or {})}
        process = Process(
            [sys.executable, "-W", "ignore::UserWarning", *arguments],
            {
                **os.environ,
                "DJANGO_SETTINGS_MODULE": "tests.transports.settings",
                "CHILD_DATABASE": json.dumps(settings, default=str),
                "CHILD_OUTBOX": json.dumps(outbox),
                "CHILD_DIARY": str(self.diary.path),
                "CHILD_LEASE_GRACE": str(SHORT_GRACE),
                "PYTHONUNBUFFERED": "1",
                "PYTHONPATH": python_path(_ROOT),
                "C_FORCE_ROOT": "1",
                **environment,
            },
            self.folder / f"{self._count}.log",
        )
        self._stack.callback(process.close)
        return process


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Workers]:
    """Processes of this test."""
    with Workers(tmp_path) as made:
        yield made
    for log in sorted(tmp_path.glob("*.log")):
        print(
            f"----- {log.name}\n{log.read_text(errors='replace')[-8000:]}"
        )  # where the test failed


def scrape(port: int) -> str:
    """Return the metrics that a process serves on this port."""
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        return str(answer.read().decode())
