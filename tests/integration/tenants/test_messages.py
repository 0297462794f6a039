"""A message is handled in the tenant that enqueued it, and tenants that share tables stay apart."""

import json
from dataclasses import replace
from datetime import timedelta
from uuid import UUID, uuid1, uuid4

import pytest
from celery import Celery
from django.db import connection, transaction
from django.http import HttpResponse
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import Cancellation, Unique, cancel, enqueue
from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.brokers.kafka.records import from_kafka, headers_of, to_kafka
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import process_batch
from django_outbox.consumers.crashes import AttemptRecord
from django_outbox.consumers.policy import Failed, Failure, Processed
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.exceptions import DuplicateMessageId, InvalidIdentifier
from django_outbox.idempotency.calls import once_outside
from django_outbox.idempotency.http import idempotent_request
from django_outbox.messages.amqp import from_amqp
from django_outbox.models import ExternalCall, OutboxMessage, ProcessedMessage, StoredDeadLetter
from django_outbox.operations.prune import prune
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.local import result_of
from django_outbox.tenants import TENANT_HEADER, UnknownTenant, scoped_id
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.celery_shop import PATH, shop
from tests.support.messages import received
from tests.support.receiving import STORING
from tests.support.tenants import HOOK, active, tenant

__all__ = ["shop"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def with_tenants(database, settings):
    settings.OUTBOX_TENANTS = HOOK
    with isolated_registry():
        yield


def enqueued(name, **options):
    with tenant(name), transaction.atomic():
        return enqueue("invoice.issued", {}, **options)


def of(name, **changes):
    return received(headers={TENANT_HEADER: name}, **changes)


def recording(**options):
    calls = []
    consumer("invoice.*", name="ledger", **options)(lambda got: calls.append((active.get(), got)))
    return calls


def test_each_message_runs_in_its_own_tenant_whoever_drains():
    calls = recording()
    for name in ("acme", None, "beta"):
        enqueued(name)
    with tenant("beta"):
        Outbox().drain()
        assert active.get() == "beta"
    assert [name for name, _ in calls] == ["acme", None, "beta"]


def test_enqueue_is_one_statement_and_the_active_tenant_wins():
    headers = {TENANT_HEADER: "beta", "kept": 1}
    with tenant("acme"), transaction.atomic(), CaptureQueriesContext(connection) as queries:
        row = enqueue("invoice.issued", {}, headers=headers, aggregate=("invoice", 7))
    assert len(queries) == 1
    assert row.headers == {TENANT_HEADER: "acme", "kept": 1}
    assert headers[TENANT_HEADER] == "beta"


def test_a_project_without_tenants_neither_writes_nor_reads_the_header(settings):
    del settings.OUTBOX_TENANTS
    calls = recording()
    assert enqueued("acme").headers == {}
    process_once("ledger", of("nobody"))
    assert [name for name, _ in calls] == [None]


@pytest.mark.parametrize("name", ["nobody", "", None, 7, "acme\x00", "ACME"])
def test_an_unknown_tenant_fails_and_runs_nowhere(name):
    calls = recording()
    with tenant("acme"):
        with pytest.raises(UnknownTenant):
            process_once("ledger", of(name))
        result = result_of(consumer_named("ledger"), of(name))
    assert result.failure is Failure.RAISED
    assert "UnknownTenant" in result.reason
    assert calls == []
    assert not ProcessedMessage.objects.exists()


def test_two_tenants_may_enqueue_the_same_id_once_each():
    calls, same = recording(), uuid4()
    rows = [enqueued(name, message_id=same) for name in ("acme", "beta")]
    with pytest.raises(DuplicateMessageId):
        enqueued("acme", message_id=same)
    Outbox().drain(twice=True)
    assert [got.id for _, got in calls] == [row.message_id for row in rows]


def test_a_test_can_receive_an_event_in_a_tenant(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})
    calls = recording()
    with tenant("acme"):
        Outbox().receive("invoice.issued", {})
    Outbox().drain()
    assert [name for name, _ in calls] == ["acme"]


def test_the_derived_id_never_changes():
    assert scoped_id(UUID(int=1), "acme") == UUID("10815a98-aafe-46cf-baae-4ab10c80201a")


def test_one_tenants_failing_aggregate_does_not_block_anothers():
    for name in ("acme", "acme", "beta"):
        enqueued(name, aggregate=("invoice", 7))
    publisher = ScriptedPublisher(
        lambda m: Outcome.FAILED if m.headers[TENANT_HEADER] == "acme" else Outcome.CONFIRMED
    )
    Outbox().drain(publisher=publisher, allow_failures=True)
    assert [row.headers[TENANT_HEADER] for row in OutboxMessage.objects.published()] == ["beta"]
    assert len(publisher.received) == 2


def test_a_handler_sees_the_aggregate_that_was_enqueued():
    calls = recording()
    enqueued("acme", aggregate=("invoice", 7))
    Outbox().drain()
    assert [(got.aggregate_type, got.aggregate_id) for _, got in calls] == [("invoice", "7")]
    with pytest.raises(InvalidIdentifier):
        enqueued("acme", aggregate=("x" * 100, 7))


