"""Sealed columns through ordinary changes of a project: what is stored opens and is found afterwards.

Each test is a project of its own with real migrations, and writes on the fields what it is told to.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from pytest_django.plugin import DjangoDbBlocker

from tests.support.databases import EVERY_DATABASE
from tests.support.small_project import SmallProject, small_project

#: Each test builds a project from nothing.
pytestmark = pytest.mark.thorough

HEAD = """
from django.db import models
from django_outbox.encryption import BlindIndexField, EncryptedCharField
"""
STORE = """
from crm.models import {model}
{model}.objects.create({field}="123-456")
"""
OPEN = """
from django.db import IntegrityError
from crm.models import {model}
found = {model}.objects.get({field}="123 456")
assert found.{field} == "123-456", found.{field}
try:
    {model}.objects.create({field}="12 34 56")
except IntegrityError:
    pass
else:
    raise AssertionError("a taken value was written")
"""
CHANGED = "$ makemigrations --check --dry-run"


@pytest.fixture
def project(
    request: pytest.FixtureRequest, tmp_path: Path, django_db_blocker: DjangoDbBlocker
) -> Iterator[SmallProject]:
    vendor = getattr(request, "param", "sqlite")
    with (
        django_db_blocker.unblock(),
        small_project(tmp_path, vendor, "crm") as made,
    ):
        yield made


with_every_project_database = pytest.mark.parametrize("project", EVERY_DATABASE, indirect=True)


def line_to_write(output: str) -> str:
    """What makemigrations or a check tells people to write on the field."""
    found = re.search(r"field: (context=.+)", output)
    assert found, output
    return found[1]


CUSTOMER = """
class Customer(models.Model):
    tax_id = EncryptedCharField(max_length=20)
    tax_id_index = BlindIndexField("tax_id", normalisers=["digits"], unique=True)
"""


@with_every_project_database
@pytest.mark.usefixtures("no_forks")  # Each command then has its own hash seed.
def test_a_renamed_field_keeps_its_values_and_its_index(project: SmallProject):
    project.write("crm/models.py", HEAD + CUSTOMER)
    store = STORE.format(model="Customer", field="tax_id")
    project.run("$ makemigrations crm", "$ migrate", store)

    renamed = CUSTOMER.replace("tax_id", "vat_number")
    project.write("crm/models.py", HEAD + renamed)
    told = project.run("$ makemigrations crm", answers="y")
    assert "Was customer.tax_id renamed to customer.vat_number" in told
    line = line_to_write(told)
    assert line_to_write(project.run("$ migrate", fails=True)) == line

    project.write("crm/models.py", HEAD + renamed.replace("=20", f"=20, {line}"))
    read = OPEN.format(model="Customer", field="vat_number")
    project.run(CHANGED, "$ migrate", read, "$ migrate crm 0001", "$ migrate", read)

    # Once more: the line stays as it is.
    again = HEAD + renamed.replace("=20", f"=20, {line}").replace("vat_number", "vat_id")
    project.write("crm/models.py", again)
    read = OPEN.format(model="Customer", field="vat_id")
    project.run("$ makemigrations crm", "$ migrate", CHANGED, read, answers="y")


@pytest.mark.full
@with_every_project_database
def test_a_model_and_its_field_can_be_renamed_at_once_under_an_index_that_keeps_its_name(
    project: SmallProject,
):
    models = (
        HEAD
        + """
class Customer(models.Model):
    tenant = models.CharField(max_length=9, default="a")
    tax_id = EncryptedCharField(max_length=20)
    wanted = BlindIndexField("tax_id", normalisers=["digits"])

    class Meta:
        constraints = [models.UniqueConstraint(fields=["tenant", "wanted"], name="taken")]
