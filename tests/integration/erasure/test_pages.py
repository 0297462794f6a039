"""Forms, Django REST framework and the admin with erased values, and the admin's action."""

import re

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.db import models
from django.forms import modelform_factory
from django.test import Client
from django.urls import path
from rest_framework import serializers

from django_outbox.encryption import Erased, begin_anew, erase, is_erased
from django_outbox.encryption.admin import EraseMixin
from tests.integration.erasure.conftest import NURSE_VALUES, nurse, patient, subject
from tests.integration.erasure.models import Nurse, Visit

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]

EDITABLE = ["number", *(name for name in NURSE_VALUES if name != "binary")]
LIST = "/admin/clinic/nurse/"
site = admin.AdminSite("clinic")


@admin.register(Nurse, site=site)
class NurseAdmin(EraseMixin, admin.ModelAdmin):
    list_display = ["number", *NURSE_VALUES]
    sortable_by = ["number"]


urlpatterns = [path("admin/", site.urls)]


class NurseSerializer(serializers.ModelSerializer):
    class Meta:
        model = Nurse
        fields = EDITABLE


class VisitSerializer(serializers.ModelSerializer):
    class Meta:
        model = Visit
        fields = ["patient", "notes"]


@pytest.fixture
def erased():
    erase(subject(nurse()))
    return Nurse.objects.get()


@pytest.fixture
def browse(settings, monkeypatch):
    settings.ROOT_URLCONF = __name__
    monkeypatch.setattr(NurseAdmin, "has_view_permission", lambda *args: True)

    def log_in(*permissions, **flags):
        user = User.objects.create(username=f"u{User.objects.count()}", is_staff=True, **flags)
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
        client = Client()
        client.force_login(user)
        return client

    return log_in


def is_all_erased():
    return {type(value) for value in Nurse.objects.values_list(*NURSE_VALUES).get()} == {Erased}


def test_a_form_keeps_erased_values_and_refuses_new_ones(erased):
    form_class = modelform_factory(Nurse, fields=EDITABLE)
    shown = form_class(instance=erased)
    assert " required" not in str(shown["text"])
    form = form_class({"number": "7", "json": shown["json"].value()}, instance=erased)
    assert (form.errors, form.changed_data) == ({}, [])
    form.save()
    assert is_all_erased()
    data = {"number": "7", "text": "back", "boolean": "on"}
    refused = form_class(data, instance=Nurse.objects.get())
    assert {name: errors[0].code for name, errors in refused.errors.as_data().items()} == {
        "text": "erased",
        "boolean": "erased",
    }
    begin_anew("nurse:7")
    form_class(data, instance=Nurse.objects.get()).save()
    assert Nurse.objects.values_list("text", "boolean", "integer").get() == ("back", True, "")


def test_a_serializer_shows_null_and_accepts_it_back(erased):
    shown = NurseSerializer(erased).data
    assert shown == {**dict.fromkeys(EDITABLE), "number": "7"}
    for data in (shown, {"number": "7"}):
        serializer = NurseSerializer(Nurse.objects.get(), data=data)
        serializer.is_valid(raise_exception=True)
        serializer.save()
        assert is_all_erased()
    ada = patient()
    erase(subject(ada))
    for serializer, name in (
        (NurseSerializer(erased, data={"integer": 1}, partial=True), "integer"),
        (VisitSerializer(data={"patient": str(ada.uid), "notes": "back"}), "notes"),
    ):
        assert not serializer.is_valid()
        assert serializer.errors[name][0].code == "erased"


def test_a_row_cannot_be_moved_to_an_erased_person():
    ada, bob, cem = patient("Ada"), patient("Bob"), patient("Cem")
    Visit.objects.create(patient=ada, notes="a broken arm")
    erase(subject(bob))
    form_class = modelform_factory(Visit, fields=["patient"])
    data = {"patient": str(bob.uid)}
    serializer = VisitSerializer(Visit.objects.get(), data=data, partial=True)
    assert not serializer.is_valid()
    assert serializer.errors["patient"][0].code == "erased"
    assert form_class(data, instance=Visit.objects.get()).has_error("patient", "erased")
    form_class({"patient": str(cem.uid)}, instance=Visit.objects.get()).save()
    serializer = VisitSerializer(Visit.objects.get(), data={"patient": None}, partial=True)
    serializer.is_valid(raise_exception=True)
    assert serializer.save().notes == "a broken arm"


