"""Real projects with a schema or a database for each tenant, built from docs/howto/tenants.md.

Each test runs the functions of ``scenarios.py`` that it names in a process of the project.
"""

import re

import pytest

from tests.support.tenant_layouts import (
    DATABASES,
    EXAMPLES,
    MIGRATE,
    PAGE,
    SHOP,
    databases,
    scenarios,
    schemas,
    write_shop,
)

__all__ = ["databases", "schemas"]


def commands(heading):
    """The commands that the page shows in this section, with relays that end by themselves."""
    section = PAGE.partition(f"## {heading}\n")[2].partition("\n## ")[0]
    lines = re.findall(r"^python manage.py (.+)$", section, re.MULTILINE)
    assert lines
    return [f"$ {line} --once" if "outbox_relay" in line else f"$ {line}" for line in lines]


@pytest.mark.full
@pytest.mark.parametrize("outbox_in", ["SHARED_APPS", "TENANT_APPS"])
@pytest.mark.thorough
def test_a_schema_for_each_tenant(schemas, outbox_in):
    settings = EXAMPLES["settings.py, with django-tenants"]
    steps = commands("A schema for each tenant")
    if outbox_in == "TENANT_APPS":
        settings += "SHARED_APPS.remove('django_outbox'); TENANT_APPS.append('django_outbox')\n"
        steps = steps[:1]
    write_shop(schemas, settings)
    schemas.run(
        "$ check",
        "$ makemigrations customers shop",
        *steps,
        *scenarios("create_schemas", "events", "tasks", "pruning", "deliveries"),
        *scenarios("database_transport", "received_events", "audit_log", "story", "history"),
        *scenarios("decryption", "rotation", "wrong_key", "call_claims", "adoption"),
        *scenarios("dropped_schema", "schema_without_tenant"),
    )


@pytest.mark.full
@pytest.mark.thorough
def test_key_commands_cover_django_tenants_without_the_setting(schemas):
    without = "del OUTBOX_TENANTS\nSILENCED_SYSTEM_CHECKS = ['django_outbox.E051']\n"
    write_shop(schemas, EXAMPLES["settings.py, with django-tenants"] + without)
    schemas.run(
        "$ makemigrations customers shop",
        "$ migrate_schemas",
        *scenarios("create_schemas", "rotation"),
    )


@pytest.mark.thorough
def test_a_database_for_each_tenant(databases):
    write_shop(databases, DATABASES + EXAMPLES["settings.py, with a database for each tenant"])
    databases.run(
        *MIGRATE,
        *commands("A database for each tenant"),
        *commands("Commands"),
        *scenarios("events", "tasks", "one_worker", "requests", "pruning", "deliveries"),
        *scenarios("database_transport", "received_events", "audit_log", "story", "history"),
        *scenarios("decryption", "rotation", "wrong_key", "unreachable_tenant"),
    )


@pytest.mark.full
@pytest.mark.thorough
def test_without_the_hook_the_inbox_follows_the_relay_into_its_database(databases):
    write_shop(databases, DATABASES + 'DATABASE_ROUTERS = ["tenancy.Router"]\n')
    databases.run(*MIGRATE[:2], "$ migrate --database acme", *scenarios("relay_without_hook"))


@pytest.mark.full
@pytest.mark.thorough
@pytest.mark.parametrize("outbox_in", ["SHARED_APPS", "TENANT_APPS"])
def test_dead_letters_with_a_schema_for_each_tenant(schemas, rabbitmq, outbox_in):
    settings = EXAMPLES["settings.py, with django-tenants"]
    if outbox_in == "TENANT_APPS":
        settings += "SHARED_APPS.remove('django_outbox'); TENANT_APPS.append('django_outbox')\n"
    write_shop(schemas, settings)
    schemas.env["BROKER_URL"] = rabbitmq.url
    migrate = ("$ makemigrations customers shop", "$ migrate_schemas")
    schemas.run(*migrate, *scenarios("create_schemas", "dead_letters"))


@pytest.mark.full
@pytest.mark.thorough
def test_dead_letters_with_a_database_for_each_tenant(databases, rabbitmq):
    write_shop(databases, DATABASES + EXAMPLES["settings.py, with a database for each tenant"])
    databases.env["BROKER_URL"] = rabbitmq.url
    databases.run(*MIGRATE, "$ migrate --database acme", *scenarios("dead_letters"))


