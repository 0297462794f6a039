"""Some modules can be imported before Django has loaded the apps, for example by ``apps.py`` or ``celery.py``."""

import os
import subprocess
import sys

import pytest

MODULES = ("event_types", "consumers", "encryption", "publishers.rabbitmq", "publishers.registry")


@pytest.mark.slow
def test_modules_that_need_no_models_can_be_imported_without_settings():
    code = "; ".join(f"import django_outbox.{name}" for name in MODULES)
    env = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    done = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


CELERY_PY = """
from celery import Celery, Task

from django_outbox import Message, cancel, enqueue, enqueue_many
from django_outbox.consumers import Mode, handling, once_outside, process_once
from django_outbox.contrib.celery import *
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.tasks import prune, relay

app = Celery("shop")

class Base(ConsumerMixin, Task):
    pass

@app.task(base=Base, bind=True, name="book", retry_schedule=[1, 2])
def book(self, message):
    enqueue("invoice.booked", message.payload)

add_consumer_queue(app, "ledger")
"""
SETTINGS = """
INSTALLED_APPS = ["django_outbox"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
"""
USE = """
import django, shop.celery
django.setup()
from django.core.management import call_command
from django_outbox.models import OutboxMessage
call_command("migrate", verbosity=0)
print(shop.celery.book.apply([{"number": 1}]).get(), OutboxMessage.objects.get().topic)
"""


@pytest.mark.slow
def test_a_task_in_celery_py_can_use_the_mixin_and_enqueue(tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").write_text("from .celery import app")
    (tmp_path / "shop/celery.py").write_text(CELERY_PY)
    (tmp_path / "shop/settings.py").write_text(SETTINGS)
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "shop.settings"}
    done = subprocess.run(
        [sys.executable, "-c", USE], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert done.stdout == "handled invoice.booked\n", done.stderr
