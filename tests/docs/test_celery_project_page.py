"""The README and the guides for a Celery project, followed with real beat and prefork workers."""

from __future__ import annotations

import json
import re
from functools import partial

import pytest

from tests.docs.celery_project import HOLDS
from tests.docs.celery_project_page import (
    BEAT,
    ENTRIES,
    WORKER,
    enqueue,
    follow_the_page,
    project,
    wait_for_entries,
)
from tests.support.pages import DOCS, opening, section, set_up

__all__ = ["project"]

pytestmark = pytest.mark.thorough

MAIL_WORKER = f"{WORKER} -n mail@here -Q mail -c 1"
REMINDERS = "SELECT number FROM ledger_reminder"
OPEN_DELIVERIES = "SELECT id FROM django_outbox_delivery WHERE status <> 'done'"
FRESH_RELAY = "SELECT 1 FROM django_outbox_relayprocess WHERE seen_at > now() - interval '1 minute'"
TAX_NUMBER = "123-45-6789"
APP = '    "CELERY": {"APP": "shop.celery:app"},\n'
NAME = 'name="ledger.book_invoice"'
TOPICS = 'topics=["invoice.*"]'
SHORT_GRACE = """
from django_outbox.deliveries import grace
grace.GRACE = 3.0
"""
REMINDER = """
class Reminder(models.Model):
    number = models.CharField(max_length=20)
"""
SECOND_TASK = """
from ledger.models import Reminder

@shared_task(base=ConsumerTask, name="ledger.plan_reminder", topics=["invoice.issued"])
def plan_reminder(message):
    Reminder.objects.create(number=message.payload["number"])
"""
PUBLISHER_SETTINGS = """    "PUBLISHERS": {"default": {
        "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
        "APP": "shop.celery:app", "QUEUE": "ledger", "TASKS": {"invoice.*": "ledger.book_invoice"},
    }},
    "CONSUMERS": {"DEAD_LETTERS_IN": "table"},
"""
TOPOLOGY = (
    '    "TOPOLOGY": {"URL": CELERY_BROKER_URL, "QUEUES": {"ledger": {"TYPE": "classic"}}},\n'
)
WITH_QUEUE = 'add_periodic_tasks(app)\nadd_consumer_queue(app, "ledger")'
ADMIN = """
from django.contrib.auth.models import User
from django.test import Client
client = Client()
client.force_login(User.objects.create_superuser("admin"))
for number in ("123456789", "987654321"):
    messages = client.post("/admin/django_outbox/outboxmessage/search/", {"text": number}, follow=True)
    print(b'name="_selected_action"' in messages.content)
"""
MODELS = """
from django.db import models

class Entry(models.Model):
    number = models.CharField(max_length=20)
"""
INVOICE = """
class Invoice(models.Model):
    number = models.CharField(max_length=20)
    state = models.CharField(max_length=10, default="draft")
"""
ISSUE_INVOICE = """
from billing.services import issue_invoice
issue_invoice(Invoice.objects.create(number="A-1"))
"""
CONSUMER = """
from django_outbox.consumers import consumer
from ledger.models import Entry

@consumer("invoice.issued", name="ledger")
def book(message):
    Entry.objects.create(number=message.payload["number"])
"""


def follow_the_readme(project):
    """Do what the README says, from after the installation to the encrypted field."""
    for app, models in (("billing", INVOICE), ("ledger", MODELS)):
        project.run(f"python manage.py startapp {app}")
        project.append(f"{app}/models.py", models)
    project.append("shop/settings.py", 'INSTALLED_APPS += ["billing", "ledger"]\n')
    project.run("python manage.py makemigrations billing ledger")
    story = (DOCS.parent / "README.md").read_text().partition("\n## Send events to another")[0]
    story = story.partition("\n## Set it up")[2]
    # The README names each file in a comment, because a caption needs Sphinx.
    story = re.sub(r"```python\n# (.*)\n", r"```{code-block} python\n:caption: \1\n\n", story)
    story = re.sub(r"\$ python -m pip install .*\n", "", story)
    events, _, rest = story.partition(f"$ {WORKER}\n```")
    durable, _, encryption = rest.partition("## Encrypt a field")
    before, _, failing = durable.partition("```pycon")
    failing, _, durable = f"```pycon{failing}".partition("## Make your tasks durable")
    project.reader.do(f"{events}```{before}{durable}")
    project.run("python manage.py migrate")
    project.python(call_tasks("purged"))
    project.run("celery -A shop purge --force")
    project.start("worker", WORKER)
    project.start("mail", MAIL_WORKER)
    assert set(project.finished("purged").values()) == {1}
    project.python(ISSUE_INVOICE)
    wait_for_entries(project, ["A-1"])
    keeps_the_order_through_a_dead_letter(project, failing)
    project.reader.do(encryption)
    (stored,) = project.query("SELECT tax_id FROM billing_customer")
    assert TAX_NUMBER not in stored


