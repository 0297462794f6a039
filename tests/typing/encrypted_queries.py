"""Queries over encrypted fields, which the django-stubs plugin checks against the real models."""

from __future__ import annotations

from typing import assert_type

from tests.encryptionapp.models import Customer, Everything


def queries() -> None:
    customer = Customer.objects.create(tax_id=None, notes="text")
    assert_type(customer.notes, str)
    assert_type(Customer.objects.get(tax_id="1").tax_id, str | None)
    Customer.objects.filter(tax_id__in=["1"], notes__isnull=False, surname__iexact="a")
    assert_type(Everything.objects.values_list("integer", flat=True).get(integer=1), int | None)
    Everything.objects.create(integer=[])  # type: ignore[misc]
