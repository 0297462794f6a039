"""The examples on the page about the database transport, in a project of their own."""

import re
from pathlib import Path

import pytest

from tests.support.pages import set_up
from tests.support.ports import free_port
from tests.support.small_project import SETTINGS, small_project

PAGE = (Path(__file__).parents[2] / "docs/howto/database-transport.md").read_text("utf-8")
[CONSUMER] = re.findall(r":caption: ledger/consumers.py\n\n(.*?)```", PAGE, re.DOTALL)
BROKER_PAGE = (Path(__file__).parents[2] / "docs/howto/rabbitmq.md").read_text("utf-8")
RABBITMQ = re.findall(r"```python\n(.*?)```", BROKER_PAGE, re.DOTALL)[0]
[BACKEND] = re.findall(r"the `BACKEND` `(.+?)`", PAGE)
NAMED_PUBLISHER = f"OUTBOX['PUBLISHERS'] = {{'default': {{'BACKEND': {BACKEND!r}}}}}"
MODELS = """
from django.db import models

class Entry(models.Model):
    number = models.TextField()
    tax_number = models.TextField()
"""
ENQUEUE = """
from django.db import transaction
from django_outbox import enqueue

with transaction.atomic():
    enqueue("invoice.issued", {"number": "A-1"})
"""


def entries(count):
    return f"from ledger.models import Entry; assert Entry.objects.count() == {count}"


@pytest.mark.thorough
def test_the_consumer_runs_and_its_last_deliveries_survive_a_move_to_a_broker(tmp_path):
    lines = re.findall(r"^\$ python manage.py (outbox_(?:relay|consume)\b.*)$", PAGE, re.MULTILINE)
    lines = [re.sub(r" --processes \d+", "", line) for line in lines]  # It excludes --once.
    together, *separate = [f"$ {line} --once" for line in lines]
    with small_project(tmp_path, "sqlite", "ledger") as project:
        settings = SETTINGS + set_up()
        project.write("settings.py", settings)
        project.write("ledger/models.py", MODELS)
        project.write("ledger/consumers.py", CONSUMER)
        project.run(
            *("$ makemigrations ledger", "$ migrate"),
            *(ENQUEUE, together, entries(1)),
            *(ENQUEUE, *separate, entries(2)),
        )
        project.write("settings.py", settings + NAMED_PUBLISHER)
        project.run(ENQUEUE, "$ outbox_relay --once", entries(2))
        moving = RABBITMQ.replace("payment.#", "invoice.#").replace(
            "ledger.payments", "ledger.book_invoice"
        )
        project.env["OUTBOX_BROKER_URL"] = f"amqp://guest:guest@127.0.0.1:{free_port()}/"
        project.write("settings.py", settings + moving)
        project.run("$ outbox_consume --once", entries(3))
