"""A receiver reports the events that vanish between two real services, and no others."""

import json
import re
from contextlib import ExitStack
from uuid import uuid4

import psycopg
import pytest

from tests.support import services
from tests.support.previous_release import ROOT
from tests.support.service_pair import (
    CELERY_APP,
    SHARED_SETTINGS,
    WORKER,
    Services,
    use,
)
from tests.support.small_project import SETTINGS, small_project

pytestmark = pytest.mark.timeout(900)

SENDER_SETTINGS = """
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL;"}
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-billing"
OUTBOX = {"SOURCE": "/billing", "CELERY": {"APP": "shop.celery:app", "SEND_TO": {QUEUE: ["invoice.*"]}}}
"""
RECEIVER_SETTINGS = """
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-ledger"
OUTBOX = {
    "SOURCE": "/ledger",
    "CELERY": {"APP": "shop.celery:app", "RECEIVE_FROM": [QUEUE], "TICK": 1},
    "TOPOLOGY": {"EXCHANGE": QUEUE, "QUEUES": {QUEUE: {"TYPE": "classic"}}},
    "MAX_MESSAGE_BYTES": 10_000,
}
"""
MODELS = """
from django.db import models

class Entry(models.Model):
    number = models.IntegerField()
    release = models.TextField()
"""
TASKS = """
import os
from celery import shared_task
from django_outbox.celery_workers.events import missing
from django_outbox.contrib.celery import ConsumerTask
from shop.models import Entry

missing.GRACE = float(os.environ["GRACE"])

@shared_task(base=ConsumerTask, name="ledger.book_invoice", topics=["invoice.*"])
def book_invoice(message):
    assert not message.headers
    Entry.objects.create(number=message.payload["number"], release=os.environ["RELEASE"])
"""
PRODUCER = """
from datetime import timedelta
from django.db import transaction
from django.utils import timezone
from django_outbox import enqueue
from django_outbox.models import OutboxMessage

for number in {numbers}:
    with transaction.atomic():
        row = enqueue("invoice.issued", {{"number": number, "note": "x" * {size}}})
        created_at = timezone.now() - timedelta(hours={hours})
        OutboxMessage.objects.filter(message_id=row.message_id).update(created_at=created_at)
"""
ALARM = "Events from /billing are missing in the queue"


class Pair(Services):
    def __init__(self, billing, ledger, stack, rabbitmq):
        super().__init__(billing, ledger, stack)
        self.channel = rabbitmq.channel
        self.queue = ledger.env["QUEUE"]
        self.expected = []
        self.worker = None

    def issue(self, count=1, *, hours=0, size=0):
        """Commit events that were enqueued this many hours ago, and return their numbers."""
        issued = self.issued()
        numbers = list(range(issued + 1, issued + count + 1))
        self.billing.run(PRODUCER.format(numbers=numbers, hours=hours, size=size))
        if not size:
            self.expected += numbers
        return numbers

    def issue_and_book(self, count=1, **options):
        numbers = self.issue(count, **options)
        self.wait(lambda: set(numbers) <= set(self.booked()), "the events are booked")

    def leave_in_queue(self, count):
        self.stop_worker()
        self.issue(count - 1)
        self.issue(hours=5)
        self.wait(lambda: self.waiting() >= count, "the events are in the queue")

    def waiting(self):
        return self.channel.queue_declare(self.queue, passive=True).method.message_count

    def start_worker(self):
        self.worker = self.start(
            self.ledger, f"worker {uuid4().hex[:4]}", f"{WORKER} --pool=threads"
        )
        self.wait(lambda: "This worker stores the events" in self.worker.text, "the worker reads")

    def stop_worker(self):
        assert self.stop(self.worker) == 0

    def execute(self, sql):
        with psycopg.connect(self.ledger.env["DATABASE_URL"]) as connection:
            connection.execute(sql)

    def has_gaps(self):
        return self.count("receivedseries WHERE missing <> '[]'")

    def alarms(self):
        output = self.ledger.run("$ outbox_stats --json")
        problems = json.loads(output[output.index("{") :])["problems"]
        return [each for each in problems if each["code"] == "events_missing"]

    def cure(self, number):
        """Wait for the report of this many events, and follow its advice."""
        summary = f"{ALARM} '{self.queue}', at least {number}."
        self.wait(lambda: summary in self.worker.text, "the log reports them")
        [alarm] = self.alarms()
        assert alarm["summary"] == summary
        [replay] = re.findall(r"manage.py (outbox_replay .*?) --dry-run", alarm["advice"])
        assert len(self.booked()) == len(self.expected) - number
        assert f"Replayed {number} " in self.billing.run(f"$ {replay} --dry-run", f"$ {replay}")
        self.wait(lambda: len(self.booked()) >= len(self.expected), "the replay is booked")
        assert sorted(self.booked()) == self.expected
        self.wait(lambda: not self.has_gaps(), "the numbers are recorded")
        assert self.alarms() == []


