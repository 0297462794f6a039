"""The commands of the example's README, with workers that are killed at the worst time."""

import os
import re
import sqlite3
from contextlib import closing

import pytest

from django_outbox.brokers.rabbitmq.topology import Queue, read_topology
from tests.acceptance.example import ROOT, copy_example, environment
from tests.docs.celery_project import Terminals

pytestmark = pytest.mark.timeout(600)

README = (ROOT / "example_project/README.md").read_text("utf-8")
BLOCKS = re.findall(r"^```console\n.*?^```\n", README, re.M | re.S)
SET_UP, RUNNING, COUNT, BOOKED, IMPORT, RESUME = BLOCKS
RELAY, WORKER, ISSUE = re.findall(r"^\$ (.+)", RUNNING, re.M)

#: Makes a process hang after it has called a function, if it was started with HANG.
HANG = """
import os, pathlib, time

def hanging(function, name):
    def call(*args, **kwargs):
        function(*args, **kwargs)
        pathlib.Path(name + ".hangs").touch()
        time.sleep(600)
    return call if "HANG" in os.environ else function
"""
BEFORE_SETTLING = """
if "HANG" in os.environ:
    from django_outbox.relay import settle
    settle.settle = hanging(lambda *args, **kwargs: None, "relay")
"""
BEFORE_COMMITTING = 'book = hanging(book, "worker")\n'
QUEUES = ("example.invoices", "example.bookings")
REPLAY = "SERVICE=billing python manage.py outbox_replay --topic invoice.issued"
PAY = "from example_project.billing.services import record_payment; record_payment(1)"


@pytest.fixture
def terminals(tmp_path, rabbitmq, monkeypatch):
    for variable in os.environ.keys() - environment().keys():
        monkeypatch.delenv(variable)
    copy_example(tmp_path)
    with closing(Terminals(tmp_path, {"OUTBOX_CELERY_URL": rabbitmq.url})) as terminals:
        terminals.append("example_project/billing/admin.py", HANG + BEFORE_SETTLING)
        terminals.append("example_project/ledger/booking.py", HANG + BEFORE_COMMITTING)
        yield terminals
    rabbitmq.disconnect()  # The connection has been idle.
    topology, _ = read_topology({"QUEUES": {name: {"TYPE": "classic"} for name in QUEUES}})
    queues = [item.name for item in topology.items() if isinstance(item, Queue)]
    for name in (*queues, "example.billing", "example.ledger"):
        rabbitmq.channel.queue_delete(name)


def query(terminals, service, sql):
    path = terminals.directory / f"{service}.sqlite3"
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as database:
        return [row[0] for row in database.execute(sql)]


def wait_for_rows(terminals, service, rows, number):
    sql = f"SELECT count(*) FROM {rows}"
    terminals.wait_until(lambda: query(terminals, service, sql)[0] >= number, sql)


