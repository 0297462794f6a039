"""The encrypted field types, and how each converts its values to and from plaintext.

The plaintext format of a type must never change, because stored values and blind indexes depend on
it.
"""

from __future__ import annotations

import decimal
import json
import warnings
from base64 import b64decode, b64encode
from collections.abc import Buffer
from datetime import UTC, date, datetime
from enum import Enum
from functools import cached_property
from typing import Any

from django.conf import settings
from django.core.exceptions import ValidationError
from django.core.validators import MaxLengthValidator
from django.db import models
from django.db.backends.utils import format_number
from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption import compat
from django_outbox.encryption.exceptions import EncryptionSettingsError, ValueWouldChange
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.guards.overwrites import has_mask
from django_outbox.encryption.masking import MASK


def _type_error(field: EncryptedField, expected: str, value: object) -> TypeError:
    return TypeError(f"{field.seal_context}: expected {expected}, got {type(value).__name__}.")


class _Textual(EncryptedField):
    """The base of the text fields. Like Django's, they convert most other types with ``str()``."""

    def to_plaintext(self, value: Any) -> str:
        """Return the value as text, or raise ``TypeError`` if it has no useful text."""
        if isinstance(value, str):
            return value  # str() of an enum's member would be its name.
        kind: Any = type(value)
        has_text = kind.__str__ is not object.__str__ or isinstance(value, int | float)
        is_name = isinstance(value, Enum) and not isinstance(value, models.Choices)
        if not has_text or is_name or isinstance(value, Buffer):
            raise _type_error(self, "text", value)
        return str(value)

    def from_plaintext(self, plaintext: bytes) -> str:
        """Decode the decrypted bytes as UTF-8."""
        return plaintext.decode()


class EncryptedTextField(_Textual, models.TextField):
    """An encrypted ``TextField``.

    If ``max_length`` is given, validation checks it against the plaintext. ``save()`` does not.
    """

    description = _("Encrypted text")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.max_length is not None:
            self.validators.append(MaxLengthValidator(self.max_length))


class EncryptedCharField(_Textual, models.CharField):
    """An encrypted ``CharField``.

    Validation checks ``max_length`` against the plaintext. The column has no length limit, so
    ``save()`` does not enforce it.
    """

    description = _("Encrypted string")


class EncryptedEmailField(_Textual, models.EmailField):
    """An encrypted ``EmailField``."""

    description = _("Encrypted e-mail address")


class EncryptedIntegerField(EncryptedField, models.IntegerField):
    """An encrypted ``IntegerField`` that can store integers of any size."""

    description = _("Encrypted integer")
    default_error_messages = {"invalid": _("The value must be an integer.")}

    @cached_property
    def validators(self) -> Any:
        """Return the validators, without the database's integer range, as the column is text."""
        return [*self.default_validators, *compat.declared_validators(self)]

    def to_plaintext(self, value: Any) -> str:
        """Return the integer as decimal digits."""
        try:
            number = int(value)
        except TypeError, ValueError, OverflowError:
            raise _type_error(self, "a whole number", value) from None
        if not isinstance(value, str) and number != value:
            raise _type_error(self, "a whole number", value)
        return str(number)

    def can_equal(self, value: Any) -> bool:
        """Return False for a number that is not whole."""
        __traceback_hide__ = True
        if not isinstance(value, float | decimal.Decimal):
            return True
        number = decimal.Decimal(value)
        return number.is_finite() and number == number.to_integral_value()

    def from_plaintext(self, plaintext: bytes) -> int:
        """Parse the decrypted bytes as an integer."""
        return int(plaintext)


class _ExistingDecimal(decimal.Decimal):
    """A number that was stored before its field was encrypted, and that has too many places."""

    __slots__ = ()


