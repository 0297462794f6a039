"""The page about upgrading, followed from the previous release and an older one with work in flight."""

import re
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support import forks, services
from tests.support.children import python_path
from tests.support.pages import section
from tests.support.previous_release import OLDER_RELEASE, RELEASE, ROOT, commands, shared_release
from tests.support.small_project import RUN, SETTINGS, small_project

pytestmark = pytest.mark.thorough

OUTBOX = """
OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}}
"""
MODELS = """
from django.db import models

class Note(models.Model):
    number = models.IntegerField()
"""
CONSUMERS = """
from django_outbox.consumers import consumer
from shop.models import Note

@consumer("order.placed", name="notes")
def write_note(message):
    Note.objects.create(number=message.payload["number"])
"""
DRAIN = "$ outbox_consume --relay --once"
#: What a relay leaves behind when it is killed: a claim whose lease has ended.
ABANDON = """
from datetime import timedelta
from django_outbox.messages.batches import Limits
from django_outbox.databases import database_for

limits = Limits(rows=1, bytes=1 << 20, lease=timedelta(milliseconds=1))
assert database_for("default").claim(limits, "killed:1")
"""
NO_TABLES = """
from django.db import connection
assert not [name for name in connection.introspection.table_names() if "outbox" in name]
"""


def enqueue(*numbers):
    return f"""
from django.db import transaction
from django_outbox import enqueue

with transaction.atomic():
    for number in {numbers}:
        enqueue("order.placed", {{"number": number}})
"""


def handled_once(count):
    return f"""
from shop.models import Note
numbers = sorted(Note.objects.values_list("number", flat=True))
assert numbers == list(range({count})), numbers
"""


