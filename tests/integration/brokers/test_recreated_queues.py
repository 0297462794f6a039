"""A queue that has to be created again has lost its messages, and the status says so."""

from datetime import timedelta
from io import StringIO
from time import monotonic

import pytest
from django.core.management import call_command
from django.db import OperationalError
from django.db.models import F

from django_outbox.celery_workers.events import recreation
from django_outbox.models import KnownQueue, RecreatedQueue
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.backlog import close_monitors
from django_outbox.operations.monitoring.recreated_queues import Sighting, note_sighting
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.brokers.one_queue import ask_for
from tests.support.databases import on_every_database_and_mongodb
from tests.support.threads import wait_until

__all__ = ["ask_for"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def declare(*arguments):
    errors = StringIO()
    call_command("outbox_topology", *arguments, stdout=StringIO(), stderr=errors)
    return errors.getvalue()


def missing():
    try:
        found = diagnose(collect_status())
    finally:
        close_monitors()
    return [each.level for each in found if each.code == "queue_missing"]


def age(**duration):
    KnownQueue.objects.update(first_seen_at=F("first_seen_at") - timedelta(**duration))
    RecreatedQueue.objects.update(recreated_at=F("recreated_at") - timedelta(**duration))


@on_every_database_and_mongodb
def test_the_command_reports_a_deleted_queue_and_so_does_the_status_for_a_day(rabbitmq, ask_for):
    queue = ask_for(rabbitmq)
    assert declare() == ""
    assert missing() == []

    age(minutes=1)
    rabbitmq.channel.queue_delete(queue)
    assert declare("--dry-run") == ""
    assert missing() == ["error"]
    assert f"The queue '{queue}' had existed before" in declare()
    assert declare() == ""
    assert missing() == ["warning"]

    age(days=1)
    assert missing() == []


def test_a_deleted_retry_queue_is_not_reported_as_the_work_queue(rabbitmq, ask_for):
    queue = ask_for(rabbitmq)
    declare()
    age(minutes=1)
    rabbitmq.channel.queue_delete(f"{queue}.retry.1s")
    assert declare() == ""


def test_the_command_asks_to_be_run_again_after_migrate(rabbitmq, ask_for, monkeypatch, caplog):
    ask_for(rabbitmq)
    monkeypatch.setattr(KnownQueue._meta, "db_table", "not_migrated_yet")
    declare()
    monkeypatch.undo()
    assert "Run this command again after migrate" in caplog.text


def test_two_processes_that_create_a_new_queue_together_report_no_loss():
    sighting = Sighting("orders", "orders", was_created=True, began_at=monotonic() - 1)
    assert not note_sighting(sighting, "default")
    assert not note_sighting(sighting, "default")


def test_a_worker_reports_the_loss_once_the_database_is_back(monkeypatch, caplog):
    note_sighting(Sighting("orders", "orders", was_created=False, began_at=monotonic()), "default")
    age(minutes=1)
    outages = [OperationalError(2006, "gone"), OperationalError(2006, "gone")]

    def note(sighting, alias):
        if outages:
            raise outages.pop()
        return note_sighting(sighting, alias)

    monkeypatch.setattr(recreation, "note_sighting", note)
    monkeypatch.setattr(recreation, "_AGAIN", 0.01)
    recreation._store(Sighting("orders", "orders", was_created=True, began_at=monotonic()))
    wait_until(lambda: "was deleted" in caplog.text, "the loss is logged")
    events = [each.event for each in caplog.records if getattr(each, "queue", "") == "orders"]
    assert events == ["queue_not_recorded", "queue_recreated"]
