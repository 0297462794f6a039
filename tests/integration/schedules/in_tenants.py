"""What test_tenant_layouts.py runs inside its projects, which have the tenants "acme" and "beta"."""

from datetime import UTC, datetime

from django.apps import apps
from django.db import connection, connections

from django_outbox.consumers import consumer
from django_outbox.databases import outbox_alias
from django_outbox.foundation.orm.tenancy import detected
from django_outbox.models import OutboxMessage, Schedule, ScheduleTiming
from django_outbox.schedules.status import schedules_seen
from tests.integration.tenants.scenarios import run, take_notes, tenant


def _is_shared():
    with tenant("acme"):
        return detected().is_shared(OutboxMessage)


def _relays(*names):
    for name in () if _is_shared() else names:
        run("outbox_tenant", "--name", name, "outbox_relay", "--once")
    run("outbox_relay", "--once")


def _miss_an_occurrence(*names):
    new_year = datetime(datetime.now(UTC).year, 1, 1, tzinfo=UTC)
    for name in (None, *names):
        with tenant(name):
            ScheduleTiming.objects.update(next_due=new_year.timestamp() - 86400)
            Schedule.objects.update(handled_until=0)


def occurrences():
    consumer("year.ended", name="calendar")(lambda message: None)
    names = ("acme", "beta")
    _relays(*names)
    assert [take_notes(name) for name in names] == [[], []]
    _miss_an_occurrence(*names)
    for _ in range(2):
        _relays(*names)
    assert [take_notes(name) for name in names] == [["yearly"], ["yearly"]]
    [once] = OutboxMessage.objects.filter(topic="year.ended")
    assert "outbox-tenant" not in once.headers
    with tenant("acme"):
        seen = schedules_seen(outbox_alias())
    assert [each.name for each in seen] == ["notes", "once"][: 1 + _is_shared()]
    assert all(each.last_run and each.next_run for each in seen)
    if "acme" in connections:
        return
    client = apps.get_model("customers", "Client")
    client.objects.get(schema_name="beta").delete(force_drop=True)
    client(schema_name="gamma").save(verbosity=0)
    connection.set_schema_to_public()
    _relays("gamma")
    _miss_an_occurrence("acme", "gamma")
    _relays("acme", "gamma")
    # It is the same occurrence as before, so only the new tenant gets it.
    assert [take_notes(name) for name in ("acme", "gamma")] == [[], ["yearly"]]
    assert not Schedule.objects.filter(tenant="beta").exists()
