"""The moves in docs/howto/encrypt-a-column.md work on rows that the real libraries wrote."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from tests.support.databases import EVERY_DATABASE, on_databases
from tests.support.other_libraries import LIBRARIES
from tests.support.pypi import pypi_packages
from tests.support.small_project import SETTINGS, small_project

PAGE = (Path(__file__).parents[2] / "docs/howto/encrypt-a-column.md").read_text("utf-8")
PACKAGES = (
    "django-fernet-encrypted-fields==0.4.0",
    "django-encrypted-model-fields==0.6.5",
    "django-cryptography-django5==2.2",
    "django-appconf==1.2.0",
    "django-fernet-fields-v2==0.9",
)
#: SQLite shows that the page is right, and the others that their column types convert.
DATABASES = [
    pytest.param(name, marks=pytest.mark.thorough if name == "sqlite" else pytest.mark.deep)
    for name in EVERY_DATABASE
]
MODEL = "from django.db import models\n{}\nclass Customer(models.Model):\n    tax_id = {}\n"
IMPORTS = "from crm.models import *\n"
OLD_FIELDS = {
    "django-cryptography": (
        "from django_cryptography.fields import encrypt",
        "encrypt(models.CharField(max_length=11))",
    ),
    "django-fernet-fields": (
        "from fernet_fields import EncryptedCharField",
        "EncryptedCharField(max_length=11)",
    ),
}


def example(title):
    return re.search(rf"```python\n# {title}\n(.*?)```", PAGE, re.DOTALL)[1]


@pytest.fixture
def project(database, tmp_path):
    with small_project(tmp_path, database.connection.vendor, "crm") as project:
        project.env["PYTHONPATH"] += f"{os.pathsep}{pypi_packages(*PACKAGES)}"
        old = {k: v for each in LIBRARIES.values() for k, v in each["settings"].items()}
        project.write("settings.py", SETTINGS + "".join(f"{k} = {v!r}\n" for k, v in old.items()))
        yield project


@on_databases(*DATABASES)
def test_text_columns_are_converted_in_place(project):
    # A second model has the types whose stored text depends on the database.
    values = (
        "dict(at=datetime(2026, 3, 1, 9, 30, tzinfo=UTC), number=-4, flag=True, data={'a': ['b']})"
    )
    values = f"from datetime import UTC, datetime\nvalues = {values}\n"
    others = (
        "import django_outbox.encryption as new, django_outbox.encryption.decryptors as old\n"
        "import encrypted_model_fields.fields as one, encrypted_fields.fields as two\n"
        "class Other(models.Model):\n"
        "    at = {0}.EncryptedDateTimeField({2})\n"
        "    number = {1}.EncryptedIntegerField({2})\n"
        "    flag = {0}.EncryptedBooleanField({2})\n"
        "    data = {1}.EncryptedJSONField({2})\n"
    )
    both = "previously=[old.EncryptedModelFields(), old.FernetEncryptedFields()]"
    migrate = ("$ makemigrations crm", "$ migrate -v0")
    read = f"{IMPORTS}{values}assert Other.objects.values(*values).get() == values\n"

    old = "from encrypted_fields.fields import EncryptedCharField"
    before = MODEL.format(old, "EncryptedCharField(max_length=11)")
    project.write("crm/models.py", before + others.format("one", "two", ""))
    write = "Customer.objects.create(tax_id='123'); Other.objects.create(**values)"
    project.run(*migrate, IMPORTS + values + write)
    during_the_move = example("crm/models.py, during the move")
    project.write("crm/models.py", during_the_move + others.format("new", "new", both))
    read_old = read + "assert Customer.objects.get().tax_id == '123'"
    project.run(*migrate, read_old, "$ outbox_reencrypt crm.customer.tax_id crm.other")
    after = during_the_move.replace(", previously=[FernetEncryptedFields()]", "")
    after = after.replace('"])', '"], unique=True)') + others.format("new", "new", "")
    project.write("crm/models.py", after)
    project.run(*migrate, read + "assert Customer.objects.get(tax_id='123')")


@pytest.mark.full
@pytest.mark.parametrize("library", OLD_FIELDS)
@on_databases(*DATABASES)
def test_binary_columns_are_copied(project, library):
    original = LIBRARIES[library]["vectors"][0]
    project.write("crm/models.py", MODEL.format(*OLD_FIELDS[library]))
    write = (
        "Customer.objects.create(tax_id='123')\n"
        "from base64 import b64decode; from django.db import connection\n"
        f"row = [b64decode({original['stored_base64']!r})]\n"
        "connection.cursor().execute('INSERT INTO crm_customer (tax_id) VALUES (%s)', row)"
    )
    project.run("$ makemigrations crm", "$ migrate -v0", IMPORTS + write)
    for name in ("0002_add_new_tax_id", "0003_copy_tax_id"):
        project.write(f"crm/migrations/{name}.py", example(f"crm/migrations/{name}.py"))
    new = "from django_outbox.encryption import EncryptedCharField"
    project.write(
        "crm/models.py", MODEL.format(new, "EncryptedCharField(max_length=11, null=True)")
    )
    read = "assert [each.tax_id for each in Customer.objects.order_by('pk')] == "
    read += repr(["123", original["clear"]])
    project.run("$ migrate -v0", "$ makemigrations --check", IMPORTS + read)
