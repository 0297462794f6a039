"""A sender that keeps issuing invoices with a personal field, and a receiver in which some of them fail."""

from contextlib import ExitStack, contextmanager
from uuid import uuid4

from tests.support import services
from tests.support.service_pair import CELERY_APP, SHARED_SETTINGS, Services, use
from tests.support.small_project import SETTINGS, small_project

#: The numbers of the events that are retried, or rejected, until the handler is repaired.
RETRIED, REJECTED = {1, 2, 3}, {4, 5, 6}

SENDER_SETTINGS = """
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL;"}
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-billing"
OUTBOX = {
    "SOURCE": "/billing",
    "CELERY": {"APP": "shop.celery:app", "SEND_TO": {QUEUE: {"invoice.*": "ledger.book_invoice"}}},
}
"""
RECEIVER_SETTINGS = """
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-ledger"
OUTBOX = {
    "SOURCE": "/ledger",
    "CELERY": {"APP": "shop.celery:app", "RECEIVE_FROM": [QUEUE], "TICK": 1},
    "CONSUMERS": {"MAX_ATTEMPTS": 1000, "BACKOFF_CAP": 1},
    "TOPOLOGY": {"EXCHANGE": QUEUE, "QUEUES": {QUEUE: {"TYPE": env("TYPE"), "RETRY_DELAYS": [1]}}},
}
OUTBOX_ENCRYPTION["KEYRINGS"]["default"] = "a:primary:1aMqUOFKmlgCQ/ktgDRnO9IBOzXoUu/t+TTwOemqeIM="
OUTBOX_ENCRYPTION["TOPIC_KEYS"] = {
    "invoice.issued": {"BACKEND": "django_outbox.encryption.providers.EnvironmentKeys", "VARIABLE": "KEY"},
}
"""
EVENTS = """
from django_outbox.event_types import event_type

@event_type("invoice.issued")
class InvoiceIssued:
    schema = {
        "type": "object",
        "properties": {
            "number": {"type": "integer"},
            "tax_number": {"type": "string", "x-gdpr-sensitive": True},
        },
    }
"""
PRODUCER = f"""
import itertools, time
import django

django.setup()
from django.db import transaction
from django_outbox import enqueue
from django_outbox.models import OutboxMessage

for number in itertools.count(OutboxMessage.objects.count() + 1):
    # An event that keeps failing would hold up its customer's later ones.
    customer = -number if number in {RETRIED | REJECTED} else number % 3
    with transaction.atomic():
        payload = {{"number": number, "tax_number": f"tax #{{number}}"}}
        enqueue("invoice.issued", payload, aggregate=("customer", customer))
    time.sleep(0.1 if number < 300 else 0.5)  # A busy machine must be able to catch up.
"""
MODELS = """
from django.db import models

class Entry(models.Model):
    number = models.IntegerField()
    tax_number = models.TextField()
    source = models.TextField()
    release = models.TextField()
"""
TASKS = f"""
import os
from pathlib import Path
from celery import Task, shared_task
from django_outbox.contrib.celery import ConsumerMixin
from django_outbox.exceptions import RejectMessage
from shop.models import Entry

class EventTask(ConsumerMixin, Task): ...

options = {{"topics": [os.environ["TOPIC"]]}} if "TOPIC" in os.environ else {{}}

@shared_task(base=EventTask, name="ledger.book_invoice", **options)
def book_invoice(message):
    Entry.objects.create(**message.payload, source=message.source, release=os.environ["RELEASE"])
    number = message.payload["number"]
    is_broken = not Path("repaired").exists()
    if is_broken and number in {REJECTED}:
        raise RejectMessage("This event is rejected on purpose.")
    if (is_broken and number in {RETRIED}) or (number % 10 == 0 and message.attempt == 1):
        raise RuntimeError("This attempt fails on purpose.")
"""


@contextmanager
def invoicing(directory, rabbitmq, package, queue_type, *, sender, receiver):
    """Yield both services, installed with this package as the release "old". The last arguments are further settings."""
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    queue, apps = f"invoices-{uuid4().hex[:8]}", ("django_outbox", "shop")
    with ExitStack() as stack:
        billing = stack.enter_context(small_project(directory / "billing", "sqlite", *apps))
        ledger = stack.enter_context(small_project(directory / "ledger", "postgresql", *apps))
        for end in ("", ".dead", ".retry.1s", "-billing", "-ledger"):
            stack.callback(rabbitmq.remove, queue + end, queue + end)
        billing.write("settings.py", SETTINGS + SHARED_SETTINGS + SENDER_SETTINGS + sender)
        ledger.write("settings.py", SETTINGS + SHARED_SETTINGS + RECEIVER_SETTINGS + receiver)
        for project in (billing, ledger):
            project.write("shop/celery.py", CELERY_APP)
            project.write("shop/__init__.py", "from shop.celery import app as celery_app")
            project.env |= {"BROKER": rabbitmq.url, "QUEUE": queue, "TYPE": queue_type}
            # Each process would compile the old release.
            del project.env["PYTHONDONTWRITEBYTECODE"]
            use(project, "old", package)
        billing.write("shop/events.py", EVENTS)
        billing.write("producer.py", PRODUCER)
        ledger.write("shop/models.py", MODELS)
        ledger.write("shop/tasks.py", TASKS)
        output = billing.run(
            "$ migrate", "$ outbox_keys export --topic invoice.issued --for ledger"
        )
        [ledger.env["KEY"]] = [line for line in output.splitlines() if line.startswith("{")]
        ledger.run("$ makemigrations shop", "$ migrate", "$ outbox_topology")
        yield Services(billing, ledger, stack)
