"""Each way to do half of the set-up for Celery or for Django's tasks is reported."""

import os
import subprocess
import sys

import pytest
from celery import Celery, Task, current_app
from celery.contrib.django.task import DjangoTask

from django_outbox.conf import LOCAL_PUBLISHER, TASK_BACKEND
from django_outbox.contrib.celery import OutboxCelery, OutboxTask
from tests.support.celery_apps import no_app_stays
from tests.support.tasks import PACKAGE

__all__ = ["no_app_stays"]

pytestmark = pytest.mark.usefixtures("no_app_stays")

APP = """
from django_outbox.contrib.celery import OutboxCelery
app = OutboxCelery("shop", broker="memory://")
app.autodiscover_tasks()
"""
SETTINGS = """
INSTALLED_APPS = ["django_outbox", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
"""


def nothing(*args, **kwargs):
    pass


def check_project(folder, *flags, **modules):
    """Return the output of ``manage.py check`` in a project with these modules."""
    (folder / "shop").mkdir()
    for name, text in {"__init__": "", "settings": SETTINGS, **modules}.items():
        (folder / "shop" / f"{name}.py").write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "django", "check", *flags],
        cwd=folder,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "shop.settings"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == ("django_outbox.E" in done.stderr), done.stderr
    return done.stderr


@pytest.mark.slow
def test_a_celery_app_without_the_installed_app(tmp_path):
    output = check_project(tmp_path, celery=APP, __init__="from .celery import app", settings="")
    assert "django_outbox.E070" in output


@pytest.mark.slow
def test_a_task_backend_without_the_installed_app(tmp_path):
    settings = f"import {PACKAGE}.checks\nTASKS = {{'default': {{'BACKEND': {TASK_BACKEND!r}}}}}"
    assert "django_outbox.E070" in check_project(tmp_path, settings=settings)


@pytest.mark.slow
def test_a_celery_app_that_the_project_does_not_import(tmp_path):
    assert "django_outbox.E071" in check_project(tmp_path, celeryconf=APP)


@pytest.mark.slow
def test_a_celery_app_in_a_test_module_need_not_be_imported(tmp_path):
    assert check_project(tmp_path, test_celery=APP) == ""


@pytest.mark.slow
def test_task_modules_are_loaded_for_the_deployment_check(tmp_path):
    tasks = """
from celery import shared_task
from celery.contrib.django.task import DjangoTask

class Theirs(DjangoTask):
    def apply_async(self, *args, **options): ...

@shared_task(base=Theirs)
def mail(): ...
"""
    init = "from .celery import app"
    output = check_project(tmp_path, "--deploy", celery=APP, __init__=init, tasks=tasks)
    assert "django_outbox.W073" in output
    assert "shop.tasks.mail" in output
    assert "django_outbox.E071" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("debug", "expected"), [(False, "django_outbox.E171"), (True, "django_outbox.W171")]
)
def test_a_scheduled_task_with_djangos_default_backend(tmp_path, debug, expected):
    schedules = f"""
from {PACKAGE} import task
from django_outbox.schedules import schedule

@task
def report(): ...

schedule("report", task=report, every=60)
"""
    settings = f"{SETTINGS}DEBUG = {debug}"
    assert expected in check_project(tmp_path, settings=settings, outbox_schedules=schedules)


@pytest.fixture
def current_app_is_restored():
    before = current_app._get_current_object()
    yield
    before.set_current()


@pytest.mark.usefixtures("current_app_is_restored")
class TestAppWithoutOutbox:
    def test_a_second_app_that_takes_the_shared_tasks(self, ids):
        app = OutboxCelery("shop", fixups=[])
        assert ids() == []
        assert not app.finalized
        Celery("other", fixups=[])
        assert ids() == ["django_outbox.E072"]

    def test_our_task_class_for_a_plain_app(self, ids):
        Celery("shop", task_cls=OutboxTask, fixups=[])
        assert ids() == ["django_outbox.E072"]

    def test_our_base_class_for_one_task(self, ids):
        Celery("shop", fixups=[]).task(name="mail", base=OutboxTask, shared=False)(nothing)
        assert "django_outbox.E072" in ids(deploy=True)


class Overriding(DjangoTask):
    def apply_async(self, *args, **options):
        return super().apply_async(*args, **options)


@pytest.mark.parametrize(
    ("base", "is_reported"),
    [
        (Overriding, True),
        (type("Singleton", (Task,), {"__module__": "celery_singleton.singleton"}), True),
        (type("Reviewed", (Overriding, OutboxTask), {}), False),
        (DjangoTask, False),
    ],
)
def test_a_task_class_that_acts_at_the_call(ids, outbox_settings, base, is_reported):
    app = OutboxCelery("shop", set_as_current=False, fixups=[])
    app.task(name="mail", base=base, shared=False)(nothing)
    assert ("django_outbox.W073" in ids(deploy=True)) is is_reported
    outbox_settings(CELERY={"EXCLUDE": ["mail"]})
    assert "django_outbox.W073" not in ids(deploy=True)


URL = "amqp://127.0.0.1:1/"
LOCAL = {"BACKEND": LOCAL_PUBLISHER}
RABBITMQ = {
    "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
    "URL": URL,
    "EXCHANGE": "events",
}
CELERY = {
    "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
    "URL": URL,
    "QUEUE": "ledger",
    "TASKS": {"invoice.*": "book"},
}


@pytest.mark.parametrize(
    ("outbox", "is_reported"),
    [
        ({"PUBLISHERS": {"default": LOCAL}}, False),
        ({"ROUTES": [("invoice.*", {})]}, True),
        ({"ROUTES": [("django-task.other.#", {})]}, True),
        ({"PUBLISHERS": {"default": RABBITMQ}}, True),
        ({"PUBLISHERS": {"default": CELERY}}, True),
        ({"PUBLISHERS": {"default": RABBITMQ, "tasks": LOCAL}}, True),
        (
            {
                "PUBLISHERS": {"default": RABBITMQ, "tasks": LOCAL},
                "ROUTES": [("django-task.#", {"publisher": "tasks"}), ("#", {})],
            },
            False,
        ),
        (
            {
                "PUBLISHERS": {"default": RABBITMQ},
                "TOPOLOGY": {"URL": URL, "QUEUES": {"tasks": {"BINDINGS": ["django-task.#"]}}},
            },
            False,
        ),
    ],
)
def test_django_tasks_that_nothing_would_run(ids, settings, outbox_settings, outbox, is_reported):
    settings.TASKS = {"default": {"BACKEND": TASK_BACKEND}}
    outbox_settings(**outbox)
    assert ("django_outbox.W074" in ids()) is is_reported


def test_a_route_for_django_tasks_without_the_backend(ids, settings, outbox_settings):
    settings.TASKS = {}
    outbox_settings(ROUTES=[("django-task.#", {}), ("#", {})])
    assert "django_outbox.W074" in ids()