@pytest.fixture
def pair(tmp_path, rabbitmq, django_db_blocker):
    """Both services, running, after the first event."""
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    queue, apps = f"invoices-{uuid4().hex[:8]}", ("django_outbox", "shop")
    with django_db_blocker.unblock(), ExitStack() as stack:
        billing = stack.enter_context(small_project(tmp_path / "billing", "sqlite", *apps))
        ledger = stack.enter_context(small_project(tmp_path / "ledger", "postgresql", *apps))
        for end in ("", ".dead", "-billing", "-ledger"):
            stack.callback(rabbitmq.remove, queue + end, queue + end)
        for project, settings in [(billing, SENDER_SETTINGS), (ledger, RECEIVER_SETTINGS)]:
            project.write("settings.py", SETTINGS + SHARED_SETTINGS + settings)
            project.write("shop/celery.py", CELERY_APP)
            project.write("shop/__init__.py", "from shop.celery import app as celery_app")
            project.env |= {"BROKER": rabbitmq.url, "QUEUE": queue, "GRACE": "1"}
            del project.env["PYTHONDONTWRITEBYTECODE"]
            use(project, "new", ROOT)
        ledger.write("shop/models.py", MODELS)
        ledger.write("shop/tasks.py", TASKS)
        billing.run("$ migrate")
        ledger.run("$ makemigrations shop", "$ migrate")
        both = Pair(billing, ledger, stack, rabbitmq)
        both.relay = both.start(billing, "relay", "django outbox_relay")
        both.start_worker()
        both.issue_and_book()
        yield both


def test_a_purged_queue_is_reported_whatever_is_restarted(pair):
    pair.leave_in_queue(3)
    pair.channel.queue_purge(pair.queue)
    pair.stop(pair.relay)
    pair.start(pair.billing, "second relay", "django outbox_relay")
    pair.ledger.env["GRACE"] = "600"
    pair.start_worker()
    pair.issue_and_book()
    pair.stop_worker()
    assert pair.alarms() == []
    pair.ledger.env["GRACE"] = "1"
    pair.start_worker()
    pair.cure(3)


@pytest.mark.full
def test_a_queue_that_another_tool_has_recreated_is_reported(pair):
    pair.leave_in_queue(2)
    pair.channel.queue_delete(pair.queue)
    pair.issue()  # RabbitMQ returns it, so the relay keeps it.
    pair.wait(lambda: "NO_ROUTE" in pair.relay.text, "the relay has failed")
    pair.channel.queue_declare(pair.queue, durable=True)
    pair.start_worker()
    pair.issue_and_book()
    pair.wait(lambda: len(pair.booked()) == 3, "the returned event is booked too")
    pair.cure(2)


@pytest.mark.full
def test_a_staging_copy_that_takes_the_first_events_of_a_new_relay_is_reported(pair):
    pair.stop(pair.relay)
    pair.stop_worker()
    pair.start(pair.billing, "second relay", "django outbox_relay")
    pair.issue(4)
    pair.wait(lambda: pair.waiting() == 4, "the events are in the queue")
    for _ in range(4):
        assert pair.channel.basic_get(pair.queue, auto_ack=True)[0]
    pair.start_worker()
    pair.issue_and_book()
    pair.cure(4)


@pytest.mark.full
def test_a_database_that_goes_back_under_a_running_reader_is_reported(pair):
    tables = ["receivedseries", "outboxmessage", "delivery", "processedmessage"]
    tables = ["shop_entry", *(f"django_outbox_{each}" for each in tables)]
    pair.execute("".join(f"CREATE TABLE old_{it} AS TABLE {it};" for it in tables))
    pair.issue_and_book(2)
    pair.issue_and_book(hours=5)
    restore = "DELETE FROM {0}; INSERT INTO {0} OVERRIDING SYSTEM VALUE TABLE old_{0};"
    pair.execute("".join(map(restore.format, tables)))
    pair.issue_and_book()
    pair.cure(3)


@pytest.mark.full
def test_dead_letters_are_not_missed(pair):
    pair.issue(size=20_000)
    pair.issue_and_book()
    assert not pair.has_gaps()

    pair.leave_in_queue(2)
    for _ in range(2):
        pair.channel.basic_reject(pair.channel.basic_get(pair.queue)[0].delivery_tag, requeue=False)
    pair.start_worker()
    pair.wait(lambda: pair.count("storeddeadletter") == 3, "the dead letters are in the table")
    pair.issue_and_book()
    pair.wait(lambda: not pair.has_gaps(), "the reader has decided")
    assert pair.alarms() == []
    assert ALARM not in pair.worker.text


@pytest.mark.full
def test_counting_begins_again_right_after_another_kind_of_process(pair):
    pair.leave_in_queue(2)
    pair.channel.queue_purge(pair.queue)
    del pair.expected[-2:]  # That process has handled them.
    pair.execute(
        "UPDATE django_outbox_consumerprocess"
        " SET seen_at = now(), reports = replace(reports::text, 'has_series', 'other')::jsonb"
    )
    pair.start_worker()
    pair.issue_and_book()
    pair.leave_in_queue(3)
    pair.channel.queue_purge(pair.queue)
    pair.start_worker()
    pair.issue_and_book()
    pair.cure(3)
