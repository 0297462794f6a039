"""The field classes of ``field_types`` as type checkers see them in a project.

Django's fields are generic in django-stubs but not at run time, so the real classes cannot take the
type parameters. The first is the type that can be assigned, and the second the type that is read.
"""

from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Literal, TypeVar, overload

from django.db import models

from django_outbox.encryption.fields import EncryptedField

type _Context = str | Mapping[str, str] | None

_SetText = TypeVar("_SetText", contravariant=True, default=str)
_GetText = TypeVar("_GetText", covariant=True, default=str)
_SetInteger = TypeVar("_SetInteger", contravariant=True, default=int | str)
_GetInteger = TypeVar("_GetInteger", covariant=True, default=int)
_SetDecimal = TypeVar("_SetDecimal", contravariant=True, default=Decimal | float | str)
_GetDecimal = TypeVar("_GetDecimal", covariant=True, default=Decimal)
_SetBoolean = TypeVar("_SetBoolean", contravariant=True, default=bool)
_GetBoolean = TypeVar("_GetBoolean", covariant=True, default=bool)
_SetDate = TypeVar("_SetDate", contravariant=True, default=date | str)
_GetDate = TypeVar("_GetDate", covariant=True, default=date)
_SetDateTime = TypeVar("_SetDateTime", contravariant=True, default=datetime | date | str)
_GetDateTime = TypeVar("_GetDateTime", covariant=True, default=datetime)
_SetBinary = TypeVar("_SetBinary", contravariant=True, default=bytes | bytearray | memoryview)
_GetBinary = TypeVar("_GetBinary", covariant=True, default=bytes)

class EncryptedTextField(models.TextField[_SetText, _GetText], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedTextField[str | None, str | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedCharField(models.CharField[_SetText, _GetText], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedCharField[str | None, str | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedEmailField(models.EmailField[_SetText, _GetText], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedEmailField[str | None, str | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedIntegerField(models.IntegerField[_SetInteger, _GetInteger], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedIntegerField[int | str | None, int | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedDecimalField(models.DecimalField[_SetDecimal, _GetDecimal], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedDecimalField[Decimal | float | str | None, Decimal | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedBooleanField(models.BooleanField[_SetBoolean, _GetBoolean], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedBooleanField[bool | None, bool | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedDateField(models.DateField[_SetDate, _GetDate], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedDateField[date | str | None, date | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedDateTimeField(models.DateTimeField[_SetDateTime, _GetDateTime], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedDateTimeField[datetime | date | str | None, datetime | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...

class EncryptedBinaryField(models.BinaryField[_SetBinary, _GetBinary], EncryptedField):
    @overload
    def __init__(
        self, *args: Any, null: Literal[False] = False, context: _Context = None, **kwargs: Any
    ) -> None: ...
    @overload
    def __init__(
        self: EncryptedBinaryField[bytes | bytearray | memoryview | None, bytes | None],
        *args: Any,
        null: bool,
        context: _Context = None,
        **kwargs: Any,
    ) -> None: ...
