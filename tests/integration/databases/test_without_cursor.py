"""A worker's own statements on PostgreSQL, which are sent without a cursor."""

from contextlib import contextmanager, nullcontext
from unittest import mock

import pytest
from django.db import (
    DataError,
    InterfaceError,
    InternalError,
    OperationalError,
    connection,
    connections,
    transaction,
)
from django.db.backends.utils import CursorWrapper
from django.test.utils import CaptureQueriesContext
from psycopg import IsolationLevel

from django_outbox.databases.without_cursor import first_column

pytestmark = [
    pytest.mark.parametrize("database", ["postgresql"], indirect=True),
    pytest.mark.usefixtures("database"),
]


def run(*commands, params=()):
    return first_column(connections["default"], commands, params)


@contextmanager
def no_cursor():
    with mock.patch.object(CursorWrapper, "execute", side_effect=AssertionError("a cursor")):
        yield


@pytest.fixture
def driver():
    """The connection of psycopg, which is closed after the test."""
    connection.ensure_connection()
    yield connection.connection
    connection.close()


@pytest.mark.parametrize(
    "text", ["", "O'Neil", "back\\slash\\", "'); SELECT 1; --", "100% %s", "Zoë 🙂", "a\nb", "$1"]
)
@pytest.mark.parametrize("conforming", ["on", "off"])
def test_text_stays_text(text, conforming):
    with transaction.atomic(), no_cursor():
        run(f"SET LOCAL standard_conforming_strings = {conforming}")
        assert run("SELECT %s::text", params=[text]) == [text]


def test_numbers_and_null_are_passed_and_all_rows_of_the_last_command_are_returned():
    sql = "SELECT unnest(ARRAY[(1-%s)::text, coalesce(%s, 'null'), '5%%'])"
    with transaction.atomic(), no_cursor():
        assert run("SELECT 1", sql, params=[-2, None]) == ["3", "null", "5%"]


def test_text_is_not_cut_off_at_nul():
    with pytest.raises(DataError, match="NUL"), transaction.atomic(), no_cursor():
        run("SELECT %s", params=["a\x00b"])


def test_the_first_statement_opens_the_transaction_of_the_block():
    with transaction.atomic(), no_cursor():
        run("CREATE TEMPORARY TABLE undone ()")
        transaction.set_rollback(True)
    assert run("SELECT (to_regclass('undone') IS NULL)::text") == ["true"]


@pytest.mark.parametrize("level", list(IsolationLevel))
def test_the_transaction_has_the_configured_isolation_level(driver, level):
    driver.isolation_level = level
    with transaction.atomic(), no_cursor():
        assert run("SHOW transaction_isolation") == [level.name.replace("_", " ").lower()]


def test_a_read_only_connection_stays_read_only(driver):
    driver.read_only = True
    with pytest.raises(InternalError, match="read-only"), transaction.atomic():
        run("CREATE TABLE refused ()")


def test_another_client_encoding_is_respected(driver):
    driver.execute("SET client_encoding = 'LATIN1'")
    with transaction.atomic():
        assert run("SELECT length(%s)::text", params=["Zoë"]) == ["3"]


def test_an_error_is_djangos_and_keeps_its_sqlstate():
    with pytest.raises(DataError) as raised, transaction.atomic(), no_cursor():
        run("SELECT 1", "SELECT 1 / %s", "SELECT 2", params=[0])
    assert raised.value.__cause__.sqlstate == "22012"


@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_lost_connection_is_a_database_error(driver, is_noticed):
    with pytest.raises((OperationalError, InterfaceError)), transaction.atomic():  # noqa: PT012
        if is_noticed:
            driver.close()
        run("SELECT pg_terminate_backend(pg_backend_pid())::text", "SELECT pg_sleep(60)::text")


def test_other_packages_wrappers_and_the_query_log_get_a_cursor():
    seen = []

    def wrapper(execute, sql, params, many, context):
        execute(sql, params, many, context)
        seen.append(context["cursor"].rowcount)

    with transaction.atomic(), connection.execute_wrapper(wrapper):
        assert run("SELECT 'a'") == ["a"]
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        assert run("SELECT 'b'") == ["b"]
    assert (seen, [each["sql"] for each in queries]) == ([1], ["SELECT 'b'"])


def test_a_backend_that_prepares_its_cursors_gets_to_do_so(monkeypatch):
    """django-tenants sets the search path in this way."""
    own = connections["default"]

    class Backend(type(own)):
        def _cursor(self, name=None):
            cursor = super()._cursor(name)
            cursor.execute("SET LOCAL search_path = tenant")
            return cursor

    monkeypatch.setattr(own, "__class__", Backend)
    with transaction.atomic():
        assert run("SHOW search_path") == ["tenant"]


@pytest.mark.parametrize("around", [no_cursor, nullcontext])
def test_the_parameters_of_a_prepared_statement_are_masked_in_errors(driver, around):
    if around is nullcontext:
        driver.deferrable = False  # This needs a cursor.
    driver.execute("PREPARE django_outbox_test (int) AS SELECT $1")
    with pytest.raises(DataError) as raised, transaction.atomic(), around():
        run("EXECUTE django_outbox_test (%s)", params=["Ada Lovelace"])
    assert "Ada" not in f"{raised.value} {raised.value.__cause__}"
