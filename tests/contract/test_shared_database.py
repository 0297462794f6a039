"""An outbox's tables belong to one source, and a project with another one is refused."""

import re
from io import StringIO
from uuid import NAMESPACE_URL, uuid5

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.ownership import TablesOfAnotherProject, owner_of
from django_outbox.consumers.registry import all_consumers, isolated_registry
from django_outbox.deliveries.workers import DeliveryWorkers
from django_outbox.models import AuditEntry, Destination, OutboxMessage, Owner
from django_outbox.operations.deploying import after_migrate, before_migrate
from django_outbox.publishers import locmem
from django_outbox.publishers.base import Publisher
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database_and_mongodb
from tests.support.end_migrate import begin_migrate, end_migrate

pytestmark = pytest.mark.slow
TO_DATABASE = {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}


class Broker(Publisher):
    """It counts as a way to another service, which a publisher of the process does not."""

    publish = locmem.LocMemPublisher.publish


def migrate(using="default"):
    if connection.vendor == "mongodb":  # Django's own receivers need another project there.
        before_migrate(using=using)
        after_migrate(using=using)
    else:
        begin_migrate(using)
        end_migrate(using)


def run(*arguments):
    output = StringIO()
    call_command(*arguments, stdout=output, stderr=output)
    return output.getvalue()


def reply(database, name, *, is_derived=True):
    with database.atomic():
        message_id = uuid5(NAMESPACE_URL, name) if is_derived else None
        enqueue("entry.booked", {"name": name}, message_id=message_id)


def replay(*options):
    return run("outbox_replay", "--topic", "entry.booked", "--since", "1h", *options)


@pytest.fixture
def ledger(database, outbox_settings, outside_tests):
    """The settings of the ledger, in a database that billing has migrated and that has its event."""
    outbox_settings(SOURCE="/billing")
    migrate()
    with database.atomic():
        enqueue("invoice.issued", {})
    outbox_settings(SOURCE="/ledger")


@on_every_database_and_mongodb
def test_migrate_and_the_relay_refuse_until_the_tables_are_adopted(ledger, outbox_settings):
    for start in (migrate, lambda: run("outbox_relay", "--once")):
        with pytest.raises(CommandError, match=r"'/billing'.*'/ledger'.*--adopt-tables"):
            start()
    assert locmem.outbox == []
    run("outbox_consumers", "--adopt-tables")
    migrate()
    run("outbox_relay", "--once")
    assert len(locmem.outbox) == 1
    assert AuditEntry.objects.get().action == "consumers.adopt_tables"
    outbox_settings(SOURCE="/billing")
    with pytest.raises(CommandError, match="'/ledger'"):
        migrate()


@pytest.mark.parametrize(
    "command", ["outbox_consume --once", "outbox_consumers --store", "outbox_webhooks --once"]
)
def test_a_worker_is_refused_and_stores_no_consumer(ledger, outbox_settings, command):
    outbox_settings(PUBLISHERS=TO_DATABASE)
    with isolated_registry():
        consumer("invoice.*", name="book")(print)
        with pytest.raises(CommandError, match="'/billing'"):
            run(*command.split())
    assert not Destination.objects.exists()


def test_loops_that_have_started_during_an_outage_refuse_before_their_first_claim(
    ledger, outbox_settings
):
    with pytest.raises(TablesOfAnotherProject):
        Relay().drain()
    assert OutboxMessage.objects.get().attempts == 0
    outbox_settings(PUBLISHERS=TO_DATABASE)
    with isolated_registry():
        consumer("invoice.*", name="book")(print)
        with pytest.raises(TablesOfAnotherProject):
            DeliveryWorkers("default", all_consumers()).store_consumers()


@on_every_database_and_mongodb
def test_a_replay_skips_the_events_whose_identity_has_changed_with_the_source(
    ledger, database, outbox_settings
):
    def sent():
        locmem.outbox.clear()
        run("outbox_relay", "--once")
        return {each.payload.get("name") for each in locmem.outbox}

    outbox_settings(SOURCE="/billing", PUBLISHERS={"default": {"BACKEND": f"{__name__}.Broker"}})
    reply(database, "derived")
    reply(database, "generated", is_derived=False)
    sent()
    run("outbox_consumers", "--adopt-tables")  # The source is the same.
    replay()
    assert sent() == {"derived", "generated"}
    reply(database, "waiting")

    outbox_settings(SOURCE="/ledger")
    run("outbox_consumers", "--adopt-tables")
    assert sent() == {"waiting"}
    assert re.search("1 message .*former SOURCE.*--include-forgotten", replay())
    assert sent() == {"generated", "waiting"}
    replay("--include-forgotten")
    assert sent() == {"derived", "generated", "waiting"}
    assert "former SOURCE" not in replay()


@pytest.mark.parametrize("options", [(), ("--consumer", "book")])
def test_a_replay_after_a_change_of_the_source_repeats_nothing_in_the_project(
    ledger, database, outbox_settings, options
):
    def work():
        run("outbox_relay", "--once")
        run("outbox_consume", "--once")

    OutboxMessage.objects.all().delete()
    handled = []
    outbox_settings(SOURCE="/billing", PUBLISHERS=TO_DATABASE)
    with isolated_registry():
        consumer("entry.*", name="book")(lambda message: handled.append(message.payload["name"]))
        run("outbox_consumers", "--store")
        reply(database, "handled")
        work()
        reply(database, "waiting")
        run("outbox_relay", "--once")

        outbox_settings(SOURCE="/ledger")
        run("outbox_consumers", "--adopt-tables")
        work()
        assert re.search("1 message .*former SOURCE", replay(*options))
        work()
        assert handled == ["handled", "waiting"]
        replay(*options, "--include-forgotten")
        work()
        assert handled == ["handled", "waiting", "handled"]


def test_a_web_process_with_another_source_can_enqueue(ledger):
    with transaction.atomic():
        assert enqueue("invoice.issued", {})


def test_the_first_relay_takes_tables_without_an_owner(ledger):
    Owner.objects.all().delete()
    run("outbox_relay", "--once")
    assert owner_of("default") == "/ledger"


def test_a_database_that_only_has_the_tables_gets_no_owner(ledger):
    migrate("sqlite")
    assert owner_of("sqlite") is None


def test_a_projects_tests_may_override_the_source(database):
    Owner.objects.create(id=Owner.ID, source="/billing")
    migrate()
    with transaction.atomic():
        enqueue("invoice.issued", {})
    run("outbox_relay", "--once")
    assert len(locmem.outbox) == 1
