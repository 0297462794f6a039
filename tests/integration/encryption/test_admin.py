# ruff: noqa: RUF001 - Turkish letters are what is tested here
"""Forms and the admin: people see and fill in clear values; pages of others show none."""

from __future__ import annotations

import logging
import re
from typing import Any

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.contrib.messages.storage.cookie import CookieStorage
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.test import Client, RequestFactory
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.views.debug import get_default_exception_reporter_filter, technical_500_response

from django_outbox.encryption.admin import BlindSearchMixin
from tests.encryptionapp.models import Customer, Everything, Order
from tests.integration.encryption.conftest import put_stored, stored

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("closed_cursors")]

SECRET = "98765432109"

site = admin.AdminSite("encryption")


@admin.register(Customer, site=site)
class CustomerAdmin(BlindSearchMixin, admin.ModelAdmin):  # type: ignore[type-arg]
    list_display = ["name"]
    search_fields = ["name"]
    blind_search_fields = ["tax_id", "surname"]


@admin.register(Everything, site=site)
class EverythingAdmin(BlindSearchMixin, admin.ModelAdmin):  # type: ignore[type-arg]
    list_display = ["pk"]
    blind_search_fields = ["email", "integer"]


blind_site = admin.AdminSite("blind")
blind_site.register(Order, autocomplete_fields=["customer"])


@admin.register(Customer, site=blind_site)
class BlindCustomerAdmin(BlindSearchMixin, admin.ModelAdmin):  # type: ignore[type-arg]
    ordering = ["pk"]
    blind_search_fields = ["tax_id"]


def fails(request: HttpRequest) -> HttpResponse:
    row = Customer.objects.only("name").get(name="n")
    Customer.objects.filter(pk=row.pk).values_list("tax_id", "notes")[0]
    raise AssertionError


urlpatterns = [path("admin/", site.urls), path("blind/", blind_site.urls), path("fails/", fails)]


@pytest.fixture
def client(settings: Any) -> Client:
    settings.ROOT_URLCONF = __name__
    User.objects.create_superuser("root", password="x")
    client = Client()
    assert client.login(username="root", password="x")
    return client


def test_a_row_is_added_and_changed_in_the_admin(client: Client):
    address = "/admin/encryptionapp/customer/"
    data = {"name": "n", "tax_id": SECRET, "surname": "Yılmaz", "notes": "private"}
    assert client.post(f"{address}add/", data).status_code == 302
    row = Customer.objects.get(tax_id=SECRET)
    assert (stored(row, "notes") or "").startswith("ob1.g.")
    page = client.get(f"{address}{row.pk}/change/").content.decode()
    assert SECRET in page
    client.post(f"{address}{row.pk}/change/", {**data, "notes": "", "surname": ""})
    row.refresh_from_db()
    assert (row.notes, row.surname, row.tax_id) == ("", "", SECRET)
    for logged in LogEntry.objects.all():
        assert SECRET not in f"{logged.object_repr} {logged.change_message}"
    for where in (address, f"{address}{row.pk}/history/", f"{address}{row.pk}/delete/"):
        assert SECRET not in client.get(where).content.decode()


def test_a_taken_value_is_told_at_its_field_in_the_admin(client: Client):
    Customer.objects.create(tax_id=SECRET)
    page = client.post("/admin/encryptionapp/customer/add/", {"tax_id": "987 654 321 09"})
    assert page.status_code == 200
    assert list(page.context["adminform"].form.errors) == ["tax_id"]


@pytest.mark.parametrize(
    ("asked", "found"),
    [
        (SECRET, {"n"}),
        ("987 654-321 09", {"n"}),
        ("YILMAZ", {"n"}),
        ("oth", {"other"}),
        ("9876", set()),
        ("", {"n", "other"}),
    ],
)
def test_the_search_box_finds_whole_sealed_values(asked: str, found: set[str], client: Client):
    Customer.objects.create(name="n", tax_id=SECRET, surname="yılmaz")
    Customer.objects.create(name="other")
    page = client.get("/admin/encryptionapp/customer/", {"q": asked})
    assert {row.name for row in page.context["cl"].result_list} == found
    assert 'name="q"' in page.content.decode()


def test_autocomplete_needs_no_search_fields_and_keeps_the_term_from_the_database(client: Client):
    assert blind_site.check(None) == []
    row = Customer.objects.create(name="n", tax_id=SECRET)
    other = Customer.objects.create(name="other")

    def found(term):
        field = {"app_label": "encryptionapp", "model_name": "order", "field_name": "customer"}
        results = client.get("/blind/autocomplete/", {**field, "term": term}).json()["results"]
        return [int(each["id"]) for each in results]

    with CaptureQueriesContext(connection) as queries:
        assert found(SECRET) == [row.pk]
        assert "encryptionapp_customer" in str(queries.captured_queries)
        assert SECRET not in str(queries.captured_queries)
    assert found("other") == []
    assert found("") == [row.pk, other.pk]


def test_the_search_box_is_there_for_sealed_fields_alone(client: Client):
    row = Everything.objects.create(email="Ayse@example.com")
    Everything.objects.create()
    page = client.get("/admin/encryptionapp/everything/", {"q": "ayse@EXAMPLE.com"})
    assert [r.pk for r in page.context["cl"].result_list] == [row.pk]
    assert 'name="q"' in page.content.decode()


