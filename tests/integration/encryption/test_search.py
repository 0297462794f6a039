# ruff: noqa: RUF001 - letters of other languages are what is tested here
"""Searching by decrypting: the function, the admin and REST framework."""

from __future__ import annotations

import pickle
from datetime import date

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.core.exceptions import FieldError
from django.db import connection
from django.db.models import Count
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import path
from rest_framework import generics, serializers
from rest_framework.test import APIRequestFactory

from django_outbox.contrib.rest_framework import EncryptedSearchFilter
from django_outbox.encryption import (
    Erased,
    SearchRefused,
    checks,
    conf,
    search,
    search_box,
    search_encrypted,
    stored_values,
    untagged,
)
from django_outbox.encryption.admin import BlindSearchMixin
from tests.encryptionapp.models import Customer, Everything, Order
from tests.integration.encryption.conftest import put_stored
from tests.integration.encryption.members import Member, members, without_named_indexes
from tests.support.databases import on_every_database, on_every_database_and_mongodb

pytestmark = pytest.mark.slow

__all__ = ["members"]


def found(text, fields=("surname", "notes"), rows=None, **limits):
    rows = Customer.objects.all() if rows is None else rows
    return {each.name for each in search_encrypted(rows, fields, text, **limits).only("name")}


@pytest.fixture
def customers(database):
    Customer.objects.create(name="jose", surname="José Müller-Straße", notes="Calls on Monday")
    Customer.objects.create(name="isik", surname="IŞIK Søren", notes="monday calls")
    Customer.objects.create(name="null")


@on_every_database_and_mongodb
def test_words_and_their_parts_are_found_whatever_their_case_and_accents(customers, monkeypatch):
    monkeypatch.setattr(search, "_BATCH", 2)
    expected = {
        "ULL": {"jose"},
        "jose\u0301 strasse": {"jose"},
        "ışık soren": {"isik"},
        "müller monday": {"jose"},
        "Müller, José": {"jose"},
        "müller,josé": {"jose"},
        '"müller, josé"': set(),
        "calls monday": {"jose", "isik"},
        '"monday calls"': {"isik"},
        "muller soren": set(),
        "none": set(),
        "%": set(),
        '""': set(),
        " ": {"jose", "isik", "null"},
    }
    assert {text: found(text) for text in expected} == expected


def test_the_search_text_reaches_neither_the_database_nor_a_log(customers, caplog):
    caplog.set_level("DEBUG")
    with CaptureQueriesContext(connection) as queries:
        assert found("muller") == {"jose"}
    assert "muller" not in f"{queries.captured_queries} {caplog.text}"


def test_the_queryset_keeps_its_filters_order_and_annotations(customers):
    rows = Customer.objects.annotate(n=Count("orders")).prefetch_related("orders").order_by("name")
    result = search_encrypted(rows.distinct(), ["notes"], "monday")
    assert [(each.name, each.n) for each in result] == [("isik", 0), ("jose", 0)]
    assert found("monday", rows=rows.exclude(name="isik")) == {"jose"}
    with stored_values():
        assert found("muller") == {"jose"}


def test_fields_of_related_rows_and_of_other_types_are_searched(members):
    sponsor = Member.objects.create(name="Ada", born=date(1990, 5, 17))
    first, _ = (Member.objects.create(name=name, sponsor=sponsor) for name in ("Bo", "Bob"))
    rows = Member.objects.all()
    assert search_encrypted(rows, ["sponsored__name"], "bo", max_matches=1).get() == sponsor
    assert search_encrypted(rows, ["name", "sponsor__born"], "1990-05 bo").first() == first


def test_the_separators_of_dates_and_decimals_count_and_no_word_spans_two_fields(database):
    Everything.objects.create(date="2020-01-05", decimal="12.50", integer=777888, char="99 a")
    fields = ["date", "decimal", "integer", "char"]
    expected = dict.fromkeys(["2020–01", "12.5", "777-888", "99a"], True)
    expected |= dict.fromkeys(["2001", "1250", "88899", '"888 99"', "-777888"], False)
    rows = Everything.objects.all()
    assert {text: search_encrypted(rows, fields, text).exists() for text in expected} == expected


def test_a_search_is_refused_if_a_value_is_unreadable(customers):
    isik = Customer.objects.get(name="isik")
    put_stored(isik, "notes", "ob1.g.lost." + "A" * 40)
    with pytest.raises(SearchRefused, match="key 'lost'") as refused:
        found("monday")
    assert refused.value.pk == isik.pk
    assert found("monday", rows=Customer.objects.exclude(name="isik")) == {"jose"}


