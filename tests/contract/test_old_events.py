"""Pruning and replays repeat no effect of an event that has outlived the retention period of the inbox."""

from __future__ import annotations

import re
from datetime import timedelta
from functools import partial
from io import StringIO
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.core.management import call_command
from django.db.models import F
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import conf
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.exceptions import RejectMessage
from django_outbox.models import (
    Delivery,
    Destination,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    Status,
)
from django_outbox.operations import prune as pruning
from django_outbox.operations.messages.changes import REPLAY, Changed
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.monitoring.retention import unpruned_for
from tests.support.databases import on_every_database, on_every_database_and_mongodb, on_postgresql
from tests.support.deliveries import SETTINGS, book, booked, consume, send, states
from tests.support.stored import stored

pytestmark = pytest.mark.slow

LONG = timedelta(days=20)
WITHOUT_DELIVERIES = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
}


@pytest.fixture(autouse=True)
def own_consumers():
    with isolated_registry():
        yield


def age():
    columns = {
        OutboxMessage: "created_at published_at",
        Delivery: "created_at finished_at",
        Destination: "created_at",
        ProcessedMessage: "processed_at",
    }
    for model, names in columns.items():
        model.objects.update(**{name: F(name) - LONG for name in names.split()})


def replay(*arguments):
    output = StringIO()
    call_command("outbox_replay", "--all", *arguments, stdout=output)
    consume()
    return output.getvalue()


@pytest.fixture
def failed_order(database, settings, request):
    """An old event that "ledger" has handled, and that is a dead letter of "mail", which works now."""
    settings.OUTBOX, is_fixed = SETTINGS, False
    consumer("order.placed", name="ledger")(book)

    @consumer("order.placed", name="mail")
    def mail(message):
        if not is_fixed:
            raise RejectMessage("no template")
        book(message, "mail")

    send(1, message_id=getattr(request, "param", None))
    consume()
    age()
    is_fixed = True


@on_every_database
def test_the_inbox_remembers_an_event_for_as_long_as_it_exists(failed_order):
    pruning.prune()
    assert ProcessedMessage.objects.count() == 1
    assert unpruned_for("default", timezone.now()) is None
    assert REPLAY.apply(OutboxMessage.objects.all()) == Changed(1)
    consume()
    assert (booked(), booked("mail")) == ([1], [1])

    age()
    assert pruning.prune(dry_run=True).processed == pruning.prune().processed == 2


@on_every_database
def test_a_forgotten_event_goes_only_to_consumers_that_failed_or_are_new(failed_order):
    pruning.prune()
    ProcessedMessage.objects.all().delete()
    consumer("order.placed", name="report")(lambda message: book(message, "report"))
    consume()

    assert "Would skip 1 message" in replay("--dry-run")
    assert booked("mail") == []
    assert "Skipped 1 message" in replay()
    assert (booked(), booked("mail"), booked("report")) == ([1], [1], [1])

    assert "Would skip 1 message" in replay("--consumer", "ledger", "--dry-run")
    assert "Skipped 1 message" in replay("--consumer", "ledger")
    assert booked() == [1]
    assert "Skipped" not in replay("--consumer", "ledger", "--force")
    assert booked() == [1, 1]


def test_a_forgotten_event_stays_discarded_for_a_consumer_that_never_tried_it(database, settings):
    settings.OUTBOX = SETTINGS
    for name in ("ledger", "mail"):
        consumer("order.placed", name=name)(partial(book, account=name))
    consume()
    send(1)
    call_command("outbox_relay", "--once", stdout=StringIO())
    call_command(
        "outbox_discard",
        "--consumer",
        "mail",
        "--all",
        "--status",
        "pending",
        "--reason",
        "unwanted",
        stdout=StringIO(),
    )
    consume()
    age()
    ProcessedMessage.objects.all().delete()

    assert "Skipped 1 message" in replay()
    assert states("mail") == [("discarded", 0)]
    assert booked("mail") == []


def test_a_forgotten_event_renews_no_delivery_if_its_route_no_longer_uses_deliveries(
    failed_order, settings
):
    ProcessedMessage.objects.all().delete()
    settings.OUTBOX = WITHOUT_DELIVERIES
    assert REPLAY.apply(OutboxMessage.objects.all()) == Changed(0, forgotten=1)
    assert states("mail") == [("dead", 1)]


