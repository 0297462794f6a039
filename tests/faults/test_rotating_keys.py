"""A running consumer process and a keyring file that changes."""

import sys
from contextlib import closing

import pytest

from tests.integration.encryption.conftest import entry
from tests.support.small_project import SETTINGS, small_project
from tests.support.workers import Process

FILE_KEYS = """
from pathlib import Path

OUTBOX_ENCRYPTION["KEYRINGS"]["default"] = {
    "BACKEND": "django_outbox.encryption.providers.FileKeys",
    "PATH": Path(__file__).with_name("keys"),
}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}
OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}}
"""
CONSUMERS = """
from django_outbox.consumers import consumer
from django_outbox.encryption import keyring
from django_outbox.event_types import event_type


@event_type("customer.registered")
class Registered:
    schema = {"type": "object", "properties": {"name": {"type": "string", "x-gdpr-sensitive": True}}}


@consumer("customer.registered", name="greeter")
def greet(message):
    print("handled", message.payload["name"], "with", keyring().primary.kid, flush=True)
"""
ENQUEUE = """
import shop.consumers
from django.db import transaction
from django_outbox import enqueue

with transaction.atomic():
    enqueue("customer.registered", {"name": %r})
"""


@pytest.mark.thorough
def test_a_running_consumer_decrypts_with_a_key_that_was_added_to_the_file(tmp_path):
    with small_project(tmp_path, "sqlite", "django_outbox", "shop") as project:
        project.write("settings.py", SETTINGS + FILE_KEYS)
        project.write("shop/consumers.py", CONSUMERS)
        project.write("keys", entry("a"))
        project.run("$ migrate", ENQUEUE % "Ada")
        command = [sys.executable, "-m", "django", "outbox_consume", "--relay"]
        with closing(Process(command, project.env, tmp_path / "log")) as consumer:
            consumer.wait_for_line("handled Ada with a")
            project.write("keys", f"{entry('b')} {entry('a', 'retired')}")
            project.run(ENQUEUE % "Bob")
            consumer.wait_for_line("handled Bob with b")
            assert consumer.stop() == 0
