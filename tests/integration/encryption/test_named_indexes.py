"""Several blind indexes on one field, each for a part of the value."""

from __future__ import annotations

import traceback
from datetime import date

import pytest
from django.core.exceptions import FieldError, ValidationError
from django.db import IntegrityError, connection, models
from django.db.models import Count, Q
from django.forms import modelformset_factory
from django.test.utils import CaptureQueriesContext, isolate_apps

from django_outbox.encryption import (
    BlindIndexField,
    EncryptedCharField,
    EncryptedDateTimeField,
    Erased,
    SearchRefused,
    checks,
    rotation,
    untagged,
)
from django_outbox.encryption.exceptions import DecryptionFailed
from tests.encryptionapp.models import Customer, Order
from tests.integration.encryption.conftest import entry, put_stored, stored
from tests.integration.encryption.members import Member, members, without_named_indexes
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
    on_mongodb,
)

pytestmark = pytest.mark.slow

__all__ = ["members"]


def cities(*conditions, **lookups):
    return {each.city for each in Member.objects.filter(*conditions, **lookups).only("city")}


def source_of(name):
    return rotation.FieldSource(Member._meta.get_field(name))


def reindex(name):
    return rotation.reencrypt(source_of(name), rotation.Task(index=True))


@on_every_database_and_mongodb
def test_each_kind_of_partial_blind_index_finds_the_matching_rows(members):
    first = {"email": "Ada@Example.COM", "born": date(1990, 5, 17), "phone": "(030) 1"}
    Member.objects.create(city="a", tax_id="123-45-6789", **first)
    Member.objects.create(city="b", tax_id="6789 1234", email="example.com@b.org", phone="30 1")
    Member.objects.create(city="short", tax_id="89", email="example.com")
    Member.objects.create(city="blank", tax_id="")
    Member.objects.create(city="null")

    assert cities(tax_id__last4="67-89") == cities(tax_id="123456789") == {"a"}
    assert cities(tax_id__first4="6789") == {"b"}
    assert cities(Q(tax_id__first4="6789") | Q(tax_id__last4="6789")) == {"a", "b"}
    assert cities(tax_id__last4__in=["1234", "89", None]) == {"b", "short"}
    assert cities(tax_id__last4="123456789") == cities(tax_id__last4="") == set()
    assert cities(email__domain="@EXAMPLE.com") == {"a"}
    assert cities(born__year=1990) == cities(born__year="1990") == {"a"}
    assert cities(phone__area="30") == {"a"}
    assert cities(~Q(tax_id__last4="6789")) == {"b", "short", "blank", "null"}


@on_every_database
def test_a_lookup_works_across_relations_and_beside_aggregates(members):
    sponsor = Member.objects.create(city="a", tax_id="11112222")
    Member.objects.create(city="b", tax_id="33334444", sponsor=sponsor)
    assert cities(sponsor__tax_id__last4="2222") == cities(~Q(sponsored__tax_id__last4="4444"))
    assert cities(sponsor__tax_id__last4="2222") == {"b"}
    counted = Member.objects.annotate(n=Count("sponsored"))
    assert counted.filter(Q(n=5) | Q(tax_id__last4="4444")).get().city == "b"


@on_every_database
def test_lookups_use_the_index_of_the_database(members):
    Member.objects.bulk_create(Member(tax_id=f"7{n:04}" if n % 2 else None) for n in range(400))
    assert Member.objects.filter(
        tax_id__last4="0123"
    ).exists()  # The first lookup surveys the tags.
    with CaptureQueriesContext(connection) as queries:
        assert Member.objects.filter(tax_id__last4="0123").get().tax_id == "70123"
    explain = connection.ops.explain_query_prefix()
    statements = [each["sql"] for each in queries if "encryptionapp_member" in each["sql"]]
    assert len(statements) == 2  # The first one asks for values without a tag.
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("ANALYZE encryptionapp_member")
        for sql in statements:
            assert "'0123'" not in sql
            cursor.execute(f"{explain} {sql}")
            assert "encryptionapp_member_tax_id_last4_" in str(cursor.fetchall())


@on_every_database_and_mongodb
def test_every_way_of_writing_updates_all_tags(members):
    [row] = Member.objects.bulk_create([Member(city="a", tax_id="10000001")])
    row = Member.objects.get(tax_id__last4="0001")
    Member.objects.update(tax_id="20000002")
    assert cities(tax_id__last4="0002", tax_id__first4="2000") == {"a"}
    row.tax_id = "30000003"
    Member.objects.bulk_update([row], ["tax_id"])
    assert cities(tax_id__last4="0003", tax_id__first4="3000") == {"a"}
    assert cities(tax_id__last4__in=["0001", "0002"]) == set()
    Member.objects.update(tax_id=Erased())
    assert Member.objects.values_list("tax_id_last4", "tax_id_first4").get() == (None, None)


