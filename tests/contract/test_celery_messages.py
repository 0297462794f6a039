"""What a worker does with a Celery message for a consumer task. Its options are in test_options.py."""

import json
from datetime import timedelta

import pytest
from celery import chain, chord
from django.core.management import CommandError
from django.db import OperationalError, transaction

from django_outbox import enqueue
from django_outbox.brokers.celery.events.format import event_text
from django_outbox.causes import Cause
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.encryption.jwe import is_wrapper
from django_outbox.event_types import event_type
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import ImproperlyConfiguredOutbox, RejectMessage
from django_outbox.models import Delivery, OutboxMessage, StoredDeadLetter
from django_outbox.relay.loop import Relay
from django_outbox.tenants import tenant_of
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.deliveries import book, booked, states
from tests.support.receiving import foreign, receive
from tests.support.registries import forget_event_type
from tests.support.stored_calls import run
from tests.support.storing_worker import worker
from tests.support.tenants import HOOK, retire, tenant

__all__ = ["shop", "worker"]

TOPIC = "order.placed"


@pytest.fixture
def ledger(shop):
    return shop.task(topics=())(book)


@pytest.fixture
def describe():
    """Return a function that declares the topic's event type, whose field ``name`` has a mark."""

    def describe(mark):
        properties = {"n": {"type": "integer"}, "name": {"type": "string", mark: True}}
        schema = {"type": "object", "properties": properties}
        event_type(TOPIC)(type("Placed", (), {"schema": schema}))

    yield describe
    forget_event_type(TOPIC, 1)


def argument_of(event):
    return json.loads(event_text(event))


def test_the_payload_of_a_call_is_stored_under_the_tasks_name(shop, worker, ledger, settings):
    settings.OUTBOX_ENCRYPTION = {}
    task_id = ledger.delay({"n": 1}).id
    [message] = worker.read()
    assert message.acknowledged
    row = OutboxMessage.objects.get()
    assert (str(row.message_id), row.topic, row.payload) == (task_id, "ledger", {"n": 1})
    assert booked() == []
    shop.work()
    assert booked() == [1]


def test_a_redelivered_call_has_no_second_effect(shop, worker, ledger):
    task_id = ledger.delay({"n": 1}).id
    worker.read()
    shop.work()
    ledger.apply_async([{"n": 1}], task_id=task_id)
    [message] = worker.read()
    shop.tick()
    assert message.acknowledged
    assert (booked(), states()) == ([1], [("done", 1)])


def test_a_call_with_a_payload_can_end_in_on_give_up(shop, worker):
    calls = []

    @shop.task(topics=(), on_give_up=lambda message, cause: calls.append((message.payload, cause)))
    def ledger(message):
        raise RejectMessage("no such order")

    ledger.delay({"n": 1})
    worker.read()
    shop.work()
    shop.tick()
    assert calls == [({"n": 1}, Cause.HANDLER_REJECTED)]


def test_a_task_with_topics_takes_a_payload_but_no_event_of_another_topic(shop, worker):
    ledger = shop.task(topics=["refund.*"])(book)
    ledger.delay({"n": 1})
    ledger.delay(argument_of(foreign({"n": 2})))
    worker.read()
    shop.work()
    assert booked() == [1]
    assert states() == [("done", 1), ("pending", 0)]


def test_an_expired_call_is_dropped(worker, ledger, caplog):
    caplog.set_level("INFO")
    ledger.apply_async([{"n": 1}], expires=0.000001)
    [message] = worker.read()
    assert message.acknowledged
    assert "call_dropped" in [getattr(each, "event", "") for each in caplog.records]
    assert not OutboxMessage.objects.exists()
    assert not StoredDeadLetter.objects.exists()


def test_a_call_is_not_acknowledged_unless_it_is_stored(worker, ledger, monkeypatch, caplog):
    def store(*args):
        raise OperationalError

    monkeypatch.setattr(DurableInbox, "store", store)
    ledger.delay({"n": 1})
    [message] = worker.read()
    assert not message.acknowledged
    assert "deliveries_held" in [getattr(each, "event", "") for each in caplog.records]
    assert not StoredDeadLetter.objects.exists()


def test_a_tenant_whose_database_is_down_holds_up_no_other(worker, ledger, settings, monkeypatch):
    def store(inbox, arrivals, store=DurableInbox.store):
        if tenant_of(arrivals[0].message) == "acme":
            raise OperationalError
        return store(inbox, arrivals)

    settings.OUTBOX_TENANTS = HOOK
    monkeypatch.setattr(DurableInbox, "store", store)
    for name in ("acme", "acme", "beta"):
        with tenant(name):
            ledger.delay({"n": 1})
    messages = worker.read()
    worker.read()  # It tries again.
    assert [each.acknowledged for each in messages] == [False, False, True]


def test_a_deleted_tenants_call_does_not_run_in_a_new_one_of_that_name(
    shop, worker, ledger, settings
):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        ledger.delay({"n": 1})
    retire("acme")
    with tenant("acme"):
        task_id = ledger.delay({"n": 2}).id
        ledger.apply_async([{"n": 2}], task_id=task_id)
    worker.read()
    shop.work()
    assert booked() == [2]
    assert not StoredDeadLetter.objects.exists()


# What a stored call cannot do.


@pytest.fixture
def mail(shop):
    @shop.app.task(name="mail", shared=False)
    def mail(*args):
        pass

    return mail


@pytest.mark.parametrize(
    ("option", "call"),
    [
        ("link", lambda first, then: first.apply_async(link=then)),
        ("link_error", lambda first, then: first.apply_async(link_error=then)),
        ("chain", lambda first, then: chain(first, then).delay()),
        ("chord", lambda first, then: chord([first, first.clone()], then).delay()),
    ],
)
def test_a_call_with_a_later_step_is_refused_and_not_sent(shop, ledger, mail, option, call):
    shop.app.conf.result_backend = "cache+memory://"
    with pytest.raises(ImproperlyConfiguredOutbox, match=f"'ledger': {option} is not supported"):
        call(ledger.s({"n": 1}), mail.s())
    assert shop.take() == []


