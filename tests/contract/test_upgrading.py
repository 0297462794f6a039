"""``migrate`` does not upgrade the tables while a relay or worker of an earlier release runs."""

from datetime import timedelta
from io import StringIO
from itertools import count

import pytest
from django.apps import apps
from django.apps.registry import Apps
from django.core import mail
from django.core.management.sql import emit_pre_migrate_signal
from django.db.migrations import Migration
from django.db.models import F

import django_outbox
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import ConsumerProcess, RelayProcess
from django_outbox.models.processes import BEAT_RELAY
from django_outbox.operations import upgrading
from django_outbox.operations.upgrading import UpgradeRefused
from tests.support.databases import on_every_database_and_mongodb, on_postgresql

pytestmark = pytest.mark.slow


@pytest.fixture
def meanwhile(database, monkeypatch):
    """Return a function that changes all heartbeats in this way during each of the pauses of migrate."""

    def change(**values):
        def sleep(seconds):
            for model in (RelayProcess, ConsumerProcess):
                model.objects.update(**values)

        monkeypatch.setattr(upgrading, "sleep", sleep)

    change(seen_at=F("seen_at") + timedelta(seconds=1))
    return change


def before_migrating(app="django_outbox", *, backwards=False, state=apps, using="default"):
    """Send the signal with which ``migrate`` announces its plan, and return the output."""
    plan, stdout = [(Migration("0099_next", app), backwards)], StringIO()
    emit_pre_migrate_signal(1, False, using, plan=plan, apps=state, stdout=stdout)
    return stdout.getvalue()


@on_every_database_and_mongodb
def test_running_processes_of_earlier_releases_are_named(meanwhile):
    RelayProcess.objects.create(name="a:1", version="0.10.0")
    ConsumerProcess.objects.create(name="b:2", version="0.9.0+fork")
    ConsumerProcess.objects.create(name="stopped:3", version="0.10.0", stopped_at=DatabaseNow())
    with pytest.raises(UpgradeRefused) as refusal:
        before_migrating()
    assert str(refusal.value).splitlines()[1:-2] == [
        "  relay a:1 (version 0.10.0, database 'default')",
        "  worker b:2 (version 0.9.0+fork, database 'default')",
    ]


@pytest.mark.parametrize(
    "values", [{"seen_at": F("seen_at") - timedelta(minutes=2)}, {"stopped_at": DatabaseNow()}]
)
def test_migrate_waits_for_a_process_that_was_killed_or_is_stopping(meanwhile, values):
    RelayProcess.objects.create(name="a:1", version="0.10.0")
    meanwhile(**values)
    assert "still run: relay a:1" in before_migrating()


def test_a_copy_whose_heartbeats_are_in_the_future_is_migrated(meanwhile, monkeypatch):
    tomorrow = DatabaseNow() + timedelta(days=1)
    RelayProcess.objects.create(name="a:1", version="0.10.0", seen_at=tomorrow)
    meanwhile(stopped_at=None)
    monkeypatch.setattr(upgrading, "monotonic", count(step=20).__next__)
    assert "Waiting" in before_migrating()


@pytest.mark.parametrize("plan", [{"app": "testapp"}, {"backwards": True}, {"state": Apps([])}])
def test_only_an_upgrade_of_existing_tables_is_refused(meanwhile, plan):
    RelayProcess.objects.create(name="a:1", version="0.10.0")
    assert not before_migrating(**plan)


def test_processes_of_this_release_may_run(meanwhile):
    major, minor, *_ = django_outbox.__version__.split(".")
    RelayProcess.objects.create(name="a:1", version=django_outbox.__version__)
    ConsumerProcess.objects.create(name="b:2", version=f"{major}.{minor}.0rc1")
    assert not before_migrating("django_outbox_webhooks")


def test_the_relay_task_counts_unless_its_workers_have_their_own_heartbeats(meanwhile, monkeypatch):
    RelayProcess.objects.create(name=BEAT_RELAY, version="0.10.0")
    with pytest.raises(UpgradeRefused, match=BEAT_RELAY):
        before_migrating()
    monkeypatch.setattr(upgrading, "celery_app_path", lambda: "shop.celery:app")
    assert not before_migrating()


@on_postgresql
def test_the_workers_of_the_main_outbox_protect_other_databases_but_not_test_databases(
    meanwhile, monkeypatch
):
    ConsumerProcess.objects.create(name="b:2", version="0.10.0")
    assert not before_migrating(using="sqlite")
    monkeypatch.delattr(mail, "outbox")
    with pytest.raises(UpgradeRefused, match="b:2"):
        before_migrating(using="sqlite")
