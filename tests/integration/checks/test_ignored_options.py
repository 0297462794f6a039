"""A set-up is refused if it would ignore a consumer's retries, or lose the order of its events."""

import sys

import pytest
from celery import Celery

from django_outbox.brokers.rabbitmq.topology import topology
from django_outbox.conf import DATABASE_PUBLISHER, LOCAL_PUBLISHER, settings_problems
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from tests.support.databases import on_mongodb

pytestmark = pytest.mark.slow

RETRIES = "django_outbox.E224"
ORDER = "django_outbox.E225"
LOCAL = {"BACKEND": LOCAL_PUBLISHER}


def handle(message):
    pass


@pytest.fixture(autouse=True)
def app(monkeypatch):
    """The project's Celery app. The project has only the consumers and tasks of the test."""
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
    app = Celery("shop", broker="amqp://127.0.0.1:1/shop", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    with isolated_registry():
        yield app


@pytest.fixture
def found(settings, run_checks):
    """Set ``OUTBOX``, and return the messages with an id."""

    def found(check_id, **outbox):
        settings.OUTBOX = outbox
        assert not settings_problems()
        assert "TOPOLOGY" not in outbox or topology().queues  # It raises if they are invalid.
        return [each for each in run_checks() if each.id == check_id]

    return found


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"max_attempts": 3}, "has max_attempts,"),
        ({"retry": [1]}, "has retry,"),
        ({"max_attempts": 3, "retry": [1]}, "has max_attempts and retry,"),
    ],
)
def test_retries_behind_the_local_publisher_are_refused(found, outside_tests, options, named):
    consumer("order.*", name="ledger", **options)(handle)
    [error] = found(RETRIES, PUBLISHERS={"default": LOCAL})
    assert f"'ledger' {named}" in error.msg
    assert DATABASE_PUBLISHER in error.hint
    assert found(RETRIES) == []


@pytest.mark.parametrize("options", [{}, {"max_attempts": 1}])
def test_a_consumer_that_asks_for_no_retries_may_be_local(found, outside_tests, options):
    consumer("order.*", name="ledger", **options)(handle)
    assert found(RETRIES, PUBLISHERS={"default": LOCAL}) == []


def test_a_test_run_may_use_the_local_publisher_for_any_consumer(found):
    consumer("order.*", name="ledger", max_attempts=3)(handle)
    assert found(RETRIES, PUBLISHERS={"default": LOCAL}) == []


def test_only_the_consumers_of_the_local_publishers_topics_are_refused(found, outside_tests):
    consumer("order.*", name="ledger", max_attempts=3)(handle)
    consumer("refund.*", name="refunds", max_attempts=3)(handle)
    routes = [("refund.#", {"publisher": "local"}), ("#", {})]
    [error] = found(RETRIES, PUBLISHERS={"local": LOCAL}, ROUTES=routes)
    assert "'refunds'" in error.msg


@on_mongodb
def test_the_hint_on_mongodb_offers_only_the_relays_settings(database, found, outside_tests):
    consumer("order.*", name="ledger", max_attempts=3)(handle)
    [error] = found(RETRIES)
    assert "MAX_ATTEMPTS" in error.hint
    assert DATABASE_PUBLISHER not in error.hint


def queue(**options):
    return {"EXCHANGE": "events", "QUEUES": {"orders": options}}


def test_a_queue_of_functions_is_refused_until_it_has_partitions_or_needs_no_order(found):
    consumer("order.*", name="ledger")(handle)
    [error] = found(ORDER, TOPOLOGY=queue(CONSUMERS=["ledger"]))
    assert "'orders'" in error.msg
    assert "PARTITIONS" in error.hint
    assert "NEEDS_ORDER" in error.hint
    assert found(ORDER, TOPOLOGY=queue(CONSUMERS=["ledger"], PARTITIONS=2)) == []
    assert found(ORDER, TOPOLOGY=queue(CONSUMERS=["ledger"], NEEDS_ORDER=False)) == []


def test_a_queue_that_names_no_consumer_may_belong_to_another_service(found):
    consumer("order.*", name="ledger")(handle)
    assert found(ORDER, TOPOLOGY=queue(BINDINGS=["order.*"])) == []


def test_a_queue_that_celery_reads_keeps_the_order_without_partitions(found, app):
    app.task(handle, base=ConsumerTask, name="book", topics=["order.*"], shared=False)
    consumer("order.*", name="ledger")(print)
    celery = {"APP": f"{__name__}:shop"}
    assert found(ORDER, CELERY=celery, TOPOLOGY=queue(CONSUMERS=["book"])) == []
    assert found(ORDER, CELERY=celery, TOPOLOGY=queue(CONSUMERS=["book", "ledger"]))
    celery["RECEIVE_FROM"] = ["orders"]
    assert found(ORDER, CELERY=celery, TOPOLOGY=queue(CONSUMERS=["book", "ledger"])) == []


def test_needs_order_must_be_true_or_false(outbox_settings, run_checks):
    outbox_settings(TOPOLOGY=queue(BINDINGS=["#"], NEEDS_ORDER="no"))
    [error] = run_checks()
    assert "NEEDS_ORDER" in error.msg
