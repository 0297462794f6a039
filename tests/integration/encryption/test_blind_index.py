"""Look-ups by blind index answer as a twin model in clear does, before, during and after a rotation."""

# ruff: noqa: RUF001 - Turkish letters are what is tested here

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest
from django.core.exceptions import FieldError, ValidationError
from django.db import IntegrityError, connection, models, transaction
from django.db.models import Case, Count, Exists, F, OuterRef, Q, Value, When
from django.test.utils import isolate_apps

from django_outbox.databases import database_for
from django_outbox.encryption import BlindIndexField, EncryptedCharField, rotation
from django_outbox.encryption.blind_index import tag_of, tags_of
from django_outbox.encryption.exceptions import IndexIncomplete
from django_outbox.encryption.rotation import FieldSource
from tests.encryptionapp.models import Branch, Customer, Everything, Order, Twin
from tests.integration.encryption.conftest import entry, put_stored, stored
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [
    on_every_database_and_mongodb,
    pytest.mark.usefixtures("database"),
]

TAX_IDS = ["11111111110", "22222222220", None, "33333333330", "", None, "44444444440"]

QUESTIONS: dict[str, Callable[[Any], Any]] = {
    "exact": lambda m: m.objects.filter(tax_id="22222222220"),
    "exact of an unknown value": lambda m: m.objects.filter(tax_id="55"),
    "exact of an empty string": lambda m: m.objects.filter(tax_id=""),
    "exact of None": lambda m: m.objects.filter(tax_id=None),
    "in": lambda m: m.objects.filter(tax_id__in=["11111111110", "44444444440", "55", None]),
    "in of nothing": lambda m: m.objects.filter(tax_id__in=[]),
    "in of a set": lambda m: m.objects.filter(tax_id__in={"11111111110"}),
    "in of a generator": lambda m: m.objects.filter(tax_id__in=(t for t in ["11111111110"])),
    "isnull": lambda m: m.objects.filter(tax_id__isnull=True),
    "is not null": lambda m: m.objects.filter(tax_id__isnull=False),
    "exclude": lambda m: m.objects.exclude(tax_id="11111111110"),
    "exclude of an unknown value": lambda m: m.objects.exclude(tax_id="55"),
    "exclude in": lambda m: m.objects.exclude(tax_id__in=["11111111110", "33333333330"]),
    "exclude in nothing": lambda m: m.objects.exclude(tax_id__in=[]),
    "exclude None": lambda m: m.objects.exclude(tax_id=None),
    "or": lambda m: m.objects.filter(Q(tax_id="11111111110") | Q(name="n3")),
    "and not": lambda m: m.objects.filter(~Q(tax_id="11111111110"), name__gte="n1"),
    "not or": lambda m: m.objects.filter(~(Q(tax_id="11111111110") | Q(tax_id=None))),
    "not not": lambda m: m.objects.filter(~~Q(tax_id="11111111110")),
    "xor": lambda m: m.objects.filter(Q(tax_id="11111111110") ^ Q(name="n0")),
    "a join": lambda m: m.objects.filter(orders__number=1, tax_id="11111111110"),
    "exclude over a join": lambda m: m.objects.exclude(orders__number=1),
    "exists": lambda m: m.objects.filter(
        Exists(m.objects.filter(pk=OuterRef("pk"), tax_id="33333333330"))
    ),
    "annotated case": lambda m: m.objects.annotate(
        hit=Case(When(tax_id="33333333330", then=Value(1)), default=Value(0))
    ).filter(hit=1),
    "counted with a filter": lambda m: m.objects.annotate(
        n=Count("orders", filter=Q(tax_id="11111111110"))
    ).filter(n=2),
    "an alias": lambda m: m.objects.annotate(copy=F("tax_id")).filter(copy="22222222220"),
    "a union": lambda m: m.objects.filter(
        pk__in=m.objects.filter(tax_id="22222222220").values("pk")
    ),
}

JOINED: dict[str, Callable[[str], Any]] = {
    "a join": lambda n: Order.objects.filter(**{f"{n}__tax_id": "11111111110"}),
    "a join with in": lambda n: Order.objects.filter(**{f"{n}__tax_id__in": ["11111111110", "55"]}),
    "exclude over a join": lambda n: Order.objects.exclude(**{f"{n}__tax_id": "11111111110"}),
    "not, over a join": lambda n: Order.objects.filter(~Q(**{f"{n}__tax_id": "22222222220"})),
    "null over a join": lambda n: Order.objects.filter(**{f"{n}__tax_id": None}),
    "or over a join": lambda n: Order.objects.filter(
        Q(**{f"{n}__tax_id": "22222222220"}) | Q(number=7)
    ),
}


def names(answer: Any) -> list[str]:
    return sorted(row.name for row in answer)


