"""Each option of a consumer, a route and an event type, through every way in.

A test with ``declare`` runs for a task through all of ``WAYS_IN``, and for a function through the two that
name no task and through the relay of a project without settings. A test with ``origin`` alone runs
through those three.

The last test lists the options from the code. A new one needs a test with ``@covers``, or else a system
check that says that it does not apply, and a test with ``@reports``.
"""

import inspect
import json
import os
from dataclasses import dataclass, replace
from datetime import timedelta
from threading import Event

import pytest
from celery import Task
from django.core.checks import run_checks
from django.utils import timezone

from django_outbox.causes import Cause
from django_outbox.conf import SettingsReader, _routes
from django_outbox.consumers import consumer
from django_outbox.contrib.celery import ConsumerMixin
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption import erase
from django_outbox.encryption.exceptions import UnknownKey
from django_outbox.encryption.jwe import exported_jwk, is_wrapper, seal_member, wrap
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.encryption.subjects import ErasedValue
from django_outbox.event_types import event_type, upcasts
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import InvalidPayload, InvalidReceivedPayload, RejectMessage
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST
from tests.integration.erasure.conftest import clinic, clinic_app, patient, rings, subject
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database, on_postgresql
from tests.support.deliveries import book, booked, make_due, states
from tests.support.limits import claim, pass_minutes, publish
from tests.support.origins import WAYS_IN, Received, RelayAlone, arrive
from tests.support.receiving import STORING, foreign
from tests.support.registries import forget_event_type, forget_upcaster
from tests.support.stored_calls import run
from tests.support.threads import PATIENCE

__all__ = ["clinic", "clinic_app", "rings", "shop"]

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
TOPIC = "order.placed"
LOCMEM = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
SENDERS_KEYS = Keyring.of("default", [Key.of("2026a", os.urandom(32))])
covered, reported = set(), set()


def pytest_generate_tests(metafunc):
    by_topic = ["own", "received", "relay alone"]
    if {"origin", "declare"} <= {*metafunc.fixturenames}:
        cases = [(way, "function") for way in by_topic] + [(way, "task") for way in WAYS_IN]
        metafunc.parametrize(("origin", "declare"), cases, indirect=True)
    elif "origin" in metafunc.fixturenames:
        metafunc.parametrize("origin", by_topic, indirect=True)
    elif "declare" in metafunc.fixturenames:
        metafunc.parametrize("declare", ["function", "task"], indirect=True)


def covers(*options):
    """Note that this test shows the effect of these options for each way in that can have them."""

    def note(test):
        arguments = inspect.signature(test).parameters
        assert "origin" in arguments
        assert "declare" in arguments or not any(each.startswith("task ") for each in options)
        covered.update(options)
        return test

    return note


def reports(*options):
    """Note that this test shows a system check or a notice that these options do not apply."""
    reported.update(options)
    return lambda test: test


@pytest.fixture(autouse=True)
def configure(shop, outbox_settings, monkeypatch):
    """Receive from a queue, and return a function that gives the orders a route with options."""
    monkeypatch.setattr(Pace, "rows", 10)  # whatever the speed of the machine
    outbox_settings(CELERY={"APP": PATH, **STORING})
    yield lambda **options: outbox_settings(
        PUBLISHERS={"broker": LOCMEM},
        ROUTES=[("order.#", options), ("#", {})],
    )
    for version in (1, 2):
        forget_event_type(TOPIC, version)
        forget_upcaster(TOPIC, version)


@pytest.fixture
def origin(request, shop, settings):
    if request.param == "relay alone":
        return RelayAlone(shop, settings)
    return WAYS_IN[request.param](shop)


def function(handler, *topics, name="ledger", **options):
    consumer(*topics or ["order.#"], name=name, **options)(handler)


@pytest.fixture
def declare(request, shop):
    """A function that declares a handler with ``@consumer``, or as a Celery task with the same options."""

    def task(handler, *topics, name="ledger", retry=None, **options):
        options |= {"consumer_name": name, "retry_schedule": retry, "topics": topics or ["order.#"]}
        shop.task(f"tasks.{name}", **options)(lambda message: handler(message))

    return task if request.param == "task" else function


def booking(failing=(), error=ValueError):
    """Return a handler that books each message, and then raises if its number is in ``failing``."""

    def handle(argument):
        for message in argument if isinstance(argument, list) else [argument]:
            book(message)
            if message.payload["n"] in failing:
                raise error

    return handle


