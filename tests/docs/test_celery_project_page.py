"""The guides for a Celery project, followed with real beat and prefork workers."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack, closing

import pytest

from tests.docs.celery_project import HOLDS, CeleryProject
from tests.support import services
from tests.support.pages import DOCS, section
from tests.support.small_project import own_database

pytestmark = pytest.mark.thorough

PAGE = (DOCS / "howto/celery-project.md").read_text()
WORKER, BEAT = re.findall(r"^\$ (celery .*)", PAGE, re.MULTILINE)
MAIL_WORKER = f"{WORKER} -n mail@here -Q mail -c 1"
QUEUES = ("celery", "mail", "ledger", "ledger.dead")
RETRY_QUEUES = tuple(f"ledger.retry.{seconds}s" for seconds in (1, 10, 60, 300))
ENTRIES = "SELECT number FROM ledger_entry"
TAX_NUMBER = "123-45-6789"
ADMIN = """
from django.contrib.auth.models import User
from django.test import Client
client = Client()
client.force_login(User.objects.create_superuser("admin"))
for number in ("123456789", "987654321"):
    entries = client.get("/admin/ledger/entry/", {"q": number})
    messages = client.post("/admin/django_outbox/outboxmessage/search/", {"text": number}, follow=True)
    print(*(b'name="_selected_action"' in page.content for page in (entries, messages)))
"""
MODELS = """
from django.db import models

class Entry(models.Model):
    number = models.CharField(max_length=20)
"""
CONSUMER = """
from django_outbox.consumers import consumer
from ledger.models import Entry

@consumer("invoice.issued", name="ledger")
def book(message):
    Entry.objects.create(number=message.payload["number"])
"""


@pytest.fixture
def project(request, tmp_path, django_db_blocker):
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    (tmp_path / "project").mkdir()
    with ExitStack() as stack:
        if request.param == "redis":
            url = request.getfixturevalue("redis_server").url
        else:
            broker = request.getfixturevalue("rabbitmq")
            url = broker.url
            stack.callback(delete_queues, broker)
        stack.enter_context(django_db_blocker.unblock())
        database_url = stack.enter_context(own_database("postgresql"))
        yield stack.enter_context(closing(CeleryProject(tmp_path / "project", database_url, url)))


def delete_queues(broker):
    broker.disconnect()  # The connection has been idle.
    for name in QUEUES + RETRY_QUEUES:
        broker.channel.queue_delete(name)


def follow_the_page(project, edit=lambda text: text):
    """Do what the page says before it starts the workers, and return the rest of the page."""
    text = edit(PAGE.replace('$ python -m pip install "path/to/clone[celery]"\n', ""))
    if not project.is_on_rabbitmq:
        text = re.sub(r"\*\*On RabbitMQ only\*\*.*?^```$", "", text, flags=re.DOTALL | re.MULTILINE)
    before, _, after = text.partition(f"```console\n$ {WORKER}\n$ {BEAT}\n```")
    project.reader.do(before)
    return after


def call_tasks(batch, tomorrow=10):
    return f"from reports.tasks import call_all; call_all({batch!r}, {tomorrow})\n"


def enqueue(*numbers):
    return f"""
from django.db import transaction
from django_outbox import enqueue
for number in {numbers!r}:
    with transaction.atomic():
        enqueue("invoice.issued", {{"number": number, "tax_number": "555"}})
