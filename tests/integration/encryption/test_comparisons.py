"""What a query may do with sealed values, and what it is refused instead of a wrong answer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from django.core.exceptions import FieldError
from django.db import connection, models
from django.db.models import (
    Case,
    Count,
    Exists,
    ExpressionWrapper,
    F,
    FilteredRelation,
    Max,
    OuterRef,
    Q,
    Subquery,
    Value,
    When,
    Window,
)
from django.db.models.functions import Coalesce, ExtractYear, Length, Lower, RowNumber
from django.db.models.lookups import Exact, GreaterThan

from tests.encryptionapp.models import Customer, Everything, Legacy, Order, Twin
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [
    on_every_database_and_mongodb,
    pytest.mark.usefixtures("closed_cursors"),
]


def chosen_notes() -> Case:
    return Case(When(pk__gt=0, then=F("notes")))


def test_expressions_subqueries_and_unions_that_select_an_encrypted_field_decrypt_it():
    Customer.objects.bulk_create([Customer(tax_id="1", notes="n"), Customer(name="Ada")])
    rows = Customer.objects.order_by("pk")
    itself = Customer.objects.filter(pk=OuterRef("pk")).values("tax_id")
    assert [*rows.values_list(chosen_notes(), Subquery(itself))] == [("n", "1"), ("", None)]
    counted = rows.annotate(n=chosen_notes(), m=Subquery(itself)).annotate(k=Count("orders"))
    if (
        connection.vendor != "mongodb"
    ):  # whose backend loses a subquery in a group, of clear values too
        assert [(row.n, row.m, row.k) for row in counted] == [("n", "1", 0), ("", None, 0)]
    assert [*rows.values_list(Coalesce("notes", Value(None)))] == [("n",), ("",)]
    assert {*Customer.objects.union(Customer.objects.all())} == {*rows}
    twice = Customer.objects.values_list("notes").union(
        Customer.objects.values_list("notes"), all=True
    )
    assert sorted(twice) == [("",), ("",), ("n",), ("n",)]
    rows.update(name=Case(When(tax_id="1", then=Value("known")), default=F("name")))
    assert [row.name for row in rows] == ["known", "Ada"]
    text = ExpressionWrapper(F("notes"), output_field=models.TextField())
    assert all(token.startswith("ob1.g.") for token in rows.values_list(text, flat=True))


def test_rows_grouped_by_a_foreign_key_can_select_the_related_rows_encrypted_field():
    ada, bea = (Customer.objects.create(notes="the same") for _ in range(2))
    Order.objects.bulk_create([Order(number=n, customer=c) for n, c in enumerate([ada, bea, ada])])
    by_customer = Order.objects.values("customer", "customer__notes").order_by("customer")
    assert [*by_customer.annotate(n=Count("pk")).values_list("customer__notes", "n")] == [
        ("the same", 2),
        ("the same", 1),
    ]
    assert by_customer.distinct().count() == 2
    assert Order.objects.values("pk", "customer__notes").distinct().count() == 3


REFUSED: list[Callable[[], Any]] = [
    lambda: Customer.objects.order_by("tax_id"),
    lambda: Customer.objects.order_by("-notes"),
    lambda: Customer.objects.order_by("name", F("notes").desc(nulls_last=True)),
    lambda: Customer.objects.order_by(Lower("notes")),
    lambda: Order.objects.order_by("customer__tax_id"),
    lambda: Customer.objects.annotate(copy=F("notes")).order_by("copy"),
    lambda: Customer.objects.values("notes").order_by("notes"),
    lambda: Customer.objects.values("surname").distinct(),
    lambda: Order.objects.values("customer__surname").distinct(),
    lambda: Order.objects.values("number", "customer__tax_id").annotate(n=Count("pk")),
    lambda: Customer.objects.values("pk", "orders__customer__surname", "notes").distinct(),
    lambda: Customer.objects.values("tax_id").annotate(n=Count("pk")),
    lambda: [Customer.objects.aggregate(Max("tax_id"))],
    lambda: [Customer.objects.aggregate(Count("tax_id", distinct=True))],
    lambda: Customer.objects.annotate(n=Length("notes")),
    lambda: Customer.objects.annotate(n=Lower("notes")).values("n"),
    lambda: Everything.objects.annotate(n=ExtractYear("date")),
    lambda: Everything.objects.dates("date", "year"),
    lambda: Customer.objects.annotate(n=Window(RowNumber(), partition_by=F("notes"))),
    lambda: [Customer.objects.latest("tax_id")],
    lambda: [Customer.objects.earliest("notes")],
    lambda: Everything.objects.annotate(n=F("integer") + 1),
    lambda: Everything.objects.filter(Exact(F("integer") + 1, 6)),
    lambda: Customer.objects.filter(name=F("tax_id")),
    lambda: Customer.objects.alias(copy=F("tax_id")).filter(name=F("copy")),
    lambda: Customer.objects.filter(Exact(Lower(F("notes")), "n")),
    lambda: Customer.objects.filter(GreaterThan(F("notes"), Value("n"))),
    lambda: Customer.objects.filter(Exists(Twin.objects.filter(tax_id=OuterRef("tax_id")))),
    lambda: Order.objects.annotate(
        same=FilteredRelation("customer", condition=Q(customer__name=F("customer__notes")))
    ).filter(same__isnull=False),
    lambda: [Customer.objects.aggregate(n=Max(chosen_notes()))],
    lambda: Customer.objects.annotate(n=chosen_notes()).values("n").annotate(m=Count("pk")),
    lambda: Customer.objects.annotate(n=chosen_notes()).values("n").distinct(),
    lambda: Customer.objects.annotate(n=Coalesce("notes", "surname")),
    lambda: Customer.objects.annotate(n=Coalesce("notes", Value("none"))),
    lambda: Customer.objects.values("notes").union(Customer.objects.values("notes")),
    lambda: Customer.objects.values("tax_id").union(Legacy.objects.values("tax_id"), all=True),
    lambda: Customer.objects.values("tax_id").union(Twin.objects.values("tax_id"), all=True),
    lambda: [Customer.objects.update(name=F("notes"))],
    lambda: [Customer.objects.update(name=chosen_notes())],
    lambda: [Customer.objects.update(name=Lower("notes"))],
]


def answer(ask: Callable[[], Any]) -> str:
    """What a query is told, or the line on which it stands here."""
    try:
        return f"line {ask.__code__.co_firstlineno}: {list(ask())}"
    except FieldError as error:
        return str(error)


def test_a_query_that_would_compare_ciphertexts_is_refused():
    Order.objects.create(number=1, customer=Customer.objects.create(tax_id="1", notes="n"))
    Everything.objects.create()
    assert [said for said in map(answer, REFUSED) if "is encrypted" not in said] == []


@pytest.mark.parametrize(
    "ask",
    [
        lambda numbers: Twin.objects.exclude(tax_id__in=numbers),
        lambda numbers: Twin.objects.exclude(tax_id__in=Subquery(numbers)),
        lambda numbers: Twin.objects.exclude(tax_id=numbers[:1]),
        lambda numbers: Order.objects.exclude(twin__tax_id=Subquery(numbers[:1])),
    ],
)
def test_a_delete_that_compares_a_plaintext_column_with_an_encrypted_subquery_is_refused(ask: Any):
    customer = Customer.objects.create(name="Ada", tax_id="1")
    Order.objects.create(number=1, twin=Twin.objects.create(name="Ada", tax_id="1"))
    with pytest.raises(FieldError, match=r"Customer.tax_id is encrypted.*Fetch them first: list"):
        ask(Customer.objects.values("tax_id")).delete()
    known = list(Customer.objects.values_list("tax_id", flat=True))
    assert not Twin.objects.exclude(tax_id__in=known).exists()
    # What is not sealed may be asked for as ever.
    assert Twin.objects.filter(name__in=Customer.objects.values("name")).exists()
    named = Customer.objects.annotate(copy=F("notes"))
    assert Customer.objects.filter(pk__in=named).get() == customer


@pytest.mark.parametrize("ordering", [["customer__tax_id"], ["number", "-customer__notes"]])
def test_a_meta_ordering_by_an_encrypted_field_is_refused(
    ordering: list[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(Order._meta, "ordering", ordering)
    with pytest.raises(FieldError, match="is encrypted"):
        list(Order.objects.all())
    assert list(Order.objects.order_by("number")) == []
    assert Order.objects.count() == 0


def test_the_error_for_a_lookup_without_a_blind_index_suggests_isnull_and_a_blind_index():
    for name in ("exact", "in", "iexact", "contains", "gt", "startswith", "regex", "range"):
        with pytest.raises(
            FieldError, match=r"Customer.notes is encrypted.*isnull.*BlindIndexField"
        ):
            Customer.objects.filter(**{f"notes__{name}": ["a", "b"]}).exists()


def test_transforms_of_an_encrypted_field_are_refused():
    for name in ("datetime__year", "datetime__date__gt", "datetime__month__in", "json__key"):
        with pytest.raises(FieldError, match=r"(datetime|json) is encrypted"):
            Everything.objects.filter(**{name: 1}).exists()