"""
    )
    project.write("crm/models.py", models)
    project.run("$ makemigrations crm", "$ migrate", STORE.format(model="Customer", field="tax_id"))

    # Django knows a renamed model by the order of its fields' names.
    renamed = models.replace("Customer", "Client").replace("tax_id", "tax_number")
    project.write("crm/models.py", renamed)
    told = project.run("$ makemigrations crm", answers="y y")
    assert "Was the model crm.Customer renamed to Client?" in told
    assert "Was client.tax_id renamed to client.tax_number" in told
    project.write("crm/models.py", renamed.replace("=20", f"=20, {line_to_write(told)}"))
    read = OPEN.format(model="Client", field="tax_number")
    project.run("$ migrate", CHANGED, read, "$ migrate crm 0001", "$ migrate", read)


@pytest.mark.full
def test_fields_of_a_history_table_and_of_an_abstract_parent_are_renamed_with_one_context(
    project: SmallProject,
):
    project.env["APPS"] += ",django.contrib.contenttypes,django.contrib.auth,simple_history"
    models = (
        HEAD
        + """
from simple_history.models import HistoricalRecords

class Person(models.Model):
    passport = EncryptedCharField(max_length=20)

    class Meta:
        abstract = True

class Employee(Person):
    pass

class Visitor(Person):
    pass

class Customer(models.Model):
    tax_id = EncryptedCharField(max_length=30)
    tax_id_index = BlindIndexField("tax_id")
    history = HistoricalRecords()
"""
    )
    project.write("crm/models.py", models)
    store = """
from crm.models import *
Customer.objects.create(tax_id="1").delete()
Employee.objects.create(passport="e")
Visitor.objects.create(passport="v")
"""
    project.run("$ makemigrations crm", "$ migrate -v0", store)

    # The history table takes part in both renames: its own name has the model's in it.
    renamed = models.replace("Customer", "Client").replace("tax_id", "vat_number")
    renamed = renamed.replace("passport", "document")
    project.write("crm/models.py", renamed)
    told = project.run("$ makemigrations crm", answers="y " * 8)
    passport, tax_id = sorted(re.findall(r"field: (context=.+)", told), reverse=True)
    if "passport" not in passport:
        passport, tax_id = tax_id, passport
    renamed = renamed.replace("=20", f"=20, {passport}").replace("=30", f"=30, {tax_id}")
    project.write("crm/models.py", renamed)
    read = """
from crm.models import *
assert {row.vat_number for row in Client.history.filter(vat_number="1")} == {"1"}
assert Client.history.count() == 2
assert Employee.objects.get().document == "e"
assert Visitor.objects.get().document == "v"
"""
    project.run("$ migrate -v0", CHANGED, "$ check --database default", read)


@with_every_project_database
def test_a_field_and_its_blind_index_are_removed_together_whatever_their_names(
    project: SmallProject,
):
    rest = """
class Customer(models.Model):
    name = models.CharField(max_length=9)
"""
    models = (
        HEAD
        + rest
        + """
    a = EncryptedCharField(max_length=20)
    b = BlindIndexField("a", unique=True)
    d = EncryptedCharField(max_length=20)
    c = BlindIndexField("d")
"""
    )
    project.write("crm/models.py", models)
    store = "from crm.models import *; Customer.objects.create(name='Ada', a='1', d='2')"
    project.run("$ makemigrations crm", "$ migrate", store)
    project.write("crm/models.py", HEAD + rest)
    read = "from crm.models import *; assert Customer.objects.get().name == 'Ada'"
    project.run("$ makemigrations crm", "$ migrate", CHANGED, read)


@pytest.mark.full
def test_two_indexes_can_swap_their_names(project: SmallProject):
    models = (
        HEAD
        + """
class Customer(models.Model):
    a = EncryptedCharField(max_length=20)
    b = EncryptedCharField(max_length=20)
    first = BlindIndexField("a", unique=True)
    second = BlindIndexField("b")