@pytest.mark.full
def test_each_invoice_is_booked_once_although_the_relay_and_the_worker_are_killed(terminals):
    directory = terminals.directory
    terminals.reader.do(SET_UP)
    backup = directory / "backup.sqlite3"
    query(terminals, "ledger", f"VACUUM INTO '{backup}'")
    terminals.start("relay", f"env {RELAY}", HANG="1")
    terminals.start("worker", f"env {WORKER}", HANG="1")
    terminals.run(ISSUE)
    terminals.wait_until(lambda: len(list(directory.glob("*.hangs"))) == 2, "both hang")
    terminals.kill("relay", "worker")
    assert query(terminals, "ledger", "SELECT id FROM ledger_entry") == []
    # The worker has stored events that billing will send again.
    messages = "django_outbox_outboxmessage"
    assert query(terminals, "billing", f"SELECT status FROM {messages}") == ["pending"] * 10
    received = f"{messages} WHERE kind = 'received'"
    assert query(terminals, "ledger", f"SELECT DISTINCT source FROM {received}") == [
        "/example/billing"
    ]

    # Skip the wait for the leases of the killed processes.
    expire = "SET lease_expires_at = created_at WHERE lease_token IS NOT NULL"
    query(terminals, "billing", f"UPDATE {messages} {expire}")
    query(terminals, "ledger", f"UPDATE django_outbox_delivery {expire}")
    terminals.start("relay", f"env {RELAY}")
    terminals.start("worker", f"env {WORKER}")
    wait_for_rows(terminals, "billing", f"{messages} WHERE status = 'published'", 10)
    wait_for_rows(terminals, "ledger", "ledger_entry", 20)
    wait_for_rows(terminals, "billing", "billing_invoice WHERE is_booked", 10)
    terminals.reader.do(COUNT + BOOKED)

    # The payment is behind the duplicates in the queue. Its task calls a durable one.
    terminals.run(f"SERVICE=billing python manage.py shell -c '{PAY}'")
    wait_for_rows(terminals, "ledger", "django_outbox_processedmessage", 12)
    terminals.stop("relay", "worker")
    booked = "SELECT count(*) FROM ledger_entry GROUP BY reference ORDER BY reference"
    assert query(terminals, "ledger", booked) == [4] + [2] * 9
    assert query(terminals, "ledger", f"SELECT count(*) FROM {received}") == [11]

    # The ledger is restored and books the invoices again. Billing skips the replies that it has.
    replies = f"SELECT message_id FROM {messages} WHERE topic = 'entry.booked' ORDER BY 1"
    first_replies = query(terminals, "billing", replies)
    for file in directory.glob("ledger.sqlite3*"):
        file.unlink()
    backup.rename(directory / "ledger.sqlite3")
    terminals.run(REPLAY)
    terminals.start("relay", f"env {RELAY}")
    terminals.start("worker", f"env {WORKER}")
    sent = f"{messages} WHERE topic = 'entry.booked' AND status = 'published'"
    wait_for_rows(terminals, "ledger", sent, 10)
    terminals.run("SERVICE=billing python manage.py issue_invoices 1")
    wait_for_rows(terminals, "billing", "billing_invoice WHERE is_booked", 11)
    terminals.stop("relay", "worker")
    assert query(terminals, "billing", replies) == query(terminals, "ledger", replies)
    assert set(first_replies) < set(query(terminals, "billing", replies))
    assert query(terminals, "billing", "SELECT count(*) FROM django_outbox_processedmessage") == [
        11
    ]

    for service, other in (("billing", "ledger"), ("ledger", "billing")):
        tables = query(terminals, service, "SELECT name FROM sqlite_master")
        assert [name for name in tables if name.startswith(other)] == []
        assert "no issues" in terminals.run(f"SERVICE={service} python manage.py check")
    ledgers_keys = (directory / "ledger.keys").read_text() + (directory / "ledger.env").read_text()
    for line in (directory / "billing.keys").read_text().splitlines():
        assert line.rpartition(":")[2] not in ledgers_keys

    # A live invoice goes before an import, and the import's replies keep its priority.
    terminals.start("relay", f"env {RELAY}")
    terminals.start("worker", f"env {WORKER}".replace("--concurrency 2", "--concurrency 1"))
    terminals.reader.do(IMPORT)
    wait_for_rows(terminals, "ledger", "django_outbox_delivery WHERE status = 'pending'", 21)
    terminals.reader.do(RESUME)
    wait_for_rows(terminals, "billing", "billing_invoice WHERE is_booked", 32)
    terminals.stop("relay", "worker")
    numbers = query(terminals, "billing", "SELECT number FROM billing_invoice ORDER BY id")
    entries = query(terminals, "ledger", "SELECT reference FROM ledger_entry ORDER BY id")
    assert len(entries) == 2 * len(numbers)
    assert entries[-42] == numbers[-1]
    bulk = "SELECT count(*) FROM django_outbox_delivery WHERE niceness = 10"
    assert query(terminals, "billing", bulk) == [20]


def test_the_readme_links_to_files_that_exist():
    links = re.findall(r"\]\((.+?)\)", README)
    assert [link for link in links if not (ROOT / "example_project" / link).exists()] == []
