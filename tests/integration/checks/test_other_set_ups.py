"""``check --deploy`` names a set-up that we no longer recommend, but only if its replacement works."""

import sys
from io import StringIO

import pytest
from celery import Celery, Task
from django.core.management import call_command

from django_outbox.brokers.celery.events.queues import add_received_queues
from django_outbox.brokers.celery.task import ConsumerTask
from django_outbox.conf import DATABASE_PUBLISHER
from django_outbox.consumers.registry import isolated_registry, register_declared
from django_outbox.contrib.celery import add_consumer_queue
from tests.support.databases import on_mongodb, on_postgresql
from tests.support.stored_deliveries import consumer

pytestmark = pytest.mark.slow

LOCAL = "django_outbox.I001"
OWN_TASKS = "django_outbox.I002"
DIRECT_RECEIVER = "django_outbox.I003"
APP = f"{__name__}:shop"
REDIS = "redis://127.0.0.1:1/0"
RECEIVER = {"APP": APP, "RECEIVE_FROM": ["parcels"]}
ROUND_TRIP = {**RECEIVER, "SEND_TO": {"parcels": {"parcel.*": "ship"}}}
PARTITIONING = """
from django.db import migrations
from django_outbox.databases.partitioning import PartitionOutbox

class Migration(migrations.Migration):
    operations = [PartitionOutbox()]
"""


@pytest.fixture(autouse=True)
def app(monkeypatch):
    """The project's Celery app. The project has only the consumers and tasks of the test."""
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
    app = Celery("shop", broker="amqp://127.0.0.1:1/shop", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    with isolated_registry():
        yield app


@pytest.fixture
def named(settings, ids):
    """Set ``OUTBOX``, and return the ids of the set-ups that ``check --deploy`` names."""

    def named(**outbox):
        settings.OUTBOX = {"SOURCE": "/shop", **outbox}
        add_received_queues()  # The start of a process does this.
        assert not [each for each in ids() if ".I" in each]
        return [each for each in ids(deploy=True) if ".I" in each]

    return named


def add_task(app, base=ConsumerTask):
    def ship(message):
        pass

    app.task(ship, base=base, name="ship", shared=False)


def test_the_local_publisher_is_named_once_it_has_a_consumer(named):
    assert named() == []
    register_declared(consumer("ledger"))
    assert named() == [LOCAL]
    assert named(PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}}) == []
    assert named(CELERY={"APP": APP}) == []


@pytest.mark.parametrize("broker", ["amqp://127.0.0.1:1/shop", REDIS])
def test_own_tasks_behind_the_broker_are_sent_to_the_database_transport(named, app, broker):
    app.conf.broker_url = broker
    add_task(app)
    assert named(CELERY=ROUND_TRIP) == [OWN_TASKS]


def test_the_long_form_is_named_too(named, app):
    add_task(app)
    add_consumer_queue(app, "parcels")
    options = {"APP": APP, "QUEUE": "parcels", "TASKS": {"#": "ship"}}
    backend = "django_outbox.publishers.celery.CeleryPublisher"
    assert named(PUBLISHERS={"default": {"BACKEND": backend, **options}}) == [OWN_TASKS]


def test_a_sender_is_not_named_even_if_it_shares_the_receivers_code(named, app):
    sender = {"APP": APP, "SEND_TO": ROUND_TRIP["SEND_TO"]}
    assert named(CELERY=sender) == []
    add_task(app)
    assert named(CELERY=sender) == []


def test_an_ordinary_task_cannot_move_to_the_database_transport(named, app):
    add_task(app, base=Task)
    assert named(CELERY=ROUND_TRIP) == []


def test_a_direct_receiver_is_named_until_it_has_the_durable_inbox(named):
    assert named(CELERY=RECEIVER) == [DIRECT_RECEIVER]
    assert named(CELERY={**RECEIVER, "DURABLE_INBOX": True}) == []


def test_a_direct_receiver_on_redis_has_no_replacement(named, app):
    app.conf.broker_url = REDIS
    assert named(CELERY=RECEIVER) == []


@on_postgresql
def test_a_partitioned_receiver_has_no_replacement(
    database, named, settings, tmp_path, monkeypatch, django_assert_num_queries
):
    assert named(CELERY=RECEIVER) == [DIRECT_RECEIVER]
    package = tmp_path / "partitioning_migrations"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "0001_partition.py").write_text(PARTITIONING)
    monkeypatch.syspath_prepend(tmp_path)
    settings.MIGRATION_MODULES = {"testapp": package.name}
    with django_assert_num_queries(0):
        assert named(CELERY=RECEIVER) == []


@on_mongodb
def test_mongodb_has_no_replacement(database, named, app):
    register_declared(consumer("ledger"))
    add_task(app)
    assert named() == []
    assert named(CELERY=RECEIVER) == []
    assert named(CELERY=ROUND_TRIP) == []


@pytest.mark.parametrize(
    ("celery", "expected"), [({}, LOCAL), (ROUND_TRIP, OWN_TASKS), (RECEIVER, DIRECT_RECEIVER)]
)
def test_a_deployment_that_fails_at_warnings_still_passes(settings, app, celery, expected):
    settings.OUTBOX = {"SOURCE": "/shop", "CELERY": celery}
    settings.SILENCED_SYSTEM_CHECKS = ["django_outbox.W211"]  # The app has no periodic tasks.
    if celery:
        add_task(app)
        add_received_queues()
    else:
        register_declared(consumer("ledger"))
    output = StringIO()
    call_command("check", "--deploy", "--fail-level=WARNING", "--tag=django_outbox", stderr=output)
    assert expected in output.getvalue()