def test_a_serializer_refuses_a_default_value_for_an_erased_person(erased):
    serializer = NurseSerializer(data={"number": "7"})
    assert not serializer.is_valid()
    assert serializer.errors["number"][0].code == "erased"


def test_the_admin_lists_shows_and_saves_an_erased_row(erased, browse):
    change = f"{LIST}{erased.pk}/change/"
    for page in (LIST, change):
        assert browse().get(page).content.decode().count("(erased)") >= len(EDITABLE) - 1
    client = browse(is_superuser=True)
    assert client.get(change).status_code == 200
    assert client.post(change, {"number": "7", "json": "null"}).status_code == 302
    assert is_all_erased()


def test_the_action_needs_its_own_permission_and_a_confirmation(browse):
    chosen, _ = nurse("7"), nurse("8")
    data = {"action": "erase_persons", "_selected_action": [chosen.pk]}
    assert "erase_persons" not in browse().get(LIST).content.decode()
    browse().post(LIST, {**data, "erase": "yes"})
    client = browse("erase_subject")
    page = client.post(LIST, data).content.decode()
    assert all(text in page for text in ("nurse:7", "clinic.Nurse.text", "Copies in plaintext"))
    assert "Incoming webhooks" not in page  # None are stored.
    assert not is_erased("nurse:7")
    assert client.post(LIST, {**data, "erase": "yes"}).status_code == 200
    assert (is_erased("nurse:7"), is_erased("nurse:8")) == (True, False)
    assert LogEntry.objects.get().object_id == str(chosen.pk)


def test_the_confirmation_names_the_models_with_unencrypted_text(browse, define):
    chosen = nurse()
    key = models.ForeignKey(Nurse, models.CASCADE, related_name="+")
    define("Badge", nurse=key, name=models.TextField()).objects.create(nurse=chosen, name="Ada")
    data = {"action": "erase_persons", "_selected_action": [chosen.pk]}
    assert "clinic.Badge" in browse("erase_subject").post(LIST, data).content.decode()


def test_a_confirmation_covers_only_the_persons_that_it_named(browse):
    def confirm(page):
        form = re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page)
        return client.post(LIST, dict(form)).content.decode()

    chosen, client = nurse("7"), browse("erase_subject")
    asked = client.post(LIST, {"action": "erase_persons", "_selected_action": [chosen.pk]})
    chosen.number = "8"
    chosen.save()
    page = confirm(asked.content.decode())
    assert (is_erased("nurse:7"), is_erased("nurse:8")) == (False, False)
    assert all(text in page for text in ("Nobody was erased", "nurse:8"))
    confirm(page)
    assert (is_erased("nurse:7"), is_erased("nurse:8")) == (False, True)


def test_the_action_refuses_another_id_than_the_fields_use(browse, monkeypatch):
    chosen = nurse("a")
    nurse(str(chosen.pk))
    monkeypatch.setattr(NurseAdmin, "erasure_subject", ("nurse", "id"))
    data = {"action": "erase_persons", "_selected_action": [chosen.pk], "erase": "yes"}
    page = browse("erase_subject").post(LIST, data, follow=True).content.decode()
    assert "clinic.Nurse.number" in page
    assert not is_erased(("nurse", chosen.pk))


def test_the_mixin_must_know_the_subject():
    class UserAdmin(EraseMixin, admin.ModelAdmin):
        pass

    assert [each.id for each in UserAdmin(User, site).check()] == ["django_outbox_encryption.E090"]
    UserAdmin.erasure_subject = ("patient", "id")
    assert UserAdmin(User, site).check() == []