def put_both(tax_ids: list[str | None]) -> None:
    for number, tax_id in enumerate(tax_ids):
        customer = Customer.objects.create(name=f"n{number}", tax_id=tax_id)
        twin = Twin.objects.create(name=f"n{number}", tax_id=tax_id)
        for n in range(2):
            Order.objects.create(customer=customer, twin=twin, number=number + n)
    Order.objects.create(number=99)


def assert_twins_agree() -> None:
    for question, ask in QUESTIONS.items():
        assert names(ask(Customer)) == names(ask(Twin)), question
        assert ask(Customer).count() == ask(Twin).count(), question
        assert ask(Customer).exists() == ask(Twin).exists(), question
    for question, ask in JOINED.items():
        sealed, clear = (sorted(o.pk for o in ask(name)) for name in ("customer", "twin"))
        assert sealed == clear, question
    for tax_id in ["11111111110", "88888888880"]:
        with suppress(InterruptedError), database_for("default").atomic():
            answers = [
                m.objects.get_or_create(tax_id=tax_id, defaults={"name": "new"})
                for m in (Customer, Twin)
            ]
            assert answers[0][1] == answers[1][1]
            assert answers[0][0].name == answers[1][0].name
            answers = [
                m.objects.update_or_create(tax_id=tax_id, defaults={"notes": "x"})
                for m in (Customer, Twin)
            ]
            assert [created for _, created in answers] == [False, False]
            raise InterruptedError  # rolls back
    for model in (Customer, Twin):
        with pytest.raises(IntegrityError), transaction.atomic():
            model.objects.create(tax_id="11111111110")


def test_blind_index_lookups_return_the_same_rows_as_on_a_plaintext_model():
    put_both(TAX_IDS)
    assert_twins_agree()


@pytest.mark.slow
def test_blind_index_lookups_stay_correct_throughout_an_index_key_rotation(rings: Any):
    put_both(TAX_IDS[:4])
    rings(index=[entry("i2"), entry("i1", "retired")])
    put_both(TAX_IDS[4:])
    assert_twins_agree()
    field = Customer._meta.get_field("tax_id")
    outcome = rotation.reencrypt(FieldSource(field), rotation.Task(index=True, limit=2))
    assert (outcome.left, outcome.changed) == (0, 5)
    assert_twins_agree()
    rings(index=[entry("i2")])
    assert_twins_agree()


def test_half_way_through_a_rotation_a_value_is_still_unique(rings: Any):
    old = Customer.objects.create(tax_id="11111111110")
    other = Customer.objects.create(tax_id="2")
    rings(index=[entry("i2"), entry("i1", "retired")])
    with pytest.raises(IntegrityError), transaction.atomic():
        Customer.objects.create(tax_id="111 111 111 10")
    other.tax_id = "11111111110"
    with pytest.raises(IntegrityError), transaction.atomic():
        other.save()
    with pytest.raises(IntegrityError), transaction.atomic():
        Customer.objects.bulk_create([Customer(tax_id="11111111110")])
    old.name = "saved again, with the key that the other rows have"
    old.save()
    assert (stored(old, "tax_id") or "").startswith("i1:")
    assert Customer.objects.filter(tax_id="11111111110").count() == 1


def test_the_error_for_a_duplicate_during_a_rotation_has_the_value_in_no_local_variable(rings):
    Customer.objects.create(tax_id="11111111110")
    rings(index=[entry("i2"), entry("i1", "retired")])
    with pytest.raises(IntegrityError) as caught:
        Customer(tax_id="11111111110").save()
    assert [each.name for each in caught.traceback if "11111111110" in repr(each.locals)] == []


@pytest.mark.parametrize("how", ["ignore_conflicts", "update_conflicts"])
@pytest.mark.usefixtures("sql")
def test_half_way_through_a_rotation_an_upsert_writes_no_value_twice(how: str, rings: Any):
    old = Customer.objects.create(tax_id="1")
    rings(index=[entry("i2"), entry("i1", "retired")])
    options: dict[str, Any] = {how: True}
    if how == "update_conflicts":
        options["update_fields"] = ["name"]
        if connection.features.supports_update_conflicts_with_target:
            options["unique_fields"] = ["tax_id_index"]
    Customer.objects.bulk_create([Customer(tax_id="1"), Customer(tax_id="2")], **options)
    found, is_new = Customer.objects.update_or_create(tax_id="1", defaults={"name": "Ada"})
    assert (found, is_new, Customer.objects.count()) == (old, False, 2)


