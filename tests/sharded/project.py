"""Start the project's databases and processes."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg

from tests.support import forks
from tests.support.children import python_path
from tests.support.database_servers import PostgreSQLServer

_PRELUDE = """
import django
django.setup()
from django.db import transaction
from django_outbox import enqueue
from tests.sharded.router import shard
from tests.sharded.shop.models import Customer
"""


class Project(ExitStack):
    """New, migrated databases on ``server``. Leaving the block kills the processes."""

    def __init__(self, server, folder, aliases, **outbox):
        super().__init__()
        self.server, self.folder, self.outbox, self.env = server, folder, outbox, {}
        self.ports = dict.fromkeys(aliases, server.port)
        for alias in aliases:
            server.query(f'DROP DATABASE IF EXISTS "{alias}" WITH (FORCE)')
            server.query(f'CREATE DATABASE "{alias}" TEMPLATE migrated')

    def _options(self):
        env = {name: value for name, value in os.environ.items() if not name.startswith("DJANGO_")}
        env |= {
            "DJANGO_SETTINGS_MODULE": "tests.sharded.settings",
            "PYTHONPATH": python_path(Path(__file__).parents[2]),
            "SHARDS": json.dumps(self.ports),
            "OUTBOX": json.dumps(self.outbox),
            "C_FORCE_ROOT": "1",
        }
        return {"cwd": self.folder, "env": env | self.env, "stderr": subprocess.STDOUT}

    def start(self, line):
        """Start ``python -m`` with these arguments. The output goes to the file ``log``."""
        with (self.folder / "log").open("ab") as log:
            command = [sys.executable, "-m", *line.split()]
            process = forks.Popen(command, stdout=log, process_group=0, **self._options())
        self.callback(kill, process)
        return process

    def _run(self, *arguments, code=0):
        options = {"stdout": subprocess.PIPE, "text": True, "timeout": 120, **self._options()}
        ran = forks.run([sys.executable, *arguments], **options)
        assert ran.returncode == code, ran.stdout
        return ran.stdout

    def manage(self, line, code=0):
        """Run a management command, and return its output."""
        return self._run("-m", "django", *line.split(), code=code)

    def python(self, text):
        """Run code in the project, and return its output."""
        return self._run("-c", _PRELUDE + text)

    def query(self, alias, statement):
        """Run a statement in one database, and return its rows."""
        address = {"host": "127.0.0.1", "port": self.server.port, "user": "postgres"}
        with psycopg.connect(dbname=alias, autocommit=True, **address) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []


def kill(process):
    """Kill the process and its children."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextmanager
def migrated_server(folder, *options):
    """Yield a PostgreSQL server with the template that ``Project`` copies."""
    with PostgreSQLServer(*options) as server:
        server.query('CREATE DATABASE "default"')
        project = Project(server, folder, [])
        project.ports = {"default": server.port}
        project.manage("migrate --run-syncdb")
        server.query('ALTER DATABASE "default" RENAME TO migrated')
        yield server
