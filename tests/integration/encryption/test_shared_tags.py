"""Values that differ stay apart, even if the normalisers give them one tag."""

from unittest.mock import patch

import pytest
from django.core.exceptions import ValidationError
from django.db import transaction
from django.db.models import Q
from django.forms import modelform_factory
from rest_framework import serializers

from django_outbox.encryption import BlindIndexField, crypto, shared_tags
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.search_box import blind_condition
from tests.encryptionapp.models import Customer, Everything, Legacy, Order
from tests.integration.encryption.conftest import entry, put_stored
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [on_every_database_and_mongodb, pytest.mark.usefixtures("database")]


def stored_earlier(tax_id):
    with patch.object(shared_tags, "refuse_new_letters"):
        return Customer.objects.create(tax_id=tax_id)


class CustomerSerializer(serializers.ModelSerializer):
    class Meta:
        model = Customer
        fields = ["name", "tax_id"]


@pytest.mark.parametrize(
    "write",
    [
        lambda row: Customer.objects.create(tax_id="PT2"),
        lambda row: Customer.objects.bulk_create([Customer(tax_id="PT2")]),
        lambda row: Customer.objects.update(tax_id="PT1"),
        lambda row: Customer(pk=row.pk, tax_id="PT1").save(),
        lambda row: Customer.objects.bulk_update([Customer(pk=row.pk, tax_id="PT1")], ["tax_id"]),
        lambda row: Customer.objects.update_or_create(tax_id="PT1", defaults={"name": "other"}),
    ],
)
def test_digits_refuses_a_new_value_with_letters(write):
    row = stored_earlier("DE1")
    with pytest.raises(ValidationError, match="without letters"), transaction.atomic():
        write(row)
    assert list(Customer.objects.values_list("tax_id", "name")) == [("DE1", "")]


@pytest.mark.parametrize("value", ["DE1", "n/a"])
def test_an_older_value_with_letters_can_be_saved_unchanged(value):
    stored_earlier(value)
    row = Customer.objects.get(tax_id=value.upper())
    row.full_clean()
    row.save()
    Customer.objects.bulk_update([row], ["name", "tax_id"])
    assert Customer.objects.get().tax_id == value


def test_forms_and_serializers_accept_only_the_letters_that_the_row_has():
    row = stored_earlier("DE1")
    form = modelform_factory(Customer, fields=["tax_id"])
    assert form({"tax_id": "DE1"}, instance=row).is_valid()
    assert CustomerSerializer(row, data={"tax_id": "DE1"}).is_valid()
    for instance in (row, None):
        assert form({"tax_id": "PT2"}, instance=instance).has_error("tax_id", "letters")
        serializer = CustomerSerializer(instance, data={"tax_id": "PT2"})
        assert not serializer.is_valid()
        assert serializer.errors["tax_id"][0].code == "letters"


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["de-1"], ["DE1"]),
        (["1"], ["DE1"]),
        (["PT1"], []),
        (["PT2"], []),
        (["PT1", "2"], ["2"]),
        ([""], []),
        (["", "2"], ["2"]),
        (["tbd"], []),
        (["", "N/A"], ["n/a"]),
    ],
)
def test_filter_and_exclude_divide_the_table(texts, expected):
    values = {"DE1", "2", "n/a", None}
    for value in values:
        stored_earlier(value)
    found = Customer.objects.filter(tax_id__in=texts)
    others = Customer.objects.exclude(tax_id__in=texts)
    assert [row.tax_id for row in found] == expected
    assert {row.tax_id for row in others} == values - set(expected)


def test_a_lookup_is_refused_if_too_many_values_have_its_tag(monkeypatch):
    Legacy.objects.create(tax_id="?")
    monkeypatch.setattr(shared_tags, "LIMIT", -1)
    with pytest.raises(SearchRefused, match="identifier"):
        Legacy.objects.filter(tax_id="-").exists()
    assert not Legacy.objects.filter(tax_id="").exists()


def test_a_lookup_is_refused_if_a_value_with_its_tag_is_unreadable(rings):
    stored_earlier("DE1")
    rings(default=[entry("b")])
    with pytest.raises(SearchRefused, match="key 'a'"):
        Customer.objects.filter(tax_id="PT1").exists()


def test_a_search_box_learns_of_the_refusal_before_its_query_runs(monkeypatch):
    Customer.objects.create(tax_id="1")
    monkeypatch.setattr(shared_tags, "LIMIT", -1)
    with pytest.raises(SearchRefused):
        blind_condition(Customer.objects.all(), "tax_id", "DE1")
    assert blind_condition(Customer.objects.all(), "tax_id", "1")


def test_exclude_keeps_erased_values():
    erased, other = Customer.objects.create(tax_id="1"), Customer.objects.create(tax_id="2")
    put_stored(erased, "tax_id", crypto.ERASED)
    orders = [Order.objects.create(customer=each, number=1) for each in (erased, None, other)]
    assert list(Customer.objects.exclude(tax_id="2")) == [erased]
    assert list(Customer.objects.filter(~Q(tax_id__in=["2", "n/a", ""]))) == [erased]
    assert set(Order.objects.exclude(customer__tax_id="2")) == set(orders[:2])


def test_addresses_that_differ_in_a_sharp_s_do_not_match():
    rows = [Everything.objects.create(email=f"a@{name}.example") for name in ("gross", "groß")]
    assert Everything.objects.get(email="A@GROSS.example") == rows[0]
    assert Everything.objects.get(email="A@groß.example") == rows[1]
    index = BlindIndexField("email", normalisers=["email"], index_name="domain", part="domain")
    assert index.parts_searched("@Groß.example") >= {index.part_of("a@groß.example")}
    assert index.part_of("a@groß.example") != index.part_of("a@gross.example")
