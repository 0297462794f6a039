"""Projects with different sources that use the same tables are told of each other."""

from datetime import timedelta
from io import StringIO

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connection
from django.test import RequestFactory

from django_outbox.consumers.activity import Activity
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.consumers.projects import record_after_migrate
from django_outbox.contrib.health.views import HealthView
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import WakeUpCount
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.databases import on_every_database_and_mongodb
from tests.support.end_migrate import end_migrate

pytestmark = pytest.mark.slow


def migrate(using="default"):
    if connection.vendor != "mongodb":  # Django's own receivers need another project there.
        return end_migrate(using)
    output = StringIO()
    record_after_migrate(using=using, apps=apps, stdout=output)
    return output.getvalue()


def start_relay():
    call_command("outbox_relay", "--once", stdout=StringIO())


def start_worker():
    with heartbeat(Activity("database")):
        pass


def warnings():
    return [each.summary for each in diagnose(collect_status()) if each.code == "database_shared"]


@pytest.fixture
def ledger(database, outbox_settings):
    """The settings of the ledger, in a database that billing has migrated."""
    outbox_settings(SOURCE="/billing")
    assert migrate() == ""
    assert warnings() == []
    outbox_settings(SOURCE="/ledger")


@on_every_database_and_mongodb
def test_migrate_and_the_status_name_both_projects(database, ledger):
    for text in (migrate(), *warnings()):
        assert "'/billing'" in text
        assert "'/ledger'" in text
    assert len(warnings()) == 1


@pytest.mark.parametrize("start", [start_relay, start_worker])
def test_a_process_logs_the_other_project_and_records_its_own(
    ledger, outbox_settings, caplog, start
):
    start()
    [logged] = [each for each in caplog.records if getattr(each, "event", "") == "database_shared"]
    assert "'/billing'" in logged.getMessage()
    outbox_settings(SOURCE="/billing")
    [problem] = warnings()
    assert "'/ledger'" in problem


def test_it_never_fails_the_health_view(ledger):
    view = HealthView.as_view(whole_flow=True, require_relay=False)
    assert view(RequestFactory().get("/")).status_code == 200


def test_the_warning_can_be_silenced(ledger, settings, caplog):
    settings.SILENCED_SYSTEM_CHECKS = ["django_outbox.W033"]
    start_relay()
    assert migrate() == ""
    assert warnings() == []
    assert "/billing" not in caplog.text


def test_the_warning_ends_after_a_day(ledger):
    WakeUpCount.objects.update(sent_at=DatabaseNow() - timedelta(hours=25))
    assert warnings() == []


def test_a_database_that_only_has_the_tables_is_left_alone(ledger):
    assert migrate("sqlite") == ""
    assert not WakeUpCount.objects.using("sqlite").filter(job="source /ledger").exists()
