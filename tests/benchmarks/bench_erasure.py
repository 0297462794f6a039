"""What a key for each person costs, compared with the same model under a key of the keyring.

    python -m tests.benchmarks.bench_erasure [--persons 20000] [--rounds 300]

``TEST_DEFAULT_DATABASE`` chooses the database. The fastest time of each way is printed.
"""

from __future__ import annotations

import argparse
from datetime import date
from uuid import uuid4

from tests.benchmarks.bench_encryption import fastest  # This import sets Django up.

# isort: split
from django.conf import settings
from django.db import connection, connections, models
from django.test.utils import (
    CaptureQueriesContext,
    override_settings,
    setup_databases,
    teardown_databases,
)

from django_outbox.encryption import (
    BlindIndexField,
    EncryptedCharField,
    EncryptedDateField,
    EncryptedEmailField,
)
from tests.integration.encryption.conftest import entry

VALUES = {"name": "Ada Lovelace", "email": "ada@example.com", "born": date(1990, 5, 17)}


def model(name, **options):
    fields = {
        "uid": models.UUIDField(default=uuid4),
        "name": EncryptedCharField(max_length=100, **options),
        "email": EncryptedEmailField(**options),
        "email_index": BlindIndexField("email"),
        "born": EncryptedDateField(**options),
    }
    meta = type("Meta", (), {"app_label": "benchmarks"})
    made = type(name, (models.Model,), {**fields, "Meta": meta, "__module__": __name__})
    with connection.schema_editor() as editor:
        editor.create_model(made)
    return made


def measure(persons, rounds):
    kinds = {"ring": model("Ring"), "person": model("Person", subject=("person", "uid"))}
    for kind in kinds.values():
        kind.objects.bulk_create((kind(**VALUES) for _ in range(persons)), batch_size=1000)
    if connection.vendor == "postgresql":
        connection.cursor().execute("ANALYZE")
    known = uuid4()
    operations = {
        "list of 100": lambda kind: list(kind.objects.order_by("pk")[:100]),
        "list of 100, one column": lambda kind: list(
            kind.objects.order_by("pk").values_list("name")[:100]
        ),
        "one row": lambda kind: kind.objects.get(pk=7),
        "create, known person": lambda kind: kind.objects.create(uid=known, **VALUES),
        "create, new person": lambda kind: kind.objects.create(**VALUES),
    }
    for title, operation in operations.items():
        ways = {name: lambda k=kind, run=operation: run(k) for name, kind in kinds.items()}
        times = fastest(ways, rounds, 1)
        with CaptureQueriesContext(connection) as queries:
            ways["person"]()
        count = sum(not each["sql"].startswith(("BEGIN", "COMMIT")) for each in queries)
        print(
            f"{title:<24} ring {times['ring'] * 1e3:5.2f} ms, person {times['person'] * 1e3:5.2f} ms,"
            f" {times['person'] / times['ring']:.2f} times, {count} queries"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--persons", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=300)
    options = parser.parse_args()
    keyrings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "subjects": entry("s1")}
    made = setup_databases(
        0, False, aliases={"default", settings.TEST_DEFAULT_DATABASE}, serialized_aliases=()
    )
    try:
        with override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": keyrings}):
            measure(options.persons, options.rounds)
    finally:
        connections.close_all()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    main()
