"""What only shows where the service runs: settings for production, and the outbox at work."""

from __future__ import annotations

import pytest
from django.db import connections, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox import enqueue
from django_outbox.checks.databases import check_autovacuum
from django_outbox.checks.settings import check_source_is_set
from django_outbox.event_types import event_type
from django_outbox.models import OutboxMessage, RelayProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.stats import collect_stats
from tests.support.databases import on_every_database, on_postgresql
from tests.support.registries import forget_event_type
from tests.support.services import session_name

pytestmark = pytest.mark.slow


RUNNING = {"deploy": True, "databases": ["default"]}


@pytest.fixture
def only(run_checks):
    """The messages with one of these ids."""
    return lambda *wanted, **options: [m for m in run_checks(**options) if m.id[14:] in wanted]


def publishing_with(backend):
    return {"PUBLISHERS": {"default": {"BACKEND": f"django_outbox.publishers.{backend}"}}}


@pytest.mark.parametrize(
    "outbox",
    [
        publishing_with("rabbitmq.RabbitMQPublisher"),
        {"CELERY": {"APP": "shop.celery:app", "SEND_TO": {"ledger": ["invoice.*"]}}},
        {"ROUTES": [("#", {"published_by": "debezium"})]},
    ],
)
def test_a_project_that_publishes_to_a_broker_must_set_its_source(settings, outbox):
    settings.OUTBOX = outbox
    (message,) = check_source_is_set()
    assert message.id == "django_outbox.E029"
    assert "'SOURCE': '/tests'" in message.hint
    settings.OUTBOX = {**outbox, "SOURCE": "/tests"}
    assert not list(check_source_is_set())


@pytest.mark.parametrize(
    "outbox",
    [
        {},
        publishing_with("database.DatabasePublisher"),
        {"CELERY": {"APP": "shop.celery:app", "DURABLE": ["#"], "RECEIVE_FROM": ["orders"]}},
    ],
)
def test_a_project_whose_events_stay_at_home_needs_no_source(settings, outbox):
    settings.OUTBOX = outbox
    assert not list(check_source_is_set())


@pytest.mark.parametrize(
    ("backend", "found"),
    [("locmem.LocMemCache", 1), ("dummy.DummyCache", 1), ("redis.RedisCache", 0)],
)
def test_a_memory_that_consumers_do_not_share_is_reported(
    outbox_settings, settings, only, backend, found
):
    settings.CACHES = {"default": {"BACKEND": f"django.core.cache.backends.{backend}"}}
    assert not only("W026", deploy=True)
    outbox_settings(CONSUMERS={"SEEN_IN": "cache"})
    assert len(only("W026", deploy=True)) == found, "django_outbox.W026"


def test_a_queue_of_the_topology_keeps_what_is_rejected_unless_its_arguments_say_otherwise(
    outbox_settings, only
):
    outbox_settings(TOPOLOGY={"QUEUES": {"ledger": {"BINDINGS": ["#"]}}})
    assert not only("W025", deploy=True)
    options = {"BINDINGS": ["#"], "ARGUMENTS": {"x-dead-letter-exchange": ""}}
    outbox_settings(TOPOLOGY={"QUEUES": {"ledger": options}})
    (message,) = only("W025", deploy=True)
    assert message.id == "django_outbox.W025"
    assert "gives the queue 'ledger' no dead-letter exchange" in message.msg


@pytest.fixture
def personal():
    @event_type("customer.moved", index_by="/email")
    class CustomerMoved:
        schema = {
            "type": "object",
            "properties": {"email": {"type": "string", "x-gdpr-sensitive": True}},
            "required": ["email"],
        }

    yield
    forget_event_type("customer.moved", 1)


def test_personal_members_without_the_app_that_seals_them_are_an_error(personal, settings, only):
    assert not only("E008", "E009")
    settings.INSTALLED_APPS = [a for a in settings.INSTALLED_APPS if "encryption" not in a]
    (message,) = only("E008", "E009")
    assert message.id == "django_outbox.E008"
    assert "'customer.moved'" in message.msg


def test_a_keyring_without_the_app_is_an_error(settings, only, monkeypatch):
    monkeypatch.setattr("django_outbox.checks.settings.all_event_types", list)
    settings.INSTALLED_APPS = [a for a in settings.INSTALLED_APPS if "encryption" not in a]
    (message,) = only("E008")
    assert "has a keyring" in message.msg
    settings.OUTBOX_ENCRYPTION = {}
    assert not only("E008")


def test_personal_members_without_a_keyring_are_an_error(personal, settings, only):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {}}
    messages = only("E009")
    assert {message.id for message in messages} == {"django_outbox.E009"}
    assert ["'default'" in messages[0].msg, "'index'" in messages[1].msg] == [True, True]


@on_every_database
def test_only_the_status_reports_that_no_relay_runs(database, run_checks):
    with transaction.atomic():
        enqueue("invoice.issued", {})
    before = run_checks(**RUNNING)
    assert "no_relay" in {each.code for each in diagnose(collect_stats())}
    RelayProcess.objects.create(name="host:1")
    assert run_checks(**RUNNING) == before
    assert "django_outbox.W022" not in {each.id for each in before}


@on_postgresql
@pytest.mark.parametrize(
    ("change", "back"),
    [
        ("RESET (autovacuum_vacuum_scale_factor)", "SET (autovacuum_vacuum_scale_factor = 0.01)"),
        ("SET (autovacuum_enabled = off)", "RESET (autovacuum_enabled)"),
    ],
)
def test_a_table_that_is_rarely_vacuumed_is_reported(database, only, change, back):
    table = f"ALTER TABLE {OutboxMessage._meta.db_table} "
    with connections["default"].cursor() as cursor:
        cursor.execute(table + change)
        try:
            (message,) = only("W022", **RUNNING)
        finally:
            cursor.execute(table + back)
    assert message.id == "django_outbox.W022"
    assert OutboxMessage._meta.db_table in message.msg


@on_postgresql
def test_a_server_that_vacuums_nothing_is_reported(database, only):
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT current_setting('autovacuum')")
        (autovacuum,) = cursor.fetchone()
        assert len(only("W027", **RUNNING)) == (autovacuum == "off")
        try:
            cursor.execute("SET track_counts = off")
            (message,) = only("W027", **RUNNING)
        finally:
            cursor.execute("RESET track_counts")
    assert message.id == "django_outbox.W027"


@on_postgresql
def test_a_user_who_may_not_read_the_tables_can_run_the_checks(database, only):
    connection = connections["default"]
    role = session_name("reads_nothing")
    try:
        with connection.cursor() as cursor:
            cursor.execute(f"CREATE ROLE {role}")
            cursor.execute(f"SET ROLE {role}")
        assert not only("W022", **RUNNING)
    finally:
        with connection.cursor() as cursor:
            cursor.execute("RESET ROLE")
            cursor.execute(f"DROP ROLE {role}")


@on_postgresql
@pytest.mark.parametrize("databases", [None, ["sqlite"]])
def test_nothing_is_asked_of_a_database_that_is_not_named(database, databases):
    with CaptureQueriesContext(connections["default"]) as queries:
        assert not list(check_autovacuum(databases=databases))
    assert not queries