def test_erased_values_and_sentinels_are_skipped(customers, rings, caplog):
    rings(ON_ERROR="sentinel")
    Customer.objects.filter(name="null").update(notes=Erased())
    put_stored(Customer.objects.get(name="isik"), "notes", "ob1.g.lost." + "A" * 40)
    assert found("monday") == {"jose"}
    [record] = caplog.records
    assert (record.event, record.args[0]) == ("value_unreadable", 1)
    assert found("soren") == {"isik"}
    assert found("•") == set()


def test_a_search_over_too_many_rows_is_refused_before_any_is_read(customers, rings):
    rings(SEARCH_MAX_ROWS=2)
    with (
        CaptureQueriesContext(connection) as queries,
        pytest.raises(SearchRefused, match="SEARCH_MAX_ROWS") as refused,
    ):
        found("muller")
    assert [query for query in queries if "surname" in query["sql"]] == []
    assert pickle.loads(pickle.dumps(refused.value)).advice == refused.value.advice != ""
    assert found("muller", max_rows=3) == {"jose"}
    assert found("muller", rows=Customer.objects.exclude(name="null")) == {"jose"}


def test_a_search_with_too_many_matches_is_refused(customers, rings):
    rings(SEARCH_MAX_MATCHES=1)
    with pytest.raises(SearchRefused, match="SEARCH_MAX_MATCHES") as refused:
        found("monday")
    assert "monday" not in str(refused.value)
    assert found("monday", max_matches=2) == {"jose", "isik"}


@pytest.mark.parametrize("fields", ["text", [], ["id"], ["txet"], ["text__icontains"], ["json"]])
def test_only_named_encrypted_fields_can_be_searched(fields):
    with pytest.raises(FieldError):
        search_encrypted(Everything.objects.all(), fields, "")


def test_a_model_or_a_text_of_the_wrong_type_is_refused():
    with pytest.raises(TypeError, match=r"Customer\.objects"):
        search_encrypted(Customer, ["notes"], "a")
    with pytest.raises(TypeError, match="NoneType"):
        found(None)


def test_a_sliced_or_combined_queryset_is_refused():
    rows = Customer.objects.all()
    for each in (rows[:5], rows.union(rows)):
        with pytest.raises(TypeError, match="Search first"):
            found("a", rows=each)


@pytest.mark.parametrize("limit", [0, "10", True])
def test_a_limit_must_be_a_positive_integer(rings, limit):
    with pytest.raises(ValueError, match="max_rows"):
        found("a", max_rows=limit)
    rings(SEARCH_MAX_ROWS=limit)
    [(problem, _)] = conf.settings_problems()
    assert "SEARCH_MAX_ROWS" in problem


# The admin and REST framework.


class Searches:
    search_fields = ["city"]
    blind_search_fields = ["tax_id", "tax_id__last4", "born__year"]
    decrypt_search_fields = ["name"]


class MemberAdmin(Searches, BlindSearchMixin, admin.ModelAdmin):
    list_display = ["city"]
    list_filter = ["city"]


class MemberSerializer(serializers.ModelSerializer):
    class Meta:
        model = Member
        fields = ["city"]


class MemberList(Searches, generics.ListAPIView):
    queryset = Member.objects.all()
    serializer_class = MemberSerializer
    filter_backends = [EncryptedSearchFilter]


site = admin.AdminSite("search")
site.register(Member, MemberAdmin)
site.register(Order, autocomplete_fields=["customer"])


@admin.register(Customer, site=site)
class CustomerAdmin(BlindSearchMixin, admin.ModelAdmin):
    ordering = ["pk"]
    decrypt_search_fields = ["notes"]
    blind_search_fields = ["surname"]

    def get_autocomplete_label(self, customer):
        return customer.surname


urlpatterns = [path("admin/", site.urls)]
LIST = "/admin/encryptionapp/member/"
EXPECTED = {
    "lovel": {"London"},
    "ada": {"London", "Paris", "Adana"},
    "ada paris": {"Paris"},
    "\u202aada paris\u202c": {"Paris"},
    "\u200e1815": {"London"},
    "\u200b": set(),
    "6789": {"London"},
    "1815": {"London"},
    "555 0000": {"Paris"},
    "678": set(),
    "Lovelace, Ada": {"London"},
    "lovel 6789": {"London"},
    "adam 6789": set(),
    "nobody6789@example.com": set(),
    "lovel 1815": {"London"},
    "london 1815": {"London"},
    "paris 1815": set(),
    "1815, 6789": {"London"},
    "ada london 1815 6789": {"London"},
    'adam "555 0000"': {"Paris"},
    "67 89": {"London"},
    "": {"London", "Paris", "Adana"},
}


