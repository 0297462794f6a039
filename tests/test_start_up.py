"""A project imports only the parts that it has configured. See docs/decisions/start-up.md."""

from __future__ import annotations

import ast
import json
import os
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

import django_outbox
from django_outbox import admin, checks
from tests.support.children import python_path

PACKAGE = Path(django_outbox.__file__).parent

SETTINGS = """
SECRET_KEY = "only-for-this-project"
DEBUG = True
contrib = ("admin", "auth", "contenttypes", "messages", "sessions")
INSTALLED_APPS = [*(f"django.contrib.{name}" for name in contrib), "django_outbox", "shop"]
OPTIONS = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": OPTIONS}}
ROOT_URLCONF = "urls"
SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in (403, 408, 409, 410)]
OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
}
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
"""
CONSUMERS = """
from django_outbox.consumers import consumer


@consumer("order.placed", name="printer")
def print_order(message):
    print("handled", message.payload["id"])
"""
PROGRAM = """
import json, sys
import django
from django.core.management import execute_from_command_line

django.setup()
for step in sys.argv[1:]:
    if step.startswith("$ "):
        execute_from_command_line(["manage.py", *step[2:].split()])
    else:
        exec(step, {})
print(json.dumps(sorted(sys.modules)))
"""
ENQUEUE = """
from django.db import transaction
from django_outbox import enqueue

with transaction.atomic():
    enqueue("order.placed", {"id": 7})
"""


def ours(names: str) -> set[str]:
    return {f"django_outbox.{name}" for name in names.split()}


#: What a project needs only if it has configured it.
OPTIONAL = ours(
    "brokers celery_workers contrib django_tasks encryption event_types.sealing idempotency mail"
    " mongodb operations.personal_data tasks testing webhooks"
) | {
    "aiohttp",
    "celery",
    "confluent_kafka",
    "cronsim",
    "cryptography",
    "jsonschema_rs",
    "pika",
    "pydantic",
}
#: The names that the core shares with the encryption app. They are there so that it can be used alone.
SHARED_WITH_ENCRYPTION = {"django_outbox.encryption"} | ours(
    "encryption.exceptions encryption.normalisers encryption.scanning encryption.scanning.locations"
    " encryption.schema_errors encryption.subjects encryption.wrapper"
    " encryption.databases encryption.query_caches"
)
#: What only a page of the admin needs.
PAGES = ours(
    "admin.actions admin.dashboard admin.lists operations.diagnoses operations.monitoring.stats"
)
#: What only a relay, a worker or an operator's command needs.
PROCESSES = ours(
    "consumers.inbox deliveries.source operations.audit operations.prune relay.loop"
    " runtime.supervisor transports"
)
#: The packages that may import their own modules, because no two threads are the first to import them.
ALWAYS_AT_START_UP = ours("admin encryption event_types models")
AT_START_UP_IF_USED = ours("contrib.sentry django_tasks schedules testing webhooks.incoming")
#: The settings name this package, and not its modules, so Python locks it first.
USED_ONLY_AS_A_WHOLE = ours("encryption.kms")


