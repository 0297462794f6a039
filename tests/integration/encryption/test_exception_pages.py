"""No error, log or exception page shows a key or a value: Django prints the variables of every frame."""

from __future__ import annotations

import base64
import json
import logging
import os
import sys
from html import escape
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings as django_settings
from django.core.management import call_command
from django.core.serializers.base import DeserializationError
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import IntegerField, Value
from django.db.models.functions import Cast
from django.views.debug import ExceptionReporter

from django_outbox.encryption import debug, keyring, parse_keyring
from django_outbox.encryption.debug import MaskingReporterFilter
from django_outbox.encryption.keys.keyrings import Keyring
from django_outbox.encryption.masking import MASK
from tests.encryptionapp.models import Customer, Everything
from tests.support.databases import on_every_database, on_postgresql

pytestmark = pytest.mark.slow


#: A value. It stands up here since pages show the lines around those that raise.
SECRET = "Zyxwvu-Qrstuv"
KEY = os.urandom(32)
SHORT = b"not long enough \xff"
#: How a key can look on a page.
SPELLINGS = [spell for raw in (KEY, SHORT) for spell in (base64.b64encode(raw).decode(), repr(raw))]
GOOD, BAD = SPELLINGS[0], SPELLINGS[2]


class Vault:
    local = False

    def load(self, name: str) -> Keyring:
        answer = f"a:primary:{GOOD}"
        raise RuntimeError("no connection", len(answer))


RINGS: dict[str, Any] = {
    "length": f"a:primary:{GOOD} b:retired:{BAD}",
    "base64": f"a:primary:{GOOD} b:retired:{GOOD}!",
    "form": f"a:primary:{GOOD} {GOOD}",
    "same key": f"a:primary:{GOOD} b:retired:{GOOD}",
    "state": f"a:first:{GOOD}",
    "no primary": f"a:retired:{GOOD}",
    "the wrong way round": f"{GOOD}:primary:a",
    "destroyed": f"a:primary:{GOOD} b:destroyed:{GOOD}",
    "by state": {"primary": {"a": GOOD}, "retired": {"b": BAD}},
    "provider": {"BACKEND": f"{__name__}.Vault"},
}


def page(work: Any) -> str:
    try:
        work()
    except Exception:
        reporter = ExceptionReporter(None, *sys.exc_info())
        return reporter.get_traceback_html() + reporter.get_traceback_text()
    raise AssertionError("it raised nothing")


def keys_in(text: str) -> list[str]:
    return [spelling for spelling in SPELLINGS if spelling in text or escape(spelling) in text]


@pytest.mark.parametrize("wrong", RINGS)
def test_the_debug_page_for_an_invalid_keyring_shows_no_key(
    wrong: str, settings: Any, tmp_path: Path
):
    ring = RINGS[wrong]
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": ring}}
    assert keys_in(page(keyring)) == []
    if isinstance(ring, str):
        # As a provider of somebody else's calls it, too.
        assert keys_in(page(lambda: parse_keyring(RINGS[wrong]))) == []
        file = tmp_path / "keys"
        file.write_text(ring.replace(" ", "\n"))
        provider = "django_outbox.encryption.providers.FileKeys"
        settings.OUTBOX_ENCRYPTION = {
            "KEYRINGS": {"default": {"BACKEND": provider, "PATH": file}},
        }
        assert keys_in(page(keyring)) == []


def test_the_debug_page_for_a_key_that_equals_secret_key_does_not_show_it(settings: Any):
    settings.SECRET_KEY = "0123456789abcdefghijklmnopqrstuv"
    ring = f"a:primary:{base64.b64encode(settings.SECRET_KEY.encode()).decode()}"
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": ring}}
    text = page(keyring)
    assert "SECRET_KEY" in text
    assert django_settings.SECRET_KEY not in text


def raw(condition: str) -> None:
    list(Customer.objects.raw(f"SELECT * FROM encryptionapp_customer WHERE {condition}", [SECRET]))


def extra(condition: str) -> None:
    list(Customer.objects.extra(where=[condition], params=[SECRET]))


