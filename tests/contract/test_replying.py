"""``reply()`` has one effect however often its handler runs, and a correction arrives after the first reply."""

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from threading import Barrier

import pytest
from django.db import NotSupportedError, connection, transaction
from django.db.models import F

from django_outbox import reply
from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.consumers import consumer, process_once
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.event_types import event_type
from django_outbox.exceptions import InvalidPayload, RejectMessage
from django_outbox.messages import PRIORITY_HEADER, Message, priority_in
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage, Reply
from django_outbox.operations.prune import prune
from django_outbox.producer import replying
from django_outbox.tenants import TENANT_HEADER
from tests.support import tenants
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database, on_mongodb, on_postgresql_and_mysql
from tests.support.deliveries import make_due
from tests.support.receiving import STORING, foreign, receive
from tests.support.registries import forget_event_type
from tests.support.stored_calls import run
from tests.support.threads import PATIENCE, Worker

__all__ = ["shop"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
ORDER = foreign(aggregate=7, sequence=3, correlation_id="request-1")


@pytest.fixture
def named():
    """Return an event type with a personal field."""
    fields = {"name": {"type": "string", "x-gdpr-sensitive": True}}

    @event_type("entry.named")
    @dataclass
    class Named:
        name: str
        schema = {"type": "object", "properties": fields}

    yield Named
    forget_event_type("entry.named", 1)


def answer(message, letters):
    """Reply once for each letter, whose case chooses the topic. ``!`` fails for good, and ``?`` once."""
    for letter in letters:
        if letter == "!":
            raise RejectMessage("failed")
        if letter == "?":
            raise ValueError
        reply(message, "entry.booked" if letter.isupper() else "entry.refused", {"n": letter})


def handle(handler, message=ORDER, name="ledger"):
    """Run a handler as a forced replay would."""
    ProcessedMessage.objects.all().delete()
    process_once(name, message, handler)


def handle_each(runs, **options):
    for letters in runs.split():
        handle(lambda message, letters=letters: answer(message, letters), **options)


def stored():
    return list(OutboxMessage.objects.filter(topic__startswith="entry.").order_by("id"))


def sent():
    return "".join(row.payload["n"] for row in stored())


def restore():
    """Go back to before the first reply, and return the ids of the replies that were sent."""
    ids = [row.message_id for row in stored()]
    OutboxMessage.objects.all().delete()
    Reply.objects.all().delete()
    return ids


@on_every_database
def test_a_reply_keeps_the_aggregate_and_the_correlation_but_not_the_sequence():
    handle_each("A")
    [row] = stored()
    assert (row.aggregate_type, row.aggregate_id, row.sequence) == ("order", "7", None)
    assert (row.correlation_id, row.causation_id) == ("request-1", str(ORDER.id))


@on_every_database
def test_a_correction_arrives_even_if_it_returns_to_an_earlier_reply():
    handle_each("A A B B A A B")
    assert sent() == "ABAB"


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ("A b A", "AbA"),
        ("ABC CAB ABC", "ABC"),
        ("XA XB XA", "XABA"),
        ("AX BX AX", "AXBA"),
        ("AB A AB", "AB"),
        ("A AB AB", "AB"),
        ("AA AA", "AA"),
        ("AAB AAB", "AAB"),
        ("A AA A", "AA"),
        ("ABA ABA", "ABA"),
    ],
)
def test_a_run_sends_only_the_replies_that_have_changed(runs, expected):
    handle_each(runs)
    assert sent() == expected


@on_postgresql_and_mysql
def test_a_reply_takes_three_statements_beside_its_event(django_assert_num_queries):
    for_event = 1 if connection.features.can_return_rows_from_bulk_insert else 2
    with transaction.atomic(), django_assert_num_queries(3 + for_event):
        answer(ORDER, "A")


def test_a_clock_that_goes_back_loses_no_correction():
    handle_each("A")
    ahead = F("last_run_at") + timedelta(hours=1)
    Reply.objects.update(first_run_at=ahead, last_run_at=ahead)
    handle_each("B A")
    assert sent() == "ABA"


def test_a_reply_that_was_rolled_back_is_sent_again():
    def handler(message):
        with transaction.atomic():
            answer(message, "A")
            transaction.set_rollback(True)
        answer(message, "A")

    handle(handler)
    assert sent() == "A"


def test_a_reply_after_the_commit_belongs_to_the_handlers_run():
    def handler(message):
        answer(message, "A")
        transaction.on_commit(lambda: answer(message, "B"))

    handle(handler)
    handle(handler)
    assert sent() == "AB"


@on_every_database
@pytest.mark.parametrize(("before", "after"), [("A", "A"), ("A B", "B"), ("AB", "BA")])
def test_after_a_restore_an_equal_reply_has_its_old_id_and_a_correction_a_new_one(before, after):
    handle_each(before)
    known = restore()
    handle_each(f"{after} C")
    assert [row.payload["n"] for row in stored() if row.message_id not in known] == ["C"]


