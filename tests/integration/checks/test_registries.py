from __future__ import annotations

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.event_types import event_type
from django_outbox.exceptions import NoRoute
from tests.support.databases import needs_postgresql
from tests.support.registries import forget_event_type

LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


@pytest.fixture
def consumers():
    with isolated_registry():
        yield


@pytest.fixture
def issued():
    @event_type("parcel.lost")
    class ParcelLost:
        schema = {"type": "object"}

    yield
    forget_event_type("parcel.lost", 1)


def test_two_consumers_under_one_name_are_reported(consumers, run_checks):
    @consumer("a.b", name="ledger")
    def first(message): ...

    @consumer("a.c", name="ledger")
    def second(message): ...

    (message,) = run_checks()
    assert message.id == "django_outbox.E005"
    assert "'ledger'" in message.msg


@pytest.mark.parametrize("routes", [[], [("invoice.*", {})]])
def test_a_topic_without_a_route_is_refused_only_when_it_is_enqueued(
    database, consumers, issued, outbox_settings, ids, routes
):
    consumer("parcel.lost", name="claims")(print)
    outbox_settings(PUBLISHERS=LOCAL, ROUTES=routes)
    assert ids() == []
    with pytest.raises(NoRoute, match=r"parcel\.lost"), transaction.atomic():
        enqueue("parcel.lost", {})


def topology(**queues):
    """Settings of a project that receives from RabbitMQ."""
    backend = "django_outbox.publishers.rabbitmq.RabbitMQPublisher"
    publisher = {"BACKEND": backend, "URL": "amqp://broker", "EXCHANGE": "events"}
    return {"PUBLISHERS": {"default": publisher}, "TOPOLOGY": {"QUEUES": queues}}


def test_a_queue_that_brings_what_no_consumer_takes_is_reported(
    consumers, issued, outbox_settings, run_checks
):
    @consumer("parcel.sent", name="claims")
    def claim(message): ...

    outbox_settings(**topology(claims={"BINDINGS": ["parcel.*"]}))
    (message,) = run_checks()
    assert message.id == "django_outbox.W017"
    assert all(name in message.msg for name in ("'claims'", "'parcel.lost'"))
    assert "CONSUMERS" in message.hint
    outbox_settings(**topology(claims={"CONSUMERS": ["claims"], "PARTITIONS": 2}))
    assert run_checks() == []
    option = {"WITHOUT_CONSUMER": "acknowledge"}
    outbox_settings(**topology(claims={"BINDINGS": ["parcel.*"], **option}))
    assert run_checks() == []


def test_a_queue_that_may_bring_more_than_its_consumers_take_is_reported(
    consumers, outbox_settings, run_checks
):
    """The events are another service's: nobody here knows their topics."""

    @consumer("invoice.issued", name="ledger")
    def book(message): ...

    outbox_settings(**topology(ledger={"BINDINGS": ["invoice.*"]}))
    (message,) = run_checks()
    assert message.id == "django_outbox.W017"
    assert "'invoice.*'" in message.msg
    outbox_settings(**topology(ledger={"BINDINGS": ["invoice.issued"]}))
    assert run_checks() == []


def test_a_queue_without_a_consumer_and_a_consumer_without_a_queue_are_reported(
    consumers, outbox_settings, run_checks
):
    @consumer("parcel.lost", "letter.sent", name="claims")
    def claim(message): ...

    outbox_settings(
        **topology(claims={"BINDINGS": ["parcel.lost"]}, search={"BINDINGS": ["product.#"]})
    )
    unread, unbound = run_checks()
    assert (unread.id, unbound.id) == ("django_outbox.W016", "django_outbox.E021")
    assert all(name in unread.msg for name in ("'search'", "product.#"))
    assert all(name in unbound.msg for name in ("'claims'", "'letter.sent'"))


def test_a_consumer_needs_no_queue_in_settings_for_tests(consumers, outbox_settings, ids):
    consumer("letter.sent", name="claims")(print)
    settings = topology(search={"BINDINGS": ["product.#"]})
    outbox_settings(**settings)
    assert "django_outbox.E021" in ids()
    in_memory = {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    outbox_settings(**settings | {"PUBLISHERS": in_memory})
    assert "django_outbox.E021" not in ids()


@pytest.mark.parametrize(
    ("options", "found"),
    [
        ({"PARTITIONS": 64}, []),
        ({"PARTITIONS": 65}, ["django_outbox.E031"]),
        ({"PARTITIONS": 65, "NEEDS_ORDER": False}, []),
    ],
)
def test_partitions_that_aggregates_may_leave_are_refused(
    consumers, outbox_settings, ids, options, found
):
    @consumer("parcel.sent", name="claims")
    def claim(message): ...

    outbox_settings(**topology(claims={"CONSUMERS": ["claims"], **options}))
    assert ids() == found


@pytest.mark.parametrize(
    ("queue", "expected", "named"),
    [
        ({"PARTITONS": 2}, "django_outbox.E019", "'PARTITONS'"),
        ({"CONSUMERS": "claims"}, "django_outbox.E019", "'CONSUMERS'"),
        (["claims"], "django_outbox.E019", "'QUEUES'"),
        ({"CONSUMERS": ["cliams"]}, "django_outbox.W019", "'cliams'"),
        ({"CONSUMERS": ["django-tasks"]}, "django_outbox.W019", "'django-tasks'"),
    ],
)
def test_an_invalid_topology_is_refused_unless_other_settings_may_have_its_consumer(
    consumers, outbox_settings, run_checks, queue, expected, named
):
    outbox_settings(**topology(claims=queue))
    (message,) = run_checks()
    assert message.id == expected
    assert named in message.msg


@needs_postgresql
def test_a_publisher_that_debezium_does_not_reach_is_reported(outbox_settings, run_checks):
    outbox_settings(PUBLISHERS=LOCAL, ROUTES=[("#", {"published_by": "debezium"})])
    (message,) = run_checks()
    assert message.id == "django_outbox.W032"
    assert "LocalPublisher" in message.msg


def test_debezium_has_one_destination(outbox_settings, run_checks):
    by_debezium = {"published_by": "debezium"}
    routes = [("invoice.*", by_debezium), ("#", {**by_debezium, "publisher": "other"})]
    outbox_settings(PUBLISHERS={**LOCAL, "other": LOCAL["default"]}, ROUTES=routes)
    (message,) = run_checks()
    assert message.id == "django_outbox.E001"
    assert "'default', 'other'" in message.msg
