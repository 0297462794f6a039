"""Write JSON to MySQL without changing its numbers.

MySQL's JSON parser turns an integer of more than 64 bits into a float, and MySQL 8 also changes the
last digits of some floats. The column itself can hold both exactly, and the SQL parser reads both
exactly. A document that has such a number is therefore built with ``JSON_OBJECT()`` and
``JSON_ARRAY()``. MariaDB stores JSON as text and needs none of this.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat
from django_outbox.exceptions import InvalidPayload

#: The most digits that MySQL's type DECIMAL has.
_MOST_DIGITS: Final = 65
#: Finds every number with more than 15 digits or an exponent. It may also match inside a string.
_LONG_NUMBER: Final = re.compile(r"[0-9][0-9.]{15}|[0-9]e[+-][0-9]")


def is_short(number: float) -> bool:
    """Return whether the number has so few digits that every JSON parser reads it exactly."""
    return not _LONG_NUMBER.search(repr(number))


def json_value(
    connection: BaseDatabaseWrapper, text: str, topic: str = ""
) -> tuple[str, list[Any]]:
    """Return the SQL expression, and its parameters, with which to store this JSON text unchanged.

    :raises InvalidPayload: If MySQL cannot store one of the integers. The error names ``topic``.
    """
    __traceback_hide__ = True
    if connection.vendor == "mysql" and not compat.is_mariadb(connection):
        value = json.loads(text) if _LONG_NUMBER.search(text) else None
        if _would_change(value):
            params: list[Any] = []
            sql = _expression(value, params, topic)
            return sql if isinstance(value, dict | list) else f"CAST({sql} AS JSON)", params
    return "%s", [text]


class JSONText(str):
    """JSON text that Django's compilers for INSERT and UPDATE write with ``json_value()``."""

    __slots__ = ()

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> tuple[str, list[Any]]:
        """Return the SQL expression that stores the text, and its parameters."""
        sql, params = json_value(connection, str(self))
        return (
            f"CAST({sql} AS JSON)",
            params,
        )  # A UNION with a string would turn all rows into text.


def _would_change(value: Any) -> bool:
    match value:
        case dict():
            return any(map(_would_change, value.values()))
        case list():
            return any(map(_would_change, value))
        case int():
            return not -(2**63) <= value < 2**64
        case float():
            return not is_short(value)
    return False


def _expression(value: Any, params: list[Any], topic: str) -> str:
    """Return the SQL that builds the value, and append its strings to ``params``."""
    __traceback_hide__ = True
    match value:
        case dict():
            parts = [_expression(part, params, topic) for item in value.items() for part in item]
            return f"JSON_OBJECT({','.join(parts)})"
        case list():
            return f"JSON_ARRAY({','.join([_expression(each, params, topic) for each in value])})"
        case str():
            params.append(value)
            return "%s"
        case float():  # Without an exponent, the literal would be a DECIMAL.
            return repr(value) if "e" in repr(value) else f"{value!r}e0"
        case int() if abs(value) >= 10**_MOST_DIGITS:
            reason = f"MySQL cannot store an integer of more than {_MOST_DIGITS} digits."
            raise InvalidPayload(topic, "payload", f"{reason} Convert it to a string.")
    return json.dumps(value)  # Integers, true, false and null are spelled the same in SQL.
