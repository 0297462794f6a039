"""The upgrade of a project without settings, whose consumers 0.10.0 called through the local publisher."""

import pytest

from tests.support import services
from tests.support.children import python_path
from tests.support.previous_release import RELEASE, ROOT, shared_release
from tests.support.small_project import small_project

pytestmark = [pytest.mark.thorough, pytest.mark.full]

MODELS = """
from django.db import models

class Effect(models.Model):
    consumer = models.TextField()
    event = models.TextField()
"""
CONSUMERS = """
import os
from django_outbox.consumers import consumer
from shop.models import Effect

def handle(name, message):
    Effect.objects.create(consumer=name, event=message.payload["event"])
    if name in message.payload["fails_in"] and "REPAIRED" not in os.environ:
        raise RuntimeError

@consumer("order.placed", name="ledger")
def book(message):
    handle("ledger", message)

@consumer("order.placed", name="stock")
def reserve(message):
    handle("stock", message)
"""
STEPS = """
import time
from contextlib import suppress
from django.core.management import CommandError, call_command
from django.db import transaction
from django.db.models.functions import Now
from django_outbox import enqueue
from django_outbox.models import OutboxMessage
from shop.models import Effect

def place(event, order, fails_in=()):
    with transaction.atomic():
        enqueue("order.placed", {"event": event, "fails_in": fails_in}, aggregate=("order", order))

def effects(consumer):
    return list(Effect.objects.filter(consumer=consumer).order_by("pk").values_list("event", flat=True))

def fail_once():
    OutboxMessage.objects.filter(status="pending").update(available_at=Now())
    with suppress(CommandError):
        call_command("outbox_relay", "--once")

def leave_work_waiting():
    place("handled", 1)
    place("dead", 2, ["ledger", "stock"])
    place("half dead", 3, ["stock"])
    while OutboxMessage.objects.filter(status="pending").exists():
        fail_once()
    place("retrying", 4, ["ledger", "stock"])
    place("half handled", 5, ["stock"])
    fail_once()
    place("pending", 1)
    for order, event in enumerate(["dead", "half dead", "retrying", "half handled"], 2):
        place(f"after {event}", order)
    rows = OutboxMessage.objects.order_by("pk")
    assert [row.status for row in rows] == ["published", "dead", "dead", *["pending"] * 7]
    assert [row.attempts > 0 for row in rows] == [True] * 5 + [False] * 5
    assert effects("ledger") == ["handled", "half dead", "half handled"]
    assert effects("stock") == ["handled"]

def relay_until(event):
    "Run the relay until the event has had both effects, because a retry may not be due yet."
    ends = time.monotonic() + 60
    while Effect.objects.filter(event=event).count() < 2:
        assert time.monotonic() < ends, (effects("ledger"), effects("stock"))
        call_command("outbox_relay", "--once")
"""
FIRST = ["dead", "half dead", "retrying", "half handled"]


def step(call):
    return f"from shop.steps import *\n{call}"


def effects(project):
    """Return the events that each consumer has handled, in their order."""
    shown = project.run(step("for name in ('ledger', 'stock'): print(*effects(name), sep=',')"))
    return [line.split(",") for line in shown.splitlines()[-2:]]


@pytest.fixture
def project(tmp_path, django_db_blocker):
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    apps = ("django_outbox", "shop")
    with django_db_blocker.unblock(), small_project(tmp_path, "postgresql", *apps) as project:
        project.write("shop/models.py", MODELS)
        project.write("shop/consumers.py", CONSUMERS)
        project.write("shop/steps.py", STEPS)
        yield project


def install(project, package):
    project.env["PYTHONPATH"] = python_path(project.directory, package)
    return f"import django_outbox as p; assert p.__file__.startswith({str(package)!r})"


def test_each_waiting_event_takes_effect_once_and_in_order(project, tmp_path_factory):
    old = install(project, shared_release(tmp_path_factory, RELEASE))
    project.run(old, "$ makemigrations shop", "$ migrate", step("leave_work_waiting()"))
    project.env["REPAIRED"] = "1"

    retries = step("relay_until('after retrying'); relay_until('after half handled')")
    project.run(install(project, ROOT), "$ migrate", retries)
    for handled in effects(project):
        assert "pending" in handled
        assert not {"dead", "after dead", "after half dead"} & set(handled)
    project.run("$ outbox_requeue --all", "$ outbox_relay --once")

    expected = ["handled", "pending", *FIRST, *(f"after {event}" for event in FIRST)]
    for handled in effects(project):
        assert sorted(handled) == sorted(expected)
        for event in FIRST:
            assert handled.index(event) < handled.index(f"after {event}")
