"""Erasure is imported only on use, and reaches every place even in a process that has not used it yet."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

import django_outbox
from tests.support.children import python_path

pytestmark = pytest.mark.slow

PROGRAM = """
import json, sys
import django
from django.core.management import call_command

django.setup()
{steps}
print(json.dumps({result}))
"""
MODELS = """
from django.db import models
from django_outbox.encryption import BlindIndexField, EncryptedCharField


class Entry(models.Model):
    owner = models.IntegerField()
    name = EncryptedCharField(max_length=20, subject={subject})
    name_index = BlindIndexField("name")
"""
EVENTS = """
from django_outbox.event_types import event_type


@event_type("customer.registered", subject=("customer", "/uid"))
class CustomerRegistered:
    schema = {"type": "object", "properties": {"uid": {"type": "string"}}, "required": ["uid"]}
"""
MIGRATE = "call_command('migrate', run_syncdb=True, skip_checks=False, verbosity=0)"
SAVE = "from shop.models import Entry; Entry.objects.create(owner=7, name='Ada')"
KEYS = {
    ring: f"k:primary:{b64encode(os.urandom(32)).decode()}"
    for ring in ("default", "index", "subjects")
}
CUSTOMER = ("customer", "owner")


class Project:
    """A project with one encrypted field, of which each step runs in a new process."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "shop").mkdir()

    def configure(self, *, subject: Any, has_keyring: bool, has_outbox: bool = True) -> None:
        rings = ["default", "index", "subjects"] if has_keyring else ["default", "index"]
        apps = ["django.contrib.auth", "django.contrib.contenttypes", "django_outbox.encryption"]
        if has_outbox:
            apps.append("django_outbox")
        encryption: dict[str, Any] = {"KEYRINGS": {ring: KEYS[ring] for ring in rings}}
        if has_keyring:
            encryption["ERASURE_JOURNAL"] = "default"
        settings = {
            "SECRET_KEY": "only-for-this-project",
            "INSTALLED_APPS": [*apps, "shop"],
            "DATABASES": {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
            "MEDIA_ROOT": str(self.directory / "journal"),
            "OUTBOX_ENCRYPTION": encryption,
        }
        path = self.directory / "settings.py"
        path.write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
        (self.directory / "shop/models.py").write_text(MODELS.format(subject=subject))

    def run(self, *steps: str, result: str) -> Any:
        path = python_path(self.directory, Path(django_outbox.__file__).parents[1])
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM.format(steps="\n".join(steps), result=result)],
            capture_output=True,
            text=True,
            cwd=self.directory,
            env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": path},
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def test_a_project_without_persons_keys_imports_neither_erasure_nor_a_kms(project: Project) -> None:
    project.configure(subject=None, has_keyring=False)
    modules = project.run(MIGRATE, SAVE, "Entry.objects.get(name='Ada')", result="[*sys.modules]")
    optional = ("django_outbox.encryption.erasure.", "django_outbox.encryption.kms")
    assert [name for name in modules if name.startswith(optional)] == []


def test_the_first_erasure_of_a_process_includes_the_outbox(project: Project) -> None:
    project.configure(subject=CUSTOMER, has_keyring=True)
    project.run(MIGRATE, SAVE, result="None")
    erased, not_reached, places = project.run(
        "from django_outbox.encryption import erase, erasure",
        "from django_outbox.models import OutboxMessage",
        "OutboxMessage.objects.create(message_id='1' * 32, topic='a.b', payload={}, size=2)",
        "report = erase('customer:7')",
        result="[report.erased, report.not_reached, [*erasure.registered_places.by_name()]]",
    )
    assert erased == {"shop.Entry.name": 1}
    assert "headers and ids" in not_reached
    assert places == ["outbox", "dead letters"]


def test_persons_keys_are_read_and_counted_after_the_subject_was_removed(project: Project) -> None:
    project.configure(subject=CUSTOMER, has_keyring=True)
    project.run(MIGRATE, SAVE, result="None")
    project.configure(subject=None, has_keyring=True)
    name, totals = project.run(
        "from shop.models import Entry",
        "name = Entry.objects.get().name",
        "from django_outbox.encryption.rotation import sources",
        result="[name, {source.name: source.census('default').total for source in sources()}]",
    )
    assert name == "Ada"
    assert totals["shop.entry.name"] == 1
    assert totals["django_outbox_encryption.subjectkey.wrapped"] == 1
    assert "django_outbox.outboxmessage.payload" in totals


def test_rotation_erases_leftovers_if_a_discovered_module_names_the_subject(
    project: Project,
) -> None:
    project.configure(subject=None, has_keyring=True)
    (project.directory / "shop/events.py").write_text(EVENTS)
    classes = project.run(
        MIGRATE,
        "call_command('outbox_reencrypt', verbosity=0)",
        "call_command('outbox_keys', 'status', verbosity=0)",
        "from django_outbox.encryption.rotation import sources",
        result="[type(source).__name__ for source in sources()]",
    )
    assert {"LeftoverSource", "LeftoverDeadLetters"} <= set(classes)


def test_a_person_is_erased_without_the_outbox_app(project: Project) -> None:
    project.configure(subject=CUSTOMER, has_keyring=True, has_outbox=False)
    erased, modules = project.run(
        MIGRATE,
        SAVE,
        "from django_outbox.encryption import erase",
        result="[erase('customer:7').erased, [*sys.modules]]",
    )
    assert erased == {"shop.Entry.name": 1}
    assert "django_outbox.conf" not in modules
