"""The time and memory that it takes to encrypt and decrypt a unique address and a note.

    python -m tests.benchmarks.bench_conversion [--rows 20000 200000] [--database postgresql]

Each step runs in a process of its own, so that the peak memory is that of the step.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import django

from tests.support.small_project import RUN, SETTINGS, SmallProject, small_project

MODELS = """
from django.db import models
from django_outbox.encryption import BlindIndexField, EncryptedEmailField, EncryptedTextField

class Customer(models.Model):
    email = EncryptedEmailField(unique=True)
    email_index = BlindIndexField("email", normalisers=["email"], unique=True)
    note = EncryptedTextField()
"""
FILL = """
from django.db import connection
for start in range(0, {rows}, 250):
    values = (f"('Noor{{n}}@example.com', '{{n:0100}}')" for n in range(start, start + 250))
    connection.cursor().execute("INSERT INTO crm_customer (email, note) VALUES " + ",".join(values))
if connection.vendor == "postgresql":
    connection.cursor().execute("ANALYZE crm_customer")
"""
MEASURE = """
import io, time
from django.core.management import call_command
from django.db import connection
from crm.models import Customer

Customer.objects.filter(pk=1).exists()
clock, work = time.perf_counter(), time.process_time()
{step}
clock, work = time.perf_counter() - clock, time.process_time() - work
# Unlike ru_maxrss, this figure of Linux is not inherited from the parent process.
peak = int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0]) / 1024
print(f"{{clock:.2f}} s, processor {{work:.2f}} s, peak {{peak:.0f}} MiB", end="")
if connection.vendor == "postgresql":
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_size_pretty(pg_table_size('crm_customer'))")
        print(", table", cursor.fetchone()[0], end="")
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute(
            "SELECT seq_tup_read + idx_tup_fetch, n_tup_upd FROM pg_stat_user_tables"
            " WHERE relname = 'crm_customer'"
        )
        print(", rows read and updated so far", cursor.fetchone(), end="")
"""
STEPS = [
    ("look up", "WRITE_PLAINTEXT", 'Customer.objects.get(email="noor7@example.com")'),
    ("encrypt", "ALLOW_PLAINTEXT", 'call_command("outbox_reencrypt", "crm", stdout=io.StringIO())'),
    ("decrypt", "WRITE_PLAINTEXT", 'call_command("outbox_decrypt", "crm", stdout=io.StringIO())'),
]


def enter(project: SmallProject, phase: str) -> None:
    columns = ["crm.customer.email", "crm.customer.note"]
    project.write("settings.py", f"{SETTINGS}OUTBOX_ENCRYPTION[{phase!r}] = {columns}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rows", type=int, nargs="+", default=[20_000, 200_000])
    parser.add_argument("--database", default="postgresql")
    options = parser.parse_args()
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()
    for rows in options.rows:
        with (
            TemporaryDirectory() as directory,
            small_project(Path(directory), options.database, "crm") as project,
        ):
            project.write("crm/models.py", MODELS)
            enter(project, "WRITE_PLAINTEXT")
            project.run("$ makemigrations crm", "$ migrate", FILL.format(rows=rows))
            for name, phase, step in STEPS:
                enter(project, phase)
                print(f"{rows:,} rows, {name}:", end=" ", flush=True)
                # project.run() has a timeout that suits only tests.
                command = [sys.executable, "-c", RUN, MEASURE.format(step=step)]
                subprocess.run(command, cwd=directory, env=project.env, check=True)
                print()


if __name__ == "__main__":
    main()
