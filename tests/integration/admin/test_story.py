"""A message's page says what each publisher and consumer did with it, and why it failed."""

import re
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from celery import Celery
from django.core.management import call_command
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer, failures, process_once
from django_outbox.consumers.attempt import deliver, dispose_unknown
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.policy import GiveUp, RetryLater
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.databases.clock import DatabaseNow
from django_outbox.encryption import rotation
from django_outbox.encryption.exceptions import StillInUse
from django_outbox.exceptions import PostponeMessage
from django_outbox.foundation.logs.error_details import MAX_TRACEBACK
from django_outbox.models import Delivery, OutboxMessage, Status, StoredFailure
from django_outbox.operations.dead_letters.mover import move_queue
from django_outbox.operations.dead_letters.queues import dead_letter_queues
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages import causation
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import with_state
from django_outbox.operations.messages.story import as_received, story_of
from django_outbox.operations.prune import prune
from django_outbox.publishers.registry import close_publishers, receiver_for
from django_outbox.relay.loop import Relay
from django_outbox.transports.dead_letters import Decision
from tests.integration.admin.conftest import LIST, make
from tests.integration.encryption.conftest import entry, rings
from tests.support import deliveries
from tests.support.celery_messages import event
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
    on_mongodb,
)
from tests.support.deliveries import consume, send
from tests.support.kafka import Group, kafka
from tests.support.messages import received
from tests.support.plans import explained
from tests.support.plants import plant
from tests.support.stories import operator, page_of, story

pytestmark = pytest.mark.slow

__all__ = ["kafka", "plant", "rings"]

SECRET = "<b>Ada Lovelace"
ESCAPED = "&lt;b&gt;Ada Lovelace"
LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
SLOW = {"BACKOFF_BASE": 3600, "BACKOFF_CAP": 3600}


def fail(message):
    raise ValueError(SECRET)


LOCATION = f"admin/test_story.py:{fail.__code__.co_firstlineno + 1}"


@pytest.fixture(autouse=True)
def registry(database):
    with isolated_registry():
        yield
    close_publishers()


def declare(name="ledger", handler=fail, **options):
    consumer("order.#", name=name, **options)(handler)
    return consumer_named(name)


def published():
    [row] = send(1)
    OutboxMessage.objects.filter(pk=row.pk).update(status="published", published_at=DatabaseNow())
    return row, received(id=as_received(row).id, topic=row.topic)


@pytest.mark.slow
@on_every_database
def test_each_delivery_has_its_own_state(outbox_settings, browse):
    memory = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
    outbox_settings(
        PUBLISHERS={**deliveries.SETTINGS["PUBLISHERS"], "broker": memory},
        ROUTES=[("#", {"publisher": ["broker", "default"]})],
    )
    declare("ledger", max_attempts=1)
    declare("search", retry=[3600])
    declare("stock", lambda message: None)
    [row] = send(1)
    assert set(story(row).values()) == {"waiting"}
    consume()
    declare("later", lambda message: None)
    assert story(row) == {
        "publisher broker": "published",
        "consumer later": "unknown",
        "consumer ledger": "dead",
        "consumer search": "retrying",
        "consumer stock": "handled",
    }
    viewer = browse("view")
    page = page_of(row, viewer)
    assert re.findall(r'data-progress="(\w+)"', page.partition("outbox-payload")[0]) == [
        "dead",
        "retrying",
    ]
    assert f"<code>{LOCATION}</code>" in page
    assert "Lovelace" not in page + page_of(row) + str(StoredFailure.objects.values())
    assert viewer.post(f"{LIST}{row.pk}/reveal/").status_code == 403
    assert f"{row.pk}/reveal/" in page_of(row)
    assert f"ValueError: {ESCAPED}" in page_of(row, revealed=True)

    letter = f"{LIST}dead-letters/?queue=consumer%3Aledger&id={row.message_id}"
    assert f"{LIST}consumers/consumer/?name=ledger" in page
    assert viewer.get(letter, follow=True).context["message"] == row


@pytest.mark.slow
@on_every_database
def test_the_local_publisher_shows_the_consumer_that_failed(outbox_settings):
    outbox_settings(PUBLISHERS=LOCAL, MAX_ATTEMPTS=2, **SLOW)
    broken = [True]
    declare("ledger", lambda message: broken and fail(message))
    declare("stock", lambda message: None)
    [row] = send(1)
    for expected in ("retrying", "dead"):
        OutboxMessage.objects.update(available_at=DatabaseNow())
        Relay().drain()
        assert story(row) == {
            "consumer ledger": expected,
            "consumer stock": "handled",
        }
    assert StoredFailure.objects.get().attempt == 2
    broken.clear()
    call_command("outbox_requeue", "--id", str(row.message_id), stdout=StringIO())
    Relay().drain()
    assert story(row)["consumer ledger"] == "handled"
    assert ESCAPED in page_of(row, revealed=True)


