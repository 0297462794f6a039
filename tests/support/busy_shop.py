"""A project that never stops enqueuing events, while its processes are replaced by other code or settings.

Each invoice records the deployment that issued it, and each ledger entry the deployment that booked it. Every
twentieth event fails once, so that retries are also waiting when the processes change.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.db import connections

from tests.support.children import python_path
from tests.support.small_project import SETTINGS, SmallProject, small_project
from tests.support.threads import wait_until
from tests.support.workers import Process

#: Seconds. A wait can include the start of several processes on a busy machine.
_PATIENCE = 180

_SETTINGS = """
import django_outbox

assert django_outbox.__file__.startswith(env("PACKAGE")), django_outbox.__file__
DEPLOYMENT = env("DEPLOYMENT")
"""
_MODELS = """
from django.db import models
from django_outbox.encryption import BlindIndexField, EncryptedCharField

class Customer(models.Model):
    pass

class Invoice(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE)
    issued_by = models.CharField(max_length=20)

class Entry(models.Model):
    number = models.BigIntegerField()
    booked_by = models.CharField(max_length=20)
    tax_number = EncryptedCharField(max_length=20)
    tax_number_index = BlindIndexField("tax_number", normalisers=["digits"])
"""
_EVENTS = """
from django_outbox.event_types import event_type

@event_type("invoice.issued")
class InvoiceIssued:
    schema = {
        "type": "object",
        "properties": {
            "number": {"type": "integer"},
            "tax_number": {"type": "string", "x-gdpr-sensitive": True},
        },
    }
"""
_BOOKING = """
from pathlib import Path
from django.conf import settings
from shop.models import Entry

def book(message):
    Entry.objects.create(**message.payload, booked_by=settings.DEPLOYMENT)
    number = message.payload["number"]
    has_failed = Path(f"failed-{number}")
    if number % 20 == 3 and not has_failed.exists():
        has_failed.touch()
        raise RuntimeError("The first attempt fails on purpose.")
"""
_ISSUING = """
from django_outbox import enqueue

def issue(payload, customer):
    enqueue("invoice.issued", payload, aggregate=customer)
"""
_PRODUCER = """
import random, time
import django

django.setup()
from django.conf import settings
from django.db import transaction
from shop.issuing import issue
from shop.models import Customer, Entry, Invoice

while True:
    with transaction.atomic():
        # The lock makes the numbers of a customer's invoices ascend in the order of their commits.
        customer = Customer.objects.select_for_update().get(pk=random.randint(1, 10))
        number = Invoice.objects.create(customer=customer, issued_by=settings.DEPLOYMENT).pk
        payload = {"number": number, "tax_number": f"## {number}"}
        issue(payload, customer)
        transaction.set_rollback(number % 10 == 0)
    # On a busy machine, the backlog would otherwise grow faster than the workers can handle it.
    backlog = Invoice.objects.count() - Entry.objects.count()
    time.sleep(0.1 if backlog < 30 else 1)
"""
_CREATE_CUSTOMERS = """
from shop.models import Customer
Customer.objects.bulk_create(Customer(pk=pk) for pk in range(1, 11))
"""
_CHECK_ENCRYPTED_VALUES = """
from django_outbox.models import OutboxMessage
from shop.models import Entry

for entry in Entry.objects.all():
    assert entry.tax_number == f"## {entry.number}"
    assert Entry.objects.get(tax_number=str(entry.number)) == entry