@on_every_database
@pytest.mark.parametrize("failed_order", [uuid5(NAMESPACE_URL, "order 1")], indirect=True)
def test_no_effect_of_an_event_with_a_derived_id_is_repeated(failed_order):
    assert "Skipped 1 " in replay("--consumer", "ledger")  # Its inbox row is due to be pruned.
    pruning.prune()
    age()
    pruning.prune()
    assert "Skipped" not in replay("--consumer", "mail")
    replay()
    assert (booked(), booked("mail")) == ([1], [1])


def test_a_forgotten_event_is_not_published_again_without_deliveries(database, settings):
    settings.OUTBOX = WITHOUT_DELIVERIES
    consumer("order.placed", name="ledger")(book)
    forgotten, _ = send(1, 2)
    call_command("outbox_relay", "--once", stdout=StringIO())
    age()
    ProcessedMessage.objects.filter(message_id=forgotten.message_id).delete()
    assert REPLAY.apply(OutboxMessage.objects.all()) == Changed(1, forgotten=1)
    call_command("outbox_relay", "--once", stdout=StringIO())
    assert booked() == [1, 2]


@on_every_database_and_mongodb
@pytest.mark.parametrize("step", [timedelta(0), timedelta(seconds=1)])
def test_short_runs_get_past_the_rows_that_must_stay(database, monkeypatch, step):
    monkeypatch.setattr(pruning, "_walks", {})
    start = (timezone.now() - LONG).replace(microsecond=0)
    needed = [stored(Status.DEAD).message_id for _ in range(10)]
    for number, message_id in enumerate([*needed[:7], uuid4(), *needed[7:], uuid4(), uuid4()]):
        key, moment = {"consumer": "ledger", "message_id": message_id}, start + number * step
        ProcessedMessage.objects.create(**key, processed_at=moment)
        if number > 3:
            ExternalCall.objects.create(**key, state="succeeded", updated_at=moment)

    counted = pruning.prune(dry_run=True, chunk=3)
    assert (counted.processed, counted.external_calls) == (3, 3)
    first = pruning.prune(chunk=3, max_chunks=1)
    assert (first.processed, first.kept, first.is_complete) == (0, 6, False)
    assert any(pruning.prune(chunk=3, max_chunks=1).is_complete for _ in range(8))
    assert set(ProcessedMessage.objects.values_list("message_id", flat=True)) == set(needed)
    assert set(ExternalCall.objects.values_list("message_id", flat=True)) == set(needed[4:])

    OutboxMessage.objects.filter(message_id=needed[0]).delete()
    assert pruning.prune(chunk=3, max_chunks=1).processed == 1


def test_very_many_rows_that_must_stay_are_not_inspected_by_every_run(database, monkeypatch):
    monkeypatch.setattr(pruning, "_walks", {})
    monkeypatch.setattr(pruning, "_MANY_KEPT", 3)
    for _ in range(3):
        ProcessedMessage.objects.create(consumer="a", message_id=stored(Status.DEAD).message_id)
    age()
    assert [pruning.prune(chunk=2, max_chunks=9).kept for _ in range(2)] == [3, 0]
    monkeypatch.setattr(pruning, "monotonic", lambda: 1e12)
    assert pruning.prune(chunk=2, max_chunks=9).kept == 3


def archive(messages):
    pass


@on_postgresql
@pytest.mark.parametrize("keys", [{}, {"ARCHIVE": f"{__name__}.archive"}])
def test_no_query_combines_lists_of_ids(database, failed_order, outbox_settings, keys):
    """PostgreSQL 15 may search the index once for each combination of their values."""
    outbox_settings(**keys)
    with CaptureQueriesContext(database.connection) as queries:
        assert REPLAY.apply(OutboxMessage.objects.all()) == Changed(1)
        consume()
        age()
        pruned = pruning.prune()
    assert (pruned.published, pruned.processed) == (1, 2)
    lists = re.compile(r'message"\."id" (?:IN|= ANY)')
    assert max(len(lists.findall(each["sql"])) for each in queries) == 1


@on_every_database
def test_a_replay_does_not_load_an_event_that_is_published_after_its_check(database, settings):
    settings.OUTBOX = SETTINGS
    send(*range(5))
    rows = OutboxMessage.objects.order_by("id")
    ids = list(rows.values_list("message_id", flat=True))
    published = {"status": Status.PUBLISHED, "published_at": timezone.now()}
    rows.update(**published, size=conf.outbox_settings().batch_bytes // 2)
    rows.filter(message_id=ids[3]).update(status=Status.PENDING, published_at=None)
    parts = in_parts(rows.published())
    assert [each.id for each in next(parts)] == ids[:2]
    rows.update(**published)
    assert [each.id for each in next(parts)] == [ids[2], ids[4]]