def test_a_value_whose_tag_was_removed_cannot_be_read(members, closed_cursors):
    row = Member.objects.create(tax_id="12345678")
    put_stored(row, "tax_id", stored(row, "tax_id").rpartition(":")[0])
    with pytest.raises(DecryptionFailed):
        Member.objects.get()


@on_every_database
def test_values_without_a_tag_are_found_and_then_indexed(members):
    with without_named_indexes("tax_id"), without_named_indexes("phone"):
        Member.objects.create(city="old", tax_id="111-6789", phone="1")
        Member.objects.create(city="other", tax_id="111-0000", phone="2")
    Member.objects.create(city="new", tax_id="222-6789")
    assert cities(tax_id__last4="6789") == {"old", "new"}
    assert cities(~Q(tax_id__last4="6789")) == {"other"}
    assert source_of("tax_id").census("default").untagged == 2
    with pytest.raises(ValidationError, match="phone"):
        Member(phone="1").validate_unique()

    assert reindex("tax_id").changed == 2
    assert untagged.count(Member._meta.get_field("tax_id_last4"), "default") == 0
    assert source_of("tax_id").census("default").untagged == 0
    assert cities(tax_id__last4="6789") == {"old", "new"}


@on_mongodb
def test_an_index_that_is_added_on_mongodb_finds_the_existing_values(members):
    with without_named_indexes("tax_id"):
        Member.objects.create(city="old", tax_id="111-6789")
    index = Member._meta.get_field("tax_id_last4")
    with connection.schema_editor() as editor:
        editor.remove_field(Member, index)
        editor.add_field(Member, index)
    assert (cities(tax_id__last4="6789"), untagged.count(index, "default")) == ({"old"}, 1)
    assert source_of("tax_id").census("default").untagged == reindex("tax_id").changed == 1
    assert (cities(tax_id__last4="6789"), untagged.count(index, "default")) == ({"old"}, 0)


def test_a_lookup_is_refused_while_many_values_have_no_tag(members, monkeypatch):
    monkeypatch.setattr(untagged, "LIMIT", 1)
    with without_named_indexes("tax_id"):
        Member.objects.bulk_create(Member(city="a", tax_id=each) for each in ("16789", "26789"))
    with pytest.raises(SearchRefused, match=r"outbox_reencrypt --index$"):
        cities(tax_id__last4="6789")
    assert cities(tax_id="16789") == {"a"}


@on_every_database_and_mongodb
def test_plaintext_that_awaits_encryption_is_found(members, rings):
    rings(ALLOW_PLAINTEXT=["encryptionapp.member.tax_id"])
    for city, tax_id in (("a", "12-6789"), ("b", "12-0000")):
        put_stored(Member.objects.create(city=city), "tax_id", tax_id)
    Member.objects.create(city="blank", tax_id="")
    assert untagged.count(Member._meta.get_field("tax_id_last4"), "default") == 2
    assert cities(tax_id__last4="6789") == {"a"}
    assert cities(~Q(tax_id__last4="6789")) == {"b", "blank"}


@on_every_database_and_mongodb
@pytest.mark.parametrize("name", ["tax_id", "email"])
def test_a_rotation_covers_every_index(members, rings, name):
    Member.objects.create(city="a", tax_id="123456789", email="a@b.org")
    lookup = {"tax_id": Q(tax_id__last4="6789"), "email": Q(email__domain="b.org")}[name]
    rings([entry("b"), entry("a", "retired")], [entry("i2"), entry("i1", "retired")])
    assert rotation.reencrypt(source_of(name), rotation.Task()).changed == 1
    assert source_of(name).census("default").index_kids == {"i1": 1}
    assert cities(lookup) == {"a"}
    assert (reindex(name).changed, reindex(name).changed) == (1, 0)
    assert source_of(name).census("default").index_kids == {"i2": 1}
    rings([entry("b")], [entry("i2")])
    assert cities(lookup) == {"a"}


@on_every_database
def test_a_part_can_be_unique_and_blank_values_never_collide(members, rings):
    for _ in range(2):
        Member(city="a").full_clean(exclude=["sponsor"])
        Member.objects.create(city="a")
    Member.objects.create(city="a", email="x@b.org", phone="1-2").full_clean(exclude=["sponsor"])
    Member.objects.create(city="b", email="x@b.org")
    for name, value in (("email", "y@B.org"), ("phone", "12")):
        duplicate = Member(city="a", **{name: value})
        with pytest.raises(ValidationError) as refused:
            duplicate.full_clean(exclude=["sponsor"])
        assert name in refused.value.error_dict
        with pytest.raises(IntegrityError):
            duplicate.save()
    rings(index=[entry("i2"), entry("i1", "retired")])
    # The database's own constraint refuses it, and MySQL names that instead of the column.
    named = "one_for_a_domain" if connection.vendor == "mysql" else "email_domain"
    with pytest.raises(IntegrityError, match=named):
        Member.objects.create(city="a", email="y@b.org")


