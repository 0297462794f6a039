"""The versions of the backport django-tasks, on Django 5.2 and beside Django's own framework."""

import os
import subprocess
import sys

import django
import pytest

from tests.support.pypi import pypi_packages

LTS = "django==5.2.20"
needs_django_6 = pytest.mark.skipif(django.VERSION < (6, 0), reason="this Django has no tasks")

SETTINGS = """
INSTALLED_APPS = ["django_outbox"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}}
"""
JOBS = """
from {package} import task
from django_outbox.django_tasks import task_options

@task(priority=5)
def add(a, b):
    return (a + b,)

@task()
@task_options(max_attempts=1)
def fail():
    raise KeyError
"""
START = """
import django
django.setup()
from django.core.management import call_command
from django.db import transaction
from django_outbox.testing import Outbox
import jobs
call_command("check")
call_command("migrate", verbosity=0)
def work():
    call_command("outbox_consume", "--relay", "--once")
"""
LIFE = """
import django_tasks
from django_tasks import exceptions, signals

finished = []
def note(task_result, **kwargs):
    finished.append(task_result)
signals.task_finished.connect(note)

with transaction.atomic():
    jobs.add.enqueue(0, 0)
    transaction.set_rollback(True)
Outbox().assert_nothing_enqueued(jobs.add)
added, failed = jobs.add.enqueue(1, b=2), jobs.fail.enqueue()
Outbox().assert_enqueued(jobs.add, args=[1], kwargs={"b": 2})
assert type(added) is django_tasks.TaskResult and not added.is_finished
work()
added.refresh(), failed.refresh()
assert added.return_value == [3] and added.finished_at and added.task.priority == 5
assert failed.status == "FAILED"
assert (failed.errors[0] if hasattr(failed, "errors") else failed).exception_class is KeyError
assert [(each.id, each.is_finished) for each in finished] == [(added.id, True), (failed.id, True)]
assert finished[0].return_value == [3]
try:
    jobs.add.get_result("unknown")
except Exception as error:
    assert type(error).__module__ == exceptions.__name__ and "DoesNotExist" in type(error).__name__
else:
    raise AssertionError
"""
BESIDE = """
import django.tasks, native
result = native.add.enqueue(2, 2)
work()
result.refresh()
assert type(result) is django.tasks.TaskResult and result.return_value == [4]
assert len(finished) == 2
"""


@pytest.fixture
def python(tmp_path):
    """Return a function that runs a program in a project, with these packages from PyPI."""
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "jobs.py").write_text(JOBS.format(package="django_tasks"))
    (tmp_path / "native.py").write_text(JOBS.format(package="django.tasks"))

    def run(program, *packages):
        path = [*map(pypi_packages, packages), tmp_path, os.environ.get("PYTHONPATH", "")]
        settings = {"DJANGO_SETTINGS_MODULE": "settings"}
        return subprocess.run(
            [sys.executable, "-c", program],
            cwd=tmp_path,
            env={**os.environ, **settings, "PYTHONPATH": os.pathsep.join(map(str, path))},
            capture_output=True,
            text=True,
        )

    return run


@pytest.mark.full
@pytest.mark.thorough
@pytest.mark.parametrize("version", ["0.6.1", "0.7.0", "0.8.1", "0.9.0", "0.11.0"])
def test_the_versions_that_wagtail_installs_work_on_the_lts_release(python, version):
    done = python(START + LIFE, LTS, f"django-tasks=={version}")
    assert done.returncode == 0, done.stderr


@pytest.mark.full
@pytest.mark.canary
@needs_django_6
@pytest.mark.thorough
@pytest.mark.parametrize("version", ["0.9.0", "0.12.0"])
def test_tasks_of_the_backport_and_of_django_run_side_by_side(python, version):
    done = python(START + LIFE + BESIDE, f"django-tasks=={version}")
    assert done.returncode == 0, done.stderr


@pytest.mark.full
@needs_django_6
@pytest.mark.thorough
def test_tasks_and_results_of_the_backport_survive_the_upgrade_to_django_6(python, tmp_path):
    before = """
assert django.VERSION < (6, 0)
results = [jobs.add.enqueue(1, 1), jobs.fail.enqueue()]
work()
print(*(each.id for each in [*results, jobs.add.enqueue(2, 3)]))
"""
    done = python(START + before, LTS, "django-tasks==0.7.0")
    assert done.returncode == 0, done.stderr
    (tmp_path / "jobs.py").write_text("# Upgraded." + JOBS.format(package="django.tasks"))
    after = f"""
import sys
work()
old, failed, waiting = map(jobs.add.get_backend().get_result, {done.stdout.split()[-3:]})
assert (old.status, old.return_value, waiting.return_value) == ("SUCCESSFUL", [2], [5])
assert failed.errors[0].exception_class is KeyError
assert "django_tasks" not in sys.modules
"""
    done = python(START + after)
    assert done.returncode == 0, done.stderr


@pytest.mark.canary
@pytest.mark.skipif(django.VERSION >= (6, 0), reason="this Django has tasks")
def test_a_project_without_any_tasks_framework_is_told_what_to_install(python):
    done = python(f"import sys; sys.modules['django_tasks'] = None{START}")
    assert "pip install django-tasks" in done.stderr
