"""Keep plaintext values out of database errors, logs and exception pages.

Database errors and Django's SQL log quote the parameters of a statement. When the app starts,
``install()`` arranges for them to be masked in every statement that uses a table with encrypted
columns or one of this package's tables.

Exception pages and emails to ``ADMINS`` show the variables of every stack frame. To mask those, set
``DEFAULT_EXCEPTION_REPORTER_FILTER`` to ``"django_outbox.encryption.debug.MaskingReporterFilter"``.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, ItemsView, Mapping
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models import Q
from django.db.models.query import RawQuerySet
from django.db.models.sql import Query, RawQuery
from django.db.transaction import TransactionManagementError
from django.http import HttpRequest
from django.views.debug import SafeExceptionReporterFilter

from django_outbox.encryption.fields import encrypted_fields
from django_outbox.encryption.masking import MASK
from django_outbox.foundation.orm.databases import uses_mysql_syntax

#: A string literal in SQL. In MySQL, a backslash can escape a quotation mark.
_LITERAL = re.compile(r"'(?:[^']|'')*'")
_LITERAL_OF_MYSQL = re.compile(r"'(?:[^'\\]|\\.|'')*'", re.DOTALL)
#: A number in SQL. The group matches numbers that are syntax and not data, as in ``LIMIT 21``.
_NUMBER = re.compile(
    r"(\b(?:LIMIT|OFFSET) \d+|\b(?:ORDER|GROUP) BY \d+(?: ASC| DESC)?(?:, \d+(?: ASC| DESC)?)*"
    r"|\bSELECT 1 AS|\b(?:varchar|char|numeric|decimal|datetime|time|binary)\(\d+(?:, ?\d+)?\))"
    r"|(?<![\w\"`.])\d+(?:\.\d+)?\b"
)
#: The section headings of a PostgreSQL error message.
_SECTION = re.compile(r"^(LINE \d+|DETAIL|CONTEXT|QUERY|STATEMENT|HINT): ?", re.MULTILINE)
#: Everything from the first quotation mark to the last, because a quoted value may contain
#: quotation marks. The apostrophe in "doesn't" or "Can't" does not count as one.
_QUOTE = r"""(?:"|(?<!n)'|'(?!t\b))"""
_QUOTED = re.compile(rf"{_QUOTE}(?:.*{_QUOTE}|.*)", re.DOTALL)
#: The SQLSTATE prefixes of PostgreSQL errors whose messages quote only names and never row values:
#: connection, transaction state, login, dependencies, deadlock, resources, locks, shutdown, I/O,
#: permissions and duplicate tables.
_STATES_WITHOUT_VALUES = ("08", "25", "28", "2B", "40", "53", "55", "57", "58", "42501", "42P07")
#: The MySQL error numbers whose messages never quote row values: access denied, unknown database or
#: table, missing key or default, and lost connection.
_CODES_WITHOUT_VALUES = frozenset(
    {1044, 1045, 1049, 1051, 1091, 1142, 1143, 1146, 1364, 1553, 2002, 2003, 2005, 2006, 2013}
)
_MASKS = re.compile(rf"{MASK}(?:[^\w'\"]*{MASK})+")
#: Words that database errors use between two quoted names. They are not masked.
_BETWEEN_NAMES = frozenset(
    {"at", "clause", "column", "does", "exist", "field", "for", "function", "group", "having", "in"}
    | {"key", "list", "near", "not", "of", "on", "order", "relation", "statement", "table", "where"}
)


def install() -> None:
    """Mask values in database errors and in Django's SQL log, for all future connections."""
    connection_created.connect(_wrap_execute, dispatch_uid="django_outbox.encryption.debug")
    logging.getLogger("django.db.backends").addFilter(_mask_statement)


def _wrap_execute(connection: Any, **_: Any) -> None:
    # The public execute_wrapper() cannot be used, because it lasts only for a with block.
    if _execute_with_masked_errors not in connection.execute_wrappers:
        # Insert it first, so that it is outermost and execute_wrapper(), which removes the last
        # wrapper on exit, does not remove it.
        connection.execute_wrappers.insert(0, _execute_with_masked_errors)


def _execute_with_masked_errors(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Mapping[str, Any]
) -> Any:
    __traceback_hide__ = True
    try:
        return execute(sql, params, many, context)
    except DatabaseError as error:
        if _is_personal(str(sql)):
            words = re.findall(r"\w+", _mask_literals(str(sql), context["connection"]))
            _mask_error(error, {word.lower() for word in words})
        raise


def _is_personal(sql: str) -> bool:
    lowered = sql.lower()
    if "execute django_outbox_" in lowered:  # A prepared statement does not name its tables.
        return True
    # Partitions and history tables are named after their table, so a longer name counts too.
    return any(
        name == table or name not in _other_names()
        for table in _personal_tables()
        if table in lowered
        for name in _names_containing(table, lowered)
    )


def _names_containing(table: str, sql: str) -> list[str]:
    return re.findall(rf"(?<!\w)\w*{re.escape(table)}\w*", sql)


@cache
def _other_names() -> frozenset[str]:
    """Return the names of all tables and columns, in lower case.

    They prevent a column such as ``customer_id`` from being mistaken for the table ``customer``.
    """
    options = [model._meta for model in apps.get_models(include_auto_created=True)]
    columns = (field.column for each in options for field in each.local_concrete_fields)
    return frozenset(str(name).lower() for name in (*columns, *(o.db_table for o in options)))


@cache
def _personal_tables() -> frozenset[str]:
    """Return the names of the tables that may hold personal data.

    The names are in lower case, without schema or quotes, because raw SQL may spell them in any
    way.
    """
    models = apps.get_models(include_auto_created=True)
    ours = {model for model in models if model._meta.app_label.startswith("django_outbox")}
    sealed = {field.model for field in encrypted_fields()}
    tables = (model._meta.db_table.lower() for model in ours | sealed)
    return frozenset(table.rpartition(".")[2].strip('"`') for table in tables)


def _mask_literals(sql: str, connection: Any) -> str:
    literal = _LITERAL_OF_MYSQL if uses_mysql_syntax(connection) else _LITERAL
    return literal.sub(f"'{MASK}'", sql)


def _mask_error(error: BaseException | None, names: set[str]) -> None:
    """Mask values in the error and in the driver's error that caused it, keeping error codes.

    ``names`` contains the lower-case words of the SQL statement, which are not masked.
    """
    if isinstance(error, TransactionManagementError):
        # Django wrote this text. Its cause is the earlier error that broke the transaction.
        error = error.__cause__
    quotes_values = _may_quote_values(error)
    while error is not None:
        is_integrity = any(kind.__name__ == "IntegrityError" for kind in type(error).__mro__)
        error.args = tuple(
            _masked_text(message, names, is_integrity=is_integrity, quotes_values=quotes_values)
            if isinstance(message, str)
            else message
            for message in error.args
        )
        error = error.__cause__


def _may_quote_values(error: BaseException | None) -> bool:
    """Return whether a database error's text may contain values from a row.

    Return False only for error codes whose messages are known to contain just names, such as the
    name of a table or a column.
    """
    cause = error and error.__cause__
    state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
    code = cause.args[0] if cause and cause.args else None
    if isinstance(code, int):
        return code not in _CODES_WITHOUT_VALUES
    return not str(state).startswith(_STATES_WITHOUT_VALUES)


def _masked_text(text: str, names: set[str], *, is_integrity: bool, quotes_values: bool) -> str:
    """Return a database error's text with the row values in it masked.

    ``is_integrity`` says that the error is an ``IntegrityError``, and ``quotes_values`` that its
    text may contain row values. Quoted words are kept if they are in ``names``, the words of the
    SQL statement. Sections of a PostgreSQL error that may quote values, such as ``CONTEXT``, are
    removed.
    """
    message, *sections = _SECTION.split(text)
    if is_integrity:
        # Integrity errors quote only names, except for MySQL's "Duplicate entry".
        message = re.sub(r"entry '.*' for key", f"entry '{MASK}' for key", message, flags=re.DOTALL)
    elif quotes_values:
        message = _QUOTED.sub(lambda quoted: _masked_words(quoted[0], names), message)
    for name, section in zip(sections[::2], sections[1::2], strict=True):
        if name == "HINT" or (name == "DETAIL" and not quotes_values):
            message += f"{name}: {section}"
        elif name == "DETAIL" and is_integrity:
            message += f"{name}: " + re.sub(
                r"(=|contains )\(.*\)", rf"\1({MASK})", section, flags=re.S
            )
    return message.rstrip()


def _masked_words(quoted: str, names: set[str]) -> str:
    known = names | _BETWEEN_NAMES
    masked = re.sub(r"\w+", lambda word: word[0] if word[0].lower() in known else MASK, quoted)
    return _MASKS.sub(MASK, masked)


def mask_field_value(error: Exception) -> None:
    """Mask the invalid value in a deserialisation error if the model has encrypted fields."""
    text = str(error)
    models = {field.model for field in encrypted_fields()}
    if any(f"({model._meta.label_lower}:pk=" in text for model in models):
        error.args = (re.sub(r"(field_value was ').*", rf"\1{MASK}'", text, flags=re.DOTALL),)


def _mask_statement(record: logging.LogRecord) -> bool:
    """Mask the values in a record of Django's SQL log if they may be personal data.

    This is a logging filter. It always returns True, so no record is dropped.
    """
    sql = str(getattr(record, "sql", None))
    # A failed statement is logged without its SQL, but with its parameters.
    is_personal = sql == "None" or _is_personal(sql)
    if isinstance(record.args, tuple) and len(record.args) == 4 and is_personal:
        duration, _, params, alias = record.args
        sql = _NUMBER.sub(
            lambda found: found[1] or MASK, _mask_literals(sql, connections[str(alias)])
        )
        given = params and MASK
        record.args = (duration, sql, given, alias)
        record.sql, record.params = sql, given
    return True


class MaskingReporterFilter(SafeExceptionReporterFilter):
    """An exception reporter filter that masks POST data and variables outside your project.

    It masks every variable in the stack frames of installed packages, including Django and this
    package, and of the standard library. In your own frames it masks query objects, and whatever
    Django's ``sensitive_variables`` hides. To mask all variables in your own packages too, add them
    to ``masked_packages`` in a subclass.
    """

    masked_packages: tuple[str, ...] = ("django", "django_outbox")

    def get_post_parameters(self, request: HttpRequest | None) -> dict[str, Any]:
        """Return the names of the POST parameters, each with a mask as its value."""
        return dict.fromkeys(request.POST, MASK) if request is not None else {}

    def get_traceback_frame_variables(
        self, request: HttpRequest, tb_frame: FrameType
    ) -> ItemsView[str, Any]:
        """Return the frame's variables, with the values masked that may be personal data."""
        package = str(tb_frame.f_globals.get("__name__", "")).partition(".")[0]
        if package in self.masked_packages or _is_installed(package, tb_frame.f_code.co_filename):
            return dict.fromkeys(tb_frame.f_locals, MASK).items()
        shown = super().get_traceback_frame_variables(request, tb_frame)
        return {
            name: MASK if isinstance(value, _QUERIES) else value for name, value in shown
        }.items()


#: Types whose ``repr`` shows query parameters.
_QUERIES = (Q, Query, RawQuery, RawQuerySet)


def _is_installed(package: str, filename: str) -> bool:
    folders = {"site-packages", "dist-packages"}
    return package in sys.stdlib_module_names or not folders.isdisjoint(Path(filename).parts)
