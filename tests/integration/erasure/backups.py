"""Back up and restore the clinic's tables, and check the journal and the keys afterwards."""

import os
import shutil
import sqlite3
import subprocess
from contextlib import closing

from django.db import connection

from django_outbox.encryption import rotation
from django_outbox.encryption.erasure.checks import check_journal
from django_outbox.encryption.erasure.rotation import SubjectKeySource
from django_outbox.encryption.models import DatabaseAddress, KeyFingerprint, SubjectKey
from django_outbox.models import OutboxMessage
from tests.integration.erasure.models import Patient
from tests.support import services

MODELS = (Patient, OutboxMessage, SubjectKey, KeyFingerprint, DatabaseAddress)
TABLES = [model._meta.db_table for model in MODELS]
KEYS = "django_outbox_encryption.SubjectKey"


def client(program, *words, given=None):
    """Run a program of the database's own against the database of the test."""
    if shutil.which(program) is None:
        services.do_without(f"{program} is not installed")
    found = connection.settings_dict
    if connection.vendor == "postgresql":
        options = ["-h", found["HOST"], "-p", found["PORT"] or 5432, "-U", found["USER"], "-d"]
    else:
        options = ["-h", found["HOST"], "-P", found["PORT"] or 3306, "-u", found["USER"]]
    env = {**os.environ, "PGPASSWORD": found["PASSWORD"], "MYSQL_PWD": found["PASSWORD"]}
    command = [program, *map(str, options), found["NAME"], *words]
    return subprocess.run(command, input=given, env=env, check=True, stdout=subprocess.PIPE).stdout


def backup():
    """Dump the tables with the database's own tool, and return a function that restores them."""
    if connection.vendor == "sqlite":
        copy = sqlite3.connect(":memory:")
        connection.connection.backup(copy)
    elif connection.vendor == "postgresql":
        dump = client("pg_dump", "--data-only", *(f"--table={table}" for table in TABLES))
    else:
        dump = client("mariadb-dump", "--no-create-info", *TABLES)

    def restore():
        if connection.vendor == "sqlite":
            with closing(copy):
                copy.backup(connection.connection)
            return
        with connection.cursor() as cursor:
            for table in TABLES:
                cursor.execute(f"DELETE FROM {table}")
        if connection.vendor == "postgresql":
            client("psql", "-v", "ON_ERROR_STOP=1", given=dump)
        else:
            client("mariadb", given=dump)

    return restore


def problems():
    return [each.id.rpartition(".")[2] for each in check_journal(databases=["default"])]


def rewrap():
    return rotation.reencrypt(SubjectKeySource(), rotation.Task())
