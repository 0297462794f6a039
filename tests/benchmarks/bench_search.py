"""What a search by decrypting costs, compared with reading the same column with ``values_list()``.

    python -m tests.benchmarks.bench_search [--rows 10000 100000] [--rounds 5]

``TEST_DEFAULT_DATABASE`` chooses the database. The fastest time of each way is printed.
"""

from __future__ import annotations

import argparse
from uuid import uuid4

from tests.benchmarks.bench_encryption import fastest  # This import sets Django up.

# isort: split
from django.conf import settings
from django.db import connection, connections, models
from django.test.utils import override_settings, setup_databases, teardown_databases

from django_outbox.encryption import EncryptedCharField, search_encrypted
from tests.integration.encryption.conftest import entry

#: Every second name has accents, which take longer to compare.
NAMES = ["Ada Lovelace", "José Müller", "Grace Hopper", "Søren Yılmaz"]  # noqa: RUF001 - Turkish


def model(name, **options):
    fields = {
        "uid": models.UUIDField(default=uuid4),
        "name": EncryptedCharField(max_length=100, **options),
    }
    meta = type("Meta", (), {"app_label": "benchmarks"})
    made = type(name, (models.Model,), {**fields, "Meta": meta, "__module__": __name__})
    with connection.schema_editor() as editor:
        editor.create_model(made)
    return made


def measure(title, kind, rows, rounds):
    new = (kind(name=f"{NAMES[n % 4]} {n}") for n in range(kind.objects.count(), rows))
    kind.objects.bulk_create(new, batch_size=1000)
    if connection.vendor == "postgresql":
        connection.cursor().execute("ANALYZE")

    def search():
        assert list(search_encrypted(kind.objects.all(), ["name"], "muller 777", max_rows=rows))

    ways = {"read": lambda: list(kind.objects.values_list("name")), "search": search}
    times = fastest(ways, rounds, 1)
    print(
        f"{connection.vendor}, {title:<14} {rows:>7,} rows: read {times['read'] * 1e3:5.0f} ms,"
        f" search {times['search'] * 1e3:5.0f} ms, {times['search'] / times['read']:.2f} times"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    keyrings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "subjects": entry("s1")}
    made = setup_databases(
        0, False, aliases={"default", settings.TEST_DEFAULT_DATABASE}, serialized_aliases=()
    )
    try:
        with override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": keyrings}):
            person = model("Person", subject=("person", "uid"))
            for title, kind in {"keyring": model("Ring"), "persons' keys": person}.items():
                for rows in sorted(options.rows):
                    measure(title, kind, rows, options.rounds)
    finally:
        connections.close_all()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    main()
