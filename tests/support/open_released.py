"""The Python processes of ``tests/released/check``, which start much faster if they are forked.

Each line of input is ``SETTINGS DATABASE_URL LOG PROGRAM APP …``, separated by tabs. One process
migrates the database, and another runs the program. The answer is a line with the exit code.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.support import forks

KIT = Path(__file__).parents[1] / "released"
#: The old project's migrations must apply, and its models must not need a new one.
MIGRATE = """
import sys
from django.core.management import execute_from_command_line as manage

manage(["manage.py", "migrate", "-v0"])
manage(["manage.py", "makemigrations", *sys.argv[1:], "--check", "--dry-run"])
"""


def migrate_and_open(settings, url, log, program, *apps):
    def python(*arguments):
        with Path(log).open("a") as output:
            return forks.run(
                [sys.executable, *arguments],
                cwd=KIT,
                env=os.environ | {"DJANGO_SETTINGS_MODULE": settings, "DATABASE_URL": url},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            ).returncode

    return python("-c", MIGRATE, *apps) or python(KIT / f"{program}.py", "open")


if __name__ == "__main__":
    for line in sys.stdin:
        print(migrate_and_open(*line.rstrip("\n").split("\t")), flush=True)
