"""A list of the admin needs few queries, however many consumers the project has."""

from uuid import uuid4

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission
from django.db import connection
from django.urls import reverse
from django.utils import timezone

from django_outbox.admin.links import Links
from django_outbox.admin.steps import steps_of, visible_destinations, visible_status
from django_outbox.brokers.celery.events.received_call import Properties, ReceivedCall
from django_outbox.models import (
    DeadLetterStatus,
    Delivery,
    Destination,
    ProcessedMessage,
    StoredDeadLetter,
)
from django_outbox.operations.dead_letters import table
from django_outbox.operations.dead_letters.content import content_of
from django_outbox.operations.dead_letters.queues import OF_CELERY
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.outcomes import OUTCOMES
from django_outbox.operations.messages.states import DELIVERY_STATES
from django_outbox.transports.headers import QUEUE
from tests.integration.admin.conftest import LIST, make, one_in_every_state
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database
from tests.support.durable_shop import durable
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running, worker
from tests.support.stored_deliveries import consumer, deployed

__all__ = ["durable", "shop"]
pytestmark = pytest.mark.slow

QUEUES = ("mail.dead", "orders.dead", "reports.dead")


def deliveries_in_every_state():
    """Yield the columns of a delivery in each state."""
    now = timezone.now()
    failed = {"attempts": 1, "started_at": now, "last_error": "KeyError"}
    yield {}
    yield running()
    yield {"available_at": now + HOUR}
    yield {"available_at": now + HOUR, "ordering_key": 1, **failed}
    yield {"status": "blocked", "ordering_key": 1}
    for status in ("dead", "done", "discarded"):
        yield {"status": status, "finished_at": now, **failed}


def store_work_of(name):
    """Give a consumer deliveries in every state, a row in the inbox, and dead letters in the table."""
    destination, topic = Destination.objects.get(name=name), f"{name}.placed"
    for columns in deliveries_in_every_state():
        message_id = make("published", topic=topic).message_id
        Delivery.objects.create(
            destination=destination, message_id=message_id, topic=topic, **columns
        )
    ProcessedMessage.objects.create(consumer=name, message_id=message_id)
    for queue in QUEUES:
        fingerprint = uuid4().hex
        call = ReceivedCall(queue, Properties({"task": name}, "application/json", "utf-8"), b"[]")
        StoredDeadLetter.objects.create(
            queue=f"{OF_CELERY}redis:{queue}",
            message_id=make("published", topic=topic).message_id,
            topic=topic,
            reason="KeyError",
            fingerprint=fingerprint,
            content=content_of(call.raw({QUEUE: queue}), fingerprint),
            dead_at=timezone.now(),
            changed_at=timezone.now(),
        )


@pytest.fixture
def consumers():
    return 3


@pytest.fixture
def project(consumers, durable, settings):
    """Deploy this many consumers and as many durable tasks, each with work in every state."""
    settings.OUTBOX = {**settings.OUTBOX, "CONSUMERS": {"DEAD_LETTERS_IN": "table"}}
    names = [f"c{number}" for number in range(consumers)]
    with deployed(*(consumer(name, f"{name}.#") for name in names)):
        one_in_every_state()
        for name in names:
            Destination.objects.get_or_create(
                kind="consumer", name=name, defaults={"patterns": [f"{name}.#"]}
            )
            store_work_of(name)
            in_outbox(f"shop.{name}")
            for columns in deliveries_in_every_state():
                delivered(f"shop.{name}", **{**columns, "ordering_key": None})
        worker("celery@host", "mail")
        run("outbox_pause", "--task", "shop.c1", "--reason", "upgrade")
        yield


def lists():
    """Yield the URL of each list other than those of deliveries."""
    for model in admin.site._registry:
        if model._meta.app_label.startswith("django_outbox"):
            yield reverse(f"admin:{model._meta.app_label}_{model._meta.model_name}_changelist")
    for state in OUTCOMES:
        yield f"{LIST}?state={state}"
    for query in ("topic=c0.*", "task=shop.c0", "error=KeyError", "aggregate=invoice:7"):
        yield f"{LIST}?{query}"
        yield f"{LIST}?state=dead&{query}"
    for query in ("", "?state=dead", "?q=c1", "?queue=mail"):
        yield f"{LIST}consumers/{query}"
    for query in ("", "?error=KeyError", f"?queue={QUEUES[0]}"):
        yield f"{LIST}dead-letters/{query}"
    yield f"{LIST}running-times/"


def lists_of_deliveries():
    """Yield the URL of each tab of a consumer, of a task, and of all durable tasks."""
    for page in ("consumer/?name=c0", "task/?name=shop.c0", "consumer/?name=celery-tasks"):
        for state in DELIVERY_STATES:
            yield f"{LIST}consumers/{page}&state={state}"


@pytest.fixture
def above(project, browse):
    """Return a function that finds the pages with more queries than a limit."""
    client = browse(*Permission.objects.values_list("codename", flat=True))
    statements = []

    def note(execute, sql, *arguments):
        statements.append(sql)
        return execute(sql, *arguments)

    def queries_of(url):
        statements.clear()
        with connection.execute_wrapper(note):
            assert client.get(url).status_code == 200
        return len(statements)

    return lambda limit, urls: {url: number for url in urls if (number := queries_of(url)) > limit}


@on_every_database
def test_a_list_needs_at_most_30_queries(above):
    assert above(30, lists()) == {}


@on_every_database
def test_the_page_of_a_consumer_or_task_needs_at_most_37_queries(above):
    assert above(37, lists_of_deliveries()) == {}


@pytest.mark.full
@pytest.mark.parametrize("consumers", [30])
def test_more_consumers_need_no_more_queries(above):
    assert above(30, lists()) == {}
    assert above(37, lists_of_deliveries()) == {}


def test_the_pages_of_consumers_lose_nothing_of_the_whole_status(project, rf, admin_user):
    request = rf.get(LIST)
    request.user = admin_user

    def shown(stats):
        return {
            (step.kind, step.name): (
                {state: each.count for state, each in step.figures.items()},
                [(each.code, each.level, bool(each.cause)) for each in step.problems],
            )
            for step in steps_of(stats, diagnose(stats), Links(admin.site, request))
        }

    assert shown(visible_destinations()) == shown(visible_status())


@on_every_database
def test_a_short_glance_reaches_each_handled_dead_letter_in_turn(project, monkeypatch):
    monkeypatch.setattr(table, "STEP", 2)
    monkeypatch.setattr(table, "_KEYS", 2)
    monkeypatch.setattr(table, "_positions", {})
    asked = []

    def recall(self, rows, inboxes):
        asked.extend(rows)
        return {table.Memory.HANDLED: [each.id for each in rows]}

    monkeypatch.setattr(table.TableQueue, "recall", recall)
    handled = list(StoredDeadLetter.objects.filter(topic="c2.placed"))
    for each in handled:
        ProcessedMessage.objects.create(consumer="c2", message_id=each.message_id)
    for each in StoredDeadLetter.objects.filter(topic="c1.placed"):  # Not its own consumer.
        ProcessedMessage.objects.create(consumer="c0", message_id=each.message_id)
    table.end_handled("default", seconds=0)
    assert asked == []
    table.end_handled("default", seconds=0)
    assert set(StoredDeadLetter.objects.filter(status=DeadLetterStatus.HANDLED)) == set(handled)
