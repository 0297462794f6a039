"""``bulk_create(update_conflicts=True)`` with an encrypted field in ``unique_fields``."""

import pytest
from django.core.exceptions import FieldError
from django.db import models
from django.test.utils import isolate_apps

from django_outbox.encryption import BlindIndexField, EncryptedTextField
from tests.encryptionapp.models import Branch, Customer
from tests.support.databases import on_databases

# MySQL takes no unique_fields.
pytestmark = [on_databases("postgresql", "sqlite"), pytest.mark.usefixtures("database")]


@pytest.mark.parametrize("name", ["tax_id", "tax_id_index"])
def test_an_upsert_updates_the_row_that_the_unique_index_finds(name):
    Customer.objects.create(name="old", tax_id="1-2")
    rows = [Customer(name="Ada", tax_id="12"), Customer(name="Bea", tax_id="3")]
    Customer.objects.bulk_create(rows, None, False, True, ["name"], [name])
    stored = Customer.objects.order_by("pk").values_list("name", "tax_id")
    assert [*stored] == [("Ada", "1-2"), ("Bea", "3")]


def test_an_upsert_uses_a_constraint_on_several_fields():
    Branch.objects.create(tenant="a", account="x")
    Branch.objects.bulk_create(
        [Branch(tenant=tenant, account="X") for tenant in "ab"],
        update_conflicts=True,
        unique_fields=["account", "tenant"],
        update_fields=["account"],
    )
    assert sorted(Branch.objects.values_list("tenant", "account")) == [("a", "X"), ("b", "X")]


@isolate_apps("tests.encryptionapp")
def test_an_upsert_without_a_unique_index_of_exactly_these_values_is_refused():
    class Card(models.Model):
        number = EncryptedTextField()
        last4 = BlindIndexField("number", index_name="last4", part="last:4", unique=True)

        class Meta:
            app_label = "encryptionapp"

    for model, name in (
        (Customer, "notes"),
        (Customer, "surname"),
        (Branch, "account"),
        (Card, "number"),
    ):
        with pytest.raises(FieldError, match=f"{name} is encrypted: unique_fields"):
            model.objects.bulk_create(
                [model()], update_conflicts=True, unique_fields=[name], update_fields=[name]
            )