def test_the_blind_index_is_updated_by_update_bulk_update_and_raw_sql():
    row = Customer.objects.create(tax_id="1", surname="a")
    Customer.objects.filter(pk=row.pk).update(tax_id="2")
    assert Customer.objects.get(tax_id="2") == row
    row.tax_id = "3"
    Customer.objects.bulk_update([row], ["tax_id"])
    assert Customer.objects.get(tax_id="3") == row
    other = Customer.objects.create(tax_id="4")
    raw = stored(other, "tax_id")
    other.delete()
    put_stored(row, "tax_id", raw)
    assert Customer.objects.get(tax_id="4") == row
    assert not Customer.objects.filter(tax_id__in=["1", "2", "3"]).exists()
    row.refresh_from_db()
    assert row.tax_id == "4"


@pytest.mark.parametrize(
    ("stored_value", "asked"),
    [("Işık", "IŞIK"), ("İpek", " ipek "), ("I\u0307pek", "ipek"), ("Şükrü", "Şu\u0308kru\u0308")],
)
def test_normalisers_apply_to_both_the_stored_value_and_the_lookup_value(
    stored_value: str, asked: str
):
    row = Customer.objects.create(surname=stored_value)
    assert Customer.objects.get(surname=asked) == row
    assert Customer.objects.get(surname__iexact=asked) == row
    row.refresh_from_db()
    assert row.surname == stored_value


def test_full_width_digits_match_ascii_digits():
    row = Customer.objects.create(tax_id="１２３ 456")
    assert Customer.objects.get(tax_id="123456") == row


def test_integers_and_email_addresses_can_have_a_blind_index():
    row = Everything.objects.create(integer=0, email="Ayse@Example.com")
    assert Everything.objects.get(integer=0) == row
    assert Everything.objects.get(integer__in=[0, 1]) == row
    assert Everything.objects.get(email="ayse@example.COM") == row
    assert not Everything.objects.filter(integer=1).exists()


def test_iexact_needs_a_normaliser_that_folds_case():
    with pytest.raises(FieldError, match="casefold"):
        Customer.objects.filter(tax_id__iexact="1").exists()


def test_an_unsupported_lookup_raises_an_error_that_lists_the_supported_ones():
    for name in ("contains", "startswith", "gt", "range", "regex", "icontains"):
        with pytest.raises(FieldError, match="isnull, exact, in"):
            Customer.objects.filter(**{f"tax_id__{name}": "1"}).exists()


@pytest.mark.parametrize(
    "ask",
    [
        lambda: Customer.objects.filter(tax_id=F("name")),
        lambda: Customer.objects.filter(tax_id__in=Twin.objects.values("tax_id")),
        lambda: Customer.objects.filter(tax_id__in=[F("name")]),
        lambda: Customer.objects.filter(Exists(Twin.objects.filter(pk=1)), tax_id=Value("1")),
        lambda: Customer.objects.annotate(
            other=Case(When(pk=1, then=F("tax_id")), default=F("tax_id"))
        ).filter(other="1"),
    ],
)
def test_comparing_an_encrypted_field_with_an_expression_is_refused(ask: Any):
    with pytest.raises(FieldError, match="is encrypted"):
        ask().exists()


def test_a_duplicate_value_is_a_validation_error_on_the_encrypted_field():
    row = Customer.objects.create(tax_id="123")
    for taken in (Customer(tax_id="1 2 3"), Customer(pk=row.pk + 1, tax_id="123")):
        with pytest.raises(ValidationError) as caught:
            taken.full_clean()
        assert list(caught.value.message_dict) == ["tax_id"]
        assert "123" not in str(caught.value)
    row.full_clean()
    Customer(tax_id="124").full_clean()
    Customer(tax_id=None).full_clean()


@pytest.mark.parametrize(
    "save", [Customer.save, lambda row: Customer.objects.bulk_update([row], ["tax_id"])]
)
def test_a_unique_value_can_be_reused_after_its_row_has_changed(save: Callable[[Customer], Any]):
    Customer.objects.create(tax_id="1")
    row = Customer.objects.get()
    row.tax_id = "2"
    save(row)
    Customer.objects.create(tax_id="1")
    row.full_clean()
    assert row.tax_id_index == Customer.objects.get(tax_id="2").tax_id_index


def test_a_blind_index_can_be_unique_together_with_another_field():
    row = Branch.objects.create(tenant="a", account="TR 1")
    Branch(tenant="b", account="tr 1").full_clean()
    with pytest.raises(ValidationError) as caught:
        Branch(tenant="a", account=" tr 1").full_clean()
    assert "account" in caught.value.message_dict
    row.full_clean()
    with pytest.raises(IntegrityError), transaction.atomic():
        Branch.objects.create(tenant="a", account="tr 1")


