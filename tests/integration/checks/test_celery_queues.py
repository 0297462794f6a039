"""Adding the queue of consumer tasks to a Celery app, and the checks of the app's queues."""

from __future__ import annotations

import pytest
from celery import Celery, current_app
from kombu import Exchange, Queue

from django_outbox.contrib.celery import add_consumer_queue
from django_outbox.exceptions import ImproperlyConfiguredOutbox

pytestmark = pytest.mark.slow

RABBITMQ, REDIS = "amqp://127.0.0.1:1//", "redis://127.0.0.1:1/0"
CLASSIC = {"QUEUES": {"ledger": {"TYPE": "classic"}}}
QUORUM = {"QUEUES": {"ledger": {}}}
PUBLISHER = {
    "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
    "APP": "celery:current_app",
    "QUEUE": "ledger",
    "TASKS": {"#": "ledger.book"},
}


@pytest.fixture
def new_app():
    before = current_app._get_current_object()

    def make(broker=RABBITMQ, **conf):
        app = Celery("shop", broker=broker)
        given = {f"CELERY_{name.upper()}": value for name, value in conf.items()}
        app.config_from_object(given, namespace="CELERY")
        return app

    yield make
    before.set_current()


@pytest.fixture
def only(run_checks):
    return lambda end, **options: [each for each in run_checks(**options) if each.id.endswith(end)]


def described(app):
    """Return what a worker declares and reads, and where a task without a route is sent."""
    queues = {name: each.as_dict(recurse=True) for name, each in app.amqp.queues.items()}
    return queues, app.amqp.router.route({}, "remind")["queue"].name


@pytest.mark.parametrize(
    ("broker", "topology"), [(RABBITMQ, CLASSIC), (RABBITMQ, QUORUM), (REDIS, {})]
)
@pytest.mark.parametrize(
    "conf",
    [
        {},
        {"task_default_queue": "usual", "task_queue_max_priority": 5},
        {"task_default_exchange_type": "topic", "task_default_routing_key": "task.#"},
        {"task_queues": [Queue("celery"), Queue("mail", Exchange("mail"), "mail")]},
        {"task_queues": {"celery": {}, "mail": {"exchange": "mail"}}},
    ],
)
def test_the_other_queues_stay_as_they_are(new_app, outbox_settings, ids, broker, topology, conf):
    outbox_settings(TOPOLOGY=topology)
    without = described(new_app(broker, **conf))
    app = new_app(broker, **conf)
    add_consumer_queue(app, "ledger")
    assert ids() == []
    queues, default = described(app)
    added = queues.pop("ledger")
    assert (queues, default) == without
    assert added["no_declare"] is (True if broker == RABBITMQ else None)
    assert added["exchange"]["type"] == "direct"
    assert "quorum" not in str(added["queue_arguments"])


def test_a_queue_is_added_before_the_consumers_are_declared(new_app, outbox_settings):
    queues = {**CLASSIC["QUEUES"], "other": {"CONSUMERS": ["not-imported-yet"]}}
    outbox_settings(TOPOLOGY={**CLASSIC, "QUEUES": queues})
    add_consumer_queue(app := new_app(), "ledger")
    assert "ledger" in app.amqp.queues


def test_an_app_that_has_quorum_queues_is_told_the_type(new_app, outbox_settings):
    outbox_settings(TOPOLOGY=QUORUM)
    app = new_app(task_default_queue_type="quorum")
    add_consumer_queue(app, "ledger")
    assert app.conf.task_queues
    assert app.amqp.queues["ledger"].queue_arguments == {"x-queue-type": "quorum"}


@pytest.mark.parametrize("name", ["", ["ledger"], None])
def test_the_queue_needs_a_name(new_app, name):
    with pytest.raises(ImproperlyConfiguredOutbox, match="one queue"):
        add_consumer_queue(new_app(), name)


@pytest.mark.parametrize(
    ("name", "code"), [("ledger", "django_outbox.W184"), ("celery", "django_outbox.W180")]
)
def test_a_queue_that_a_later_setting_drops_is_reported(new_app, outbox_settings, ids, name, code):
    outbox_settings(TOPOLOGY=CLASSIC)
    app = new_app()
    add_consumer_queue(app, "ledger")
    app.conf.task_queues = [each for each in app.conf.task_queues if each.name != name]
    assert ids() == [code]


def test_a_publisher_whose_queue_no_worker_reads_is_reported(new_app, outbox_settings, only):
    outbox_settings(PUBLISHERS={"default": {**PUBLISHER, "TASKS": {"#": "testapp.book"}}})
    app = new_app(REDIS)
    add_consumer_queue(app, "legder")
    (message,) = only("W183")
    assert (message.id, "'ledger'" in message.msg) == ("django_outbox.W183", True)
    add_consumer_queue(app, "ledger")
    assert not only("W183")
