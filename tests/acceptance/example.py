"""The example project's commands as real processes, in an environment that sets only what a test says."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tests.support import forks, services
from tests.support.ports import free_port
from tests.support.threads import wait_until

ROOT = Path(__file__).parents[2]
#: Seconds. Generous: a loaded machine is slow, and only a failing test waits so long.
PATIENCE = 240
_OURS = (
    "CELERY_",
    "DJANGO_",
    "OUTBOX_",
    "DATABASE_URL",
    "DEBUG",
    "SECRET_KEY",
    "ALLOWED_HOSTS",
    "LOG_LEVEL",
    "SERVICE",
)

ISSUE = """
from example_project.billing.samples import draft
from example_project.billing.services import issue_invoice, record_payment
record_payment(issue_invoice(draft().pk).pk)
"""


def environment(**variables: str) -> dict[str, str]:
    """This process's environment with none of the example's variables but these."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(_OURS)}
    return {**inherited, **variables}


def copy_example(root: Path) -> None:
    """Copy the example for a test that changes its key files, which other tests share."""
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "example_project", root / "example_project", ignore=ignored)
    shutil.copy(ROOT / "manage.py", root)


def command(*arguments: str, root: Path = ROOT) -> list[str]:
    """``manage.py`` with these arguments; a warning of Python is an error."""
    return [sys.executable, "-W", "error", str(root / "manage.py"), *arguments]


def manage(
    *arguments: str, root: Path = ROOT, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run one of the example's commands to its end."""
    return forks.run(
        command(*arguments, root=root),
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


def manage_well(*arguments: str, root: Path = ROOT, **variables: str) -> str:
    """The same, and all that it printed; fails where it fails."""
    ran = manage(*arguments, root=root, **variables)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


def consuming(**variables: str) -> AbstractContextManager[None]:
    """Run the ledger's consumer until the block ends."""
    return _running(command("outbox_consume", "--queue", "ledger"), variables)


def celery(*arguments: str, **variables: str) -> AbstractContextManager[None]:
    """Run the example's Celery worker or beat until the block ends."""
    return _running(
        [sys.executable, "-m", "celery", "-A", "example_project", *arguments], variables
    )


@contextmanager
def serving(variables: dict[str, str], root: Path = ROOT) -> Iterator[str]:
    """Run the example's web server until the block ends, and yield its URL."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    arguments = command("runserver", "--noreload", "--insecure", address, root=root)
    with subprocess.Popen(arguments, env=environment(**variables)) as server:
        try:
            wait_until(lambda: services.listens(port, "127.0.0.1"), "the server listens")
            yield f"http://{address}"
        finally:
            server.terminate()
            server.wait(PATIENCE)


@contextmanager
def _running(arguments: list[str], variables: dict[str, str]) -> Iterator[None]:
    process = forks.Popen(arguments, cwd=ROOT, env=environment(**variables))
    try:
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE) == 0
