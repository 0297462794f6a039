"""Projects with a schema or a database for each tenant, set up as the manual says."""

import re
from importlib.util import find_spec

import pytest

from tests.support import services
from tests.support.pages import DOCS
from tests.support.small_project import SETTINGS, small_project

PAGE = (DOCS / "howto/tenants.md").read_text("utf-8")
EXAMPLES = dict(re.findall(r"```python\n# ([^\n]+)\n(.*?)```", PAGE, re.DOTALL))
SHOP = """
from django.db import models
from django_outbox.encryption import EncryptedCharField

class Note(models.Model):
    text = EncryptedCharField(max_length=20)
"""
CUSTOMERS = """
from django_tenants.models import DomainMixin, TenantMixin

class Client(TenantMixin): pass
class Domain(DomainMixin): pass
"""
TASKS = """
from tests.support.tasks import task
from shop.models import Note

@task
def note(text):
    Note.objects.create(text=text)
    return text
"""
CONSUMERS = """
from django_outbox.consumers import consumer
from shop.models import Note

@consumer("order.placed", name="notes")
def write_note(message):
    Note.objects.create(text=message.payload["text"])
"""
COMMON = """
TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend", "OPTIONS": {"SEAL": True}}}
"""
DATABASES = """
INSTALLED_APPS = ["django_outbox", *INSTALLED_APPS]
# Otherwise a transaction that reads before it writes fails at once if a worker is writing.
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}
for alias in ("acme", "beta"):
    DATABASES[alias] = {**DATABASES["default"], "NAME": f"{alias}.sqlite3"}
"""


def write_shop(project, settings):
    project.write("settings.py", SETTINGS + COMMON + settings)
    project.write("shop/models.py", SHOP)
    project.write("shop/jobs.py", TASKS)
    project.write("shop/consumers.py", CONSUMERS)


def scenarios(*names):
    return [f"from tests.integration.tenants import scenarios; scenarios.{n}()" for n in names]


@pytest.fixture
def schemas(tmp_path, database):
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    if not find_spec("django_tenants"):
        services.do_without("django-tenants is not installed")
    with small_project(tmp_path, "postgresql") as project:
        project.write("customers/models.py", CUSTOMERS)
        yield project


@pytest.fixture
def databases(tmp_path):
    with small_project(tmp_path, "sqlite", "shop") as project:
        project.write("tenancy.py", EXAMPLES["tenancy.py"])
        yield project


MIGRATE = ("$ makemigrations shop", "$ migrate", "$ migrate --database beta")
