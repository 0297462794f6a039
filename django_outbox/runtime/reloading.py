"""Run a command in a child process, and restart it when the project's code changes.

Django's autoreloader finds the changes. Its own way to restart is not used, because it would kill
running handlers, and would give up after a syntax error.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from django.apps import apps
from django.utils import autoreload

from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.runtime.stop import kill_session, stop_on_signals

logger = get_logger("django_outbox.consumers")

#: The environment variable in which the child finds the id of the process that restarts it.
_RELOADER: Final = "DJANGO_OUTBOX_RELOADER"


def reloader_pid() -> int | None:
    """Return the id of the process that restarts this one after changes, or None if there is none."""
    return int(os.environ[_RELOADER]) if _RELOADER in os.environ else None


def run_with_reloader() -> None:
    """Run this process's command line again in a child, until SIGTERM or SIGINT.

    If the child fails, the next one starts after the next change.
    """
    changed = threading.Event()

    def note_change(file_path: Path, **kwargs: Any) -> bool:
        logger.info("%s changed, reloading.", file_path, extra={"event": "reloading"})
        changed.set()
        return True  # Django would otherwise end this process.

    reloader = autoreload.get_reloader()
    for folder, pattern in _project_files():
        reloader.watch_dir(folder, pattern)
    autoreload.file_changed.connect(note_change)
    # run() would wait until the apps are loaded.
    watch = partial(reloader.run, threading.current_thread()) if apps.ready else reloader.run_loop
    threading.Thread(target=watch, daemon=True).start()
    child = _start()
    with stop_on_signals(before_exit=lambda: _kill(child)) as stop:
        try:
            while not stop.wait(0.1):
                if changed.is_set() or child.poll() == 0:
                    _end(child)
                    changed.clear()
                    child = _start()
        finally:
            reloader.stop()
            _end(child)


def reload_after_failed_start(kind: type[BaseException], *details: Any) -> None:
    """As ``sys.excepthook``, start the reloader although the project could not be loaded.

    Its first child reports the same error.
    """
    if reloader_pid() is not None or not issubclass(kind, Exception):
        sys.__excepthook__(kind, *details)
        return
    run_with_reloader()
    os._exit(0)


def _project_files() -> Iterator[tuple[Path, str]]:
    """Yield folders and patterns for the project's code, of which only the child imports some."""
    root = Path(sys.path[0] or ".").resolve()
    packages = {file.parent for file in root.glob("*/__init__.py")}
    packages |= {Path(app.path) for app in apps.app_configs.values()}
    installed = sysconfig.get_path("purelib")
    yield root, "*.py"
    for package in packages:
        if not package.is_relative_to(installed):
            yield package, "**/*.py"


def _start() -> subprocess.Popen[bytes]:
    environment = {**os.environ, _RELOADER: str(os.getpid())}
    arguments = autoreload.get_child_arguments()
    return subprocess.Popen(arguments, env=environment, start_new_session=True)  # noqa: S603 - our own command line


def _kill(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    if hasattr(os, "killpg"):  # Windows has no sessions.
        kill_session(child.pid)


def _end(child: subprocess.Popen[bytes]) -> None:
    if child.poll() is not None:
        return
    child.terminate()
    try:
        child.wait(outbox_settings().shutdown_timeout.total_seconds())
    except subprocess.TimeoutExpired:
        _kill(child)
        logger.error(
            "Killed process %d, because its handlers did not finish within SHUTDOWN_TIMEOUT. Their"
            " messages are tried again when their LEASE has ended.",
            child.pid,
            extra={"event": "process_killed", "pid": child.pid},
        )
        child.wait()