def send(origin, *numbers, aggregate=None, **options):
    aggregate = aggregate and ("order", aggregate)
    return [origin.send(TOPIC, {"n": n}, aggregate=aggregate, **options) for n in numbers]


# Consumers.


@covers("consumer patterns", "consumer name", "task topics", "task consumer_name")
def test_a_consumer_gets_its_topics_and_is_recorded_under_its_name(origin, shop, declare):
    got = []
    declare(got.append, "order.*", name="ledger")
    declare(book, "refund.*", name="refunds")
    given = {"sequence": 3, "schema_version": 2, "headers": {"region": "north"}}
    given |= {"correlation_id": "request-1", "causation_id": "cause-1"}
    [message_id] = send(origin, 1, aggregate="7", **given)
    shop.tick()
    [message] = got
    assert {name: getattr(message, name) for name in given} == given
    assert (message.id, message.aggregate_type, message.aggregate_id) == (message_id, "order", "7")
    assert ProcessedMessage.objects.get(message_id=message_id).consumer == "ledger"
    assert booked() == []


@on_every_database
@pytest.mark.parametrize("options", [{}, {"mode": "seen"}, {"batch": 2}])
def test_each_delivery_is_handled_once_and_recorded_in_the_inbox(origin, shop, options):
    function(booking(), **options)
    send(origin, 1, 2, 3)
    shop.tick()
    assert states() == [("done", 1)] * 3
    assert ProcessedMessage.objects.filter(consumer="ledger").count() == 3
    store_for().reset(Delivery.objects.using("default"))
    shop.tick()
    assert booked() == [1, 2, 3]
    assert states() == [("done", 1)] * 3


@covers("consumer mode", "task mode")
@pytest.mark.parametrize(("mode", "kept"), [("transactional", []), ("seen", [1])])
def test_the_mode_decides_whether_a_failure_is_rolled_back(origin, shop, declare, mode, kept):
    declare(booking({1}), mode=mode, retry=[HOUR])
    send(origin, 1)
    shop.tick()
    assert booked() == kept


@covers("consumer drop_stale", "task drop_stale")
def test_drop_stale_skips_a_lower_sequence_of_the_same_aggregate(origin, shop, declare):
    declare(book, drop_stale=True)
    for number, aggregate in [(2, "a"), (1, "a"), (3, "a"), (0, "b")]:
        send(origin, number, aggregate=aggregate, sequence=number)
    shop.tick()
    assert sorted(booked()) == [0, 2, 3]
    assert states() == [("done", 1)] * 4


@covers("consumer retry", "consumer max_attempts", "task retry_schedule", "task max_attempts")
@on_every_database
def test_a_failing_consumer_retries_until_its_delivery_is_dead_without_delaying_another(
    origin, shop, declare
):
    declare(booking({1}), retry=[HOUR], max_attempts=3)
    declare(lambda message: book(message, "mail"), name="mail")
    send(origin, 1, 2, aggregate="a")
    shop.tick()
    assert (booked(), booked("mail")) == ([], [1, 2])
    assert states() == [("pending", 1), ("blocked", 0)]
    first = Delivery.objects.get(status="pending")
    assert first.last_error == "ValueError"
    assert first.available_at > timezone.now() + HOUR * 0.9
    assert Delivery.objects.get(status="blocked").started_at is None
    for _ in range(2):
        make_due()
        shop.tick()
    assert states() == [("dead", 3), ("blocked", 0)]
    assert booked() == []


@covers(*(f"{of} {it}_on" for of in ("consumer", "task") for it in ("retry", "fail", "outage")))
@pytest.mark.parametrize(
    ("option", "state"),
    [
        ({"retry_on": KeyError}, ("dead", 1)),
        ({"fail_on": ValueError}, ("dead", 1)),
        ({"outage_on": ValueError}, ("pending", 0)),
    ],
)
def test_an_exception_means_what_the_consumer_says(origin, shop, declare, option, state):
    declare(booking({1}), **option)
    send(origin, 1)
    shop.tick()
    assert states() == [state]


@covers("consumer on_give_up", "task on_give_up")
def test_on_give_up_gets_the_dead_message(origin, shop, declare):
    calls = []

    def react(message, cause):
        calls.append((message.id, message.payload, cause))

    declare(booking({1}, RejectMessage("no such order")), on_give_up=react)
    first, _ = send(origin, 1, 2)
    shop.tick()
    shop.tick()
    assert states() == [("dead", 1), ("done", 1)]
    assert calls == [(first, {"n": 1}, Cause.HANDLER_REJECTED)]


