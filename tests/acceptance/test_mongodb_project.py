"""A project whose every model stands in MongoDB, from migrate to the admin."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support.plants import Plant
from tests.support.receiving import foreign
from tests.support.service_pair import CELERY_APP
from tests.support.small_project import SmallProject
from tests.support.threads import wait_until

SETTINGS = """
import os

SECRET_KEY = "only-for-this-project"
USE_TZ = True
ROOT_URLCONF = "urls"
STATIC_URL = "static/"
ALLOWED_HOSTS = ["*"]
DEFAULT_AUTO_FIELD = "django_mongodb_backend.fields.ObjectIdAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django_mongodb_backend", "HOST": os.environ["DATABASE_URL"], "NAME": "shop"
    }
}
# As django-mongodb-backend has it: its own ids for Django's apps, and so migrations of one's own.
INSTALLED_APPS = [
    "mongo.apps.Admin",
    "mongo.apps.Auth",
    "mongo.apps.ContentTypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django_outbox",
    "django_outbox.mongodb",
    "shop",
]
MIGRATION_MODULES = {app: f"mongo.{app}" for app in ("admin", "auth", "contenttypes")}
SILENCED_SYSTEM_CHECKS = ["models.W027"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
"""
APPS = """
from django.contrib.admin.apps import AdminConfig
from django.contrib.auth.apps import AuthConfig
from django.contrib.contenttypes.apps import ContentTypesConfig

KEY = "django_mongodb_backend.fields.ObjectIdAutoField"

class Admin(AdminConfig):
    default_auto_field = KEY

class Auth(AuthConfig):
    default_auto_field = KEY

class ContentTypes(ContentTypesConfig):
    default_auto_field = KEY
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
"""
CONSUMERS = """
from django_outbox.consumers import consumer

@consumer("invoice.*", name="billing")
def bill(message):
    from shop.models import Bill

    Bill.objects.create(number=message.payload["number"])
"""
MODELS = """
from django.db import models

class Bill(models.Model):
    number = models.IntegerField()
"""
WORK = """
import re

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.test import Client
from django_mongodb_backend import transaction
from django_outbox import enqueue
from django_outbox.models import AuditEntry, OutboxMessage
from django_outbox.relay.loop import Relay
from shop.models import Bill

with transaction.atomic():
    dead, _ = [enqueue("invoice.issued", {"number": n}, aggregate=("invoice", n)) for n in (1, 2)]
OutboxMessage.objects.filter(pk=dead.pk).update(status="dead", last_error="no queue")
assert Relay().drain().published == 1
assert [bill.number for bill in Bill.objects.all()] == [2]

client = Client()
client.force_login(User.objects.create_superuser("root"))
messages = "/admin/django_outbox/outboxmessage/"
for page in ("", "?state=dead", "?topic=invoice.*&error=queue", f"{dead.pk}/change/"):
    found = client.get(messages + page)
    assert found.status_code == 200 and "invoice.issued" in found.content.decode(), page
form = {"_selected_action": [dead.pk], "confirmed": "1", "reason": "there is one"}
client.post(messages + "act/requeue/", form)
assert LogEntry.objects.count() == 1
assert Relay().drain().published == 1
assert sorted(bill.number for bill in Bill.objects.all()) == [1, 2]

with transaction.atomic():
    late = enqueue("invoice.issued", {"number": 3})
form = {"_selected_action": [late.pk]}
page = client.post(messages + "act/discard/", form).content.decode()
shown = dict(re.findall('type="hidden" name="(.*?)" value="(.*?)"', page))
Relay().drain()
shown |= {"confirmed": "1", "reason": "fraud"}
client.post(messages + "act/discard/", shown)
assert "came too late" in (details := AuditEntry.objects.latest("started_at").details), details
del shown["key"]
client.post(messages + "act/replay/", shown)
assert OutboxMessage.objects.get(pk=late.pk).status == "pending"
"""
CELERY_SETTINGS = """
import json

DATABASES["default"]["NAME"] = os.environ["DATABASE_NAME"]
INSTALLED_APPS = ["django_outbox", "django_outbox.mongodb", "shop"]
MIGRATION_MODULES = {}
CELERY_BROKER_URL = os.environ["BROKER"]
OUTBOX = json.loads(os.environ["OUTBOX"])
"""
TASKS = """
from celery import shared_task
from django_outbox.contrib.celery import ConsumerTask
from shop.models import Bill

@shared_task(base=ConsumerTask, bind=True, name="billing.bill", topics=["order.*"])
def bill(self, message):
    Bill.objects.create(number=message.payload["number"])
    if message.payload["number"] == 2 and not self.request.retries:
        raise self.retry(countdown=0)
"""
BILLS = """
from shop.models import Bill

print("bills:", sorted(bill.number for bill in Bill.objects.all()))
"""


@pytest.mark.full
def test_a_project_in_mongodb_sends_consumes_and_shows_its_events(
    mongodb: Any, tmp_path: Path
) -> None:
    project = SmallProject(tmp_path, mongodb["HOST"])
    for path, text in {
        "settings.py": SETTINGS,
        "urls.py": URLS,
        "mongo/apps.py": APPS,
        "shop/models.py": MODELS,
        "shop/consumers.py": CONSUMERS,
        "shop/migrations/__init__.py": "",
        **{f"mongo/{app}/__init__.py": "" for app in ("admin", "auth", "contenttypes")},
    }.items():
        project.write(path, text)
    project.run("$ makemigrations admin auth contenttypes shop")
    project.run("$ migrate", WORK)


@pytest.mark.full
def test_outbox_consume_runs_a_consumer_task_on_the_calls_that_wait_in_its_queue(
    mongodb: Any, rabbitmq: Any, tmp_path: Path, request: Any
) -> None:
    plant = Plant(rabbitmq, TYPE="classic")
    plant.settings["QUEUES"][plant.queue] = {
        "TYPE": "classic",
        "RETRY_DELAYS": [1],
        "CONSUMERS": ["billing.bill"],
        "NEEDS_ORDER": False,
    }
    request.addfinalizer(plant.remove)
    project = SmallProject(tmp_path, mongodb["HOST"])
    project.write("settings.py", SETTINGS + CELERY_SETTINGS)
    project.write("urls.py", "urlpatterns = []")
    project.write("shop/models.py", MODELS)
    project.write("shop/celery.py", CELERY_APP)
    project.write("shop/tasks.py", TASKS)
    project.env |= {"DATABASE_NAME": uuid4().hex, "BROKER": rabbitmq.url}
    outbox = {**plant.outbox, "SOURCE": "/shop", "CELERY": {"APP": "shop.celery:app"}}
    receiving = outbox | {"CELERY": outbox["CELERY"] | {"RECEIVE_FROM": [plant.queue]}}
    project.env["OUTBOX"] = json.dumps(receiving)
    refusal = project.run("$ check", fails=True)
    assert "django_outbox.E362" in refusal
    assert "outbox_consume --queue" in refusal

    project.env["OUTBOX"] = json.dumps(outbox)
    first, retried, plain = (foreign({"number": number}) for number in (1, 2, 3))
    for message in (first, first, retried):
        plant.call(message, "billing.bill")
    plant.publish(plain)
    consume = f"$ outbox_consume --queue {plant.queue} --once"
    project.run("$ makemigrations shop", "$ migrate", consume)
    wait_until(lambda: not rabbitmq.count(f"{plant.queue}.retry.1s"), "the retry is due")
    assert "bills: [1, 2, 3]" in project.run(consume, BILLS)
    assert plant.is_empty()
    assert rabbitmq.count(plant.dead_letter_queue) == 0