@pytest.fixture
def client(members, settings):
    Member.objects.create(city="London", name="Ada Lovelace", tax_id="1-6789", born="1815-12-10")
    Member.objects.create(city="Paris", name="Adam", tax_id="5550000")
    Member.objects.create(city="Adana", name="Bo")
    settings.ROOT_URLCONF = __name__
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    return client


def listed(client, text, **filters):
    page = client.get(LIST, {"q": text, **filters})
    warnings = [str(each) for each in page.context["messages"]]
    return {row.city for row in page.context["cl"].result_list}, warnings


def api(text, view=MemberList):
    return view.as_view()(APIRequestFactory().get("/", {"search": text}))


def test_the_admin_searches_plaintext_fields_blind_indexes_and_decrypted_values(client):
    assert {text: listed(client, text)[0] for text in EXPECTED} == EXPECTED


@on_every_database_and_mongodb
@pytest.mark.parametrize("plain", [["city"], []])
def test_each_word_must_match_a_blind_index_or_another_field(members, plain):
    Member.objects.create(city="Bonn", tax_id="1-6789", born="1977-01-01")
    Member.objects.create(city="Rome", tax_id="2-6789", born="1980-01-01")
    model_admin = MemberAdmin(Member, site)
    model_admin.search_fields, model_admin.decrypt_search_fields = plain, []
    expected = {
        "6789": {"Bonn", "Rome"},
        "6789 1977": {"Bonn"},
        "2 67 89": {"Rome"},
        "rome 6789": {"Rome"} if plain else set(),
        "rome 1977": set(),
    }
    for text, cities in expected.items():
        rows, _ = model_admin.get_search_results(None, Member.objects.all(), text)
        assert {row.city for row in rows} == cities, text


def test_a_search_for_several_words_keeps_the_aggregates(client):
    Member.objects.exclude(city="London").update(sponsor=Member.objects.get(city="London"))
    rows = Member.objects.annotate(n=Count("sponsored"))
    rows, _ = MemberAdmin(Member, site).get_search_results(None, rows, "london 6789")
    assert [row.n for row in rows] == [2]


def test_the_admins_search_help_text_says_how_each_field_is_matched(client):
    assert (
        "name (any part), tax number (only the whole value or the last 4 digits), born (only the year)"
        in client.get(LIST).text
    )


def test_the_admin_warns_of_too_many_rows_until_a_filter_is_chosen(client, rings):
    rings(SEARCH_MAX_ROWS=2)
    cities, [warning] = listed(client, "ada")
    assert cities == {"Adana"}
    assert "Member.name" in warning
    assert listed(client, "ada", city="Paris", _facets="") == ({"Paris"}, [])
    assert listed(client, "") == (EXPECTED[""], [])


def test_an_unfinished_index_is_reported_and_the_other_index_keeps_working(client, monkeypatch):
    monkeypatch.setattr(untagged, "LIMIT", 0)
    with without_named_indexes("tax_id"):
        Member.objects.create(city="Rome", tax_id="77777")
    cities, [warning] = listed(client, "77777")
    assert cities == {"Rome"}
    assert "outbox_reencrypt --index" in warning
    assert api("7777").status_code == 400


def suggested(client, term):
    field = {"app_label": "encryptionapp", "model_name": "order", "field_name": "customer"}
    results = client.get("/admin/autocomplete/", {**field, "term": term}).json()["results"]
    assert all(("id" in each) != each.get("disabled", False) for each in results)
    return [each["text"] for each in results]


def test_autocomplete_decrypts_and_shows_the_admins_label(client, customers, monkeypatch):
    with CaptureQueriesContext(connection) as queries:
        assert suggested(client, "monday") == ["José Müller-Straße", "IŞIK Søren"]
    assert "monday" not in str(queries.captured_queries)
    monkeypatch.delattr(CustomerAdmin, "get_autocomplete_label")
    assert suggested(client, "\u202aIŞIK Søren\u202c") == [str(Customer.objects.get(name="isik"))]


def test_autocomplete_says_that_a_search_was_refused(client, customers, rings):
    rings(SEARCH_MAX_MATCHES=1)
    assert suggested(client, "monday") == ["Too many matches. Keep typing."]
    rings(SEARCH_MAX_ROWS=1)
    assert suggested(client, "IŞIK Søren") == [
        "The results are incomplete. Not searched: encryptionapp.Customer.notes",
        "IŞIK Søren",
    ]
    assert listed(client, "")[1] == []


