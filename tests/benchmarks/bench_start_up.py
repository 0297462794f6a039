"""What adding the app costs a project that has Django's admin, compared with an earlier commit.

    python -m tests.benchmarks.bench_start_up [--against COMMIT] [--rounds 15] [--instructions]

Each figure is that of a whole new process with a warm bytecode cache, less the same process without the app.
Processor time is the median of the rounds. ``--instructions`` counts instructions with Valgrind instead, which
is slower, but gives the same result on a busy machine.
"""

from __future__ import annotations

import argparse
import os
import re
import resource
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]

SETTINGS = """
import os

SECRET_KEY = "only-for-this-benchmark"
contrib = ("admin", "auth", "contenttypes", "messages", "sessions")
INSTALLED_APPS = [*(f"django.contrib.{name}" for name in contrib), *os.environ["APPS"].split()]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
ROOT_URLCONF = "urls"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in range(400, 411)]
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
"""
SETUP = "import os, django; django.setup()\n"
PROGRAMS = {
    "django.setup()": SETUP,
    "with the URLs, enqueue and consumer": SETUP
    + "import urls\n"
    + "if os.environ['APPS']:\n"
    + "    from django_outbox import enqueue\n"
    + "    from django_outbox.consumers import consumer",
    "manage.py check": SETUP + "import django.core.management as m; m.call_command('check')",
}


def run(program: str, project: Path, code: Path | None, *before: str) -> str:
    """Run the program with the app from the directory ``code``, or without the app. Return stderr."""
    env = {
        **os.environ,
        "APPS": "django_outbox" if code else "",
        "DJANGO_SETTINGS_MODULE": "settings",
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONHASHSEED": "0",
        "PYTHONPATH": str(code or project),
        "PYTHONPYCACHEPREFIX": str(project / "bytecode"),
    }
    command = [*before, sys.executable, "-c", program]
    return subprocess.run(
        command, cwd=project, env=env, capture_output=True, text=True, check=True
    ).stderr


def milliseconds(program: str, project: Path, code: Path | None) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run(program, project, code)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


def million_instructions(program: str, project: Path, code: Path | None) -> float:
    valgrind = ("valgrind", "--tool=cachegrind", "--cache-sim=no")
    [count] = re.findall(r"I\s+refs:\s+([\d,]+)", run(program, project, code, *valgrind))
    return int(count.replace(",", "")) / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="3335e34")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--instructions", action="store_true")
    options = parser.parse_args()
    measure = million_instructions if options.instructions else milliseconds
    rounds = 1 if options.instructions else options.rounds
    with TemporaryDirectory() as project_name, TemporaryDirectory() as earlier_name:
        project, earlier = Path(project_name), Path(earlier_name)
        (project / "settings.py").write_text(SETTINGS)
        (project / "urls.py").write_text(URLS)
        archive = subprocess.check_output(
            ["git", "archive", options.against, "django_outbox"], cwd=ROOT
        )
        subprocess.run(["tar", "x", "-C", earlier], input=archive, check=True)
        versions = (None, earlier, ROOT)
        print(f"In {measure.__name__.replace('_', ' ')}:")
        for name, program in PROGRAMS.items():
            for code in versions:
                run(program, project, code)  # Fill the bytecode cache.
            taken = [[measure(program, project, code) for code in versions] for _ in range(rounds)]
            alone = median(each[0] for each in taken)
            then, now = (median(each[column] - each[0] for each in taken) for column in (1, 2))
            print(
                f"{name}: Django alone {alone:.0f}, {options.against} adds {then:.0f},"
                f" this code adds {now:.0f}, ratio {now / then:.2f}"
            )


if __name__ == "__main__":
    main()
