"""How fast ``outbox_reencrypt`` seals values and messages anew, against one UPDATE of the ORM's for each.

    python -m tests.benchmarks.bench_reencrypt [--rows 2000] [--rounds 5]

Both ways take turns; printed are the best times and their ratios. ``TEST_DEFAULT_DATABASE`` chooses the
database.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.db import connection, connections, transaction
from django.test import override_settings
from django.test.utils import setup_databases, teardown_databases

from django_outbox import enqueue
from django_outbox.encryption import rotation
from django_outbox.encryption.keys.keyrings import Key, KeyState, entry_of
from django_outbox.encryption.scanning import row_writer
from django_outbox.encryption.scanning.bulk_update import Change, update_rows
from django_outbox.event_types import event_type
from django_outbox.models import OutboxMessage
from django_outbox.operations.personal_data import reencryption
from tests.encryptionapp.models import Customer

KEYS = {kid: os.urandom(32) for kid in ("old", "new", "index")}


@event_type("customer.sealed")
class CustomerSealed:
    schema = {
        "type": "object",
        "properties": {"name": {"type": "string", "x-gdpr-sensitive": True}},
    }


def update_one_by_one(fields: Sequence[Any], changes: Sequence[Change], using: str) -> int:
    """A statement for each row."""
    rows = fields[0].model._base_manager.using(using)
    names = [field.name for field in fields]
    return sum(
        rows.filter(pk=change.pk).update(**dict(zip(names, change.new, strict=True)))
        for change in changes
    )


def keyrings(*kids: str) -> override_settings:
    """Settings in which the first key is primary and the others are retired."""
    states = [KeyState.PRIMARY, *[KeyState.RETIRED] * (len(kids) - 1)]
    keys = [Key.of(kid, KEYS[kid], state) for kid, state in zip(kids, states, strict=True)]
    index = entry_of(Key.of("index", KEYS["index"]))
    rings = {"default": " ".join(map(entry_of, keys)), "index": index}
    return override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": rings})


def put_values(rows: int) -> None:
    Customer.objects.bulk_create([Customer(tax_id=f"{n:011d}") for n in range(rows)])


def put_messages(rows: int) -> None:
    with transaction.atomic():
        for n in range(rows):
            enqueue("customer.sealed", {"name": f"{n:011d}"})


def seconds(
    source: rotation.Source, put: Callable[[int], None], rows: int, update: Any
) -> tuple[float, float]:
    """What sealing that many anew takes: by the clock, and of this process's processor time."""
    with keyrings("old"):
        put(rows)
    with (
        keyrings("new", "old"),
        patch.object(row_writer, "update_rows", update),
        patch.object(reencryption, "update_rows", update),
    ):
        clock, work = time.perf_counter(), time.process_time()
        outcome = rotation.reencrypt(source, rotation.Task())
        taken = time.perf_counter() - clock, time.process_time() - work
        Customer.objects.all().delete()
        OutboxMessage.objects.all().delete()
    assert (outcome.changed, outcome.left) == (rows, 0)
    return taken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rows", type=int, default=2_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    made = setup_databases(verbosity=0, interactive=False)
    column = rotation.FieldSource(Customer._meta.get_field("tax_id"))
    try:
        for what, source, put in (
            ("values of a column", column, put_values),
            ("messages", reencryption.PayloadSource(), put_messages),
        ):
            times: dict[Any, list[tuple[float, float]]] = {update_rows: [], update_one_by_one: []}
            for _ in range(options.rounds):
                for update, found in times.items():
                    found.append(seconds(source, put, options.rows, update))
            (clock, work), (slow_clock, slow_work) = (
                [min(column) for column in zip(*found, strict=True)] for found in times.values()
            )
            print(
                f"{connection.vendor}, {what}: {options.rows / clock:,.0f} a second against"
                f" {options.rows / slow_clock:,.0f} one by one ({slow_clock / clock:.1f} times as fast,"
                f" with {slow_work / work:.1f} times less processor time here)"
            )
    finally:
        connections.close_all()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    main()
