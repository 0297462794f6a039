"""A model with named blind indexes. It is not installed, so that other tests do not count its fields."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import pytest
from django.db import connection, models
from django.test.utils import isolate_apps

from django_outbox.encryption import (
    BlindIndexField,
    EncryptedCharField,
    EncryptedDateField,
    EncryptedEmailField,
)


def area_code(phone: str) -> str | None:
    if phone == "666":
        raise KeyError(phone)
    return phone[1:3] if phone.startswith("0") else None


with isolate_apps("tests.encryptionapp"):

    class Member(models.Model):
        city = models.CharField(max_length=20, blank=True)
        sponsor = models.ForeignKey("self", models.DO_NOTHING, null=True, related_name="sponsored")
        name = EncryptedCharField(max_length=50, blank=True)
        tax_id = EncryptedCharField("tax number", max_length=20, null=True, blank=True)
        tax_id_index = BlindIndexField("tax_id", normalisers=["digits"], unique=True)
        tax_id_last4 = BlindIndexField(
            "tax_id", normalisers=["digits"], index_name="last4", part="last:4"
        )
        tax_id_first4 = BlindIndexField(
            "tax_id", normalisers=["digits"], index_name="first4", part="first:4"
        )
        email = EncryptedEmailField(blank=True)
        email_domain = BlindIndexField("email", index_name="domain", part="domain")
        born = EncryptedDateField(null=True, blank=True)
        born_year = BlindIndexField("born", index_name="year", part="year")
        phone = EncryptedCharField(max_length=20, blank=True)
        phone_area = BlindIndexField(
            "phone", normalisers=["digits"], index_name="area", part=f"{__name__}.area_code@1"
        )
        phone_filled = BlindIndexField(
            "phone", normalisers=["digits"], index_name="filled", unique=True
        )

        class Meta:
            app_label = "encryptionapp"
            constraints = [
                models.UniqueConstraint(fields=["city", "email_domain"], name="one_for_a_domain")
            ]


@pytest.fixture
def members(database, monkeypatch) -> Iterator[None]:
    """Create the table of ``Member`` for one test."""
    if connection.vendor == "mongodb":
        meta, numbers = Member._meta, count(1)
        monkeypatch.setattr(meta.pk, "get_pk_value_on_save", lambda _: next(numbers))
        monkeypatch.setattr(meta, "db_returning_fields", meta.db_returning_fields[1:])
    with connection.schema_editor() as editor:
        editor.create_model(Member)
    yield
    with connection.schema_editor() as editor:
        editor.delete_model(Member)


@contextmanager
def without_named_indexes(name: str) -> Iterator[None]:
    """Write the field as a process does whose model has no named index yet."""
    field = Member._meta.get_field(name)
    unnamed = {key: each for key, each in field.blind_indexes.items() if not each.is_named}
    with pytest.MonkeyPatch.context() as patched:
        patched.setitem(vars(field), "blind_indexes", unnamed)
        yield