class Project:
    """A project with the admin, the database transport and one consumer."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "shop").mkdir()
        files = {"settings": SETTINGS, "urls": URLS, "shop/consumers": CONSUMERS}
        for name, text in files.items():
            (directory / f"{name}.py").write_text(text)

    def run(self, *steps: str) -> tuple[str, set[str]]:
        """Return the output of the steps, and the modules that their process has imported."""
        path = python_path(self.directory, PACKAGE.parent)
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, *steps],
            capture_output=True,
            text=True,
            cwd=self.directory,
            env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": path},
        )
        assert done.returncode == 0, done.stderr
        output, _, modules = done.stdout.rstrip().rpartition("\n")
        return output, set(json.loads(modules))


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def among(modules: set[str], parts: set[str]) -> list[str]:
    """Return the modules that belong to these parts. ``python -X importtime`` shows who imports them."""
    prefixes = tuple(f"{part}." for part in parts)
    return sorted(
        name for name in modules - SHARED_WITH_ENCRYPTION if f"{name}.".startswith(prefixes)
    )


@pytest.mark.slow
def test_start_up_imports_little_more_than_the_models(project: Project) -> None:
    _, modules = project.run()
    assert "django_outbox.admin.messages" in modules
    assert modules >= ALWAYS_AT_START_UP
    later = ours("checks.settings databases.base databases.lifecycle keys producer")
    assert among(modules, OPTIONAL | PAGES | PROCESSES | later) == []


@pytest.mark.slow
def test_the_checks_import_no_optional_part_and_no_page(project: Project) -> None:
    output, modules = project.run("$ check")
    assert "no issues" in output
    assert among(modules, OPTIONAL | PAGES | PROCESSES) == []


@pytest.mark.slow
def test_enqueuing_and_consuming_import_no_optional_part(project: Project) -> None:
    project.run("$ migrate")
    output, modules = project.run(ENQUEUE, "$ outbox_relay --once", "$ outbox_consume --once")
    assert "handled 7" in output
    assert among(modules, OPTIONAL | PAGES) == []
    _, modules = project.run("$ outbox_consume --once")
    assert "django_outbox.producer.enqueuing" in modules  # A handler need not import it.


@pytest.mark.slow
def test_a_part_is_imported_and_checked_once_it_is_configured(project: Project) -> None:
    with (project.directory / "settings.py").open("a") as settings:
        settings.write("OUTBOX['MAIL'] = {}\nOUTBOX['SOURCE'] = '/not a URI'\n")
    _, modules = project.run("$ check")
    assert {"django_outbox.mail.mailers", "jsonschema_rs"} <= set(among(modules, OPTIONAL))


CELERY_AND_ENCRYPTION = """
import base64, hashlib, os

for kid, variable in {"key": "OUTBOX_KEYRING", "index": "OUTBOX_INDEX_KEYRING"}.items():
    key = base64.b64encode(hashlib.sha256(kid.encode()).digest()).decode()
    os.environ[variable] = f"{kid}:primary:{key}"
DEBUG = False
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS += ["django_outbox.encryption"]
CELERY_BROKER_URL = "memory://"
OUTBOX = {"SOURCE": "/shop", "CELERY": {"APP": "shop.celery:app"}}
OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}
"""
CELERY_APP = """
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
add_periodic_tasks(app)
"""
TASKS = """
from celery import shared_task
from django_outbox.contrib.celery import ConsumerTask


@shared_task(base=ConsumerTask, topics=["order.*"])
def print_order(message):
    print("handled", message.payload["id"])
"""
MODELS = """
from django.db import models
from django_outbox.encryption import BlindIndexField, EncryptedCharField


class Customer(models.Model):
    tax_id = EncryptedCharField(max_length=11)
    tax_id_index = BlindIndexField("tax_id")
"""
SAVE_CUSTOMER = """
from shop.models import Customer

Customer.objects.create(tax_id="123")
"""

#: What a project with Celery and encrypted fields still does not use.
FEATURES = ours(
    "brokers.debezium brokers.kafka databases.mysql databases.postgresql django_tasks durable"
    " encryption.erasure encryption.kms idempotency mail mongodb schedules testing webhooks"
) | {"aiohttp", "confluent_kafka", "cronsim", "pika"}
#: The registries in which apps.py connects the outbox to erasure.
ERASURE_HOOKS = ours("encryption.erasure")
#: Some checks of durable tasks apply while they are turned off.
DURABLE_CHECKS = ours("durable durable.checks")
#: How many of our modules that project may load. Each number is at or a little above what it does load.
#: Before you raise one, look for an import that pulls in more than it needs.
MOST_MODULES = {"start-up": 195, "checks": 260, "enqueuing": 246}


@pytest.fixture
def main_design(project: Project) -> Project:
    """The README's project, which has Celery, a consumer task and an encrypted field."""
    with (project.directory / "settings.py").open("a") as settings:
        settings.write(CELERY_AND_ENCRYPTION)
    shop = project.directory / "shop"
    (shop / "consumers.py").unlink()
    (shop / "__init__.py").write_text("from shop.celery import app\n")
    (shop / "celery.py").write_text(CELERY_APP)
    (shop / "tasks.py").write_text(TASKS)
    (shop / "models.py").write_text(MODELS)
    return project