@pytest.mark.slow
def test_a_dead_letter_on_rabbitmq_is_not_shown_as_only_published(plant, settings):
    settings.OUTBOX = {**plant.outbox, "CONSUMERS": {"DEAD_LETTERS_IN": "table"}}
    declare(max_attempts=1)
    [row] = send(1)
    Relay().drain()
    assert story(row) == {"consumer ledger": "unknown"}
    receiver_for(queues=[plant.queue]).run(max_messages=1)
    plant.wait_for_dead(1)
    assert story(row)["consumer ledger"] == "dead"
    assert "outbox-state outbox-dead" in operator().get(LIST).text
    queue = plant.dead_letter_queue
    move_queue(dead_letter_queues()[queue])
    assert story(row)[f"queue {queue}"] == "dead"
    letter = operator().get(f"{LIST}dead-letters/?queue={queue}&id={row.message_id}")
    assert LOCATION in letter.content.decode()
    DeadLetterTable("default").change(queue, Selection(), Decision.REQUEUE)
    assert story(row)["consumer ledger"] == "requeued"
    assert "outbox-state outbox-dead" not in operator().get(LIST).text


@pytest.mark.thorough
def test_a_dead_letter_on_kafka_is_not_shown_as_only_published(kafka, settings):
    group = Group(kafka)
    settings.OUTBOX = group.outbox
    declare(max_attempts=1)
    [row] = send(1)
    Relay().drain()
    receiver_for(queues=[group.queue]).run(max_messages=1)
    assert story(row) == {"consumer ledger": "dead"}


def test_a_celery_task_is_found_although_it_is_not_in_the_registry():
    app, seen = Celery("project", broker="memory://", set_as_current=False), []
    row, message = published()

    @app.task(base=ConsumerTask, name="book", max_attempts=2, shared=False)
    def book(message):
        seen.extend(StoredFailure.objects.values_list("outcome", flat=True))
        fail(message)

    argument, headers = event(message)
    book.apply([argument], headers=headers)
    assert story(row)["consumer book"] == "dead"
    assert StoredFailure.objects.get().location == LOCATION
    assert seen == ["retrying"]
    StoredFailure.objects.all().delete()
    process_once("book", message, lambda message: None)
    assert story(row) == {"consumer book": "handled"}


def test_a_postponement_keeps_the_exception_of_the_last_failure():
    errors = [PostponeMessage(timedelta(hours=1), "not yet"), KeyError("x")]

    def handle(message):
        raise errors.pop()

    ledger, (row, message) = declare(handler=handle), published()
    for expected in ("retrying", "postponed"):
        deliver(ledger, message)
        assert story(row)["consumer ledger"] == expected
    assert StoredFailure.objects.values_list("exception", "delay").get() == ("KeyError", 3600)


def test_a_message_without_a_consumer_is_shown_as_dead():
    row, message = published()
    dispose_unknown(message, is_ordered=True)
    assert story(row)["consumer "] == "dead"


def test_only_the_failing_message_of_a_batch_is_stored():
    messages = [received(topic="order.placed") for _ in range(4)]
    bad = messages[2].id
    ledger = declare(handler=lambda some: [fail(m) for m in some if m.id == bad], batch=4)
    deliver_batch(ledger, messages)
    assert StoredFailure.objects.values_list("message_id", "location").get() == (bad, LOCATION)


@pytest.mark.parametrize("details", [False, True])
def test_without_a_keyring_the_text_is_stored_only_with_full_errors(
    outbox_settings, settings, details
):
    settings.OUTBOX_ENCRYPTION = {}
    outbox_settings(**deliveries.SETTINGS, SHOW_ERROR_DETAILS=details)
    declare(max_attempts=1)
    declare("search", retry=[3600])
    [row] = send(1)
    consume()
    assert [SECRET in each.last_error for each in Delivery.objects.all()] == [False] * 2
    assert ESCAPED not in page_of(row)
    assert [each.traceback is not None for each in StoredFailure.objects.all()] == [details] * 2
    assert LOCATION in page_of(row)
    assert (ESCAPED in page_of(row, revealed=True)) is details