"""
    )
    project.write("crm/models.py", models)
    store = "from crm.models import *; Customer.objects.create(a='1', b='2')"
    project.run("$ makemigrations crm", "$ migrate", store)
    swapped = models.replace("first", "_").replace("second", "first").replace("_ =", "second =")
    project.write("crm/models.py", swapped)
    read = "from crm.models import *; assert Customer.objects.get(a='1') == Customer.objects.get(b='2')"
    project.run("$ makemigrations crm", "$ migrate", CHANGED, read)


@pytest.mark.full_except("crm_customer")
@pytest.mark.parametrize("table", ["crm_customer", "billing_customer"])
def test_moving_a_model_to_another_app_fails_with_the_context_to_declare(
    project: SmallProject, table: str
):
    project.write("crm/models.py", HEAD + CUSTOMER)
    project.run("$ makemigrations crm", "$ migrate", STORE.format(model="Customer", field="tax_id"))

    moved = f"{HEAD}{CUSTOMER}\n    class Meta:\n        db_table = '{table}'\n"
    project.write("crm/models.py", "")
    project.write("billing/models.py", moved)
    project.env["APPS"] += ",billing"
    project.run("$ makemigrations crm billing")
    (leaving,) = project.directory.glob("crm/migrations/0002*.py")
    (arriving,) = project.directory.glob("billing/migrations/0001*.py")
    # A table that is still to be renamed has no values for the check to open.
    rename = f"migrations.AlterModelTable('customer', '{table}')"
    for path, on_database, after in (
        (leaving, rename, ""),
        (arriving, "", f"('crm', '{leaving.stem}')"),
    ):
        text = path.read_text("utf-8").replace("dependencies = [", f"dependencies = [{after}")
        text = text.replace(
            "operations = [", "operations = [migrations.SeparateDatabaseAndState(state_operations=["
        )
        end = f"], database_operations=[{on_database}])]"
        path.write_text(re.sub(r"\]\s*$", end, text), encoding="utf-8")
    line = line_to_write(project.run("$ migrate", fails=True))

    project.write("billing/models.py", moved.replace("=20", f"=20, {line}"))
    read = OPEN.format(model="Customer", field="tax_id").replace("crm.", "billing.")
    # The migration takes the line over, for historical models.
    historical = """
from django.db import connection
from django.db.migrations.loader import MigrationLoader
state = MigrationLoader(connection).project_state()
assert state.apps.get_model("billing", "Customer").objects.get().tax_id == "123-456"
"""
    project.run("$ makemigrations billing", "$ migrate", CHANGED, read, historical)


@pytest.mark.full
def test_squashed_migrations_and_data_migrations_use_the_context_of_a_renamed_field(
    project: SmallProject,
):
    project.write("crm/models.py", HEAD + CUSTOMER)
    project.run("$ makemigrations crm")
    renamed = CUSTOMER.replace("tax_id", "vat_number")
    project.write("crm/models.py", HEAD + renamed)
    line = line_to_write(project.run("$ makemigrations crm", answers="y"))
    project.write("crm/models.py", HEAD + renamed.replace("=20", f"=20, {line}"))
    project.write(
        "crm/migrations/0003_data.py",
        """
from django.db import migrations

def store(apps, schema_editor):
    apps.get_model("crm", "Customer").objects.create(vat_number="123-456")

class Migration(migrations.Migration):
    dependencies = [("crm", "0002_rename"), ("django_outbox_encryption", "0001_initial")]
    operations = [migrations.RunPython(store, elidable=True)]
""",
    )
    (second,) = project.directory.glob("crm/migrations/0002*.py")
    second.rename(second.with_name("0002_rename.py"))
    read = OPEN.format(model="Customer", field="vat_number")
    project.run("$ migrate", CHANGED, read)
    project.run("$ squashmigrations crm 0003 --noinput")
    assert "RenameField" not in project.migrations("crm")[0]
    project.run(CHANGED, "$ migrate", read)
    project.env["DATABASE_URL"] += ".squashed"
    project.run("$ migrate", STORE.format(model="Customer", field="vat_number"), read)


@with_every_project_database
def test_migrate_alone_applies_changed_normalisers_to_a_small_table(
    project: SmallProject,
):
    project.write("crm/models.py", HEAD + CUSTOMER.replace("digits", "strip"))
    project.run("$ makemigrations crm", "$ migrate", STORE.format(model="Customer", field="tax_id"))
    project.write("crm/models.py", HEAD + CUSTOMER)
    read = OPEN.format(model="Customer", field="tax_id")
    quickly = "from django_outbox.encryption.indexing import state; state.REMEMBERED_FOR = 0"
    ran = project.run("$ makemigrations crm", quickly, "$ migrate", CHANGED, read)
    assert "Warning" not in ran


@pytest.mark.parametrize("project", ["postgresql"], indirect=True)
def test_a_plaintext_column_becomes_encrypted_and_indexed_in_one_migration(project: SmallProject):
    project.write(
        "crm/models.py", f"{HEAD}\nclass Customer(models.Model):\n    a = models.TextField()\n"
    )
    project.run("$ makemigrations crm", "$ migrate")
    project.write("crm/models.py", HEAD + CUSTOMER.replace("tax_id", "a"))
    project.run("$ makemigrations crm", "$ migrate", CHANGED)
    project.run(STORE.format(model="Customer", field="a"), OPEN.format(model="Customer", field="a"))


def migration(*operations: str, code: str = "") -> str:
    return f"""