def count_ours(modules: set[str]) -> int:
    return sum(name.startswith("django_outbox") for name in modules)


@pytest.mark.slow
def test_start_up_with_celery_and_encryption_imports_no_other_feature(main_design: Project) -> None:
    _, modules = main_design.run()
    assert ours("encryption.fields celery_workers.periodic") <= modules
    assert among(modules - ERASURE_HOOKS, FEATURES | PAGES | PROCESSES) == []
    assert count_ours(modules) <= MOST_MODULES["start-up"]


@pytest.mark.slow
def test_the_checks_with_celery_and_encryption_import_no_other_feature(
    main_design: Project,
) -> None:
    output, modules = main_design.run("$ check")
    assert "no issues" in output
    assert among(modules - ERASURE_HOOKS - DURABLE_CHECKS, FEATURES | PAGES) == []
    assert count_ours(modules) <= MOST_MODULES["checks"]


@pytest.mark.slow
def test_enqueuing_with_celery_and_encryption_imports_no_other_feature(
    main_design: Project,
) -> None:
    _, modules = main_design.run("$ makemigrations shop", "$ migrate", "$ check --database default")
    # Every test run of the project migrates, and then checks its database.
    assert among(modules, PAGES | PROCESSES | ours("deliveries.fan_out producer")) == []
    _, modules = main_design.run(SAVE_CUSTOMER, ENQUEUE)
    assert among(modules - ERASURE_HOOKS, FEATURES | PAGES) == []
    assert count_ours(modules) <= MOST_MODULES["enqueuing"]


def test_every_function_that_is_imported_on_use_exists() -> None:
    calls = [
        node
        for file in PACKAGE.rglob("*.py")
        if "on_use(" in (source := file.read_text("utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "on_use"
    ]
    paths = [call.args[0].value for call in calls if isinstance(call.args[0], ast.Constant)]
    paths += [path for each in vars(checks).values() if isinstance(each, tuple) for path in each]
    admins = [each for each in vars(admin).values() if hasattr(each, "extra_pages")]
    paths += [f"admin.{view}" for each in admins for _, view, _ in each.extra_pages]
    assert len(paths) > 50
    for path in paths:
        assert callable(pkgutil.resolve_name(f"django_outbox.{path}")), path


def imports_own_modules(package: str, file: Path) -> bool:
    for node in ast.parse(file.read_text("utf-8")).body:
        is_eager = isinstance(node, ast.ImportFrom) and not node.is_lazy
        if is_eager and f"{node.module}.".startswith(f"{package}."):
            return True
    return False


def test_a_package_that_is_imported_late_does_not_import_its_own_modules() -> None:
    """Two threads that first use such a package at once can fail with ``_DeadlockError``."""
    found = set()
    for file in PACKAGE.rglob("__init__.py"):
        package = ".".join(file.parent.relative_to(PACKAGE.parent).parts)
        if imports_own_modules(package, file):
            found.add(package)
    assert found == ALWAYS_AT_START_UP | AT_START_UP_IF_USED | USED_ONLY_AS_A_WHOLE


AT_ONCE = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from django_outbox.foundation.startup.lazy import on_use

paths = [
    "operations.diagnoses.diagnose", "operations.diagnoses.base.Diagnosis",
    "operations.pauses.pause", "operations.pauses.targets.held_topics",
]
start = threading.Barrier(len(paths))
sys.setswitchinterval(1e-5)

def use(path):
    start.wait()
    with suppress(TypeError):  # The arguments are missing, but the module has been imported.
        on_use(path)()

with ThreadPoolExecutor(len(paths)) as threads:
    list(threads.map(use, paths))
print("imported")
"""


@pytest.mark.slow
def test_threads_can_use_a_package_and_its_modules_for_the_first_time_at_once(
    project: Project,
) -> None:
    output, _ = project.run(AT_ONCE)
    assert output == "imported"