def branches(tenant: Any, **constraint: Any) -> Any:
    """Another model of the same table."""
    with isolate_apps("tests.encryptionapp"):
        options = {
            "app_label": "encryptionapp",
            "db_table": Branch._meta.db_table,
            "constraints": [models.UniqueConstraint(name="a_constraint", **constraint)],
        }
        columns = {
            "tenant": tenant,
            "account": EncryptedCharField(max_length=40, context="encryptionapp.branch.account"),
            "account_index": BlindIndexField("account", normalisers=["strip", "casefold"]),
        }
        meta = type("Meta", (), options)
        return type("Other", (models.Model,), {"__module__": __name__, "Meta": meta, **columns})


def test_a_conditional_unique_constraint_on_a_blind_index_is_enforced_during_a_rotation(rings: Any):
    only_open = {"fields": ["account_index"], "condition": Q(tenant="open")}
    model = branches(models.CharField(max_length=20, null=True, blank=True), **only_open)
    model.objects.create(tenant="open", account="TR 1")
    model.objects.create(tenant="closed", account="TR 2")
    rings(index=[entry("i2"), entry("i1", "retired")])
    taken = model(tenant="open", account="tr 1")
    with pytest.raises(ValidationError) as caught:
        taken.full_clean()
    assert list(caught.value.message_dict) == ["account"]
    with pytest.raises(IntegrityError), transaction.atomic():
        taken.save()
    for free in (model(tenant="closed", account="tr 1"), model(tenant="open", account="tr 2")):
        free.full_clean()
        free.save()
    model(tenant=None, account="tr 1").full_clean()  # no index has rows for which it is unknown


def test_the_condition_of_a_unique_constraint_can_name_a_foreign_key_by_its_id_attribute():
    company = models.ForeignKey(Customer, models.DO_NOTHING, db_column="tenant", null=True)
    only_theirs = {"fields": ["account_index"], "condition": Q(tenant_id__isnull=False)}
    model = branches(company, **only_theirs)
    model.objects.create(tenant_id=1, account="TR 1")
    model(tenant_id=None, account="tr 1").full_clean(exclude=["tenant"])
    with pytest.raises(ValidationError) as caught:
        model(tenant_id=2, account="tr 1").full_clean(exclude=["tenant"])
    assert list(caught.value.message_dict) == ["account"]


def test_an_invalid_other_field_of_a_unique_constraint_gets_the_only_validation_error():
    model = branches(models.IntegerField(), fields=["tenant", "account_index"])
    with pytest.raises(ValidationError) as caught:
        model(tenant="none", account="TR 1").full_clean()
    assert list(caught.value.message_dict) == ["tenant"]


def test_a_lookup_uses_the_index(django_assert_num_queries: Any):
    Customer.objects.bulk_create(
        [Customer(tax_id=f"{n}", surname=f"name {n}") for n in range(2000)]
    )
    with connection.cursor() as cursor:
        if connection.vendor == "mysql":
            cursor.execute("ANALYZE TABLE encryptionapp_customer")
            cursor.fetchall()
        elif connection.vendor == "postgresql":
            cursor.execute("ANALYZE encryptionapp_customer")
    for question in ({"tax_id": "77"}, {"surname__in": ["name 7", "name 8"]}):
        # MySQL 9 draws a tree unless it is told the format, and leaves indexes out of it.
        plan = Customer.objects.filter(**question).explain(
            format="TRADITIONAL" if connection.vendor == "mysql" else None
        )
        name = next(iter(question)).partition("__")[0]
        assert f"{name}_index" in plan, plan


def test_tag_of_and_tags_of_compute_tags_for_any_context_and_every_index_key(
    rings: Any, database: Any
):
    one = tag_of("Ayşe", context="outbox.customer", normalisers=["casefold"], using="default")
    assert one in tags_of(
        "AYŞE", context="outbox.customer", normalisers=["casefold"], using="default"
    )
    assert one != tag_of("Ayşe", context="outbox.other", normalisers=["casefold"], using="default")
    rings(index=[entry("i2"), entry("i1", "retired")])
    tags = tags_of("ayşe", context="outbox.customer", using="default")
    assert [tag.partition(":")[0] for tag in tags] == ["i2", "i1"]
    assert one in tags


def test_changed_normalisers_find_old_rows_after_reindexing_with_a_new_index_key(rings: Any):
    """The way that the guide names: what is stored has the tags of the old ones."""
    row = Branch.objects.create(tenant="a", account="TR 1")
    index = Branch._meta.get_field("account_index")
    with patch.object(index, "normalisers", ("digits@1",)):
        with pytest.raises(IndexIncomplete):
            Branch.objects.filter(account="1").exists()
        rings(index=[entry("i2"), entry("i1", "retired")])
        source = FieldSource(Branch._meta.get_field("account"))
        assert rotation.reencrypt(source, rotation.Task(index=True)).left == 0
        assert Branch.objects.get(account="1") == row