class EncryptedDecimalField(EncryptedField, models.DecimalField):
    """An encrypted ``DecimalField``.

    Values are rounded half up to ``decimal_places``, as in PostgreSQL and MySQL: 1.005 becomes
    1.01. A value that was stored as plaintext or by another library is never rounded: encrypting it
    raises ``ValueWouldChange`` instead.
    """

    description = _("Encrypted decimal number")
    default_error_messages = {"invalid": _("The value must be a decimal number.")}

    def to_plaintext(self, value: Any) -> str:
        """Return the number as text, with exactly ``decimal_places`` digits after the point."""
        try:
            number = models.DecimalField.to_python(self, value)
        except ValidationError:
            raise _type_error(self, "a decimal number", value) from None
        try:
            with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
                text = format_number(number, self.max_digits, self.decimal_places)
        except decimal.DecimalException:
            text = None
        if text is None or not number.is_finite():
            raise ValueError(
                f"{self.seal_context}: not a number of at most {self.max_digits} digits."
            )
        if isinstance(value, _ExistingDecimal) and decimal.Decimal(text) != value:
            raise ValueWouldChange(
                f"the stored number has more than {self.decimal_places} decimal places, and would"
                " be rounded. Raise decimal_places, or assign the rounded number yourself.",
                place=self.seal_context,
            )
        # Store negative zero as zero.
        return text.lstrip("-") if number.is_zero() or not text.strip("-0.") else text

    def can_equal(self, value: Any) -> bool:
        """Return False for a number that saving would round or refuse."""
        __traceback_hide__ = True
        try:
            stored = decimal.Decimal(self.to_plaintext(value))
        except TypeError:
            return not isinstance(value, float | decimal.Decimal)  # The lookup reports other types.
        except ValueError, ValueWouldChange:
            return False
        return bool(stored == models.DecimalField.to_python(self, value))

    def from_plaintext(self, plaintext: bytes) -> decimal.Decimal:
        """Parse the decrypted bytes as a ``Decimal``."""
        try:
            return decimal.Decimal(plaintext.decode())
        except decimal.DecimalException:
            raise ValueError from None

    def from_clear(self, text: str) -> Any:
        """Parse an unencrypted number, and mark it if saving would round it."""
        number = super().from_clear(text)
        has_more_places = number.is_finite() and -number.as_tuple().exponent > self.decimal_places
        return _ExistingDecimal(number) if has_more_places else number


class EncryptedBooleanField(EncryptedField, models.BooleanField):
    """An encrypted ``BooleanField``."""

    description = _("Encrypted boolean")
    default_error_messages = {
        "invalid": _("The value must be either True or False."),
        "invalid_nullable": _("The value must be either True, False, or None."),
    }
    can_be_indexed = False

    def to_plaintext(self, value: Any) -> str:
        """Return ``"1"`` for true and ``"0"`` for false.

        The two texts are equally long, so the length of the ciphertext does not reveal the value.
        """
        try:
            truth = models.BooleanField.to_python(self, value)
        except ValidationError:
            truth = None
        if truth is None:  # A nullable BooleanField converts an empty string to None.
            raise _type_error(self, "True or False", value)
        return "1" if truth else "0"

    def from_plaintext(self, plaintext: bytes) -> bool:
        """Parse the decrypted bytes as a boolean."""
        if plaintext not in (b"0", b"1"):
            raise ValueError
        return plaintext == b"1"

    def from_clear(self, text: str) -> Any:
        """Parse an unencrypted boolean, which is a word on PostgreSQL and a digit elsewhere."""
        return super().from_clear({"true": "True", "false": "False"}.get(text, text))


class EncryptedDateField(EncryptedField, models.DateField):
    """An encrypted ``DateField``."""

    description = _("Encrypted date")
    default_error_messages = {
        "invalid": _("The value has an invalid date format. It must be in YYYY-MM-DD format."),
        "invalid_date": _("The value has the correct format (YYYY-MM-DD) but is not a valid date."),
    }

    def to_plaintext(self, value: Any) -> str:
        """Return the date as ``YYYY-MM-DD``."""
        try:
            day: date = models.DateField.to_python(self, value)
        except ValidationError, TypeError:
            raise _type_error(self, "a date", value) from None
        return day.isoformat()

    def from_plaintext(self, plaintext: bytes) -> date:
        """Parse the decrypted bytes as a date."""
        return date.fromisoformat(plaintext.decode())


class EncryptedDateTimeField(EncryptedField, models.DateTimeField):
    """An encrypted ``DateTimeField``. With ``USE_TZ``, values are stored and returned in UTC."""

    description = _("Encrypted date and time")
    default_error_messages = {
        "invalid": _(
            "The value has an invalid format. It must be YYYY-MM-DD HH:MM[:ss[.uuuuuu]][TZ]."
        ),
        "invalid_date": _("The value has the correct format (YYYY-MM-DD) but is not a valid date."),
        "invalid_datetime": _("The value has the correct format but is not a valid date and time."),
    }

    def to_plaintext(self, value: Any) -> str:
        """Return the datetime in ISO 8601, converted to UTC if it is aware or ``USE_TZ`` is on."""
        try:
            timestamp: datetime = models.DateTimeField.to_python(self, value)
        except ValidationError, TypeError:
            raise _type_error(self, "a date and time", value) from None
        if timezone.is_naive(timestamp) and settings.USE_TZ:
            warnings.warn(
                f"{self.seal_context} received a naive datetime while time zone support is active.",
                RuntimeWarning,
                stacklevel=2,
            )
            timestamp = timezone.make_aware(timestamp, timezone.get_default_timezone())
        if timezone.is_aware(timestamp):
            timestamp = timestamp.astimezone(UTC)
        return timestamp.isoformat()

    def from_plaintext(self, plaintext: bytes) -> datetime:
        """Parse the decrypted bytes as a datetime, which is aware if ``USE_TZ`` is on."""
        return self._match_use_tz(
            datetime.fromisoformat(plaintext.decode()), timezone.get_default_timezone()
        )

    def from_clear(self, text: str) -> Any:
        """Parse an unencrypted timestamp. Without an offset it is in UTC, as Django stores it."""
        return self._match_use_tz(super().from_clear(text), UTC)

    def to_clear(self, plaintext: bytes, connection: Any) -> str:
        """Return the timestamp as Django stores it, with an offset only if the database has them."""
        __traceback_hide__ = True
        timestamp = self.from_plaintext(plaintext)
        if timezone.is_aware(timestamp) and not connection.features.supports_timezones:
            timestamp = timezone.make_naive(timestamp, UTC)
        return str(timestamp)

    @staticmethod
    def _match_use_tz(timestamp: datetime, zone_of_naive: Any) -> datetime:
        if settings.USE_TZ and timezone.is_naive(timestamp):
            return timezone.make_aware(timestamp, zone_of_naive)
        if not settings.USE_TZ and timezone.is_aware(timestamp):
            return timezone.make_naive(timestamp, timezone.get_default_timezone())
        return timestamp


