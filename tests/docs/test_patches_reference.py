"""docs/reference/patches.md lists exactly what each app and feature changes in other packages."""

import re
from fnmatch import fnmatchcase
from importlib.util import find_spec

import pytest

from tests.support import services
from tests.support.pages import DOCS
from tests.support.small_project import SETTINGS, small_project

pytestmark = [pytest.mark.canary, pytest.mark.slow]

PAGE = (DOCS / "reference/patches.md").read_text("utf-8")
LISTED = {
    heading.strip("`"): {
        name
        for names in re.findall(r"^Patched: (.+?)\n\n", text, re.MULTILINE | re.DOTALL)
        for name in re.findall(r"`([^`]+)`", names)
    }
    for heading, text in re.findall(r"^#+ ([^\n]+)\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL)
}
DJANGO = [f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes")]
CONTRIB = [f"django_outbox.contrib.{app}" for app in ("opentelemetry", "prometheus", "sentry")]
IMPORTS = """
from django_outbox.encryption import BlindIndexField, EncryptedTextField
from django_outbox.event_types import event_type
"""
ADMIN = """
from django.contrib import admin
from django.contrib.auth.models import Permission
from django_outbox.encryption.admin import BlindSearchMixin

admin.site.register(Permission, type("Admin", (BlindSearchMixin, admin.ModelAdmin), {}))
"""
DRF = "With an encrypted field, or an event type with a subject"
ERASED = "With a field or an event type that has a subject"

SECRETS = "With a secret in the settings, or with Celery"  # The project has keys in its settings.


def assert_patches(directory, apps, steps):
    """After each step of code, exactly the patches of its sections have been added."""
    report = "from tests.support.patched import patched; print('patched:', *patched())"
    with small_project(directory, "sqlite") as project:
        project.write("settings.py", f"{SETTINGS}INSTALLED_APPS = {DJANGO + apps}")
        printed = project.run(*(each for code, _ in steps for each in (code, report)))
    listed = LISTED[SECRETS]
    for (code, sections), line in zip(steps, re.findall("patched:(.*)", printed), strict=True):
        listed = listed.union(*(LISTED[each] for each in sections))
        found = line.split()
        assert {a for a in found if not any(fnmatchcase(a, b) for b in listed)} == set(), code
        assert {b for b in listed if not any(fnmatchcase(a, b) for a in found)} == set(), code


def test_the_core(tmp_path):
    assert_patches(tmp_path, ["django_outbox"], [("", ["django_outbox"])])


def test_the_optional_apps_add_no_patch(tmp_path):
    apps = ["django_outbox", "django_outbox.encryption", "django_outbox.webhooks", *CONTRIB]
    sections = [*apps[:2], "With an encrypted field", DRF]  # The webhooks' secrets are encrypted.
    assert_patches(tmp_path, apps, [("import django_outbox.tasks", sections)])


def test_encryption_patches_only_what_each_feature_needs(tmp_path):
    subject = 'subject=("user", "user_id")'
    assert_patches(
        tmp_path,
        ["django_outbox", "django_outbox.encryption"],
        [
            (IMPORTS, ["django_outbox", "django_outbox.encryption"]),
            (f"{IMPORTS}EncryptedTextField()", ["With an encrypted field", DRF]),
            (f"{IMPORTS}BlindIndexField('a')", ["With a blind index"]),
            (
                f"{IMPORTS}EncryptedTextField({subject})",
                ["With a field that has a subject", ERASED],
            ),
            (ADMIN, ["With an admin that has BlindSearchMixin"]),
        ],
    )


def test_an_event_type_with_a_subject_prepares_serializers_for_erased_values(tmp_path):
    declaration = """
@event_type("user.joined", subject=("user", "/id"))
class Joined:
    schema = {"properties": {"id": {"type": "string"}, "a": {"x-gdpr-sensitive": True}}}
"""
    assert_patches(
        tmp_path,
        ["django_outbox", "django_outbox.encryption"],
        [(IMPORTS + declaration, ["django_outbox", "django_outbox.encryption", DRF, ERASED])],
    )


def test_the_app_for_mongodb():
    if not find_spec("django_mongodb_backend"):
        services.do_without("django-mongodb-backend is not installed")
    from django_outbox.mongodb.compat import Method

    wrapped = {f"{owner.__name__}.{name}" for owner, name, _ in (each.value for each in Method)}
    assert wrapped == LISTED["django_outbox.mongodb"]


WORKER = """
from celery import Celery, Task
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.contrib.celery import add_periodic_tasks, send_through_outbox
from tests.support.patched import patched, patched_objects

app = Celery("shop", broker="memory://", backend="redis+socket:///{folder}/unused.sock")
add_periodic_tasks(app)
send_through_outbox(app)


@app.task(base=Task, lazy=False)
def plain(): ...


@app.task(base=ConsumerTask, topics=["a"])
def consumer(message): ...


def report():
    worker = app.WorkController(pool_cls="prefork", concurrency=1)
    objects = {{"app": app, "worker": worker, "consumer": worker.consumer, "task": plain}}
    objects |= {{"backend.result_consumer": app.backend.result_consumer, "pool": worker.pool}}
    steps = [step.partition(":")[2] for each in app.steps.values() for step in each]
    print("patched:", *patched(), *patched_objects(**objects), *steps)
"""
EVERYTHING = set().union(*LISTED.values())


def test_a_celery_worker(tmp_path):
    with small_project(tmp_path, "sqlite") as project:
        outbox = {"CELERY": {"APP": "shop:app"}}
        apps = [*DJANGO, "django_outbox"]
        project.write("settings.py", f"{SETTINGS}INSTALLED_APPS = {apps}\nOUTBOX = {outbox}")
        project.write("shop.py", WORKER.format(folder=tmp_path))
        [line] = re.findall("patched:(.*)", project.run("import shop; shop.report()"))
    sections = ["django_outbox", SECRETS, "In a worker", "With OutboxCelery or durable tasks"]
    assert set(line.split()) == set().union(*(LISTED[each] for each in sections))


def changes_in(file):
    """Yield the changes in a module's source that only a message, a call or an option would show."""
    source = file.read_text("utf-8")
    owners = "sys|threading|logging"
    if {"celery", "celery_workers"} & set(file.parts):
        owners += "|app|conf|consumer|worker|message|task"
    targets = re.findall(rf"\b(?:{owners})\.[a-z_]+(?=(?:\[.*\])? [+|]?= )", source)
    yield from (each for each in targets if ".outbox_" not in each)
    wrapped = re.findall(r'wrap_method\(connection, "(\w+)"', source)
    yield from (f"connection.{name}" for name in wrapped)
    if "signal.signal(" in source:
        yield from set(re.findall(r"\bSIG[A-Z]+\d?\b", source)) - {"SIGKILL"}


def test_changes_at_run_time():
    files = (DOCS.parent / "django_outbox").rglob("*.py")
    found = {each for file in files for each in changes_in(file)}
    assert found >= {"message.body", "sys.excepthook", "SIGURG", "connection.connect"}
    assert found - EVERYTHING == set()