@pytest.mark.parametrize(
    ("asked", "found"), [("abc", set()), ("1.5", set()), (" 12 ", {12}), ("a@b.tr", {7})]
)
def test_the_search_box_asks_no_field_that_cannot_have_such_a_value(
    asked: str, found: set[int], client: Client
):
    Everything.objects.create(integer=12)
    Everything.objects.create(integer=7, email="a@b.tr")
    page = client.get("/admin/encryptionapp/everything/", {"q": asked})
    assert {row.integer for row in page.context["cl"].result_list} == found


def test_a_term_of_which_the_index_leaves_nothing_does_not_find_empty_values(client: Client):
    Customer.objects.create(name="nobody", tax_id="", surname="")
    page = client.get("/admin/encryptionapp/customer/", {"q": "Smith"})
    assert list(page.context["cl"].result_list) == []


def test_every_type_goes_through_its_form(client: Client):
    data = {
        "text": "t",
        "char": "c",
        "email": "a@b.tr",
        "integer": "0",
        "decimal": "1.50",
        "boolean": "false",
        "date": "2026-01-02",
        "datetime_0": "2026-01-02",
        "datetime_1": "03:04:05",
        "json": '{"a": 1}',
    }
    assert client.post("/admin/encryptionapp/everything/add/", data).status_code == 302
    row = Everything.objects.get()
    assert (row.integer, str(row.decimal), row.boolean, row.json) == (0, "1.50", False, {"a": 1})
    page = client.get(f"/admin/encryptionapp/everything/{row.pk}/change/").content.decode()
    for shown in ('value="0"', 'value="1.50"', 'value="2026-01-02"', 'value="03:04:05"'):
        assert shown in page
    client.post(f"/admin/encryptionapp/everything/{row.pk}/change/", {})
    row.refresh_from_db()
    assert (row.text, row.integer, row.boolean) == ("", None, None)


@pytest.mark.parametrize("how", ["cut off", "of another column"])
def test_an_exception_page_with_debug_shows_no_value(
    how: str, client: Client, settings: Any, caplog: Any
):
    """The value is clear in frames of ours while it is opened; Django prints frames' variables."""
    caplog.set_level(logging.DEBUG)
    settings.DEBUG = True
    row = Customer.objects.create(name="n", tax_id=SECRET, notes=SECRET)
    raw = stored(row, "notes") or ""
    put_stored(row, "tax_id", {"cut off": raw[:-5], "of another column": raw}[how])
    client.raise_request_exception = False
    page = client.get("/fails/")
    assert page.status_code == 500
    text = page.content.decode()
    assert "encryptionapp.customer.tax_id" in text
    assert f"pk {row.pk}" in text
    assert len(re.findall("Traceback", text)) > 0
    assert SECRET not in text
    logged = caplog.text
    assert SECRET not in re.sub(r"UPDATE encryptionapp_customer.*", "", logged)


def test_an_exception_page_for_a_refused_value_shows_no_variable_of_ours(
    rf: RequestFactory, settings: Any
):
    settings.DEBUG = True
    refused = Everything()
    refused.integer = f"{SECRET}x"
    with pytest.raises(TypeError) as caught:
        refused.save()
    page = technical_500_response(rf.get("/"), caught.type, caught.value, caught.tb)
    text = page.content.decode()
    assert "expected a whole number, got str" in text
    frames = text.split('<li class="frame')
    ours = [frame for frame in frames if "django_outbox/encryption" in frame]
    assert not any(SECRET in frame for frame in ours)


def test_with_the_masking_filter_an_exception_page_shows_no_value_of_djangos_frames_either(
    client: Client, settings: Any, request: pytest.FixtureRequest
):
    settings.DEBUG = True
    settings.DEFAULT_EXCEPTION_REPORTER_FILTER = (
        "django_outbox.encryption.debug.MaskingReporterFilter"
    )
    get_default_exception_reporter_filter.cache_clear()
    request.addfinalizer(get_default_exception_reporter_filter.cache_clear)
    row = Customer.objects.create(name="n", notes="x", tax_id="1")
    put_stored(row, "tax_id", SECRET)
    client.raise_request_exception = False
    text = client.get("/fails/", {"q": "1"}).content.decode()
    assert "apply_converters" in text
    assert "PlaintextFound" in text
    assert "ALLOW_PLAINTEXT" in text
    assert SECRET not in text
    text = client.post("/fails/", {"tax_id": SECRET, "pin": SECRET}).content.decode()
    assert "pin" in text
    assert SECRET not in text


@pytest.mark.parametrize("button", ["_save", "_continue", "_addanother"])
@pytest.mark.parametrize("is_personal", [True, False])
def test_a_notice_does_not_put_a_decrypted_value_into_a_cookie(
    client: Client, monkeypatch: pytest.MonkeyPatch, button: str, is_personal: bool
):
    monkeypatch.setattr(Customer, "__str__", lambda row: row.notes if is_personal else row.name)
    address = "/admin/encryptionapp/customer/"
    data = {"name": "public", "tax_id": SECRET, "notes": "O'Hidden & <Co>", button: "1"}
    client.post(f"{address}add/", data)
    pk = Customer.objects.get().pk
    client.post(f"{address}{pk}/change/", data)
    client.post(f"{address}{pk}/delete/", {"post": "yes"})
    request = RequestFactory().get("/")
    request.COOKIES["messages"] = client.cookies["messages"].value
    notices = [str(each) for each in CookieStorage(request)]
    name = f"Customer object ({pk})" if is_personal else "public"
    assert [name in each for each in notices] == [True] * 3
    assert "Hidden" not in repr(notices)