@contextmanager
def still_running(project, before, after):
    """Run one process that does some steps, waits until the block ends, and does the others."""
    wait = "print('waiting', flush=True); input()"
    with forks.Popen(
        [sys.executable, "-c", RUN, *before, wait, *after],
        cwd=project.directory,
        env=project.env,
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        try:
            output = "".join(iter(lambda: process.stdout.readline() or "waiting\n", "waiting\n"))
            assert process.poll() is None, output
            yield
            output += process.communicate("\n", timeout=120)[0]
            assert process.returncode == 0, output
        finally:
            process.kill()


@pytest.fixture(
    params=["postgresql", *(pytest.param(v, marks=pytest.mark.deep) for v in ("mysql", "sqlite"))]
)
def project(request, tmp_path, django_db_blocker):
    if request.param == "postgresql":
        services.require(services.POSTGRESQL_URL, "PostgreSQL")
    elif request.param == "mysql":
        services.require(services.MYSQL_URL, "MariaDB")
    apps = ("django_outbox", "django_outbox.webhooks", "shop")
    with django_db_blocker.unblock(), small_project(tmp_path, request.param, *apps) as project:
        project.write("settings.py", SETTINGS + OUTBOX)
        project.write("shop/models.py", MODELS)
        project.write("shop/consumers.py", CONSUMERS)
        yield project


def install(project, package):
    """Give the next processes this package, and return a step that checks that they have it."""
    project.env["PYTHONPATH"] = python_path(project.directory, package)
    return f"import django_outbox as p; assert p.__file__.startswith({str(package)!r})"


#: Messages are handled, waiting for a worker, claimed by a dead relay, and not yet claimed.
IN_FLIGHT = [
    *("$ makemigrations shop", "$ migrate"),
    *(enqueue(0), DRAIN, enqueue(1, 2), "$ outbox_relay --once", enqueue(3, 4), ABANDON),
]


def test_no_message_is_lost_or_repeated(project, tmp_path_factory):
    release = shared_release(tmp_path_factory, RELEASE)
    with still_running(project, [install(project, release), *IN_FLIGHT], [enqueue(6)]):
        project.run(
            install(project, ROOT), *commands("Upgrade"), enqueue(5), DRAIN, handled_once(6)
        )

    project.run(DRAIN, handled_once(7), enqueue(7), "$ outbox_relay --once")
    refusal = project.run("$ migrate django_outbox 0011", fails=True)
    shown = re.search(
        r"```text\n(.*?)```", section("howto/upgrade.md", "If a rollback is refused"), re.DOTALL
    )
    assert shown[1].replace("(5)", "(1)") in refusal, refusal
    project.run(
        *commands("Finish the work", "howto/uninstall.md"),
        *commands("Drop the tables", "howto/uninstall.md"),
        *(handled_once(8), NO_TABLES),
    )


EVENTS = """
from django_outbox.event_types import event_type

@event_type("order.placed")
class OrderPlaced:
    schema = {"properties": {"number": {}, "email": {"type": "string", "x-gdpr-sensitive": True}}}
"""
CUSTOMER = """
from django_outbox.encryption import BlindIndexField, EncryptedCharField

class Customer(models.Model):
    tax_id = EncryptedCharField(max_length=20)
    tax_id_index = BlindIndexField("tax_id", normalisers=["digits"])
"""
#: Each message meets another new rule, and each kind of process has some work.
AT_ODDS = """
from django.db import transaction
from django_outbox import enqueue
from django_outbox.models import Delivery, OutboxMessage
from shop.models import Customer

Customer.objects.create(tax_id="DE123")
Delivery.objects.filter(id=1).update(status="dead", ordering_key=1)
with transaction.atomic():
    enqueue("order.placed", {"number": 2, "email": "ada@example.com", "phone": "555"})
    enqueue("order.plcaed", {"email": "ada@example.com"}, aggregate=("order", 1))
    enqueue("stock.counted", {})
OutboxMessage.objects.filter(topic="order.plcaed").update(status="dead")
"""
PRINT_ROWS = """
from django.db import connection
with connection.cursor() as cursor:
    for table in ("outboxmessage", "delivery"):
        cursor.execute(f"SELECT * FROM django_outbox_{table} ORDER BY id")
        print(cursor.fetchall())
"""
OLD_PROCESSES = """
from django.core.management import CommandError, call_command

for command in ("outbox_relay", "outbox_consume"):
    try:
        call_command(command, "--once")
    except CommandError as error:
        assert "migrate" in str(error), error
    else:
        raise AssertionError(command)
"""


@pytest.mark.parametrize("pause", ["", pytest.param("stock.*", marks=pytest.mark.full)])
def test_migrate_says_what_changes_and_stops_the_old_code(project, pause, tmp_path_factory):
    release = shared_release(tmp_path_factory, RELEASE)
    project.write("shop/events.py", EVENTS)
    project.write("shop/models.py", MODELS + CUSTOMER)
    steps = ["$ makemigrations shop", "$ migrate", enqueue(0, 1), "$ outbox_relay --once", AT_ODDS]
    if pause:
        steps.append(f"$ outbox_pause --topic {pause} --reason test")
    project.run(install(project, release), *steps)

    printed = project.run(install(project, ROOT), "$ migrate")

    assert "of their aggregates, and there are 2." in printed
    assert "/phone is not in the schema" in printed
    assert "order.plcaed" in printed
    assert "stock.counted" not in printed
    assert "tax_id_index has the normaliser" in printed
    assert not re.search("ada@|DE123", printed)
    assert " now " not in project.run("$ migrate")
    rows = project.run(install(project, release), PRINT_ROWS)
    assert project.run(OLD_PROCESSES, PRINT_ROWS).endswith(rows)


@pytest.mark.full
def test_the_work_that_an_older_release_has_left_is_handled_once(project, tmp_path_factory):
    project.run(install(project, shared_release(tmp_path_factory, OLDER_RELEASE)), *IN_FLIGHT)

    project.run(install(project, ROOT), *commands("Upgrade"), enqueue(5), DRAIN, handled_once(6))


REACTING = """
from django_outbox.consumers import consumer
from shop.models import Note

def write_note(message, cause):
    Note.objects.create(number=message.payload["number"])

@consumer("order.placed", name="notes", max_attempts=1, on_give_up=write_note)
def fail(message):
    raise ValueError
"""


@pytest.mark.full
def test_a_rollback_is_refused_until_on_give_up_has_run(tmp_path, django_db_blocker):
    with (
        django_db_blocker.unblock(),
        small_project(tmp_path, "sqlite", "django_outbox", "shop") as project,
    ):
        project.write("settings.py", SETTINGS + OUTBOX)
        project.write("shop/models.py", MODELS)
        project.write("shop/consumers.py", REACTING)
        pause = "$ outbox_pause --consumer notes.on_give_up --reason test"
        project.run("$ makemigrations shop", "$ migrate", pause, enqueue(0), DRAIN)

        to_older_release = "$ migrate django_outbox 0025"
        refusal = project.run(to_older_release, fails=True)
        assert "django_outbox.delivery.give_ups" in refusal

        resume = "$ outbox_resume --consumer notes.on_give_up"
        project.run(resume, DRAIN, handled_once(1), to_older_release)
