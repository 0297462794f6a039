"""A client that asks to sort by an encrypted field gets the list, sorted by its other terms."""

from __future__ import annotations

import django_filters
import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.db.models import F
from django.test import RequestFactory
from rest_framework import filters, generics, pagination, serializers

from tests.encryptionapp.models import Customer, Order


@pytest.fixture(autouse=True)
def orders(database):
    for number, name in enumerate("abc"):
        customer = Customer.objects.create(name=name, tax_id=str(number))
        Order.objects.create(customer=customer, number=number)


class OrderSerializer(serializers.ModelSerializer):
    tax_id = serializers.CharField(source="customer.tax_id")

    class Meta:
        model = Order
        fields = ["number", "tax_id"]


class Pages(pagination.CursorPagination):
    page_size = 10
    ordering = "number"


@pytest.mark.parametrize(
    "ordering_fields", [None, "__all__", ["number", "customer__tax_id", "copy"]]
)
@pytest.mark.parametrize("pages", [None, Pages])
def test_rest_framework_ignores_an_encrypted_field_in_the_ordering(ordering_fields, pages):
    class View(generics.ListAPIView):
        queryset = Order.objects.annotate(copy=F("customer__notes"))
        serializer_class = OrderSerializer
        filter_backends = [filters.OrderingFilter]
        pagination_class = pages

    View.ordering_fields = ordering_fields
    request = RequestFactory().get("/", {"ordering": "-customer__tax_id,copy,-number"})
    data = View.as_view()(request).data
    assert [row["number"] for row in (data["results"] if pages else data)] == [2, 1, 0]


def test_django_filter_ignores_an_encrypted_field_in_the_ordering():
    class Filters(django_filters.FilterSet):
        ordering = django_filters.OrderingFilter(fields={"tax_id": "vat", "name": "name"})

    def names(ordering):
        found = Filters({"ordering": ordering}, Customer.objects.order_by("-name")).qs
        return "".join(customer.name for customer in found)

    assert names("-vat,name") == "abc"
    assert names("vat") == "cba"


@pytest.mark.parametrize("column", [1, 2, 3])
def test_the_admin_ignores_an_encrypted_column_in_the_ordering(column):
    class OrderAdmin(admin.ModelAdmin):
        list_display = ["number", "customer__tax_id", "by_name", "by_expression"]
        actions = None

        @admin.display(ordering="-customer__notes")
        def by_name(self, order):
            return ""

        @admin.display(ordering=F("customer__notes").desc())
        def by_expression(self, order):
            return ""

    request = RequestFactory().get("/", {"o": f"{column}.0"})
    request.user = User(is_superuser=True)
    changelist = OrderAdmin(Order, admin.site).get_changelist_instance(request)
    assert [order.number for order in changelist.result_list] == [0, 1, 2]
