"""The admin's log has no encrypted value in plaintext, and an erasure removes those of old entries."""

import json
from types import SimpleNamespace

import pytest
from django.contrib import admin
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth.models import User
from django.contrib.contenttypes.models import ContentType
from django.db import models
from django.test import Client
from django.urls import path
from django.utils.functional import cached_property

from django_outbox.encryption import (
    BlindIndexField,
    EncryptedBooleanField,
    EncryptedCharField,
    erase,
)
from tests.integration.erasure.conftest import patient, subject
from tests.integration.erasure.models import Patient
from tests.support.databases import on_every_database

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]

NAME = "Lovelace"


@pytest.fixture
def clerk(clinic):
    yield User.objects.create_superuser("clerk")
    ContentType.objects.clear_cache()


@pytest.fixture
def ward(define):
    """Wards have plain names, guests encrypted ones, and a meal is named after its guest."""
    ward = define("Ward", title=models.CharField(max_length=20), __str__=lambda self: self.title)
    guest = define(
        "Guest",
        ward=models.ForeignKey(ward, models.CASCADE),
        name=EncryptedCharField(max_length=20),
        __str__=lambda self: self.name.upper(),
    )
    meal = define(
        "Meal",
        guest=models.ForeignKey(guest, models.CASCADE),
        __str__=lambda self: f"for {self.guest.name}",
    )
    return SimpleNamespace(Ward=ward, Guest=guest, Meal=meal, row=ward.objects.create(title="East"))


@pytest.fixture
def post(ward, clerk, settings):
    site = admin.AdminSite()
    inline = type("Guests", (admin.TabularInline,), {"model": ward.Guest})
    site.register(ward.Ward, inlines=[inline])
    site.register([ward.Guest, ward.Meal])
    settings.ROOT_URLCONF = type("Urls", (), {"urlpatterns": [path("admin/", site.urls)]})
    client = Client()
    client.force_login(clerk)

    def send(page, **data):
        assert client.post(f"/admin/clinic/{page}", data).status_code == 302

    return send


def names():
    return list(LogEntry.objects.order_by("pk").values_list("object_repr", flat=True))


def log_text():
    return str(list(LogEntry.objects.values())).title()


def test_adding_changing_and_deleting_log_the_default_name(ward, post):
    post("guest/add/", ward=ward.row.pk, name=NAME)
    guest = ward.Guest.objects.get()
    post(f"guest/{guest.pk}/change/", ward=ward.row.pk, name=f"{NAME} 2")
    meals = [ward.Meal.objects.create(guest=guest).pk for _ in range(2)]
    post("meal/", action="delete_selected", _selected_action=meals, post="yes")
    post(f"guest/{guest.pk}/delete/", post="yes")
    expected = [f"Guest object ({guest.pk})"] * 3 + [f"Meal object ({pk})" for pk in meals]
    assert sorted(names()) == sorted(expected)
    assert LogEntry.objects.order_by("pk").first().object_id == str(guest.pk)


def test_inlines_are_renamed_in_the_change_message(ward, post):
    changed, deleted = (ward.Guest.objects.create(ward=ward.row, name=NAME) for _ in range(2))
    forms = {"TOTAL_FORMS": 3, "INITIAL_FORMS": 2, "2-name": NAME}
    forms |= {"0-id": changed.pk, "0-name": f"{NAME} 2"}
    forms |= {"1-id": deleted.pk, "1-name": NAME, "1-DELETE": "on"}
    data = {f"guest_set-{name}": value for name, value in forms.items()}
    post(f"ward/{ward.row.pk}/change/", title="East", **data)
    assert names() == ["East"]
    assert NAME not in log_text()
    message = LogEntry.objects.get().get_change_message()
    assert f"Changed Name for guest “Guest object ({changed.pk})”" in message
    assert message.count("Guest object") == 3


def swallowing(row):
    try:
        return row.name
    except Exception:
        return "unknown"


