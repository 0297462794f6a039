"""Work in a process of its own, on the database of the test: to be killed without warning.

A child is a function ``work(say, *arguments)``. What it says is a line that the parent waits for, so a
test kills it at a known point and not after some time.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from tests.support import forks

type Say = Callable[[str], None]

PATIENCE = 60


def extra_time_to_stop(arguments: list[str]) -> int:
    """Return the extra seconds that this command may need after SIGTERM. Only Celery's workers get any.

    At a warm shutdown, Celery 5.7 forgets a task that it has sent to a pool process and that this process has not
    accepted yet. The process runs it, and then sleeps 300 times for 0.1 s because nobody reads the result.
    On a busy machine, that can take longer than 30 seconds.
    """
    return 90 if {"celery", "worker"} <= set(arguments) else 0


def signal_groups(pid: int, number: int) -> list[int]:
    """Signal the groups of a process and of its children, such as a supervisor's workers. Return them."""
    groups = [pid]
    with suppress(OSError):
        if number == signal.SIGSTOP:  # It must not start a child after they have been listed.
            os.killpg(pid, number)
        groups += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    for each in groups:
        with suppress(ProcessLookupError):
            os.killpg(each, number)
    return groups


def python_path(*folders: object) -> str:
    """``PYTHONPATH`` with these before what it has."""
    return os.pathsep.join(filter(None, [*map(str, folders), os.environ.get("PYTHONPATH")]))


class Child:
    """A running child. Use it in a ``with``: it is killed at the end if it still lives."""

    def __init__(self, work: Callable[..., None], *arguments: str) -> None:
        from django.db import connections

        connection = connections["default"]
        connection.close()
        self._process = forks.Popen(
            [sys.executable, "-m", __name__, f"{work.__module__}:{work.__name__}", *arguments],
            stdout=subprocess.PIPE,
            text=True,
            env={
                **os.environ,
                "DJANGO_SETTINGS_MODULE": os.environ["DJANGO_SETTINGS_MODULE"],
                "CHILD_DATABASE": json.dumps(connection.settings_dict, default=str),
            },
        )

    def __enter__(self) -> Child:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()

    def wait_to_hear(self, word: str) -> None:
        """Return when the child has said it."""
        while self.hear() != word:
            pass

    def hear(self) -> str:
        """The next thing that the child says."""
        guard = threading.Timer(PATIENCE, self._process.kill)
        guard.start()
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        guard.cancel()
        if not line:
            raise AssertionError("the child ended, or was silent for too long")
        return line.strip()

    def kill(self) -> None:
        """SIGKILL: it can neither roll back nor clean up."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGKILL)
        self._process.wait(PATIENCE)
        if self._process.stdout is not None:
            self._process.stdout.close()

    def signal(self, number: int) -> None:
        """Send it a signal that it may answer in its own way."""
        self._process.send_signal(number)

    def wait(self) -> int:
        """The exit code of a child that ends by itself."""
        return self._process.wait(PATIENCE)

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None


def stand_still() -> None:
    """Until killed, or until the parent is long gone."""
    threading.Event().wait(10 * PATIENCE)
    os._exit(1)


def _main(work: str, *arguments: str) -> None:
    import django

    django.setup()
    from django.core.signals import setting_changed
    from django.db import connections

    database: dict[str, Any] = json.loads(os.environ["CHILD_DATABASE"])
    connections["default"].close()
    del connections["default"]
    connections.settings["default"] = database
    # The child may assign to settings.OUTBOX, which the apps have already read.
    setting_changed.send(None, setting="OUTBOX", value=None, enter=False)
    module, name = work.split(":")
    getattr(import_module(module), name)(_say, *arguments)


def _say(word: str) -> None:
    print(word, flush=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
