"""Generated migrations also apply to a new database, in which they come before this app's own."""

import pytest

from tests.support import services
from tests.support.small_project import small_project

MODELS = """
from django.db import models
from django_outbox.encryption import EncryptedCharField

class Invoice(models.Model):
    number = models.IntegerField(null=True)
"""
FIELDS = """
    note = EncryptedCharField(max_length=20, blank=True)
    payer = EncryptedCharField(max_length=20, default="unknown")
"""
CHECK = """
from billing.models import Invoice
from django_outbox.encryption.models import KeyFingerprint

assert KeyFingerprint.objects.filter(ring="default").exists()
assert list(Invoice.objects.values_list("note", "payer")) == [("", "unknown")]
"""
INSERT = """
from django.db import connection
connection.cursor().execute("INSERT INTO billing_invoice (number) VALUES (1)")
"""


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["sqlite", "postgresql", "mysql"])
def test_a_field_is_added_before_the_table_of_fingerprints(vendor, tmp_path, django_db_blocker):
    if vendor == "postgresql":
        services.require(services.POSTGRESQL_URL, "PostgreSQL")
    elif vendor == "mysql":
        services.require(services.MYSQL_URL, "MariaDB")
    with django_db_blocker.unblock(), small_project(tmp_path, vendor, "billing") as project:
        project.write("billing/models.py", MODELS)
        project.run("$ makemigrations billing", "$ migrate billing", INSERT)
        project.write("billing/models.py", MODELS + FIELDS)
        project.run("$ makemigrations billing", "$ migrate", CHECK)
