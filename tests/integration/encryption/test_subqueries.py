"""Ciphertext is followed into statements that name no encrypted column themselves."""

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
    Sum,
    Value,
    When,
)
from django.db.models.functions import Coalesce, Length, Lower
from django.db.models.lookups import Exact
from django.test.utils import CaptureQueriesContext, isolate_apps

from django_outbox.encryption import BlindIndexField, EncryptedTextField
from tests.encryptionapp.models import Customer, Everything, Order, Twin
from tests.support.databases import on_every_database, on_postgresql

pytestmark = pytest.mark.usefixtures("database")

customers, orders, twins = Customer.objects, Order.objects, Twin.objects


def numbers():
    return Everything.objects.values("integer")


def notes(**options):
    return Subquery(customers.filter(pk=OuterRef("customer")).values("notes"), **options)


def any_notes():
    return Subquery(customers.values("notes")[:1])


def through_filtered_relation():
    return orders.annotate(ada=FilteredRelation("customer", condition=Q(customer__name="Ada")))


REFUSED = {
    "aggregate after distinct": lambda: Everything.objects.distinct().aggregate(Max("integer")),
    "aggregate of a slice": lambda: Everything.objects.all()[:5].aggregate(Sum("integer")),
    "aggregate of groups": lambda: customers.annotate(Count("orders")).aggregate(Max("notes")),
    "aggregate of a subquery": lambda: orders.annotate(n=notes()).aggregate(Max("n")),
    "foreign key in": lambda: orders.exclude(customer__in=numbers()).delete(),
    "foreign key exact": lambda: orders.exclude(customer=numbers()[:1]).delete(),
    "reverse relation": lambda: twins.exclude(orders__in=numbers()).delete(),
    "integer exact": lambda: orders.exclude(number=numbers()[:1]).delete(),
    "greater than": lambda: orders.filter(number__gt=numbers()[:1]).update(number=0),
    "in a list": lambda: list(twins.filter(name__in=["a", any_notes()])),
    "in a range": lambda: list(orders.filter(number__range=(0, Subquery(numbers()[:1])))),
    "outer column": lambda: list(
        customers.filter(Exists(twins.filter(name__contains=OuterRef("notes")))).values("pk")
    ),
    "function": lambda: list(orders.annotate(n=Length(notes()))),
    "default": lambda: list(orders.annotate(n=Coalesce(notes(), Value("none")))),
    "subquery as text": lambda: list(orders.annotate(n=notes(output_field=models.TextField()))),
    "wrapped as a number": lambda: Everything.objects.aggregate(
        n=Sum(ExpressionWrapper(F("integer"), models.IntegerField()))
    ),
    "condition": lambda: list(
        Everything.objects.filter(ExpressionWrapper(F("boolean"), models.BooleanField()))
    ),
    "subquery as a condition": lambda: list(
        orders.annotate(n=Case(When(Subquery(Everything.objects.values("boolean")[:1]), then=1)))
    ),
    "order by a subquery": lambda: list(orders.order_by(notes())),
    "order by an alias": lambda: list(orders.alias(n=notes()).order_by(Lower("n"))),
    "order by a filtered relation": lambda: list(
        through_filtered_relation().order_by("ada__notes")
    ),
    "distinct": lambda: list(orders.values(n=notes()).distinct()),
    "grouping": lambda: list(orders.values(n=notes()).annotate(Count("pk"))),
    "selected after grouping": lambda: list(
        customers.values("name").annotate(n=Count("pk")).values("n", "notes")
    ),
    "second part of a union": lambda: list(
        twins.values("notes").union(customers.values("notes"), all=True)
    ),
    "values of a union": lambda: list(customers.union(customers.all()).values("notes")),
    "update": lambda: twins.update(notes=any_notes()),
    "insert": lambda: twins.create(notes=any_notes()),
    "condition of an encrypted value": lambda: customers.update(
        notes=Case(When(Exact(Lower("notes"), "n"), then=Value("a")), default=F("notes"))
    ),
}


@on_every_database
def test_a_statement_that_misuses_ciphertext_is_refused_before_it_runs():
    accepted = []
    for name, ask in REFUSED.items():
        with CaptureQueriesContext(connection) as statements:
            try:
                ask()
            except FieldError as error:
                if "is encrypted" in str(error) and not any("app_" in s["sql"] for s in statements):
                    continue
        accepted.append(name)
    assert accepted == []


@on_every_database
def test_ciphertext_can_be_passed_on_counted_and_tested_for_null():
    ada, bea = (
        customers.create(name="Ada", tax_id="1", notes="same"),
        customers.create(notes="same"),
    )
    orders.bulk_create([Order(number=n, customer=c) for n, c in enumerate([ada, bea, ada])])
    assert customers.distinct().aggregate(n=Count("tax_id")) == {"n": 1}
    assert orders.annotate(n=notes()).filter(n__isnull=False).distinct().count() == 3
    groups = orders.values("customer", n=notes()).annotate(k=Count("pk")).order_by("customer")
    assert [*groups.values_list("n", "k")] == [("same", 2), ("same", 1)]
    assert [*customers.annotate(n=Count("tax_id")).order_by("n")] == [bea, ada]
    known = Case(When(tax_id="1", then=1), default=0)
    assert [*customers.annotate(n=known).order_by("-n")] == [ada, bea]
    assert orders.filter(Exists(customers.values("notes"))).count() == 3
    assert customers.order_by("notes").count() == 2
    as_text = orders.alias(n=notes(output_field=models.TextField()))
    assert (as_text.filter(n__isnull=False).count(), as_text.filter(n=None).count()) == (3, 0)
    assert len(customers.only("name").union(twins.only("name"))) == 2