@pytest.mark.parametrize(("action", "expected"), [("requeue", [1, 2, 3]), ("discard", [2, 3])])
def test_a_dead_letter_blocks_its_aggregate_until_an_operator_decides(
    origin, shop, declare, action, expected
):
    failing = {1}
    declare(booking(failing, RejectMessage("no such order")))
    dead, *_ = send(origin, 1, 2, 3, aggregate="a")
    send(origin, 11, aggregate="b")
    shop.tick()
    assert states() == [("dead", 1), ("blocked", 0), ("blocked", 0), ("done", 1)]
    assert str(dead) in run("outbox_dead_letters", "--queue", "consumer:ledger")
    failing.clear()
    run(f"outbox_{action}", "--id", dead, "--reason", "fixed")
    shop.tick()
    assert booked() == [11, *expected]


def test_a_paused_consumer_gets_its_events_in_order_once_it_is_resumed(
    origin, shop, declare, monkeypatch
):
    monkeypatch.setattr("django_outbox.models.paused.INTERVAL", 0)
    declare(book)
    declare(lambda message: book(message, "mail"), name="mail")
    store_consumers()
    run("outbox_pause", "--consumer", "ledger", "--reason", "a bug")
    send(origin, 1, 2, aggregate="a")
    shop.tick()
    assert (booked(), booked("mail")) == ([], [1, 2])
    run("outbox_resume", "--consumer", "ledger")
    shop.tick()
    assert booked() == [1, 2]


@covers("consumer batch")
@on_every_database
def test_a_batch_takes_the_messages_of_one_aggregate_in_order(origin, shop):
    batches = []
    function(lambda messages: batches.append([each.payload["n"] for each in messages]), batch=3)
    send(origin, 1, 2, 3, 4, aggregate="a")
    shop.tick()
    assert batches == [[1, 2, 3], [4]]


@covers("consumer database", "task database")
@on_postgresql
def test_a_consumer_in_another_database_is_settled_after_its_commit(origin, shop, declare):
    declare(lambda message: None, database="sqlite")
    send(origin, 1)
    shop.tick()
    assert ProcessedMessage.objects.using("sqlite").all().delete()[0] == 1
    assert states() == [("done", 1)]


@covers("consumer timeout")
def test_a_handler_is_interrupted_at_its_time_limit(origin, shop):
    def hang(message):
        book(message)
        for _ in range(int(PATIENCE * 100)):
            Event().wait(0.01)

    function(hang, timeout=0.05, max_attempts=1)
    send(origin, 1)
    shop.tick()
    assert booked() == []
    assert "TimeLimitExceeded" in Delivery.objects.dead().get().last_error


@covers("consumer max_concurrency", "task max_concurrency")
def test_max_concurrency_limits_the_claims(origin, declare):
    declare(book, max_concurrency=1)
    send(origin, 1, 2)
    publish()
    assert len(claim()) == 1
    assert claim() == []


@covers("consumer max_rate", "task max_rate")
def test_max_rate_limits_the_starts(origin, shop, declare):
    declare(book, max_rate="1/m")
    send(origin, 1, 2)
    shop.tick()
    assert booked() == [1]
    pass_minutes(2)
    shop.tick()
    assert booked() == [1, 2]


# Routes.


@covers("route on_dead")
def test_a_route_can_let_later_events_pass_a_dead_letter(origin, shop, declare, configure):
    configure(on_dead="pass")
    declare(booking({1}, RejectMessage("no such order")))
    send(origin, 1, 2, aggregate="a")
    shop.tick()
    assert states() == [("dead", 1), ("done", 1)]


@on_every_database
@pytest.mark.parametrize("options", [{}, {"batch": 10}])
@pytest.mark.parametrize(
    ("on_dead", "error", "expected"),
    [
        ("pass", ValueError, [1]),
        ("pass", RejectMessage("no"), [1, 3]),
        ("block", RejectMessage("no"), [1]),
    ],
)
def test_a_failed_delivery_blocks_only_its_own_aggregate(
    origin, shop, configure, options, on_dead, error, expected
):
    configure(on_dead=on_dead)
    failing = {2}
    function(booking(failing, error), retry=[HOUR], **options)
    send(origin, 1, 2, 3, aggregate="a")
    send(origin, 11, 12, aggregate="b")
    shop.tick()
    assert [n for n in booked() if n < 10] == expected
    assert [n for n in booked() if n > 10] == [11, 12]
    assert not Delivery.objects.exclude(lease_token=None).exists()
    assert states()[2][1] == (3 in expected)
    failing.clear()
    store_for().requeue(Delivery.objects.using("default"))
    make_due()
    shop.tick()
    assert [n for n in booked() if n < 10] == [*expected, *sorted({2, 3} - set(expected))]