def test_the_label_is_not_logged_and_needs_the_permission_to_view(client, customers):
    jose = Customer.objects.get(name="jose")
    client.post("/admin/encryptionapp/order/add/", {"customer": jose.pk, "number": 1})
    client.post(f"/admin/encryptionapp/customer/{jose.pk}/change/", {"surname": "Lovelace"})
    assert LogEntry.objects.count() == 2
    assert "Lovelace" not in str(list(LogEntry.objects.values()))
    order = f"/admin/encryptionapp/order/{Order.objects.get().pk}/change/"
    assert "selected>Lovelace<" in client.get(order).text
    clerk = User.objects.create_user("clerk", is_staff=True)
    clerk.user_permissions.add(Permission.objects.get(codename="change_order"))
    client.force_login(clerk)
    assert f"selected>{jose}<" in client.get(order).text


def test_the_selected_rows_of_a_many_to_many_field_are_labelled(client, rf):
    class PermissionAdmin(BlindSearchMixin, admin.ModelAdmin):
        def get_autocomplete_label(self, permission):
            return permission.codename

    own_site = admin.AdminSite("search")
    own_site.register(Permission, PermissionAdmin, search_fields=["name"])
    own_site.register(User, autocomplete_fields=["user_permissions"])
    request = rf.get("/")
    request.user = User.objects.get()
    field = own_site.get_model_admin(User).formfield_for_manytomany(
        User._meta.get_field("user_permissions"), request
    )
    selected = [Permission.objects.get(codename="add_user").pk]
    assert "selected>add_user<" in field.widget.render("permissions", selected)


def test_checks_report_fields_that_the_admin_cannot_search():
    class Wrong(MemberAdmin):
        blind_search_fields = ["tax_id__last5", "email", "email__domain__exact", "city"]
        decrypt_search_fields = ["city"]

    assert list(checks._check_admin_class(MemberAdmin(Member, site))) == []
    ids = [each.id[-4:] for each in checks._check_admin_class(Wrong(Member, site))]
    assert ids == ["E035", "E037", "E037"]


def test_the_api_searches_plaintext_fields_blind_indexes_and_decrypted_values(client):
    assert {text: {row["city"] for row in api(text).data} for text in EXPECTED} == EXPECTED


def test_the_api_answers_a_refused_search_with_advice(client, rings):
    rings(SEARCH_MAX_MATCHES=1)
    response = api("ada")
    [error] = response.data["search"]
    assert (response.status_code, error.code) == (400, "search_refused")
    assert "OUTBOX" not in error


@on_every_database
def test_an_identifier_is_found_without_decrypting_a_large_table(client, monkeypatch):
    Member.objects.create(city="Rome", name="Heir of 5550000, 1815")
    assert listed(client, "5550000") == ({"Paris", "Rome"}, [])
    assert "X-Search-Incomplete" not in api("5550000").headers
    monkeypatch.setattr(search_box, "_FEW_ROWS", 3)
    for text in ("5550000", '"555 0000"'):
        cities, [notice] = listed(client, text)
        assert cities == {"Paris"}
        assert "skipped these fields: name" in notice
    response = api("5550000")
    assert response.data == [{"city": "Paris"}]
    assert response.headers["X-Search-Incomplete"] == "true"
    # Neither a part of a value nor a value that the filters exclude ends the search.
    assert listed(client, "1815") == ({"London", "Rome"}, [])
    assert listed(client, "5550000", city="Rome") == ({"Rome"}, [])


def test_a_name_in_a_blind_index_is_still_searched_in_the_other_fields(client, monkeypatch):
    monkeypatch.setattr(search_box, "_FEW_ROWS", 1)
    Customer.objects.create(name="a", surname="Smith")
    Customer.objects.create(name="b", surname="Jones", notes="Married to Smith")
    assert suggested(client, "Smith") == ["Smith", "Jones"]


def test_above_the_limit_the_api_answers_only_if_a_blind_index_matches(client, rings):
    rings(SEARCH_MAX_ROWS=2)
    for text in ("1-6789", "6789"):
        response = api(text)
        assert response.data == [{"city": "London"}]
        assert response.headers["X-Search-Incomplete"] == "true"
    assert api("7770000").status_code == 400
    assert api("lovelace").status_code == 400


def test_the_api_needs_no_search_fields(client):
    class OnlyEncrypted(MemberList):
        search_fields = None

    with CaptureQueriesContext(connection) as queries:
        assert api("lovelace", OnlyEncrypted).data == [{"city": "London"}]
    assert "lovelace" not in str(queries.captured_queries)
    assert api("paris", OnlyEncrypted).data == []