LIFE = """
OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}},
    "ROUTES": [("#", {"on_dead": "block"})],
    "MAIL": {"BACKEND": "shop.mail.NoteBackend"},
}
EMAIL_BACKEND = "django_outbox.mail.EmailBackend"
STORAGES = {"erasures": {"BACKEND": "django.core.files.storage.FileSystemStorage"}}
OUTBOX_ENCRYPTION["ERASURE_JOURNAL"] = "erasures"
OUTBOX_ENCRYPTION["KEYRINGS"]["subjects"] = "s:primary:ViH1cIZhaByRskHXdEwbcC/ihLuaMwu7j3wdF3W6uYs="
"""
LIFE_FILES = {
    "shop/models.py": """
class Customer(models.Model):
    number = models.IntegerField()
    email = EncryptedCharField(max_length=20, subject=("customer", "number"))
""",
    "shop/consumers.py": """
from datetime import timedelta
from django_outbox.exceptions import PostponeMessage

@consumer("order.placed", "order.held", name="order", drop_stale=True)
def hold(message):
    if message.topic == "order.held":
        raise PostponeMessage(timedelta(hours=1), "not yet")
    if message.sequence:
        Note.objects.create(text=message.payload["text"].replace("event", "ordered"))
""",
    "shop/jobs.py": """
from django.db import connection
from django_outbox.django_tasks import non_atomic

@task
@non_atomic
def note_and_leave(text):
    Note.objects.create(text=text)
    if hasattr(connection, "set_schema_to_public"):
        connection.set_schema_to_public()
    else:
        __import__("tenancy").active.set(None)
""",
    "shop/mail.py": """
from django.core.mail.backends.base import BaseEmailBackend
from shop.models import Note

class NoteBackend(BaseEmailBackend):
    def send_messages(self, mails):
        return len([Note.objects.create(text=each.subject) for each in mails])
""",
}
TENANTS_WITH_FILES = """
import os

class Existing(DatabaseTenants):
    def names(self):
        return [name for name in super().names() if os.path.exists(f"{name}.sqlite3")]
"""


def live(project, settings, *steps):
    write_shop(project, settings + LIFE)
    for path, text in LIFE_FILES.items():
        file = project.directory / path
        project.write(path, (file.read_text("utf-8") if file.exists() else "") + text)
    project.run(*steps, "from tests.integration.tenants import life; life.live()")


@pytest.mark.full_except("both")
@pytest.mark.thorough
@pytest.mark.parametrize("outbox_in", ["SHARED_APPS", "TENANT_APPS", "both"])
def test_the_life_of_tenants_with_a_schema_each(schemas, outbox_in):
    settings = EXAMPLES["settings.py, with django-tenants"]
    if outbox_in != "SHARED_APPS":
        settings += "TENANT_APPS.append('django_outbox')\n"
    if outbox_in == "TENANT_APPS":
        settings += "SHARED_APPS.remove('django_outbox')\n"
    live(schemas, settings, "$ makemigrations customers shop", "$ migrate_schemas")


@pytest.mark.thorough
def test_migrate_stores_the_consumers_topics_in_the_tenants_database(databases):
    settings = DATABASES + EXAMPLES["settings.py, with a database for each tenant"]
    backend = {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}
    write_shop(databases, f"{settings}OUTBOX = {{'PUBLISHERS': {{'default': {backend}}}}}\n")
    databases.run(*MIGRATE, *scenarios("stored_topics"))


@pytest.mark.full
@pytest.mark.thorough
def test_the_life_of_tenants_with_a_database_each(databases):
    databases.write("tenancy.py", EXAMPLES["tenancy.py"] + TENANTS_WITH_FILES)
    settings = DATABASES + EXAMPLES["settings.py, with a database for each tenant"]
    settings += 'OUTBOX_TENANTS = "tenancy.Existing"\n'
    template = "import shutil; shutil.copy('db.sqlite3', 'empty.sqlite3')"
    live(databases, settings, *MIGRATE[:2], template)


def restore_a_tenant(project, settings, *steps):
    write_shop(project, settings + LIFE)
    project.write("shop/models.py", SHOP + LIFE_FILES["shop/models.py"])
    project.write("shop/mail.py", LIFE_FILES["shop/mail.py"])
    project.run(*steps, "from tests.integration.tenants import restores; restores.run_all()")


@pytest.mark.full
@pytest.mark.thorough
def test_restores_with_the_keys_in_each_schema(schemas):
    settings = EXAMPLES["settings.py, with django-tenants"]
    settings += "TENANT_APPS.append(SHARED_APPS.pop())\n"
    migrate = ("$ makemigrations customers shop", "$ migrate_schemas")
    restore_a_tenant(schemas, settings, *migrate, *scenarios("create_schemas"))


@pytest.mark.full
@pytest.mark.thorough
def test_restores_with_the_keys_in_each_database(databases):
    settings = DATABASES + EXAMPLES["settings.py, with a database for each tenant"]
    restore_a_tenant(databases, settings, *MIGRATE, "$ migrate --database acme")