@pytest.mark.parametrize(
    ("options", "seen_in"),
    [({"drop_stale": True}, "table"), ({"mode": "seen"}, "table"), ({"mode": "seen"}, "cache")],
)
def test_equal_ids_and_sequences_are_handled_once_for_each_tenant(
    outbox_settings, options, seen_in
):
    outbox_settings(CONSUMERS={"SEEN_IN": seen_in})
    calls = recording(**options)
    same = {"id": uuid4(), "aggregate_type": "invoice", "aggregate_id": "7", "sequence": 1}
    for name in ("acme", "beta", "acme", "beta"):
        process_once("ledger", of(name, **same))
    assert [name for name, _ in calls] == ["acme", "beta"]


def test_a_batch_never_mixes_tenants():
    calls, same = recording(batch=10), uuid4()
    messages = [of("acme", id=same), of("beta", id=same), of("nobody"), received(), of("acme")]
    results = process_batch(consumer_named("ledger"), messages, lambda *_: None)
    assert [(name, len(got)) for name, got in calls] == [("acme", 2), ("beta", 1), (None, 1)]
    assert [isinstance(each, Failed) for each in results] == [False, False, True, False, False]


def test_an_ordered_batch_keeps_its_order_and_stops_at_a_failure():
    calls = recording(batch=10)
    messages = [of(name) for name in ("acme", "beta", "acme", "nobody", "beta")]
    results = process_batch(consumer_named("ledger"), messages, lambda *_: None, in_order=True)
    assert [name for name, _ in calls] == ["acme", "beta", "acme"]
    assert results[:3] == [Processed.HANDLED] * 3
    assert len(results) == 4


def test_a_crash_is_recorded_for_its_own_tenant_only():
    recording()
    same = uuid4()
    acme, beta, nobody = (
        AttemptRecord(of(name, id=same), [consumer_named("ledger")], queue="ledger")
        for name in ("acme", "beta", "nobody")
    )
    with pytest.raises(KeyboardInterrupt), acme.recorded(1):
        raise KeyboardInterrupt
    assert beta.unfinished(5) is None
    assert nobody.unfinished(5) is None
    assert acme.unfinished(5)[0] == 1


def test_a_celery_consumer_task_runs_in_the_tenant():
    app, seen = Celery("project", broker="memory://", set_as_current=False), []

    @app.task(base=ConsumerTask, name="ledger.book", shared=False)
    def book(message):
        seen.append(active.get())

    enqueued("acme")
    (message,) = Outbox().drain(publisher=ScriptedPublisher())
    call = to_celery(message, book.name)
    book.apply(json.loads(call.body)[0], headers=dict(call.headers), throw=True)
    assert seen == ["acme"]


def test_the_tenant_survives_rabbitmq(rabbitmq, rabbitmq_publisher):
    calls, exchange = recording(), rabbitmq.exchange()
    queue = rabbitmq.queue(exchange)
    enqueued("acme")
    Outbox().drain(publisher=rabbitmq_publisher(exchange))
    ((properties, body),) = rabbitmq.take(queue)
    deliver(consumer_named("ledger"), from_amqp(properties, body))
    assert [name for name, _ in calls] == ["acme"]


def test_the_tenant_survives_the_format_of_kafka():
    calls = recording()
    enqueued("acme")
    (record,) = map(to_kafka, Outbox().drain(publisher=ScriptedPublisher()))
    deliver(consumer_named("ledger"), from_kafka(headers_of(record), record.value))
    assert [name for name, _ in calls] == ["acme"]


def test_external_calls_of_equal_message_ids_have_different_keys():
    keys, message = [], received()
    consumer("invoice.*", name="pay", mode="seen")(lambda got: once_outside(got, keys.append))
    for name in ("acme", "beta"):
        process_once("pay", replace(message, headers={TENANT_HEADER: name}))
    assert len(set(keys)) == 2


@pytest.mark.parametrize(("name", "new_id"), [("acme", uuid4), (None, uuid1)])
def test_an_external_call_with_a_hashed_id_stays_while_its_message_can_return(name, new_id):
    consumer("invoice.*", name="pay", mode="seen")(lambda got: once_outside(got, str))
    enqueued(name, message_id=new_id())
    Outbox().drain()
    now, received_id = timezone.now(), ProcessedMessage.objects.get().message_id
    ExternalCall.objects.update(updated_at=now - timedelta(days=8))
    assert prune().external_calls == 0
    OutboxMessage.objects.all().delete()
    letter = StoredDeadLetter.objects.create(message_id=received_id, dead_at=now, changed_at=now)
    assert prune(dry_run=True).external_calls == prune().external_calls == 0
    letter.delete()
    assert prune(dry_run=True).external_calls == prune().external_calls == 1


def test_a_tenant_never_gets_the_stored_response_of_another(rf):
    view = idempotent_request(lambda request: HttpResponse(active.get()))
    for name in ("acme", "beta", "acme"):
        with tenant(name):
            response = view(rf.post("/", headers={"Idempotency-Key": "same"}))
        assert response.content.decode() == name


def test_each_tenant_has_its_own_keys_and_cancels_only_its_own_messages():
    given = uuid4()
    acme, beta = (enqueued(name, key=Unique("k"), message_id=given) for name in ("acme", "beta"))
    assert acme.message_id != beta.message_id
    with tenant("acme"):
        assert cancel(beta) is Cancellation.NOT_FOUND
        assert cancel(given)
        assert cancel(key="k")
    assert OutboxMessage.objects.pending().get() == beta
