"""A process from the fork server behaves like one that Python has started from nothing."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support import forks
from tests.support.children import python_path

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can adopt a process"),
]

DESCRIBE = """
import os, sys
print(__name__, os.path.basename(sys.argv[0]), sys.argv[1:], sys.path, os.getcwd(), os.getppid())
print(os.environ["GREETING"], input(), os.getsid(0) == os.getpid(), file=sys.stderr)
sys.exit(3)
"""
IS_FORKED = "import sys; print('django' in sys.modules)"


@pytest.fixture(autouse=True)
def forks_are_on(monkeypatch, tmp_path_factory):
    monkeypatch.delenv("TEST_NO_FORKS", raising=False)
    # The repository's folder would hide a copy of the package that tox has installed.
    monkeypatch.chdir(tmp_path_factory.mktemp("empty"))


def is_forked(*arguments, **variables):
    command = [sys.executable, "-c", IS_FORKED, *arguments]
    ran = forks.run(command, env=os.environ | variables, capture_output=True)
    return {b"True\n": True, b"False\n": False}[ran.stdout]


@pytest.mark.parametrize("arguments", [["-c", DESCRIBE], ["-m", "describe"], ["describe.py"]])
def test_it_has_the_same_arguments_paths_streams_and_exit_code(tmp_path, arguments):
    (tmp_path / "describe.py").write_text(DESCRIBE)
    env = os.environ | {"GREETING": "hello", "PYTHONPATH": python_path(tmp_path / "library")}
    options = {"cwd": tmp_path, "env": env, "input": b"typed", "start_new_session": True}

    forked, usual = (
        run([sys.executable, *arguments, "a b"], capture_output=True, **options)
        for run in (forks.run, subprocess.run)
    )

    assert (forked.returncode, forked.stderr) == (3, b"hello typed True\n")
    assert forked.stdout == usual.stdout


def test_it_runs_its_exit_functions_and_flushes_its_output():
    program = "import atexit; atexit.register(print, 'last'); print('first')"
    ran = forks.run([sys.executable, "-c", program], capture_output=True)
    assert (ran.returncode, ran.stdout) == (0, b"first\nlast\n")


def test_it_can_be_killed():
    with forks.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_a_process_that_would_import_something_else_is_not_forked(tmp_path):
    (tmp_path / "django_outbox").mkdir()

    assert is_forked()
    assert not is_forked(PYTHONPATH=python_path(tmp_path))
    assert not is_forked(PSYCOPG_WAIT_FUNC="wait_select")
    assert not is_forked("--pool=gevent")