payloads = str(list(OutboxMessage.objects.values_list("payload")))
assert "tax_number" in payloads
# Base64 has no space, so the ciphertext cannot contain this by chance.
assert "## " not in payloads, payloads[payloads.find("## ") :][:200]
"""


@dataclass
class Deployment:
    """One version of the package and the settings, with its running processes."""

    name: str
    package: Path
    environment: dict[str, str] = field(default_factory=dict)
    processes: dict[str, Process] = field(default_factory=dict)


class BusyShop:
    """The project. A test adds its settings and its consumer, and names the commands of its processes."""

    def __init__(self, project: SmallProject, connection: Any, stack: ExitStack) -> None:
        self.project, self._connection, self._stack = project, connection, stack
        self.commands = {"producer": ["producer"]}
        """For each process, the module that it runs and its arguments."""
        self._running: list[Deployment] = []
        project.write("producer.py", _PRODUCER)
        project.write("shop/models.py", _MODELS)
        project.write("shop/events.py", _EVENTS)
        project.write("shop/booking.py", _BOOKING)
        project.write("shop/issuing.py", _ISSUING)
        # The files do not change, and compiling the old release for each process would take long.
        del project.env["PYTHONDONTWRITEBYTECODE"]

    def configure(self, settings: str) -> None:
        """Write the project's settings, which end with this text."""
        self.project.write("settings.py", SETTINGS + _SETTINGS + settings)

    def run(self, deployment: Deployment, *steps: str, fails: bool = False) -> str:
        """Run commands and code with the deployment's package and settings."""
        self._select(deployment)
        return self.project.run(*steps, fails=fails)

    def install(self, deployment: Deployment, *steps: str) -> None:
        """Create the tables, run the steps, and start the first deployment."""
        self.run(deployment, "$ makemigrations shop", "$ migrate", _CREATE_CUSTOMERS, *steps)
        self._start(deployment)
        self.wait_for_traffic()

    def deploy(self, new: Deployment) -> None:
        """Run the new processes beside the old ones until each has handled the other's events, and then alone."""
        [old] = self._running
        if "beat" in old.processes:
            old.processes.pop("beat").kill()
        self._start(new)
        self.wait_for_traffic()
        self._running.remove(old)
        old.processes.pop("producer").kill()
        for process in old.processes.values():
            assert process.stop() == 0, process.text
        self.wait_for_traffic()

    def upgrade(self, new: Deployment, *steps: str, keeps_producer: bool = True) -> None:
        """Stop the old relay and worker, run the steps while events are waiting, and start the new processes.

        The old producer is killed before the steps, or once the new worker has booked one of its later events.
        """
        [old] = self._running
        for role in old.processes.keys() - {"producer"}:
            process = old.processes.pop(role)
            if role == "beat":
                process.kill()
            else:
                assert process.stop() == 0, process.text
        latest = self._latest_number()
        self.wait(lambda: self._latest_number() > latest + 2, "events are waiting")
        if not keeps_producer:
            old.processes.pop("producer").kill()
        self.run(new, *steps)
        self._start(new)
        if keeps_producer:
            self.wait_for_traffic()
            old.processes.pop("producer").kill()
        self._running.remove(old)
        self.wait_for_traffic()

    def wait_for_traffic(self) -> None:
        """Wait until each running worker has booked a new invoice of each running producer."""
        latest = self._latest_number()
        producers = [each.name for each in self._running if "producer" in each.processes]
        workers = [each.name for each in self._running if "worker" in each.processes]
        expected = set(product(producers, workers))
        booked = f"""
            SELECT issued_by, booked_by FROM shop_entry JOIN shop_invoice ON shop_invoice.id = number
            WHERE number > {latest}
        """
        self.wait(lambda: expected <= set(self.query(booked)), f"events flow between {expected}")

    def catch_up(self) -> None:
        """Wait until every invoice that has been committed so far is booked."""
        waiting = f"""
            SELECT id FROM shop_invoice
            WHERE id <= {self._latest_number()} AND id NOT IN (SELECT number FROM shop_entry)
        """
        self.wait(lambda: not self.query(waiting), "all invoices are booked")

    def assert_booked_once(self) -> None:
        """Stop the producer, and check that exactly the committed invoices are booked, each once."""
        [last] = self._running
        last.processes.pop("producer").kill()
        # These locks wait for a commit that the producer sent just before it was killed.
        self.query("SELECT id FROM shop_customer FOR UPDATE")
        self.catch_up()
        booked = self.query("SELECT number FROM shop_entry ORDER BY number")
        assert booked == self.query("SELECT id FROM shop_invoice ORDER BY id")
        self.run(last, _CHECK_ENCRYPTED_VALUES)

    def assert_booked_in_order(self, issued_by: str = "%") -> None:
        """Check that the invoices of each customer were booked in the order of their commits."""
        booked = self.query(f"""
            SELECT customer_id, number FROM shop_entry JOIN shop_invoice ON shop_invoice.id = number
            WHERE issued_by LIKE '{issued_by}' ORDER BY customer_id, shop_entry.id
        """)
        assert booked
        assert booked == sorted(booked)

    def _select(self, deployment: Deployment) -> None:
        self.project.env |= {
            "PYTHONPATH": python_path(self.project.directory, deployment.package),
            "PACKAGE": str(deployment.package / "django_outbox"),
            "DEPLOYMENT": deployment.name,
            **deployment.environment,
        }

    def _start(self, deployment: Deployment) -> None:
        self._select(deployment)
        directory = self.project.directory
        # In the checkout's directory, Python and Celery would import the new code instead of the old.
        python = ["env", f"--chdir={directory}", sys.executable, "-m"]
        for role, command in self.commands.items():
            log = directory / f"{deployment.name} {role}.log"
            deployment.processes[role] = Process([*python, *command], dict(self.project.env), log)
            self._stack.callback(deployment.processes[role].close)
        self._running.append(deployment)

    def wait(self, condition: Any, what: str) -> None:
        """Wait for the condition, and fail if a process of a running deployment ends."""

        def is_met() -> bool:
            for deployment in self._running:
                for process in deployment.processes.values():
                    assert process.is_alive, f"{process.log.name}\n{process.text}"
            return bool(condition())

        wait_until(is_met, what, every=0.2, patience=_PATIENCE)

    def _latest_number(self) -> int:
        return self.query("SELECT max(id) FROM shop_invoice")[0][0] or 0

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Return the rows of a query on the project's database."""
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())


@contextmanager
def busy_shop(directory: Path, vendor: str) -> Iterator[BusyShop]:
    """Yield the project with a database of its own. Afterwards, kill its processes and print their logs."""
    with small_project(directory, vendor, "django_outbox", "shop") as project, ExitStack() as stack:
        connection = stack.enter_context(closing(connections[vendor].copy()))
        connection.settings_dict["NAME"] = urlsplit(project.env["DATABASE_URL"]).path[1:]
        stack.callback(_print_logs, directory)
        yield BusyShop(project, connection, stack)


def _print_logs(directory: Path) -> None:
    for log in sorted(directory.glob("*.log")):
        print(f"--- {log.name}\n{log.read_text(errors='replace')[-4000:]}")