class EncryptedJSONField(EncryptedField, models.JSONField):
    """An encrypted ``JSONField``. None is stored as SQL NULL, never as JSON ``null``."""

    description = _("Encrypted JSON")
    can_be_indexed = False

    def to_plaintext(self, value: Any) -> str:
        """Return the value as compact JSON. NaN and Infinity raise ``ValueError``."""
        return json.dumps(
            value,
            cls=self.encoder,
            ensure_ascii=False,
            allow_nan=False,
            separators=(",", ":"),
        )

    def from_plaintext(self, plaintext: bytes) -> Any:
        """Parse the decrypted bytes as JSON, using the field's ``decoder``."""
        return json.loads(plaintext, cls=self.decoder)

    def from_clear(self, text: str) -> Any:
        """Parse JSON that has not been encrypted yet."""
        return json.loads(text, cls=self.decoder)


class EncryptedBinaryField(EncryptedField):
    """An encrypted field for bytes. Like Django's ``BinaryField``, it is not editable by
    default.
    """

    description = _("Encrypted binary data")
    default_error_messages = {"invalid": _("The value must be bytes in base64.")}
    can_be_indexed = False
    empty_values = [None, b""]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("editable", False)
        super().__init__(*args, **kwargs)
        if self.max_length is not None:
            self.validators.append(MaxLengthValidator(self.max_length))

    def deconstruct(self) -> Any:
        """Return the field's definition for migrations, with ``editable`` only if it is true."""
        name, path, args, kwargs = super().deconstruct()
        if self.editable:
            kwargs["editable"] = True
        else:
            kwargs.pop("editable", None)
        return name, path, args, kwargs

    def to_plaintext(self, value: Any) -> bytes:
        """Return the value as bytes."""
        # Django uses an empty string for a text column that has no default.
        if isinstance(value, str) and not value:
            return b""
        if not isinstance(value, bytes | bytearray | memoryview):
            raise _type_error(self, "bytes", value)
        return bytes(value)

    def from_plaintext(self, plaintext: bytes) -> bytes:
        """Return the decrypted bytes unchanged."""
        return plaintext

    def from_clear(self, text: str) -> Any:
        """Raise ``ValueError``, because existing unencrypted binary values cannot be read.

        Each database converts binary data to text differently when the column's type changes.
        """
        raise ValueError

    def to_clear(self, plaintext: bytes, connection: Any) -> str:
        """Raise ``EncryptionSettingsError``, because ``from_clear()`` could not read the value."""
        __traceback_hide__ = True
        raise EncryptionSettingsError(
            'is binary. Remove it from OUTBOX_ENCRYPTION["WRITE_PLAINTEXT"].',
            place=self.seal_context,
        )

    def to_python(self, value: Any) -> Any:
        """Convert base64 text, as serialisers write it, to bytes. Other types stay unchanged."""
        __traceback_hide__ = True
        value = super().to_python(value)
        if not isinstance(value, str) or (value == MASK and has_mask(value)):
            return value
        try:
            return b64decode(value.encode("ascii"), validate=True)
        except ValueError:
            # Do not chain the codec's error, because it contains the value.
            raise ValidationError(self.error_messages["invalid"], code="invalid") from None

    def value_to_string(self, obj: models.Model) -> str:
        """Return the value in base64 for serialisers.

        Inside a ``stored_values()`` block, which ``dumpdata`` uses, return the ciphertext instead.
        """
        value = self.value_from_object(obj)
        if isinstance(value, bytes | bytearray | memoryview):
            return b64encode(value).decode("ascii")
        return super().value_to_string(obj)