@pytest.mark.parametrize(
    ("emails", "is_valid"), [(["", ""], True), (["x@b.org", "y@b.org"], False)]
)
def test_a_formset_detects_duplicates_by_the_indexed_part(members, emails, is_valid):
    data = {"form-TOTAL_FORMS": 2, "form-INITIAL_FORMS": 0}
    for number, email in enumerate(emails):
        data |= {f"form-{number}-city": "a", f"form-{number}-email": email}
    assert modelformset_factory(Member, fields=["city", "email"])(data).is_valid() is is_valid


def test_the_error_of_a_failing_part_function_names_it_and_hides_the_value(members):
    secret = "6" * 3
    with pytest.raises(ValueError, match=r"area_code.*KeyError") as failed:
        Member.objects.create(phone=secret)
    assert failed.value.__context__ is None
    assert f"'{secret}'" not in "".join(traceback.format_exception(failed.value))


@pytest.mark.parametrize(
    "query",
    [
        lambda rows: rows.filter(tax_id_last4="6789"),
        lambda rows: rows.filter(tax_id__last5="6789"),
        lambda rows: rows.filter(tax_id__last4__contains="6"),
        lambda rows: rows.filter(tax_id__last4=None),
        lambda rows: rows.filter(email="a@b.org"),
        lambda rows: rows.filter(tax_id__df="1"),
        lambda rows: rows.filter(tax_id__ndf=models.F("tax_id")),
        lambda rows: rows.values("tax_id__last4"),
        lambda rows: rows.order_by("born__year"),
    ],
)
def test_a_query_that_an_index_cannot_answer_is_refused(members, query):
    with pytest.raises(FieldError):
        list(query(Member.objects))


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"part": "last:4"}, "index_name"),
        ({"index_name": "default"}, "taken"),
        ({"index_name": "in"}, "taken"),
        ({"index_name": "a__b"}, "index_name"),
        ({"index_name": "end", "part": "last:0"}, "part"),
        ({"index_name": "own", "part": "crm.parts.without_version"}, "version"),
        ({"index_name": "own", "part": len}, "part"),
    ],
)
def test_an_invalid_blind_index_option_is_refused_at_declaration(options, named):
    with pytest.raises(ValueError, match=f"tax_id.*{named}"):
        BlindIndexField("tax_id", **options)


@isolate_apps("tests.encryptionapp")
def test_checks_report_repeated_names_unsuitable_parts_and_conditions():
    class Wrong(models.Model):
        code = EncryptedCharField(max_length=9, null=True)
        seen = EncryptedDateTimeField()
        first = BlindIndexField("code", index_name="end", part="last:2")
        again = BlindIndexField("code", index_name="end", part="last:3")
        missing = BlindIndexField("code", index_name="own", part="os.path.missing@1")
        year = BlindIndexField("seen", index_name="year", part="year")

        class Meta:
            app_label = "encryptionapp"
            constraints = [
                models.UniqueConstraint(fields=["first"], condition=~Q(code=""), name="blank"),
                models.UniqueConstraint(fields=["first"], condition=~Q(code=None), name="null"),
            ]

    found = {
        name: [each.id[-4:] for each in checks._check_index(Wrong._meta.get_field(name))]
        for name in ("first", "again", "missing", "year")
    }
    assert found == {"first": [], "again": ["E025"], "missing": ["E034"], "year": ["E034"]}
    [blank] = checks._check_conditions(Wrong)
    assert 'index_name="filled", unique=True' in blank.hint


@on_every_database_and_mongodb
def test_a_lookup_for_none_finds_null_without_a_blind_index(members):
    Member.objects.create(city="a", born=date(1990, 1, 1))
    Member.objects.create(city="b")
    assert cities(born=None) == cities(born__iexact=None) == {"b"}
    assert cities(~Q(born=None)) == {"a"}


def test_none_is_the_only_value_that_needs_no_blind_index(database):
    Order.objects.create(number=1)
    assert Order.objects.get(customer__notes=None).number == 1
    with pytest.raises(FieldError, match="BlindIndexField"):
        Customer.objects.filter(notes="")


def test_a_duplicate_is_reported_with_its_part_and_the_other_fields(members):
    Member.objects.create(city="a", email="ada@example.com")
    with pytest.raises(ValidationError) as refused:
        Member(city="a", email="bo@example.com").validate_unique()
    assert refused.value.message_dict == {
        "email": ["Member with this City and Email (the domain) already exists."]
    }
