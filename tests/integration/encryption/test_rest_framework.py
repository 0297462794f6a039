"""Django REST framework's ModelSerializer over values that cannot be read."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import pytest
from django.http import QueryDict

from django_outbox.encryption.masking import MASK
from tests.encryptionapp.models import Customer, Everything
from tests.integration.encryption.conftest import entry, stored

pytest.importorskip("rest_framework")
from rest_framework import serializers
from rest_framework.renderers import JSONRenderer
from rest_framework.serializers import ModelSerializer

pytestmark = pytest.mark.usefixtures("closed_cursors")

VALUES: dict[str, Any] = {
    "text": "x",
    "char": "y",
    "email": "a@b.tr",
    "integer": 1,
    "boolean": True,
    "json": {"a": 1},
    "date": date(2026, 1, 2),
    "datetime": datetime(2026, 1, 2, tzinfo=UTC),
    "decimal": Decimal("1.50"),
    "binary": b"x",
}


class EverythingSerializer(ModelSerializer):
    class Meta:
        model = Everything
        fields = list(VALUES)


def serialised(row: Everything) -> dict[str, Any]:
    """What a client gets."""
    text = JSONRenderer().render(EverythingSerializer(row).data)
    found: dict[str, Any] = json.loads(text)
    return found


@pytest.fixture
def unreadable(rings: Any) -> Everything:
    row = Everything.objects.create(**VALUES)
    rings(default=[entry("b")], ON_ERROR="sentinel")
    return row


def test_a_client_that_sends_back_what_it_was_shown_changes_nothing(
    unreadable: Everything, rings: Any
):
    before = {name: stored(unreadable, name) for name in VALUES}
    shown = serialised(Everything.objects.get())
    assert shown == dict.fromkeys(VALUES, MASK)
    for keys in ([entry("b")], [entry("b"), entry("a", "retired")]):
        rings(default=keys, ON_ERROR="sentinel")
        put = EverythingSerializer(Everything.objects.get(), data=shown)
        assert not put.is_valid()
        assert set(put.errors) == set(VALUES)
        assert {errors[0].code for errors in put.errors.values()} == {"masked"}
    rings(default=[entry("b")], ON_ERROR="sentinel")
    patch = EverythingSerializer(Everything.objects.get(), data={"char": "new"}, partial=True)
    assert patch.is_valid(), patch.errors
    patch.save()
    del before["char"]
    assert {name: stored(unreadable, name) for name in before} == before
    assert serialised(Everything.objects.get())["char"] == "new"


def test_the_browsable_api_shows_no_checkbox_for_what_cannot_be_read(unreadable: Everything):
    serializer = EverythingSerializer(Everything.objects.get())
    assert serializer.data["boolean"] == MASK
    assert serializer.fields["boolean"].style["base_template"] == "input.html"


def test_a_checkbox_that_could_not_be_shown_is_not_taken_for_cleared(unreadable: Everything):
    before = stored(unreadable, "boolean")
    form = EverythingSerializer(Everything.objects.get(), data=QueryDict("text=new&char=new"))
    assert form.is_valid(), form.errors
    form.save()
    assert stored(unreadable, "boolean") == before


def test_a_checkbox_under_another_name_is_not_taken_for_cleared(unreadable: Everything):
    class Renaming(ModelSerializer):
        class Meta:
            model = Everything
            fields = ["text", "is_vip"]
            extra_kwargs = {"is_vip": {"source": "boolean"}}

    before = stored(unreadable, "boolean")
    form = Renaming(Everything.objects.get(), data=QueryDict("text=new"))
    assert form.is_valid(), form.errors
    form.save()
    assert stored(unreadable, "boolean") == before


def test_what_can_be_read_is_shown_and_taken_as_ever(database: Any):
    row = Everything.objects.create(**VALUES)
    shown = serialised(Everything.objects.get())
    assert (shown["boolean"], shown["integer"], shown["json"]) == (True, 1, {"a": 1})
    put = EverythingSerializer(row, data={**shown, "boolean": False, "text": "new"})
    assert put.is_valid(), put.errors
    put.save()
    read = Everything.objects.get()
    assert (read.boolean, read.text, read.date) == (False, "new", VALUES["date"])


def test_a_serialiser_field_of_the_projects_own_is_kept():
    class NameSerializer(ModelSerializer):
        class Meta:
            model = Customer
            fields = ["name", "notes"]

    assert type(NameSerializer().fields["name"]).__name__ == "CharField"


class DeclaredSerializer(ModelSerializer):
    text = serializers.ChoiceField(["x", "y"])
    char = serializers.CharField(default="a default")
    boolean = serializers.BooleanField()
    integer = serializers.IntegerField()
    date = serializers.DateField(allow_null=True)
    decimal = serializers.DecimalField(12, 2)
    json = serializers.DictField()

    class Meta:
        model = Everything
        fields = ["text", "char", "boolean", "integer", "date", "decimal", "json"]


def test_declared_fields_show_the_mask_and_refuse_it(unreadable: Everything, rings: Any):
    shown = DeclaredSerializer(Everything.objects.get()).data
    assert shown == dict.fromkeys(DeclaredSerializer.Meta.fields, MASK)
    for keys in ([entry("b")], [entry("b"), entry("a", "retired")]):
        rings(default=keys, ON_ERROR="sentinel")
        put = DeclaredSerializer(Everything.objects.get(), data={**shown, "char": f"{MASK}; more"})
        assert not put.is_valid()
        codes = {name: errors[0].code for name, errors in put.errors.items()}
        assert codes == dict.fromkeys(shown, "masked")


@pytest.mark.parametrize("data", [{}, QueryDict("other=1")])
def test_declared_fields_that_are_left_out_keep_unreadable_values(
    unreadable: Everything, data: Any
):
    before = {name: stored(unreadable, name) for name in VALUES}
    put = DeclaredSerializer(Everything.objects.get(), data=data)
    assert put.is_valid(), put.errors
    put.save()
    assert {name: stored(unreadable, name) for name in VALUES} == before


def test_a_serializer_without_a_model_shows_the_mask(unreadable: Everything):
    class Plain(serializers.Serializer):
        boolean = serializers.BooleanField()

    assert Plain(Everything.objects.values("boolean"), many=True).data == [{"boolean": MASK}]
