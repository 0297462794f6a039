"""Encrypted fields as a type checker sees them: checked by mypy, never executed.

tests/unit/encryption/test_typing.py checks this file again without the django-stubs plugin.
"""

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal
from typing import Any, assert_type

from django.db import models

from django_outbox import encryption


class Required(models.Model):
    text = encryption.EncryptedTextField(blank=True)
    char = encryption.EncryptedCharField("label", max_length=10, context="crm.customer.char")
    email = encryption.EncryptedEmailField(null=False)
    integer = encryption.EncryptedIntegerField()
    decimal = encryption.EncryptedDecimalField(max_digits=5, decimal_places=2)
    boolean = encryption.EncryptedBooleanField(default=False)
    day = encryption.EncryptedDateField()
    timestamp = encryption.EncryptedDateTimeField()
    binary = encryption.EncryptedBinaryField()
    json = encryption.EncryptedJSONField()
    email_index = encryption.BlindIndexField("email", unique=True)

    class Meta:
        abstract = True


class Nullable(models.Model):
    text = encryption.EncryptedTextField(null=True)
    char = encryption.EncryptedCharField(max_length=10, null=True)
    email = encryption.EncryptedEmailField(null=True)
    integer = encryption.EncryptedIntegerField(null=True)
    decimal = encryption.EncryptedDecimalField(max_digits=5, decimal_places=2, null=True)
    boolean = encryption.EncryptedBooleanField(null=True)
    day = encryption.EncryptedDateField(null=True)
    timestamp = encryption.EncryptedDateTimeField(null=True)
    binary = encryption.EncryptedBinaryField(null=True)

    class Meta:
        abstract = True


class PhoneField(encryption.EncryptedCharField):
    """A project can subclass a field without type arguments."""


def reading(row: Required) -> None:
    assert_type(row.text, str)
    assert_type(row.char, str)
    assert_type(row.email, str)
    assert_type(row.integer, int)
    assert_type(row.decimal, Decimal)
    assert_type(row.boolean, bool)
    assert_type(row.day, date)
    assert_type(row.timestamp, datetime)
    assert_type(row.binary, bytes)
    assert_type(row.json, Any)


def reading_null(row: Nullable) -> None:
    assert_type(row.text, str | None)
    assert_type(row.char, str | None)
    assert_type(row.email, str | None)
    assert_type(row.integer, int | None)
    assert_type(row.decimal, Decimal | None)
    assert_type(row.boolean, bool | None)
    assert_type(row.day, date | None)
    assert_type(row.timestamp, datetime | None)
    assert_type(row.binary, bytes | None)


def writing(row: Required, nullable: Nullable) -> None:
    nullable.text = None
    row.integer = models.F("integer")
    row.text = None  # type: ignore[assignment]
    row.char = 5  # type: ignore[assignment]
    row.binary = "text"  # type: ignore[assignment]