from django.db import migrations, models
from django_outbox.encryption import *
{code}
class Migration(migrations.Migration):
    dependencies = [("crm", "0001_initial"), ("django_outbox_encryption", "0001_initial")]
    operations = [{", ".join(f"migrations.{each}" for each in operations)}]
"""


@pytest.mark.full
def test_a_column_that_was_written_under_both_names_is_repaired(project: SmallProject):
    project.write("crm/models.py", HEAD + CUSTOMER)
    project.run("$ makemigrations crm", "$ migrate", STORE.format(model="Customer", field="tax_id"))
    renamed = HEAD + CUSTOMER.replace("tax_id", "vat")
    project.write("crm/models.py", renamed)
    store = "from crm.models import *; Customer.objects.create(vat='7')"
    project.run("$ makemigrations crm", answers="y")
    # Earlier releases applied this migration if the checks were skipped.
    unguarded = """
from django.db import connection
from django.db.migrations.executor import MigrationExecutor
executor = MigrationExecutor(connection)
executor.migrate(executor.loader.graph.leaf_nodes())
"""
    project.run(unguarded, store)
    assert "outbox_reencrypt crm.customer.vat\n" in project.run("$ migrate", fails=True)
    read = OPEN.format(model="Customer", field="vat")
    assert "W285" in project.run("$ outbox_reencrypt", "$ migrate", read)
    assert "follow the hint of manage.py check --database" in project.run("$ makemigrations")

    # The former context can be had back too.
    project.write("crm/models.py", renamed.replace("=20", "=20, context='crm.customer.tax_id'"))
    assert "W285" not in project.run("$ outbox_reencrypt crm", "$ migrate", CHANGED, read)


@pytest.mark.full
def test_a_database_that_missed_a_conversion_is_told_to_convert(project: SmallProject):
    project.write("crm/models.py", HEAD + CUSTOMER)
    project.run("$ makemigrations crm", "$ migrate", STORE.format(model="Customer", field="tax_id"))
    project.write("crm/models.py", HEAD + CUSTOMER.replace("=20", "=20, context='tax'"))
    project.run("$ makemigrations crm")
    assert "If E031 names this column too" in project.run("$ migrate", fails=True)
    output = project.run("$ migrate --skip-checks", fails=True)
    command = re.search(r"depends on it.* manage.py (outbox_reencrypt .+)", output)
    assert command, output
    project.run(f"$ {command[1]}", "$ migrate", OPEN.format(model="Customer", field="tax_id"))


@pytest.mark.full
def test_commands_and_settings_name_the_parent_of_an_inherited_column(project: SmallProject):
    child = "class Member(Customer):\n    card = EncryptedCharField(max_length=20)\n"
    project.write("crm/models.py", HEAD + CUSTOMER + child)
    project.run("$ makemigrations crm", "$ migrate")
    note = "left out unless you name them: crm.customer.tax_id"
    assert note in project.run("$ outbox_reencrypt crm.member")
    assert note in project.run("$ outbox_decrypt crm.member", fails=True)
    assert note not in project.run("$ outbox_reencrypt crm", "$ outbox_reencrypt crm.member.card")
    check = """
