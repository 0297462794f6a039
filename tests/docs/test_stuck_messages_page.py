"""The commands for dead letters that the manual gives to the person on call work."""

from __future__ import annotations

import re
import shlex
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from tests.support.plants import Plant, plant
from tests.support.workers import Workers, workers
from tests.testapp.models import LedgerEntry

__all__ = ["plant", "workers"]

RECIPE = (Path(__file__).parents[2] / "docs/recovery.md").read_text("utf-8")
LIST, SHOW, REQUEUE, DISCARD = re.findall(
    r"^\$ python manage.py (outbox_dead_letters.*)$", RECIPE, re.M
)
[SHOWN_ID] = set(re.findall(r"--id (\S+)$", SHOW))


def run(command: str) -> str:
    out = StringIO()
    call_command(*shlex.split(command), stdout=out)
    return out.getvalue()


@pytest.mark.thorough
def test_dead_letters_are_seen_put_back_to_work_and_discarded(
    database: Any, plant: Plant, workers: Workers, outbox_settings: Any
) -> None:
    # As in the README: what the topology does not say of the connection, the publisher does.
    topology = {name: value for name, value in plant.settings.items() if name != "URL"}
    outbox_settings(**{**plant.outbox, "TOPOLOGY": topology})
    with transaction.atomic():
        issued = enqueue("invoice.issued", {"n": 1})
        paid = enqueue("invoice.paid", {})
    workers.outbox_relay(plant.outbox, "--once").wait()
    # The mistake to mend: nobody takes invoices.
    consumer = workers.outbox_consume(
        plant.outbox, "--queue", plant.queue, "--consumers", "bench.one"
    )
    plant.wait_for_dead(2)
    consumer.stop()

    said = run(LIST)
    assert f"{plant.dead_letter_queue}: 2 messages" in said
    assert re.search(r"1  invoice\.issued  .*no consumer", said)
    assert '"n": 1' in run(SHOW.replace(SHOWN_ID, str(issued.message_id)))
    assert run(DISCARD) == f"Discarded 1 message from {plant.dead_letter_queue}.\n"
    requeued = run(REQUEUE.replace("ValueError", "'no consumer'"))
    assert requeued == f"Requeued 1 message from {plant.dead_letter_queue}.\n"

    workers.outbox_consume(plant.outbox, "--queue", plant.queue)
    workers.diary.wait_for("handled", issued.message_id)
    assert LedgerEntry.objects.get().reference == str(issued.message_id)
    assert str(paid.message_id) not in run(LIST)
