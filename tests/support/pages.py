"""Pages of the documentation, done as they say: in a fresh directory, their blocks one after the other."""

from __future__ import annotations

import doctest
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.support import forks

DOCS = Path(__file__).parents[2] / "docs"
_BLOCK = re.compile(
    r"^```(?:\{code-block\} )?(?P<language>\w+)\n(?::caption: (?P<caption>[^\n]+)\n\n)?(?P<text>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
_AT_THE_END = " (at the end)"
#: Runs a session as `manage.py shell` would, and fails where the answers differ.
_SESSION = """
import doctest, sys, django
from django.apps import apps
django.setup()
models = {model.__name__: model for model in apps.get_models()}
test = doctest.DocTestParser().get_doctest(sys.stdin.read(), models, "session", "page", 0)
flags = doctest.ELLIPSIS
sys.exit(bool(doctest.DocTestRunner(optionflags=flags).run(test).failed))
"""
#: A Celery app without workers, for a project that runs its consumer tasks with ``drain()``.
CELERY_APP = """
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery(broker="memory://")
app.autodiscover_tasks()
add_periodic_tasks(app)
"""
#: Seconds for a command, however busy the machine is.
_PATIENCE = 120


@dataclass(frozen=True)
class Block:
    language: str
    caption: str
    text: str


@dataclass(frozen=True)
class Reader:
    """Somebody who does what a page says."""

    directory: Path
    env: dict[str, str] = field(default_factory=dict)

    def do(self, text: str) -> list[Block]:
        """Write the files, type in the commands and sessions, compare what they print. Returns the blocks."""
        blocks = list(_blocks(text))
        for block in blocks:
            if block.caption:
                self._write(block)
            elif block.language == "pycon":
                self.run([sys.executable, "-c", _SESSION], stdin=block.text)
            elif block.language == "console":
                self._type_in(block.text)
        return blocks

    def _write(self, block: Block) -> None:
        path = self.directory / block.caption.removesuffix(_AT_THE_END)
        before = path.read_text("utf-8") + "\n\n" if block.caption.endswith(_AT_THE_END) else ""
        path.write_text(before + block.text, encoding="utf-8")

    def _type_in(self, text: str) -> None:
        """Run each command of a block, and compare its output with what stands below it."""
        for command in text.removeprefix("$ ").split("\n$ "):
            line, _, expected = command.partition("\n")
            if line.startswith("export "):
                name = line.removeprefix("export ").partition("=")[0]
                self.env[name] = self.run(
                    ["bash", "-c", f'exec 2>/dev/null; {line}; printf %s "${name}"']
                )
            elif "outbox_consume" in line and "--once" not in line:
                self._consume(line, expected)
            elif line:
                output = self.run(["bash", "-c", line], fails="\nCommandError: " in expected)
                assert not expected.strip() or _is_same(expected, output), f"$ {line}\n{output}"

    def _consume(self, line: str, expected: str) -> None:
        """Run what only Ctrl-C ends, until it has printed what is expected."""
        deadline = time.monotonic() + _PATIENCE
        with self.running(line) as (consumer, log):
            while not _is_same(expected, log.read_text()):
                is_waiting = consumer.poll() is None and time.monotonic() < deadline
                assert is_waiting, f"$ {line}\n{log.read_text()}"
                time.sleep(0.1)

    @contextmanager
    def running(self, line: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
        """A command at work, with the file of what it prints; ended as by Ctrl-C."""
        log = self.directory / "running.log"
        # A shell starts background jobs with SIGINT ignored, and the child would inherit that.
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        with log.open("w") as output:
            process = forks.Popen(
                ["bash", "-c", f"exec {line}"],
                cwd=self.directory,
                env=self.environment(),
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        try:
            yield process, log
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(_PATIENCE)

    def run(self, arguments: list[str], stdin: str = "", *, fails: bool = False) -> str:
        """The output of a command in the directory; errors and output together, as on a screen."""
        ran = forks.run(
            arguments,
            cwd=self.directory,
            env=self.environment(),
            input=stdin,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=_PATIENCE,
        )
        assert bool(ran.returncode) is fails, f"{arguments}\n{stdin}\n{ran.stdout}"
        return ran.stdout

    def environment(self) -> dict[str, str]:
        env = {name: value for name, value in os.environ.items() if not name.startswith("DJANGO_")}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        # Two files of one size written within a second would share a cached bytecode.
        return {
            **env,
            "PATH": path,
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONUNBUFFERED": "1",
            **self.env,
        }


def section(page: str, heading: str) -> str:
    """What stands below a heading of a page, up to the next one of its kind."""
    text = (DOCS / page).read_text(encoding="utf-8")
    return text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def opening(page: str) -> str:
    """Return the text of a page before its first section."""
    return (DOCS / page).read_text(encoding="utf-8").partition("\n## ")[0]


def set_up(*, celery: bool = False) -> str:
    """Return the settings to which every guide adds, as a reader with or without Celery writes them."""
    with_celery, _, without = _blocks(section("start.md", "Set up the outbox"))
    return with_celery.text if celery else without.text


def set_up_keys() -> str:
    """Return the settings for encryption, which read the keys from the environment."""
    return next(_blocks(section("start.md", "Set up the keys"))).text


def _blocks(text: str) -> Iterator[Block]:
    for found in _BLOCK.finditer(text):
        yield Block(found["language"], found["caption"] or "", found["text"])


def _is_same(expected: str, output: str) -> bool:
    return doctest.OutputChecker().check_output(expected, output, doctest.ELLIPSIS)
