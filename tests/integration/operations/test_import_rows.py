"""What waits in another outbox is taken over: here the ledger's entries stand for its rows."""

from __future__ import annotations

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import Event
from django_outbox.exceptions import ImportStopped
from django_outbox.models import AuditEntry, OutboxMessage
from django_outbox.operations import import_rows as importing
from django_outbox.operations.import_rows import import_rows
from tests.support.databases import (
    on_every_database,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.threads import PATIENCE, elsewhere
from tests.testapp.models import LedgerEntry


def waiting():
    return LedgerEntry.objects.filter(account="waits")


def event(entry):
    return Event("invoice.issued", {"amount": entry.amount}, aggregate=("invoice", entry.reference))


def add(*amounts, account="waits"):
    for amount in amounts:
        LedgerEntry.objects.create(account=account, reference="A-1", amount=amount)


def amounts():
    return [message.payload["amount"] for message in OutboxMessage.objects.order_by("id")]


@on_every_database
def test_rows_become_events_in_their_order_and_are_gone(database, monkeypatch):
    monkeypatch.setattr(importing, "_BATCH", 2)
    add(1, 2, 3)
    add(4, account="sent")
    seen = []
    assert import_rows(waiting(), event, seen.append) == 3
    assert amounts() == [1, 2, 3]
    assert [entry.amount for entry in LedgerEntry.objects.all()] == [4]
    assert seen == [2, 3]


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        (lambda entry: None, "NoneType"),
        (lambda entry: {}[entry.account], r"KeyError was raised \(test_import_rows.py:\d+\)"),
        (lambda entry: Event("invoice issued", {}), "'invoice issued'"),
    ],
)
def test_a_row_that_makes_no_event_stays_and_is_named(database, monkeypatch, wrong, reason):
    monkeypatch.setattr(importing, "_BATCH", 2)
    add(1, 2, 3, 4)
    bad = LedgerEntry.objects.get(amount=4)
    with pytest.raises(
        ImportStopped, match=rf"^testapp.LedgerEntry {bad.pk} .*{reason}"
    ) as stopped:
        import_rows(waiting(), lambda row: (wrong if row == bad else event)(row), str)
    assert "waits" not in str(stopped.value)
    assert amounts() == [1, 2]
    assert [entry.amount for entry in LedgerEntry.objects.order_by("id")] == [3, 4]


@on_postgresql_and_mysql
def test_rows_that_another_relay_is_sending_are_left_to_it(database, capsys):
    add(1, 2, 3, 4, 5)
    command = ["outbox_import", f"{__name__}.waiting", f"{__name__}.event"]
    with transaction.atomic():
        LedgerEntry.objects.select_for_update().get(amount=2)
        with pytest.raises(CommandError, match=r"\b1 .*locked") as left:
            elsewhere(lambda: call_command(*command)).result(PATIENCE / 2)
    assert left.value.returncode == 3
    assert amounts() == [1, 3, 4, 5]
    call_command(*command)
    assert amounts() == [1, 3, 4, 5, 2]
    assert "Imported 4 rows of testapp.LedgerEntry." in capsys.readouterr().out


class OutboxElsewhere:
    def db_for_write(self, model, **hints):
        return "sqlite" if model is OutboxMessage else None


@on_postgresql
def test_rows_of_another_database_are_refused(database, settings):
    add(1)
    settings.DATABASE_ROUTERS = [f"{__name__}.OutboxElsewhere"]
    with pytest.raises(ImportStopped, match=r"'default'.*'sqlite'"):
        import_rows(waiting(), event, str)


@on_postgresql
def test_a_queryset_that_names_another_database_is_refused(database):
    add(1)
    with pytest.raises(ImportStopped, match=r"'sqlite'.*'default'"):
        import_rows(waiting().using("sqlite"), event, str)
    assert waiting().count() == 1


class ReadsFromReplica:
    def db_for_read(self, model, **hints):
        return "sqlite"


@on_postgresql
def test_rows_that_a_replica_still_has_are_not_reported_as_left(database, settings, capsys):
    add(1)
    with transaction.atomic(using="sqlite"):
        LedgerEntry.objects.using("sqlite").create(account="waits", reference="A-1")
        settings.DATABASE_ROUTERS = [f"{__name__}.ReadsFromReplica"]
        call_command("outbox_import", f"{__name__}.waiting", f"{__name__}.event")
        transaction.set_rollback(True, using="sqlite")
    assert "Imported 1 rows" in capsys.readouterr().out


def test_a_function_that_is_not_there_is_named(database):
    with pytest.raises(CommandError, match=r"'shop\.moving' cannot be imported"):
        call_command("outbox_import", "shop.moving", f"{__name__}.event")


def test_a_dry_run_imports_nothing_and_an_import_is_audited(database, capsys):
    add(1, 2, 3)
    command = ["outbox_import", f"{__name__}.waiting", f"{__name__}.event"]
    call_command(*command, "--dry-run")
    assert "3" in capsys.readouterr().out
    assert (amounts(), waiting().count()) == ([], 3)
    call_command(*command)
    assert AuditEntry.objects.values_list("action", "count").get() == ("messages.import", 3)
