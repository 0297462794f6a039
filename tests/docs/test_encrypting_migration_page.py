"""The migrations of docs/howto/encrypt-in-a-migration.md, as the user of a release runs them."""

import re

import pytest

from tests.support.databases import EVERY_DATABASE
from tests.support.pages import DOCS, set_up_keys
from tests.support.small_project import SETTINGS, small_project

pytestmark = pytest.mark.thorough

PAGE = (DOCS / "howto/encrypt-in-a-migration.md").read_text("utf-8")
OLD_MODELS, *NEW_RELEASE = re.findall(r":caption: (\S+)\n\n(.*?)```", PAGE, re.DOTALL)
UPGRADE, GO_BACK = (f"$ {line}" for line in re.findall(r"\$ python manage.py (.+)", PAGE))
KEYRING, INDEX_KEYRING = re.findall(r'"(\w:primary:.+)"', SETTINGS)

#: The steps that run inside the project, between its commands.
STEPS = """
import os
from datetime import date
from django.db import connection
from crm.models import Customer

FIELDS = ["email", "note", "born"]
ROWS = [
    ("Ada@example.com", "Zoë | 100%s\\n", date(1815, 12, 10)),
    ("", "", None),
    ("noor@example.com", "ob1. is not ciphertext", None),
]

def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else None

def stored():
    return sql("SELECT email, note, born FROM crm_customer ORDER BY id")

def fill():
    for row in ROWS:
        Customer.objects.create(**dict(zip(FIELDS, row)))

def assert_table_is_as_before():
    assert stored() == ROWS
    assert len(sql("SELECT * FROM crm_customer")[0]) == len(["id", *FIELDS])

def assert_plaintext():
    assert stored() == [(email, note, born and str(born)) for email, note, born in ROWS]

def assert_encrypted():
    assert all("ob1.g.a." in text for row in stored() for text in row if text is not None)
    assert list(Customer.objects.order_by("pk").values_list(*FIELDS)) == ROWS
    assert Customer.objects.filter(born=None).count() == 2
    for email, note, _ in ROWS:
        assert Customer.objects.get(email=email.upper()).note == note

def die_before(pattern, times=1):
    seen = []
    def wrapper(execute, statement, params, *others):
        if all(word in f"{statement} {params}" for word in pattern.split()):
            seen.append(statement)
        if len(seen) == times:
            print("killed", flush=True)
            os._exit(1)
        return execute(statement, params, *others)
    connection.execute_wrappers.append(wrapper)
"""


def step(call):
    return f"import steps; steps.{call}"


@pytest.fixture
def project(vendor, tmp_path, django_db_blocker):
    """An installation with rows of the previous release, and the code and keys of the new one."""
    with django_db_blocker.unblock(), small_project(tmp_path, vendor) as project:
        project.env["APPS"] = "crm"
        project.write("steps.py", STEPS)
        project.write(*OLD_MODELS)
        project.run("$ makemigrations crm", "$ migrate", step("fill()"))
        for path, text in NEW_RELEASE:
            project.write(path, text)
        project.write("settings.py", SETTINGS + set_up_keys())
        project.env |= {"OUTBOX_KEYRING": KEYRING, "OUTBOX_INDEX_KEYRING": INDEX_KEYRING}
        yield project


@pytest.mark.parametrize("vendor", EVERY_DATABASE)
def test_one_migrate_upgrades_goes_back_or_installs(project):
    encrypted, as_before = step("assert_encrypted()"), step("assert_table_is_as_before()")
    upgrade = [UPGRADE, encrypted, "$ makemigrations --check", "$ check --database default"]
    drop_all = [
        f"$ migrate {app} zero --skip-checks" for app in ["crm", "django_outbox_encryption"]
    ]
    output = project.run(*upgrade, GO_BACK, as_before, *drop_all)
    checks, _, afterwards = output.partition("Running migrations")
    assert "If a pending migration encrypts the values" in checks
    assert "warning" not in afterwards.lower()

    installation = project.run(UPGRADE, step("fill()"), encrypted, GO_BACK, as_before)
    assert "warning" not in installation.lower()


@pytest.mark.parametrize("vendor", EVERY_DATABASE)
def test_a_failed_upgrade_leaves_nothing_half_done_and_can_be_repeated(project):
    as_before, plaintext = step("assert_table_is_as_before()"), step("assert_plaintext()")
    for variable in ["OUTBOX_KEYRING", "OUTBOX_INDEX_KEYRING"]:
        keys = project.env.pop(variable)
        assert variable in project.run(as_before, UPGRADE, fails=True).splitlines()[-1]
        project.env[variable] = keys

    in_the_last_row = step("die_before('UPDATE crm_customer', times=3)")
    assert "killed" in project.run(as_before, in_the_last_row, UPGRADE, fails=True)

    duplicate = "INSERT INTO crm_customer (id, email, note) VALUES (9, 'ADA@example.com', '')"
    output = project.run(plaintext, step(f"sql({duplicate!r})"), UPGRADE, fails=True)
    assert output.endswith("Change or delete customer 9, and run migrate again.\n")
    assert "example.com" not in output

    # MySQL commits the values before it records the migration, which then runs a second time.
    delete = step("sql('DELETE FROM crm_customer WHERE id = 9')")
    before_the_record = step("die_before('INSERT django_migrations 0003_encrypt_values')")
    assert "killed" in project.run(delete, plaintext, before_the_record, UPGRADE, fails=True)
    project.run(UPGRADE, step("assert_encrypted()"))