def messages_of(check_id):
    found = run_checks(databases=["default"])
    return [each.msg for each in found if each.id == check_id]


@reports("route ordering")
@pytest.mark.parametrize("ordering", ["relaxed", "none"])
def test_only_an_own_event_overtakes_without_ordering(origin, shop, configure, ordering):
    configure(ordering=ordering)
    function(booking({1}), retry=[HOUR])
    assert not messages_of("django_outbox.E371")
    send(origin, 1, 2, aggregate="a")
    shop.tick()
    assert booked() == [2] * (ordering == "none" and not origin.is_received)
    assert ['ordering="none"' in it for it in messages_of("django_outbox.E371")] == [True] * (
        ordering == "none" and origin.is_received
    )


@reports("route publisher", "route published_by")
@pytest.mark.parametrize(
    "options", [{"publisher": ["default", "broker"]}, {"published_by": "debezium"}]
)
def test_a_received_event_is_not_published_and_a_check_says_so(shop, configure, options):
    configure(**options)
    function(book)
    assert not messages_of("django_outbox.E372")
    send(Received(), 1)
    assert Relay().drain().claimed == 0
    shop.tick()
    assert (booked(), locmem.outbox) == ([1], [])
    [warning] = messages_of("django_outbox.E372")
    assert repr(*options) in warning
    OutboxMessage.objects.update(kind=Kind.EVENT)  # The route is for an own event too.
    send(Received(), 2)
    assert not messages_of("django_outbox.E372")


# Event types.


def describe(version=1, *, marks=None, **options):
    properties = {"n": {"type": "integer"}, "uid": {"type": "string"}}
    properties["name"] = {"type": "string", **dict.fromkeys(marks or (), True)}
    schema = {"type": "object", "properties": properties}
    event_type(TOPIC, version=version, **options)(type("Placed", (), {"schema": schema}))


def import_key(settings, keys=SENDERS_KEYS):
    imported = {TOPIC: json.dumps(exported_jwk(keys, TOPIC))}
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "TOPIC_KEYS": imported}


def stored_payloads():
    return json.dumps(list(OutboxMessage.objects.values_list("payload", flat=True)))


@covers("event_type topic", "event_type version")
def test_an_old_version_is_upcast_to_the_consumers_class(origin, shop, declare):
    @event_type(TOPIC, version=2)
    @dataclass
    class Placed:
        number: int

    got = []
    describe()
    upcasts(TOPIC, 1)(lambda old: {"number": old["n"]})
    declare(lambda message: got.append(message.event), Placed)
    send(origin, 7, schema_version=1)
    shop.tick()
    assert got == [Placed(7)]


@covers(f"mark {Mark.SENSITIVE}")
def test_a_personal_field_is_stored_encrypted_and_decrypted_for_the_handler(
    origin, shop, declare, settings
):
    opened = []
    import_key(settings)
    describe(marks=[Mark.SENSITIVE])
    declare(opened.append)
    origin.send(TOPIC, {"name": "Ada Lovelace"})
    shop.tick()
    assert "Lovelace" not in stored_payloads()
    assert [each.payload for each in opened] == [{"name": "Ada Lovelace"}]


@covers("consumer open")
def test_a_consumer_can_decline_the_decryption(origin, shop, settings):
    closed = []
    import_key(settings)
    describe(marks=[Mark.SENSITIVE])
    function(closed.append, open=False)
    origin.send(TOPIC, {"name": "Ada Lovelace"})
    shop.tick()
    assert [is_wrapper(each.payload["name"]) for each in closed] == [True]


@covers(f"mark {Mark.FORBIDDEN}")
def test_a_forbidden_field_reaches_no_handler(origin, shop):
    describe(marks=[Mark.FORBIDDEN])
    function(book)
    with pytest.raises(InvalidReceivedPayload if origin.is_received else InvalidPayload):
        origin.send(TOPIC, {"n": 1, "name": "Ada Lovelace"})
    send(origin, 2)
    shop.tick()
    assert booked() == [2]
    assert "Lovelace" not in stored_payloads()


@covers("event_type subject", "event_type encrypt_with")
@pytest.mark.parametrize("key", ["subject", "topic"])
def test_an_erasure_reaches_a_waiting_event(origin, shop, declare, clinic, settings, key):
    got, ada = [], patient()
    import_key(settings)
    describe(marks=[Mark.SENSITIVE], subject=("patient", "/uid"), encrypt_with=key)
    declare(got.append)
    origin.send(TOPIC, {"uid": str(ada.uid), "name": "Ada"})
    erase(subject(ada))
    shop.tick()
    assert [type(each.payload["name"]) for each in got] == [ErasedValue]


