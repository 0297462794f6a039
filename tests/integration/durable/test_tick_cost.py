"""A tick reads the same amount whatever the size of the backlog, and still finds the work at its end."""

from contextlib import nullcontext
from functools import partial

import pytest
from django.db import connection

from django_outbox.brokers.celery import compat
from django_outbox.celery_workers import keeper
from django_outbox.consumers.inbox import inbox_row
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import read_clock
from django_outbox.deliveries import gate
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.envelopes import ENVELOPE
from django_outbox.models import Delivery, OutboxMessage
from tests.support.bulk_rows import fill
from tests.support.costs import analyze, cost_of, execute
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import book
from tests.support.durable_steps import ORDERED, in_seconds, sent
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running

pytestmark = pytest.mark.slow

TICK = 5
SMALL, LARGE = 1100, 5000


def copy_last_call(number):
    last = OutboxMessage.objects.latest("id")
    fill(
        number,
        topic=f"'{last.topic}'",
        kind="'durable_task'",
        status="'published'",
        published_at="CURRENT_TIMESTAMP",
        payload="'{}'",
    )
    columns = [
        "destination_id",
        "topic",
        "queue",
        "niceness",
        "limited_task",
        "is_paused",
        "status",
        "ordering_key",
        "available_at",
        "offered_at",
    ]
    execute(
        f"INSERT INTO django_outbox_delivery (message_id, {', '.join(columns)})"
        f" SELECT m.message_id, {', '.join(f'd.{each}' for each in columns)}"
        " FROM django_outbox_outboxmessage AS m, django_outbox_delivery AS d WHERE m.id > %s AND d.id = %s",
        last.id,
        Delivery.objects.latest("id").id,
    )


@on_every_database
@pytest.mark.parametrize("backlog", ["offered", "limited", "ordered", "later", "paused"])
def test_a_larger_backlog_costs_no_more(durable, worker, monkeypatch, backlog):
    def tick():
        worker.search()
        worker.run_jobs(within=TICK)

    # The counters belong to the test's connection.
    monkeypatch.setattr(keeper, "shared_connection", lambda *args, **kwargs: nullcontext())
    monkeypatch.setattr(gate, "_SEARCH_INTERVAL", 0)
    monkeypatch.setattr("django_outbox.models.paused.INTERVAL", 0)
    monkeypatch.setattr(compat, "queue_length", lambda *args: LARGE)
    task = durable.task("shop.pay", **{"max_rate": "1/h"} if backlog == "limited" else {})(book)
    for amount in range(3):
        task.apply_async([amount], headers=ORDERED if backlog == "ordered" else {})
    tick()
    Delivery.objects.update(available_at=in_seconds(600 if backlog == "later" else -60))
    Delivery.objects.exclude(offered_at=None).update(offered_at=in_seconds(-60))
    if backlog in ("limited", "paused"):
        Delivery.objects.update(offered_at=None)
    if backlog == "paused":
        run("outbox_pause", "--topic", "durable-task.shop.pay", "--reason", "maintenance")
    tick()
    analyze()
    copy_last_call(SMALL)
    small = cost_of(tick)
    copy_last_call(LARGE - SMALL)
    with_stale_statistics = cost_of(tick)
    analyze()
    assert 0 < max(with_stale_statistics, cost_of(tick)) < small * 1.2 + 20


@on_postgresql
def test_a_call_costs_no_more_if_its_statements_were_planned_for_empty_tables(database):
    def start_and_finish(messages):
        for each in messages:
            call, _ = store.claim_call(each.message_id, "mail", 0, lease, starts=True)
            assert store.finish_and_record(call, "celery-tasks", inbox_row(call.message))

    store, lease = store_for(), Lease.new(HOUR, "test")
    connection.close()
    first = in_outbox() + delivered()
    analyze()
    small = cost_of(partial(start_and_finish, first))
    delivered()
    copy_last_call(LARGE)
    assert cost_of(partial(start_and_finish, in_outbox() + delivered())) < small + 100


@on_every_database
def test_a_call_without_an_envelope_is_found_behind_a_backlog(durable, worker):
    delivered(queue=durable.shop.queue, offered_at=in_seconds(0))
    copy_last_call(SMALL)
    delivered(queue=durable.shop.queue)
    worker.search()
    assert sent(durable).count(ENVELOPE) == 1


@on_every_database
def test_ended_leases_are_found_at_both_ends_of_a_backlog(database):
    ended = running() | {"lease_expires_at": in_seconds(-1), "available_at": in_seconds(-60)}
    delivered(**ended, offered_at=in_seconds(-60))  # The claim of release 0.6 keeps the offer.
    copy_last_call(SMALL)
    delivered(**ended)
    delivered(**running())
    [lane] = store_for().survey("consumer", ["celery-tasks"]).lanes
    found = store_for().ended_leases(lane, read_clock("default"))
    assert set(found) == {each.id for each in Delivery.objects.not_leased().filter(is_running=True)}


@on_every_database
def test_a_parked_call_whose_pause_is_gone_is_found_behind_a_backlog(durable, worker):
    delivered(queue=durable.shop.queue, offered_at=in_seconds(0))
    delivered(queue=durable.shop.queue, available_at=read_clock("default") - HOUR, is_paused=True)
    worker.search()
    assert sent(durable).count(ENVELOPE) == 1
