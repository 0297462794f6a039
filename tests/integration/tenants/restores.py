"""Restore one tenant that has its own table of persons' keys. This runs in a project of its own."""

from io import StringIO
from pathlib import Path
from unittest.mock import patch

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connections
from django.test import override_settings
from shop.models import Customer

from django_outbox.encryption import erase, rotation
from django_outbox.encryption.erasure.keys import keys_alias
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import in_tenant

NEW_KEY = "t:primary:3Jv0m0p8mJ0m1wq3cQ0yq1o7h0nq3o0m9c2b1a8Zx4Y="


def run(*words):
    printed = StringIO()
    call_command(*words, stdout=printed, stderr=printed)
    return printed.getvalue()


def backup_of(model):
    table = model._meta.db_table
    with in_tenant("acme"), connections[keys_alias()].cursor() as cursor:
        cursor.execute(f"SELECT * FROM {table}")
        rows = cursor.fetchall()

    def restore():
        with in_tenant("acme"), connections[keys_alias()].cursor() as cursor:
            cursor.execute(f"DELETE FROM {table}")
            marks = ", ".join(["%s"] * len(rows[0]))
            cursor.executemany(f"INSERT INTO {table} VALUES ({marks})", rows)

    return restore


def subjects(*entries):
    options = settings.OUTBOX_ENCRYPTION
    rings = {**options["KEYRINGS"], "subjects": " ".join(entries)}
    return override_settings(OUTBOX_ENCRYPTION={**options, "KEYRINGS": rings})


def run_all():
    for name in ("acme", "beta"):
        with in_tenant(name):
            for number in (1, 2):
                Customer.objects.create(number=number, email=name)
    restore_rows, restore_keys = backup_of(Customer), backup_of(SubjectKey)
    with in_tenant("acme"):
        alias = keys_alias()
        erase("customer:1")
    check = ("check", "--database", alias)

    restore_rows()
    assert "W100" in run(*check)
    run("outbox_erase", "--again")
    assert "W100" not in run(*check)
    restore_keys()
    with pytest.raises(CommandError, match="E086"):
        run(*check)
    run("outbox_erase", "--again")

    old = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["subjects"].replace("primary", "retired")
    with subjects(NEW_KEY, old), patch.object(rotation, "NOTICED_AFTER", 0):
        run("outbox_reencrypt", "django_outbox_encryption")
        try:
            assert "Warning" in run("dumpdata", "django_outbox_encryption.SubjectKey")
        except CommandError as error:
            assert "outbox_keys dump" in str(error)  # noqa: PT017  # only some layouts refuse
        run("outbox_keys", "dump", "keys")
        destroy = (
            "outbox_keys",
            "destroy",
            "s",
            "--ring",
            "subjects",
            "--noinput",
            "--dump",
            "keys",
        )
        Path("keys/tenant-beta.json").rename("beta.json")
        with pytest.raises(CommandError, match="tenant-beta"):
            run(*destroy)
        Path("beta.json").rename("keys/tenant-beta.json")
        destroyed = run(*destroy).split()[-1]

    with subjects(NEW_KEY, destroyed):
        restore_rows()
        restore_keys()
        run("outbox_erase", "--again")
        with pytest.raises(CommandError, match=r"E013.*acme"):
            run(*check)
        run(
            "outbox_tenant",
            "--name",
            "acme",
            "loaddata",
            "keys/tenant-acme.json",
            "--database",
            alias,
        )
        run(*check)
        for name, expected in {"acme": ["", "acme"], "beta": ["beta", "beta"]}.items():
            with in_tenant(name):
                assert [each.email for each in Customer.objects.order_by("number")] == expected
