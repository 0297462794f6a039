"""A Django project of a few lines in a directory of its own, whose models change between commands.

What ``makemigrations`` writes depends on the models as they stand in the files, so each state of them
is a process of its own.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

from django.db import connections

from tests.support import forks, services
from tests.support.children import python_path

_URLS = {"postgresql": services.POSTGRESQL_URL, "mysql": services.MYSQL_URL}

SETTINGS = """
import environ

env = environ.Env()
SECRET_KEY = "only-for-this-project"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": env.db_url("DATABASE_URL")}
if DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
INSTALLED_APPS = env.list("APPS")
OUTBOX_ENCRYPTION = {
    "KEYRINGS": {
        "default": "a:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA=",
        "index": "i:primary:q5CkP1yV7dNw0oL2mXr9ZsTfH4uJb8gEaK3iRvQxW6c=",
    },
}
"""

#: Runs commands as ``manage.py`` does, and code between them, in one process.
RUN = """
import importlib, sys
import django
from django.core.management import execute_from_command_line

django.setup()
for step in sys.argv[1:]:
    importlib.invalidate_caches()
    if step.startswith("$ "):
        execute_from_command_line(["manage.py", *step[2:].split()])
    else:
        exec(step, {})
"""


class SmallProject:
    """``write`` files, then ``run`` commands (``$ migrate``) and Python code with them."""

    def __init__(self, directory: Path, database_url: str, *apps: str) -> None:
        self.directory = directory
        self.env = {name: v for name, v in os.environ.items() if not name.startswith("DJANGO_")}
        self.env |= {
            "DJANGO_SETTINGS_MODULE": "settings",
            "DATABASE_URL": database_url,
            "APPS": ",".join(["django_outbox.encryption", *apps]),
            "PYTHONPATH": python_path(directory, Path(__file__).parents[2]),
            # Two files of one size written within a second would share a cached bytecode.
            "PYTHONDONTWRITEBYTECODE": "1",
            # Output and errors share one pipe, and must arrive in the order in which they are written.
            "PYTHONUNBUFFERED": "1",
        }
        self.write("settings.py", SETTINGS)

    def write(self, path: str, text: str) -> None:
        """Write a file; its directories are packages."""
        file = self.directory / path
        file.parent.mkdir(parents=True, exist_ok=True)
        if file.parent != self.directory:
            (file.parent / "__init__.py").touch()
        file.write_text(text, encoding="utf-8")

    def run(self, *steps: str, answers: str = "", fails: bool = False) -> str:
        """What the steps print, errors too. ``answers`` are typed in, each on a line."""
        ran = forks.run(
            [sys.executable, "-c", RUN, *steps],
            cwd=self.directory,
            env=self.env,
            input="".join(f"{answer}\n" for answer in answers.split()),
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=120,
        )
        assert bool(ran.returncode) is fails, f"{steps}\n{ran.stdout}"
        return ran.stdout

    def migrations(self, app: str) -> list[str]:
        """The texts of the app's migrations, in order."""
        files = sorted((self.directory / app / "migrations").glob("0*.py"))
        return [file.read_text("utf-8") for file in files]


@contextmanager
def small_project(directory: Path, vendor: str, *apps: str) -> Iterator[SmallProject]:
    """A project with an empty database of its own on this vendor's server."""
    if vendor == "sqlite":
        yield SmallProject(directory, f"sqlite:///{directory}/db.sqlite3", *apps)
        return
    with own_database(vendor) as url:
        yield SmallProject(directory, url, *apps)


@contextmanager
def own_database(vendor: str) -> Iterator[str]:
    """The URL of an empty database on this vendor's server, removed afterwards."""
    name = services.session_name("outbox_small")
    address = urlsplit(_URLS[vendor])
    with connections[vendor]._nodb_cursor() as cursor:
        quoted = connections[vendor].ops.quote_name(name)
        cursor.execute(f"DROP DATABASE IF EXISTS {quoted}")
        cursor.execute(f"CREATE DATABASE {quoted}")
        try:
            yield urlunsplit(address._replace(path=f"/{name}"))
        finally:
            cursor.execute(f"DROP DATABASE IF EXISTS {quoted}")