@pytest.mark.slow
@on_every_database_and_mongodb
def test_failures_are_bounded_rotated_and_pruned(monkeypatch, rings):
    monkeypatch.setattr(failures, "MAX_ROWS", 2)
    monkeypatch.setattr(failures, "TRIM_EVERY", 1)

    def explode(message):
        error = ValueError("\0\ud800\U0001f600" * 10**5)
        error.add_note("x" * 10**6 + "the end")
        raise error

    ledger, messages = declare(handler=explode), [received() for _ in range(4)]
    for message in messages:
        deliver(ledger, message)
    rows = StoredFailure.objects.order_by("pk")
    assert [each.message_id for each in rows.all()] == [each.id for each in messages[2:]]

    rings(default=[entry("b"), entry("a", "retired")])
    with pytest.raises(StillInUse, match="storedfailure"):
        rotation.destroy("default", "a", lambda seconds: None)
    call_command("outbox_reencrypt", "django_outbox.storedfailure", stdout=StringIO())
    rings(default=[entry("b")])
    text = failures.traceback_in(rows.first())
    assert len(text.encode()) <= MAX_TRACEBACK
    assert text.endswith("the end")

    rows.filter(message_id=messages[2].id).update(failed_at=DatabaseNow() - timedelta(days=31))
    assert prune().others["failures"] == 1
    assert rows.get().message_id == messages[3].id


def test_a_traceback_whose_key_is_gone_does_not_break_the_page(rings):
    row, message = published()
    deliver(declare(), message)
    rings(default=[entry("b")])
    assert "outbox-unreadable" in page_of(row, revealed=True)


def test_with_an_unusable_keyring_the_text_is_not_stored(settings, outbox_settings):
    outbox_settings(SHOW_ERROR_DETAILS=True)
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": "a:primary:short"}}
    assert isinstance(deliver(declare(), received()), RetryLater)
    assert StoredFailure.objects.values_list("location", "traceback").get() == (LOCATION, None)


@on_every_database
def test_a_failure_that_cannot_be_stored_breaks_nothing(caplog):
    def without_table(execute, sql, params, many, context):
        return execute(sql.replace("_storedfailure", "_missing"), params, many, context)

    with connection.execute_wrapper(without_table), transaction.atomic():
        assert isinstance(deliver(declare(max_attempts=1), received()), GiveUp)
        assert not OutboxMessage.objects.exists()
    assert "failure_not_stored" in [getattr(each, "event", "") for each in caplog.records]


def test_a_success_does_not_touch_the_table():
    with explained() as statements:
        deliver(declare(handler=lambda message: None), received())
    assert not [each for each in statements if "storedfailure" in each.sql]


@pytest.mark.slow
@on_every_database
def test_causes_and_effects_are_linked_by_a_bounded_search(monkeypatch):
    def links(row):
        return {int(pk) for pk in re.findall(rf'href="{LIST}(\d+)/change/"', page_of(row))}

    cause = make(Status.PUBLISHED)
    own = str(cause.message_id)
    near = make(Status.PUBLISHED, causation_id=own, correlation_id="another")
    for _ in range(3):
        make(Status.PUBLISHED, causation_id=str(uuid4()))
    far = make(Status.PUBLISHED, causation_id=own, correlation_id=own)
    grandchild = make(Status.PUBLISHED, causation_id=str(far.message_id), correlation_id=own)
    waiting = make(Status.PENDING, causation_id=own, correlation_id=own)
    for window in (causation.WINDOW, 2):
        monkeypatch.setattr(causation, "WINDOW", window)
        assert links(cause) - {cause.pk} == {near.pk, far.pk, waiting.pk}
        assert causation.caused_by(cause, OutboxMessage.objects.all()).is_complete is (window > 2)
    assert links(far) - {far.pk} == {cause.pk, grandchild.pk}


@pytest.mark.slow
def test_a_handler_is_the_cause_of_what_it_enqueues(outbox_settings):
    outbox_settings(**deliveries.SETTINGS)
    declare(handler=lambda message: enqueue("invoice.issued", {}))
    consumer("invoice.#", name="books")(lambda message: None)
    [row] = send(1)
    consume()
    assert f"{LIST}{OutboxMessage.objects.get(topic='invoice.issued').pk}/change/" in page_of(row)


@on_mongodb
def test_the_story_is_found_on_mongodb(database, outbox_settings, monkeypatch):
    """The test project cannot log in on MongoDB, so this test does not open the page."""
    outbox_settings(PUBLISHERS=LOCAL, **SLOW)
    monkeypatch.setattr(causation, "WINDOW", 1)
    declare("ledger")
    declare("stock", lambda message: enqueue("invoice.issued", {}))
    with database.atomic():
        sent = enqueue("order.placed", {})
    Relay().drain()
    row = with_state(OutboxMessage.objects.filter(pk=sent.pk)).get()
    found = {each.name: each.state for each in story_of(row, database.alias).receivers}
    assert found == {"default": "retrying", "ledger": "retrying", "stock": "handled"}
    [caused] = causation.caused_by(row, OutboxMessage.objects.all()).messages
    assert causation.cause_of(caused, OutboxMessage.objects.all()) == row