@on_postgresql
def test_distinct_on_and_arrays():
    from django.contrib.postgres.expressions import ArraySubquery

    orders.create(number=1, customer=customers.create(name="Ada", notes="n"))
    assert [*customers.distinct("name").values_list("notes")] == [("n",)]
    assert orders.annotate(n=ArraySubquery(customers.values("notes"))).get().n == ["n"]
    arrays = orders.annotate(n=ArraySubquery(customers.values("notes")))
    assert [arrays.filter(n__len=length).count() for length in (0, 1)] == [0, 1]
    with pytest.raises(FieldError, match="is encrypted"):
        list(arrays.filter(n__contains=["n"]))
    with pytest.raises(FieldError, match="is encrypted"):
        list(through_filtered_relation().distinct("ada__notes"))


@isolate_apps("tests.encryptionapp")
@on_postgresql
def test_an_update_of_a_parent_table_is_refused_before_the_child_changes():
    class Place(models.Model):
        name = models.TextField()
        secret = EncryptedTextField()

        class Meta:
            app_label = "encryptionapp"

    class Shop(Place):
        rating = models.IntegerField()

        class Meta:
            app_label = "encryptionapp"

    # The tables do not exist, so any statement would raise another error.
    with pytest.raises(FieldError, match=r"Place\.name would receive its ciphertext"):
        Shop.objects.update(rating=1, name=F("secret"))


@isolate_apps("tests.encryptionapp")
@on_postgresql
def test_a_unique_column_determines_the_row_unless_it_is_nullable():
    class Account(models.Model):
        code = models.IntegerField(unique=True)
        former_code = models.IntegerField(unique=True, null=True)

        class Meta:
            app_label = "encryptionapp"

    accounts = Account.objects.annotate(
        n=Subquery(customers.filter(pk=OuterRef("pk")).values("notes"))
    )
    assert "SELECT DISTINCT" in str(accounts.values("code", "n").distinct().query)
    with pytest.raises(FieldError, match="is encrypted"):
        str(accounts.values("former_code", "n").distinct().query)


@on_every_database
def test_a_unique_blind_index_makes_comparing_rows_right():
    for name, tax_id in [("a", "1"), ("a", "2"), ("b", "3"), ("a", None), ("b", None)]:
        pair = {
            "customer": customers.create(name=name, tax_id=tax_id),
            "twin": twins.create(name=name, tax_id=tax_id),
        }
        orders.bulk_create([Order(number=n, **pair) for n in range(2)])

    def answers(rows, relation):
        some = rows.filter(name="a")
        of_order = orders.values(n=Subquery(rows.filter(pk=OuterRef(relation)).values("tax_id")))
        queries = [
            rows.difference(some).values_list("tax_id"),
            rows.intersection(some).values_list("tax_id", "name"),
            rows.union(some).values_list("tax_id"),
            rows.values("name").annotate(n=Count("pk")).values_list("n", "tax_id"),
            of_order.distinct(),
            orders.values_list(f"{relation}__tax_id").distinct(),
            of_order.annotate(k=Count("pk")),
        ]
        return [sorted(each, key=str) for each in queries]

    assert answers(customers, "customer") == answers(twins, "twin")
    for names in (
        ["surname"],
        ["tax_id", "notes"],
    ):  # The rows without a tax id may have equal notes.
        with pytest.raises(FieldError, match="is encrypted"):
            list(customers.union(customers.all()).values(*names))


@isolate_apps("tests.encryptionapp")
@on_postgresql
def test_columns_that_are_unique_together_determine_the_row():
    class Member(models.Model):
        club = models.IntegerField()
        number = models.IntegerField()
        email = EncryptedTextField()
        email_index = BlindIndexField("email")
        notes = EncryptedTextField()

        class Meta:
            app_label = "encryptionapp"
            unique_together = (("club", "number"),)
            constraints = (
                models.UniqueConstraint(fields=["club", "email_index"], name="in_club"),
                models.UniqueConstraint(
                    fields=["email_index"], condition=Q(club=1), name="partial"
                ),
            )

    both = Member.objects.union(Member.objects.all())
    for name in ("number", "email"):
        assert "UNION" in str(both.values("club", name, "notes").query)
        with pytest.raises(FieldError, match="is encrypted"):
            str(both.values(name, "notes").query)


@pytest.mark.parametrize(
    "query",
    [
        lambda: customers.filter(tax_id_index=F("surname_index")),
        lambda: customers.filter(tax_id_index__in=Everything.objects.values("integer_index")),
        lambda: customers.filter(
            Exists(Everything.objects.filter(integer_index=OuterRef("tax_id_index")))
        ),
    ],
)
def test_the_tags_of_different_columns_are_not_compared(query):
    with pytest.raises(FieldError, match="never match"):
        list(query())


@pytest.mark.parametrize(
    "lookup", [{"tax_id_index": "1"}, {"tax_id_index__in": ["1"]}, {"tax_id_index__endswith": "1"}]
)
def test_tags_are_not_compared_with_a_plaintext_value(lookup):
    with pytest.raises(FieldError, match="holds hashes"):
        list(customers.filter(**lookup))


def test_the_tags_of_one_column_are_compared():
    ada = customers.create(tax_id="1", surname="Byron")
    customers.create(tax_id="2", surname="Byron")
    surnames = customers.filter(pk=ada.pk).values("surname_index")
    assert customers.filter(surname_index__in=surnames).count() == 2
