"""Two small projects with real processes, of which ``billing`` sends events to ``ledger``."""

import sqlite3
import sys
from contextlib import closing

import psycopg

from tests.support.children import python_path
from tests.support.threads import wait_until
from tests.support.workers import Process

SHARED_SETTINGS = """
import django_outbox

assert django_outbox.__file__.startswith(env("PACKAGE")), django_outbox.__file__
QUEUE = env("QUEUE")
CELERY_BROKER_URL = env("BROKER")
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False  # Other tests' workers may use the same virtual host.
"""
CELERY_APP = """
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
add_periodic_tasks(app)
"""
WORKER = "celery -A shop worker -lINFO --concurrency=2 --without-mingle --without-gossip"


class Services:
    """The projects ``billing`` and ``ledger``, each with its own database and keys."""

    def __init__(self, billing, ledger, stack):
        self.billing, self.ledger, self._stack = billing, ledger, stack
        self._running = []

    def start(self, project, name, command):
        # In the checkout's directory, Python and Celery would import the new code instead of the old.
        python = ["env", f"--chdir={project.directory}", sys.executable, "-m"]
        log = project.directory / f"{name}.log"
        process = Process([*python, *command.split()], dict(project.env), log)
        self._stack.callback(lambda: print(f"--- {name}\n{process.text[-4000:]}"))
        self._stack.callback(process.close)
        self._running.append(process)
        return process

    def stop(self, process):
        """Stop the process with SIGTERM, and return its exit code."""
        self._running.remove(process)
        return process.stop()

    def wait(self, condition, what):
        def is_met():
            assert [each.log.name for each in self._running if not each.is_alive] == []
            return condition()

        wait_until(is_met, what, every=0.2, patience=180)

    def issued(self):
        """Return the number of committed events, which is also the highest number."""
        with closing(sqlite3.connect(self.billing.directory / "db.sqlite3")) as connection:
            return connection.execute(
                "SELECT count(*) FROM django_outbox_outboxmessage"
            ).fetchone()[0]

    def query(self, sql):
        with psycopg.connect(self.ledger.env["DATABASE_URL"]) as connection:
            return connection.execute(sql).fetchall()

    def booked(self, release="%"):
        rows = self.query(
            f"SELECT number FROM shop_entry WHERE release LIKE '{release}' ORDER BY id"
        )
        return [number for (number,) in rows]

    def wait_for_traffic(self, release, events=10):
        """Wait until the release has booked this many events that are yet to be issued."""
        issued = self.issued()
        self.wait(
            lambda: sum(each > issued for each in self.booked(release)) >= events,
            f"the {release} release books events",
        )

    def count(self, rows):
        return self.query(f"SELECT count(*) FROM django_outbox_{rows}")[0][0]


def use(project, release, package):
    project.env |= {
        "RELEASE": release,
        "PYTHONPATH": python_path(project.directory, package),
        "PACKAGE": str(package / "django_outbox"),
    }