def keeps_the_order_through_a_dead_letter(project, text):
    def booked():
        return re.findall(r"Booked (payment\S+)", project.log("worker"))

    session, _, commands = text.partition("```console")
    project.reader.do(session)
    dead = "SELECT id FROM django_outbox_delivery WHERE status = 'dead'"
    project.wait_until(lambda: project.query(dead), "the payment is a dead letter")
    project.reader.do(f"```console{commands}")
    project.wait_until(lambda: len(booked()) == 2, "both events are booked")
    assert booked() == ["payment.received", "payment.refunded"]


def with_publisher(project, text):
    """Return the page with a set-up in which the events are sent through the broker."""
    settings = APP + PUBLISHER_SETTINGS + TOPOLOGY * project.is_on_rabbitmq
    migrate = "$ python manage.py migrate\n"
    return (
        text.replace(
            set_up(celery=True).partition("\n")[2],
            f'OUTBOX = {{\n    "SOURCE": "/shop",\n{settings}}}\n',
        )
        .replace("import add_periodic_tasks", "import add_consumer_queue, add_periodic_tasks")
        .replace("add_periodic_tasks(app)", WITH_QUEUE)
        .replace(f", {TOPICS}", "")
        .replace(migrate, migrate + "$ python manage.py outbox_topology\n" * project.is_on_rabbitmq)
    )


def replace_in(project, path, old, new):
    text = (project.directory / path).read_text()
    assert old in text
    (project.directory / path).write_text(text.replace(old, new))


def call_tasks(batch, tomorrow=10):
    return f"from reports.tasks import call_all; call_all({batch!r}, {tomorrow})\n"


def outbox_stats(project, *, fails=False):
    return json.loads(project.run("python manage.py outbox_stats --json", fails=fails))


@pytest.mark.parametrize(
    ("recipe", "settings", "consumers"),
    [
        # Without APP, no commit wakes the relay, so only beat can have started it.
        (section("relay.md", "Run the relay from Celery beat"), "OUTBOX = {}\n", CONSUMER),
        (opening("consumers.md"), "", ""),
    ],
    ids=["beat", "tasks"],
)
@pytest.mark.parametrize("project", ["redis"], indirect=True)
def test_the_opening_recipe_of_a_guide_books_an_event(project, recipe, settings, consumers):
    project.run("python manage.py startapp ledger")
    project.append("shop/settings.py", 'INSTALLED_APPS += ["ledger"]\n')
    project.append("ledger/models.py", MODELS)
    project.run("python manage.py makemigrations ledger")
    project.append("ledger/consumers.py", consumers)
    project.reader.do(section("start.md", "Set up the outbox"))
    project.append("shop/settings.py", settings)
    project.reader.do(re.sub(r"\$ celery .*\n", "", recipe))
    project.python(enqueue("A-1"))
    for line in re.findall(r"\$ (celery .*)", recipe):
        project.start(line.split()[-1], line)
    wait_for_entries(project, ["A-1"])
    assert project.query(ENTRIES) == ["A-1"]


@pytest.mark.parametrize("project", ["redis"], indirect=True)
def test_the_readme_keeps_calls_books_an_invoice_and_encrypts_a_field(project):
    follow_the_readme(project)