def by_cursor(condition: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT 1 FROM encryptionapp_customer WHERE {condition}", [SECRET])


def in_capitals(condition: str) -> None:
    list(Customer.objects.raw(f"SELECT * FROM ENCRYPTIONAPP_CUSTOMER WHERE {condition}", [SECRET]))


def failure(work: Any, *given: Any) -> tuple[DatabaseError, str]:
    """What the work raises, and all that a log has of it."""
    with pytest.raises(DatabaseError) as caught, transaction.atomic():
        work(*given)
    trio = (caught.type, caught.value, caught.tb)
    return caught.value, logging.Formatter().formatException(trio)


@on_every_database
@pytest.mark.parametrize("query", [raw, extra, by_cursor])
def test_a_query_that_fails_names_its_columns_and_none_of_its_values(
    database: Any, query: Any, caplog: Any
):
    caplog.set_level(logging.DEBUG, "django.db.backends")
    connection.force_debug_cursor = True
    try:
        unknown, unknown_text = failure(query, "tax_id = %s AND no_such_column = 1")
        wrong, wrong_text = failure(query, "%s ORDR tax_id = 'x'")
    finally:
        connection.force_debug_cursor = False
    assert "no_such_column" in str(unknown)
    assert "syntax" in str(wrong)
    for text in (unknown_text, wrong_text, repr(unknown.__cause__), caplog.text):
        assert SECRET not in text
    records = [vars(each) for each in caplog.records if each.name == "django.db.backends"]
    assert records
    assert SECRET not in str(records)
    assert MASK in caplog.text


@on_postgresql
def test_query_errors_are_masked_however_the_table_name_is_spelt(database: Any, monkeypatch: Any):
    assert SECRET not in failure(in_capitals, "%s ORDR")[1]
    monkeypatch.setattr(Customer._meta, "db_table", '"public"."encryptionapp_customer"')
    monkeypatch.setattr(debug, "_personal_tables", debug._personal_tables.__wrapped__)
    assert SECRET not in failure(raw, "%s ORDR")[1]


@on_postgresql
def test_row_contents_and_values_in_database_errors_are_masked(database: Any):
    def without_name() -> None:
        Customer.objects.create(name=None, notes="x", surname="y")

    def as_number() -> None:
        named = Cast(Value(f"{SECRET} 'x' \"y\""), IntegerField())
        list(Customer.objects.filter(pk=named))

    row, _ = failure(without_name)
    assert isinstance(row, IntegrityError)
    assert str(row).endswith(f"DETAIL:  Failing row contains ({MASK}).")
    assert 'column "name"' in str(row)
    value, _ = failure(as_number)
    assert str(value).startswith(f'invalid input syntax for type integer: "{MASK}')
    assert SECRET not in str(value)


def execute(sql: str, *params: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, params)


@on_every_database
@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 1 FROM encryptionapp_customer, no_such_table",
        "SELECT no_such_column FROM encryptionapp_customer",
        "INSERT INTO encryptionapp_customer (id) SELECT no_such_function(1)",
        "ALTER TABLE encryptionapp_customer DROP CONSTRAINT no_such_constraint",
    ],
)
def test_an_error_that_quotes_no_value_is_not_changed(database: Any, sql: str, monkeypatch: Any):
    masked, _ = failure(execute, sql)
    monkeypatch.setattr(connection, "execute_wrappers", [])
    original, _ = failure(execute, sql)
    assert str(masked).partition("\n")[0] == str(original).partition("\n")[0]


@on_postgresql
@pytest.mark.parametrize("value", [f"don't {SECRET}", f"{SECRET} can't", f"n' t {SECRET}"])
def test_an_apostrophe_in_a_value_does_not_end_its_mask(database: Any, value: str):
    error, _ = failure(execute, "SELECT 1 FROM encryptionapp_customer WHERE id = %s", value)
    assert SECRET not in str(error)


def test_the_query_log_masks_values_but_keeps_limit_and_offset(
    database: Any, caplog: Any, monkeypatch: Any
):
    caplog.set_level(logging.DEBUG, "django.db.backends")
    monkeypatch.setattr(connection, "force_debug_cursor", True)
    list(Customer.objects.filter(pk=98765).values("pk").order_by("pk")[7:12])
    statement = caplog.records[-1].sql
    assert "LIMIT 5 OFFSET 7" in statement
    assert statement.count(MASK) == 1


def test_a_table_name_with_a_suffix_is_masked_unless_it_is_another_table_or_a_column(
    monkeypatch: Any,
):
    monkeypatch.setattr(debug, "_personal_tables", lambda: {"user"})
    assert not debug._is_personal("SELECT user_id FROM auth_user_groups")
    assert debug._is_personal('SELECT user_id FROM "user"')
    assert debug._is_personal("SELECT 1 FROM user_p2026")


@on_postgresql
def test_errors_of_tables_without_encrypted_fields_are_not_masked(database: Any):
    with pytest.raises(DatabaseError, match=r"LINE 1: .*'clear'"), connection.cursor() as cursor:
        cursor.execute("SELECT %s FROM no_such_table", ["clear"])


def test_a_fixture_that_cannot_be_loaded_is_named_without_its_value(database: Any, tmp_path: Path):
    fixture = tmp_path / "wrong.json"
    fields = {"date": SECRET}
    fixture.write_text(
        json.dumps([{"model": "encryptionapp.everything", "pk": 1, "fields": fields}])
    )
    with pytest.raises(DeserializationError, match=f"everything:pk=1.*field_value was '{MASK}'"):
        call_command("loaddata", str(fixture))


class MaskingTestsToo(MaskingReporterFilter):
    masked_packages = (*MaskingReporterFilter.masked_packages, "tests")


@on_every_database
def test_the_masking_filter_masks_frames_of_drivers_and_of_pythons_library(
    database: Any, monkeypatch: Any
):
    monkeypatch.setattr(
        "django.views.debug.get_exception_reporter_filter", lambda _: MaskingTestsToo()
    )
    assert SECRET not in page(lambda: raw("tax_id = %s ORDR"))
    assert SECRET not in page(lambda: json.loads(SECRET))
    assert SECRET not in page(lambda: list(Everything.objects.filter(integer=SECRET)))


def test_the_masking_filter_masks_queries_in_frames_of_the_project(monkeypatch: Any):
    monkeypatch.setattr(
        "django.views.debug.get_exception_reporter_filter", lambda _: MaskingReporterFilter()
    )

    def work() -> None:
        customers = Customer.objects.raw("SELECT 1 WHERE tax_id = %s", [SECRET])
        number = 4711
        raise RuntimeError(number, customers is None)

    text = page(work)
    assert "customers" in text
    assert "4711" in text
    assert SECRET not in text
