"""Convert the plain values in a mail to a form that JSON can hold, and back.

This is a stored format.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from django.utils.functional import Promise

#: How to read each type that JSON lacks. Such a value is stored as a dict with the type's name as its only key.
_READERS: Final[Mapping[str, Any]] = {
    "bytes": b64decode,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "decimal": Decimal,
    "uuid": UUID,
    "dict": lambda pairs: {unpacked(key): unpacked(value) for key, value in pairs},
}


def text_of(value: object) -> str:
    """Return the value as text. For a member of a ``str`` enum, that is its value and not its name."""
    return str.__str__(value) if issubclass(type(value), str) else str(value)


def packed(value: Any) -> Any:
    """Return a plain value in a form that JSON can hold. Raise ``TypeError`` for any other object."""
    __traceback_hide__ = True
    match value:
        case None | bool() | int() | float():
            return value
        case str() | Promise():
            return text_of(value)
        case bytes() | bytearray() | memoryview():
            return {"bytes": b64encode(value).decode()}
        case date():
            return {"datetime" if isinstance(value, datetime) else "date": value.isoformat()}
        case Decimal() | UUID():
            return {"decimal" if isinstance(value, Decimal) else "uuid": str(value)}
        case list() | tuple():
            return [packed(each) for each in value]
        case Mapping():
            if any(isinstance(key, tuple) for key in value):
                raise TypeError("it contains a tuple as the key of a dict")
            return {"dict": [[packed(key), packed(each)] for key, each in value.items()]}
    raise TypeError(f"it contains a value of the type {type(value).__name__}")


def unpacked(value: Any) -> Any:
    """Return the value that ``packed()`` was given. Tuples become lists, and mappings become dicts."""
    __traceback_hide__ = True
    if isinstance(value, dict):
        ((kind, stored),) = value.items()
        return _READERS[kind](stored)
    return [unpacked(each) for each in value] if isinstance(value, list) else value
