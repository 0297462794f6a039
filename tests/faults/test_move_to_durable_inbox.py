"""A receiver of 0.8.0 moves to the durable inbox, and back, while a sender keeps sending."""

import json
import re
from contextlib import ExitStack
from uuid import uuid4

import pytest

from tests.support import services
from tests.support.previous_release import BEFORE_DURABLE_INBOX, ROOT, commands, shared_release
from tests.support.service_pair import CELERY_APP, SHARED_SETTINGS, WORKER, Services, use
from tests.support.small_project import SETTINGS, small_project

# The test starts many processes one after another, which takes long on a busy machine.
pytestmark = pytest.mark.timeout(900)

#: The numbers of the events that are retried, or rejected, until the handler is repaired.
RETRIED, REJECTED = {1, 2, 3}, {4, 5, 6}
#: The commit of version 0.9.0, whose durable inbox created retry queues.
FIRST_DURABLE_INBOX = "b23fa2a8"

SENDER_SETTINGS = """
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL;"}
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-billing"
OUTBOX = {
    "SOURCE": "/billing",
    "CELERY": {"APP": "shop.celery:app", "SEND_TO": {QUEUE: {"invoice.*": "ledger.book_invoice"}}},
}
if env("RELEASE") == "list":
    OUTBOX["CELERY"]["SEND_TO"] = {QUEUE: ["invoice.*"]}
"""
RECEIVER_SETTINGS = """
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-ledger"
OUTBOX = {
    "SOURCE": "/ledger",
    "CELERY": {"APP": "shop.celery:app", "RECEIVE_FROM": [QUEUE], "TICK": 1},
    "CONSUMERS": {"MAX_ATTEMPTS": 1000, "BACKOFF_CAP": 1},
    "TOPOLOGY": {"EXCHANGE": QUEUE, "QUEUES": {QUEUE: {"TYPE": env("TYPE"), "RETRY_DELAYS": [1]}}},
}
if env("RELEASE") == "new":
    OUTBOX["CELERY"]["DURABLE_INBOX"] = True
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
STATS = "$ outbox_stats --json"


@pytest.fixture
def pair(request, tmp_path, tmp_path_factory, rabbitmq, django_db_blocker):
    """Both services, installed with 0.8.0. The parameter is the type of the queue between them."""
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    old = shared_release(tmp_path_factory, BEFORE_DURABLE_INBOX)
    queue, apps = f"invoices-{uuid4().hex[:8]}", ("django_outbox", "shop")
    with django_db_blocker.unblock(), ExitStack() as stack:
        billing = stack.enter_context(small_project(tmp_path / "billing", "sqlite", *apps))
        ledger = stack.enter_context(small_project(tmp_path / "ledger", "postgresql", *apps))
        for end in ("", ".dead", ".retry.1s", "-billing", "-ledger"):
            stack.callback(rabbitmq.remove, queue + end, queue + end)
        for project, settings in [(billing, SENDER_SETTINGS), (ledger, RECEIVER_SETTINGS)]:
            project.write("settings.py", SETTINGS + SHARED_SETTINGS + settings)
            project.write("shop/celery.py", CELERY_APP)
            project.write("shop/__init__.py", "from shop.celery import app as celery_app")
            project.env |= {"BROKER": rabbitmq.url, "QUEUE": queue, "TYPE": request.param}
            del project.env[
                "PYTHONDONTWRITEBYTECODE"
            ]  # Each process would compile the old release.
            use(project, "old", old)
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


@pytest.mark.full
@pytest.mark.parametrize(
    "pair", ["classic", pytest.param("quorum", marks=pytest.mark.deep)], indirect=True
)
def test_no_event_retry_or_dead_letter_is_lost_or_repeated(pair):
    billing, ledger = pair.billing, pair.ledger
    queue = ledger.env["QUEUE"]
    worker = f"{WORKER} -Q {queue},{queue}-ledger"
    # With 0.8.0's large results, the prefork pool may never stop if a task fails just then.
    old = pair.start(ledger, "old worker", f"{worker} --pool=threads")
    old_for_tasks = pair.start(ledger, "old worker for tasks", f"{WORKER} -Q {queue}-ledger")
    pair.start(billing, "relay", "django outbox_relay")
    producer = pair.start(billing, "producer", "producer")
    dead_letters = "storeddeadletter WHERE status = 'dead'"
    pair.wait(
        lambda: pair.count(dead_letters) == len(REJECTED), "the dead letters are in the table"
    )

    use(ledger, "new", ROOT)
    ledger.run("$ migrate")
    new = pair.start(ledger, "new worker", worker)
    pair.wait(lambda: "Another process reads the queue" in new.text, "the new worker stands by")
    pair.wait_for_traffic("old")
    assert pair.count("outboxmessage") == 0

    assert pair.stop(old) == 0
    pair.wait(lambda: "would misread stored events" in new.text, "the new worker waits")
    assert pair.count("outboxmessage") == 0
    assert pair.stop(old_for_tasks) == 0
    issued_before_move = pair.issued()
    pair.wait_for_traffic("new", events=25)
    retries = "outboxmessage WHERE aggregate_id LIKE '-%'"
    pair.wait(lambda: pair.count(retries) == len(RETRIED), "the old retries are stored")
    assert not (RETRIED | REJECTED) & set(pair.booked())

    (ledger.directory / "repaired").touch()
    ledger.run("$ outbox_dead_letters --requeue --all")
    pair.wait(lambda: set(pair.booked("new")) >= RETRIED | REJECTED, "the failed events are booked")

    # The events that 0.8.0 has handled are not stored, so only its inbox rows prevent a repeat.
    pair.stop(producer)
    billing.run("$ outbox_replay --all")
    pair.wait(lambda: pair.count("delivery WHERE status = 'done'") == pair.issued(), "all are done")

    numbers = range(1, pair.issued() + 1)
    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", "/billing") for number in numbers]
    assert pair.count(dead_letters) == 0
    assert pair.count("outboxmessage WHERE payload::text LIKE '%tax #%'") == 0
    for customer in range(3):
        own = [each for each in pair.booked() if each > issued_before_move and each % 3 == customer]
        assert own == sorted(own)


@pytest.mark.deep
@pytest.mark.parametrize("pair", ["classic", "quorum"], indirect=True)
def test_an_inbox_without_retry_queues_rolls_back_to_a_direct_receiver_of_0_9_0(
    pair, rabbitmq, tmp_path_factory
):
    billing, ledger = pair.billing, pair.ledger
    queue = ledger.env["QUEUE"]
    worker = f"{WORKER} -Q {queue},{queue}-ledger"
    (ledger.directory / "repaired").touch()
    rabbitmq.channel.queue_delete(f"{queue}.retry.1s")
    use(ledger, "new", ROOT)
    assert ".retry." not in ledger.run("$ migrate", "$ outbox_topology")
    new = pair.start(ledger, "new worker", worker)
    pair.start(billing, "relay", "django outbox_relay")
    producer = pair.start(billing, "producer", "producer")
    pair.wait_for_traffic("new")

    # Every tenth event fails once.
    use(ledger, "direct", shared_release(tmp_path_factory, FIRST_DURABLE_INBOX))
    pair.start(ledger, "direct worker", worker)
    assert pair.stop(new) == 0
    pair.wait_for_traffic("direct", events=25)
    pair.stop(producer)
    numbers = list(range(1, pair.issued() + 1))
    pair.wait(lambda: set(pair.booked()) == set(numbers), "all events are booked")
    assert sorted(pair.booked()) == numbers
    assert pair.count(f"outboxmessage WHERE payload->>'number' = '{numbers[-1] // 10 * 10}'") == 0
    assert rabbitmq.count(f"{queue}.retry.1s") == 0


@pytest.mark.full
@pytest.mark.parametrize("pair", ["classic"], indirect=True)
def test_both_services_upgrade_use_the_durable_inbox_and_roll_back(pair, tmp_path_factory):
    """Follow "Upgrade and roll back", and "Go back" of the page about the move."""
    billing, ledger = pair.billing, pair.ledger
    old, queue = shared_release(tmp_path_factory, BEFORE_DURABLE_INBOX), ledger.env["QUEUE"]
    workers, senders = [], []

    def deploy_receiver(release, package):
        use(ledger, release, package)
        pool = "prefork" if package == ROOT else "threads"  # See the previous test.
        command = f"{WORKER} -Q {queue},{queue}-ledger --pool={pool}"
        worker = pair.start(ledger, f"{release} worker", command)
        pair.wait(lambda: " ready." in worker.text, f"the {release} worker is ready")
        if workers:
            assert pair.stop(workers.pop()) == 0
        workers.append(worker)
        pair.wait_for_traffic(release)

    def deploy_sender(release, package):
        while senders:
            pair.stop(senders.pop())
        use(billing, release, package)
        senders.append(pair.start(billing, f"{release} relay", "django outbox_relay"))
        senders.append(pair.start(billing, f"{release} producer", "producer"))

    def left_over():
        output = ledger.run(STATS)
        return json.loads(output[output.index("{") :]).get("left_over_events", {}).get("number", 0)

    deploy_sender("old", old)
    deploy_receiver("old", old)
    dead_letters = "storeddeadletter WHERE status = 'dead'"
    pair.wait(lambda: pair.count(dead_letters) == len(REJECTED), "the dead letters are stored")

    for project in (billing, ledger):
        use(project, "upgraded", ROOT)
        project.run(*commands("Upgrade"))
    deploy_receiver("upgraded", ROOT)
    ledger.env["TOPIC"] = "invoice.*"
    deploy_receiver("new", ROOT)
    deploy_sender("list", ROOT)
    ledger.run("$ outbox_dead_letters --requeue --all")
    failing = "outboxmessage WHERE aggregate_id LIKE '-%'"
    pair.wait(lambda: pair.count(failing) == len(RETRIED | REJECTED), "failing events are stored")
    pair.wait(lambda: pair.count("delivery WHERE status = 'dead'") == len(REJECTED), "some die")
    pair.wait(lambda: pair.count("outboxmessage WHERE named_consumer IS NULL") > 5, "a list works")

    deploy_sender("dict", ROOT)
    pair.wait_for_traffic("new")  # The queue has no event from the list any more.
    deploy_receiver("turned off", ROOT)
    assert left_over() >= len(RETRIED | REJECTED)
    assert "received events with waiting or dead" in ledger.run(*commands("Roll back"), fails=True)
    (ledger.directory / "repaired").touch()
    ledger.run("$ outbox_requeue --consumer ledger.book_invoice --all")
    pair.wait(lambda: not left_over(), "the stored events are finished")
    assert set(pair.booked("turned off")) >= RETRIED | REJECTED

    deploy_sender("old again", old)
    deploy_receiver("old again", old)
    ledger.run("$ check --database default", STATS, "$ outbox_prune")
    use(ledger, "turned off", ROOT)
    ledger.run(*commands("Roll back"))
    # Version 0.8.0 must recognise the events that were handled in the durable inbox.
    output = billing.run("$ outbox_replay --all")
    replayed = re.search(r"Replayed (\d+)", output.replace(",", ""))
    assert int(replayed[1]) > pair.count("outboxmessage"), output
    pair.wait_for_traffic("old again")

    pair.stop(senders.pop())
    numbers = range(1, pair.issued() + 1)
    pair.wait(lambda: set(pair.booked()) == set(numbers), "all events are booked")
    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", "/billing") for number in numbers]
    assert pair.count(dead_letters) == 0
