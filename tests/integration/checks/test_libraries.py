"""A private name that a library lacks is reported, and takes only its own feature with it."""

import ast
import sys
from contextlib import suppress
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_outbox.foundation.libraries import missing, names
from django_outbox.foundation.libraries.guards import needs, patching
from django_outbox.foundation.libraries.names import Feature
from tests.support.renamed import rename
from tests.support.small_project import SETTINGS, small_project

FEATURES = [each for group in vars(names).values() if isinstance(group, tuple) for each in group]
FEATURES.append(names.MONGODB)
APP = """
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop", broker="memory://")
add_periodic_tasks(app)
"""
HANDLES_WITH_A_TIME_LIMIT = """
from django_outbox.consumers import consumer, process_once
from django_outbox.testing import make_message

consumer("a.b", name="quick", timeout=60)(lambda message: print("handled"))
process_once("quick", make_message("a.b", {}))
"""
WITH_CELERY = f"{SETTINGS}OUTBOX = {{'CELERY': {{'APP': 'tasks_app:app'}}}}"


@pytest.mark.slow
@pytest.mark.canary
def test_the_installed_libraries_have_every_name():
    assert missing.check_features(FEATURES) == []
    for owner in {owner for each in FEATURES for owner in each.names}:
        if not owner.startswith(("cach", "django_mongodb", "reversion")):  # They change Django.
            with suppress(ImportError, ImproperlyConfigured):
                import_module(owner.partition(":")[0])
    assert missing.check_features(FEATURES) == []


def test_every_name_with_an_underscore_in_a_compat_module_is_listed():
    used = {
        node.attr
        for file in Path(names.__file__).parents[2].rglob("compat.py")
        for node in ast.walk(ast.parse(file.read_text("utf-8")))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self"
        if node.attr.startswith("_") and not node.attr.endswith("__")
    }
    listed = {name for each in FEATURES for text in each.names.values() for name in text.split()}
    documented = {"_meta", "_state", "_replace", "_current_frames"}
    of_python = {"_python_exit"}
    of_some_versions = {"_get_generated_field_dependencies_for_removed_field"}
    assert used - listed == documented | of_python | of_some_versions


@pytest.mark.slow
def test_check_names_the_library_and_its_version(tmp_path, no_forks):
    rename(tmp_path, "celery", "task_buckets request_stack _live_receivers")
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        project.write("tasks_app.py", APP)
        project.write("settings.py", WITH_CELERY)
        printed = project.run("$ check", fails=True)
    lacks = f"celery {version('celery')} has no celery"
    assert f"W250) {lacks}.worker.consumer.consumer.Consumer.task_buckets, so the rate" in printed
    assert f"(django_outbox.E251) {lacks}.app.task.Task.request_stack, so" in printed
    assert "E212" not in printed  # The task modules were imported in another way.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "name"),
    [
        ("kombu", "__connection__"),
        ("celery", "send_task_message"),
        pytest.param("celery", "Strategy", marks=pytest.mark.deep),
        pytest.param("celery", "task_has_custom", marks=pytest.mark.deep),
        pytest.param("celery", "_tasks", marks=pytest.mark.deep),
        pytest.param("celery", "amqp_cls", marks=pytest.mark.deep),
        pytest.param("celery", "control_cls", marks=pytest.mark.deep),
    ],
)
def test_a_caller_that_cannot_store_its_call_is_told_why(tmp_path, no_forks, package, name):
    rename(tmp_path, package, name)
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        project.write("tasks_app.py", f"{APP}@app.task(atomic=True)\ndef pay(): ...")
        project.write("settings.py", f"{WITH_CELERY}\nOUTBOX['CELERY']['DURABLE'] = ['#']")
        error = project.run("import tasks_app; tasks_app.pay.delay()", fails=True).splitlines()[-1]
    assert f"ImproperlyConfigured: {package} {version(package)} has no" in error
    assert name in error


@pytest.mark.slow
@pytest.mark.django_db(databases=["postgresql"])
def test_without_djangos_list_of_wrappers_only_encryption_is_refused(tmp_path, no_forks):
    rename(tmp_path, "django", "execute_wrappers")
    lacks = f"django {version('django')} has no"
    with small_project(tmp_path, "postgresql", "django_outbox") as project:
        assert f"E251) {lacks}" in project.run("$ check", fails=True)
        project.env["APPS"] = "django_outbox"
        project.write("settings.py", f"{SETTINGS}del OUTBOX_ENCRYPTION")
        printed = project.run("$ migrate -v 0", "$ check", HANDLES_WITH_A_TIME_LIMIT)
    assert f"(django_outbox.W250) {lacks}" in printed
    assert printed.endswith("handled\n")


@pytest.mark.slow
def test_check_does_not_import_what_it_examines(tmp_path, no_forks):
    slow = {"celery.worker.consumer", "redis", "rest_framework", "pymysql", "cacheops"}
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        project.write("tasks_app.py", APP)
        project.write("settings.py", WITH_CELERY)
        printed = project.run("$ check", f"import sys; print({slow} & sys.modules.keys())")
    assert printed.endswith("set()\n")
    assert "has no" not in printed


@pytest.mark.slow
def test_the_encryption_app_starts_without_its_patches_of_the_admin(tmp_path, no_forks):
    gone = "get_ordering_field lookup_field total_unique_constraints all_sites"
    rename(tmp_path, "django", gone)
    code = """
import django.contrib.admin.templatetags.admin_list
from django_outbox.encryption import BlindIndexField, EncryptedTextField
EncryptedTextField(subject=("user", "user_id")), BlindIndexField("a")
"""
    with small_project(tmp_path, "sqlite") as project:
        printed = project.run(code, "$ check")
    warnings = "".join(line for line in printed.splitlines() if "django_outbox.W250" in line)
    assert [name for name in gone.split() if f".{name}, " not in warnings] == []


@pytest.mark.parametrize("owner", ["django.gone", "django.gone.too:A", "django.http:Gone"])
def test_a_module_or_class_that_is_gone_is_reported(owner):
    [message] = missing.check_features([Feature("it fails", {owner: "a"})])
    assert message.msg.endswith(f"has no {owner.replace(':', '.')}.a, so it fails.")


def test_a_library_that_is_not_installed_is_not_reported():
    assert missing.check_features([Feature("it fails", {"not_installed.a": "b"})]) == []


def test_a_changed_signature_is_logged_once(caplog):
    feature = Feature("it fails", {"django.utils.text": "slugify"})
    guarded = needs(feature, otherwise=lambda: "instead")(
        import_module("django.utils.text").slugify
    )
    assert [guarded(), guarded()] == ["instead", "instead"]
    [line] = caplog.messages
    assert f"of django {version('django')} raised TypeError, so it fails." in line


@pytest.mark.parametrize(("name", "lines"), [("gone", 1), ("unlisted", 0)])
def test_a_patch_that_may_protect_data_is_never_skipped(caplog, name, lines):
    feature = Feature("data is at risk", {"django.http": "gone"}, is_essential=True)
    with pytest.raises(AttributeError), patching([feature]):
        getattr(sys.modules["django.http"], name)
    assert len(caplog.messages) == lines
