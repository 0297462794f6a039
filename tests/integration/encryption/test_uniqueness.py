"""A duplicate of an encrypted value is a validation error wherever a plain one is."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from django.core.exceptions import ValidationError
from django.db import connection, models
from django.db.models import F, Q
from django.db.models.functions import Lower
from django.forms import inlineformset_factory, modelform_factory, modelformset_factory
from django.test.utils import isolate_apps
from rest_framework import serializers

from django_outbox.encryption import BlindIndexField, EncryptedCharField
from tests.encryptionapp.models import Branch, Customer
from tests.support.databases import on_every_database

pytestmark = [
    pytest.mark.slow,
    on_every_database,
    pytest.mark.usefixtures("database"),
]


@pytest.fixture
def contacts(database):
    """Return a function that makes a model with a constraint. Only validation enforces it."""
    tables = []

    def make(*expressions, **options):
        with isolate_apps("tests.encryptionapp"):

            class Company(models.Model):
                class Meta:
                    app_label = "encryptionapp"

            class Contact(models.Model):
                company = models.ForeignKey(Company, models.CASCADE, null=True, blank=True)
                kind = models.CharField(max_length=10, blank=True)
                phone = EncryptedCharField(max_length=20, blank=True)
                phone_index = BlindIndexField("phone", normalisers=["digits"])
                name = EncryptedCharField(max_length=20, blank=True)
                name_index = BlindIndexField("name", normalisers=["casefold"])

                class Meta:
                    app_label = "encryptionapp"

        with connection.schema_editor() as editor:
            for model in (Company, Contact):
                editor.create_model(model)
                tables.insert(0, model)
        Contact._meta.constraints = [models.UniqueConstraint(*expressions, name="once", **options)]
        return SimpleNamespace(Company=Company, Contact=Contact)

    yield make
    with connection.schema_editor() as editor:
        for model in tables:
            editor.delete_model(model)


def serializer_for(model, fields, **options):
    meta = type("Meta", (), {"model": model, "fields": fields, **options})
    return type("Serializer", (serializers.ModelSerializer,), {"Meta": meta})


def formset_data(prefix, rows):
    data = {f"{prefix}-TOTAL_FORMS": len(rows), f"{prefix}-INITIAL_FORMS": 0}
    return data | {
        f"{prefix}-{n}-{name}": v for n, row in enumerate(rows) for name, v in row.items()
    }


@pytest.mark.parametrize(
    ("expressions", "options", "duplicate", "different"),
    [
        ((), {"fields": ["phone_index"]}, {}, {"phone": "13"}),
        ((), {"fields": ["kind", "phone_index"]}, {}, {"kind": "b"}),
        ((), {"fields": ["name_index", "phone_index"]}, {"name": "ADA"}, {"name": "Bo"}),
        ((), {"fields": ["phone_index"], "condition": Q(kind="a")}, {}, {"kind": "b"}),
        (
            (),
            {"fields": ["phone_index"], "condition": Q(name_index__isnull=False)},
            {},
            {"phone": "3"},
        ),
        ((), {"fields": ["company", "phone_index"], "nulls_distinct": False}, {}, {"phone": "3"}),
        ((Lower("kind"), F("phone_index").desc()), {}, {"kind": "A"}, {"kind": "b"}),
    ],
)
def test_forms_and_serializers_validate_each_kind_of_unique_constraint(
    contacts, expressions, options, duplicate, different
):
    model = contacts(*expressions, **options).Contact
    values = {"company": None, "kind": "a", "phone": "12", "name": "Ada"}
    row = model.objects.create(**values)
    form_class = modelform_factory(model, fields=list(values))
    serializer_class = serializer_for(model, list(values))
    taken = values | {"phone": "1-2"} | duplicate
    for data, is_valid in ((taken, False), (values | different, True)):
        assert form_class(data).is_valid() is is_valid
        assert serializer_class(data=data).is_valid() is is_valid
    with pytest.raises(ValidationError):
        model(**taken).validate_unique()
    assert serializer_class(row, data=taken).is_valid()
    assert form_class(taken, instance=row).is_valid()


def errors_of(instance, **options):
    try:
        instance.full_clean(**options)
    except ValidationError as error:
        return {name: len(messages) for name, messages in error.message_dict.items()}
    return {}


def test_validate_unique_turns_the_check_of_a_unique_index_off():
    Customer.objects.create(tax_id="12")
    assert errors_of(Customer(tax_id="1 2"), validate_constraints=False) == {"tax_id": 1}
    assert errors_of(Customer(tax_id="1 2"), validate_unique=False) == {}
    form_class = modelform_factory(Customer, fields=["tax_id"])
    assert len(form_class({"tax_id": "12"}).errors["tax_id"]) == 1
    form_class.validate_unique = lambda form: None
    assert form_class({"tax_id": "12"}).is_valid()


def test_validate_constraints_turns_the_check_of_a_unique_constraint_off(contacts):
    model = contacts(fields=["kind", "phone_index"]).Contact
    values = {"kind": "a", "phone": "12"}
    model.objects.create(**values)
    assert errors_of(model(**values)) == {"phone": 1}
    assert errors_of(model(**values), validate_unique=False) == {"phone": 1}
    assert errors_of(model(**values), validate_constraints=False) == {}
    assert errors_of(model(**values), exclude=["phone"]) == {}


def test_a_value_that_the_form_lacks_is_taken_from_the_instance(contacts):
    model = contacts(fields=["kind", "phone_index"]).Contact
    model.objects.create(kind="a", phone="12")
    form_class = modelform_factory(model, fields=["phone"])
    assert len(form_class({"phone": "12"}, instance=model(kind="a")).errors["phone"]) == 1
    assert form_class({"phone": "12"}, instance=model(kind="b")).is_valid()


def test_a_second_blank_value_violates_a_unique_blind_index(contacts):
    model = contacts(fields=["phone_index"]).Contact
    model.objects.create(phone="")
    assert modelform_factory(model, fields=["phone"])({"phone": ""}).has_error("phone", "unique")
    assert modelform_factory(model, fields=["kind"])({"kind": "a"}).is_valid()


def test_the_message_and_code_of_a_constraint_are_used(contacts):
    custom = {"violation_error_message": "100%% taken", "violation_error_code": "taken"}
    model = contacts(fields=["phone_index"], **custom).Contact
    model.objects.create(phone="1")
    assert modelform_factory(model, fields=["phone"])({"phone": "1"}).errors == {
        "phone": ["100% taken"]
    }
    serializer = serializer_for(model, ["phone"])(data={"phone": "1"})
    assert not serializer.is_valid()
    assert [(str(e), e.code) for e in serializer.errors["phone"]] == [("100% taken", "taken")]


@pytest.mark.parametrize(
    ("model", "rows", "is_valid"),
    [
        (Customer, [{"tax_id": "12"}, {"tax_id": "12"}], False),
        (Customer, [{"tax_id": "12"}, {"tax_id": "1 2"}], False),
        (Customer, [{"tax_id": "12"}, {"tax_id": "1 2", "DELETE": "on"}], True),
        (Customer, [{"tax_id": "", "name": "a"}, {"tax_id": "", "name": "b"}], True),
        (Branch, [{"tenant": "a", "account": "X"}, {"tenant": "a", "account": "x"}], False),
        (Branch, [{"tenant": "a", "account": "X"}, {"tenant": "b", "account": "x"}], True),
    ],
)
def test_a_formset_detects_duplicates_among_its_forms(model, rows, is_valid):
    formset_class = modelformset_factory(model, fields=list(rows[0]), can_delete=True)
    formset = formset_class(formset_data("form", rows))
    assert formset.is_valid() is is_valid
    assert bool(formset.non_form_errors()) is not is_valid


def test_inlines_are_compared_with_each_other_and_with_stored_rows(contacts):
    made = contacts(fields=["company", "phone_index"])
    formset_class = inlineformset_factory(made.Company, made.Contact, fields=["phone"])

    def is_valid(company, *phones):
        data = formset_data("c", [{"phone": phone} for phone in phones])
        return formset_class(data, instance=company, prefix="c").is_valid()

    company = made.Company.objects.create()
    made.Contact.objects.create(company=company, phone="12")
    assert not is_valid(made.Company(), "34", "3-4")
    assert is_valid(made.Company(), "12", "34")
    assert not is_valid(company, "1-2")
    assert is_valid(made.Company.objects.create(), "12")


def test_a_partial_update_of_the_plain_field_of_a_constraint_is_validated(contacts):
    made = contacts(fields=["company", "phone_index"])
    first, second = (
        made.Contact.objects.create(company=made.Company.objects.create(), phone="1") for _ in "ab"
    )
    serializer_class = serializer_for(made.Contact, ["company", "phone"])
    moved = serializer_class(second, data={"company": first.company_id}, partial=True)
    assert not moved.is_valid()
    assert [error.code for error in moved.errors["non_field_errors"]] == ["unique"]


def test_a_renamed_serializer_field_and_a_proxy_are_validated():
    with isolate_apps("tests.encryptionapp"):

        class Proxy(Customer):
            class Meta:
                app_label = "encryptionapp"
                proxy = True

    Customer.objects.create(tax_id="12")
    serializer_class = serializer_for(Proxy, ["vat"], extra_kwargs={"vat": {"source": "tax_id"}})
    serializer = serializer_class(data={"vat": "1 2"})
    assert not serializer.is_valid()
    assert [error.code for error in serializer.errors["vat"]] == ["unique"]
    assert list(Proxy.objects.in_bulk(["12"], field_name="tax_id")) == ["12"]
