"""Pausing and resuming topics, on every database."""

import random
from collections import defaultdict
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest
from django.db.models import F

from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import PauseRefused
from django_outbox.messages.batches import Released, Retry
from django_outbox.messages.routing import TopicSelection
from django_outbox.models import OutboxMessage, Pause
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages import changes
from django_outbox.operations.monitoring.stats import collect_stats
from django_outbox.operations.pauses import active_pauses, pause, resume
from django_outbox.publishers import locmem
from django_outbox.relay.gate import PauseGate
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from tests.contract.pausing import WHO, drain, project, put
from tests.support.databases import on_every_database_and_mongodb
from tests.support.rows import LIMITS
from tests.support.threads import Worker, elsewhere, wait_until

__all__ = ["project"]

pytestmark = [pytest.mark.slow, on_every_database_and_mongodb]

HOUR = timedelta(hours=1)


def rows(*fields):
    return list(OutboxMessage.objects.order_by("id").values_list(*fields))


def test_a_paused_topic_waits_untouched_and_blocks_only_its_aggregates():
    put("paid a", "invoice.issued a", "shipped a", "shipped b", "invoice.voided", "shipped")
    before = rows("available_at", "attempts", "leased_by", "last_error")
    pause(topic="invoice.*", **WHO)
    assert sorted(drain()) == [0, 3, 5]
    put("shipped a", "shipped b")
    assert drain() == [7]
    paused = OutboxMessage.objects.paused()
    assert set(paused.values_list("attempts", "leased_by", "last_error")) == {(0, "", "")}
    assert paused.count() == 4

    assert resume(topic="invoice.*", by="ada")
    published = drain()
    assert [n for n in published if n != 4] == [1, 2, 6]
    assert 4 in published
    assert rows("available_at")[:6] == [(each[0],) for each in before]
    assert set(rows("attempts")) == {(1,)}
    assert not Pause.objects.exists()


def test_a_relay_that_has_not_seen_a_pause_claims_nothing(database):
    put("invoice.issued a", "shipped a")
    stored = pause(topic="invoice.issued", **WHO)
    assert drain() == []
    put("shipped a")
    assert database.claim(replace(LIMITS, known_pauses=()), "stale") is None
    assert database.claim(replace(LIMITS, known_pauses=(stored.pk - 1,)), "stale") is None
    assert database.claim(replace(LIMITS, known_pauses=(stored.pk,)), "informed") is not None


def test_a_relay_for_other_topics_does_not_overtake_a_paused_message():
    put(*["audit"] * 6, "invoice.issued a", "shipped a", "shipped b")
    pause(topic="invoice.issued", **WHO)
    assert drain(topics=TopicSelection.only(["shipped"])) == [8]


def test_unordered_topics_neither_block_nor_wait():
    put("log.line a", "shipped a", "invoice.issued b", "log.other b")
    pause(topic="log.line", **WHO)
    pause(topic="invoice.issued", **WHO)
    assert sorted(drain()) == [1, 3]


def test_a_message_before_the_paused_one_is_still_retried_or_taken_again(database):
    put("shipped a", "shipped b")
    batch = database.claim(LIMITS, "earlier")
    first, second = (each.row_id for each in batch.claimed)
    put("invoice.issued a", "invoice.issued b")
    pause(topic="invoice.issued", **WHO)
    assert drain() == []
    database.settle(batch.token, {first: Released(), second: Retry(timedelta(0), "failed")})
    assert sorted(drain()) == [0, 1]


def test_a_retrying_message_keeps_its_attempts_and_its_place(database):
    put("invoice.issued a")
    batch = database.claim(LIMITS, "earlier")
    put("shipped a")
    database.settle(batch.token, {batch.claimed[0].row_id: Retry(timedelta(0), "failed")})
    pause(topic="invoice.issued", **WHO)
    assert drain() == []
    assert OutboxMessage.objects.paused().count() == 2
    assert changes.REQUEUE.apply(OutboxMessage.objects.all()).changed == 0
    resume(topic="invoice.issued", by="ada")
    assert drain() == [0, 1]
    assert rows("attempts") == [(2,), (1,)]


def test_overlapping_pauses_end_separately():
    put(*["invoice.issued a"] * 7, "invoice.paid b", "shipped b", "shipped a")
    pause(topic="invoice.#", **WHO)
    pause(topic="invoice.issued", **WHO)
    assert drain() == []
    resume(topic="invoice.#", by="ada")
    assert drain() == [7, 8]
    assert [each.name for each in Pause.objects.all()] == ["invoice.issued"]


def test_discarding_the_paused_message_frees_its_aggregate():
    put("invoice.issued a", "shipped a")
    pause(topic="invoice.issued", **WHO)
    assert drain() == []
    changes.DISCARD.apply(OutboxMessage.objects.filter(topic="invoice.issued"))
    assert drain() == [1]