"""


def wait_for_entries(project, numbers):
    project.wait_until(lambda: set(project.query(ENTRIES)) >= set(numbers), f"{numbers} are booked")


def outbox_stats(project, *, fails=False):
    return json.loads(project.run("python manage.py outbox_stats --json", fails=fails))


@pytest.mark.parametrize(
    ("project", "page", "consumers"),
    [("redis", "relay-from-beat.md", CONSUMER), ("rabbitmq", "celery.md", "")],
    indirect=["project"],
    ids=["beat", "mixin"],
)
def test_the_opening_recipe_of_a_guide_books_an_event(project, page, consumers):
    project.run("python manage.py startapp ledger")
    project.append("shop/settings.py", 'INSTALLED_APPS += ["ledger"]\n')
    project.append("ledger/models.py", MODELS)
    project.run("python manage.py makemigrations ledger")
    project.append("ledger/consumers.py", consumers)
    text = (DOCS / "howto" / page).read_text()
    recipe, processes, _ = text.partition(f"$ {WORKER}\n$ {BEAT}\n")
    assert processes
    project.reader.do(f"{recipe}```")
    project.python(enqueue("A-1"))
    project.start("worker", WORKER)
    project.start("beat", BEAT)
    wait_for_entries(project, ["A-1"])
    assert project.query(ENTRIES) == ["A-1"]


@pytest.mark.parametrize("project", ["rabbitmq", "redis"], indirect=True)
def test_events_take_effect_once_and_other_tasks_run_as_before(project, request):
    project.start("worker", WORKER)
    project.start("mail", MAIL_WORKER)
    project.python(call_tasks("without"))
    usual = project.finished("without")
    project.stop("worker", "mail")
    project.python(call_tasks("waiting"))

    rest = follow_the_page(project)
    checked = project.run("python manage.py check --deploy --tag django_outbox")
    is_on_redis = request.node.callspec.params["project"] == "redis"
    assert re.findall(r"django_outbox\.(\w+)", checked) == ["W197"] * is_on_redis
    project.append("reports/tasks.py", HOLDS)
    project.start("worker", f"{WORKER} -l info")
    project.start("mail", MAIL_WORKER)
    project.start("beat", BEAT)
    enqueuing, separator, searching = rest.partition("About five seconds later")
    assert separator
    project.reader.do(enqueuing)
    wait_for_entries(project, ["A-1"])
    project.reader.do(searching)
    assert project.finished("waiting") == usual
    assert project.notes("periodic")
    assert project.python(ADMIN).split() == ["True", "True", "False", "False"]
    stored = project.query(
        "SELECT e::text FROM ledger_entry e UNION SELECT m::text FROM django_outbox_outboxmessage m"
    )
    assert TAX_NUMBER not in "".join(stored) + project.log("worker")

    # One kill hits a task before its commit, a task after it, and a relay that has just published.
    project.append("hold", "")
    held = ["B uncommitted", "B unacknowledged"]
    project.python(enqueue("B-1", *held))
    is_held = lambda number: (project.directory / f"held {number}").exists()  # noqa: E731 - short
    project.wait_until(lambda: all(map(is_held, held)), "two tasks are held")
    project.python(enqueue("B unsettled") + call_tasks("running"))
    project.wait_until(lambda: is_held("B unsettled"), "the relay is held")
    project.kill("beat")
    wait_for_entries(project, ["B-1", "B unsettled"])
    assert project.finished("running") == usual
    project.kill("worker", "mail")
    assert "B uncommitted" not in project.query(ENTRIES)
    (project.directory / "hold").unlink()

    later = [f"C-{number}" for number in range(20)]
    project.python(enqueue(*later) + call_tasks("after the kill"))
    # Skip the waits for the dead relay's lease, and for the report that beat is down.
    project.query(
        "UPDATE django_outbox_outboxmessage SET available_at = now() WHERE status = 'pending'"
    )
    project.query("UPDATE django_outbox_relayprocess SET seen_at = now() - interval '5 minutes'")
    assert "The relay task has stopped" in project.run("python manage.py outbox_stats")
    project.start("worker", f"{WORKER} -l info", VISIBILITY="1")
    project.start("mail", MAIL_WORKER)
    project.start("beat", BEAT)
    numbers = ["A-1", "B-1", "B unsettled", *held, *later]
    wait_for_entries(project, numbers)
    project.wait_until(lambda: project.log("worker").count("'duplicate'") >= 2, "both came again")
    # The project acknowledges late, so Celery may repeat a task that had just finished at the kill.
    assert set(project.finished("after the kill")) == set(project.notes("running")) == set(usual)
    assert sorted(project.query(ENTRIES)) == sorted(numbers)
    stats = outbox_stats(project)
    assert [(each["name"], each["is_alive"]) for each in stats["relays"]] == [("Celery beat", True)]
    assert not project.query("SELECT id FROM django_outbox_storeddeadletter")
    assert project.query("SELECT 1 FROM django_outbox_historyinterval WHERE is_measured")


@pytest.mark.parametrize("project", ["rabbitmq"], indirect=True)
def test_a_project_moves_from_use_topology_queues_while_tasks_wait(project, rabbitmq):
    new, old = 'add_consumer_queue(app, "ledger")', 'use_topology_queues(app, default="ledger")'
    project.python(call_tasks("left behind"))
    follow_the_page(
        project,
        lambda text: (
            text.replace("import add_consumer_queue", "import *")
            .replace(new, old)
            .replace('{"TYPE": "classic"}', "{}")
        ),
    )
    warnings = project.run("python manage.py check")
    assert sorted(re.findall(r"W18\d", warnings)) == ["W181", "W182"]
    tick = "from django_outbox.tasks import relay; relay.apply_async(expires=0.01); relay()\n"
    project.python(call_tasks("old", tomorrow=4) + enqueue("A-1") + tick)

    steps = section("howto/celery.md", "Move from `use_topology_queues`")
    assert new in steps
    path = project.directory / "shop/celery.py"
    path.write_text(path.read_text().replace(old, new))
    assert "W18" not in project.run("python manage.py check")
    project.start("worker", f"{WORKER} -l info")
    project.start("mail", MAIL_WORKER)
    usual = project.finished("left behind")
    assert "does not read the quorum queue 'ledger'" in project.log("worker")
    assert "Global QoS is disabled" not in project.log("worker")
    project.start("events", re.findall(r"`(celery -A .*?)`", steps)[0] + " -l info")
    project.start("beat", BEAT)
    project.python(call_tasks("new") + enqueue("A-2"))
    assert project.finished("new") == usual
    assert [each[:2] for each in sorted(project.finished("old").elements(), key=str)] == [
        each[:2] for each in sorted(usual.elements(), key=str)
    ]
    wait_for_entries(project, ["A-1", "A-2"])
    assert len(project.query(ENTRIES)) == 2
    assert "Discarding revoked task: django_outbox.tasks.relay" in project.log("events")
    assert not project.query("SELECT id FROM django_outbox_storeddeadletter")
    rabbitmq.disconnect()
    assert rabbitmq.count("ledger.dead") == 0
