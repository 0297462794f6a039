"""Follow the guide for a Celery project, and enqueue events in the project that it creates."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing

import pytest

from tests.docs.celery_project import CeleryProject
from tests.support import services
from tests.support.pages import DOCS
from tests.support.small_project import own_database

PAGE = (DOCS / "start.md").read_text()
INSTALLATION = '$ python -m pip install "path/to/clone[celery]"\n'
WORKER, BEAT = re.findall(r"^\$ (celery .*)", PAGE, re.MULTILINE)

SUFFIXES = ("", ".dead", *(f".retry.{seconds}s" for seconds in (1, 10, 60, 300)))
QUEUES = (
    "celery",
    "mail",
    "billing",
    "billing-tasks",
    "ledger-tasks",
    *(name + each for name in ("ledger", "invoices", "bookings") for each in SUFFIXES),
)
ENTRIES = "SELECT number FROM ledger_entry"


@pytest.fixture
def project(request, tmp_path, django_db_blocker):
    """A project on the broker that the parameter names, and on PostgreSQL unless it adds "+mysql"."""
    broker_name, _, vendor = request.param.partition("+")
    if vendor:
        services.require(services.MYSQL_URL, "MariaDB")
    else:
        services.require(services.POSTGRESQL_URL, "PostgreSQL")
    (tmp_path / "project").mkdir()
    with ExitStack() as stack:
        if broker_name == "redis":
            url = request.getfixturevalue("redis_server").url
        else:
            broker = request.getfixturevalue("rabbitmq")
            url = broker.url
            stack.callback(delete_queues, broker)
        stack.enter_context(django_db_blocker.unblock())
        database_url = stack.enter_context(own_database(vendor or "postgresql"))
        yield stack.enter_context(closing(CeleryProject(tmp_path / "project", database_url, url)))


def delete_queues(broker):
    broker.disconnect()  # The connection has been idle.
    for name in QUEUES:
        broker.channel.queue_delete(name)


def follow_the_page(project, edit=lambda text: text):
    """Do what the page says before it starts the workers, and return the rest of the page."""
    text = edit(PAGE.replace(INSTALLATION, ""))
    before, _, after = text.partition(f"```console\n$ {WORKER}\n$ {BEAT}\n```")
    project.reader.do(before)
    return after


def enqueue(*numbers, aggregate=None):
    return f"""
from django.db import transaction
from django_outbox import enqueue
for number in {numbers!r}:
    with transaction.atomic():
        enqueue("invoice.issued", {{"number": number, "tax_number": "555"}}, aggregate={aggregate!r})
"""


def wait_for_entries(project, numbers):
    project.wait_until(lambda: set(project.query(ENTRIES)) >= set(numbers), f"{numbers} are booked")