def test_the_derivation_of_the_id_never_changes(outbox_settings):
    outbox_settings(SOURCE="/ledger")
    handle_each("A", message=foreign(event_id="order 7", aggregate=7))
    assert str(stored()[0].message_id) == "90f0f297-295e-40f0-85a0-7543ae525092"


def test_equal_replies_of_other_consumers_messages_and_services_are_other_events(outbox_settings):
    handle_each("A")
    handle_each("A B", name="audit")
    handle_each("A")
    handle_each("A", message=foreign(event_id="1", aggregate=7))
    handle_each("A", message=foreign(event_id="1", aggregate=7, source="/shop"))
    assert sent() == "AABAA"
    known = restore()
    outbox_settings(SOURCE="/other")
    handle_each("A")
    assert stored()[0].message_id not in known


def test_replies_to_a_message_without_an_aggregate_are_ordered():
    message = foreign()
    handle_each("A B", message=message)
    assert {(row.aggregate_type, row.aggregate_id) for row in stored()} == {
        ("message", str(message.id))
    }


@pytest.mark.parametrize("hook", [None, tenants.HOOK, tenants.OWN_TABLES])
def test_a_reply_belongs_to_the_tenant_of_its_message(settings, hook):
    if hook:
        settings.OUTBOX_TENANTS = hook
    for name in ("acme", "beta", "acme"):
        headers = {TENANT_HEADER: name}
        answer(replace(ORDER, headers=headers, aggregate_type=f"order@{name}"), "A")
    assert [row.headers[TENANT_HEADER] for row in stored()] == ["acme", "beta"]
    assert stored()[0].aggregate_type == ("order" if hook == tenants.OWN_TABLES else "order@acme")


@on_every_database
@pytest.mark.parametrize("is_pruned", [False, True])
def test_a_correction_of_a_personal_field_arrives(named, is_pruned):
    results = []
    for name in ("Ada", "Ada", "Eve", "Eve", "Ada"):
        results.append(reply(ORDER, named(name)))
        if is_pruned:
            OutboxMessage.objects.all().delete()
    assert [each is not None for each in results] == [True, False, True, False, True]
    assert len({each.message_id for each in results if each}) == 3


def test_replies_of_one_run_may_differ_only_in_a_personal_field(named):
    for _ in range(2):
        handle(lambda message: [reply(message, named(name)) for name in ("Ada", "Eve")])
    assert len(stored()) == 2


def test_neither_the_id_nor_the_row_can_be_derived_from_a_personal_field(named, settings):
    first = reply(ORDER, named("Ada"))
    digest, fingerprint = Reply.objects.values_list("digest", "fingerprint").get()
    restore()
    assert reply(ORDER, named("Eve")).message_id == first.message_id
    assert Reply.objects.get().digest == digest
    restore()
    settings.SECRET_KEY = "another"
    assert reply(ORDER, named("Ada")).message_id == first.message_id
    assert Reply.objects.get().fingerprint.split(":")[1] not in fingerprint


@pytest.mark.parametrize("has_fallback", [False, True])
@pytest.mark.parametrize(("name", "count"), [("Ada", 1), ("Eve", 2)])
def test_a_new_secret_key_neither_repeats_nor_drops(named, settings, has_fallback, name, count):
    reply(ORDER, named("Ada"))
    if has_fallback:
        settings.SECRET_KEY_FALLBACKS = [settings.SECRET_KEY]
        OutboxMessage.objects.all().delete()
    settings.SECRET_KEY = "another"
    reply(ORDER, named(name))
    assert Reply.objects.count() == count


def test_a_new_keyring_repeats_nothing(named, settings):
    first = reply(ORDER, named("Ada"))
    keyrings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    new = "2027a:primary:M2b6AQL1hPOAUwEinEFb5VcmtjLAVC1njdGgUInyJ3c="
    rotated = f"{new},{keyrings['default'].replace('primary', 'retired')}"
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings | {"default": rotated}}
    assert reply(ORDER, named("Ada")) is None
    restore()
    assert reply(ORDER, named("Ada")).message_id == first.message_id


def test_a_refused_reply_leaves_the_transaction_usable(named):
    with transaction.atomic():
        for payload in ({"name": 7}, {"name": object()}, "Ada"):
            with pytest.raises(InvalidPayload):
                reply(ORDER, "entry.named", payload)
        with pytest.raises(TypeError, match="first argument"):
            reply("entry.booked", {})
        answer(ORDER, "A")
    assert Reply.objects.count() == 1