def test_a_pause_ends_by_itself_and_pausing_again_replaces_it():
    put("invoice.issued a")
    pause(topic="invoice.issued", **WHO)
    assert drain() == []
    pause(topic="invoice.issued", by="ada", reason="one more hour", until=HOUR)
    [only] = active_pauses()
    assert (only.paused_by, only.reason) == ("ada", "one more hour")
    assert abs(only.ends_at - only.paused_at - HOUR) < timedelta(minutes=1)
    assert drain() == []
    Pause.objects.update(ends_at=DatabaseNow())
    assert drain() == [0]
    assert not resume(topic="invoice.issued", by="ada")


def test_a_short_pause_does_not_end_that_of_another_operator():
    put("invoice.issued a")
    pause(topic="invoice.issued", **WHO)
    short = pause(topic="invoice.issued", by="bob", reason="a deployment", until=HOUR)
    assert drain() == []
    Pause.objects.filter(pk=short.pk).update(ends_at=DatabaseNow())
    assert drain() == []
    with pytest.raises(PauseRefused, match="ada") as refusal:
        resume(topic="invoice.issued", by="bob")
    assert refusal.value.code == "other_operator"
    assert resume(topic="invoice.issued", by="bob", paused_by="ada")
    assert drain() == [0]


def test_simultaneous_operators_each_keep_their_own_pause():
    names = ["ada", "bob", "cy"]
    calls = [partial(pause, topic="invoice.issued", by=name, reason="a bug") for name in names]
    for each in [Worker(call) for call in calls]:
        each.result()
    assert resume(topic="invoice.issued", by="bob")
    assert sorted(each.paused_by for each in active_pauses()) == ["ada", "cy"]


def test_paused_messages_are_never_late():
    def report():
        stats = collect_stats()
        counts = {state: each.number for state, each in stats.counts.items() if each.number}
        return counts, {each.code for each in diagnose(stats)} - {"no_relay"}

    put("invoice.issued a", "shipped a")
    OutboxMessage.objects.update(available_at=F("available_at") - HOUR)
    assert report() == ({"ready": 2}, {"too_old"})
    pause(topic="invoice.issued", **WHO)
    assert report() == ({"paused": 2}, {"paused"})
    drain()
    assert report() == ({"paused": 2}, {"paused"})
    put("shipped b")
    OutboxMessage.objects.due().update(available_at=F("available_at") - HOUR)
    assert report() == ({"paused": 2, "ready": 1}, {"paused", "too_old"})


@pytest.mark.thorough
@pytest.mark.deep_on("mongodb")
def test_running_relays_keep_the_order_while_pauses_come_and_go():
    chance = random.Random(24)
    with closing(StopFlag()) as stop:
        relays = [Worker(lambda n=n: Relay(label=str(n)).run(stop)) for n in range(2)]
        try:
            for _ in range(30):
                put(*(f"{chance.choice('xyz')} {chance.randrange(4)}" for _ in range(8)))
                chance.choice([pause, resume])(topic=chance.choice("xy"), **WHO)
                stop.wait(chance.random() / 20)
            for topic in "xy":
                resume(topic=topic, **WHO)
            wait_until(lambda: not OutboxMessage.objects.pending().exists(), "all are published")
        finally:
            stop.set()
            for each in relays:
                each.result()
    numbers = defaultdict(list)
    for each in locmem.outbox:
        numbers[each.aggregate_id].append(each.payload["n"])
    assert all(each == sorted(each) for each in numbers.values())
    assert len(locmem.outbox) == 240
    assert set(rows("attempts")) == {(1,)}


@pytest.mark.parametrize("position", [0, 1, 3])
def test_a_relay_is_idle_while_a_resumed_message_is_locked(database, position):
    if not database.connection.features.has_select_for_update_skip_locked:
        pytest.skip("This database does not lock rows.")
    put("invoice.issued a", *["shipped a"] * 5, "invoice.issued b")
    pause(topic="invoice.issued", **WHO)
    assert drain() == []
    resume(topic="invoice.issued", by="ada")

    def claim_often():
        gate = PauseGate(database)
        for _ in range(20):
            if batch := gate.claim(LIMITS, "relay"):
                database.settle(batch.token, {each.row_id: Released() for each in batch.claimed})
            if not gate.has_more:
                return drain()
        return "never idle"

    with database.atomic():
        OutboxMessage.objects.select_for_update().get(pk=rows("id")[position][0])
        assert sorted(elsewhere(claim_often).result()) == [*range(position), 6]
    assert drain() == list(range(position, 6))
    assert not Pause.objects.exists()
