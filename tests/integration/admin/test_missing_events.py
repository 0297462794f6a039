"""The report that events are missing: on the dashboard, in the health view, and how it ends."""

import re
from html import unescape
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import call_command

from django_outbox.databases import outbox_alias
from django_outbox.deliveries.gaps import edit_series
from django_outbox.models import AuditEntry
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import QUEUE, STORING
from tests.support.status import health
from tests.support.tenants import OWN_TABLES, tenant

__all__ = ["shop"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def storing(database, shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})


def lose(number, source="/billing", *, is_reported=True):
    def edit(row):
        row.source = source
        row.highest = number
        row.missing = [[1, number]]
        row.is_reported = is_reported

    return edit_series(outbox_alias(), QUEUE, uuid4().hex[:12], edit).name


def alarms():
    found = diagnose(collect_status(with_brokers=False))
    return [each for each in found if each.code == "events_missing"]


def button(client):
    page = client.get(f"{LIST}dashboard/").text
    return [unescape(each) for each in re.findall(r'href="([^"]*missing-events[^"]*)"', page)]


@on_every_database
def test_the_report_names_the_events_once_the_reader_is_sure():
    series = lose(7)
    lose(1, is_reported=False)
    [alarm] = alarms()
    assert alarm.summary == "Events from /billing are missing in the queue 'orders', at least 7."
    assert f"outbox_replay --consumer orders --numbers {series}:1-7 --dry-run" in alarm.advice


def test_the_health_view_fails():
    lose(2)
    assert "events_missing" in health(whole_flow=True)


def test_the_button_needs_the_permission_and_leaves_the_command_in_the_audit_log(browse):
    lose(2, source="/<b>&x=1")
    operator = browse("view", "discard")
    viewer = browse("view")
    [address] = button(operator)
    assert button(viewer) == []
    assert viewer.post(address).status_code == 403
    page = operator.get(address).text
    assert "/&lt;b&gt;&amp;x=1" in page
    assert "/<b>" not in page
    assert len(alarms()) == 1
    operator.post(address, {"total": 2})
    assert alarms() == []
    entry = AuditEntry.objects.get()
    assert entry.count == 2
    assert ":1-2 --dry-run" in entry.selection


def test_the_button_does_not_dismiss_a_loss_that_the_operator_has_not_seen(browse):
    lose(2)
    operator = browse("view", "discard")
    [address] = button(operator)
    lose(1)
    assert "at least 1" in operator.post(address, {"total": 2}).text
    assert len(alarms()) == 2


def test_the_flag_dismisses_every_source_of_its_queue():
    lose(2)
    lose(1, source="/shop")
    output = StringIO()
    call_command("outbox_consumers", "--dismiss-missing", "order", stdout=output)
    assert "Nothing is reported" in output.getvalue()
    assert len(alarms()) == 2
    call_command("outbox_consumers", "--dismiss-missing", QUEUE, stdout=output)
    assert output.getvalue().count("outbox_replay --consumer orders") == 2
    assert alarms() == []


def test_the_dismissal_names_a_tenant_that_has_its_own_outbox(settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    with tenant("acme"):
        lose(2)
        [alarm] = alarms()
    command = alarm.advice.rpartition("manage.py ")[2]
    assert command == "outbox_tenant --name acme outbox_consumers --dismiss-missing orders"
    call_command(*command.split())
    with tenant("acme"):
        assert alarms() == []