@reports("event_type index_by", "event_type index_normalisers")
def test_the_search_says_that_received_events_are_not_indexed(origin, admin_client):
    describe(index_by="/uid", index_normalisers=["digits"])
    function(book)
    origin.send(TOPIC, {"uid": "7"})
    is_indexed = OutboxMessage.objects.get().index_tag != ""
    assert is_indexed != origin.is_received
    page = admin_client.post(f"{LIST}search/", {"text": "7"}, follow=True)
    assert ("Search in their sender" in page.text) == origin.is_received


@reports("event_type aggregate_id", "event_type sequence")
@pytest.mark.parametrize("option", ["aggregate_id", "sequence"])
def test_a_check_names_the_attribute_that_received_events_lack(option):
    describe(**{option: "/n"})
    function(book)
    send(Received(), 1, aggregate="1", sequence=1)
    assert not messages_of("django_outbox.E368")
    send(Received(), 2)
    [warning] = messages_of("django_outbox.E368")
    assert f"has {option}," in warning
    send(Received(), 3, aggregate="3", sequence=3)
    assert not messages_of("django_outbox.E368")
    send(Received(), None)  # The sender's enqueue() accepts this without the attribute.
    assert not messages_of("django_outbox.E368")


# Keys, which are the exception: a received event is encrypted with its sender's.


def encrypted(source):
    message = foreign(source=source)
    place = {"topic": TOPIC, "message_id": message.id, "pointer": "/note"}
    token = seal_member('"private"', keyring=SENDERS_KEYS, **place)
    return replace(message, body=json.dumps({"note": wrap(token)}))


@pytest.mark.parametrize("source", ["/shop", "/"])
@pytest.mark.parametrize("options", [{}, {"batch": 2}])
def test_an_event_is_decrypted_whatever_its_source_is(
    shop, settings, outbox_settings, source, options
):
    got = []
    outbox_settings(SOURCE="/shop")
    import_key(settings)
    function(got.extend if options else got.append, **options)
    store_consumers()
    arrive(encrypted(source))
    shop.tick()
    assert [each.payload for each in got] == [{"note": "private"}]


def test_a_typed_message_has_the_same_placeholders(shop):
    @event_type(TOPIC)
    @dataclass
    class Placed:
        n: int = 0

    got = []
    function(got.append, Placed)
    store_consumers()
    arrive(encrypted("/billing"))
    shop.tick()
    with pytest.raises(UnknownKey):
        str(got[0].payload["note"])


@pytest.mark.parametrize("cause", ["no key", "not marked", "only another field marked", "copied"])
def test_a_handler_cannot_use_a_field_that_stays_encrypted(
    shop, settings, outbox_settings, declare, cause
):
    got, message = [], encrypted("/shop")
    outbox_settings(SOURCE="/shop")
    if cause != "no key":
        import_key(settings)
    if "marked" in cause:
        describe(marks=[Mark.SENSITIVE] * (cause != "not marked"))
    if cause == "copied":
        message = foreign(body=message.body)
    declare(got.append)
    store_consumers()
    arrive(message)
    shop.tick()
    advice = "outbox_keys export" if cause == "no key" else Mark.SENSITIVE
    with pytest.raises(UnknownKey, match=advice):
        str(got[0].payload["note"])


def test_every_option_is_covered_or_reported_by_a_check(monkeypatch):
    of_routes, read = [], SettingsReader.read

    def note_and_read(reader, key, *others, **options):
        if reader.where == "OUTBOX['ROUTES'][0]":
            of_routes.append(key)
        return read(reader, key, *others, **options)

    monkeypatch.setattr(SettingsReader, "read", note_and_read)
    _routes(SettingsReader({"ROUTES": [("#", {})]}, "OUTBOX", []), None)
    # The attributes that Celery knows too are only declared there.
    of_tasks = set(ConsumerMixin.__annotations__) - {*dir(Task), "name", "request", "run"}
    of_tasks.remove("outbox_call")
    options = {
        "consumer": inspect.signature(consumer).parameters,
        "task": of_tasks,
        "route": of_routes,
        "event_type": inspect.signature(event_type).parameters,
        "mark": Mark,
    }
    in_the_code = {f"{owner} {name}" for owner, names in options.items() for name in names}
    assert in_the_code == covered | reported