@pytest.mark.parametrize("option", ["link", "link_error", "chain", "chord"])
def test_a_call_that_arrives_with_a_later_step_becomes_a_dead_letter(
    shop, worker, ledger, mail, option
):
    step = [mail.s()] if option == "chain" else mail.s()
    shop.app.send_task("ledger", [{"n": 1}], **{option: step})
    [message] = worker.read()
    assert message.acknowledged
    assert f"{option} is not supported" in StoredDeadLetter.objects.get().reason
    assert not Delivery.objects.exists()


def test_an_eager_call_runs_at_once_with_its_link(shop, ledger):
    shop.app.conf.task_always_eager = True
    outcomes = []

    @shop.app.task(shared=False)
    def note(outcome):
        outcomes.append(outcome)

    assert ledger.apply_async([{"n": 1}], link=note.s()).get() == "handled"
    assert (booked(), outcomes) == ([1], ["handled"])
    assert not OutboxMessage.objects.exists()


def test_the_result_of_a_call_cannot_be_waited_for(ledger):
    with pytest.raises(ImproperlyConfiguredOutbox, match="no result"):
        ledger.delay({"n": 1}).get(timeout=1)


# A message that cannot be stored.


@on_every_database
@pytest.mark.parametrize(("action", "expected"), [("requeue", [1, 2, 3]), ("discard", [1, 3])])
def test_an_unstorable_message_keeps_its_place(
    database, shop, worker, ledger, describe, action, expected
):
    describe(Mark.FORBIDDEN)
    payloads = [{"n": 1}, {"n": 2, "name": "Ada Lovelace"}, {"n": 3}]
    events = [foreign(each, aggregate=7) for each in payloads]
    for event in events:
        ledger.delay(argument_of(event))
    assert [each.acknowledged for each in worker.read()] == [True] * 3
    shop.tick()
    assert booked() == [1]
    letter = StoredDeadLetter.objects.get()
    assert letter.queue == f"celery-on-memory:{shop.queue}.dead"
    assert letter.message_id == events[1].id

    forget_event_type(TOPIC, 1)
    run("outbox_dead_letters", f"--queue={shop.queue}.dead", f"--{action}", "--all", "--reason=x")
    shop.tick()
    assert booked() == expected
    assert not Delivery.objects.dead().exists()


def test_a_requeued_message_that_still_cannot_be_stored_stays_dead(shop, worker, ledger, mail):
    shop.app.send_task("ledger", [{"n": 1}], link=mail.s())
    worker.read()
    with pytest.raises(CommandError, match="link is not supported"):
        run("outbox_dead_letters", f"--queue={shop.queue}.dead", "--requeue", "--all")
    assert StoredDeadLetter.objects.get().status == "dead"
    assert not Delivery.objects.exists()


# An own event that comes back through the project's own queue.


@on_every_database
@pytest.mark.parametrize("retention", [timedelta(days=1), timedelta(0)], ids=["kept", "not kept"])
def test_an_own_event_that_returns_is_stored_once_and_can_be_replayed(
    database, shop, worker, describe, outbox_settings, retention
):
    queue = f"{shop.queue}-events"
    celery = {"APP": PATH, "SEND_TO": {queue: {"order.*": "ledger"}}, "RECEIVE_FROM": [queue]}
    outbox_settings(CELERY=celery, RETENTION={"published": retention})
    describe(Mark.SENSITIVE)
    got = []
    shop.task(topics=())(lambda message: got.append((message.id, message.payload)))
    payload = {"n": 1, "name": "Ada Lovelace"}
    with transaction.atomic():
        sent = enqueue(TOPIC, payload, aggregate=("order", 7))
    Relay().drain()
    assert len(worker.read(queue)) == 1
    row = OutboxMessage.objects.get()
    assert (row.pk == sent.pk) is bool(retention)
    assert is_wrapper(row.payload["name"])
    shop.work()
    assert got == [(sent.message_id, payload)]

    replay = ("outbox_replay", "--consumer=ledger", f"--id={sent.message_id}")
    run(*replay)
    shop.tick()
    assert len(got) == 1
    run(*replay, "--force")
    shop.tick()
    assert got == [(sent.message_id, payload)] * 2
    assert shop.take(queue) == []


@pytest.mark.parametrize("is_pruned", [False, True])
def test_later_events_wait_for_an_own_event_that_was_refused(
    shop, worker, outbox_settings, is_pruned
):
    queue = f"{shop.queue}-events"
    celery = {"APP": PATH, "SEND_TO": {queue: {"order.*": "ledger"}}, "RECEIVE_FROM": [queue]}
    outbox_settings(CELERY=celery)
    shop.task(topics=())(book)
    with transaction.atomic():
        rows = [enqueue(TOPIC, {"n": n}, aggregate=("order", 7)) for n in (1, 2)]
    Relay().drain()
    source = messages_of(OutboxMessage.objects.all())[0].source
    first, second = (
        foreign(row.payload, event_id=row.message_id, aggregate=7, source=source) for row in rows
    )
    DurableInbox("default").keep_place(Arrival(first, queue, "ledger"), first.id)
    receive(second, consumer="ledger")
    shop.tick()
    assert booked() == []
    if is_pruned:
        OutboxMessage.objects.filter(pk=rows[0].pk).delete()
    receive(first, consumer="ledger")
    shop.tick()
    shop.tick()
    assert (sorted(booked()) if is_pruned else booked()) == [1, 2]