@pytest.mark.full
@pytest.mark.parametrize("project", ["rabbitmq", "redis"], indirect=True)
def test_events_take_effect_once_and_other_tasks_run_as_before(project):
    project.start("worker", WORKER)
    project.start("mail", MAIL_WORKER)
    project.python(call_tasks("without"))
    usual = project.finished("without")
    project.stop("worker", "mail")
    project.python(call_tasks("waiting"))

    rest = follow_the_page(project)
    project.append("ledger/models.py", REMINDER)
    project.append("ledger/tasks.py", SECOND_TASK)
    project.run("python manage.py makemigrations ledger && python manage.py migrate")
    project.append("reports/tasks.py", HOLDS + SHORT_GRACE)
    project.start("worker", f"{WORKER} -l info")
    project.start("mail", MAIL_WORKER)
    project.start("beat", BEAT)
    enqueuing, separator, searching = rest.partition("A moment later")
    assert separator
    project.reader.do(enqueuing)
    wait_for_entries(project, ["A-1"])
    project.wait_until(lambda: project.query(REMINDERS), "the second task has run")
    project.reader.do(searching)
    checked = project.run("python manage.py check --deploy --tag django_outbox")
    assert "django_outbox" not in checked
    assert project.finished("waiting") == usual
    assert project.notes("periodic")
    assert project.python(ADMIN).split() == ["True", "False"]
    stored = project.query(
        "SELECT e::text FROM ledger_entry e UNION SELECT m::text FROM django_outbox_outboxmessage m"
    )
    assert TAX_NUMBER not in "".join(stored) + project.log("worker")

    # One kill hits a task before its commit, a task after it, and a relay that has just published.
    project.append("hold", "")
    held = ["B uncommitted", "B committed"]
    is_held = lambda number: (project.directory / f"held {number}").exists()  # noqa: E731 - short
    for number in held:
        project.python(enqueue(number, f"{number[:7]} again", aggregate=("invoice", number)))
        project.wait_until(partial(is_held, number), "a task is held")
    project.python(enqueue("B unsettled") + call_tasks("running"))
    project.wait_until(lambda: is_held("B unsettled"), "the relay is held")
    project.kill("beat")
    assert project.finished("running") == usual
    project.kill("worker", "mail")
    assert not {"B uncommitted", "B uncom again"} & set(project.query(ENTRIES))
    (project.directory / "hold").unlink()

    later = [f"C-{number}" for number in range(20)]
    project.python(enqueue(*later, aggregate=("invoice", "C")))
    project.run("celery -A shop purge --force")
    project.python(call_tasks("after the kill"))
    # Skip the waits for the leases of the dead processes, and for the report that they are gone.
    project.query(
        "UPDATE django_outbox_outboxmessage SET available_at = now() WHERE status = 'pending'"
    )
    project.query(
        "UPDATE django_outbox_delivery SET lease_expires_at = now() WHERE lease_token IS NOT NULL"
    )
    for table in ("relayprocess", "consumerprocess"):
        project.query(f"UPDATE django_outbox_{table} SET seen_at = now() - interval '5 minutes'")
    assert "No worker is running." in project.run("python manage.py outbox_stats")
    project.start("worker", f"{WORKER} -l info", VISIBILITY="1")
    project.start("mail", MAIL_WORKER)
    project.start("beat", BEAT)
    pairs = [[number, f"{number[:7]} again"] for number in held]
    numbers = ["A-1", "B unsettled", *pairs[0], *pairs[1], *later]
    wait_for_entries(project, numbers)
    # The project acknowledges late, so Celery may repeat a task that had just finished at the kill.
    assert set(project.finished("after the kill")) == set(project.notes("running")) == set(usual)
    entries = project.query(f"{ENTRIES} ORDER BY id")
    assert sorted(entries) == sorted(numbers)
    for ordered in (*pairs, later):
        assert [each for each in entries if each in ordered] == ordered
    project.wait_until(lambda: not project.query(OPEN_DELIVERIES), "no delivery is left")
    assert sorted(project.query(REMINDERS)) == sorted(numbers)
    project.wait_until(lambda: project.query(FRESH_RELAY), "beat has called the relay task")
    stats = outbox_stats(project)
    assert [(each["name"], each["is_alive"]) for each in stats["relays"]] == [("Celery beat", True)]
    assert {each["name"]: each["attached"] for each in stats["flow"]} == {
        "ledger.book_invoice": 1,
        "ledger.plan_reminder": 1,
    }
    assert project.query("SELECT 1 FROM django_outbox_historyinterval WHERE is_measured")


@pytest.mark.full
@pytest.mark.parametrize(
    "project", ["rabbitmq", pytest.param("redis", marks=pytest.mark.deep)], indirect=True
)
def test_a_project_moves_from_the_publisher_and_back_while_events_wait(project):
    follow_the_page(project, partial(with_publisher, project))
    relay_once = (
        "from django.core.management import call_command; call_command('outbox_relay', '--once')"
    )
    project.python(enqueue("in the broker") + relay_once)

    steps = section("howto/celery-publisher.md", "Move to the database transport")
    assert re.findall(r"^(\d)\. ", steps, re.MULTILINE) == list("123")
    replace_in(project, "ledger/tasks.py", NAME, f"{NAME}, {TOPICS}")
    project.python(enqueue("also in the broker") + relay_once)
    without_publisher = 'del OUTBOX["PUBLISHERS"]\n'
    project.append("shop/settings.py", without_publisher)
    project.run("python manage.py migrate")
    assert "no issues" in project.run("python manage.py check")
    # A relay that crashed after sending an event publishes it again, now to the database.
    project.query("UPDATE django_outbox_outboxmessage SET status = 'pending', published_at = NULL")
    project.python(enqueue("in the database"))
    project.start("worker", WORKER)
    numbers = ["in the broker", "also in the broker", "in the database"]
    wait_for_entries(project, numbers)
    project.wait_until(lambda: not project.query(OPEN_DELIVERIES), "no delivery is left")
    project.stop("worker")

    project.python(enqueue("left in the database") + relay_once)
    replace_in(project, "shop/settings.py", without_publisher, "")
    project.python(enqueue("back in the broker") + relay_once)
    project.start("worker", WORKER)
    numbers += ["left in the database", "back in the broker"]
    wait_for_entries(project, numbers)
    project.wait_until(lambda: not project.query(OPEN_DELIVERIES), "no delivery is left")
    project.stop("worker")
    assert sorted(project.query(ENTRIES)) == sorted(numbers)
    assert not project.query("SELECT id FROM django_outbox_storeddeadletter")