@pytest.mark.parametrize(
    ("name_of", "is_kept"),
    [
        (lambda row: f"card {row.pk}", True),
        (lambda row: f"in ward {row.patient.ward}", True),
        (lambda row: row.cached, False),
        (lambda row: row.annotated, False),
        (lambda row: row.patient.name, False),
        (lambda row: vars(row)["name"], False),
        (lambda row: "pregnant" if row.is_pregnant else "", False),
        (lambda row: Patient.objects.values_list("name", flat=True).get(), False),
        (swallowing, False),
    ],
)
def test_a_name_is_kept_unless_it_depends_on_an_encrypted_value(define, clerk, name_of, is_kept):
    card = define(
        "Card",
        patient=models.ForeignKey(Patient, models.CASCADE),
        name=EncryptedCharField(max_length=20),
        name_index=BlindIndexField("name"),
        is_pregnant=EncryptedBooleanField(default=True),
        cached=cached_property(lambda self: self.name),
        __str__=name_of,
    )
    row = card.objects.create(patient=patient(NAME, ward="East"), name=NAME)
    row.annotated = NAME
    name = str(row)
    LogEntry.objects.log_actions(clerk.pk, [row], CHANGE)
    assert names() == [name if is_kept else f"Card object ({row.pk})"]
    assert row.name == NAME


@on_every_database
def test_an_erasure_renames_old_entries(ward, clerk):
    def log(model, pk, name, message=""):
        content_type = ContentType.objects.get_for_model(model)
        columns = {"object_id": pk, "object_repr": name, "change_message": message}
        LogEntry.objects.create(user=clerk, content_type=content_type, action_flag=2, **columns)

    erased = patient(NAME)
    other = patient("Grace")
    meal = ward.Meal.objects.create(guest=ward.Guest.objects.create(ward=ward.row, name=NAME))
    changes = [{"added": {"name": "guest", "object": NAME}}, {"changed": {"fields": ["Title"]}}]
    log(Patient, erased.pk, NAME)
    log(Patient, other.pk, "bed 4")
    log(ward.Guest, 999, NAME)
    log(ward.Meal, meal.pk, f"for {NAME}")
    log(ward.Ward, ward.row.pk, "East", json.dumps(changes))
    before = log_text()
    erase(subject(erased), dry_run=True)
    assert log_text() == before

    erase(subject(erased))
    assert NAME not in log_text()
    assert names() == [
        f"Patient object ({erased.pk})",
        "bed 4",
        "Guest object (999)",
        f"Meal object ({meal.pk})",
        "East",
    ]
    message = LogEntry.objects.get(object_repr="East").get_change_message()
    assert message == "Added guest “Guest object”. Changed Title."


@on_every_database
def test_an_erasure_finds_the_persons_names_in_entries_of_deleted_rows(define, clerk, monkeypatch):
    monkeypatch.setattr(Patient, "__str__", lambda self: self.name)
    stay = define(
        "Stay",
        patient=models.ForeignKey(Patient, models.CASCADE, null=True),
        __str__=lambda self: f"of {self.patient.name}" if self.patient else "walk-in",
    )
    room = define("Room", title=models.CharField(max_length=20), __str__=lambda self: self.title)
    erased = patient(NAME)
    inline = json.dumps([{"added": {"name": "stay", "object": f"of {NAME}"}}])
    for model, pk, name, message in [
        (Patient, erased.pk, "Byron", inline),
        (stay, 1, f"of {NAME.upper()}", ""),
        (stay, 2, "of Byron", ""),
        (stay, 3, "walk-in", ""),
        (room, 1, "Byron room", ""),
    ]:
        content_type = ContentType.objects.get_for_model(model)
        columns = {"object_id": pk, "object_repr": name, "change_message": message}
        LogEntry.objects.create(user=clerk, content_type=content_type, action_flag=2, **columns)

    erase(subject(erased))
    assert NAME not in log_text()
    assert names()[1:] == ["Stay object (1)", "Stay object (2)", "walk-in", "Byron room"]