@on_postgresql_and_mysql
@pytest.mark.parametrize(("names", "count"), [(["Ada", "Ada"], 1), (["Ada", "Eve"], 2)])
def test_two_workers_reply_at_once(named, monkeypatch, names, count):
    both_have_read = Barrier(2, timeout=PATIENCE)
    waiting = [both_have_read.wait] * 2
    enqueue = replying.enqueue

    def enqueue_together(*args, **options):
        if waiting:
            waiting.pop()()
        return enqueue(*args, **options)

    monkeypatch.setattr(replying, "enqueue", enqueue_together)
    for worker in [Worker(reply, ORDER, named(name)) for name in names]:
        worker.result()
    assert len(stored()) == count


@on_mongodb
def test_mongodb_is_refused():
    with pytest.raises(NotSupportedError, match="message_id"):
        answer(ORDER, "A")


# With workers, and an event from another service.


class Ledger:
    """A task or a consumer that gives the replies in ``runs``, and a consumer that receives them."""

    def __init__(self, shop, *, is_task=False, **options):
        self.shop = shop
        self.runs = []
        self.received = ""
        options["on_give_up"] = lambda message, cause: answer(message, "f")
        if is_task:
            shop.task("ledger", **options)(lambda message: self.handle(message))
        else:
            consumer("order.*", name="ledger", **options)(self.handle)
        consumer("entry.*", name="billing", drop_stale=True)(self.receive)
        store_consumers()

    def handle(self, messages):
        letters = self.runs.pop(0)
        for message in [messages] if isinstance(messages, Message) else messages:
            answer(message, letters)

    def receive(self, message):
        self.received += message.payload["n"]

    def work(self, runs):
        self.runs = runs.split()
        for _ in range(len(self.runs) + 1):
            make_due()
            self.shop.tick()
        assert self.runs == []

    def replay(self, runs):
        run("outbox_replay", "--consumer=ledger", "--topic=order.placed", "--force")
        self.work(runs)


@pytest.fixture
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})
    return shop


@on_every_database
@pytest.mark.parametrize("is_task", [False, True])
@pytest.mark.parametrize("options", [{}, {"mode": "seen"}])
def test_retries_replays_and_on_give_up_reach_the_receiver_in_order(storing, is_task, options):
    ledger = Ledger(storing, is_task=is_task, **options)
    receive(ORDER)
    ledger.work("A? A")
    ledger.replay("A")
    assert ledger.received == "A"
    ledger.replay("!")
    assert ledger.received == "Af"
    run("outbox_dead_letters", "--requeue", "--all")
    ledger.work("A")
    assert ledger.received == "AfA"


def test_each_message_of_a_batch_has_its_own_replies(storing):
    ledger = Ledger(storing, batch=10)
    orders = [foreign(aggregate=number) for number in range(2)]
    receive(*orders)
    ledger.work("AB")
    ledger.replay("AB")
    assert [row.causation_id for row in stored()] == [str(each.id) for each in orders for _ in "AB"]


def test_an_operator_replies_to_the_stored_message(storing):
    ledger = Ledger(storing)
    receive(foreign(event_id="order 7", aggregate=7))
    ledger.work("A")
    answer(OutboxMessage.objects.get(topic="order.placed"), "BBCB")
    ledger.replay("A")
    assert ledger.received == "ABCB"
    assert {row.causation_id for row in stored()} == {"order 7"}


def test_an_eager_task_repeats_nothing_when_it_retries(storing):
    runs = ["AB?", "AB"]
    task = storing.task(mode="seen")(lambda message: answer(message, runs.pop(0)))
    args, _, _ = json.loads(to_celery(ORDER, "ledger").body)
    task.apply(args)
    assert (runs, sent()) == ([], "AB")


@on_every_database
def test_replies_are_remembered_while_their_message_is_stored(storing):
    ledger = Ledger(storing)
    receive(ORDER)
    ledger.work("A")
    ledger.replay("B")
    Reply.objects.update(
        **{key: F(key) - timedelta(days=8) for key in ("first_run_at", "last_run_at")}
    )
    OutboxMessage.objects.filter(topic="entry.booked").delete()
    assert prune().others["replies"] == 0
    ledger.replay("B")
    ledger.replay("A")
    assert ledger.received == "ABA"
    Delivery.objects.all().delete()
    OutboxMessage.objects.all().delete()
    assert prune().others["replies"] == 1


@pytest.mark.parametrize(("given", "expected"), [(None, -10), (0, 0), (5, 5)])
def test_a_reply_has_the_priority_of_its_message_unless_it_is_given_one(given, expected):
    message = replace(ORDER, headers={PRIORITY_HEADER: -10})
    sent = reply(message, "entry.booked", {}, priority=given)
    assert priority_in(sent.headers) == expected
    assert reply(message, "entry.booked", {}, priority=50) is None


def test_a_reply_that_a_savepoint_has_rolled_back_has_replaced_nothing():
    def handler(message):
        answer(message, "A")
        with suppress(ValueError), transaction.atomic():
            answer(message, "B?")

    handle(handler)
    handle_each("A")
    assert [each.payload["n"] for each in stored()] == ["A"]