from django.conf import settings
from django.core.management import call_command
from django.test import override_settings
listed = {**settings.OUTBOX_ENCRYPTION, "WRITE_PLAINTEXT": ["crm.member.tax_id"]}
with override_settings(OUTBOX_ENCRYPTION=listed):
    call_command("check")
"""
    assert "List 'crm.customer.tax_id' instead." in project.run(check, fails=True)


@pytest.mark.full
@with_every_project_database
def test_a_second_column_can_take_the_name_of_the_first(project: SmallProject):
    models = (
        HEAD
        + "from django_outbox.encryption import *\nclass Customer(models.Model):\n    born = {}"
    )
    project.write("crm/models.py", models.format("EncryptedDateTimeField()"))
    store = "from crm.models import *; Customer.objects.create(born='1984-03-09T12:00:00Z')"
    project.run("$ makemigrations crm", "$ migrate", store)
    field = "EncryptedDateField(null=True, context='crm.customer.birthday')"
    code = """
def copy(apps, editor):
    rows = apps.get_model("crm", "Customer").objects
    rows.update(birthday=rows.get().born.date())
"""
    steps = [f"AddField('customer', 'birthday', {field})", "RunPython(copy)"]
    steps += ["RemoveField('customer', 'born')", "RenameField('customer', 'birthday', 'born')"]
    project.write("crm/migrations/0002_date.py", migration(*steps, code=code))
    project.write("crm/models.py", models.format(field))
    read = "from crm.models import *; assert str(Customer.objects.get().born) == '1984-03-09'"
    assert "context" not in project.run("$ migrate", CHANGED, read)


def test_the_model_decides_whether_a_renamed_field_is_readable(project: SmallProject):
    models = HEAD + "class Customer(models.Model):\n    {} = EncryptedCharField(max_length=20{})"
    project.write("crm/models.py", models.format("tax_id", ""))
    project.run("$ makemigrations crm", "$ migrate", STORE.format(model="Customer", field="tax_id"))
    rename = "RenameField('customer', 'tax_id', 'vat')"
    project.write("crm/migrations/0002_vat.py", migration(rename))
    project.write("crm/models.py", models.format("vat", ", context='misspelt'"))
    line = line_to_write(project.run("$ migrate", fails=True))

    widen = "AlterField('customer', 'vat', EncryptedCharField(max_length=40))"
    project.write("crm/migrations/0002_vat.py", migration(rename, widen))
    project.write("crm/models.py", models.format("vat", f", {line}"))
    read = "from crm.models import *; assert Customer.objects.get().vat == '123-456'"
    assert "Warning" in project.run("$ migrate", read)
    assert "Warning" not in project.run("$ makemigrations crm", "$ migrate", read)


@pytest.mark.parametrize("project", ["postgresql", "sqlite"], indirect=True)
def test_a_rename_keeps_every_constraint_and_index_that_refers_to_the_blind_index(
    project: SmallProject,
):
    models = (
        HEAD
        + """
from django.db.models import CheckConstraint, Index, Q, UniqueConstraint
from django.db.models.functions import Lower

class Customer(models.Model):
    branch = models.CharField(max_length=9)
    tax_id = EncryptedCharField(max_length=20)
    tag = BlindIndexField("tax_id")

    class Meta:
        constraints = [
            UniqueConstraint(Lower("branch"), "tag", name="a"),
            UniqueConstraint(fields=["branch"], condition=Q(tag__isnull=True), name="b"),
            CheckConstraint(condition=Q(tag__isnull=False) | Q(branch=""), name="c"),
        ]
        indexes = [Index(fields=["-tag"], name="d"), Index(fields=["id"], include=["tag"], name="e")]
"""
    )
    project.write("crm/models.py", models)
    project.run("$ makemigrations crm", "$ migrate")
    renamed = models.replace("tax_id", "vat").replace("=20", "=20, context='crm.customer.tax_id'")
    project.write("crm/models.py", renamed)
    inspect = """
from django.db import connection
found = connection.introspection.get_constraints(connection.cursor(), "crm_customer")
assert set("abcde") <= set(found), found
"""
    project.run("$ makemigrations crm", "$ migrate", CHANGED, inspect, answers="y")
    project.run("$ migrate crm 0001", inspect)
