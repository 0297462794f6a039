"""During a rotation of the index key, MySQL and MariaDB can miss a row that a statement has to wait for."""

import pytest
from django.db import connection, transaction

from django_outbox.encryption import locking_lookups
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry
from tests.support.databases import on_postgresql_and_mysql

STATEMENTS = {
    "update": lambda rows: rows.update(notes="changed"),
    "lock": lambda rows: list(rows.select_for_update()),
}


@on_postgresql_and_mysql
@pytest.mark.parametrize("statement", STATEMENTS.values(), ids=STATEMENTS)
def test_a_statement_that_locks_is_reported_once_and_only_during_a_rotation(
    database, rings, caplog, monkeypatch, statement
):
    def warnings():
        return [each for each in caplog.records if getattr(each, "event", "") == "lookup_may_miss"]

    monkeypatch.setattr(locking_lookups, "_warned", set())
    Customer.objects.create(tax_id="4711", notes="", surname=None)
    rows = Customer.objects.filter(tax_id="4711")
    with transaction.atomic():
        assert statement(rows)
    rings(index=[entry("i2"), entry("i1", "retired")])
    assert rows.count() == 1
    assert warnings() == []

    with transaction.atomic():
        assert statement(rows)
        assert statement(rows)
    assert len(warnings()) == (connection.vendor == "mysql")
    assert "4711" not in caplog.text
